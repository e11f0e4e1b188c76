//! A partial file: a large file that is written in parts, with a manifest of the parts that are on disk.

use std::collections::BTreeMap;
use std::fs::{File, TryLockError};
use std::io::{self, Read as _, Write};
use std::os::unix::fs::FileExt;
use std::sync::{Mutex, PoisonError};

use blake3::hazmat::ChainingValue;

use super::target::Target;
use super::{Files, attributes};
use crate::error::Error;
use crate::store::files::walk::{MANIFEST_SUFFIX, PARTIAL_SUFFIX, manifest_line, parse_manifest_line};
use crate::store::{Entry, Parts, WriteOutcome};

/// Number of bytes to write between syncs. Parts are added to the manifest only after a sync.
const SYNC_INTERVAL_BYTES: u64 = 64 << 20;

/// A large file that is being written.
#[derive(Debug)]
pub(super) struct PartialFile<'a> {
    store: &'a Files,
    target: Target,
    file: File,
    source: Entry,
    part_size: u64,
    completed: BTreeMap<u32, ChainingValue>,
    unsynced: Mutex<Unsynced>,
}

/// Parts that are written but not yet synced.
#[derive(Debug)]
struct Unsynced {
    manifest: File,
    bytes: u64,
    parts: Vec<(u32, ChainingValue)>,
}

impl<'a> PartialFile<'a> {
    /// Opens or resumes a partial file. Returns `None` if another process is writing it.
    pub(super) fn open(
        store: &'a Files,
        target: Target,
        source: &Entry,
        part_size: u64,
    ) -> io::Result<Option<Self>> {
        let mut manifest = target.open_partial(MANIFEST_SUFFIX, source)?;
        // If the file system does not support locks, assume that there is no other writer.
        if let Err(TryLockError::WouldBlock) = manifest.try_lock() {
            return Ok(None);
        }

        let header = format!("{} {part_size}", source.fingerprint());
        // A crash can leave any bytes in the manifest. Such lines record no parts.
        let mut bytes = Vec::new();
        manifest.read_to_end(&mut bytes)?;
        let text = String::from_utf8_lossy(&bytes);
        let mut lines = text.lines();

        // The recorded parts are valid only for the same version of the source and the same part size.
        let file = target.open_partial(PARTIAL_SUFFIX, source)?;
        let can_resume = lines.next() == Some(&header) && file.metadata()?.len() == source.size;
        let completed: BTreeMap<u32, ChainingValue> =
            if can_resume { lines.filter_map(parse_manifest_line).collect() } else { BTreeMap::new() };

        if !can_resume {
            file.set_len(0)?;
            file.set_len(source.size)?;
            manifest.set_len(0)?;
            io::Seek::rewind(&mut manifest)?;
            writeln!(manifest, "{header}")?;
        } else if !text.ends_with('\n') {
            // Start a new line, in case a crash left the manifest's last line incomplete.
            writeln!(manifest)?;
        }

        let unsynced = Mutex::new(Unsynced { manifest, bytes: 0, parts: Vec::new() });
        Ok(Some(PartialFile { store, target, file, source: source.clone(), part_size, completed, unsynced }))
    }

    fn write(&self, number: u32, bytes: &[u8], value: ChainingValue) -> io::Result<()> {
        attributes::write_content(&self.file, &self.source, u64::from(number) * self.part_size, bytes)?;
        let mut unsynced = self.unsynced.lock().unwrap_or_else(PoisonError::into_inner);
        unsynced.bytes += bytes.len() as u64;
        unsynced.parts.push((number, value));

        if unsynced.bytes >= SYNC_INTERVAL_BYTES {
            self.sync(&mut unsynced)?;
        }
        Ok(())
    }

    /// Syncs the data, then records its parts in the manifest.
    fn sync(&self, unsynced: &mut Unsynced) -> io::Result<()> {
        self.file.sync_data()?;
        unsynced.bytes = 0;
        let lines: String =
            unsynced.parts.drain(..).map(|(number, value)| manifest_line(number, &value)).collect();
        unsynced.manifest.write_all(lines.as_bytes())
    }
}

impl Parts for PartialFile<'_> {
    fn completed(&self) -> BTreeMap<u32, ChainingValue> {
        self.completed.clone()
    }

    fn put(&self, number: u32, bytes: &[u8], value: ChainingValue) -> Result<(), Error> {
        // On error, leave the partial file in place, so that the next attempt can resume it.
        self.write(number, bytes, value).map_err(|error| self.target.error(&error))
    }

    fn read(&self, number: u32, buffer: &mut [u8]) -> bool {
        self.file.read_exact_at(buffer, u64::from(number) * self.part_size).is_ok()
    }

    fn has_holes(&self) -> bool {
        true
    }

    fn finish(&self, _: &[ChainingValue], _: &blake3::Hash) -> Result<WriteOutcome, Error> {
        let committed =
            self.file.sync_data().and_then(|()| self.store.commit(&self.target, &self.file, &self.source));

        // The manifest is no longer needed, so leave nothing for `drop` to record in it.
        self.unsynced.lock().unwrap_or_else(PoisonError::into_inner).parts.clear();
        self.target.remove_partial(MANIFEST_SUFFIX);
        committed.map_err(|error| self.target.abandon(&error))
    }
}

impl Drop for PartialFile<'_> {
    fn drop(&mut self) {
        let mut unsynced = self.unsynced.lock().unwrap_or_else(PoisonError::into_inner);

        // A failure is harmless, because parts that are missing from the manifest are copied again.
        if !unsynced.parts.is_empty()
            && let Err(error) = self.sync(&mut unsynced)
        {
            tracing::debug!(%error, "cannot record the last parts of a partial file");
        }
    }
}
