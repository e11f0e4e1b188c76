//! Server-side copies within one service: CopyObject, or UploadPartCopy for large objects.

use percent_encoding::utf8_percent_encode;

use super::account::Account;
use super::list::{self, Part};
use super::multipart::{LABEL_PART, Upload};
use super::{RULES, S3, SCHEME};
use crate::error::Error;
use crate::http::Response;
use crate::store::files::objects::{HeaderList, IN_PATH, Request, copy_concurrently, quoted, xml};
use crate::store::{Entry, Reference, WriteOutcome};

/// Objects up to this size in bytes are copied with one request, and larger ones in parts of at least this
/// size. A request then ends well within its timeout.
const PART_SIZE: u64 = 32 << 20;

impl S3 {
    /// See [`Sink::copy_from`](crate::store::Sink::copy_from).
    pub(super) fn copy_object(
        &self,
        reference: &Reference,
        source: &Entry,
        existing: Option<&Entry>,
    ) -> Result<Option<WriteOutcome>, Error> {
        let is_same_service = reference.scheme == SCHEME && reference.endpoint == self.service;
        if !is_same_service || !self.destination.accepts_copies() {
            return Ok(None);
        }

        let from = vec![
            ("x-amz-copy-source".to_owned(), utf8_percent_encode(&reference.path, IN_PATH).to_string()),
            ("x-amz-copy-source-if-match".to_owned(), source.version.clone()),
        ];
        if source.size > PART_SIZE {
            return self.copy_parts(&from, source, existing);
        }

        let key = self.scope.name(&source.path);
        let request = Request::put(&key)
            .with_fallback()
            .headers(from)
            .header("x-amz-metadata-directive", "REPLACE")
            .header("x-amz-tagging-directive", "REPLACE");
        let response = self.destination.write::<Account>(source, |stored| {
            self.write_if_unchanged(request.clone().headers(RULES.headers(stored)), existing)
        })?;

        Ok(self.copied_etag(&key, &response).map(|etag| WriteOutcome::Done { version: Some(etag) }))
    }

    /// Returns the ETag of a successful copy. After a failure, an ordinary copy either succeeds or explains
    /// the problem.
    fn copied_etag(&self, key: &str, response: &Response) -> Option<String> {
        if response.is_success()
            && let Some(etag) = xml::field(&response.body, "ETag")
        {
            return Some(quoted(&etag));
        }

        let reason = self.api.object_error("make a server-side copy to", key, response);
        match (response.status, list::error_code(&response.body).as_str()) {
            // An object has changed or is archived, so the node has nothing to copy either.
            (412, _) | (_, "InvalidObjectState" | "NoSuchKey") => {}
            (400 | 405 | 501, _) => self.destination.stop_copies(reason),
            _ => self.destination.note_fallback(reason),
        }
        None
    }

    fn copy_parts(
        &self,
        from: &HeaderList,
        source: &Entry,
        existing: Option<&Entry>,
    ) -> Result<Option<WriteOutcome>, Error> {
        let part_size = PART_SIZE.max(source.size.div_ceil(u64::from(LABEL_PART - 1)));
        let count = u32::try_from(source.size.div_ceil(part_size)).expect("the part count is bounded");
        let upload = Upload::begin(self, source, part_size, existing)?;

        let copy = PartCopy { upload, from, size: source.size, part_size };
        let indexes: Vec<u32> = (0..count).collect();
        let is_complete = copy_concurrently(&indexes, |index| copy.copy(index))?;
        if !is_complete {
            copy.upload.abort()?;
            return Ok(None);
        }

        copy.upload.complete(count as usize).map(Some)
    }
}

/// The copy of one large object, shared by several threads.
struct PartCopy<'a> {
    upload: Upload<'a>,
    /// The headers that name the source and its version.
    from: &'a HeaderList,
    size: u64,
    part_size: u64,
}

impl PartCopy<'_> {
    /// Copies a part unless the upload has it. Returns `false` if the service refuses.
    fn copy(&self, index: u32) -> Result<bool, Error> {
        let number = index + 1;
        let offset = u64::from(index) * self.part_size;
        let size = self.part_size.min(self.size - offset);
        if self.upload.part(number).is_some_and(|part| part.size == size) {
            return Ok(true);
        }

        let range = format!("bytes={offset}-{}", offset + size - 1);
        let request = self.upload.part_request(number).headers(self.from.clone());
        let store = self.upload.store;
        let response = store.api.send(&request.header("x-amz-copy-source-range", range))?;

        let Some(etag) = store.copied_etag(&self.upload.key, &response) else { return Ok(false) };
        self.upload.add_part(Part { number, size, etag });
        Ok(true)
    }
}
