//! Aggregates search matches in bounded memory: the newest hits, a histogram and error groups. Matches from
//! the index are added first, followed by those found by scanning unindexed chunks.
//!
//! A search can match millions of log lines, and `SearchResults::count` is called for each. It keeps only the
//! newest `limit` lines. The histogram starts with buckets of one second, and merges them into wider ones
//! whenever it would span more than 120: matches over twenty minutes end up in buckets of 15 seconds.
//! An *error group* counts the error lines that differ only in details such as numbers and paths.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::segment::SegmentId;

/// The histogram bucket widths. Each is a multiple of the previous one. Beyond the last entry, the width
/// keeps doubling.
const BUCKET_SECONDS: [u64; 11] = [1, 5, 15, 30, 60, 300, 900, 1800, 3600, 6 * 3600, 24 * 3600];
const BUCKETS_MAX: u64 = 120;
/// The maximum number of error groups. When it is reached, the half with the fewest lines is dropped.
const GROUPS_MAX: usize = 4096;
/// The maximum number of distinct jobs tracked per error group.
const JOBS_MAX: usize = 100;

/// Identifies a log line. The ID is the same on every server, and IDs sort by time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct LineId {
    pub time_ms: u64,
    pub segment: SegmentId,
    /// The offset in the segment at which the line's chunk starts.
    pub start: u32,
    /// The offset in the segment at which the line's chunk ends.
    pub end: u32,
    /// The line number within the chunk.
    pub number: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SearchResults {
    limit: usize,
    /// The pagination cursor. Newer lines were on earlier pages.
    first: Option<LineId>,
    /// The newest matching lines.
    pub hits: BTreeSet<LineId>,
    pub lines: u64,
    pub bucket_ms: u64,
    /// The histogram buckets, keyed by start time.
    pub buckets: BTreeMap<u64, Bucket>,
    pub groups: BTreeMap<u32, Group>,
    /// Set if the search stopped early. Lines at or before this time may be missing.
    pub incomplete_until_ms: Option<u64>,
    /// True if the scan could not read some logs. The indexer leaves those to the scan, so it never sets this.
    #[serde(skip)]
    pub has_unreadable: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Bucket {
    pub lines: u64,
    pub errors: u64,
}

/// A group of similar errors.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Group {
    pub lines: u64,
    pub jobs: BTreeSet<u32>,
    pub oldest_ms: u64,
    pub newest: LineId,
}

impl SearchResults {
    /// Creates an empty result set that retains the newest `limit` lines, starting at `first`.
    pub fn new(limit: usize, first: Option<LineId>) -> SearchResults {
        SearchResults {
            limit,
            first,
            hits: BTreeSet::new(),
            lines: 0,
            bucket_ms: 1000,
            buckets: BTreeMap::new(),
            groups: BTreeMap::new(),
            incomplete_until_ms: None,
            has_unreadable: false,
        }
    }

    /// Counts a matching line. For an error line, `error` holds its error group and job hash. `id` is called
    /// only when needed, so passing lines newest first minimizes the calls.
    pub fn count(&mut self, time_ms: u64, error: Option<(u32, u32)>, id: impl Fn() -> LineId) {
        // Skip the lines of earlier pages. Comparing the time first avoids most calls to `id`.
        if self.first.is_some_and(|first| time_ms >= first.time_ms && id() > first) {
            return;
        }

        self.lines += 1;
        if self.could_be_hit(time_ms) {
            self.hits.insert(id());
            if self.hits.len() > self.limit {
                self.hits.pop_first();
            }
        }

        let is_new_bucket = self.add_to_bucket(time_ms, Bucket { lines: 1, errors: error.is_some().into() });
        if is_new_bucket {
            self.widen_buckets();
        }

        if let Some((group, job)) = error {
            self.count_error(time_ms, group, job, id);
        }
    }

