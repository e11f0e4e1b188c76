//! The URLs of S3 requests. [`crate::access`] signs them.

use std::collections::BTreeMap;

use berth_transfer_spec::Store;
use percent_encoding::utf8_percent_encode;
use ureq::http::Method;

use crate::access::{Access, aws};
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
        let aws_endpoint = aws::endpoint("s3", region);
        let endpoint = connection.get("endpoint").unwrap_or(&aws_endpoint);
        let (scheme, rest) = endpoint
            .trim_end_matches('/')
            .split_once("://")
            .ok_or_else(|| Error::invalid("the connection's endpoint must start with https:// or http://"))?;
        let (host, base_path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));

        let is_virtual_hosted = match connection.get("addressing") {
            Some(style) => style == "virtual",
            // The wildcard certificate of AWS does not cover bucket names with dots.
            None => connection.get("endpoint").is_none() && !bucket.contains('.'),
        };
        let (origin, path) = if bucket.is_empty() {
            (format!("{scheme}://{host}"), base_path.to_owned())
        } else if is_virtual_hosted {
            ensure_host_label(bucket)?;
            (format!("{scheme}://{bucket}.{host}"), base_path.to_owned())
        } else {
            (format!("{scheme}://{host}"), format!("{base_path}/{bucket}"))
        };

        Ok(Account { origin, path, access: Access::new(Store::S3, connection)? })
    }
}

/// Rejects a bucket name such as `example.org#`, which would send signed requests to another host.
fn ensure_host_label(bucket: &str) -> Result<(), Error> {
    if bucket.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_')) {
        return Ok(());
    }
    Err(Error::invalid(format!("invalid bucket name `{bucket}`; use letters, digits, dots and dashes")))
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
    fn uses_virtual_hosted_style_for_aws_or_on_request() {
        let account = |text: &str, bucket: &str| Account::new(&Connection::parse(text), bucket).unwrap();
        let amazon = account("account=AK\nregion=eu-west-1\n\ns", "raw");
        let call = amazon.build_request(&Method::GET, "a b", &[("uploads", "")], Vec::new(), &[]);
        assert_eq!(call.url, "https://raw.s3.eu-west-1.amazonaws.com/a%20b?uploads=");
        let other = account("account=AK\nendpoint=http://h:1/s3/\n\ns", "raw");
        assert_eq!(other.build_request(&Method::GET, "", &[], Vec::new(), &[]).url, "http://h:1/s3/raw/");

        for (settings, expected) in [
            ("endpoint=https://h:1\naddressing=virtual", "https://raw.h:1/"),
            ("region=cn-north-1", "https://raw.s3.cn-north-1.amazonaws.com.cn/"),
            ("addressing=path", "https://s3.us-east-1.amazonaws.com/raw/"),
        ] {
            let account = account(&format!("account=AK\n{settings}\n\ns"), "raw");
            assert_eq!(account.build_request(&Method::GET, "", &[], Vec::new(), &[]).url, expected);
        }
        assert!(Account::new(&Connection::parse("account=AK\n\ns"), "h#").is_err());
    }
}
