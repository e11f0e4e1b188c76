//! A request to an object store, independent of the service's URLs and credentials.

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use http::Method;

use super::Protocol;
use crate::http::PreparedRequest;
use crate::store::checksum::md5_of;

/// Headers whose names are not known in advance, such as those for metadata.
pub(in crate::store) type HeaderList = Vec<(String, String)>;

#[derive(Clone)]
pub(in crate::store) struct Request<'a> {
    method: Method,
    /// The path, not percent-encoded.
    pub(in crate::store) path: &'a str,
    query: Vec<(&'static str, String)>,
    headers: HeaderList,
    body: &'a [u8],
    pub(super) has_fallback: bool,
}

impl<'a> Request<'a> {
    fn new(method: Method, path: &'a str) -> Request<'a> {
        Request { method, path, query: Vec::new(), headers: Vec::new(), body: &[], has_fallback: false }
    }

    pub(in crate::store) fn get(path: &'a str) -> Request<'a> {
        Request::new(Method::GET, path)
    }

    pub(in crate::store) fn head(path: &'a str) -> Request<'a> {
        Request::new(Method::HEAD, path)
    }

    pub(in crate::store) fn put(path: &'a str) -> Request<'a> {
        Request::new(Method::PUT, path)
    }

    pub(in crate::store) fn post(path: &'a str) -> Request<'a> {
        Request::new(Method::POST, path)
    }

    pub(in crate::store) fn delete(path: &'a str) -> Request<'a> {
        Request::new(Method::DELETE, path)
    }

    pub(in crate::store) fn query(mut self, name: &'static str, value: impl ToString) -> Request<'a> {
        self.query.push((name, value.to_string()));
        self
    }

    /// Adds a query parameter unless its value is empty.
    pub(in crate::store) fn optional_query(self, name: &'static str, value: &str) -> Request<'a> {
        if value.is_empty() { self } else { self.query(name, value) }
    }

    pub(in crate::store) fn header(self, name: &str, value: impl ToString) -> Request<'a> {
        self.headers([(name, value.to_string())])
    }

    pub(in crate::store) fn headers<N: Into<String>>(
        mut self,
        headers: impl IntoIterator<Item = (N, String)>,
    ) -> Request<'a> {
        self.headers.extend(headers.into_iter().map(|(name, value)| (name.into(), value)));
        self
    }

    pub(in crate::store) fn body(self, body: &'a [u8]) -> Request<'a> {
        Request { body, ..self }
    }

    /// Sets the body, with a checksum that the service verifies.
    pub(in crate::store) fn checked_body(self, body: &'a [u8]) -> Request<'a> {
        self.body(body).content_md5(md5_of(body))
    }

    pub(in crate::store) fn content_md5(self, md5: [u8; 16]) -> Request<'a> {
        self.header("content-md5", BASE64.encode(md5))
    }

    /// Marks a request that is given up after a few internal server errors, because there is another way.
    pub(in crate::store) fn with_fallback(self) -> Request<'a> {
        Request { has_fallback: true, ..self }
    }

    pub(super) fn prepare(&self, protocol: &impl Protocol) -> PreparedRequest<'_> {
        let query: Vec<_> = self.query.iter().map(|(name, value)| (*name, value.as_str())).collect();
        let headers = self.headers.iter().map(|(name, value)| (name.as_str(), value.clone())).collect();
        protocol.build_request(&self.method, self.path, &query, headers, self.body)
    }
}
