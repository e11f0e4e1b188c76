//! Lists and reads the source files of a table transfer. [`crate::format`] parses them.

use std::io::{self, BufRead, BufReader};

use crate::error::{Error, Kind};
use crate::spec::TransferSpec;
use crate::spec::filter::Filter;
use crate::store::{Entry, Source};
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

/// Lists the files that the spec selects.
///
/// # Errors
/// Returns an error if there are none, unless the spec has `allow_empty`.
pub(crate) fn list_files(spec: &TransferSpec, source: &dyn Source) -> Result<Vec<Entry>, Error> {
    let entries =
        Filter::new(&spec.options)?.list(source, &spec.report).collect::<Result<Vec<Entry>, Error>>()?;
    if entries.is_empty() && !spec.options.allow_empty {
        return Err(Error::new(Kind::NotFound, "the source has no files to read rows from"));
    }
    Ok(entries)
}
