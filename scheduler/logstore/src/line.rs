//! A line is what a search finds.

use std::borrow::Cow;

use crate::chunk::{Chunk, Kind, Piece, Source};
use crate::level::{self, Level};
use crate::pack::{Listed, PackName};
use crate::tally::LineId;
use crate::text;

/// What a query can ask about a line, beside its words and its time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Field {
    Kind,
    Level,
    Tenant,
    Job,
    Run,
    Task,
    Index,
    Attempt,
    Node,
    Stream,
    Group,
}

/// Each field with its name in queries, in the order of the variants.
pub const FIELDS: [(Field, &str); 11] = [
    (Field::Kind, "kind"),
    (Field::Level, "level"),
    (Field::Tenant, "tenant"),
    (Field::Job, "job"),
    (Field::Run, "run"),
    (Field::Task, "task"),
    (Field::Index, "index"),
    (Field::Attempt, "attempt"),
    (Field::Node, "node"),
    (Field::Stream, "stream"),
    (Field::Group, "group"),
];

#[derive(Debug, Clone)]
pub struct Line<'a> {
    pub tenant: &'a str,
    pub piece: &'a Piece,
    /// The offset of the piece, plus the bytes before the line.
    pub offset: u64,
    pub text: Cow<'a, str>,
    pub level: Level,
    /// Errors that are alike have the same number. Other lines have none.
    pub group: Option<u32>,
}

impl<'a> Line<'a> {
    /// The lines of a chunk of a pack.
    pub fn all(
        pack: &'a PackName,
        Listed { start, end, .. }: Listed,
        chunk: &'a Chunk,
    ) -> impl Iterator<Item = (LineId, Line<'a>)> {
        (0..).zip(raw(chunk)).map(move |(number, (piece, offset, bytes))| {
            let id = LineId { time_ms: piece.time_ms, pack: pack.id, start, end, number };
            (id, Line::new(pack.shelf.tenant(), piece, offset, bytes))
        })
    }

    pub(crate) fn numbered(tenant: &'a str, chunk: &'a Chunk, number: u32) -> Option<Line<'a>> {
        raw(chunk).nth(number as usize).map(|(piece, offset, bytes)| Line::new(tenant, piece, offset, bytes))
    }

    fn new(tenant: &'a str, piece: &'a Piece, offset: u64, bytes: &'a [u8]) -> Line<'a> {
        let text = text::plain(bytes);
        let is_cause = piece.has_cause
            && (offset..offset.saturating_add(bytes.len() as u64)).contains(&piece.last_sign());
        let level = match piece.source.kind() {
            Kind::Stdout | Kind::Stderr => {
                Level::guess(&text).unwrap_or(if is_cause { Level::Error } else { Level::Info })
            }
            Kind::Error => Level::Error,
            Kind::Event | Kind::Audit => Level::Info,
        };
        let group = (level == Level::Error).then(|| crc32c::crc32c(level::pattern(&text).as_bytes()));
        Line { tenant, piece, offset, text, level, group }
    }

    /// The value of a field; `None` if it does not apply to this line.
    pub fn value(&self, field: Field) -> Option<Cow<'a, str>> {
        let source: &'a Source = &self.piece.source;
        let value: Cow<'a, str> = match field {
            Field::Kind => source.kind().word().into(),
            Field::Level => self.level.word().into(),
            Field::Tenant => self.tenant.into(),
            Field::Job => source.job.as_str().into(),
            Field::Run => source.run.as_str().into(),
            Field::Task => source.task.as_str().into(),
            Field::Index => source.index?.to_string().into(),
            Field::Attempt => (source.attempt > 0).then(|| source.attempt.to_string())?.into(),
            Field::Node => source.node.as_str().into(),
            Field::Stream => source.kind().stream()?.into(),
            Field::Group => format!("{:08x}", self.group?).into(),
        };
        (!value.is_empty()).then_some(value)
    }

    /// Tells the jobs of a group apart; 0 for a line without a job.
    pub fn job_hash(&self) -> u32 {
        self.value(Field::Job).map_or(0, |job| crc32c::crc32c(format!("{}/{job}", self.tenant).as_bytes()))
    }
}

/// The lines of a piece that are not empty, with their offsets. A carriage return ends a line too: progress bars write it.
pub(crate) fn split(piece: &Piece) -> impl Iterator<Item = (u64, &[u8])> {
    let mut next = 0;
    memchr::memchr2_iter(b'\n', b'\r', &piece.text).chain([piece.text.len()]).filter_map(move |end| {
        let start = std::mem::replace(&mut next, end + 1);
        (start < end).then(|| (piece.offset.saturating_add(start as u64), &piece.text[start..end]))
    })
}

fn raw(chunk: &Chunk) -> impl Iterator<Item = (&Piece, u64, &[u8])> {
    chunk.pieces.iter().flat_map(|piece| split(piece).map(move |(offset, bytes)| (piece, offset, bytes)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_line_of_a_failure_is_an_error_without_saying_so() {
        let piece = Piece {
            offset: 9,
            text: b"begun\nsh: cannot open x \n \n".into(),
            has_cause: true,
            ..Piece::default()
        };
        let chunk = Chunk { pieces: vec![piece] };
        let levels = [0, 1, 2].map(|number| Line::numbered("acme", &chunk, number).unwrap().level);
        assert_eq!(levels, [Level::Info, Level::Error, Level::Info]);
    }
}
