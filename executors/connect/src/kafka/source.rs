//! Reads a Kafka topic in batches, for transfers that continue where the previous one stopped.
//!
//! A position has the topic's ID and the next offset of each partition. The transfer asks for the current
//! `end`, and then calls `batch` until it gets there, storing each batch's end position at its destination. A
//! batch is first collected in a temporary file, the spool, because its columns are inferred from all of its
//! records.
//!
//! Normally, every record becomes a row. In a merge (`Range::latest`), only the latest record of each key
//! does, and a tombstone deletes its key. Offsets order records only within a partition, and adding
//! partitions moves keys, so a merge orders a key's records in different partitions by their timestamps.
//!
//! That must also work across batches. If the first batch delivers a key's record of 10:05 from partition 3,
//! and the second finds one of 10:00 in partition 0, the second must skip it. `History` therefore remembers
//! the keys of all batches up to the end of the range.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::ops::{self, ControlFlow};
use std::time::SystemTime;

use berth_connector::{Batch, Column, Error, ErrorKind, Range, Row};
use rdkafka::Message as _;
use rdkafka::message::BorrowedMessage;
use serde::{Deserialize, Serialize};

use super::client::{Cluster, Topic};
use super::gaps::{Gaps, Verdict};
use super::record;
use crate::infer::{self, Fields, KnownFields};
use crate::key_index::{KeyIndex, Keys};
use crate::server::{Replay, Result};
use crate::spool::Spool;
use crate::stream::{self, KEY_OVERHEAD, MAX_KEY_BYTES};

/// Bounds the temporary file, and the work that a killed transfer loses. Each record counts with [`KEY_OVERHEAD`].
const MAX_BATCH_BYTES: usize = 128 << 20;
/// Leaves room for about this much text in the reason why a record is rejected.
const REASON_BYTES: usize = 256;
const MOVED_KEYS: &str = "some keys are in several partitions, so their records were ordered by timestamp";
const LATE_TRANSFER: &str = "the last transfer was slightly longer ago than the topic's `delete.retention.ms`; \
    raise that setting, or run more often";
const EXPIRED_TOMBSTONES: &str = "the last transfer was longer ago than the topic's `delete.retention.ms`, so \
    compaction may have removed tombstones unread; raise that setting, or run more often";

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Position {
    #[serde(rename = "topic_id")]
    topic_id: String,
    #[serde(rename = "offsets")]
    offsets: Vec<i64>,
    #[serde(rename = "fields", default, skip_serializing_if = "Vec::is_empty")]
    fields: KnownFields,
    /// Until a merge of several partitions has reached the end of its range, the offsets at which it started.
    #[serde(rename = "merge_start", default, skip_serializing_if = "Option::is_none")]
    merge_start: Option<Vec<i64>>,
    /// The time at which these offsets were the end of the topic. Batches before the last one of a merge keep
    /// the time of the position that the merge started from.
    ///
    /// Only a merge of a compacted topic stores it, to fail if tombstones may have expired unread.
    #[serde(rename = "as_of", default, skip_serializing_if = "Option::is_none")]
    as_of: Option<SystemTime>,
}

/// The keys of the earlier batches of a merge, each with the [`Origin`] of its latest record as JSON.
pub(super) struct History {
    index: KeyIndex,
    /// The offsets at which these batches end.
    offsets: Vec<i64>,
}

impl History {
    /// Returns the keys of the batches before `from`, or `None` if no merge is under way at that position.
    ///
    /// `known` is the history that this process has kept. If it is missing or does not end at `from`, as
    /// after a restart, the index is rebuilt by reading the earlier batches again.
    fn resume(
        known: Option<History>,
        cluster: &Cluster,
        topic: &Topic<'_>,
        from: &Position,
    ) -> Result<Option<KeyIndex>> {
        let Some(start) = &from.merge_start else { return Ok(None) };
        if let Some(known) = known.filter(|known| known.offsets == from.offsets) {
            return Ok(Some(known.index));
        }

        let bounds = start.iter().zip(&from.offsets).zip(cluster.offsets(topic)?);
        let mut unread =
            Vec::from_iter(bounds.map(|((start, end), retained)| retained.start.max(*start)..*end));

        let index = KeyIndex::new()?;
        let mut flow = ControlFlow::Break(());
        while flow.is_break() {
            let is_merge = true;
            let mut collector = Collector::new(is_merge, from.fields.clone())?;
            flow = collector.read(cluster, topic, &mut unread, Some(&index))?;
            collector.save_keys(&index)?;
        }
        Ok(Some(index))
    }
}

/// Returns the position after the last committed record.
pub(super) fn end(cluster: &Cluster, name: &str) -> Result<Position> {
    let topic = require(cluster, name)?;
    let as_of = Some(SystemTime::now());
    let offsets = cluster.offsets(&topic)?.into_iter().map(|retained| retained.end).collect();
    Ok(Position { topic_id: topic.id, offsets, as_of, ..Position::default() })
}

fn require<'a>(cluster: &Cluster, name: &'a str) -> Result<Topic<'a>> {
    cluster.topic(name)?.ok_or_else(|| Error::new(ErrorKind::NotFound, "the topic does not exist; create it"))
}

