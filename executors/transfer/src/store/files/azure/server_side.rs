//! Server-side copies (`docs/design/transfers.md#server-side-copies`).
//!
//! The destination's service fetches the source blob from a URL (a `Reference`), so the data does not pass
//! through this node. That is only an optimization: `Ok(None)` tells the caller to download and upload the
//! blob instead. `note_fallback` logs such a case, and `stop_copies` also disables server-side copies for the
//! remaining blobs.
//!
//! A block blob is copied with Put Block From URL, and is committed and resumed like an upload.
//!
//! Append and page blobs are copied with Copy Blob, which empties its destination first, and so is used only
//! for new blobs. The service copies asynchronously, and continues if this process dies. The next attempt finds
//! the pending copy by its origin (the metadata that identifies the source's version), and waits for it.

use std::time::Duration;

use http::Uri;

use super::blocks::{BlockUpload, UNHASHED};
use super::{Azure, RULES, SCHEME, list};
use crate::access::Credential;
use crate::error::Error;
use crate::http::Response;
use crate::store::files::objects::properties::ORIGIN;
use crate::store::files::objects::{Request, copy_concurrently};
use crate::store::{BlobType, Entry, PART_SIZE, Reference, WriteOutcome};
use crate::task::shutdown;

const FIRST_POLL: Duration = Duration::from_millis(50);
const MAX_POLL: Duration = Duration::from_secs(2);
/// Maximum number of blocks per copy. It is well below Azure's limit of 100,000 uncommitted blocks per blob,
/// which the blocks of abandoned attempts also count toward.
const MAX_BLOCKS: u64 = 25_000;
/// Completes the phrase "cannot ... BLOB".
const OPERATION: &str = "make a server-side copy to";

impl Azure {
    /// See [`Sink::copy_from`](crate::store::Sink::copy_from).
    pub(super) fn copy_server_side(
        &self,
        reference: &Reference,
        source: &Entry,
        existing: Option<&Entry>,
    ) -> Result<Option<WriteOutcome>, Error> {
        if reference.scheme != SCHEME || !self.destination.accepts_copies() {
            return Ok(None);
        }
        if !is_same_cloud(&reference.endpoint, self.api.account.endpoint()) {
            self.destination.stop_copies("the two endpoints are not known to be in the same Azure cloud");
            return Ok(None);
        }

        // An empty blob has no data to copy. For an archived one, reading it gives the clearer error.
        if source.size == 0 || source.properties.is_archived() {
            return Ok(None);
        }

        match source.properties.blob_type {
            BlobType::Block => self.copy_blocks(reference, source, existing),
            BlobType::Append | BlobType::Page => self.copy_blob(reference, source, existing),
        }
    }

    fn copy_blocks(
        &self,
        reference: &Reference,
        source: &Entry,
        existing: Option<&Entry>,
    ) -> Result<Option<WriteOutcome>, Error> {
        let block_size = PART_SIZE.max(source.size.div_ceil(MAX_BLOCKS));
        let count = u32::try_from(source.size.div_ceil(block_size)).expect("the block count is bounded");
        let upload = BlockUpload::begin(self, source, block_size, existing)?;

        let request_for = |number: u32| {
            let start = u64::from(number) * block_size;
            let end = source.size.min(start.saturating_add(block_size)) - 1;
            upload
                .block_request(number, UNHASHED)
                .header("x-ms-source-range", format!("bytes={start}-{end}"))
                .header("x-ms-source-if-match", &source.version)
        };

        // Send one block alone, to find out whether the service can copy this blob. If no block has been
        // copied yet, give up after a few internal server errors. Later ones are retried as usual, because
        // falling back to an ordinary copy would waste the blocks copied so far.
        let copied = upload.copied();
        let missing: Vec<u32> = (0..count).filter(|number| !copied.contains(number)).collect();
        if let Some((first, others)) = missing.split_first() {
            let mut request = request_for(*first);
            if copied.is_empty() {
                request = request.with_fallback();
            }

            let is_complete = self.copy_block(request, reference)?
                && copy_concurrently(others, |number| self.copy_block(request_for(number), reference))?;
            if !is_complete {
                return Ok(None);
            }
        }

        upload.commit(&vec![UNHASHED; count as usize], Vec::new()).map(Some)
    }

