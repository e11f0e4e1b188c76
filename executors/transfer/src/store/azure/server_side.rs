//! Server-side copies with Copy Blob, which keeps the blob type and the content headers.
//!
//! The service copies asynchronously, and continues if this process dies. The next attempt finds the pending
//! copy by its origin, and waits for it.

use std::time::Duration;

use http::Uri;

use super::{Azure, RULES, SCHEME, error_code, list};
use crate::error::Error;
use crate::http::Response;
use crate::store::objects::Request;
use crate::store::objects::properties::ORIGIN;
use crate::store::{Entry, Reference, WriteOutcome};
use crate::task::shutdown;

const FIRST_POLL: Duration = Duration::from_millis(50);
const MAX_POLL: Duration = Duration::from_secs(2);

impl Azure {
    /// See [`Sink::copy_from`](crate::store::Sink::copy_from).
    pub(super) fn copy_blob(
        &self,
        reference: &Reference,
        source: &Entry,
        existing: Option<&Entry>,
    ) -> Result<Option<WriteOutcome>, Error> {
        if reference.scheme != SCHEME
            || !self.destination.accepts_copies()
            || !is_same_cloud(&reference.endpoint, self.api.account.endpoint())
        {
            return Ok(None);
        }
        let path = self.writable_blob(source)?;
        if existing.is_some_and(list::is_pending_copy) {
            let found = self.api.send(&Request::head(&path))?;
            if RULES.own_value(&found, ORIGIN) == Some(&self.destination.stored(source).origin) {
                return self.complete_copy(&path, reference, source, found).map(Some);
            }
        }
        let existing = self.make_room(source, existing)?;
        let request = Request::put(&path)
            .with_fallback()
            .header("x-ms-copy-source", &reference.url)
            .header("x-ms-source-if-match", &source.version);
        let response = self.create_blob(&request, source, existing)?;
        match (response.status, error_code(&response)) {
            (200..300, _) => self.complete_copy(&path, reference, source, response).map(Some),
            // The problem concerns this blob. An ordinary copy either resolves it or explains it.
            (409 | 412 | 500, _) | (_, "BlobNotFound") => Ok(None),
            _ => {
                self.destination.stop_copies();
                Ok(None)
            }
        }
    }

    /// Waits for a copy, and removes a connection's SAS from the `x-ms-copy-source` that the blob shows to its
    /// readers. Set Blob Properties does that, but also clears every content header that it does not set.
    fn complete_copy(
        &self,
        path: &str,
        reference: &Reference,
        source: &Entry,
        started: Response,
    ) -> Result<WriteOutcome, Error> {
        match self.wait_for_copy(path, started)? {
            WriteOutcome::Done { version: Some(version) } if reference.is_secret => {
                let request = Request::put(path)
                    .query("comp", "properties")
                    .header("if-match", version)
                    .headers(RULES.content_headers(&self.destination.stored(source).properties))
                    .headers(source.properties.md5.as_ref().map(super::md5_header));
                self.write_outcome(path, &self.api.send(&request)?)
            }
            outcome => Ok(outcome),
        }
    }

    /// Polls until the copy that `response` describes has ended.
    fn wait_for_copy(&self, path: &str, mut response: Response) -> Result<WriteOutcome, Error> {
        let id = response.header("x-ms-copy-id").map(str::to_owned);
        let mut pause = FIRST_POLL;
        while response.header("x-ms-copy-status") == Some("pending") {
            shutdown::sleep(pause)?;
            pause = MAX_POLL.min(pause * 2);
            response = self.api.send(&Request::head(path))?;
            if response.status != 404 {
                response = self.api.ensure_success("follow the copy to", path, response)?;
            }
            if response.header("x-ms-copy-id") != id.as_deref() {
                return Ok(WriteOutcome::Changed);
            }
        }
        if response.header("x-ms-copy-status") == Some("success") {
            return self.write_outcome(path, &response);
        }
        // The next pass replaces the empty blob that a failed copy leaves.
        self.destination.stop_copies();
        Ok(WriteOutcome::Changed)
    }
}

/// Returns `true` if two endpoints belong to the same service. The URL of the source contains a credential,
/// which no other service may see.
fn is_same_cloud(source: &str, destination: &str) -> bool {
    let cloud = |endpoint: &str| {
        let uri: Uri = endpoint.parse().ok()?;
        let authority = uri.authority()?.as_str();
        let domain = authority.split_once('.').map(|(_, domain)| domain);
        let domain = domain.filter(|domain| domain.starts_with("blob.core.")).unwrap_or(authority);
        Some(format!("{}://{domain}", uri.scheme_str()?))
    };
    cloud(source).is_some_and(|source| Some(source) == cloud(destination))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_stay_within_one_cloud() {
        let source = "https://a.blob.core.windows.net";
        assert!(is_same_cloud(source, "https://b.blob.core.windows.net"));
        assert!(is_same_cloud("http://127.0.0.1:1/a", "http://127.0.0.1:1/b"));
        assert!(!is_same_cloud("http://127.0.0.1:1/a", "http://127.0.0.1:2/a"));
        assert!(!is_same_cloud(source, "http://b.blob.core.windows.net"));
        assert!(!is_same_cloud(source, "https://b.blob.core.example.org"));
    }
}
