//! Search execution: scans the chunks that the index does not cover yet, and reads the matching lines.
//!
//! Logs are stored in append-only *segment* files, as compressed *chunks*. The full-text index is a separate
//! process and can lag behind, so a search has three steps:
//!
//! 1. The index returns its matches, and the offset up to which it has covered each segment. `complete` scans
//!    the rest and adds what it finds.
//! 2. The results hold only the positions of lines. `Hits` reads their text.
//! 3. `Context` reads the surrounding lines, if the user asked for them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::catalog::{Catalog, LogSegment};
use crate::chunk::{Chunk, Fragment};
use crate::index::{IndexRequest, IndexResponse};
use crate::line::{self, Field, LogLine};
use crate::query::Query;
use crate::results::{LineId, SearchResults};
use crate::segment::{Reader, RetentionGroup, SegmentId, SegmentName};
use crate::stream::Stream;
use crate::text;

/// Context lines are read from the matching line's segment and from this many neighboring segments on each
/// side.
const CONTEXT_SEGMENTS: usize = 2;
/// The maximum number of fragments to read on each side of a hit for context. Without a limit, a log with
/// very many empty lines would be slow to read.
const CONTEXT_FRAGMENTS_MAX: usize = 64;

/// Adds the matches from unindexed chunks to the index's response, newest first, until the request's timeout.
pub fn complete(catalog: &Catalog, request: &IndexRequest, response: IndexResponse) -> SearchResults {
    let IndexResponse { mut results, covered } = response;
    let query = &request.query;
    let deadline = Instant::now() + request.timeout;

    let from = |segment: &LogSegment| covered.get(&segment.name.id).copied().unwrap_or(0);
    let mut segments: Vec<&LogSegment> = catalog
        .segments()
        .filter(|segment| from(segment) < segment.last.end && segment.last.newest_ms >= query.time_ms.start)
        .filter(|segment| may_match(query, &segment.name.group))
        .collect();
    segments.sort_by_key(|segment| segment.last.newest_ms);

    let mut unreadable: Vec<&SegmentName> =
        catalog.unreadable.values().filter(|name| may_match(query, &name.group)).collect();

    for segment in segments.into_iter().rev() {
        if Instant::now() >= deadline {
            results.skip(segment.last.newest_ms);
            break;
        }

        let Ok(reader) = Reader::open(catalog.dir(), &segment.name) else {
            unreadable.push(&segment.name);
            continue;
        };

        // The listed chunks must cover the unindexed range without gaps. Otherwise the segment's chunk list
        // is damaged: search the chunks that it has, but report that some logs could not be read.
        let entries = catalog.chunks_of(segment, from(segment));
        let listed_end =
            entries.iter().try_fold(from(segment), |end, entry| (entry.start == end).then_some(entry.end));
        if listed_end != Some(segment.last.end) && !catalog.is_deleted(&segment.name) {
            tracing::warn!(segment = %segment.name, "incomplete list of log chunks");
            unreadable.push(&segment.name);
        }

        for entry in entries.into_iter().rev() {
            if entry.newest_ms < query.time_ms.start || entry.oldest_ms >= query.time_ms.end {
                continue;
            }
            if Instant::now() >= deadline {
                results.skip(entry.newest_ms);
                break;
            }

            let Ok(Some(chunk)) = reader.chunk(entry.start, entry.end) else {
                unreadable.push(&segment.name);
                continue;
            };
            for (id, line) in
                LogLine::all(&segment.name, entry, &chunk).filter(|(_, line)| query.matches(line))
            {
                results.count(id.time_ms, line.group.map(|group| (group, line.job_hash())), || id);
            }
        }
    }

    // A segment that was deleted during the search is no error.
    results.has_unreadable = unreadable.into_iter().any(|name| !catalog.is_deleted(name));
    results
}

