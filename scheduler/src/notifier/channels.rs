//! The channels file: the destinations of notifications, and their secrets.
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

use std::fmt;
use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use http::uri::Scheme;
use http::{HeaderMap, HeaderName, HeaderValue, Uri};
use toml::{Table, Value};

use super::email::Email;
use super::signature::decode_secret;
use super::webhook::template::Template;

/// The largest file that is read.
const FILE_BYTES_MAX: u64 = 1 << 20;
/// The fewest bytes of a secret. With fewer, its signatures can be forged.
const SECRET_BYTES_MIN: usize = 24;
/// What others may do with the file.
const OTHERS: u32 = 0o077;

/// Where the messages of a channel go.
#[derive(Debug, Clone)]
pub(super) enum Channel {
    Webhook(Webhook),
    Email(Email),
}

/// An address that takes messages over HTTP.
#[derive(Debug, Clone)]
pub(super) struct Webhook {
    pub(super) url: Uri,
    /// Each of them signs every message, so that the receiver can change from one to the next. Empty if nothing
    /// is signed.
    pub(super) secrets: Vec<Secret>,
    pub(super) headers: HeaderMap,
    /// The body for a service that takes no events of Berth.
    pub(super) template: Option<Template>,
    /// Whether the receiver may have an address that is not public.
    pub(super) private: bool,
}

/// The key of signatures. It is never shown.
#[derive(Clone)]
pub(super) struct Secret(pub(super) Vec<u8>);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

/// Why a channel cannot be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("no file of channels is configured; name one as `server.channels` or with `--channels`")]
    NoFile,
    #[error("cannot read {}", .0.display())]
    Read(PathBuf, #[source] io::Error),
    #[error("others can read {path}, which has secrets; run `chmod 600 {path}`", path = .0.display())]
    Open(PathBuf),
    #[error("{}:{line}: {what}", .path.display())]
    Syntax { path: PathBuf, line: usize, what: String },
    #[error("{} has no channel `{name}`; add a section `[{name}]`", .path.display())]
    Unknown { path: PathBuf, name: String },
    #[error("channel `{name}` in {}: {what}", .path.display())]
    Wrong { path: PathBuf, name: String, what: String },
}

/// The sections of the file. Each is checked when it is asked for, so that a mistake in one harms no other.
#[derive(Debug)]
pub(super) struct Channels<'a> {
    path: &'a Path,
    pub(super) sections: Table,
}

impl Channels<'_> {
    /// Reads the file. This blocks.
    ///
    /// # Errors
    /// When there is no file, or it cannot be used.
    pub(super) fn read(file: Option<&Path>) -> Result<Channels<'_>, Error> {
        let path = file.ok_or(Error::NoFile)?;
        let text = read(path)?;
        let sections = toml::from_str(&text).map_err(|error| {
            let before = error.span().map_or(0, |span| span.start);
            let line = 1 + text.bytes().take(before).filter(|byte| *byte == b'\n').count();
            Error::Syntax { path: path.to_owned(), line, what: error.message().to_owned() }
        })?;
        Ok(Channels { path, sections })
    }

    /// Returns the channel with this name.
    ///
    /// # Errors
    /// When there is none, or its section has a mistake.
    pub(super) fn get(&self, name: &str) -> Result<Channel, Error> {
        let (path, name) = (self.path, name.to_owned());
        match self.sections.get(&name).map(channel) {
            None => Err(Error::Unknown { path: path.to_owned(), name }),
            Some(Err(what)) => Err(Error::Wrong { path: path.to_owned(), name, what }),
            Some(Ok(channel)) => Ok(channel),
        }
    }
}

fn read(path: &Path) -> Result<String, Error> {
    let cannot = |error| Error::Read(path.to_owned(), error);
    let file = File::open(path).map_err(cannot)?;
    if file.metadata().map_err(cannot)?.permissions().mode() & OTHERS != 0 {
        return Err(Error::Open(path.to_owned()));
    }
    let mut text = String::new();
    file.take(FILE_BYTES_MAX).read_to_string(&mut text).map_err(cannot)?;
    Ok(text)
}

