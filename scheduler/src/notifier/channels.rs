//! Channels: the destinations of notifications, and their secrets. A tenant's own channel is a secret with the keys of
//! one section (`docs/design/notifications.md#channels`). Those that all tenants share are in the servers' channels file:
//!
//! ```text
//! [ops-mail]
//! kind = "webhook"
//! url = "https://hooks.example.org/berth"
//! secret = "whsec_..."
//! headers = { Authorization = "Bearer ..." }
//! private = false
//! ```
//! The file is read for every message, so changes apply immediately. Errors never include a value, because it may be a secret.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use berth_daemon::tasks::with_causes;
use berth_state::State;
use berth_types::id::TenantHandle;
use berth_types::job_spec::CHANNEL_PREFIX;
use berth_types::model;
use berth_types::name::NameKind;
use http::header::{CONTENT_LENGTH, HOST, TRANSFER_ENCODING};
use http::uri::Scheme;
use http::{HeaderMap, HeaderName, HeaderValue, Uri};
use nix::unistd::{Gid, getegid, getgroups};
use toml::{Table, Value};

use super::email::{Email, RecipientError};
use super::pagerduty::PagerDuty;
use super::signature::decode_secret;
use super::webhook::template::Template;
use crate::auth::vault::Vault;

/// Maximum number of dots and opening brackets in a tenant's channel definition.
///
/// This bounds the TOML's depth, so that a tenant cannot overflow the stack. The parser limits dotted keys
/// and nesting separately, which is not enough: every nested table can have a long dotted key.
const NESTING_MARKS_MAX: usize = 96;
/// Minimum length of a signing secret. Shorter ones would allow forged signatures.
const SECRET_BYTES_MIN: usize = 24;
/// The permission bits for group and others.
const GROUP_AND_OTHERS: u32 = 0o077;
/// The permission bit that lets the file's group read it.
const GROUP_READ: u32 = 0o040;

/// The destination of a channel.
#[derive(Debug, Clone)]
pub(super) enum Channel {
    Webhook(Webhook),
    Email(Email),
    PagerDuty(PagerDuty),
}

impl Channel {
    /// Checks the recipients that a job names, after substitution. An empty list stands for the channel's own.
    pub(super) fn check_recipients(&self, to: &[String]) -> Result<(), RecipientError> {
        match self {
            Channel::Email(mail) => mail.audience.choose(to).map(drop),
            Channel::Webhook(_) | Channel::PagerDuty(_) if to.is_empty() => Ok(()),
            Channel::Webhook(_) | Channel::PagerDuty(_) => Err(RecipientError::NotEmail),
        }
    }
}

/// An HTTP endpoint that receives notifications.
#[derive(Debug, Clone)]
pub(super) struct Webhook {
    pub(super) url: Uri,
    /// The signing secrets. Every request is signed with each of them, so that secrets can be rotated. If
    /// empty, requests are unsigned.
    pub(super) secrets: Vec<Secret>,
    pub(super) headers: HeaderMap,
    /// A custom body, for services that do not accept Berth's CloudEvents.
    pub(super) template: Option<Template>,
    /// Whether the receiver may have a non-public address.
    pub(super) private: bool,
}

/// A signing key. It is redacted in `Debug` output.
#[derive(Clone)]
pub(super) struct Secret(pub(super) Vec<u8>);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

/// The reason why a channel cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("no channels file is configured; set `server.channels` or pass `--channels`")]
    NoFile,
    #[error("cannot read {}", .0.display())]
    Read(PathBuf, #[source] io::Error),
    #[error(
        "{path} contains secrets but is accessible to other users; run `chmod 600 {path}`, or let only a group of the \
         server read it",
        path = .0.display()
    )]
    Permissive(PathBuf),
    #[error("{}:{line}: {reason}", .path.display())]
    Syntax { path: PathBuf, line: usize, reason: String },
    #[error("{} has no channel `{name}`; add a section `[{name}]`", .path.display())]
    Unknown { path: PathBuf, name: String },
    #[error("channel `{name}` in {}: {reason}", .path.display())]
    Invalid { path: PathBuf, name: String, reason: String },
}

