//! Completes the answer of the index, and reads the lines that were found.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::catalog::{Catalog, Pack};
use crate::chunk::{Chunk, Piece};
use crate::index::{Answer, Question};
use crate::line::{self, Field, Line};
use crate::pack::{PackId, Reader, Shelf};
use crate::query::Query;
use crate::stream::Stream;
use crate::tally::{LineId, Tally};
use crate::text;

/// Context comes from the pack of a line, and from so many packs of its shelf on each side.
const CONTEXT_PACKS: usize = 2;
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
        for listed in newest_first
            .filter(|chunk| chunk.newest_ms >= query.time_ms.start && chunk.oldest_ms < query.time_ms.end)
        {
            if Instant::now() >= deadline {
                tally.skip(listed.newest_ms);
                break;
            }
            let chunk = reader.chunk(listed.start, listed.end).unwrap_or_default();
            for (id, line) in Line::all(&pack.name, listed, &chunk).filter(|(_, line)| query.matches(line)) {
                tally.count(id.time_ms, line.group.map(|group| (group, line.job_hash())), || id);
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
    deadline: Instant,
    /// By the packs of their lines, and their keys.
    streams: BTreeMap<(PackId, u64), Stream>,
}

impl<'a> Context<'a> {
    /// Reads so many `lines` on each side, until the patience is over.
    pub fn new(catalog: &'a Catalog, lines: usize, patience: Duration) -> Context<'a> {
        Context { catalog, lines, deadline: Instant::now() + patience, streams: BTreeMap::new() }
    }

    /// The lines before a line of this pack, and those after it; `None` if the time is over.
    pub fn of(&mut self, pack: PackId, line: &Line<'_>) -> Option<[Vec<String>; 2]> {
        let source = &line.piece.source;
        let Some(key) = source.stream_key().filter(|_| self.lines > 0) else {
            return Some(Default::default());
        };
        if Instant::now() >= self.deadline {
            return None;
        }
        let stream = self.streams.entry((pack, key));
        let stream = stream.or_insert_with(|| {
            Stream::find(&self.catalog.around(pack, CONTEXT_PACKS), line.tenant, source, 0)
        });
        let lines = |piece: Piece| -> Vec<String> {
            line::split(&piece).map(|(_, bytes)| text::plain(bytes).into()).collect()
        };
        let before = stream
            .before(line.offset)
            .take(CONTEXT_PIECES_MAX)
            .flat_map(|piece| lines(piece).into_iter().rev());
        let mut before: Vec<String> = before.take(self.lines).collect();
        before.reverse();
        let after = stream.after(line.offset).take(CONTEXT_PIECES_MAX).flat_map(lines).skip(1);
        Some([before, after.take(self.lines).collect()])
    }
}