    /// Adds an error line to its group, and keeps the number of groups within [`GROUPS_MAX`].
    fn count_error(&mut self, time_ms: u64, group: u32, job: u32, id: impl Fn() -> LineId) {
        let group =
            self.groups.entry(group).or_insert_with(|| Group { oldest_ms: time_ms, ..Group::default() });
        group.lines += 1;
        group.oldest_ms = group.oldest_ms.min(time_ms);
        if time_ms >= group.newest.time_ms {
            group.newest = group.newest.max(id());
        }
        // A hash of 0 means that the line belongs to no job.
        if job != 0 && group.jobs.len() < JOBS_MAX {
            group.jobs.insert(job);
        }

        if self.groups.len() >= GROUPS_MAX {
            self.groups =
                self.largest_groups().take(GROUPS_MAX / 2).map(|(key, group)| (key, group.clone())).collect();
        }
    }

    /// Returns whether a line with this timestamp could be among the hits.
    pub fn could_be_hit(&self, time_ms: u64) -> bool {
        self.hits.len() < self.limit || self.hits.first().is_some_and(|oldest| time_ms >= oldest.time_ms)
    }

    /// Records that the search skipped lines at or before this time.
    pub fn skip(&mut self, newest_ms: u64) {
        self.incomplete_until_ms = self.incomplete_until_ms.max(Some(newest_ms));
    }

    pub fn largest_groups(&self) -> impl Iterator<Item = (u32, &Group)> {
        let mut groups: Vec<(u32, &Group)> = self.groups.iter().map(|(key, group)| (*key, group)).collect();
        groups.sort_by_key(|(_, group)| (group.lines, group.newest));
        groups.into_iter().rev()
    }

    /// Adds counts to the histogram bucket that contains `time_ms`. Returns whether the bucket is new.
    fn add_to_bucket(&mut self, time_ms: u64, more: Bucket) -> bool {
        let bucket = self.buckets.entry(time_ms - time_ms % self.bucket_ms).or_default();
        bucket.lines += more.lines;
        bucket.errors += more.errors;
        *bucket == more
    }

    /// Merges buckets until the histogram spans at most `BUCKETS_MAX`, including the empty ones. Each width
    /// is a multiple of the previous one, so no bucket has to be split.
    fn widen_buckets(&mut self) {
        while let Some((first, last)) = self.buckets.keys().next().zip(self.buckets.keys().next_back())
            && (last - first) / self.bucket_ms >= BUCKETS_MAX
        {
            let wider =
                BUCKET_SECONDS.into_iter().map(|seconds| seconds * 1000).find(|ms| *ms > self.bucket_ms);
            self.bucket_ms = wider.unwrap_or(self.bucket_ms * 2);

            for (time_ms, bucket) in std::mem::take(&mut self.buckets) {
                self.add_to_bucket(time_ms, bucket);
            }
        }
    }
}

impl LineId {
    /// Parses the [`fmt::Display`] form.
    pub fn parse(text: &str) -> Option<LineId> {
        let mut numbers = text.split('-').map(|part| u64::from_str_radix(part, 16).ok());
        let time_ms = numbers.next()??;
        let segment = SegmentId(numbers.next()??);
        let mut next_u32 = || u32::try_from(numbers.next()??).ok();
        Some(LineId { time_ms, segment, start: next_u32()?, end: next_u32()?, number: next_u32()? })
    }
}

impl fmt::Display for LineId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}-{:x}-{:x}-{:x}-{:x}", self.time_ms, self.segment.0, self.start, self.end, self.number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_stay_bounded_and_retain_frequent_errors() {
        let mut results = SearchResults::new(3, None);
        for number in 0..30_000 {
            let time_ms = u64::from(number) * 1000;
            let group = if number % 100 == 0 { 0 } else { number };
            results.count(time_ms, Some((group, number % 3 + 1)), || LineId {
                time_ms,
                number,
                ..LineId::default()
            });
        }
        assert_eq!(results.hits.iter().map(|id| id.number).collect::<Vec<_>>(), [29_997, 29_998, 29_999]);
        assert_eq!((results.bucket_ms, results.buckets.len()), (300_000, 100));
        assert!(results.buckets.values().all(|bucket| *bucket == Bucket { lines: 300, errors: 300 }));
        let (_, largest) = results.largest_groups().next().unwrap();
        assert_eq!((largest.lines, largest.jobs.len(), largest.newest.number), (300, 3, 29_900));
        assert!(results.groups.len() < GROUPS_MAX);
    }
}
