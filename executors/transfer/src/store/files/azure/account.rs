//! The URLs and common headers of Azure Storage requests. [`crate::access`] authorizes them.

use berth_transfer_spec::Store;
use percent_encoding::{AsciiSet, utf8_percent_encode};
use ureq::http::Method;

use crate::access::Access;
use crate::error::Error;
use crate::http::{Headers, PreparedRequest, Response};
use crate::spec::Connection;
use crate::store::files::objects::{IN_PATH, IN_QUERY, Protocol};

/// The `x-ms-version` of the REST API. It is the first that has the tier `Cold`.
pub(super) const VERSION: &str = "2021-12-02";
/// The characters to percent-encode in table paths. `$`, `(` and `)` are excluded, because they appear in
/// paths such as `orders()` and `$batch`.
const IN_TABLES: &AsciiSet = &IN_PATH.remove(b'$').remove(b'(').remove(b')');

/// A storage account and its credentials.
#[derive(Debug)]
pub(in crate::store) struct Account {
    service: Service,
    /// Base URL without a trailing slash.
    endpoint: String,
    access: Access,
}

/// The services of an account.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::store) enum Service {
    Blobs,
    Tables,
    Queues,
}

impl Account {
    pub(in crate::store) fn new(connection: &Connection, service: Service) -> Result<Account, Error> {
        let (store, subdomain) = match service {
            Service::Blobs => (Store::Azure, "blob"),
            Service::Tables => (Store::AzureTable, "table"),
            Service::Queues => (Store::AzureQueue, "queue"),
        };
        let endpoint = match connection.get("endpoint") {
            Some(endpoint) => endpoint.trim_end_matches('/').to_owned(),
            None => {
                format!("https://{}.{subdomain}.core.windows.net", connection.require("account")?)
            }
        };
        Ok(Account { service, endpoint, access: Access::new(store, connection)? })
    }

    /// Returns the base URL without a trailing slash.
    pub(in crate::store) fn endpoint(&self) -> &str {
        &self.endpoint
    }
}

impl Protocol for Account {
    fn range(bytes: String) -> Headers {
        vec![("x-ms-range", bytes), ("x-ms-range-get-content-md5", "true".to_owned())]
    }

    fn access(&self) -> &Access {
        &self.access
    }

    fn build_request<'a>(
        &self,
        method: &Method,
        path: &str,
        query: &[(&str, &str)],
        mut headers: Vec<(&'a str, String)>,
        body: &'a [u8],
    ) -> PreparedRequest<'a> {
        let encode_set = if self.service == Service::Tables { IN_TABLES } else { IN_PATH };
        let mut url = format!("{}/{}", self.endpoint, utf8_percent_encode(path, encode_set));
        let mut separator = '?';
        for (name, value) in query {
            url.push_str(&format!("{separator}{name}={}", utf8_percent_encode(value, IN_QUERY)));
            separator = '&';
        }
        headers.push(("x-ms-version", VERSION.to_owned()));
        PreparedRequest { method: method.clone(), url, headers, body }
    }

    fn error_code(response: &Response) -> String {
        super::error_code(response).to_owned()
    }
}