impl Error {
    /// Describes the error to a tenant that has no channel of this name either. It can add one, but cannot edit the file.
    pub(super) fn describe_to(&self, tenant: &str, channel: &str) -> String {
        match self {
            Error::NoFile | Error::Unknown { .. } if !tenant.is_empty() => format!(
                "tenant `{tenant}` has no channel `{channel}`; an admin of the tenant can add it with `berth channel set \
                 {channel} --tenant {tenant} --kind KIND`"
            ),
            Error::NoFile
            | Error::Unknown { .. }
            | Error::Read(..)
            | Error::Permissive(_)
            | Error::Syntax { .. }
            | Error::Invalid { .. } => with_causes(self),
        }
    }
}

/// The sections of the file. Each is validated on use, so that an error in one does not affect the others.
#[derive(Debug)]
pub(super) struct Channels<'a> {
    path: &'a Path,
    pub(super) sections: Table,
}

impl Channels<'_> {
    /// Reads the file, blocking on I/O.
    ///
    /// # Errors
    /// Fails if no file is configured, or if it is unreadable, accessible to others or not valid TOML.
    pub(super) fn read(file: Option<&Path>) -> Result<Channels<'_>, Error> {
        let path = file.ok_or(Error::NoFile)?;
        let text = read(path)?;
        let sections = toml::from_str(&text).map_err(|error| {
            let before = error.span().map_or(0, |span| span.start);
            let line = 1 + text.bytes().take(before).filter(|byte| *byte == b'\n').count();
            Error::Syntax { path: path.to_owned(), line, reason: error.message().to_owned() }
        })?;
        Ok(Channels { path, sections })
    }

    /// Returns the channel with this name.
    ///
    /// # Errors
    /// Fails if its section is missing or invalid.
    pub(super) fn get(&self, name: &str) -> Result<Channel, Error> {
        let path = self.path;
        let name = name.to_owned();
        match self.sections.get(&name).map(parse_channel) {
            None => Err(Error::Unknown { path: path.to_owned(), name }),
            Some(Err(reason)) => Err(Error::Invalid { path: path.to_owned(), name, reason }),
            Some(Ok(channel)) => Ok(channel),
        }
    }
}

/// A channel that a tenant has defined, still encrypted.
#[derive(Debug, Clone, Copy)]
pub(super) struct TenantChannel<'a> {
    pub(super) owner: TenantHandle,
    name: &'a str,
    secret: &'a model::Secret,
}

impl<'a> TenantChannel<'a> {
    /// Finds the channel that a tenant has or inherits under this name.
    pub(super) fn find(state: &'a State, tenant: &str, name: &'a str) -> Option<TenantChannel<'a>> {
        let (owner, secret) =
            state.secret_for(state.tenant_named(tenant)?, &format!("{CHANNEL_PREFIX}{name}"))?;
        Some(TenantChannel { owner, name, secret })
    }

    /// Finds the channel that a new child of `parent` would inherit under this name.
    pub(super) fn find_below(state: &'a State, parent: &str, name: &'a str) -> Option<TenantChannel<'a>> {
        let ancestors = state.index().quotas.path(state.tenant_named(parent)?);
        let mut found = ancestors
            .filter_map(|(ancestor, _)| TenantChannel::find(state, &state.tenant(ancestor).name, name));
        found.find(|channel| channel.secret.shared)
    }

    pub(super) fn decrypt(self, state: &State, vault: Option<&Vault>) -> Result<Channel, String> {
        let owner = &state.tenant(self.owner).name;
        let secret_name = format!("{CHANNEL_PREFIX}{}", self.name);
        match vault.and_then(|vault| vault.decrypt(owner, &secret_name, &self.secret.ciphertext)) {
            Some(definition) => parse_definition(&definition),
            None => Err("cannot decrypt the channel; set it again with `berth channel set`".to_owned()),
        }
    }
}

