//! The chunk list of a segment: an index with which readers find logs without decompressing everything.
//!
//! A *segment* is a log file that consists of zstd frames, called *chunks*. A chunk holds pieces of many
//! *streams*, each the stdout or stderr of one execution of a task. The list can be rebuilt from the segment,
//! so it is never fsynced.
//!
//! Each chunk has one row per stream, followed by a row for the chunk itself. A row is five little-endian
//! 64-bit integers, so the list can be read backward, newest first:
//!
//! ```text
//! stream row   stream key   start << 32 | end   first stream offset   end stream offset   task tag
//! chunk row    u64::MAX     start << 32 | end   weight                newest_ms           oldest_ms
//! ```
//!
//! `start..end` is the chunk's byte range in the segment. The weight is the size that retention limits use.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::chunk::{Chunk, Fragment, Source, Weight};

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
        task: TaskTag,
    },
}

/// Short hashes of the task that wrote a stream. They rule out most chunks when the stream's key is not known. Tags
/// can collide, so readers also compare the sources in the chunk.
///
/// From the highest bit down, a tag has 32 bits for the run, 16 for the task's name and 16 for its array
/// index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TaskTag(u64);

impl TaskTag {
    const RUN_BITS: u64 = 0xffff_ffff << 32;
    const NAME_BITS: u64 = 0xffff << 16;
    const INDEX_BITS: u64 = 0xffff;

    fn new(run: &str, name: &str, index: u32) -> TaskTag {
        let hash = |text: &str| {
            text.bytes().fold(0u64, |hash, byte| hash.wrapping_mul(31).wrapping_add(byte.into()))
        };
        let name = (hash(name) << 16) & TaskTag::NAME_BITS;
        TaskTag((hash(run) << 32) | name | (u64::from(index) & TaskTag::INDEX_BITS))
    }

    /// Returns a test for the tags of a run's tasks. `None` stands for any name or index.
    pub(crate) fn matcher(
        run: &str,
        name: Option<&str>,
        index: Option<u32>,
    ) -> impl Fn(TaskTag) -> bool + use<> {
        let wanted = TaskTag::new(run, name.unwrap_or_default(), index.unwrap_or(0));
        let name_bits = if name.is_some() { TaskTag::NAME_BITS } else { 0 };
        let index_bits = if index.is_some() { TaskTag::INDEX_BITS } else { 0 };
        let mask = TaskTag::RUN_BITS | name_bits | index_bits;
        move |tag: TaskTag| (tag.0 & mask) == (wanted.0 & mask)
    }
}

impl Row {
    fn write(&self, to: &mut Vec<u8>) {
        let position = |start: u32, end: u32| u64::from(start) << 32 | u64::from(end);
        let numbers = match *self {
            Row::Chunk(ChunkEntry { start, end, weight, newest_ms, oldest_ms }) => {
                [CHUNK_KEY, position(start, end), weight, newest_ms, oldest_ms]
            }
            Row::Stream { key, start, end, ref offsets, task } => {
                [key, position(start, end), offsets.start, offsets.end, task.0]
            }
        };
        to.extend(numbers.into_iter().flat_map(u64::to_le_bytes));
    }

    #[expect(clippy::cast_possible_truncation, reason = "the second integer packs two u32s")]
    fn read(bytes: &[u8; ROW_BYTES]) -> Row {
        let [key, position, third, fourth, fifth] =
            std::array::from_fn(|at| u64::from_le_bytes(bytes.as_chunks().0[at]));
        let start = (position >> 32) as u32;
        let end = position as u32;

        match key {
            CHUNK_KEY => {
                Row::Chunk(ChunkEntry { start, end, weight: third, newest_ms: fourth, oldest_ms: fifth })
            }
            key => Row::Stream { key, start, end, offsets: third..fourth, task: TaskTag(fifth) },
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

    // A stream's row spans all of its fragments in this chunk.
    let mut streams: BTreeMap<u64, (Range<u64>, &Source)> = BTreeMap::new();
    for fragment in &chunk.fragments {
        let Some(key) = fragment.source.stream_key() else { continue };
        let (offsets, _) = streams.entry(key).or_insert((fragment.offset..fragment.end(), &fragment.source));
        *offsets = offsets.start.min(fragment.offset)..offsets.end.max(fragment.end());
    }
    for (key, (offsets, source)) in streams {
        let task = TaskTag::new(&source.run, &source.task, source.index.unwrap_or(0));
        Row::Stream { key, start, end, offsets, task }.write(rows);
    }

    let weight = last.weight + chunk.fragments.iter().map(Fragment::weight).sum::<Weight>();
    let times_ms = chunk.fragments.iter().map(|fragment| fragment.time_ms);
    let newest_ms = times_ms.clone().fold(last.newest_ms, u64::max);
    let oldest_ms = times_ms.min().unwrap_or(newest_ms);
    let entry = ChunkEntry { start, end, weight, newest_ms, oldest_ms };
    Row::Chunk(entry).write(rows);
    Ok(entry)
}

/// Rebuilds the chunk list of a segment and returns it with its last entry. A corrupt region between chunks
/// is listed as an empty chunk, so that all replicas keep the same offsets. A torn write at the end is left
/// out. Fails if an intact chunk cannot be decoded, because nobody could find its lines through the list.
pub(crate) fn rebuild(segment: &[u8]) -> io::Result<(Vec<u8>, ChunkEntry)> {
    let mut rows = Vec::new();
    let mut last = ChunkEntry::default();
    for start in memchr::memmem::find_iter(segment, FRAME_MAGIC) {
        // The magic number can also occur by chance, inside the previous chunk or in a corrupt region.
        let Some(corrupt_len) = start.checked_sub(last.end as usize) else { continue };
        let Ok(length) = zstd::zstd_safe::find_frame_compressed_size(&segment[start..]) else { continue };
        let chunk = Chunk::decompress(&segment[start..start + length]).map_err(io::Error::other)?;
        let Some(chunk) = chunk else { continue };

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

    let file = super::open_file(path)?;
    let length = usize::try_from(file.metadata()?.len()).map_err(io::Error::other)?;

    let blocks = (0..length).step_by(BLOCK_BYTES).rev().map_while(move |at| {
        let mut block = vec![0; BLOCK_BYTES.min(length - at)];
        if let Err(error) = file.read_exact_at(&mut block, at as u64) {
            tracing::warn!(offset = at, %error, "cannot read a list of log chunks");
            return None;
        }
        Some(block.as_chunks().0.iter().rev().map(Row::read).collect::<Vec<Row>>())
    });
    Ok(blocks.flatten())
}

/// Returns the last chunk entry, or `None` if the list is empty or unreadable.
pub(crate) fn last(path: &Path) -> Option<ChunkEntry> {
    read_reversed(path).ok()?.find_map(|row| row.chunk())
}
