//! Chooses the page size for a cursor over documents of unknown size, so that each response fits into memory.

use std::io::Read as _;

use super::{PreparedRequest, Response, Service};
use crate::error::{Error, Kind};

const MAX_PAGE_DOCUMENTS: usize = 2_000;
const MAX_PAGE_BYTES: usize = 32 << 20;
/// The factor by which the page size shrinks and grows.
const STEP: usize = 4;

#[derive(Debug)]
pub(crate) struct Pager<'a> {
    service: &'a Service,
    /// Number of documents to request next.
    size: usize,
}

impl<'a> Pager<'a> {
    pub(crate) fn new(service: &'a Service) -> Pager<'a> {
        Pager { service, size: MAX_PAGE_DOCUMENTS }
    }

    /// Fetches one page. `body` returns the request body for a number of documents, and `build` the request,
    /// which must be safe to repeat.
    ///
    /// # Errors
    /// Returns an error if a single document is too large.
    pub(crate) fn fetch(
        &mut self,
        body: impl Fn(usize) -> String,
        build: impl Fn(&str) -> PreparedRequest<'_>,
    ) -> Result<Response, Error> {
        loop {
            let response = self.fetch_truncated(&body(self.size), &build)?;

            // The page size grows only if the larger page would still take less than half of the limit.
            if response.body.len() < MAX_PAGE_BYTES / (2 * STEP) {
                self.size = (self.size * STEP).min(MAX_PAGE_DOCUMENTS);
            }
            if response.body.len() < MAX_PAGE_BYTES {
                return Ok(response);
            }

            // The response was cut off at the limit, so the same page is requested with fewer documents.
            if self.size == 1 {
                let cause =
                    format!("a document exceeds {} MiB; exclude it with `query`", MAX_PAGE_BYTES >> 20);
                return Err(Error::new(
                    Kind::Rejected,
                    format!("cannot read {}: {cause}", self.service.name),
                ));
            }
            self.size = self.size.div_ceil(STEP);
        }
    }

    /// Sends a request, and reads at most [`MAX_PAGE_BYTES`] of a successful response.
    fn fetch_truncated(
        &self,
        body: &str,
        build: impl Fn(&str) -> PreparedRequest<'_>,
    ) -> Result<Response, Error> {
        let mut page = Vec::new();
        let read = |from: &mut ureq::Body| {
            page.clear();
            Some(from.as_reader().take(MAX_PAGE_BYTES as u64).read_to_end(&mut page).map(drop))
        };
        let response = self.service.send(|| build(body), Response::is_transient, read)?;
        Ok(if response.is_success() { Response { body: page, ..response } } else { response })
    }
}
