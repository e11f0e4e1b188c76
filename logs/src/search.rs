//! Completes the answer of the index, and reads the lines that were found.

use std::collections::BTreeMap;
use std::time::Instant;

use crate::catalog::{Catalog, Pack};
use crate::chunk::{Chunk, Piece};
use crate::index::{Answer, Question};
use crate::line::{self, Field, Line};
use crate::pack::{PackId, Reader, Shelf};
use crate::query::Query;
use crate::stream::Stream;
use crate::tally::{LineId, Tally};
use crate::text;

/// Context reaches back this far at least.
const CONTEXT_MS: u64 = 6 * 3600 * 1000;
/// Context comes from at most so many pieces on each side: a log may have very many empty lines.
const CONTEXT_PIECES_MAX: usize = 64;

/// Adds the lines that the index does not have, the newest first, until the patience is over.
pub fn complete(catalog: &Catalog, question: &Question, answer: Answer) -> Tally {
    let (Answer { mut tally, covered }, query) = (answer, &question.query);
    let deadline = Instant::now() + question.patience;
    let from = |pack: &Pack| covered.get(&pack.name.id).copied().unwrap_or(0);
    let mut packs: Vec<&Pack> =
        catalog.packs().filter(|pack| from(pack) < pack.last.end && may_match(query, pack)).collect();
    packs.sort_by_key(|pack| pack.last.newest_ms);
    for pack in packs.into_iter().rev() {
        if Instant::now() >= deadline {
            tally.skip(pack.last.newest_ms);
            break;
        }
        let Ok(reader) = Reader::open(catalog.dir(), &pack.name) else { continue };
        let newest_first = catalog.chunks_of(pack, from(pack)).into_iter().rev();
        for listed in newest_first.take_while(|chunk| chunk.newest_ms >= query.time_ms.start) {
            if Instant::now() >= deadline {
                tally.skip(listed.newest_ms);
                break;
            }
            let chunk = reader.chunk(listed.start, listed.end).unwrap_or_default();
            for (number, line) in
                Line::all(pack.name.shelf.tenant(), &chunk).filter(|(_, line)| query.matches(line))
            {
                let time_ms = line.piece.time_ms;
                let id = LineId { time_ms, pack: pack.name.id, start: listed.start, end: listed.end, number };
                tally.count(time_ms, line.group.map(|group| (group, line.job_hash())), || id);
            }
        }
    }
    tally
}

fn may_match(query: &Query, pack: &Pack) -> bool {
    let shelf = &pack.name.shelf;
    pack.last.newest_ms >= query.time_ms.start
        && query.allows(Field::Tenant, shelf.tenant())
        && (matches!(shelf, Shelf::History(_)) || query.allows(Field::Kind, "log"))
}

/// Reads the lines that a query has found.
#[derive(Debug)]
pub struct Hits<'a> {
    catalog: &'a Catalog,
    query: &'a Query,
    /// The chunk of the last line. The next line is often in it too.
    open: Option<((PackId, u32), Chunk)>,
}

impl<'a> Hits<'a> {
    pub fn new(catalog: &'a Catalog, query: &'a Query) -> Hits<'a> {
        Hits { catalog, query, open: None }
    }

    /// `None` if the line is gone. It is checked again, so that a wrong index cannot show the line of another tenant.
    pub fn read(&mut self, id: LineId) -> Option<Line<'_>> {
        if self.open.as_ref().is_none_or(|(place, _)| *place != (id.pack, id.start)) {
            self.open = Some(((id.pack, id.start), self.catalog.chunk(id.pack, id.start, id.end)?));
        }
        let tenant = self.catalog.pack(id.pack)?.name.shelf.tenant();
        Line::numbered(tenant, &self.open.as_ref()?.1, id.number).filter(|line| self.query.matches(line))
    }
}

/// Reads what stands around lines in their streams.
#[derive(Debug)]
pub struct Context<'a> {
    catalog: &'a Catalog,
    lines: usize,
    since_ms: u64,
    /// By their runs and keys.
    streams: BTreeMap<(String, u64), Stream>,
}

impl<'a> Context<'a> {
    /// Reads so many `lines` on each side of the hits of a tally.
    pub fn new(catalog: &'a Catalog, tally: &Tally, lines: usize) -> Context<'a> {
        let since_ms = tally.hits.first().map_or(0, |oldest| oldest.time_ms.saturating_sub(CONTEXT_MS));
        Context { catalog, lines, since_ms, streams: BTreeMap::new() }
    }

    /// The lines before a line, and those after it.
    pub fn of(&mut self, line: &Line<'_>) -> [Vec<String>; 2] {
        let source = &line.piece.source;
        let Some(key) = source.stream_key().filter(|_| self.lines > 0) else { return Default::default() };
        let stream = self.streams.entry((source.run.clone(), key));
        let stream = stream.or_insert_with(|| Stream::find(self.catalog, line.tenant, source, self.since_ms));
        let lines = |piece: Piece| -> Vec<String> {
            line::split(&piece).map(|(_, bytes)| text::plain(bytes).into()).collect()
        };
        let before = stream
            .before(line.offset)
            .take(CONTEXT_PIECES_MAX)
            .flat_map(|piece| lines(piece).into_iter().rev());
        let mut before: Vec<String> = before.take(self.lines).collect();
        before.reverse();
        [
            before,
            stream
                .after(line.offset)
                .take(CONTEXT_PIECES_MAX)
                .flat_map(lines)
                .skip(1)
                .take(self.lines)
                .collect(),
        ]
    }
}