/// Returns false if the query's `tenant:` or `kind:` filter rules out every segment of the group.
fn may_match(query: &Query, group: &RetentionGroup) -> bool {
    query.allows(Field::Tenant, group.tenant())
        && (matches!(group, RetentionGroup::History(_)) || query.allows(Field::Kind, "log"))
}

/// Reads the lines that a query matched.
#[derive(Debug)]
pub struct Hits<'a> {
    catalog: &'a Catalog,
    query: &'a Query,
    /// The chunk of the previous hit, which often contains the next one too.
    cached: Option<((SegmentId, u32), Chunk)>,
    has_unreadable: bool,
}

impl<'a> Hits<'a> {
    pub fn new(catalog: &'a Catalog, query: &'a Query) -> Hits<'a> {
        Hits { catalog, query, cached: None, has_unreadable: false }
    }

    /// Returns true if a line could not be read although its segment exists.
    pub fn has_unreadable(&self) -> bool {
        self.has_unreadable
    }

    /// Reads a matching line, or returns `None` if it is deleted or unreadable. The query is evaluated again, so
    /// that a corrupt index cannot expose another tenant's lines.
    pub fn read(&mut self, id: LineId) -> Option<LogLine<'_>> {
        // The index can be ahead of the catalog.
        let segment = self.catalog.segment(id.segment).filter(|segment| id.end <= segment.last.end)?;

        if self.cached.as_ref().is_none_or(|(position, _)| *position != (id.segment, id.start)) {
            let Ok(Some(chunk)) = self.catalog.chunk(id.segment, id.start, id.end) else {
                self.has_unreadable |= !self.catalog.is_deleted(&segment.name);
                return None;
            };
            self.cached = Some(((id.segment, id.start), chunk));
        }

        let tenant_key = segment.name.group.tenant_key();
        LogLine::nth(tenant_key, &self.cached.as_ref()?.1, id.number).filter(|line| self.query.matches(line))
    }
}

/// Reads the context lines around search hits.
#[derive(Debug)]
pub struct Context<'a> {
    catalog: &'a Catalog,
    lines: usize,
    deadline: Instant,
    /// Cached streams, keyed by the hit's segment and the stream key.
    streams: BTreeMap<(SegmentId, u64), Stream>,
}

impl<'a> Context<'a> {
    /// Creates a reader for `lines` lines on each side of a hit. `timeout` applies to all reads together.
    pub fn new(catalog: &'a Catalog, lines: usize, timeout: Duration) -> Context<'a> {
        Context { catalog, lines, deadline: Instant::now() + timeout, streams: BTreeMap::new() }
    }

    /// Returns the lines before and after a hit, or `None` once the timeout has expired.
    pub fn of(&mut self, segment: SegmentId, line: &LogLine<'_>) -> Option<[Vec<String>; 2]> {
        if self.lines == 0 {
            return Some(Default::default());
        }

        let source = &line.fragment.source;
        let Some(key) = source.stream_key() else { return Some(Default::default()) };
        if Instant::now() >= self.deadline {
            return None;
        }

        let tenant_key = self.catalog.segment(segment)?.name.group.tenant_key();
        let stream = self.streams.entry((segment, key));
        let stream = stream.or_insert_with(|| {
            Stream::find(&self.catalog.around(segment, CONTEXT_SEGMENTS), tenant_key, source, 0)
        });

        let lines = |fragment: Fragment| -> Vec<String> {
            line::split(&fragment).map(|(_, bytes)| text::plain(bytes).into()).collect()
        };
        let before = stream
            .before(line.offset)
            .take(CONTEXT_FRAGMENTS_MAX)
            .flat_map(|fragment| lines(fragment).into_iter().rev());
        let mut before: Vec<String> = before.take(self.lines).collect();
        before.reverse();

        // The first line from this offset is the hit itself.
        let after = stream.after(line.offset).take(CONTEXT_FRAGMENTS_MAX).flat_map(lines).skip(1);
        Some([before, after.take(self.lines).collect()])
    }
}