/// Returns those settings of a tenant's channel that everyone who can use it may see: `kind` and `domains`.
pub(crate) fn channel_settings(definition: &str) -> BTreeMap<String, String> {
    let settings = match parse_definition(definition) {
        Ok(Channel::Email(mail)) => {
            vec![("kind", "email".to_owned()), ("domains", mail.audience.domains().join(","))]
        }
        Ok(Channel::Webhook(_)) => vec![("kind", "webhook".to_owned())],
        Ok(Channel::PagerDuty(_)) => vec![("kind", "pagerduty".to_owned())],
        Err(_) => Vec::new(),
    };
    let present = settings.into_iter().filter(|(_, value)| !value.is_empty());
    present.map(|(name, value)| (name.to_owned(), value)).collect()
}

/// Validates the definition of a tenant's channel. Only operators may make the servers connect to non-public addresses
/// or send email.
pub(crate) fn check_tenant_channel(name: &str, definition: &str, is_operator: bool) -> Result<(), String> {
    if !NameKind::Object.is_valid(name) {
        return Err(format!("a channel name must have {}", NameKind::Object.rule()));
    }

    parse_definition(definition)?;
    match operator_feature(definition) {
        Some(feature) if !is_operator => Err(format!(
            "{feature} requires the role operator; ask an operator to set this channel for your tenant"
        )),
        Some(_) | None => Ok(()),
    }
}

/// Names the feature of a tenant's channel that only an operator may use, if it has one.
pub(crate) fn operator_feature(definition: &str) -> Option<&'static str> {
    match parse_definition(definition).ok()? {
        Channel::Email(_) => Some("an email channel"),
        Channel::Webhook(Webhook { private: true, .. })
        | Channel::PagerDuty(PagerDuty { private: true, .. }) => Some("`private = true`"),
        Channel::Webhook(_) | Channel::PagerDuty(_) => None,
    }
}

fn parse_definition(definition: &str) -> Result<Channel, String> {
    if definition.matches(['.', '{', '[']).count() > NESTING_MARKS_MAX {
        return Err(format!("a channel can contain at most {NESTING_MARKS_MAX} dots and opening brackets"));
    }

    let section = toml::from_str(definition)
        .map_err(|error| format!("the channel is not valid TOML: {}", error.message()))?;
    parse_channel(&Value::Table(section))
}

fn read(path: &Path) -> Result<String, Error> {
    let read_error = |error| Error::Read(path.to_owned(), error);
    let file = File::open(path).map_err(read_error)?;
    let metadata = file.metadata().map_err(read_error)?;

    // Kubernetes gives a mounted Secret to root, and lets a pod read it through a supplementary group.
    let group = Gid::from_raw(metadata.gid());
    let is_own_group = group == getegid() || getgroups().is_ok_and(|groups| groups.contains(&group));
    let forbidden = if is_own_group { GROUP_AND_OTHERS & !GROUP_READ } else { GROUP_AND_OTHERS };
    if metadata.mode() & forbidden != 0 {
        return Err(Error::Permissive(path.to_owned()));
    }

    berth_text::read(file).map_err(read_error)
}

fn parse_channel(section: &Value) -> Result<Channel, String> {
    let section = section.as_table().ok_or("expected a section; put its keys below `[NAME]`")?;
    match section.get("kind").and_then(Value::as_str) {
        Some("webhook") => webhook(section).map(Channel::Webhook),
        Some("email") => Email::read(section).map(Channel::Email),
        Some("pagerduty") => PagerDuty::read(section).map(Channel::PagerDuty),
        _ => Err("`kind` is missing or unknown; set `kind = \"webhook\"`, `\"pagerduty\"` or `\"email\"`"
            .to_owned()),
    }
}

