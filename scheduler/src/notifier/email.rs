//! Email channels: their section in the channels file, and delivery by SMTP. Only this module uses `lettre`.
//!
//! ```text
//! [ops-mail]
//! kind = "email"
//! smtp = "smtps://user:password@mail.example.org"
//! from = "Berth <berth@example.org>"
//! to = ["ops@example.org"]
//! ```

#[cfg(test)]
mod tests;

use std::time::{Duration, UNIX_EPOCH};

use http::Uri;
use lettre::address::Envelope;
use lettre::message::header::{
    ContentTransferEncoding, ContentType, HeaderName, HeaderValue, MIME_VERSION_1_0,
};
use lettre::message::{Body, Mailbox, Mailboxes, MessageBuilder};
use lettre::transport::smtp::authentication::{Credentials, DEFAULT_MECHANISMS};
use lettre::transport::smtp::client::{AsyncSmtpConnection, TlsParameters};
use lettre::transport::smtp::extension::ClientId;
use percent_encoding::percent_decode_str;
use toml::{Table, Value};

use super::address::{self, resolve};
use super::channels::{check_keys, private, text};
use super::message::Message;

/// How long one address may take to accept a connection.
const CONNECTS_WITHIN: Duration = Duration::from_secs(5);
/// The port for connections that are encrypted from the start.
const SMTPS: u16 = 465;
const SMTP: u16 = 25;

/// Where the messages of a channel go.
#[derive(Debug, Clone)]
pub(super) struct Email {
    host: String,
    port: u16,
    encryption: Encryption,
    user: Option<Credentials>,
    from: Mailbox,
    to: Vec<Mailbox>,
    /// Whether the server may have an address that is not public.
    private: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Encryption {
    /// From the start of the connection.
    Always,
    /// By the command `STARTTLS`, before anything else is said.
    StartTls,
    /// None: for a relay nearby that wants no password.
    Never,
}

/// Why a message was not taken.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error(transparent)]
    Address(#[from] address::Error),
    #[error(
        "the mail server offers no encryption; use one that does, or `private = true` without a user in `smtp`"
    )]
    Plain,
    /// The text has everything that the error knows.
    #[error("the mail server did not take it: {0}")]
    Smtp(String),
    #[error("the message cannot be written as a mail: {0}")]
    Write(#[from] lettre::error::Error),
}

impl From<lettre::transport::smtp::Error> for Error {
    fn from(error: lettre::transport::smtp::Error) -> Error {
        Error::Smtp(error.to_string())
    }
}

impl Email {
    /// Reads the section of a channel.
    pub(super) fn read(section: &Table) -> Result<Email, String> {
        check_keys(section, "a channel of e-mail", &["kind", "smtp", "from", "to", "private"])?;
        let private = private(section)?;
        let server: Option<Uri> = text(section, "smtp")?.parse().ok();
        let server = server.as_ref().and_then(|server| Some((server.scheme_str()?, server.authority()?)));
        let wrong = "its `smtp` is no address such as smtps://user:password@mail.example.org";
        let (scheme, authority) = server.ok_or(wrong)?;
        let user = authority.as_str().rsplit_once('@').map(|(user, _)| credentials(user));
        let user = user.transpose()?;
        let (encryption, port) = match (scheme, &user) {
            ("smtps", _) => (Encryption::Always, SMTPS),
            ("smtp", None) if private => (Encryption::Never, SMTP),
            ("smtp", _) => (Encryption::StartTls, SMTP),
            _ => return Err(wrong.to_owned()),
        };
        let from = text(section, "from")?.parse();
        let from = from.map_err(|_| "its `from` is no address such as `Berth <berth@example.org>`")?;
        Ok(Email {
            host: authority.host().trim_start_matches('[').trim_end_matches(']').to_owned(),
            port: authority.port_u16().unwrap_or(port),
            encryption,
            user,
            from,
            to: receivers(section.get("to"))?,
            private,
        })
    }

