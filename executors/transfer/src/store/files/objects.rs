//! Shared code for object stores: requests, listings and properties.
//!
//! Each service implements `Protocol`, which builds its requests and extracts its error codes. `ObjectClient`
//! sends the requests and interprets the statuses that all services share. A read is conditional on the ETag
//! from the listing (`Entry::version`), so a copy never mixes parts of two versions of an object.

pub(in crate::store) mod properties;
pub(in crate::store) mod xml;
mod destination;
mod parallel;
mod request;
mod scope;

use std::collections::BTreeMap;

use http::Method;
use jiff::Timestamp;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC};

use crate::access::Access;
use crate::error::{Error, Kind};
use crate::http::{Class, ErrorResponse, Headers, PreparedRequest, Response, Service};
use crate::spec::options::Options;
use crate::store::{Entry, Properties};
pub(in crate::store) use destination::Destination;
pub(in crate::store) use parallel::copy_concurrently;
pub(in crate::store) use request::{HeaderList, Request};
pub(in crate::store) use scope::{Catalog, Page, Scope, decode_name};

/// The characters to percent-encode in a query, and in a path.
pub(in crate::store) const IN_QUERY: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
pub(in crate::store) const IN_PATH: &AsciiSet = &IN_QUERY.remove(b'/');

pub(in crate::store) type Query<'a> = &'a [(&'a str, &'a str)];

/// The parts of the protocol that differ between services.
pub(in crate::store) trait Protocol {
    /// Returns the headers that request a byte range.
    fn range(bytes: String) -> Headers;

    /// Returns the credentials and TLS settings with which requests are sent.
    fn access(&self) -> &Access;

    /// Builds a request for `path`, without its authorization.
    fn build_request<'a>(
        &self,
        method: &Method,
        path: &str,
        query: Query<'_>,
        headers: Vec<(&'a str, String)>,
        body: &'a [u8],
    ) -> PreparedRequest<'a>;

    /// Returns the service's error code, or an empty string if there is none.
    fn error_code(response: &Response) -> String;
}

/// An authenticated client for an object store.
#[derive(Debug)]
pub(in crate::store) struct ObjectClient<A> {
    pub(in crate::store) service: Service,
    pub(in crate::store) account: A,
    /// What precedes the path of a request in the location of its object, such as `s3://lake/raw`.
    root: String,
}

impl<A: Protocol> ObjectClient<A> {
    /// Creates a client. `name` identifies the store in messages, for example `az://lake/raw`.
    pub(in crate::store) fn new(name: &str, account: A, options: &Options) -> ObjectClient<A> {
        let service = Service::with_access(name, account.access().clone(), options);
        ObjectClient { service, account, root: name.to_owned() }
    }

    /// Sets the location to which request paths are relative, if it is not the client's name.
    pub(in crate::store) fn with_root(self, root: String) -> ObjectClient<A> {
        ObjectClient { root, ..self }
    }

    pub(in crate::store) fn request(
        &self,
        method: &Method,
        path: &str,
        query: Query<'_>,
        headers: &Headers,
        body: &[u8],
    ) -> Result<Response, Error> {
        self.service.request(|| self.account.build_request(method, path, query, headers.clone(), body))
    }

    /// Sends a request. A response with any status is not an error.
    pub(in crate::store) fn send(&self, request: &Request<'_>) -> Result<Response, Error> {
        self.ensure_addressable(request.path)?;
        let prepare = || request.prepare(&self.account);
        if request.has_fallback { self.service.try_request(prepare) } else { self.service.request(prepare) }
    }

    /// Rejects a name that URL normalization would turn into the name of another object.
    fn ensure_addressable(&self, path: &str) -> Result<(), Error> {
        if path.split('/').any(|segment| matches!(segment, "." | "..")) {
            let name = self.object_name(path);
            let message = format!("cannot access {name}: a URL cannot contain the segment `.` or `..`");
            return Err(Error::new(Kind::Rejected, message));
        }
        Ok(())
    }

    /// Returns the location of an object, for messages.
    pub(in crate::store) fn object_name(&self, path: &str) -> String {
        format!("{}/{}", self.root, path.escape_debug())
    }

    pub(in crate::store) fn status_error(&self, operation: &str, response: &Response) -> Error {
        self.service.response_error(operation, &self.service.name, response)
    }

    /// Returns the error for a request about one object.
    pub(in crate::store) fn object_error(&self, operation: &str, path: &str, response: &Response) -> Error {
        self.service.response_error(operation, &self.object_name(path), response)
    }

