//! The secrets in a URL: its user information and its query (RFC 3986, section 3).

use std::fs;
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use berth_transfer_spec::secrets::insert_secrets;
use percent_encoding::percent_decode_str;
use ureq::http::Uri;

use crate::error::Error;

const MASK: &str = "***";

/// A URL, split into the part that is requested and its credentials.
pub(crate) struct Address {
    pub(crate) url: String,
    /// `url` with markers in place of its secrets. Unlike that, it stays the same when one is rotated.
    pub(super) identity: String,
    /// The value of the `Authorization` header (RFC 7617).
    pub(crate) authorization: Option<String>,
}

struct Parts<'a> {
    scheme: &'a str,
    user_info: Option<&'a str>,
    /// The host, port, path, query and fragment.
    rest: &'a str,
}

impl Parts<'_> {
    /// Returns the URL without its user information and fragment.
    fn requested(&self) -> String {
        format!("{}://{}", self.scheme, self.rest.split('#').next().unwrap_or_default())
    }

    fn of(url: &str) -> Parts<'_> {
        let (scheme, after) = url.split_once("://").unwrap_or(("", url));
        let authority = after.split(['/', '?', '#']).next().unwrap_or_default();

        // What looks like an invalid port is the start of a password with an unescaped delimiter.
        let host = authority.rsplit(['@', ']']).next().unwrap_or_default();
        let is_cut = host.split_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_err());
        let searched = if is_cut { after } else { authority };

        match searched.rfind('@') {
            Some(at) => Parts { scheme, user_info: Some(&after[..at]), rest: &after[at + 1..] },
            None => Parts { scheme, user_info: None, rest: after },
        }
    }
}

impl Address {
    /// Parses a URL, whose secrets are files in `dir`.
    pub(crate) fn parse(text: &str, dir: &Path) -> Result<Address, Error> {
        let filled = insert_secrets(text, |file| fs::read_to_string(dir.join(file)))
            .map_err(|error| Error::from_disk(format!("read a secret of {}", masked(text)), &error))?;
        let parts = Parts::of(&filled);
        let url = parts.requested();
        let user_info = parts.user_info;

        let is_ambiguous = user_info.is_some_and(|info| info.contains(['/', '?', '#']));
        let has_host = url.parse::<Uri>().is_ok_and(|uri| uri.host().is_some_and(|host| !host.is_empty()));
        if is_ambiguous || !has_host {
            let cause = "the URL is invalid; percent-encode spaces and other special characters";
            return Err(Error::invalid(format!("cannot read {}: {cause}", masked(text))));
        }

        let authorization = user_info.map(|info| {
            let mut credentials: Vec<u8> = percent_decode_str(info).collect();
            // Basic authentication needs the colon even without a password.
            if !info.contains(':') {
                credentials.push(b':');
            }
            format!("Basic {}", BASE64.encode(credentials))
        });
        Ok(Address { url, identity: Parts::of(text).requested(), authorization })
    }
}

/// Returns a URL with asterisks in place of its password and its query.
pub(crate) fn masked(url: &str) -> String {
    let Parts { scheme, user_info, rest } = Parts::of(url);
    let user_info = match user_info.map(|info| info.split_once(':')) {
        Some(Some((user, password))) if !password.is_empty() => format!("{user}:{MASK}@"),
        // A user name without a password is a token.
        Some(_) => format!("{MASK}@"),
        None => String::new(),
    };

    match rest.split_once(['?', '#']) {
        Some((path, _)) => format!("{scheme}://{user_info}{path}?{MASK}"),
        None => format!("{scheme}://{user_info}{rest}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn masks_passwords_tokens_and_queries() {
        for (url, expected) in [
            ("http://u:SECRET@h:80/x.csv", "http://u:***@h:80/x.csv"),
            ("http://u:SE/C?RET@h/x.csv", "http://u:***@h/x.csv"),
            ("https://SECRET@h/x?sig=SECRET", "https://***@h/x?***"),
            ("https://[::1]:8/a@2.tgz", "https://[::1]:8/a@2.tgz"),
        ] {
            assert_eq!(masked(url), expected);
        }
        assert!(Address::parse("http://u:SE/CRET@h/x", Path::new("")).is_err());
        let address = Address::parse("http://u:a%2Fb@h/x?q#f", Path::new("")).unwrap();
        assert_eq!(
            (address.url.as_str(), address.authorization.as_deref()),
            ("http://h/x?q", Some("Basic dTphL2I="))
        );
    }
}
