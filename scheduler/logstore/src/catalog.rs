//! A point-in-time view of the segments in a directory.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use imbl::OrdMap;

use crate::chunk::{Chunk, Error, Weight};
use crate::segment::list::{self, Row};
use crate::segment::{ChunkEntry, Reader, RetentionGroup, SegmentId, SegmentName};

/// An immutable list of log segments that is cheap to clone. The segment files can be deleted at any time, in
/// which case readers skip them.
#[derive(Debug, Clone)]
pub struct Catalog {
    pub(crate) dir: Arc<Path>,
    pub(crate) segments: OrdMap<SegmentId, LogSegment>,
    /// For each retention group, the newest segment that has been evicted since the store was opened.
    pub(crate) trimmed: OrdMap<RetentionGroup, SegmentId>,
    /// The segments that could not be read when the store was opened.
    pub(crate) unreadable: OrdMap<SegmentId, SegmentName>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogSegment {
    pub name: SegmentName,
    pub last: ChunkEntry,
    /// A sequence number that increases with every append to any segment. It resets when the store is
    /// reopened.
    pub change: u64,
}

impl Catalog {
    /// Reads the catalog of a directory that another process is writing to.
    ///
    /// # Errors
    /// Fails if the directory cannot be read.
    pub fn read(dir: &Path) -> io::Result<Catalog> {
        let load = |name: SegmentName| {
            Some((name.id, LogSegment { last: list::last(&name.list_path(dir))?, name, change: 0 }))
        };
        Ok(Catalog {
            dir: dir.into(),
            trimmed: OrdMap::new(),
            unreadable: OrdMap::new(),
            segments: SegmentName::list(dir)?.into_iter().filter_map(load).collect(),
        })
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Iterates over the segments in creation order.
    pub fn segments(&self) -> impl DoubleEndedIterator<Item = &LogSegment> {
        self.segments.values()
    }

    pub fn segment(&self, id: SegmentId) -> Option<&LogSegment> {
        self.segments.get(&id)
    }

    /// Returns a catalog of one segment and up to `count` neighbors on each side from the same retention
    /// group.
    pub(crate) fn around(&self, id: SegmentId, count: usize) -> Catalog {
        let group = self.segment(id).map(|segment| &segment.name.group);
        let in_group = |(_, segment): &(&SegmentId, &LogSegment)| Some(&segment.name.group) == group;
        let before = self.segments.range(..id).rev().filter(in_group).take(count);
        let near = before.chain(self.segments.range(id..).filter(in_group).take(count + 1));
        Catalog { segments: near.map(|(id, segment)| (*id, segment.clone())).collect(), ..self.clone() }
    }

    /// Returns the local length of a segment in bytes, or 0 if it is absent.
    pub fn length_of(&self, id: SegmentId) -> u32 {
        self.segment(id).map_or(0, |segment| segment.last.end)
    }

    /// Returns whether a segment is absent from this server and old enough to have been evicted. A server
    /// with more disk space may still have it.
    pub fn is_evicted(&self, name: &SegmentName) -> bool {
        self.segment(name.id).is_none()
            && self.trimmed.get(&name.group).is_some_and(|newest| name.id <= *newest)
    }

    /// Returns true if a segment's file is gone, in which case a failure to read it is routine.
    pub(crate) fn is_deleted(&self, name: &SegmentName) -> bool {
        matches!(name.path(&self.dir).try_exists(), Ok(false))
    }

    pub fn weight(&self) -> Weight {
        self.segments().map(|segment| segment.last.weight).sum()
    }

    /// Returns the chunks of a segment that start at or after offset `from`.
    pub fn chunks_of(&self, segment: &LogSegment, from: u32) -> Vec<ChunkEntry> {
        let rows = list::read_reversed(&segment.name.list_path(&self.dir)).into_iter().flatten();
        let newer = rows.filter_map(|row| row.chunk()).take_while(|chunk| chunk.start >= from);
        let mut chunks: Vec<ChunkEntry> = newer.filter(|chunk| chunk.end <= segment.last.end).collect();
        chunks.reverse();
        chunks
    }

    /// Visits the rows of the streams in a segment's chunks, newest first, and may omit those before `since_ms`.
    ///
    /// If the list is damaged or stands for a corrupt region, so that streams are missing from it, returns the newest
    /// time in the chunks before the first such place.
    pub(crate) fn visit_streams(
        &self,
        segment: &LogSegment,
        since_ms: u64,
        mut visit: impl FnMut(Row),
    ) -> Option<u64> {
        let mut damage = None;
        let mut listed_from = segment.last.end;
        let mut without_streams: Option<ChunkEntry> = None;

        // A chunk's row follows those of its streams. Ignore chunks that were appended after this catalog was taken.
        for row in list::read_reversed(&segment.name.list_path(&self.dir)).into_iter().flatten() {
            match row {
                Row::Chunk(chunk) if chunk.end <= segment.last.end => {
                    if without_streams.is_some() || chunk.end != listed_from {
                        damage = Some(chunk.newest_ms);
                    }
                    listed_from = chunk.start;
                    without_streams = Some(chunk);
                }
                Row::Stream { end, .. } if end <= segment.last.end => {
                    // `newest_ms` covers all chunks up to this one, so the rest of the list is too old as well.
                    if without_streams.take().is_some_and(|chunk| chunk.newest_ms < since_ms) {
                        return damage;
                    }
                    visit(row);
                }
                Row::Chunk(_) | Row::Stream { .. } => {}
            }
        }

        let is_incomplete = listed_from > 0 || without_streams.is_some();
        if is_incomplete && !self.is_deleted(&segment.name) { Some(0) } else { damage }
    }

    /// Reads the chunk at `start..end` of a segment. Returns `None` if it is deleted or corrupt.
    ///
    /// # Errors
    /// See [`Reader::chunk`].
    pub fn chunk(&self, segment: SegmentId, start: u32, end: u32) -> Result<Option<Chunk>, Error> {
        let Some(segment) = self.segment(segment).filter(|segment| end <= segment.last.end) else {
            return Ok(None);
        };
        let Ok(reader) = Reader::open(&self.dir, &segment.name) else { return Ok(None) };
        reader.chunk(start, end)
    }

    /// Fails if a segment of the group is stored but not listed, so that it may have whatever seems to be missing since
    /// `since_ms`.
    pub(crate) fn check_listed(&self, group: &RetentionGroup, since_ms: u64) -> Result<(), Error> {
        let since = UNIX_EPOCH + Duration::from_millis(since_ms);
        for name in self.unreadable.values().filter(|name| name.group == *group) {
            let modified = name.path(&self.dir).metadata().and_then(|metadata| metadata.modified());
            if !modified.is_ok_and(|modified| modified < since) {
                return Err(Error::UnreadableSegment(name.to_string()));
            }
        }
        Ok(())
    }

    /// Returns the compressed chunks that start within `bytes` bytes of offset `from`, for replication.
    ///
    /// # Errors
    /// Fails if the segment cannot be read.
    pub fn raw_chunks(&self, segment: &LogSegment, from: u32, bytes: u32) -> io::Result<Vec<Vec<u8>>> {
        let reader = Reader::open(&self.dir, &segment.name)?;
        let mut start = from;
        let chunks = self.chunks_of(segment, from).into_iter().take_while(|chunk| chunk.start - from < bytes);
        // Read contiguous ranges, so that the replica gets identical bytes even if the chunk list is wrong.
        chunks.map(|chunk| reader.raw(std::mem::replace(&mut start, chunk.end), chunk.end)).collect()
    }
}
