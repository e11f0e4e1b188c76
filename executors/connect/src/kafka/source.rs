//! Reads a topic in batches. A position has the topic's ID and the next offset of each partition.

use std::collections::{HashMap, HashSet};
use std::ops::{self, ControlFlow};

use berth_connector::{Batch, Error, ErrorKind, Range, Row};
use rdkafka::Message as _;
use rdkafka::message::BorrowedMessage;
use serde::{Deserialize, Serialize};

use super::client::{Cluster, Topic};
use super::record;
use crate::server::{Replay, Result};
use crate::stream::{self, Fields, KEY_OVERHEAD, KnownFields, MAX_KEY_BYTES, Spool};

/// Bounds the temporary file, and the work that a killed transfer loses. Each record counts with [`KEY_OVERHEAD`].
const MAX_BATCH_BYTES: usize = 128 << 20;
/// Leaves room for about this much text in the reason why a record is rejected.
const REASON_BYTES: usize = 256;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Position {
    topic_id: String,
    offsets: Vec<i64>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    fields: KnownFields,
}

/// Returns the position after the last committed record.
pub(super) fn end(cluster: &Cluster, name: &str) -> Result<Position> {
    let topic = require(cluster, name)?;
    let offsets = cluster.offsets(&topic)?.into_iter().map(|retained| retained.end).collect();
    Ok(Position { topic_id: topic.id, offsets, fields: Vec::new() })
}

fn require<'a>(cluster: &Cluster, name: &'a str) -> Result<Topic<'a>> {
    cluster.topic(name)?.ok_or_else(|| Error::new(ErrorKind::NotFound, "the topic does not exist; create it"))
}

pub(super) fn batch(cluster: &Cluster, name: &str, range: &Range) -> Result<(Batch, Replay)> {
    let from: Option<Position> = range.from.as_deref().map(stream::parse_position).transpose()?;
    let to: Position = stream::parse_position(&range.to)?;
    let topic = require(cluster, name)?;
    let ensure_same_topic = |current: &Topic<'_>| {
        if from.iter().chain([&to]).all(|position| position.topic_id == current.id) {
            return Ok(());
        }
        Err(stream::lost("the topic was created again since it was last read, or is in another cluster"))
    };
    ensure_same_topic(&topic)?;
    let mut unread =
        unread_offsets(&cluster.offsets(&topic)?, from.as_ref().map(|from| &from.offsets[..]), &to.offsets)?;
    let mut collector =
        Collector::new(range.latest, from.as_ref().map(|from| from.fields.clone()).unwrap_or_default())?;
    let starts = |unread: &[ops::Range<i64>]| Vec::from_iter(unread.iter().map(|offsets| offsets.start));
    let mut flow = cluster.read(&topic, &mut unread, |record| collector.add(record))?;
    if flow.is_continue() && !unread.iter().all(ops::Range::is_empty) {
        // A partition has ended early. That is a gap only if it does so again, with a leader that has caught up.
        unread = unread_offsets(&cluster.offsets(&topic)?, Some(&starts(&unread)), &to.offsets)?;
        flow = cluster.read(&topic, &mut unread, |record| collector.add(record))?;
    }
    ensure_same_topic(&require(cluster, name)?)?;
    let end = Position { topic_id: topic.id, offsets: starts(&unread), fields: Vec::new() };
    let (mut batch, replay) = collector.finish(end, flow.is_continue())?;
    // Only within a batch is a key noticed in two partitions.
    if range.latest && !batch.last && from.is_some_and(|from| from.offsets.len() < unread.len()) {
        let risk = "a key that has moved may keep an older value";
        batch
            .warnings
            .push(format!("the topic has new partitions, and more records than one batch holds; {risk}"));
    }
    Ok((batch, replay))
}

/// Returns the offsets to read in each partition.
///
/// # Errors
/// Returns an error unless the `retained` offsets continue where `from` has stopped, and reach `to`.
fn unread_offsets(
    retained: &[ops::Range<i64>],
    from: Option<&[i64]>,
    to: &[i64],
) -> Result<Vec<ops::Range<i64>>> {
    if from.is_some_and(|from| from.len() > retained.len()) {
        return Err(stream::lost("the topic has fewer partitions than when it was last read"));
    }
    let unread = |(partition, retained): (usize, &ops::Range<i64>)| {
        // A partition that was added since is read from its first record.
        let start = from.map_or(retained.start, |from| from.get(partition).copied().unwrap_or(0));
        if start < retained.start {
            let (first, last) = (start, retained.start - 1);
            let cause = format!(
                "offsets {first} to {last} of partition {partition} were deleted before they were read"
            );
            return Err(stream::lost(&cause));
        }
        if start > retained.end {
            let cause = format!(
                "partition {partition} was read up to offset {start}, but now ends at {}",
                retained.end
            );
            return Err(stream::lost(&cause));
        }
        let end = to.get(partition).copied().unwrap_or(0);
        if end > retained.end {
            let cause =
                format!("partition {partition} had reached offset {end}, but now ends at {}", retained.end);
            return Err(Error::new(ErrorKind::Unavailable, format!("{cause}; check its leader")));
        }
        Ok(start..end.max(start))
    };
    retained.iter().enumerate().map(unread).collect()
}

