//! Signs requests with the key of a storage account, or adds the token that stands for one.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use ring::hmac;
use ureq::http::Method;

use crate::error::Error;
use crate::http::{Answer, Call, Headers};
use crate::spec::Connection;
use crate::store::objects::Dialect;

/// The version of the service's protocol.
const VERSION: &str = "2021-08-06";
const IN_PATH: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b'/');
/// Tables have addresses such as `orders()` and `$batch`.
const IN_TABLES: &AsciiSet = &IN_PATH.remove(b'$').remove(b'(').remove(b')');
const IN_QUERY: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// A storage account, and how we show that we may use it.
pub(in crate::store) struct Account {
    name: String,
    service: Service,
    /// Where it is, without a slash at the end.
    endpoint: String,
    /// The path of the endpoint, which emulators have.
    path: String,
    proof: Proof,
}

/// The parts of an account. Each has requests that are signed in its own way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::store) enum Service {
    Blobs,
    Tables,
}

enum Proof {
    Key(hmac::Key),
    /// A shared access signature, as it is added to each address.
    Token(String),
}

impl std::fmt::Debug for Account {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Account").field("endpoint", &self.endpoint).finish_non_exhaustive()
    }
}

impl Account {
    pub(in crate::store) fn new(connection: &Connection, service: Service) -> Result<Account, Error> {
        let name = connection.get("account").unwrap_or_default().to_owned();
        let endpoint = match connection.get("endpoint") {
            Some(endpoint) => endpoint.trim_end_matches('/').to_owned(),
            None => {
                let word = if service == Service::Tables { "table" } else { "blob" };
                format!("https://{}.{word}.core.windows.net", connection.need("account")?)
            }
        };
        let after = endpoint.split_once("://").map(|(_, rest)| rest);
        let after = after
            .ok_or_else(|| Error::invalid("the connection's endpoint begins with https:// or http://"))?;
        let path = after.find('/').map_or(String::new(), |at| after[at..].to_owned());
        let key = connection.key.as_str();
        let proof = if key.contains("sig=") {
            Proof::Token(key.trim_start_matches('?').to_owned())
        } else {
            connection.need("account")?;
            let key = BASE64.decode(key).ok().filter(|key| !key.is_empty());
            let key = key.ok_or_else(|| {
                Error::invalid("the connection has no key of a storage account and no token with `sig=`: `berth connection set` changes it")
            })?;
            Proof::Key(hmac::Key::new(hmac::HMAC_SHA256, &key))
        };
        Ok(Account { name, service, endpoint, path, proof })
    }

    /// Where the service is, without a slash at the end.
    pub(in crate::store) fn endpoint(&self) -> &str {
        &self.endpoint
    }
}

impl Dialect for Account {
    fn range(bytes: String) -> Headers {
        vec![("x-ms-range", bytes), ("x-ms-range-get-content-md5", "true".to_owned())]
    }

    fn call<'a>(
        &self,
        method: &Method,
        path: &str,
        query: &[(&str, &str)],
        mut headers: Headers,
        body: &'a [u8],
    ) -> Call<'a> {
        let kept = if self.service == Service::Tables { IN_TABLES } else { IN_PATH };
        let path = format!("{}/{}", self.path, utf8_percent_encode(path, kept));
        let host = self.endpoint.strip_suffix(&self.path).unwrap_or(&self.endpoint);
        let mut url = format!("{host}{path}");
        let mut separator = '?';
        for (name, value) in query {
            url.push_str(&format!("{separator}{name}={}", utf8_percent_encode(value, IN_QUERY)));
            separator = '&';
        }
        headers.push(("x-ms-version", VERSION.to_owned()));
        match &self.proof {
            Proof::Token(token) => url.push_str(&format!("{separator}{token}")),
            Proof::Key(key) => {
                let now = now();
                headers.push(("x-ms-date", now.clone()));
                let (scheme, text) = match self.service {
                    Service::Blobs => {
                        ("SharedKey", to_sign(&self.name, method, &path, query, &headers, body.len()))
                    }
                    Service::Tables => ("SharedKeyLite", format!("{now}\n/{}{path}", self.name)),
                };
                let signature = BASE64.encode(hmac::sign(key, text.as_bytes()));
                headers.push(("authorization", format!("{scheme} {}:{signature}", self.name)));
            }
        }
        Call { method: method.clone(), url, headers, body }
    }

    fn code(answer: &Answer) -> String {
        super::code(answer).to_owned()
    }
}

/// The time as the service wants it: `Tue, 22 Dec 2026 03:12:40 GMT`.
fn now() -> String {
    jiff::Timestamp::now().strftime("%a, %d %b %Y %H:%M:%S GMT").to_string()
}

/// The text that is signed, as the documentation of the service says.
fn to_sign(
    account: &str,
    method: &Method,
    path: &str,
    query: &[(&str, &str)],
    headers: &Headers,
    length: usize,
) -> String {
    let header = |name: &str| headers.iter().find(|(known, _)| *known == name).map_or("", |(_, value)| value);
    let length = if length == 0 { String::new() } else { length.to_string() };
    let mut text = format!("{method}\n\n\n{length}\n{}\n\n\n\n", header("content-md5"));
    text.push_str(&format!("{}\n{}\n\n\n", header("if-match"), header("if-none-match")));
    let own: BTreeMap<_, _> =
        headers.iter().filter(|(name, _)| name.starts_with("x-ms-")).map(|(n, v)| (n, v)).collect();
    own.iter().for_each(|(name, value)| text.push_str(&format!("{name}:{value}\n")));
    text.push_str(&format!("/{account}{path}"));
    let query: BTreeMap<_, _> = query.iter().copied().collect();
    query.iter().for_each(|(name, value)| text.push_str(&format!("\n{name}:{value}")));
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_signed_text_has_the_form_that_the_service_wants() {
        let headers = vec![
            ("x-ms-version", "v".to_owned()),
            ("if-match", "\"e\"".to_owned()),
            ("x-ms-date", "d".to_owned()),
        ];
        let query = [("restype", "container"), ("comp", "list")];
        let text = to_sign("acme", &Method::GET, "/box", &query, &headers, 0);
        assert_eq!(
            text,
            "GET\n\n\n\n\n\n\n\n\"e\"\n\n\n\nx-ms-date:d\nx-ms-version:v\n/acme/box\ncomp:list\nrestype:container"
        );
    }

    #[test]
    fn a_token_is_a_part_of_the_address_and_nobody_else_sees_a_key() {
        let connection = Connection::parse("endpoint=https://h/\n\n?sv=1&sig=a%3D\n");
        let account = Account::new(&connection, Service::Blobs).unwrap();
        let call = account.call(&Method::GET, "box/a b", &[("comp", "x")], Vec::new(), &[]);
        assert_eq!(call.url, "https://h/box/a%20b?comp=x&sv=1&sig=a%3D");
        assert!(!format!("{account:?}").contains("sig"));
        assert!(Account::new(&Connection::parse("account=a\n\nno key"), Service::Blobs).is_err());
    }
}
