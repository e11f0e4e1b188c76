//! The list of a pack says where its chunks are, and which streams they hold. It follows from the pack, so it is not synced.
//!
//! Each chunk has a row for each of its streams, and then a row of its own. A row is five little-endian numbers of 64 bits.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::chunk::{Chunk, Piece, Weight};

const ROW_BYTES: usize = 40;
/// Stands in the row of a chunk where other rows have the key of a stream.
const CHUNK_KEY: u64 = u64::MAX;
/// The first bytes of each zstd frame.
const FRAME_MAGIC: &[u8] = &[0x28, 0xb5, 0x2f, 0xfd];

/// A chunk in its pack. `weight` and `newest_ms` include all chunks before it, so the last one describes the whole pack.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Listed {
    pub start: u32,
    pub end: u32,
    pub weight: Weight,
    pub newest_ms: u64,
    /// Of this chunk alone.
    pub oldest_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Row {
    Chunk(Listed),
    /// The chunk from `start` to `end` holds these offsets of a stream.
    Stream {
        key: u64,
        start: u32,
        end: u32,
        offsets: Range<u64>,
    },
}

impl Row {
    fn write(&self, to: &mut Vec<u8>) {
        let place = |start: u32, end: u32| u64::from(start) << 32 | u64::from(end);
        let numbers = match *self {
            Row::Chunk(Listed { start, end, weight, newest_ms, oldest_ms }) => {
                [CHUNK_KEY, place(start, end), weight, newest_ms, oldest_ms]
            }
            Row::Stream { key, start, end, ref offsets } => {
                [key, place(start, end), offsets.start, offsets.end, 0]
            }
        };
        to.extend(numbers.into_iter().flat_map(u64::to_le_bytes));
    }

    #[expect(clippy::cast_possible_truncation, reason = "the second number holds two of 32 bits")]
    fn read(bytes: &[u8; ROW_BYTES]) -> Row {
        let [key, place, third, fourth, oldest_ms] =
            std::array::from_fn(|at| u64::from_le_bytes(bytes.as_chunks().0[at]));
        let (start, end) = ((place >> 32) as u32, place as u32);
        match key {
            CHUNK_KEY => Row::Chunk(Listed { start, end, weight: third, newest_ms: fourth, oldest_ms }),
            key => Row::Stream { key, start, end, offsets: third..fourth },
        }
    }

    pub(crate) fn chunk(&self) -> Option<Listed> {
        match self {
            Row::Chunk(listed) => Some(*listed),
            Row::Stream { .. } => None,
        }
    }
}

/// Writes the rows of a chunk that follows `last` and is `sealed_bytes` long, and returns its own row.
pub(crate) fn add(
    rows: &mut Vec<u8>,
    last: Listed,
    chunk: &Chunk,
    sealed_bytes: usize,
) -> io::Result<Listed> {
    let (start, end) = (last.end, u32::try_from(last.end as usize + sealed_bytes).map_err(io::Error::other)?);
    let mut streams: BTreeMap<u64, Range<u64>> = BTreeMap::new();
    for piece in &chunk.pieces {
        let Some(key) = piece.source.stream_key() else { continue };
        let offsets = streams.entry(key).or_insert(piece.offset..piece.end());
        *offsets = offsets.start.min(piece.offset)..offsets.end.max(piece.end());
    }
    for (key, offsets) in streams {
        Row::Stream { key, start, end, offsets }.write(rows);
    }
    let weight = last.weight + chunk.pieces.iter().map(Piece::weight).sum::<Weight>();
    let newest_ms = chunk.pieces.iter().map(|piece| piece.time_ms).fold(last.newest_ms, u64::max);
    let oldest_ms = chunk.pieces.iter().map(|piece| piece.time_ms).min().unwrap_or(newest_ms);
    let listed = Listed { start, end, weight, newest_ms, oldest_ms };
    Row::Chunk(listed).write(rows);
    Ok(listed)
}

/// Makes the list of a whole pack, and returns it with its last row. Damage between chunks is listed as an empty chunk, so
/// that all copies have the same offsets. Damage at the end is left out: a crash has torn it.
pub(crate) fn rebuild(pack: &[u8]) -> io::Result<(Vec<u8>, Listed)> {
    let (mut rows, mut last) = (Vec::new(), Listed::default());
    for start in memchr::memmem::find_iter(pack, FRAME_MAGIC) {
        let Some(damaged) = start.checked_sub(last.end as usize) else { continue };
        let Ok(length) = zstd::zstd_safe::find_frame_compressed_size(&pack[start..]) else { continue };
        let Some(chunk) = Chunk::open(&pack[start..start + length]) else { continue };
        if damaged > 0 {
            last = add(&mut rows, last, &Chunk::default(), damaged)?;
        }
        last = add(&mut rows, last, &chunk, length)?;
    }
    Ok((rows, last))
}

/// The rows of a list, the last one first. It reads only as far as the caller asks.
pub(crate) fn backwards(path: &Path) -> io::Result<impl Iterator<Item = Row> + use<>> {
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

/// The last chunk of a list; `None` if it has none or cannot be read.
pub(crate) fn last(path: &Path) -> Option<Listed> {
    backwards(path).ok()?.find_map(|row| row.chunk())
}
