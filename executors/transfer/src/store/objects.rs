//! Shared code for object stores: signed requests, paginated listings and conditional requests.

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use md5::{Digest, Md5};
use roxmltree::Node;
use ureq::http::Method;

use super::{Entries, Entry};
use crate::access::Access;
use crate::error::{Error, Kind};
use crate::http::{Headers, PreparedRequest, Response, Service, status_error};
use crate::spec::options::Options;

pub(super) type Query<'a> = &'a [(&'a str, &'a str)];

/// The parts of the protocol that differ between services.
pub(super) trait Protocol {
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
        headers: Headers,
        body: &'a [u8],
    ) -> PreparedRequest<'a>;

    /// Returns the service's error code, or an empty string if there is none.
    fn error_code(response: &Response) -> String;
}

/// An authenticated client for an object store.
#[derive(Debug)]
pub(super) struct ObjectClient<A> {
    pub(super) service: Service,
    pub(super) account: A,
}

impl<A: Protocol> ObjectClient<A> {
    /// Creates a client. `name` identifies the store in messages, for example `az://lake/raw`.
    pub(super) fn new(name: &str, account: A, options: &Options) -> ObjectClient<A> {
        ObjectClient { service: Service::with_access(name, account.access().clone(), options), account }
    }

    pub(super) fn request(
        &self,
        method: &Method,
        path: &str,
        query: Query<'_>,
        headers: &Headers,
        body: &[u8],
    ) -> Result<Response, Error> {
        self.service.request(|| self.account.build_request(method, path, query, headers.clone(), body))
    }

    pub(super) fn status_error(&self, operation: &str, response: &Response) -> Error {
        status_error(&self.service.name, operation, response, &A::error_code(response))
    }

    /// Sends a GET request that must succeed, and returns the body. Empty query values are omitted.
    pub(super) fn get(&self, operation: &str, path: &str, query: Query<'_>) -> Result<Vec<u8>, Error> {
        let query: Vec<_> = query.iter().copied().filter(|(_, value)| !value.is_empty()).collect();
        let response = self.request(&Method::GET, path, &query, &Vec::new(), &[])?;
        if response.is_success() { Ok(response.body) } else { Err(self.status_error(operation, &response)) }
    }

    /// Reads part of an object into a nonempty buffer, without verifying checksums. Returns `None` if the
    /// object has changed.
    pub(super) fn read(
        &self,
        path: &str,
        entry: &Entry,
        at: u64,
        into: &mut [u8],
    ) -> Result<Option<Response>, Error> {
        let mut headers = A::range(format!("bytes={at}-{}", at + into.len() as u64 - 1));
        headers.push(precondition(Some(entry)));
        let build = || self.account.build_request(&Method::GET, path, &[], headers.clone(), &[]);
        let response = self.service.read(build, into)?;
        match response.status {
            200..300 => Ok(Some(response)),
            404 | 412 | 416 => Ok(None),
            _ => Err(self.status_error("read from", &response)),
        }
    }
}

/// Returns the precondition header that prevents a write from overwriting a concurrent change.
pub(super) fn precondition(existing: Option<&Entry>) -> (&'static str, String) {
    existing.map_or(("if-none-match", "*".to_owned()), |existing| ("if-match", existing.version.clone()))
}

pub(super) fn md5(bytes: &[u8]) -> String {
    BASE64.encode(Md5::digest(bytes))
}

pub(super) fn child<'a, 'input>(node: Node<'a, 'input>, name: &str) -> Option<Node<'a, 'input>> {
    node.children().find(|child| child.tag_name().name() == name)
}

/// One page of a listing.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Page {
    pub(super) entries: Vec<Entry>,
    /// Continuation token, or `None` on the last page.
    pub(super) marker: Option<String>,
}

impl Page {
    /// Creates a page, omitting the placeholder objects that represent directories.
    pub(super) fn new(mut entries: Vec<Entry>, marker: Option<Node<'_, '_>>) -> Page {
        entries.retain(|entry| !entry.path.is_empty() && !entry.path.ends_with('/'));
        let marker = marker.and_then(|node| node.text()).filter(|marker| !marker.is_empty());
        Page { entries, marker: marker.map(str::to_owned) }
    }
}

/// The objects that a transfer selects within a bucket or container: all objects under a prefix, or a single
/// object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Scope {
    /// Directory prefix of all selected objects.
    pub(super) prefix: String,
    /// Name of the single selected object, relative to the prefix.
    only: Option<String>,
}

impl Scope {
    /// Parses a path. It selects a directory if it has a trailing slash, and a single object otherwise.
    pub(super) fn parse(path: &str) -> Scope {
        let (prefix, only) = match path.rsplit_once('/') {
            _ if path.is_empty() => (String::new(), None),
            Some((parent, "")) => (format!("{parent}/"), None),
            Some((parent, file)) => (format!("{parent}/"), Some(file.to_owned())),
            None => (String::new(), Some(path.to_owned())),
        };
        Scope { prefix, only }
    }

    /// Returns the prefix for list requests.
    pub(super) fn list_prefix(&self) -> String {
        format!("{}{}", self.prefix, self.only.as_deref().unwrap_or_default())
    }

    /// Iterates over all entries. `page` fetches the page for a continuation token, which is empty for the
    /// first page.
    pub(super) fn entries<'a>(
        &'a self,
        page: impl Fn(&str) -> Result<Page, Error> + Send + 'a,
    ) -> Entries<'a> {
        let (mut entries, mut next) = (Vec::<Entry>::new().into_iter(), Some(String::new()));
        Box::new(std::iter::from_fn(move || {
            loop {
                if let Some(entry) = entries.next() {
                    // When a single object is selected, listing by its name also returns objects with longer
                    // names. Skip those.
                    if self.only.as_ref().is_none_or(|only| *only == entry.path) {
                        return Some(Ok(entry));
                    }
                    continue;
                }
                match page(&next.take()?) {
                    Ok(Page { entries: more, marker }) => (entries, next) = (more.into_iter(), marker),
                    Err(error) => return Some(Err(error)),
                }
            }
        }))
    }

    /// Passes `entries` through, but yields an error if a single object is selected and it does not exist.
    /// `store` names the store in that error.
    pub(super) fn source_entries<'a>(&'a self, store: &str, mut entries: Entries<'a>) -> Entries<'a> {
        if self.only.is_none() {
            return entries;
        }
        let found = entries.next().unwrap_or_else(|| {
            let text = format!(
                "{store}/{} does not exist; if it is a directory, add a trailing slash",
                self.list_prefix()
            );
            Err(Error::new(Kind::NotFound, text))
        });
        Box::new(std::iter::once(found))
    }
}
