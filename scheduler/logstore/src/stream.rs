//! Reads one output stream of one attempt directly from the segments, without the index.
//!
//! A stream is the stdout or stderr of one execution of a task. It arrives in *fragments*, each with its byte
//! offset in the stream. Fragments of many streams are compressed together into *chunks*, which are appended
//! to *segment* files. `Stream::find` consults each segment's chunk list to locate the stream, and the other
//! methods decompress only the chunks that they need.
//!
//! Fragments overlap if a node resent data, so the readers cut off what they have already returned: the
//! fragments `0..100` and `60..150` are read as `0..100` and `100..150`.

use std::ops::Range;

use crate::catalog::Catalog;
use crate::chunk::{Error, Fragment, Source};
use crate::segment::list::Row;
use crate::segment::{RetentionGroup, SegmentId};

/// The stored parts of a stream. There may be gaps, and duplicates if a node resent data.
#[derive(Debug, Clone)]
pub struct Stream {
    catalog: Catalog,
    group: RetentionGroup,
    since_ms: u64,
    source: Source,
    /// Sorted by stream offset.
    spans: Vec<Span>,
    may_lack_chunks: bool,
}

/// The part of a stream that one chunk contains.
#[derive(Debug, Clone)]
struct Span {
    offsets: Range<u64>,
    segment: SegmentId,
    chunk: Range<u32>,
}

impl Stream {
    /// Locates the chunks of a stream. Chunks that are entirely older than `since_ms` may be omitted.
    pub fn find(catalog: &Catalog, tenant_key: &str, source: &Source, since_ms: u64) -> Stream {
        let group = RetentionGroup::Output(tenant_key.to_owned());
        let stream_key = source.stream_key();
        let segments = catalog
            .segments()
            .filter(|segment| segment.name.group == group && segment.last.newest_ms >= since_ms);

        let mut spans = Vec::new();
        let mut may_lack_chunks = false;
        for segment in segments {
            let damage = catalog.visit_streams(segment, since_ms, |row| {
                if let Row::Stream { key, start, end, offsets, .. } = row
                    && Some(key) == stream_key
                {
                    spans.push(Span { offsets, segment: segment.name.id, chunk: start..end });
                }
            });
            may_lack_chunks |= damage.is_some();
        }

        spans.sort_by_key(|span| (span.offsets.start, span.offsets.end));
        Stream { catalog: catalog.clone(), group, since_ms, source: source.clone(), spans, may_lack_chunks }
    }

    pub fn is_empty(&self) -> bool {
        self.spans.is_empty()
    }

    /// Returns true if a segment is damaged in a way that can hide any part of the stream, or all of it.
    pub fn may_lack_chunks(&self) -> bool {
        self.may_lack_chunks
    }

    /// Returns the offset just past the last stored byte.
    pub fn end(&self) -> u64 {
        self.spans.iter().map(|span| span.offsets.end).max().unwrap_or(0)
    }

    /// Returns whether the node has marked the end of the stream.
    pub fn has_ended(&self) -> bool {
        let end = self.end();
        let last = self.spans.iter().filter(|span| span.offsets.end == end);
        last.flat_map(|span| self.fragments(span)).any(|fragment| fragment.is_last)
    }

    /// Iterates over the text from `offset` on, removing duplicates. Only one chunk is in memory at a time.
    pub fn after(&self, offset: u64) -> impl Iterator<Item = Fragment> + '_ {
        let mut next = offset;
        let spans = self.spans.iter().filter(move |span| span.offsets.end > offset);
        spans.flat_map(|span| self.fragments(span)).filter_map(move |mut fragment| {
            let seen = length_before(&fragment, next);
            fragment.text.drain(..seen);
            fragment.offset = fragment.offset.saturating_add(seen as u64);

            next = next.max(fragment.end());
            (!fragment.text.is_empty()).then_some(fragment)
        })
    }

    /// Iterates backwards over the text before `offset`, removing duplicates.
    pub fn before(&self, offset: u64) -> impl Iterator<Item = Fragment> + '_ {
        let mut next = offset;
        let mut spans: Vec<&Span> = self.spans.iter().filter(|span| span.offsets.start < offset).collect();
        spans.sort_by_key(|span| span.offsets.end);

        let fragments = spans.into_iter().flat_map(|span| self.fragments(span));
        fragments.rev().filter_map(move |mut fragment| {
            fragment.text.truncate(length_before(&fragment, next));
            next = next.min(fragment.offset);
            (!fragment.text.is_empty()).then_some(fragment)
        })
    }

    /// Returns the offset at which the last `lines` lines begin. An unterminated final line counts as a line.
    pub fn tail_lines(&self, lines: usize) -> u64 {
        let Some(skipped) = lines.checked_sub(1) else { return self.end() };
        let line_starts = |fragment: Fragment| -> Vec<u64> {
            memchr::memrchr_iter(b'\n', &fragment.text)
                .map(|at| fragment.offset.saturating_add(at as u64 + 1))
                .collect()
        };

        // Leave out the last byte, because a newline there does not start another line.
        self.before(self.end().saturating_sub(1)).flat_map(line_starts).nth(skipped).unwrap_or(0)
    }

    /// Returns the offset just past the last fragment written before `time_ms`.
    pub fn since(&self, time_ms: u64) -> u64 {
        self.before(self.end())
            .find(|fragment| fragment.time_ms < time_ms)
            .map_or(0, |fragment| fragment.end())
    }

    /// Checks that the bytes at `offsets`, which a reader has not received, are really lost.
    ///
    /// # Errors
    /// Fails if they may be stored in a chunk or a segment that cannot be read.
    pub fn check_gap(&self, offsets: Range<u64>) -> Result<(), Error> {
        for span in &self.spans {
            if span.offsets.start < offsets.end && offsets.start < span.offsets.end {
                self.catalog.chunk(span.segment, span.chunk.start, span.chunk.end)?;
            }
        }
        self.catalog.check_listed(&self.group, self.since_ms)
    }

    /// Returns this stream's fragments in one chunk. One that is deleted or unreadable leaves a gap, for
    /// [`Stream::check_gap`].
    fn fragments(&self, span: &Span) -> Vec<Fragment> {
        let Ok(Some(mut chunk)) = self.catalog.chunk(span.segment, span.chunk.start, span.chunk.end) else {
            return Vec::new();
        };

        // Segments imported from another cluster may use the same handle for a different attempt.
        let is_same_stream =
            |other: &Source| other.stream_key() == self.source.stream_key() && other.run == self.source.run;
        chunk.fragments.retain(|fragment| is_same_stream(&fragment.source));
        chunk.fragments
    }
}

/// Returns the number of bytes of a fragment that precede `offset`.
fn length_before(fragment: &Fragment, offset: u64) -> usize {
    let distance = offset.saturating_sub(fragment.offset);
    usize::try_from(distance).unwrap_or(usize::MAX).min(fragment.text.len())
}