/// Reads the next batch of `range` into a temporary file. Returns its description, and a function that emits its rows.
pub(super) fn batch(
    cluster: &Cluster,
    name: &str,
    range: &Range,
    history: &mut Option<History>,
) -> Result<(Batch, Replay)> {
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

    let from_offsets = from.as_ref().map(|from| &from.offsets[..]);
    let mut unread = unread_offsets(&cluster.offsets(&topic)?, from_offsets, &to.offsets)?;
    let known_fields = from.as_ref().map(|from| from.fields.clone()).unwrap_or_default();
    let mut collector = Collector::new(range.latest, known_fields)?;

    let starts = |unread: &[ops::Range<i64>]| Vec::from_iter(unread.iter().map(|offsets| offsets.start));
    let merge_start =
        from.as_ref().and_then(|from| from.merge_start.clone()).unwrap_or_else(|| starts(&unread));
    let earlier = match &from {
        Some(from) if range.latest => History::resume(history.take(), cluster, &topic, from)?,
        _ => None,
    };

    let previous_time = from.as_ref().and_then(|from| from.as_of);
    if let Some(time) = previous_time {
        collector.gaps = Gaps::new(&starts(&unread), time);
    }

    let mut flow = collector.read(cluster, &topic, &mut unread, earlier.as_ref())?;
    if flow.is_continue() && !unread.iter().all(ops::Range::is_empty) {
        // A partition ended before its range did. Either its last offsets have no records, or its leader is
        // lagging. `unread_offsets` fails in the second case. Otherwise, read once more, and accept what
        // remains unread as a gap.
        unread = unread_offsets(&cluster.offsets(&topic)?, Some(&starts(&unread)), &to.offsets)?;
        flow = collector.read(cluster, &topic, &mut unread, earlier.as_ref())?;
    }
    ensure_same_topic(&require(cluster, name)?)?;

    let mut end = Position { topic_id: topic.id, offsets: starts(&unread), ..Position::default() };
    let is_last = flow.is_continue();
    if range.latest && !is_last && unread.len() > 1 {
        // The next batch of this merge must know which keys the other partitions had.
        let index = earlier.map_or_else(KeyIndex::new, Ok)?;
        collector.save_keys(&index)?;
        *history = Some(History { index, offsets: end.offsets.clone() });
        end.merge_start = Some(merge_start);
    }

    if range.latest
        && let Some(retention) = cluster.tombstone_retention(name)?
    {
        match collector.gaps.judge(&end.offsets, retention, SystemTime::now()) {
            Verdict::Complete => {}
            Verdict::Late => {
                collector.warnings.insert(LATE_TRANSFER);
            }
            Verdict::Expired => return Err(stream::lost(EXPIRED_TOMBSTONES)),
        }
        end.as_of = if is_last { to.as_of } else { previous_time.or(to.as_of) };
    }

    collector.finish(end, is_last)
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
            let first = start;
            let last = retained.start - 1;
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

/// Where and when a record was written.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct Origin {
    partition: i32,
    millis: Option<i64>,
}

impl Origin {
    fn of(record: &BorrowedMessage<'_>) -> Origin {
        Origin { partition: record.partition(), millis: record.timestamp().to_millis() }
    }
}

/// The latest record with a key.
struct Latest {
    origin: Origin,
    /// The record's number in the spool, or `None` for a tombstone.
    number: Option<usize>,
}

/// Collects the records of one batch.
struct Collector {
    /// Each entry is a JSON array of the metadata, a line break, and the value.
    spool: Spool,
    spooled: usize,
    fields: Fields,
    /// In a merge, the latest record of each key. `None` if every record becomes a row.
    latest: Option<HashMap<String, Latest>>,
    rejected: Vec<String>,
    warnings: BTreeSet<&'static str>,
    gaps: Gaps,
    /// The size of all records so far.
    bytes: usize,
    /// An estimate of the bytes that `latest` and `rejected` take in memory.
    memory: usize,
}

impl Collector {
    fn new(is_merge: bool, fields: KnownFields) -> Result<Collector> {
        Ok(Collector {
            spool: Spool::new()?,
            spooled: 0,
            fields: Fields::new(fields),
            latest: is_merge.then(HashMap::new),
            rejected: Vec::new(),
            warnings: BTreeSet::new(),
            gaps: Gaps::default(),
            bytes: 0,
            memory: 0,
        })
    }

    /// Adds records until the batch is full. `earlier` is the index of a [`History`].
    fn read(
        &mut self,
        cluster: &Cluster,
        topic: &Topic<'_>,
        unread: &mut [ops::Range<i64>],
        earlier: Option<&KeyIndex>,
    ) -> Result<ControlFlow<()>> {
        let earlier = earlier.map(KeyIndex::open).transpose()?;
        cluster.read(topic, unread, |record| self.add(record, earlier.as_ref()))
    }

    fn save_keys(&self, index: &KeyIndex) -> Result<()> {
        let mut keys = index.open()?;
        let mut all = Vec::from_iter(self.latest.iter().flatten());
        // In this order, each page of the index is written once.
        all.sort_unstable_by_key(|(key, _)| *key);
        for (key, latest) in all {
            keys.set(key, &serde_json::json!(latest.origin).to_string())?;
        }
        Ok(())
    }

