//! Uploads of append blobs (Append Block) and page blobs (Put Page).
//!
//! Unlike block blobs, these have no commit: they are visible while they are written. The content is
//! therefore collected and verified first, in a temporary file if it is large.
//!
//! Transfers recognize an up-to-date copy by its *origin*, a metadata value that identifies the source's
//! version. The blob is created with the origin `UNFINISHED`, and gets the real one only after the last
//! write, so that an interrupted upload is never taken for a complete copy.
//!
//! Creating such a blob empties the one that has its name. So before a complete blob is replaced, the new content
//! is written to a *spare* blob next to it, which is deleted afterwards (`docs/design/transfers.md#replacing-a-copy`).

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use blake3::hazmat::ChainingValue;

use super::account::Account;
use super::{Azure, RULES, UNFINISHED};
use crate::error::Error;
use crate::store::files::objects::properties::{ORIGIN, Stored};
use crate::store::files::objects::{HeaderList, Request};
use crate::store::files::walk::{PARTIAL_SUFFIX, partial_name};
use crate::store::{BlobType, Entry, Parts, WriteOutcome};
use crate::task::progress;

/// Maximum length in bytes of one write.
const MAX_WRITE: usize = 4 << 20;

impl Azure {
    /// Writes an append or page blob. `read` fills a buffer with the content at an offset.
    pub(super) fn write_in_place(
        &self,
        source: &Entry,
        existing: Option<&Entry>,
        read: impl Fn(u64, &mut [u8]) -> Result<(), Error>,
    ) -> Result<WriteOutcome, Error> {
        let path = self.writable_blob(source)?;
        let existing = self.make_room(source, existing)?;
        let precondition = self.destination.precondition(existing);
        let Some(old) = existing else { return self.fill(&path, source, precondition, &read) };

        // An unfinished blob is not worth protecting, and the attempt that left it may have left a spare.
        let (dir, name) = path.rsplit_once('/').unwrap_or_default();
        let spare = format!("{dir}/{}", partial_name(name.as_bytes(), PARTIAL_SUFFIX));
        let outcome = if old.is_unfinished() {
            self.fill(&path, source, precondition, &read)?
        } else {
            let filled = self.fill(&spare, source, Vec::new(), &read);
            if !matches!(filled, Ok(WriteOutcome::Done { .. })) {
                self.delete_spare(&spare);
                return filled;
            }
            self.fill(&path, source, precondition, &read).map_err(|error| {
                let message =
                    format!("{error}; the new content is complete in {}", self.api.object_name(&spare));
                Error { message, ..error }
            })?
        };

        self.delete_spare(&spare);
        Ok(outcome)
    }

    fn delete_spare(&self, spare: &str) {
        if let Err(error) = self.delete(spare, "") {
            progress::warn(&format!("a temporary blob stays behind: {error}"));
        }
    }

    /// Creates the blob at `path`, and writes the content of `source` to it.
    fn fill(
        &self,
        path: &str,
        source: &Entry,
        precondition: HeaderList,
        read: impl Fn(u64, &mut [u8]) -> Result<(), Error>,
    ) -> Result<WriteOutcome, Error> {
        let is_page = source.properties.blob_type == BlobType::Page;
        let mut create = Request::put(path).headers(source.properties.md5.as_ref().map(super::md5_header));
        create = if is_page {
            create.header("x-ms-blob-type", "PageBlob").header("x-ms-blob-content-length", source.size)
        } else {
            create.header("x-ms-blob-type", "AppendBlob")
        };
        let create = create.headers(precondition);
        let created = self.destination.write::<Account>(source, |stored| {
            let unfinished = Stored { origin: UNFINISHED.to_owned(), ..stored.clone() };
            self.upload(&create.clone().headers(RULES.headers(&unfinished)))
        })?;

        // Each write is conditional on the version that the previous one left, which reveals any other writer.
        let mut outcome = self.write_outcome(path, &created)?;
        let mut buffer = Vec::new();
        for offset in (0..source.size).step_by(MAX_WRITE) {
            let WriteOutcome::Done { version: Some(version) } = &outcome else { break };
            let remaining = usize::try_from(source.size - offset).unwrap_or(MAX_WRITE);
            buffer.resize(remaining.min(MAX_WRITE), 0);
            read(offset, &mut buffer)?;

            let write = Request::put(path).header("if-match", version);
            let write = if !is_page {
                write.query("comp", "appendblock").header("x-ms-blob-condition-appendpos", offset)
            } else if is_zero(&buffer) {
                // Pages that were never written read as zeros, and are not billed.
                continue;
            } else {
                let range = format!("bytes={offset}-{}", offset + buffer.len() as u64 - 1);
                write.query("comp", "page").header("x-ms-page-write", "update").header("x-ms-range", range)
            };
            let response = self.upload(&write.checked_body(&buffer))?;
            outcome = self.write_outcome(path, &response)?;
        }

        let WriteOutcome::Done { version: Some(version) } = outcome else { return Ok(WriteOutcome::Changed) };
        let stored = self.destination.stored(source);
        let finish = Request::put(path)
            .query("comp", "metadata")
            .header("if-match", version)
            .headers(RULES.metadata_headers(&stored.properties))
            .headers([RULES.own_header(ORIGIN, &stored.origin)]);
        self.write_outcome(path, &self.api.send(&finish)?)
    }
}

fn is_zero(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}

/// Collects the parts of a large blob in a sparse temporary file, because they arrive in any order.
#[derive(Debug)]
pub(super) struct SpooledUpload<'a> {
    store: &'a Azure,
    source: Entry,
    existing: Option<Entry>,
    part: u64,
    spool: File,
}

impl<'a> SpooledUpload<'a> {
    pub(super) fn begin(
        store: &'a Azure,
        source: &Entry,
        part: u64,
        existing: Option<&Entry>,
    ) -> Result<SpooledUpload<'a>, Error> {
        let spool = tempfile::tempfile().map_err(|error| spool_error(source, &error))?;
        spool.set_len(source.size).map_err(|error| spool_error(source, &error))?;
        Ok(SpooledUpload { store, source: source.clone(), existing: existing.cloned(), part, spool })
    }
}

fn spool_error(source: &Entry, error: &io::Error) -> Error {
    Error::from_disk(format!("keep a temporary copy of {}", source.path), error)
}

impl Parts for SpooledUpload<'_> {
    fn completed(&self) -> BTreeMap<u32, ChainingValue> {
        BTreeMap::new()
    }

    fn put(&self, number: u32, bytes: &[u8], _: ChainingValue) -> Result<(), Error> {
        // Skip a part of zeros to keep the file sparse. A part is put again if its first download was
        // corrupt, so check that the file really has zeros there.
        let mut present = Vec::new();
        if is_zero(bytes) {
            present.resize(bytes.len(), 0);
            if self.read(number, &mut present) && is_zero(&present) {
                return Ok(());
            }
        }

        let written = self.spool.write_all_at(bytes, u64::from(number) * self.part);
        written.map_err(|error| spool_error(&self.source, &error))
    }

    fn read(&self, number: u32, buffer: &mut [u8]) -> bool {
        self.spool.read_exact_at(buffer, u64::from(number) * self.part).is_ok()
    }

    fn finish(&self, _: &[ChainingValue], _: &blake3::Hash) -> Result<WriteOutcome, Error> {
        self.store.write_in_place(&self.source, self.existing.as_ref(), |offset, buffer| {
            self.spool.read_exact_at(buffer, offset).map_err(|error| spool_error(&self.source, &error))
        })
    }
}
