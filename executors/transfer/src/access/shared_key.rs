//! Azure's Shared Key authorization (<https://learn.microsoft.com/rest/api/storageservices/authorize-with-shared-key>).
//!
//! `object_store` lacks the variant for tables, and sorts headers differently than the service does.

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use berth_transfer_spec::Store;
use http::header::{AUTHORIZATION, CONTENT_LENGTH};
use http::{HeaderName, Request};
use percent_encoding::percent_decode_str;
use ring::hmac;

use super::{cannot_sign, http_date, set_header};
use crate::error::Error;

/// The headers whose values are signed without their names, in this order.
const STANDARD_HEADERS: [&str; 11] = [
    "content-encoding",
    "content-language",
    "content-length",
    "content-md5",
    "content-type",
    "date",
    "if-modified-since",
    "if-match",
    "if-none-match",
    "if-unmodified-since",
    "range",
];

/// The key of a storage account, which signs requests and shared access signatures.
pub(crate) struct AccountKey(hmac::Key);

impl AccountKey {
    /// Decodes a key from Base64.
    pub(super) fn parse(text: &str) -> Option<AccountKey> {
        let bytes = BASE64.decode(text).ok().filter(|bytes| !bytes.is_empty())?;
        Some(AccountKey(hmac::Key::new(hmac::HMAC_SHA256, &bytes)))
    }

    /// Returns the signature of a text, in Base64.
    pub(crate) fn sign(&self, text: &str) -> String {
        BASE64.encode(hmac::sign(&self.0, text.as_bytes()))
    }
}

/// Adds the date and the signature to a complete request.
pub(super) fn sign(
    request: &mut Request<&[u8]>,
    store: Store,
    account: &str,
    key: &AccountKey,
) -> Result<(), Error> {
    let now = http_date();
    set_header(request, "x-ms-date", &now)?;
    let length = request.body().len();
    if length > 0 {
        request.headers_mut().insert(CONTENT_LENGTH, length.into());
    }

    let resource = format!("/{account}{}", request.uri().path());
    let (scheme, text) = if store == Store::AzureTable {
        ("SharedKeyLite", format!("{now}\n{resource}"))
    } else {
        ("SharedKey", string_to_sign(request, resource)?)
    };

    let signature = key.sign(&text);
    set_header(request, AUTHORIZATION.as_str(), &format!("{scheme} {account}:{signature}"))
}

fn string_to_sign(request: &Request<&[u8]>, resource: String) -> Result<String, Error> {
    let mut lines = vec![request.method().to_string()];
    for name in STANDARD_HEADERS {
        let value = header(request, name)?;
        lines.push(if name == "content-length" && value == "0" { String::new() } else { value });
    }

    let names = request.headers().keys().map(HeaderName::as_str);
    let mut names: Vec<&str> = names.filter(|name| name.starts_with("x-ms-")).collect();
    // The service sorts `_` before the digits, unlike ASCII.
    names.sort_by_cached_key(|name| name.replace('_', " "));
    for name in names {
        lines.push(format!("{name}:{}", header(request, name)?));
    }

    lines.push(resource);
    let pairs = request.uri().query().unwrap_or_default().split('&').filter_map(|pair| pair.split_once('='));
    let mut parameters: Vec<_> = pairs.map(|(name, value)| (name.to_ascii_lowercase(), value)).collect();
    parameters.sort();
    for (name, value) in parameters {
        lines.push(format!("{name}:{}", percent_decode_str(value).decode_utf8_lossy()));
    }
    Ok(lines.join("\n"))
}

/// Returns the value of a header as the service receives it, or an empty string.
fn header(request: &Request<&[u8]>, name: &str) -> Result<String, Error> {
    let Some(value) = request.headers().get(name) else { return Ok(String::new()) };
    let value =
        value.to_str().map_err(|_| cannot_sign(format!("Azure accepts only ASCII in the header {name}")))?;
    Ok(value.trim().to_owned())
}