pub(super) fn webhook(section: &Table) -> Result<Webhook, String> {
    const KEYS: [&str; 7] = ["kind", "url", "secret", "headers", "template", "body", "private"];
    check_keys(section, "a webhook", &KEYS)?;

    let private = private(section)?;
    Ok(Webhook {
        url: parse_url(required_str(section, "url")?, private)?,
        secrets: parse_secrets(section.get("secret"))?,
        headers: parse_headers(section.get("headers"))?,
        template: match (section.get("template"), section.get("body")) {
            (None, None) => None,
            (Some(_), None) => Some(Template::built_in(required_str(section, "template")?)?),
            (None, Some(_)) => Some(Template::parse(required_str(section, "body")?)?),
            (Some(_), Some(_)) => return Err("`template` and `body` are mutually exclusive".to_owned()),
        },
        private,
    })
}

pub(super) fn parse_url(url: &str, private: bool) -> Result<Uri, String> {
    let url: Uri = url.parse().map_err(|_| "`url` must be a URL such as https://example.org/hook")?;
    if url.authority().is_none_or(|authority| authority.as_str().contains('@')) {
        return Err("`url` must have a host and no user info; put credentials in `headers`".to_owned());
    }

    match url.scheme() {
        Some(scheme) if *scheme == Scheme::HTTPS => Ok(url),
        Some(scheme) if *scheme == Scheme::HTTP && private => Ok(url),
        Some(scheme) if *scheme == Scheme::HTTP => {
            Err("an http:// `url` requires `private = true`; use https:// instead".to_owned())
        }
        _ => Err("`url` must start with https:".to_owned()),
    }
}

/// Parses one secret or a list of secrets.
fn parse_secrets(value: Option<&Value>) -> Result<Vec<Secret>, String> {
    let one = |value: &Value| {
        let bytes = decode_secret(value.as_str()?)?;
        (bytes.len() >= SECRET_BYTES_MIN).then_some(Secret(bytes))
    };
    let secrets: Option<Vec<Secret>> = match value {
        None => return Ok(Vec::new()),
        Some(Value::Array(list)) => list.iter().map(one).collect(),
        Some(value) => one(value).map(|secret| vec![secret]),
    };

    let help = "`secret` must be `whsec_` followed by at least 24 bytes in base64; generate one with `echo \
     whsec_$(openssl rand -base64 32)`";
    secrets.ok_or_else(|| help.to_owned())
}

fn parse_headers(value: Option<&Value>) -> Result<HeaderMap, String> {
    let Some(value) = value else { return Ok(HeaderMap::new()) };
    let table = value.as_table().ok_or("`headers` must be a table, such as { Name = \"value\" }")?;

    let mut headers = HeaderMap::new();
    for (name, value) in table {
        let invalid = || format!("invalid header `{name}`");
        let header_name = HeaderName::try_from(name).map_err(|_| invalid())?;
        let text = value.as_str().ok_or_else(invalid)?;
        let mut value = HeaderValue::from_bytes(text.as_bytes()).map_err(|_| invalid())?;
        if [CONTENT_LENGTH, HOST, TRANSFER_ENCODING].contains(&header_name) {
            return Err(format!("the header `{name}` is set automatically; remove it"));
        }

        value.set_sensitive(true);
        headers.insert(header_name, value);
    }
    Ok(headers)
}

/// Rejects unknown keys. `kind` describes the section in the error message.
pub(crate) fn check_keys(section: &Table, kind: &str, keys: &[&str]) -> Result<(), String> {
    match section.keys().find(|key| !keys.contains(&key.as_str())) {
        Some(other) => Err(format!("unknown key `{other}` for {kind}; expected one of {}", keys.join(", "))),
        None => Ok(()),
    }
}

/// Returns a required string value.
pub(super) fn required_str<'a>(section: &'a Table, key: &str) -> Result<&'a str, String> {
    section
        .get(key)
        .and_then(Value::as_str)
        .ok_or_else(|| format!("`{key}` is required and must be a string"))
}

/// Parses the `private` flag, which allows non-public addresses.
pub(super) fn private(section: &Table) -> Result<bool, String> {
    match section.get("private") {
        None => Ok(false),
        Some(value) => value.as_bool().ok_or_else(|| "`private` must be `true` or `false`".to_owned()),
    }
}
