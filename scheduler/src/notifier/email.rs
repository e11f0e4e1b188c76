//! Email channels: their section in the channels file, and delivery by SMTP. Only this module uses `lettre`.
//!
//! ```text
//! [ops-mail]
//! kind = "email"
//! smtp = "smtps://user:password@mail.example.org"
//! from = "Berth <berth@example.org>"
//! to = ["ops@example.org"]
//! domains = ["example.org"]
//! ```

mod receipts;
mod recipients;
#[cfg(test)]
mod tests;

use std::fmt;
use std::time::{Duration, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use berth_types::model::{Notification, NotificationEvent};
use http::uri::Authority;
use lettre::Address;
use lettre::address::Envelope;
use lettre::message::header::{
    ContentTransferEncoding, ContentType, HeaderName, HeaderValue, MIME_VERSION_1_0,
};
use lettre::message::{Body, Mailbox, MessageBuilder};
use lettre::transport::smtp::authentication::{Credentials, DEFAULT_MECHANISMS};
use lettre::transport::smtp::client::{AsyncSmtpConnection, TlsParameters};
use lettre::transport::smtp::commands::{Data, Mail, Rcpt};
use lettre::transport::smtp::extension::{ClientId, Extension, MailBodyParameter, MailParameter};
use percent_encoding::percent_decode_str;
use toml::Table;

use super::address::{self, resolve};
use super::channels::{check_keys, private, required_str};
use super::message::Message;

pub(super) use receipts::Receipts;
use recipients::Audience;
pub(crate) use recipients::Error as RecipientError;

/// Connect timeout per address.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The port for implicit TLS.
const SMTPS: u16 = 465;
const SMTP: u16 = 25;
/// The reply of a server that accepts mail only after `STARTTLS` (RFC 3207, section 4).
const TLS_REQUIRED: u16 = 530;
/// The reply with which old servers say "too many recipients", instead of 452 (RFC 5321, section 4.5.3.1.10).
const STORAGE_EXCEEDED: u16 = 552;

/// An email channel's settings.
#[derive(Debug, Clone)]
pub(super) struct Email {
    host: String,
    port: u16,
    encryption: Encryption,
    user: Option<Credentials>,
    from: Mailbox,
    pub(super) audience: Audience,
    /// Whether the server may have a non-public address.
    private: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Encryption {
    /// Implicit TLS from the start of the connection.
    Implicit,
    /// Mandatory `STARTTLS`, before any credentials or content are sent.
    StartTls,
    /// Plaintext unless the server demands `STARTTLS`, for a local relay that needs no password.
    OnDemand,
}

/// The recipients that a mail server has rejected.
#[derive(Debug, Default)]
pub(super) struct Rejected(Vec<Rejection>);

#[derive(Debug)]
struct Rejection {
    address: Address,
    code: u16,
    reply: String,
}

impl Rejection {
    fn is_temporary(&self) -> bool {
        (400..500).contains(&self.code)
    }

    fn may_fit_in_next_transaction(&self) -> bool {
        self.is_temporary() || self.code == STORAGE_EXCEEDED
    }
}

impl Rejected {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn is_permanent(&self) -> bool {
        !self.0.iter().any(Rejection::is_temporary)
    }

    /// Describes the rejections without the server's words, and with the addresses only if the job has named them.
    pub(super) fn summary(&self, is_named: bool) -> String {
        let who = if is_named { self.addresses() } else { format!("{} of the recipients", self.0.len()) };
        let code = self.0.first().map_or(0, |rejection| rejection.code);
        format!("the mail server rejected {who} with code {code}")
    }

    fn addresses(&self) -> String {
        let addresses: Vec<String> = self.0.iter().map(|rejection| rejection.address.to_string()).collect();
        addresses.join(", ")
    }
}

/// Lists the addresses before the first reply, because a recorded error is truncated.
impl fmt::Display for Rejected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reply = self.0.first().map_or("", |rejection| rejection.reply.as_str());
        write!(f, "the mail server rejected {}: {reply}", self.addresses())
    }
}

