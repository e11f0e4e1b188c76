//! A single file at an HTTP or HTTPS URL. It can only be a source.

use jiff::Timestamp;
use jiff::fmt::rfc2822;
use ureq::http::Method;

use super::checksum::{self, Checksum};
use super::{Entries, Entry, Prune, Source};
use crate::error::{Error, Kind};
use crate::http::{PreparedRequest, Response, Service, status_error};
use crate::spec::options::Options;

#[derive(Debug)]
pub struct Web {
    service: Service,
    url: String,
    /// The URL without its query and fragment, which may contain secrets. Used in messages.
    display_url: String,
    name: String,
    created: Timestamp,
}

impl Web {
    /// Creates a source for the file at `url`.
    ///
    /// # Errors
    /// Returns an error if the URL has no file name.
    pub fn new(url: &str, name: &str, options: &Options) -> Result<Web, Error> {
        let display_url = url.split(['?', '#']).next().unwrap_or_default().to_owned();
        if name.is_empty() {
            return Err(Error::invalid(format!(
                "{display_url} has no file name, and directories cannot be listed over HTTP"
            )));
        }
        Ok(Web {
            service: Service::new(&display_url, options),
            url: url.to_owned(),
            display_url,
            name: name.to_owned(),
            created: Timestamp::now(),
        })
    }

    fn call(&self, method: Method, headers: Vec<(&'static str, String)>) -> PreparedRequest<'static> {
        PreparedRequest { method, url: self.url.clone(), headers, body: &[] }
    }

    fn stat(&self) -> Result<Entry, Error> {
        let response = self.service.request(|| self.call(Method::HEAD, Vec::new()))?;
        if !response.is_success() {
            return Err(status_error(&self.display_url, "read", &response, ""));
        }
        let size = response.header("content-length").and_then(|size| size.parse().ok());
        let size = size.ok_or_else(|| {
            Error::new(
                Kind::Rejected,
                format!(
                    "{} has no Content-Length, so a truncated download could not be detected",
                    self.display_url
                ),
            )
        })?;
        let modified = response.header("last-modified").and_then(|text| rfc2822::parse(text).ok());
        let modified = modified.map(|at| at.timestamp());
        let version = response.header("etag").map(str::to_owned);
        let version = version.unwrap_or_else(|| modified.unwrap_or(self.created).to_string());
        Ok(Entry { path: self.name.clone(), size, version, modified, ..Entry::default() })
    }
}

impl Source for Web {
    fn list(&self, _: Prune) -> Entries<'_> {
        Box::new(std::iter::once_with(|| self.stat()))
    }

    fn read(&self, entry: &Entry, offset: u64, buffer: &mut [u8]) -> Result<Option<()>, Error> {
        // Use the MD5 header only for whole-file responses. For a range request, some servers send the MD5 of
        // the range and others that of the whole file.
        let expected =
            |response: &Response| Ok(Checksum::from_header(response).filter(|_| response.status == 200));
        checksum::read(&self.display_url, buffer, |at, into| self.get(entry, offset + at, into), expected)
    }

    fn checksum(&self, _: &Entry) -> Result<Option<Checksum>, Error> {
        let response = self.service.request(|| self.call(Method::HEAD, Vec::new()))?;
        Ok(Checksum::from_header(&response).filter(|_| response.is_success()))
    }
}

impl Web {
    fn get(&self, entry: &Entry, offset: u64, buffer: &mut [u8]) -> Result<Option<Response>, Error> {
        let is_whole = buffer.len() as u64 == entry.size;
        let range = format!("bytes={offset}-{}", offset + buffer.len() as u64 - 1);
        let mut headers = vec![];
        if !is_whole {
            headers.push(("range", range));
        }
        // A weak ETag cannot be used with `If-Match`.
        if entry.version.starts_with('"') {
            headers.push(("if-match", entry.version.clone()));
        } else if let Some(at) = entry.modified {
            let text = rfc2822::DateTimePrinter::new().timestamp_to_rfc9110_string(&at);
            headers.push(("if-unmodified-since", text.unwrap_or_default()));
        } else if !is_whole {
            let why = format!(
                "{} has no strong ETag or Last-Modified header, so a download in parts could mix two \
            versions of the file",
                self.display_url
            );
            return Err(Error::new(Kind::Rejected, why));
        }
        let response = self.service.read(|| self.call(Method::GET, headers.clone()), buffer)?;
        match response.status {
            206 => Ok(Some(response)),
            // The server sent the whole file. Check its length, because it may have grown since it was
            // listed.
            200 if is_whole => {
                let length = response.header("content-length").and_then(|length| length.parse().ok());
                Ok(length.is_none_or(|length: u64| length == entry.size).then_some(response))
            }
            200 => Err(Error::new(
                Kind::Rejected,
                format!(
                    "{} does not support range requests, which are needed to download large files",
                    self.display_url
                ),
            )),
            404 | 412 | 416 => Ok(None),
            _ => Err(status_error(&self.display_url, "read", &response, "")),
        }
    }
}
