//! Log lines, the unit of search.

use std::borrow::Cow;

use crate::chunk::{Chunk, Fragment, Kind, Source};
use crate::level::{self, Level};
use crate::results::LineId;
use crate::segment::{ChunkEntry, SegmentName, split_tenant_key};
use crate::text;

/// A queryable attribute of a line, other than its text and time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Field {
    Kind,
    Level,
    Tenant,
    TenantId,
    Job,
    Run,
    Task,
    Index,
    Attempt,
    Node,
    Stream,
    Group,
}

/// Each field with its name in queries, in variant order.
pub const FIELDS: [(Field, &str); 12] = [
    (Field::Kind, "kind"),
    (Field::Level, "level"),
    (Field::Tenant, "tenant"),
    (Field::TenantId, "tenant_id"),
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
pub struct LogLine<'a> {
    pub tenant: &'a str,
    pub tenant_id: &'a str,
    pub fragment: &'a Fragment,
    /// The offset of the line in its stream.
    pub offset: u64,
    pub text: Cow<'a, str>,
    pub level: Level,
    /// The error group, shared by similar errors. `None` unless the line is an error.
    pub group: Option<u32>,
}

impl<'a> LogLine<'a> {
    /// Iterates over the lines of a chunk.
    pub fn all(
        segment: &'a SegmentName,
        ChunkEntry { start, end, .. }: ChunkEntry,
        chunk: &'a Chunk,
    ) -> impl Iterator<Item = (LineId, LogLine<'a>)> {
        (0..).zip(raw_lines(chunk)).map(move |(number, (fragment, offset, bytes))| {
            let id = LineId { time_ms: fragment.time_ms, segment: segment.id, start, end, number };
            (id, LogLine::new(segment.group.tenant_key(), fragment, offset, bytes))
        })
    }

    pub(crate) fn nth(tenant_key: &'a str, chunk: &'a Chunk, number: u32) -> Option<LogLine<'a>> {
        raw_lines(chunk)
            .nth(number as usize)
            .map(|(fragment, offset, bytes)| LogLine::new(tenant_key, fragment, offset, bytes))
    }

    fn new(tenant_key: &'a str, fragment: &'a Fragment, offset: u64, bytes: &'a [u8]) -> LogLine<'a> {
        let text = text::plain(bytes);
        let is_cause = fragment.has_cause
            && (offset..offset.saturating_add(bytes.len() as u64)).contains(&fragment.last_non_whitespace());
        let level = match fragment.source.kind() {
            Kind::Stdout | Kind::Stderr => {
                Level::guess(&text).unwrap_or(if is_cause { Level::Error } else { Level::Info })
            }
            Kind::Error => Level::Error,
            Kind::Event | Kind::Audit => Level::Info,
        };
        let group = (level == Level::Error).then(|| crc32c::crc32c(level::pattern(&text).as_bytes()));
        let (tenant, tenant_id) = split_tenant_key(tenant_key);
        LogLine { tenant, tenant_id, fragment, offset, text, level, group }
    }

    /// Returns the value of a field, or `None` if it does not apply to this line.
    pub fn value(&self, field: Field) -> Option<Cow<'a, str>> {
        let source: &'a Source = &self.fragment.source;
        let value: Cow<'a, str> = match field {
            Field::Kind => source.kind().as_str().into(),
            Field::Level => self.level.as_str().into(),
            Field::Tenant => self.tenant.into(),
            Field::TenantId => self.tenant_id.into(),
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

    /// Returns a hash for counting distinct jobs per error group, or 0 if the line has no job.
    pub fn job_hash(&self) -> u32 {
        self.value(Field::Job).map_or(0, |job| crc32c::crc32c(format!("{}/{job}", self.tenant).as_bytes()))
    }
}

/// Returns the non-empty lines of a fragment with their offsets. A carriage return also ends a line, because
/// progress bars use it.
pub(crate) fn split(fragment: &Fragment) -> impl Iterator<Item = (u64, &[u8])> {
    let mut next = 0;
    memchr::memchr2_iter(b'\n', b'\r', &fragment.text).chain([fragment.text.len()]).filter_map(move |end| {
        let start = std::mem::replace(&mut next, end + 1);
        (start < end).then(|| (fragment.offset.saturating_add(start as u64), &fragment.text[start..end]))
    })
}

fn raw_lines(chunk: &Chunk) -> impl Iterator<Item = (&Fragment, u64, &[u8])> {
    chunk
        .fragments
        .iter()
        .flat_map(|fragment| split(fragment).map(move |(offset, bytes)| (fragment, offset, bytes)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_stderr_line_of_failed_task_is_an_error() {
        let fragment = Fragment {
            offset: 9,
            text: b"begun\nsh: cannot open x \n \n".into(),
            has_cause: true,
            ..Fragment::default()
        };
        let chunk = Chunk { fragments: vec![fragment] };
        let levels = [0, 1, 2].map(|number| LogLine::nth("acme", &chunk, number).unwrap().level);
        assert_eq!(levels, [Level::Info, Level::Error, Level::Info]);
    }

    #[test]
    fn hostile_lines_are_safe() {
        let valid = [r#"{"level":"error","msg":"status 503"}"#, "E1225 10:00:00 \x1b[31mfailed"];
        berth_fuzz::check_parser(&valid, |text| {
            LogLine::new("acme", &Fragment::default(), 0, text.as_bytes()).level == Level::Error
        });
    }
}
