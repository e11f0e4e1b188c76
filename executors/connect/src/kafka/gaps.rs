//! Judges whether compaction may have removed a tombstone before a merge has read it.
//!
//! A removed tombstone leaves a *gap*, an offset without a record. So do a superseded record and the marker that ends
//! a transaction, and a consumer cannot tell them apart. But Kafka keeps a tombstone for `delete.retention.ms`, so
//! only a gap that can be older than that matters. A gap is no older than the record before it.

use std::time::{Duration, SystemTime};

/// A transfer may be late by this fraction of the retention, which is two hours by default.
///
/// The default retention is a day, so a daily transfer is late whenever it waits longer than the last one, or the
/// clocks go back. A tombstone's retention starts only when its segment has been closed and compacted, so both would
/// have to happen within that delay.
const LATENESS_DIVISOR: u32 = 12;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// No gap is older than the retention.
    Complete,
    /// A gap may be older than the retention, by no more than a transfer may be late.
    Late,
    Expired,
}

/// How far a partition has been read.
struct Cursor {
    next_offset: i64,
    /// That offset was written no earlier than this.
    earliest: SystemTime,
}

/// The gaps of one batch. The default watches no partition.
#[derive(Default)]
pub(super) struct Gaps {
    partitions: Vec<Cursor>,
    /// The earliest time at which a gap can have been written.
    oldest: Option<SystemTime>,
}

impl Gaps {
    /// `starts` has the first offset of each partition, all of which were written after `as_of`.
    pub(super) fn new(starts: &[i64], as_of: SystemTime) -> Gaps {
        let partitions = starts.iter().map(|start| Cursor { next_offset: *start, earliest: as_of });
        Gaps { partitions: partitions.collect(), oldest: None }
    }

    /// Notes the next record of a partition. `millis` is its timestamp.
    pub(super) fn add(&mut self, partition: i32, offset: i64, millis: Option<i64>) {
        let Ok(index) = usize::try_from(partition) else { return };
        let Some(cursor) = self.partitions.get_mut(index) else { return };
        if offset > cursor.next_offset {
            self.oldest = Some(self.oldest.map_or(cursor.earliest, |oldest| oldest.min(cursor.earliest)));
        }

        cursor.next_offset = offset + 1;
        let since_epoch = millis.and_then(|millis| u64::try_from(millis).ok()).map(Duration::from_millis);
        if let Some(written) = since_epoch.and_then(|time| SystemTime::UNIX_EPOCH.checked_add(time)) {
            cursor.earliest = cursor.earliest.max(written);
        }
    }

    /// `ends` has the offset of each partition at which the batch ends.
    pub(super) fn judge(&self, ends: &[i64], retention: Duration, now: SystemTime) -> Verdict {
        // Compaction leaves a partition's last offset alone, so if that has no record, it is a marker.
        let trailing =
            self.partitions.iter().zip(ends).filter(|(cursor, end)| cursor.next_offset + 1 < **end);
        let oldest = trailing.map(|(cursor, _)| cursor.earliest).chain(self.oldest).min();
        let age = oldest.and_then(|oldest| now.duration_since(oldest).ok()).unwrap_or_default();

        if age <= retention {
            Verdict::Complete
        } else if age - retention <= retention / LATENESS_DIVISOR {
            Verdict::Late
        } else {
            Verdict::Expired
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3_600);

    /// Judges offsets 0 to `end`, which were written after hour 0. Each record is an offset and an hour.
    fn judge_at(hour: u32, records: &[(i64, i64)], end: i64) -> Verdict {
        let mut gaps = Gaps::new(&[0], SystemTime::UNIX_EPOCH);
        for (offset, written) in records {
            gaps.add(0, *offset, Some(written * 3_600_000));
        }
        gaps.judge(&[end], HOUR * 24, SystemTime::UNIX_EPOCH + HOUR * hour)
    }

    #[test]
    fn only_a_gap_that_can_be_old_may_be_an_expired_tombstone() {
        // The record after a gap says nothing about how old that is.
        assert_eq!(judge_at(24, &[(1, 23)], 2), Verdict::Complete);
        assert_eq!(judge_at(25, &[(1, 23)], 2), Verdict::Late);
        assert_eq!(judge_at(48, &[(1, 47)], 2), Verdict::Expired);

        assert_eq!(judge_at(48, &[(0, 1), (1, 2)], 2), Verdict::Complete);
        assert_eq!(judge_at(48, &[(0, 1), (1, 30), (5, 31)], 6), Verdict::Complete);
        assert_eq!(judge_at(48, &[(0, 1), (2, 30), (5, 31)], 6), Verdict::Expired);

        // Only the very last offset is known to be a marker.
        assert_eq!(judge_at(48, &[(0, 1)], 2), Verdict::Complete);
        assert_eq!(judge_at(48, &[(0, 1)], 3), Verdict::Expired);
    }
}