/// The latest record with a key.
struct Latest {
    partition: i32,
    /// The record's number in the spool, or `None` for a tombstone.
    number: Option<usize>,
}

struct Collector {
    /// Each entry is a JSON array of the metadata, a line break, and the value.
    spool: Spool,
    spooled: usize,
    fields: Fields,
    /// `None` if every record becomes a row.
    latest: Option<HashMap<String, Latest>>,
    rejected: Vec<String>,
    /// The size of all records so far, and the memory that their keys and reasons take.
    bytes: usize,
    memory: usize,
}

impl Collector {
    fn new(latest: bool, fields: KnownFields) -> Result<Collector> {
        Ok(Collector {
            spool: Spool::new()?,
            spooled: 0,
            fields: Fields::new(fields),
            latest: latest.then(HashMap::new),
            rejected: Vec::new(),
            bytes: 0,
            memory: 0,
        })
    }

    /// Adds a record, unless the batch is full.
    fn add(&mut self, record: &BorrowedMessage<'_>) -> Result<ControlFlow<()>> {
        let bytes = self.bytes + record.key_len() + record.payload_len() + KEY_OVERHEAD;
        if self.bytes > 0 && (bytes > MAX_BATCH_BYTES || self.memory > MAX_KEY_BYTES) {
            return Ok(ControlFlow::Break(()));
        }
        self.bytes = bytes;
        if let Err(reason) = self.accept(record) {
            self.memory += reason.len().max(REASON_BYTES);
            self.rejected.push(format!(
                "offset {} of partition {}: {reason}",
                record.offset(),
                record.partition()
            ));
        } else if let Some(value) = record.payload() {
            let metadata = serde_json::to_vec(&record::metadata(record)).map_err(Error::invalid)?;
            self.spool.push(&[&metadata, value].join(&b'\n'))?;
            self.spooled += 1;
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Notes the fields and the key of a record, or returns why it is rejected.
    fn accept(&mut self, record: &BorrowedMessage<'_>) -> Result<(), String> {
        let members = record.payload().map(record::parse).transpose()?;
        let types = members
            .iter()
            .flatten()
            .filter_map(|(name, value)| Some((name.as_str(), record::field_type(value)?)));
        let types: Vec<_> = types.collect();
        let Some(latest) = &mut self.latest else {
            members.as_ref().ok_or("it is a tombstone, which only `rows: merge` can apply")?;
            return self.fields.add(&types);
        };
        let key = record::readable(record.key().ok_or("it has no key, which `rows: merge` requires")?);
        let partition = record.partition();
        if let Some(other) = latest.get(&key).filter(|other| other.partition != partition) {
            return Err(format!(
                "its key is also in partition {}, so their order is unknown",
                other.partition
            ));
        }
        self.fields.add(&types)?;
        let memory = key.len() + KEY_OVERHEAD;
        if latest
            .insert(key, Latest { partition, number: members.is_some().then_some(self.spooled) })
            .is_none()
        {
            self.memory += memory;
        }
        Ok(())
    }

    fn finish(self, end: Position, last: bool) -> Result<(Batch, Replay)> {
        let Collector { mut spool, spooled, fields, latest, rejected, .. } = self;
        let (own, members) = (record::metadata_columns(latest.is_some()), fields.columns());
        let current: Option<HashSet<usize>> =
            latest.as_ref().map(|latest| latest.values().filter_map(|record| record.number).collect());
        let tombstones = latest.into_iter().flatten().filter(|(_, record)| record.number.is_none());
        let batch = Batch {
            end: stream::format_position(&Position { fields: fields.into_known(), ..end })?,
            last,
            columns: own.into_iter().chain(members.iter().cloned()).collect(),
            rows: current.as_ref().map_or(spooled, HashSet::len) as u64,
            deleted: tombstones.map(|(key, _)| vec![Some(key)]).collect(),
            rejected,
            warnings: Vec::new(),
        };
        let replay: Replay = Box::new(move |emit| {
            let mut numbers = 0..;
            spool.for_each(|entry| {
                let number = numbers.next().unwrap_or_default();
                if current.as_ref().is_some_and(|current| !current.contains(&number)) {
                    return Ok(());
                }
                let (metadata, value) =
                    entry.split_at(entry.iter().position(|byte| *byte == b'\n').unwrap_or(0));
                let mut row: Row = serde_json::from_slice(metadata).map_err(Error::invalid)?;
                let mut value = record::parse(value).map_err(Error::invalid)?;
                row.extend(
                    members.iter().map(|column| record::to_text(value.get_mut(&column.name)?.take(), column)),
                );
                emit(row)
            })
        });
        Ok((batch, replay))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reading_continues_without_a_gap_or_fails() {
        let unread = |from| unread_offsets(&[5..9, 0..4], from, &[8, 3]);
        assert_eq!(unread(None).unwrap(), [5..8, 0..3]);
        assert_eq!(unread(Some(&[6])).unwrap(), [6..8, 0..3]);
        // Another run has come further than this one was meant to.
        assert_eq!(unread(Some(&[9, 3])).unwrap(), [9..9, 3..3]);
        for from in [&[4, 0][..], &[10, 0], &[5, 0, 0]] {
            assert_eq!(unread(Some(from)).unwrap_err().kind, ErrorKind::Rejected);
        }
    }
}