/// An email could not be sent.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error(transparent)]
    Address(#[from] address::Error),
    #[error(
        "the mail server does not support STARTTLS; use one that does, or set `private = true` and \
            remove the credentials from the `smtp` URL"
    )]
    NoStartTls,
    /// Sending failed. The string already includes the error's sources.
    #[error("cannot send the email: {0}")]
    Smtp(String),
    #[error("cannot send the email: {0}")]
    NoRecipient(Rejected),
    #[error("cannot send the email to all recipients yet: {0}")]
    Deferred(Rejected),
    #[error(transparent)]
    Recipients(#[from] RecipientError),
    #[error("cannot build the email: {0}")]
    Build(#[from] lettre::error::Error),
}

impl From<lettre::transport::smtp::Error> for Error {
    fn from(error: lettre::transport::smtp::Error) -> Error {
        Error::Smtp(error.to_string())
    }
}

impl Email {
    /// Parses a channel's section.
    pub(super) fn read(section: &Table) -> Result<Email, String> {
        check_keys(section, "an email channel", &["kind", "smtp", "from", "to", "domains", "private"])?;
        let private = private(section)?;

        let invalid = "`smtp` must be a URL such as smtps://user:password@mail.example.org";
        let (scheme, rest) = required_str(section, "smtp")?.split_once("://").ok_or(invalid)?;

        // Providers issue passwords with slashes and spaces, which a URL parser would misread.
        let (user, server) = match rest.rsplit_once('@') {
            Some((user, server)) => (Some(credentials(user)?), server),
            None => (None, rest),
        };
        let authority: Authority = server.trim_end_matches('/').parse().map_err(|_| invalid)?;
        if authority.port().is_none() && authority.as_str() != authority.host() {
            return Err(invalid.to_owned());
        }

        let (encryption, port) = match (scheme, &user) {
            ("smtps", _) => (Encryption::Implicit, SMTPS),
            ("smtp", None) if private => (Encryption::OnDemand, SMTP),
            ("smtp", _) => (Encryption::StartTls, SMTP),
            _ => return Err(invalid.to_owned()),
        };

        let from = required_str(section, "from")?.parse();
        let from = from.map_err(|_| "`from` must be an address such as `Berth <berth@example.org>`")?;

        Ok(Email {
            host: authority.host().trim_start_matches('[').trim_end_matches(']').to_owned(),
            port: authority.port_u16().unwrap_or(port),
            encryption,
            user,
            from,
            audience: Audience::read(section)?,
            private,
        })
    }

    /// Sends a message to the recipients that do not have it yet. Returns `Ok` if at least one has it, and no other is
    /// worth another attempt. The caller must apply a timeout.
    pub(super) async fn send(&self, message: &Message<'_>, receipts: &Receipts) -> Result<Rejected, Error> {
        let (envelope, mail) = self.build(message)?;
        let mut pending = receipts.missing(&message.id, envelope.to());
        let mut server = self.connect().await?;

        // A server may limit the recipients of a transaction, so start another as long as the last has reached anyone.
        let mut rejected = Vec::new();
        while !pending.is_empty() {
            self.begin_transaction(&mut server, &envelope).await?;
            let (accepted, rejections) = add_recipients(&mut server, pending).await?;
            if accepted.is_empty() {
                rejected.extend(rejections);
                break;
            }

            server.command(Data).await?;
            server.message(&mail).await?;
            receipts.add(&message.id, accepted);

            let (postponed, refused): (Vec<_>, Vec<_>) =
                rejections.into_iter().partition(Rejection::may_fit_in_next_transaction);
            rejected.extend(refused);
            pending = postponed.into_iter().map(|rejection| rejection.address).collect();
        }
        // The server has given its answers, so errors no longer matter.
        let _ = server.quit().await;

        if rejected.len() == envelope.to().len() {
            return Err(Error::NoRecipient(Rejected(rejected)));
        }

        // A test notification has only one attempt.
        let is_test = matches!(message.notification.event, NotificationEvent::Test { .. });
        if rejected.iter().any(Rejection::is_temporary) && !is_test && receipts.may_retry(&message.id) {
            return Err(Error::Deferred(Rejected(rejected)));
        }

        receipts.forget(&message.id);
        Ok(Rejected(rejected))
    }

    /// Sends `MAIL`, after `STARTTLS` if the server demands that.
    async fn begin_transaction(
        &self,
        server: &mut AsyncSmtpConnection,
        envelope: &Envelope,
    ) -> Result<(), Error> {
        let command = mail_command(server, envelope);
        let Err(error) = server.command(command).await else { return Ok(()) };
        if error.status().map(u16::from) != Some(TLS_REQUIRED) || !server.can_starttls() {
            return Err(error.into());
        }

        server.starttls(self.tls_parameters().await?, &self.client_name()).await?;
        let command = mail_command(server, envelope);
        server.command(command).await?;
        Ok(())
    }

    /// Opens a connection, and encrypts and authenticates it as configured.
    async fn connect(&self) -> Result<AsyncSmtpConnection, Error> {
        let addresses = resolve(&self.host, self.port, self.private).await?;
        let (implicit_tls, start_tls) = match self.encryption {
            Encryption::Implicit => (Some(self.tls_parameters().await?), None),
            Encryption::StartTls => (None, Some(self.tls_parameters().await?)),
            Encryption::OnDemand => (None, None),
        };

        let name = self.client_name();
        let timeout = Some(CONNECT_TIMEOUT);
        let mut server =
            AsyncSmtpConnection::connect_tokio1(&addresses[..], timeout, &name, implicit_tls, None).await?;

        if let Some(tls_parameters) = start_tls {
            if !server.can_starttls() {
                return Err(Error::NoStartTls);
            }
            server.starttls(tls_parameters, &name).await?;
        }

        if let Some(user) = &self.user {
            server.auth(DEFAULT_MECHANISMS, user).await?;
        }

        Ok(server)
    }

    /// Returns the name for `EHLO`. Many relays reject the library's default, which is a loopback address.
    fn client_name(&self) -> ClientId {
        let domain = self.from.email.domain();
        if domain.is_ascii() { ClientId::Domain(domain.to_owned()) } else { ClientId::default() }
    }

    /// Returns the recipients of a notification.
    fn recipients(&self, notification: &Notification) -> Result<Vec<Mailbox>, RecipientError> {
        match self.audience.choose(&notification.to) {
            // A test names nobody, and must still take the path of a real email.
            Err(RecipientError::NoneNamed)
                if matches!(notification.event, NotificationEvent::Test { .. }) =>
            {
                Ok(vec![self.from.clone()])
            }
            chosen => chosen,
        }
    }

    fn build(&self, message: &Message<'_>) -> Result<(Envelope, Vec<u8>), Error> {
        // Keep the ID stable across retries, so that mail clients deduplicate the message.
        let id = format!("<{}@{}>", message.id, self.from.email.domain());
        let builder = MessageBuilder::new()
            .from(self.from.clone())
            .date(UNIX_EPOCH + Duration::from_millis(message.notification.created.0))
            .raw_header(subject(&message.title()))
            .message_id(Some(id))
            .header(MIME_VERSION_1_0)
            .header(ContentType::TEXT_PLAIN)
            // Suppresses out-of-office replies.
            .raw_header(HeaderValue::new(
                HeaderName::new_from_ascii_str("Auto-Submitted"),
                "auto-generated".to_owned(),
            ));
        let builder = self.recipients(message.notification)?.into_iter().fold(builder, MessageBuilder::to);

        // Quoted-printable keeps task output from being interpreted as SMTP commands.
        let text = Body::new_with_encoding(message.text(), ContentTransferEncoding::QuotedPrintable);
        let mail = builder.body(text.expect("any text can be encoded as quoted-printable"))?;
        Ok((mail.envelope().clone(), mail.formatted()))
    }

    /// Builds the TLS parameters, which involves reading the host's trusted CA certificates from disk.
    async fn tls_parameters(&self) -> Result<TlsParameters, Error> {
        let builder = TlsParameters::builder(self.host.clone());
        #[cfg(test)]
        let builder = builder.add_root_certificate(tests::ca_certificate());
        let read = tokio::task::spawn_blocking(move || builder.build()).await;
        Ok(read.map_err(|_| Error::Smtp("this server is shutting down".to_owned()))??)
    }
}

/// Sends `RCPT` for each address, and returns the accepted and the rejected ones. The library's `send` would give up at
/// the first rejection.
async fn add_recipients(
    server: &mut AsyncSmtpConnection,
    addresses: Vec<Address>,
) -> Result<(Vec<Address>, Vec<Rejection>), Error> {
    let mut accepted = Vec::new();
    let mut rejections = Vec::new();
    for address in addresses {
        let Err(error) = server.command(Rcpt::new(address.clone(), Vec::new())).await else {
            accepted.push(address);
            continue;
        };

        let Some(code) = error.status() else { return Err(error.into()) };
        rejections.push(Rejection { address, code: u16::from(code), reply: error.to_string() });
    }
    Ok((accepted, rejections))
}

/// Returns the `MAIL` command. The body is ASCII, so only addresses can need extensions (RFC 6531).
fn mail_command(server: &AsyncSmtpConnection, envelope: &Envelope) -> Mail {
    let is_ascii = envelope.to().iter().chain(envelope.from()).all(|address| address.to_string().is_ascii());
    let mut parameters = Vec::new();
    if !is_ascii && server.server_info().supports_feature(Extension::SmtpUtfEight) {
        parameters = vec![MailParameter::SmtpUtfEight, MailParameter::Body(MailBodyParameter::EightBitMime)];
    }
    Mail::new(envelope.from().cloned(), parameters)
}

/// Parses the percent-encoded `user:password` of a URL.
fn credentials(text: &str) -> Result<Credentials, String> {
    let invalid = "the `smtp` URL has a user name but no password; use user:password@host";
    let (user, password) = text.split_once(':').ok_or(invalid)?;

    let decode = |part: &str| percent_decode_str(part).decode_utf8().map(String::from).map_err(|_| invalid);
    Ok(Credentials::new(decode(user)?, decode(password)?))
}

/// Returns a `Subject` header that a mail client shows as `title`.
fn subject(title: &str) -> HeaderValue {
    /// This many characters of four bytes keep a line within the 76 columns of RFC 2047, section 2.
    const CHARS_PER_WORD: usize = 9;

    // A line break would end the header.
    let title = title.replace(char::is_control, " ");
    let name = HeaderName::new_from_ascii_str("Subject");
    if !title.contains("=?") {
        return HeaderValue::new(name, title);
    }

    // A client decodes whatever looks like an encoded word, and the library encodes only words that are not ASCII.
    let chars: Vec<char> = title.chars().collect();
    let encode =
        |chunk: &[char]| format!("=?utf-8?b?{}?=", STANDARD.encode(chunk.iter().collect::<String>()));
    let words: Vec<String> = chars.chunks(CHARS_PER_WORD).map(encode).collect();
    HeaderValue::dangerous_new_pre_encoded(name, title, words.join("\r\n "))
}
