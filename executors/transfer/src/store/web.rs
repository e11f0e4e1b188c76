//! A file at an address of the web. It can be a source and nothing else.

use jiff::Timestamp;
use jiff::fmt::rfc2822;
use ureq::http::Method;

use super::checksum::{self, Checksum};
use super::{Entries, Entry, Source};
use crate::error::{Error, Kind};
use crate::http::{Answer, Call, Service, refusal};
use crate::spec::options::Options;

#[derive(Debug)]
pub struct Web {
    service: Service,
    url: String,
    /// The address without what may be a secret in it, for messages.
    shown: String,
    name: String,
    /// When it was first asked for, in nanoseconds since the Unix epoch.
    asked_ns: u64,
}

/// The version of a file of which the service says nothing. Each copy takes it anew.
const UNKNOWN: &str = "?";
const SECOND_NS: u64 = 1_000_000_000;

impl Web {
    /// # Errors
    /// The address names no file.
    pub fn new(url: &str, name: &str, options: &Options) -> Result<Web, Error> {
        let shown = url.split(['?', '#']).next().unwrap_or_default().to_owned();
        if name.is_empty() {
            return Err(Error::invalid(format!(
                "{shown} names no file, and the web has no lists of folders"
            )));
        }
        Ok(Web {
            service: Service::new(&shown, options),
            url: url.to_owned(),
            shown,
            name: name.to_owned(),
            asked_ns: super::now_ns(),
        })
    }

    fn call(&self, method: Method, headers: Vec<(&'static str, String)>) -> Call<'static> {
        Call { method, url: self.url.clone(), headers, body: &[] }
    }

    fn look(&self) -> Result<Entry, Error> {
        let answer = self.service.ask(|| self.call(Method::HEAD, Vec::new()))?;
        if !answer.is_good() {
            return Err(refusal(&self.shown, "read", &answer, ""));
        }
        let size = answer.header("content-length").and_then(|size| size.parse().ok());
        let size = size.ok_or_else(|| {
            Error::new(
                Kind::Refused,
                format!(
                    "{} does not say how long it is, so nobody could tell a part from the whole",
                    self.shown
                ),
            )
        })?;
        let modified = answer.header("last-modified").and_then(|text| rfc2822::parse(text).ok());
        let modified = modified.and_then(|at| u64::try_from(at.timestamp().as_nanosecond()).ok());
        let (version, modified_ns) = match (answer.header("etag"), modified) {
            (Some(tag), Some(at)) => (tag.to_owned(), at),
            (None, Some(at)) => (at.to_string(), at),
            // The copy gets a time that tells this version from others, in the first second of 1970.
            (Some(tag), None) => {
                let [a, b, c, d, ..] = *blake3::hash(tag.as_bytes()).as_bytes();
                (tag.to_owned(), u64::from(u32::from_le_bytes([a, b, c, d])) % (SECOND_NS - 1) + 1)
            }
            (None, None) => (UNKNOWN.to_owned(), self.asked_ns),
        };
        Ok(Entry { path: self.name.clone(), size, version, modified_ns, ..Entry::default() })
    }
}

impl Source for Web {
    fn list(&self) -> Entries<'_> {
        Box::new(std::iter::once_with(|| self.look()))
    }

    fn read(&self, entry: &Entry, offset: u64, buffer: &mut [u8]) -> Result<Option<()>, Error> {
        // With a part, some servers send the sum of the part and others that of the file.
        let told = |answer: &Answer| Ok(Checksum::of_header(answer).filter(|_| answer.status == 200));
        checksum::read(&self.shown, buffer, |at, into| self.get(entry, offset + at, into), told)
    }

    fn checksum(&self, _: &Entry) -> Result<Option<Checksum>, Error> {
        let answer = self.service.ask(|| self.call(Method::HEAD, Vec::new()))?;
        Ok(Checksum::of_header(&answer).filter(|_| answer.is_good()))
    }
}

impl Web {
    fn get(&self, entry: &Entry, offset: u64, buffer: &mut [u8]) -> Result<Option<Answer>, Error> {
        let is_whole = buffer.len() as u64 == entry.size;
        let range = format!("bytes={offset}-{}", offset + buffer.len() as u64 - 1);
        let mut headers = vec![];
        if !is_whole {
            headers.push(("range", range));
        }
        // A weak tag is not for parts of a file.
        if entry.version.starts_with('"') {
            headers.push(("if-match", entry.version.clone()));
        } else if entry.version != UNKNOWN && entry.modified_ns >= SECOND_NS {
            let at = Timestamp::from_nanosecond(entry.modified_ns.into()).unwrap_or_default();
            let text = rfc2822::DateTimePrinter::new().timestamp_to_rfc9110_string(&at);
            headers.push(("if-unmodified-since", text.unwrap_or_default()));
        } else if !is_whole {
            let why = format!(
                "{} does not say when its file changes, so parts of two versions could become one file",
                self.shown
            );
            return Err(Error::new(Kind::Refused, why));
        }
        let answer = self.service.read(|| self.call(Method::GET, headers.clone()), buffer)?;
        match answer.status {
            206 => Ok(Some(answer)),
            // It may have grown.
            200 if is_whole => {
                let length = answer.header("content-length").and_then(|length| length.parse().ok());
                Ok(length.is_none_or(|length: u64| length == entry.size).then_some(answer))
            }
            200 => Err(Error::new(
                Kind::Refused,
                format!("{} gives no parts of files, which large ones need", self.shown),
            )),
            404 | 412 | 416 => Ok(None),
            _ => Err(refusal(&self.shown, "read", &answer, "")),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;
    use std::thread;

    use super::*;

    /// The address of a file that is served with these headers, and looks as if it were large.
    fn served(headers: &str) -> Web {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/x.csv", listener.local_addr().unwrap());
        let answer = format!("HTTP/1.1 200 OK\r\nContent-Length: 99\r\nConnection: close\r\n{headers}\r\n");
        thread::spawn(move || {
            for stream in listener.incoming() {
                let mut stream = BufReader::new(stream.unwrap());
                let mut line = String::new();
                while stream.read_line(&mut line).unwrap() > 2 {
                    line.clear();
                }
                stream.get_mut().write_all(answer.as_bytes()).unwrap();
            }
        });
        Web::new(&url, "x.csv", &Options::default()).unwrap()
    }

    #[test]
    fn versions_are_told_apart_by_what_the_service_says() {
        let look = |headers: &str| served(headers).look().unwrap();
        let dated = look("Last-Modified: Tue, 22 Dec 2026 04:00:00 GMT\r\n");
        assert_eq!(dated.modified_ns, 1_797_912_000 * SECOND_NS);
        let (one, other) = (look("ETag: \"a\"\r\n"), look("ETag: \"b\"\r\n"));
        assert!(one.modified_ns != other.modified_ns && one.modified_ns < SECOND_NS);
        assert_eq!(one, look("ETag: \"a\"\r\n"));

        let silent = served("");
        let entry = silent.look().unwrap();
        assert_eq!(entry, silent.look().unwrap(), "a copy sees one version");
        assert_ne!(entry.modified_ns, served("").look().unwrap().modified_ns, "the next one takes it anew");
        let fault = silent.read(&entry, 0, &mut [0; 9]).unwrap_err();
        assert!(fault.kind == Kind::Refused && fault.text.contains("two versions"), "{fault}");
    }
}
