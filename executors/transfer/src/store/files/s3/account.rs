//! The URLs of S3 requests. [`crate::access`] signs them.

use std::collections::BTreeMap;

use berth_transfer_spec::Store;
use percent_encoding::utf8_percent_encode;
use ureq::http::Method;

use crate::access::Access;
use crate::error::Error;
use crate::http::{Headers, PreparedRequest, Response};
use crate::spec::Connection;
use crate::store::files::objects::{IN_PATH, IN_QUERY, Protocol};

/// A bucket and its credentials.
#[derive(Debug)]
pub(super) struct Account {
    /// The scheme and host of the endpoint, such as `https://host`.
    origin: String,
    /// Path prefix. It includes the bucket for path-style URLs.
    path: String,
    access: Access,
}

impl Account {
    pub(super) fn new(connection: &Connection, bucket: &str) -> Result<Account, Error> {
        let region = connection.get("region").unwrap_or("us-east-1");
        let (origin, path) = match connection.get("endpoint") {
            Some(endpoint) => {
                let (scheme, rest) = endpoint.trim_end_matches('/').split_once("://").ok_or_else(|| {
                    Error::invalid("the connection's endpoint must start with https:// or http://")
                })?;
                let (host, base_path) = rest.split_once('/').unwrap_or((rest, ""));
                let base_path = if base_path.is_empty() { String::new() } else { format!("/{base_path}") };
                let bucket_path = if bucket.is_empty() { String::new() } else { format!("/{bucket}") };
                (format!("{scheme}://{host}"), base_path + &bucket_path)
            }
            None if bucket.is_empty() => (format!("https://s3.{region}.amazonaws.com"), String::new()),
            // Use path style, because the wildcard certificate does not cover bucket names with dots.
            None if bucket.contains('.') => {
                (format!("https://s3.{region}.amazonaws.com"), format!("/{bucket}"))
            }
            None => (format!("https://{bucket}.s3.{region}.amazonaws.com"), String::new()),
        };

        Ok(Account { origin, path, access: Access::new(Store::S3, connection)? })
    }
}

impl Protocol for Account {
    fn range(bytes: String) -> Headers {
        vec![("range", bytes)]
    }

    fn access(&self) -> &Access {
        &self.access
    }

    fn build_request<'a>(
        &self,
        method: &Method,
        key: &str,
        query: &[(&str, &str)],
        headers: Vec<(&'a str, String)>,
        body: &'a [u8],
    ) -> PreparedRequest<'a> {
        let path = format!("{}/{}", self.path, utf8_percent_encode(key, IN_PATH));

        let encode = |text: &str| utf8_percent_encode(text, IN_QUERY).to_string();
        let sorted: BTreeMap<String, String> =
            query.iter().map(|(name, value)| (encode(name), encode(value))).collect();
        let query =
            sorted.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join("&");
        let question = if query.is_empty() { "" } else { "?" };

        PreparedRequest {
            method: method.clone(),
            url: format!("{}{path}{question}{query}", self.origin),
            headers,
            body,
        }
    }

    fn error_code(response: &Response) -> String {
        super::list::error_code(&response.body)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uses_virtual_hosted_style_only_for_aws() {
        let account = |text: &str, bucket: &str| Account::new(&Connection::parse(text), bucket).unwrap();
        let amazon = account("account=AK\nregion=eu-west-1\n\ns", "raw");
        let call = amazon.build_request(&Method::GET, "a b", &[("uploads", "")], Vec::new(), &[]);
        assert_eq!(call.url, "https://raw.s3.eu-west-1.amazonaws.com/a%20b?uploads=");
        let other = account("account=AK\nendpoint=http://h:1/s3/\n\ns", "raw");
        assert_eq!(other.build_request(&Method::GET, "", &[], Vec::new(), &[]).url, "http://h:1/s3/raw/");
    }
}
