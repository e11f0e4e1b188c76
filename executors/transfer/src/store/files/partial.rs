//! A partial file: a large file that is written in parts, with a list of the parts that are on disk.

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use blake3::hazmat::ChainingValue;

use super::{become_whole, beside, drafting, unwritten};
use crate::error::Error;
use crate::store::walk::{DRAFT, LIST, line, read_line};
use crate::store::{Entry, Parts, Written};

/// So many bytes of a draft are written before they are made to stay and put on its list.
const SETTLE_EVERY: u64 = 64 << 20;

/// A large file that is being written.
#[derive(Debug)]
pub(super) struct PartialFile {
    path: PathBuf,
    draft: PathBuf,
    list_path: PathBuf,
    file: File,
    source: Entry,
    part: u64,
    kept: BTreeMap<u32, ChainingValue>,
    unsettled: Mutex<Unsettled>,
}

/// What is written and may still be lost.
#[derive(Debug)]
struct Unsettled {
    list: File,
    bytes: u64,
    parts: Vec<(u32, ChainingValue)>,
}

impl PartialFile {
    /// `None` if another process writes the same file.
    pub(super) fn open(path: &Path, source: &Entry, part: u64) -> io::Result<Option<PartialFile>> {
        let (draft, list_path) = (beside(path, DRAFT), beside(path, LIST));
        let open = |path: &Path| drafting(source).open(path);
        let mut list = open(&list_path)?;
        // Where locks are not known, nobody else is expected.
        if let Err(TryLockError::WouldBlock) = list.try_lock() {
            return Ok(None);
        }
        let head = format!("{} {part}", source.origin());
        let text = io::read_to_string(&list).unwrap_or_default();
        let mut lines = text.lines();
        let file = open(&draft)?;
        let goes_on = lines.next() == Some(&head) && file.metadata()?.len() == source.size;
        let kept: BTreeMap<u32, ChainingValue> =
            if goes_on { lines.filter_map(read_line).collect() } else { BTreeMap::new() };
        if !goes_on {
            file.set_len(0)?;
            file.set_len(source.size)?;
            list.set_len(0)?;
            io::Seek::rewind(&mut list)?;
            writeln!(list, "{head}")?;
        } else if !text.ends_with('\n') {
            // The last line was cut off.
            writeln!(list)?;
        }
        let unsettled = Mutex::new(Unsettled { list, bytes: 0, parts: Vec::new() });
        let (path, source) = (path.to_owned(), source.clone());
        Ok(Some(PartialFile { path, draft, list_path, file, source, part, kept, unsettled }))
    }

    fn write(&self, number: u32, bytes: &[u8], value: ChainingValue) -> io::Result<()> {
        self.file.write_all_at(bytes, u64::from(number) * self.part)?;
        let mut unsettled = self.unsettled.lock().unwrap_or_else(PoisonError::into_inner);
        unsettled.bytes += bytes.len() as u64;
        unsettled.parts.push((number, value));
        if unsettled.bytes >= SETTLE_EVERY {
            self.settle(&mut unsettled)?;
        }
        Ok(())
    }

    /// Puts parts on the list when they are on the disk.
    fn settle(&self, unsettled: &mut Unsettled) -> io::Result<()> {
        self.file.sync_data()?;
        unsettled.bytes = 0;
        let lines: String = unsettled.parts.drain(..).map(|(number, value)| line(number, &value)).collect();
        unsettled.list.write_all(lines.as_bytes())
    }
}

impl Parts for PartialFile {
    fn kept(&self) -> BTreeMap<u32, ChainingValue> {
        self.kept.clone()
    }

    fn put(&self, number: u32, bytes: &[u8], value: ChainingValue) -> Result<(), Error> {
        // The draft stays, for the next attempt.
        let failed = |error| Error::of_disk(format!("write {}", self.path.display()), &error);
        self.write(number, bytes, value).map_err(failed)
    }

    fn read(&self, number: u32, buffer: &mut [u8]) -> bool {
        self.file.read_exact_at(buffer, u64::from(number) * self.part).is_ok()
    }

    fn finish(&self, _: &[ChainingValue], _: &blake3::Hash) -> Result<Written, Error> {
        let finish = || {
            self.file.sync_data()?;
            become_whole(&self.file, &self.draft, &self.path, &self.source)?;
            fs::remove_file(&self.list_path)
        };
        finish().map_err(|error| unwritten(&self.path, &self.draft, &error))?;
        Ok(Written::Done)
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        let mut unsettled = self.unsettled.lock().unwrap_or_else(PoisonError::into_inner);
        if !unsettled.parts.is_empty() && self.draft.exists() {
            // What is not on the list is only copied again.
            let _ = self.settle(&mut unsettled);
        }
    }
}
