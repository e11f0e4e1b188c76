//! The state as bytes, in chunks.
//!
//! ```text
//!   header │ table, key, record │ table, key, record │ ... │ end: how many records, and the hash of the state
//! ```
//! A record is never cut in two. The order of the records does not matter.

use std::{iter, mem};

use berth_types::encoding::stored::{Error, Reader, Stored, Writer};
use berth_types::model::Header;

use super::Tables;
use super::tables::NextRecord;

/// The most bytes of a chunk. Only a single record that is larger makes a larger chunk.
pub const CHUNK_BYTES_MAX: usize = 1024 * 1024;

/// These numbers stand where a record has the number of its table.
const END: u64 = 0;
const HEADER: u64 = 1;

/// Returns the chunks of a snapshot, and makes each one only on request. Equal tables give equal chunks.
pub fn encode(tables: &Tables) -> impl Iterator<Item = Vec<u8>> + '_ {
    let header = once(HEADER, tables.header);
    let end = once(END, (tables.records(), tables.hash()));
    let mut parts = iter::once(header).chain(tables.writers()).chain(iter::once(end));
    let mut part = parts.next();
    let mut chunk = Writer::new(u32::MAX);
    iter::from_fn(move || {
        while let Some(write_next) = &mut part {
            let before = chunk.bytes.len();
            if !write_next(&mut chunk) {
                part = parts.next();
            } else if before > 0 && chunk.bytes.len() > CHUNK_BYTES_MAX {
                let next = chunk.bytes.split_off(before);
                return Some(mem::replace(&mut chunk.bytes, next));
            }
        }
        (!chunk.bytes.is_empty()).then(|| mem::take(&mut chunk.bytes))
    })
}

/// Writes a number, and one value after it.
fn once<'a>(number: u64, value: impl Stored + 'a) -> NextRecord<'a> {
    let mut value = Some(value);
    Box::new(move |to| {
        let Some(value) = value.take() else { return false };
        to.number(number);
        value.write(to);
        true
    })
}

/// Reads the tables from the chunks of a snapshot.
///
/// # Errors
/// When a chunk is malformed, records are missing, or the hash differs.
pub fn decode(chunks: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Result<Tables, Error> {
    let mut chunks = chunks.into_iter();
    let mut tables = Tables::new();
    let mut records = 0u64;
    let mut begun = false;
    while let Some(chunk) = chunks.next() {
        let mut from = Reader::new(chunk.as_ref());
        while !from.is_empty() {
            match (begun, from.number()?) {
                (false, HEADER) => {
                    tables.header = Header::read(&mut from)?;
                    begun = true;
                }
                (false, _) => return Err(Error::Wrong("a snapshot begins with its header")),
                (true, END) => {
                    if (records, tables.hash()) != from.last()? || chunks.next().is_some() {
                        return Err(Error::Wrong("the records are not those that the snapshot was made of"));
                    }
                    return Ok(tables);
                }
                (true, table) => {
                    tables.read_record(table, &mut from)?;
                    records += 1;
                }
            }
        }
    }
    Err(Error::Cut)
}

#[cfg(test)]
mod tests;
