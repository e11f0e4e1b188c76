//! Reads a file as a stream.

use std::io::{self, BufRead, BufReader};

use super::{Entry, Source};
use crate::error::{Error, Kind};
use crate::table::rows::GeneratedReader;

/// Size of each read from the store.
const READ_SIZE: usize = 8 << 20;

/// Reads a file from any store sequentially.
pub(crate) fn reader(source: &dyn Source, entry: Entry) -> Box<dyn BufRead + '_> {
    let mut offset = 0;
    Box::new(BufReader::new(GeneratedReader::new(move |part: &mut Vec<u8>| {
        part.resize(usize::try_from(entry.size - offset).unwrap_or(READ_SIZE).min(READ_SIZE), 0);
        let read = source.read(&entry, offset, part).map_err(io::Error::other)?;
        let changed = || format!("{} changed while being read; run the transfer again", entry.path);
        read.ok_or_else(|| io::Error::other(Error::new(Kind::Rejected, changed())))?;
        offset += part.len() as u64;
        Ok(!part.is_empty())
    })))
}
