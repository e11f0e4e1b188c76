//! What services of objects have in common: signed requests, lists that come in pages, and conditions on versions.

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use md5::{Digest, Md5};
use roxmltree::Node;
use ureq::http::Method;

use super::{Entries, Entry};
use crate::error::{Error, Kind};
use crate::http::{Answer, Call, Headers, Service, refusal};
use crate::spec::options::Options;

pub(super) type Query<'a> = &'a [(&'a str, &'a str)];

/// What differs between services.
pub(super) trait Dialect {
    /// The headers that ask for a part of an object.
    fn range(bytes: String) -> Headers;

    /// Makes a request for what is at `path`, signed now.
    fn call<'a>(
        &self,
        method: &Method,
        path: &str,
        query: Query<'_>,
        headers: Headers,
        body: &'a [u8],
    ) -> Call<'a>;

    /// The service's own word for what is wrong; empty if nothing is.
    fn code(answer: &Answer) -> String;
}

/// A service, and our account there.
#[derive(Debug)]
pub(super) struct Objects<A> {
    pub(super) service: Service,
    pub(super) account: A,
}

impl<A: Dialect> Objects<A> {
    /// `name` is for messages: `az://lake/raw`.
    pub(super) fn new(name: &str, account: A, options: &Options) -> Objects<A> {
        Objects { service: Service::new(name, options), account }
    }

    pub(super) fn ask(
        &self,
        method: &Method,
        path: &str,
        query: Query<'_>,
        headers: &Headers,
        body: &[u8],
    ) -> Result<Answer, Error> {
        self.service.ask(|| self.account.call(method, path, query, headers.clone(), body))
    }

    pub(super) fn refusal(&self, what: &str, answer: &Answer) -> Error {
        refusal(&self.service.name, what, answer, &A::code(answer))
    }

    /// Gets a text that must be there. Empty values of the query are left out.
    pub(super) fn get(&self, what: &str, path: &str, query: Query<'_>) -> Result<Vec<u8>, Error> {
        let query: Vec<_> = query.iter().copied().filter(|(_, value)| !value.is_empty()).collect();
        let answer = self.ask(&Method::GET, path, &query, &Vec::new(), &[])?;
        if answer.is_good() { Ok(answer.text) } else { Err(self.refusal(what, &answer)) }
    }

    /// Fills a buffer that is not empty, and checks nothing. `None` if the object is another one by now.
    pub(super) fn read(
        &self,
        path: &str,
        of: &Entry,
        at: u64,
        into: &mut [u8],
    ) -> Result<Option<Answer>, Error> {
        let mut headers = A::range(format!("bytes={at}-{}", at + into.len() as u64 - 1));
        headers.push(condition(Some(of)));
        let make = || self.account.call(&Method::GET, path, &[], headers.clone(), &[]);
        let answer = self.service.read(make, into)?;
        match answer.status {
            200..300 => Ok(Some(answer)),
            404 | 412 | 416 => Ok(None),
            _ => Err(self.refusal("read", &answer)),
        }
    }
}

/// Says what a write replaces, so that it does not undo that of somebody else.
pub(super) fn condition(there: Option<&Entry>) -> (&'static str, String) {
    there.map_or(("if-none-match", "*".to_owned()), |there| ("if-match", there.version.clone()))
}

pub(super) fn md5(bytes: &[u8]) -> String {
    BASE64.encode(Md5::digest(bytes))
}

pub(super) fn child<'a, 'input>(node: Node<'a, 'input>, name: &str) -> Option<Node<'a, 'input>> {
    node.children().find(|child| child.tag_name().name() == name)
}

/// A part of a list.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Page {
    pub(super) entries: Vec<Entry>,
    /// Where the next part begins; `None` after the last one.
    pub(super) marker: Option<String>,
}

impl Page {
    /// Leaves out names that stand for folders.
    pub(super) fn new(mut entries: Vec<Entry>, marker: Option<Node<'_, '_>>) -> Page {
        entries.retain(|entry| !entry.path.is_empty() && !entry.path.ends_with('/'));
        let marker = marker.and_then(|node| node.text()).filter(|marker| !marker.is_empty());
        Page { entries, marker: marker.map(str::to_owned) }
    }
}

/// What of a container counts: all that is below a path, or one object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Extent {
    /// What the names of all objects begin with.
    pub(super) prefix: String,
    /// The only object that counts, after the prefix.
    only: Option<String>,
}

impl Extent {
    /// A path that ends with a slash is a folder.
    pub(super) fn of(path: &str) -> Extent {
        let (prefix, only) = match path.rsplit_once('/') {
            _ if path.is_empty() => (String::new(), None),
            Some((above, "")) => (format!("{above}/"), None),
            Some((above, file)) => (format!("{above}/"), Some(file.to_owned())),
            None => (String::new(), Some(path.to_owned())),
        };
        Extent { prefix, only }
    }

    /// What the names of all objects that count begin with.
    pub(super) fn begin(&self) -> String {
        format!("{}{}", self.prefix, self.only.as_deref().unwrap_or_default())
    }

    /// All entries. `page` gets the part of the list that begins at a marker, which is empty for the first one.
    pub(super) fn entries<'a>(
        &'a self,
        page: impl Fn(&str) -> Result<Page, Error> + Send + 'a,
    ) -> Entries<'a> {
        let (mut entries, mut next) = (Vec::<Entry>::new().into_iter(), Some(String::new()));
        Box::new(std::iter::from_fn(move || {
            loop {
                if let Some(entry) = entries.next() {
                    // A longer name can begin with that of the only object.
                    if self.only.as_ref().is_none_or(|only| *only == entry.path) {
                        return Some(Ok(entry));
                    }
                    continue;
                }
                match page(&next.take()?) {
                    Ok(Page { entries: more, marker }) => (entries, next) = (more.into_iter(), marker),
                    Err(fault) => return Some(Err(fault)),
                }
            }
        }))
    }

    /// The entries of a source, whose only object must be there. `store` names the store for messages.
    pub(super) fn of_source<'a>(&'a self, store: &str, mut entries: Entries<'a>) -> Entries<'a> {
        if self.only.is_none() {
            return entries;
        }
        let found = entries.next().unwrap_or_else(|| {
            let text =
                format!("{store}/{} does not exist; if it is a folder, end it with a slash", self.begin());
            Err(Error::new(Kind::Absent, text))
        });
        Box::new(std::iter::once(found))
    }
}
