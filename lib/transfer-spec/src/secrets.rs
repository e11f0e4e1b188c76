//! Removes credentials from messages. `berth-transfer` and the CLI pass what they print through [`redact`], so that
//! a message may quote a location as the user gave it.

use crate::{Error, azure};

const MASK: &str = "***";
/// The names of the query parameters with which database URLs carry a password, in lowercase.
const PASSWORD_PARAMETERS: [&str; 6] = ["?password=", "&password=", ";password=", "?pwd=", "&pwd=", ";pwd="];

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
