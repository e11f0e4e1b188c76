//! Reads one stream of one attempt from the packs. It needs no index.

use std::ops::Range;

use crate::catalog::Catalog;
use crate::chunk::{Piece, Source};
use crate::pack::list::{self, Row};
use crate::pack::{PackId, Shelf};

/// What the packs have of a stream. Parts may be missing, and a node may have sent a part twice.
#[derive(Debug, Clone)]
pub struct Stream {
    catalog: Catalog,
    source: Source,
    /// Sorted by their offsets in the stream.
    spans: Vec<Span>,
}

/// The part of the stream that is in one chunk.
#[derive(Debug, Clone)]
struct Span {
    offsets: Range<u64>,
    pack: PackId,
    chunk: Range<u32>,
}

impl Stream {
    /// Finds the chunks of a stream. Those that have only lines from before `since_ms` may be left out.
    pub fn find(catalog: &Catalog, tenant: &str, source: &Source, since_ms: u64) -> Stream {
        let (shelf, wanted, mut spans) = (Shelf::Output(tenant.to_owned()), source.stream_key(), Vec::new());
        for pack in catalog.packs().filter(|pack| pack.name.shelf == shelf && pack.last.newest_ms >= since_ms)
        {
            for row in list::backwards(&pack.name.list_path(catalog.dir())).into_iter().flatten() {
                match row {
                    Row::Chunk(chunk) if chunk.newest_ms < since_ms => break,
                    Row::Stream { key, start, end, offsets }
                        if Some(key) == wanted && end <= pack.last.end =>
                    {
                        spans.push(Span { offsets, pack: pack.name.id, chunk: start..end });
                    }
                    Row::Chunk(_) | Row::Stream { .. } => {}
                }
            }
        }
        spans.sort_by_key(|span| (span.offsets.start, span.offsets.end));
        Stream { catalog: catalog.clone(), source: source.clone(), spans }
    }

    pub fn is_empty(&self) -> bool {
        self.spans.is_empty()
    }

    /// The offset behind the last byte that is here.
    pub fn end(&self) -> u64 {
        self.spans.iter().map(|span| span.offsets.end).max().unwrap_or(0)
    }

    /// Whether the node has said that nothing follows.
    pub fn has_ended(&self) -> bool {
        let end = self.end();
        let last = self.spans.iter().filter(|span| span.offsets.end == end);
        last.flat_map(|span| self.pieces(span)).any(|piece| piece.is_last)
    }

    /// The text from an offset on, each byte once. It reads one chunk at a time.
    pub fn after(&self, offset: u64) -> impl Iterator<Item = Piece> + '_ {
        let mut next = offset;
        let spans = self.spans.iter().filter(move |span| span.offsets.end > offset);
        spans.flat_map(|span| self.pieces(span)).filter_map(move |mut piece| {
            let known = length_before(&piece, next);
            piece.text.drain(..known);
            piece.offset += known as u64;
            next = next.max(piece.end());
            (!piece.text.is_empty()).then_some(piece)
        })
    }

    /// The text before an offset, each byte once, the last piece first.
    pub fn before(&self, offset: u64) -> impl Iterator<Item = Piece> + '_ {
        let mut next = offset;
        let mut spans: Vec<&Span> = self.spans.iter().filter(|span| span.offsets.start < offset).collect();
        spans.sort_by_key(|span| span.offsets.end);
        let pieces = spans.into_iter().flat_map(|span| self.pieces(span));
        pieces.rev().filter_map(move |mut piece| {
            piece.text.truncate(length_before(&piece, next));
            next = next.min(piece.offset);
            (!piece.text.is_empty()).then_some(piece)
        })
    }

    /// The offset at which the last `lines` lines begin. An unfinished last line counts.
    pub fn tail_lines(&self, lines: usize) -> u64 {
        let Some(skipped) = lines.checked_sub(1) else { return self.end() };
        let beginnings = |piece: Piece| -> Vec<u64> {
            memchr::memrchr_iter(b'\n', &piece.text).map(|at| piece.offset + at as u64 + 1).collect()
        };
        self.before(self.end().saturating_sub(1)).flat_map(beginnings).nth(skipped).unwrap_or(0)
    }

    /// The offset behind the last piece that was written before this time.
    pub fn since(&self, time_ms: u64) -> u64 {
        self.before(self.end()).find(|piece| piece.time_ms < time_ms).map_or(0, |piece| piece.end())
    }

    fn pieces(&self, span: &Span) -> Vec<Piece> {
        let mut chunk = self.catalog.chunk(span.pack, span.chunk.start, span.chunk.end).unwrap_or_default();
        // Packs of another cluster may have the same handle for another attempt.
        let is_own =
            |other: &Source| other.stream_key() == self.source.stream_key() && other.run == self.source.run;
        chunk.pieces.retain(|piece| is_own(&piece.source));
        chunk.pieces
    }
}

/// How many bytes of a piece lie before this offset.
fn length_before(piece: &Piece, offset: u64) -> usize {
    usize::try_from(offset.saturating_sub(piece.offset)).unwrap_or(usize::MAX).min(piece.text.len())
}
