//! Lists and reads the source files of a table transfer. [`crate::format`] parses them.

use std::io::{self, BufRead, BufReader};

use crate::error::Error;
use crate::store::{Entries, Entry, Source};
use crate::table::rows::GeneratedReader;

/// Size of each read from the store.
const READ_SIZE: usize = 8 << 20;

/// Reads a file from any store sequentially.
pub(crate) fn reader(source: &dyn Source, entry: Entry) -> Box<dyn BufRead + '_> {
    let mut offset = 0;
    Box::new(BufReader::new(GeneratedReader::new(move |part: &mut Vec<u8>| {
        part.resize(usize::try_from(entry.size - offset).unwrap_or(READ_SIZE).min(READ_SIZE), 0);
        let read = source.read(&entry, offset, part).map_err(io::Error::other)?;
        read.ok_or_else(|| io::Error::other("the file changed while being read"))?;
        offset += part.len() as u64;
        Ok(!part.is_empty())
    })))
}

/// Collects the selected source files, failing if there are none.
pub(super) fn entries(entries: Entries<'_>) -> Result<Vec<Entry>, Error> {
    let entries: Result<Vec<Entry>, Error> = entries.collect();
    entries.and_then(|entries| {
        if entries.is_empty() {
            Err(Error::new(crate::error::Kind::NotFound, "the source has no files to read rows from"))
        } else {
            Ok(entries)
        }
    })
}
