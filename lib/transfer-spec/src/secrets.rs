//! Removes credentials from messages. `berth-transfer` and the CLI pass what they print through [`redact`], so that
//! a message may quote a location as the user gave it.
//!
//! The secrets that a job's spec puts into an HTTP URL never are in a location. See [`UrlSecret`].

use std::io;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use crate::{Error, azure};

const MASK: &str = "***";
/// The names of the query parameters with which database URLs carry a password, in lowercase.
const PASSWORD_PARAMETERS: [&str; 6] = ["?password=", "&password=", ";password=", "?pwd=", "&pwd=", ";pwd="];

/// All but the unreserved characters (RFC 3986, section 2.3).
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
const ENCODED_PREFIX: &str = "secret.";
const RAW_PREFIX: &str = "raw-secret.";

/// A secret in an HTTP URL. The location has only a marker, and a file next to the document has the value, so that no
/// message, report or record of a copy can contain it. A URL has no braces, so no other value can form a marker.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct UrlSecret {
    /// The name under which the node receives the value.
    pub name: String,
    /// The value is percent-encoded already.
    pub is_raw: bool,
}

impl UrlSecret {
    pub fn file(&self) -> String {
        let prefix = if self.is_raw { RAW_PREFIX } else { ENCODED_PREFIX };
        format!("{prefix}{}", utf8_percent_encode(&self.name, RESERVED))
    }

    pub fn marker(&self) -> String {
        format!("{{{}}}", self.file())
    }
}

/// Replaces the markers in a URL with the values that `read` returns for their files. A value is percent-encoded,
/// unless it is raw or stands for whole fields of the query, as the signed query of a presigned URL does.
///
/// # Errors
/// Returns the error of `read`.
pub fn insert_secrets(url: &str, read: impl Fn(&str) -> io::Result<String>) -> io::Result<String> {
    let mut stretches = url.split('{');
    let mut filled = stretches.next().unwrap_or_default().to_owned();
    for stretch in stretches {
        let is_marker = |(file, _): &(&str, &str)| {
            (file.starts_with(ENCODED_PREFIX) || file.starts_with(RAW_PREFIX)) && !file.contains('/')
        };
        let Some((file, after)) = stretch.split_once('}').filter(is_marker) else {
            filled.push('{');
            filled.push_str(stretch);
            continue;
        };

        let value = read(file)?;
        let is_fields = filled.contains('?') && filled.ends_with(['?', '&']) && !after.starts_with('=');
        if is_fields {
            filled.push_str(value.trim_start_matches('?'));
        } else if file.starts_with(RAW_PREFIX) {
            filled.push_str(&value);
        } else {
            filled.extend(utf8_percent_encode(&value, RESERVED));
        }
        filled.push_str(after);
    }
    Ok(filled)
}

/// Returns a text without the passwords of its URLs (RFC 3986, section 3.2.1), and without Azure's keys and
/// signatures.
pub fn redact(text: &str) -> String {
    let lines = text.split_inclusive('\n').map(|line| mask_parameters(&mask_user_info(line)));
    azure::redact(&lines.collect::<String>())
}

/// Rejects `USER:PASSWORD@HOST` in the place of a connection's name. Messages quote such a name without its URL, so
/// [`redact`] would not recognize the password.
///
/// # Errors
/// Returns an error that does not repeat the name.
pub fn check_connection_name(name: &str) -> Result<(), Error> {
    if !name.contains([':', '@']) {
        return Ok(());
    }

    let remedy = "store those with `berth connection set NAME`, and put NAME after `://`";
    Err(Error::new(
        "connection",
        format!("a location names a connection, not a host or credentials; {remedy}"),
    ))
}

fn mask_user_info(line: &str) -> String {
    let mut masked = String::with_capacity(line.len());
    let mut rest = line;
    while let Some((before, url)) = rest.split_once("://") {
        masked.push_str(before);
        masked.push_str("://");
        rest = url;

        let Some(at) = find_end_of_user_info(url) else { continue };
        match url[..at].split_once(':') {
            Some((user, password)) if !password.is_empty() => masked.push_str(&format!("{user}:{MASK}")),
            // In an HTTP URL, a user name without a password is a token.
            _ if before.ends_with("http") || before.ends_with("https") => masked.push_str(MASK),
            _ => continue,
        }
        rest = &url[at..];
    }
    masked + rest
}

/// Returns the position of the `@` before the host. `url` starts after `://`, and other text may follow it.
fn find_end_of_user_info(url: &str) -> Option<usize> {
    let is_delimiter = |c: char| c.is_whitespace() || matches!(c, '/' | '?' | '#');
    let authority = url.split(is_delimiter).next().unwrap_or_default();

    // What looks like an invalid port is the start of a password with an unescaped delimiter.
    let host = authority.rsplit(['@', ']']).next().unwrap_or_default();
    let host = host.trim_end_matches(|c: char| c.is_ascii_punctuation());
    let is_cut = host.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_err());
    if !is_cut {
        return authority.rfind('@');
    }

    let same_url = url.split("://").next().unwrap_or_default();
    same_url.rfind('@')
}

fn mask_parameters(line: &str) -> String {
    let mut masked = line.to_owned();
    for name in PASSWORD_PARAMETERS {
        // Going backwards keeps the positions of the remaining matches valid.
        for (position, _) in masked.to_ascii_lowercase().rmatch_indices(name) {
            let start = position + name.len();
            let length = masked[start..].find(|c: char| c.is_whitespace() || matches!(c, '&' | ';' | '`'));
            masked.replace_range(start..length.map_or(masked.len(), |length| start + length), MASK);
        }
    }
    masked
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn masks_passwords_wherever_a_url_is_quoted() {
        for (text, expected) in [
            ("copy `pg://u:SECRET@h:1/a` to ftp://v:SECRET@h", "copy `pg://u:***@h:1/a` to ftp://v:***@h"),
            ("http://u:SE@CRET@h/x: invalid", "http://u:***@h/x: invalid"),
            ("http://u:SE/C?R ET@h/x: invalid", "http://u:***@h/x: invalid"),
            ("db://h;Password=SECRET;PWD=SECRET", "db://h;Password=***;PWD=***"),
            ("redis://:SECRET@h\nhttps://SECRET@h/", "redis://:***@h\nhttps://***@h/"),
            ("pg://h/db?user=u&password=SECRET&a=1", "pg://h/db?user=u&password=***&a=1"),
        ] {
            assert_eq!(redact(text), expected);
            assert_eq!(redact(expected), expected);
        }
    }

    #[test]
    fn encodes_a_secret_for_its_place_in_a_url() {
        let marker = |is_raw| UrlSecret { name: "a/b".to_owned(), is_raw }.marker();
        for (url, is_raw, expected) in [
            ("https://ann:§@h/a", false, "https://ann:a%3D%2F%26b@h/a"),
            ("https://h/a?key=§&v={1}", false, "https://h/a?key=a%3D%2F%26b&v={1}"),
            ("https://h/a?§", false, "https://h/a?a=/&b"),
            ("https://h/a?key=§", true, "https://h/a?key=a=/&b"),
        ] {
            let filled = insert_secrets(&url.replace('§', &marker(is_raw)), |_| Ok("a=/&b".to_owned()));
            assert_eq!(filled.unwrap(), expected);
        }
    }

    #[test]
    fn keeps_other_text() {
        for text in [
            "abfss://container@account.dfs.core.windows.net/a",
            "https://[::1]:8/a@2.tgz",
            "cannot reach http://h:80: ask ops@example.org",
            "cannot use az://lake: ask ops@example.org",
        ] {
            assert_eq!(redact(text), text);
        }
    }
}