    /// Sends a message. The server has taken it when this returns `Ok`. The caller limits the time.
    pub(super) async fn send(&self, message: &Message<'_>) -> Result<(), Error> {
        let (envelope, letter) = self.write(message)?;
        let addresses = resolve(&self.host, self.port, self.private).await?;
        let (always, start) = match self.encryption {
            Encryption::Always => (Some(self.trust().await?), None),
            Encryption::StartTls => (None, Some(self.trust().await?)),
            Encryption::Never => (None, None),
        };
        let (name, within) = (ClientId::default(), Some(CONNECTS_WITHIN));
        let mut server =
            AsyncSmtpConnection::connect_tokio1(&addresses[..], within, &name, always, None).await?;
        if let Some(trust) = start {
            if !server.can_starttls() {
                return Err(Error::Plain);
            }
            server.starttls(trust, &name).await?;
        }
        if let Some(user) = &self.user {
            server.auth(DEFAULT_MECHANISMS, user).await?;
        }
        server.send(&envelope, &letter).await?;
        // The server has the message, whatever becomes of this.
        let _ = server.quit().await;
        Ok(())
    }

    fn write(&self, message: &Message<'_>) -> Result<(Envelope, Vec<u8>), Error> {
        // The same at every try, so that mail programs show the message once.
        let id = format!("<{}@{}>", message.id, self.from.email.domain());
        let builder = MessageBuilder::new()
            .from(self.from.clone())
            .date(UNIX_EPOCH + Duration::from_millis(message.notice.made.0))
            .subject(one_line(&message.title()))
            .message_id(Some(id))
            .header(MIME_VERSION_1_0)
            .header(ContentType::TEXT_PLAIN)
            // Keeps programs from answering that somebody is on holiday.
            .raw_header(HeaderValue::new(
                HeaderName::new_from_ascii_str("Auto-Submitted"),
                "auto-generated".to_owned(),
            ));
        let builder = self.to.iter().cloned().fold(builder, MessageBuilder::to);
        // In this form, no line of a program's output can be taken for a command to the mail server.
        let text = Body::new_with_encoding(message.text(), ContentTransferEncoding::QuotedPrintable);
        let letter = builder.body(text.expect("every text has this form"))?;
        Ok((letter.envelope().clone(), letter.formatted()))
    }

    /// Whom the machine trusts to vouch for the server. This reads files.
    async fn trust(&self) -> Result<TlsParameters, Error> {
        let builder = TlsParameters::builder(self.host.clone());
        #[cfg(test)]
        let builder = builder.add_root_certificate(tests::authority());
        let read = tokio::task::spawn_blocking(move || builder.build()).await;
        Ok(read.map_err(|_| Error::Smtp("this server is stopping".to_owned()))??)
    }
}

/// Reads the user and the password in an address. Signs that have a meaning there are written as `%40`.
fn credentials(text: &str) -> Result<Credentials, String> {
    let plain = |part: &str| percent_decode_str(part).decode_utf8().ok().map(String::from);
    let parts = text.split_once(':').and_then(|(user, password)| Some((plain(user)?, plain(password)?)));
    let (user, password) = parts.ok_or("the user in its `smtp` has no password: write user:password@")?;
    Ok(Credentials::new(user, password))
}

/// Reads an address or a list of addresses.
fn receivers(value: Option<&Value>) -> Result<Vec<Mailbox>, String> {
    let one = |value: &Value| value.as_str()?.parse::<Mailboxes>().ok();
    let boxes: Option<Vec<Mailboxes>> = match value {
        Some(Value::Array(list)) => list.iter().map(one).collect(),
        other => other.and_then(one).map(|boxes| vec![boxes]),
    };
    let all: Vec<Mailbox> = boxes.into_iter().flatten().flatten().collect();
    if all.is_empty() { Err("its `to` is no address or list of addresses".to_owned()) } else { Ok(all) }
}

/// The text without line breaks, which would end the header.
fn one_line(text: &str) -> String {
    text.split(char::is_control).collect::<Vec<_>>().join(" ")
}