    /// Returns the origin of the latest record so far that has the same key, if this is a merge.
    fn previous(&self, record: &BorrowedMessage<'_>, earlier: Option<&Keys<'_>>) -> Result<Option<Origin>> {
        let Some((latest, key)) = self.latest.as_ref().zip(record.key()) else { return Ok(None) };
        let key = record::readable(key);
        if let Some(found) = latest.get(&key) {
            return Ok(Some(found.origin));
        }

        let Some(earlier) = earlier else { return Ok(None) };
        let Some(text) = earlier.get(&key)? else { return Ok(None) };
        let origin: Origin = serde_json::from_str(&text).map_err(Error::invalid)?;
        Ok(Some(origin))
    }

    /// Adds a record, unless the batch is full.
    fn add(&mut self, record: &BorrowedMessage<'_>, earlier: Option<&Keys<'_>>) -> Result<ControlFlow<()>> {
        // The gap before a record belongs to this batch, even if the record does not.
        let own = Origin::of(record);
        self.gaps.add(own.partition, record.offset(), own.millis);

        // The first record is always taken, however large, so that every batch makes progress.
        let bytes = self.bytes + record.key_len() + record.payload_len() + KEY_OVERHEAD;
        if self.bytes > 0 && (bytes > MAX_BATCH_BYTES || self.memory > MAX_KEY_BYTES) {
            return Ok(ControlFlow::Break(()));
        }

        self.bytes = bytes;

        // Within a partition, records arrive in order, so the new one wins. Between partitions, the later
        // timestamp wins. If the timestamps are equal or missing, the record is rejected.
        let accepted = match self.previous(record, earlier)? {
            Some(other) if other.partition != own.partition => {
                self.warnings.insert(MOVED_KEYS);
                match own.millis.zip(other.millis) {
                    Some((own, other)) if own > other => self.accept(record),
                    Some((own, other)) if own < other => return Ok(ControlFlow::Continue(())),
                    _ => Err(format!(
                        "its key is also in partition {}, and their timestamps do not show the order",
                        other.partition
                    )),
                }
            }
            _ => self.accept(record),
        };

        if let Err(reason) = accepted {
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
        let types = members.iter().flatten().map(|(name, value)| (name.as_str(), record::field_type(value)));
        let types: Vec<_> = types.collect();
        let Some(latest) = &mut self.latest else {
            if members.is_none() {
                return Err("it is a tombstone, which only `rows.mode: merge` can apply".to_owned());
            }
            return self.fields.add(&types);
        };

        let key = record::readable(record.key().ok_or("it has no key, which `rows.mode: merge` requires")?);
        self.fields.add(&types)?;

        let memory = key.len() + KEY_OVERHEAD;
        let number = members.is_some().then_some(self.spooled);
        let replaced = latest.insert(key, Latest { origin: Origin::of(record), number });
        if replaced.is_none() {
            self.memory += memory;
        }
        Ok(())
    }

    fn finish(self, end: Position, last: bool) -> Result<(Batch, Replay)> {
        let Collector { spool, spooled, fields, latest, rejected, warnings, .. } = self;
        let fields = fields.into_known();
        let own = record::metadata_columns(latest.is_some());
        let members = infer::stream_columns(&fields);

        // In a merge, the spool also holds records that later ones have superseded. `current` has the numbers
        // of those to emit.
        let current: Option<HashSet<usize>> =
            latest.as_ref().map(|latest| latest.values().filter_map(|record| record.number).collect());
        let tombstones = latest.into_iter().flatten().filter(|(_, record)| record.number.is_none());
        let batch = Batch {
            end: stream::format_position(&Position { fields, ..end })?,
            last,
            columns: own.into_iter().chain(members.iter().cloned()).collect(),
            rows: current.as_ref().map_or(spooled, HashSet::len) as u64,
            deleted: tombstones.map(|(key, _)| vec![Some(key)]).collect(),
            rejected,
            warnings: warnings.into_iter().map(str::to_owned).collect(),
        };

        let replay: Replay = Box::new(move |emit| {
            let mut numbers = 0..;
            spool.for_each(|entry| {
                let number = numbers.next().unwrap_or_default();
                if current.as_ref().is_some_and(|current| !current.contains(&number)) {
                    return Ok(());
                }

                emit(decode_entry(entry, &members)?)
            })
        });
        Ok((batch, replay))
    }
}

/// Turns an entry of the spool into a row: the record's metadata, followed by these members of its value.
fn decode_entry(entry: &[u8], members: &[Column]) -> Result<Row> {
    let line_break = entry.iter().position(|byte| *byte == b'\n').unwrap_or(0);
    let (metadata, value) = entry.split_at(line_break);

    let mut row: Row = serde_json::from_slice(metadata).map_err(Error::invalid)?;
    let mut value = record::parse(value).map_err(Error::invalid)?;
    row.extend(members.iter().map(|column| record::to_text(value.get_mut(&column.name)?.take(), column)));
    Ok(row)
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
