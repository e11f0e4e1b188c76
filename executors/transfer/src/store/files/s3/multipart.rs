//! Resumable multipart uploads.
//!
//! An upload gets its metadata when it is created, and S3 never shows that metadata before the upload is
//! complete. Each upload therefore starts with a label: a tiny part, left out at the end, whose ETag identifies
//! the source's version and properties. Only an upload with the right label is resumed.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::{Mutex, MutexGuard, PoisonError};

use blake3::hazmat::ChainingValue;

use super::account::Account;
use super::list::{self, Part};
use super::{RULES, S3};
use crate::error::Error;
use crate::store::checksum::md5_of;
use crate::store::files::objects::properties::PART_SIZE;
use crate::store::files::objects::{Request, quoted, xml};
use crate::store::{Entry, Parts, WriteOutcome};

/// The part number of the label, which is the highest that S3 allows. A file that needs this part overwrites
/// the label with its last part.
pub(super) const LABEL_PART: u32 = 10_000;
/// The length of a label in bytes.
const LABEL_SIZE: u64 = 32;

/// A multipart upload.
#[derive(Debug)]
pub(super) struct Upload<'a> {
    pub(super) store: &'a S3,
    pub(super) key: String,
    id: String,
    existing: Option<Entry>,
    /// The uploaded parts, by part number.
    parts: Mutex<BTreeMap<u32, Part>>,
}

/// Returns the ETag of an unencrypted part with this MD5.
fn etag_of(md5: [u8; 16]) -> String {
    format!("\"{:032x}\"", u128::from_be_bytes(md5))
}

impl<'a> Upload<'a> {
    /// Starts or resumes an upload with parts of `part_size` bytes.
    pub(super) fn begin(
        store: &'a S3,
        source: &Entry,
        part_size: u64,
        existing: Option<&Entry>,
    ) -> Result<Upload<'a>, Error> {
        let key = store.scope.name(&source.path);
        let with_id =
            |id| Upload { store, key: key.clone(), id, existing: existing.cloned(), parts: Mutex::default() };
        let label = || {
            let origin = store.destination.stored(source).origin;
            *blake3::hash(format!("{origin} {part_size}").as_bytes()).as_bytes()
        };

        // If the credentials cannot list uploads, the error response names none, and a new upload starts.
        let listed = store.api.send(&Request::get("").query("uploads", "").query("prefix", &key))?;
        for upload in list::uploads(&listed.body, &key).into_iter().map(with_id) {
            upload.list_parts()?;
            match upload.part(LABEL_PART).filter(|part| part.size == LABEL_SIZE) {
                Some(part) if part.etag == etag_of(md5_of(&label())) => return Ok(upload),
                // This upload is of another version of the file. Its parts would be billed forever.
                Some(_) => upload.abort()?,
                // It belongs to another program.
                None => {}
            }
        }

        let create =
            Request::post(&key).query("uploads", "").headers([RULES.own_header(PART_SIZE, part_size)]);
        let response = store.destination.write::<Account>(source, |stored| {
            store.api.send(&create.clone().headers(RULES.headers(stored)))
        })?;
        let upload = match xml::field(&response.body, "UploadId") {
            Some(id) if response.is_success() => with_id(id),
            _ => return Err(store.api.object_error("start an upload to", &key, &response)),
        };

        upload.put_part(LABEL_PART, &label())?;
        Ok(upload)
    }

    fn parts(&self) -> MutexGuard<'_, BTreeMap<u32, Part>> {
        self.parts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn part(&self, number: u32) -> Option<Part> {
        self.parts().get(&number).cloned()
    }

    pub(super) fn add_part(&self, part: Part) {
        self.parts().insert(part.number, part);
    }

    /// Returns a request that writes a part.
    pub(super) fn part_request(&self, number: u32) -> Request<'_> {
        Request::put(&self.key).query("partNumber", number).query("uploadId", &self.id)
    }

    /// Fetches the parts that the service has. An upload that is gone or cannot be examined has none.
    fn list_parts(&self) -> Result<(), Error> {
        let mut after = 0;
        loop {
            let request = Request::get(&self.key).query("uploadId", &self.id);
            let response = self.store.api.send(&request.query("part-number-marker", after))?;
            let parts = list::parts(&response.body);
            let last = parts.last().map_or(0, |part| part.number);
            parts.into_iter().for_each(|part| self.add_part(part));

            let is_truncated = xml::field(&response.body, "IsTruncated").is_some_and(|text| text == "true");
            if !is_truncated || last <= after || last >= LABEL_PART {
                return Ok(());
            }
            after = last;
        }
    }

    /// Uploads a part, unless the service already has one with the same content.
    fn put_part(&self, number: u32, bytes: &[u8]) -> Result<(), Error> {
        let md5 = md5_of(bytes);
        if self.part(number).is_some_and(|part| part.etag == etag_of(md5)) {
            return Ok(());
        }

        let response = self.store.upload(&self.part_request(number).body(bytes).content_md5(md5))?;
        let etag = match response.header("etag") {
            Some(etag) if response.is_success() => quoted(etag),
            _ => return Err(self.store.api.object_error("upload a part of", &self.key, &response)),
        };

        self.add_part(Part { number, size: bytes.len() as u64, etag });
        Ok(())
    }

    /// Discards the upload, if the credentials allow that.
    pub(super) fn abort(&self) -> Result<(), Error> {
        self.store.api.send(&Request::delete(&self.key).query("uploadId", &self.id)).map(drop)
    }

    /// Assembles the first `count` parts.
    pub(super) fn complete(&self, count: usize) -> Result<WriteOutcome, Error> {
        let mut body = "<CompleteMultipartUpload>".to_owned();
        for Part { number, etag, .. } in self.parts().values().take(count) {
            let _ = write!(body, "<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>");
        }
        body.push_str("</CompleteMultipartUpload>");

        let request = Request::post(&self.key).query("uploadId", &self.id).body(body.as_bytes());
        let response = self.store.write_if_unchanged(request, self.existing.as_ref())?;
        self.store.write_outcome(&self.key, &response)
    }
}

impl Parts for Upload<'_> {
    /// Reports no parts as completed, because S3 has no place for their chaining values. Instead, `put` skips
    /// the parts that are already uploaded.
    fn completed(&self) -> BTreeMap<u32, ChainingValue> {
        BTreeMap::new()
    }

    fn put(&self, number: u32, bytes: &[u8], _: ChainingValue) -> Result<(), Error> {
        // S3 numbers parts from 1.
        self.put_part(number + 1, bytes)
    }

    fn finish(&self, values: &[ChainingValue], _: &blake3::Hash) -> Result<WriteOutcome, Error> {
        self.complete(values.len())
    }
}
