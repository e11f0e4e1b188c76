//! The chunk list of a segment: the position of each chunk and the streams that it contains. It can be
//! rebuilt from the segment, so it is never fsynced.
//!
//! Each chunk has one row per stream, followed by a row for the chunk itself. A row is five little-endian
//! 64-bit integers.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::chunk::{Chunk, Fragment, Weight};

const ROW_BYTES: usize = 40;
/// The sentinel stream key that marks a row as describing a chunk rather than a stream.
const CHUNK_KEY: u64 = u64::MAX;
/// The zstd frame magic number.
const FRAME_MAGIC: &[u8] = &[0x28, 0xb5, 0x2f, 0xfd];

/// The position and statistics of a chunk. `weight` and `newest_ms` are cumulative, so the last entry
/// describes the whole segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ChunkEntry {
    pub start: u32,
    pub end: u32,
    pub weight: Weight,
    pub newest_ms: u64,
    /// The oldest timestamp in this chunk alone. Unlike `newest_ms`, it is not cumulative.
    pub oldest_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Row {
    Chunk(ChunkEntry),
    /// The chunk at `start..end` in the segment contains the byte range `offsets` of the stream `key`.
    Stream {
        key: u64,
        start: u32,
        end: u32,
        offsets: Range<u64>,
    },
}

impl Row {
    fn write(&self, to: &mut Vec<u8>) {
        let position = |start: u32, end: u32| u64::from(start) << 32 | u64::from(end);
        let numbers = match *self {
            Row::Chunk(ChunkEntry { start, end, weight, newest_ms, oldest_ms }) => {
                [CHUNK_KEY, position(start, end), weight, newest_ms, oldest_ms]
            }
            Row::Stream { key, start, end, ref offsets } => {
                [key, position(start, end), offsets.start, offsets.end, 0]
            }
        };
        to.extend(numbers.into_iter().flat_map(u64::to_le_bytes));
    }

    #[expect(clippy::cast_possible_truncation, reason = "the second integer packs two u32s")]
    fn read(bytes: &[u8; ROW_BYTES]) -> Row {
        let [key, position, third, fourth, oldest_ms] =
            std::array::from_fn(|at| u64::from_le_bytes(bytes.as_chunks().0[at]));
        let start = (position >> 32) as u32;
        let end = position as u32;
        match key {
            CHUNK_KEY => Row::Chunk(ChunkEntry { start, end, weight: third, newest_ms: fourth, oldest_ms }),
            key => Row::Stream { key, start, end, offsets: third..fourth },
        }
    }

    pub(crate) fn chunk(&self) -> Option<ChunkEntry> {
        match self {
            Row::Chunk(entry) => Some(*entry),
            Row::Stream { .. } => None,
        }
    }
}

/// Appends the rows for a new chunk of `compressed_len` bytes, which follows the chunk `last`. Returns the
/// new chunk's entry.
pub(crate) fn add(
    rows: &mut Vec<u8>,
    last: ChunkEntry,
    chunk: &Chunk,
    compressed_len: usize,
) -> io::Result<ChunkEntry> {
    let start = last.end;
    let end = u32::try_from(last.end as usize + compressed_len).map_err(io::Error::other)?;
    let mut streams: BTreeMap<u64, Range<u64>> = BTreeMap::new();
    for fragment in &chunk.fragments {
        let Some(key) = fragment.source.stream_key() else { continue };
        let offsets = streams.entry(key).or_insert(fragment.offset..fragment.end());
        *offsets = offsets.start.min(fragment.offset)..offsets.end.max(fragment.end());
    }
    for (key, offsets) in streams {
        Row::Stream { key, start, end, offsets }.write(rows);
    }
    let weight = last.weight + chunk.fragments.iter().map(Fragment::weight).sum::<Weight>();
    let newest_ms = chunk.fragments.iter().map(|fragment| fragment.time_ms).fold(last.newest_ms, u64::max);
    let oldest_ms = chunk.fragments.iter().map(|fragment| fragment.time_ms).min().unwrap_or(newest_ms);
    let entry = ChunkEntry { start, end, weight, newest_ms, oldest_ms };
    Row::Chunk(entry).write(rows);
    Ok(entry)
}

/// Rebuilds the chunk list of a segment and returns it with its last entry. A corrupt region between chunks
/// is listed as an empty chunk, so that all replicas keep the same offsets. A torn write at the end is left
/// out.
pub(crate) fn rebuild(segment: &[u8]) -> io::Result<(Vec<u8>, ChunkEntry)> {
    let mut rows = Vec::new();
    let mut last = ChunkEntry::default();
    for start in memchr::memmem::find_iter(segment, FRAME_MAGIC) {
        let Some(corrupt_len) = start.checked_sub(last.end as usize) else { continue };
        let Ok(length) = zstd::zstd_safe::find_frame_compressed_size(&segment[start..]) else { continue };
        let Some(chunk) = Chunk::decompress(&segment[start..start + length]) else { continue };
        if corrupt_len > 0 {
            last = add(&mut rows, last, &Chunk::default(), corrupt_len)?;
        }
        last = add(&mut rows, last, &chunk, length)?;
    }
    Ok((rows, last))
}

/// Lazily iterates over the rows of a chunk list, last row first.
pub(crate) fn read_reversed(path: &Path) -> io::Result<impl Iterator<Item = Row> + use<>> {
    const BLOCK_BYTES: usize = 512 * ROW_BYTES;
    let file = File::open(path)?;
    let length = usize::try_from(file.metadata()?.len()).map_err(io::Error::other)?;
    let blocks = (0..length).step_by(BLOCK_BYTES).rev().map_while(move |at| {
        let mut block = vec![0; BLOCK_BYTES.min(length - at)];
        file.read_exact_at(&mut block, at as u64).ok()?;
        Some(block.as_chunks().0.iter().rev().map(Row::read).collect::<Vec<Row>>())
    });
    Ok(blocks.flatten())
}

/// Returns the last chunk entry, or `None` if the list is empty or unreadable.
pub(crate) fn last(path: &Path) -> Option<ChunkEntry> {
    read_reversed(path).ok()?.find_map(|row| row.chunk())
}
