//! Snapshot encoding: the state serialized as a sequence of chunks.
//!
//! ```text
//!   header │ table, key, record │ table, key, record │ ... │ end: record count, state hash
//! ```
//! The order of the records is not significant. A record spans chunks only if it is larger than one.

#[cfg(test)]
mod tests;

use std::{iter, mem};

use berth_types::encoding::stored::{Error, Reader, Stored, Writer};
use berth_types::model::Header;

use super::schema::NextRecord;
use crate::Tables;

/// Maximum chunk size in bytes. The snapshot store rejects larger ones.
pub const CHUNK_BYTES_MAX: usize = 1024 * 1024;
/// Marks the end of the snapshot. Written in place of a record's table number.
const END: u64 = 0;
/// Marks the snapshot's header. Written in place of a record's table number.
const HEADER: u64 = 1;
/// Announces a record that is larger than a chunk, followed by the number of chunks that hold it. Written in
/// place of a record's table number.
const LARGE_RECORD: u64 = u32::MAX as u64;

/// Lazily encodes the tables as snapshot chunks. The encoding is deterministic.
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
                // The last record did not fit, so it begins the next chunk.
                let next = chunk.bytes.split_off(before);
                return Some(mem::replace(&mut chunk.bytes, next));
            }
        }

        (!chunk.bytes.is_empty()).then(|| mem::take(&mut chunk.bytes))
    })
    .flat_map(split_if_large)
}

/// Splits a chunk that exceeds the limit. Such a chunk holds exactly one record.
fn split_if_large(chunk: Vec<u8>) -> Vec<Vec<u8>> {
    if chunk.len() <= CHUNK_BYTES_MAX {
        return vec![chunk];
    }

    let mut announcement = Writer::new(u32::MAX);
    announcement.number(LARGE_RECORD);
    announcement.number(chunk.len().div_ceil(CHUNK_BYTES_MAX) as u64);

    let pieces = chunk.chunks(CHUNK_BYTES_MAX).map(<[u8]>::to_vec);
    iter::once(announcement.bytes).chain(pieces).collect()
}

/// Returns a record writer that writes the marker `number` and `value` once.
fn once<'a>(number: u64, value: impl Stored + 'a) -> NextRecord<'a> {
    let mut value = Some(value);
    Box::new(move |to| {
        let Some(value) = value.take() else { return false };
        to.number(number);
        value.write(to);
        true
    })
}

/// Decodes the tables from snapshot chunks.
///
/// # Errors
/// Fails if a chunk is malformed, records are missing, or the hash does not match.
pub fn decode(chunks: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Result<Tables, Error> {
    let mut chunks = chunks.into_iter();
    let mut tables = Tables::new();
    let mut records = 0u64;
    let mut has_header = false;

    while let Some(chunk) = chunks.next() {
        let mut from = Reader::new(chunk.as_ref());
        while !from.is_empty() {
            match (has_header, from.number()?) {
                (false, HEADER) => {
                    tables.header = Header::read(&mut from)?;
                    has_header = true;
                }
                (false, _) => return Err(Error::Invalid("the snapshot does not start with a header")),
                (true, END) => {
                    if (records, tables.hash()) != from.last()? || chunks.next().is_some() {
                        return Err(Error::Invalid(
                            "the snapshot's record count or hash does not match its contents",
                        ));
                    }
                    return Ok(tables);
                }
                (true, LARGE_RECORD) => {
                    let mut bytes = Vec::new();
                    let pieces = from.number()?;
                    for _ in 0..pieces {
                        let piece = chunks.next().ok_or(Error::Truncated)?;
                        bytes.extend_from_slice(piece.as_ref());
                    }

                    let mut record = Reader::new(&bytes);
                    tables.read_record(record.number()?, &mut record)?;
                    records += 1;
                }
                (true, table) => {
                    tables.read_record(table, &mut from)?;
                    records += 1;
                }
            }
        }
    }

    Err(Error::Truncated)
}