    pub(in crate::store) fn ensure_success(
        &self,
        operation: &str,
        path: &str,
        response: Response,
    ) -> Result<Response, Error> {
        if response.is_success() { Ok(response) } else { Err(self.object_error(operation, path, &response)) }
    }

    /// Fetches one page of a listing.
    pub(in crate::store) fn page(
        &self,
        request: &Request<'_>,
        parse: fn(&[u8]) -> Option<Page>,
    ) -> Result<Page, Error> {
        let response = self.send(request)?;
        if !response.is_success() {
            return Err(self.status_error("list", &response));
        }

        parse(&response.body).ok_or_else(|| self.invalid_response("list"))
    }

    pub(in crate::store) fn invalid_response(&self, operation: &str) -> Error {
        Error::new(Kind::Unavailable, format!("cannot {operation} {}: invalid response", self.service.name))
    }

    /// Requests the properties of an object. Returns `None` if it does not exist.
    pub(in crate::store) fn head(&self, path: &str) -> Result<Option<Response>, Error> {
        let response = self.send(&Request::head(path))?;
        if response.status == 404 {
            return Ok(None);
        }

        // S3 has its error code in the body, which a response to HEAD lacks. The status 400 may mean an
        // expired token, so a GET of one byte fetches the code.
        if response.status == 400 && A::error_code(&response).is_empty() {
            let first_byte = Request::get(path).headers(A::range("bytes=0-0".to_owned()));
            self.ensure_success("examine", path, self.send(&first_byte)?)?;
        }

        self.ensure_success("examine", path, response).map(Some)
    }

    /// Reads part of an object into a nonempty buffer, without verifying checksums. Returns `None` if the
    /// object has changed.
    pub(in crate::store) fn read(
        &self,
        path: &str,
        entry: &Entry,
        at: u64,
        into: &mut [u8],
    ) -> Result<Option<Response>, Error> {
        self.ensure_addressable(path)?;

        let range = A::range(format!("bytes={at}-{}", at + into.len() as u64 - 1));
        let request = Request::get(path).headers(range).header("if-match", &entry.version);
        let response = self.service.read(|| request.prepare(&self.account), into)?;

        let is_whole_object = response.header("content-length") == Some(&entry.size.to_string());
        match response.status {
            206 => Ok(Some(response)),
            // A service may answer a range request with the whole object, which is usable only at offset 0.
            200 if at == 0 && is_whole_object => Ok(Some(response)),
            200 => {
                let cause = "the service ignores byte ranges for it, or decodes its content";
                Err(Error::new(Kind::Rejected, format!("cannot read {}: {cause}", self.object_name(path))))
            }
            // Since it was listed, the object was deleted (404), replaced (412) or shortened (416).
            404 | 412 | 416 => Ok(None),
            _ => Err(self.object_error("read", path, &response)),
        }
    }

    /// Completes `properties` with the tags that `request` returns. Returns `None` if the object is gone.
    pub(in crate::store) fn with_tags(
        &self,
        request: &Request<'_>,
        mut properties: Properties,
    ) -> Result<Option<Properties>, Error> {
        let response = self.send(request)?;
        properties.is_partial = false;

        let class = ErrorResponse::of(&response).class;
        properties.tags = match response.status {
            200..300 => xml::tags(&response.body).ok_or_else(|| self.invalid_response("read tags in"))?,
            _ if class == Class::Unsupported => {
                properties.unsupported.push("tags (the source does not return them)".to_owned());
                BTreeMap::new()
            }
            // A missing permission for tags is reported, but invalid credentials (`Class::Account`) are an
            // error. Anonymous readers of a public object get the same codes as invalid credentials, so a
            // HEAD request tells the two apart.
            401 | 403 if !matches!(class, Class::Account(_)) || self.head(request.path).is_ok() => {
                properties.unsupported.push("tags (the source's credentials cannot read them)".to_owned());
                BTreeMap::new()
            }
            404 => return Ok(None),
            _ => return Err(self.object_error("read the tags of", request.path, &response)),
        };
        Ok(Some(properties))
    }
}

/// Quotes an ETag. Some responses omit the quotes that conditional headers require.
pub(in crate::store) fn quoted(etag: &str) -> String {
    if etag.ends_with('"') { etag.to_owned() } else { format!("\"{etag}\"") }
}

/// Parses a time such as `Tue, 22 Dec 2026 03:12:40 GMT`.
pub(in crate::store) fn http_date(text: &str) -> Option<Timestamp> {
    Some(jiff::fmt::rfc2822::parse(text).ok()?.timestamp())
}