fn channel(section: &Value) -> Result<Channel, String> {
    let section = section.as_table().ok_or("it is no section; write its keys below `[NAME]`")?;
    match section.get("kind").and_then(Value::as_str) {
        Some("webhook") => webhook(section).map(Channel::Webhook),
        Some("email") => Email::read(section).map(Channel::Email),
        _ => Err("its `kind` is missing or unknown; write `kind = \"webhook\"` or `\"email\"`".to_owned()),
    }
}

pub(super) fn webhook(section: &Table) -> Result<Webhook, String> {
    const KEYS: [&str; 7] = ["kind", "url", "secret", "headers", "template", "body", "private"];
    check_keys(section, "a webhook", &KEYS)?;
    let private = private(section)?;
    Ok(Webhook {
        url: address(text(section, "url")?, private)?,
        secrets: secrets(section.get("secret"))?,
        headers: headers(section.get("headers"))?,
        template: match (section.get("template"), section.get("body")) {
            (None, None) => None,
            (Some(_), None) => Some(Template::of_service(text(section, "template")?)?),
            (None, Some(_)) => Some(Template::parse(text(section, "body")?)?),
            (Some(_), Some(_)) => return Err("it has a `template` and a `body`; one is enough".to_owned()),
        },
        private,
    })
}

fn address(url: &str, private: bool) -> Result<Uri, String> {
    let url: Uri = url.parse().map_err(|_| "its `url` is no address such as https://example.org/hook")?;
    match url.scheme() {
        _ if url.authority().is_none_or(|authority| authority.as_str().contains('@')) => {
            Err("its `url` needs a host, and no user; a password belongs into `headers`".to_owned())
        }
        Some(scheme) if *scheme == Scheme::HTTPS => Ok(url),
        Some(scheme) if *scheme == Scheme::HTTP && private => Ok(url),
        Some(scheme) if *scheme == Scheme::HTTP => {
            Err("its `url` begins with http:, which is allowed only with `private = true`; use https:"
                .to_owned())
        }
        _ => Err("its `url` does not begin with https:".to_owned()),
    }
}

/// Reads a secret, or a list of them.
fn secrets(value: Option<&Value>) -> Result<Vec<Secret>, String> {
    let one = |value: &Value| {
        let bytes = decode_secret(value.as_str()?)?;
        (bytes.len() >= SECRET_BYTES_MIN).then_some(Secret(bytes))
    };
    let secrets: Option<Vec<Secret>> = match value {
        None => return Ok(Vec::new()),
        Some(Value::Array(list)) => list.iter().map(one).collect(),
        Some(value) => one(value).map(|secret| vec![secret]),
    };
    let help = "its `secret` is not `whsec_` and at least 24 bytes in base64; make one with \
                `echo whsec_$(openssl rand -base64 32)`";
    secrets.ok_or_else(|| help.to_owned())
}

fn headers(value: Option<&Value>) -> Result<HeaderMap, String> {
    let Some(value) = value else { return Ok(HeaderMap::new()) };
    let table = value.as_table().ok_or("its `headers` are written as { Name = \"value\" }")?;
    let mut headers = HeaderMap::new();
    for (name, value) in table {
        let legal = HeaderName::try_from(name).ok().zip(value.as_str());
        let legal = legal.and_then(|(name, value)| Some((name, HeaderValue::from_str(value).ok()?)));
        let (legal_name, mut value) = legal.ok_or_else(|| format!("its header `{name}` is not legal"))?;
        value.set_sensitive(true);
        headers.insert(legal_name, value);
    }
    Ok(headers)
}

/// Refuses keys that have no meaning. `of` names the kind of the channel.
pub(crate) fn check_keys(section: &Table, of: &str, keys: &[&str]) -> Result<(), String> {
    match section.keys().find(|key| !keys.contains(&key.as_str())) {
        Some(other) => Err(format!("{of} has no key `{other}`; it has {}", keys.join(", "))),
        None => Ok(()),
    }
}

/// Returns a text that must be there.
pub(super) fn text<'a>(section: &'a Table, key: &str) -> Result<&'a str, String> {
    section.get(key).and_then(Value::as_str).ok_or_else(|| format!("it needs a text `{key}`"))
}

/// Whether the receiver may have an address that is not public.
pub(super) fn private(section: &Table) -> Result<bool, String> {
    match section.get("private") {
        None => Ok(false),
        Some(value) => value.as_bool().ok_or_else(|| "`private` is `true` or `false`".to_owned()),
    }
}