    /// Sends Put Block From URL. Returns `false` if the service refuses; an ordinary copy then either succeeds
    /// or explains the problem.
    fn copy_block(&self, request: Request<'_>, reference: &Reference) -> Result<bool, Error> {
        let mut request = request.header("x-ms-copy-source", &reference.url);
        if let Some(access) = &reference.access
            && let Credential::Bearer(token) = &*access.credential()?
        {
            request = request.header("x-ms-copy-source-authorization", format!("Bearer {token}"));
        }

        let response = self.upload(&request)?;
        let reason = || self.api.object_error(OPERATION, request.path, &response);
        match response.status {
            // 412 means that the source has changed. That is not worth logging, and the ordinary copy will
            // notice it too.
            200..300 | 412 => {}
            401 | 405 | 501 => self.destination.stop_copies(reason()),
            // A 403 does not disable further copies. It may come from the source's firewall, but has the same
            // error code if just this path's ACL denies access.
            _ => self.destination.note_fallback(reason()),
        }
        Ok(response.is_success())
    }

    fn copy_blob(
        &self,
        reference: &Reference,
        source: &Entry,
        existing: Option<&Entry>,
    ) -> Result<Option<WriteOutcome>, Error> {
        let path = self.writable_blob(source)?;
        if reference.is_secret {
            let cause = "an append or page blob would show the source's SAS to its readers";
            self.note_failed_copy(&path, cause);
            return Ok(None);
        }

        if existing.is_some_and(list::is_pending_copy) {
            let found = self.api.send(&Request::head(&path))?;
            if RULES.own_value(&found, ORIGIN) == Some(&self.destination.stored(source).origin) {
                return self.wait_for_copy(&path, found).map(Some);
            }
        } else if existing.is_some() || self.destination.is_write_only() {
            let cause = "the service would empty an append or page blob before it has the new content";
            self.note_failed_copy(&path, cause);
            return Ok(None);
        }

        let existing = self.make_room(source, existing)?;
        let request = Request::put(&path)
            .with_fallback()
            .header("x-ms-copy-source", &reference.url)
            .header("x-ms-source-if-match", &source.version);
        let response = self.create_blob(&request, source, existing)?;
        if response.is_success() {
            return self.wait_for_copy(&path, response).map(Some);
        }

        // Do not disable further copies. Unlike Put Block From URL, Copy Blob cannot pass a bearer token for
        // its source, so block blobs may still work.
        self.destination.note_fallback(self.api.object_error(OPERATION, &path, &response));
        Ok(None)
    }

    fn note_failed_copy(&self, path: &str, cause: &str) {
        self.destination
            .note_fallback(format_args!("cannot {OPERATION} {}: {cause}", self.api.object_name(path)));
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

            // Another writer has deleted or replaced the blob.
            if response.header("x-ms-copy-id") != id.as_deref() {
                return Ok(WriteOutcome::Changed);
            }
        }

        if response.header("x-ms-copy-status") == Some("success") {
            return self.write_outcome(path, &response);
        }

        // The next pass replaces the empty blob that a failed copy leaves.
        let cause = response.header("x-ms-copy-status-description").unwrap_or("it was aborted");
        self.note_failed_copy(path, cause);
        Ok(WriteOutcome::Changed)
    }
}

/// Returns `true` if two endpoints belong to the same service. A reference to the source has a credential,
/// which no other service may see.
fn is_same_cloud(source: &str, destination: &str) -> bool {
    cloud_of(source).is_some_and(|source| Some(source) == cloud_of(destination))
}

/// Returns an endpoint's scheme, domain and port, without its account, DNS zone or `privatelink` label.
fn cloud_of(endpoint: &str) -> Option<String> {
    let uri: Uri = endpoint.to_ascii_lowercase().parse().ok()?;
    let scheme = uri.scheme_str()?;
    let port = uri.port_u16().unwrap_or(if scheme == "https" { 443 } else { 80 });

    let host = uri.host()?;
    let domain = if host.ends_with(".blob.storage.azure.net") {
        ".blob.core.windows.net"
    } else {
        host.find(".blob.core.").map_or(host, |start| &host[start..])
    };
    Some(format!("{scheme}://{domain}:{port}"))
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
        assert!(is_same_cloud(source, "https://b.z1.blob.storage.azure.net"));
        assert!(is_same_cloud(source, "https://b.privatelink.Blob.core.windows.net:443"));
        assert!(!is_same_cloud(source, "https://b.z1.blob.storage.azure.net.example.org"));
        assert!(!is_same_cloud(source, "https://b.blob.core.windows.net.example.org"));
    }
}
