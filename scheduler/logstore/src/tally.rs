//! Counts the lines that match, in bounded memory. The index fills a tally, and then the search adds the newest lines.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::pack::PackId;

/// The widths of a histogram's bars. Each is a multiple of the one before; after the last they double.
const BAR_SECONDS: [u64; 11] = [1, 5, 15, 30, 60, 300, 900, 1800, 3600, 6 * 3600, 24 * 3600];
const BARS_MAX: u64 = 120;
/// When there are so many groups, the smaller half is forgotten.
const GROUPS_MAX: usize = 4096;
/// The most jobs that are told apart in a group.
const JOBS_MAX: usize = 100;

/// Names a line on every server. Newer lines are greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct LineId {
    pub time_ms: u64,
    pub pack: PackId,
    /// Where its chunk is in the pack.
    pub start: u32,
    pub end: u32,
    /// Its number in the chunk.
    pub number: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tally {
    wanted: usize,
    /// Newer lines were on the pages before.
    first: Option<LineId>,
    /// The newest lines.
    pub hits: BTreeSet<LineId>,
    pub lines: u64,
    pub bar_ms: u64,
    /// By the time at which they begin.
    pub bars: BTreeMap<u64, Bar>,
    pub groups: BTreeMap<u32, Group>,
    /// The search has stopped early. It has not seen all lines of this time and before.
    pub unseen_until_ms: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Bar {
    pub lines: u64,
    pub errors: u64,
}

/// Errors that are alike.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Group {
    pub lines: u64,
    pub jobs: BTreeSet<u32>,
    pub oldest_ms: u64,
    pub newest: LineId,
}

impl Tally {
    /// Keeps the newest `wanted` lines, beginning with `first`.
    pub fn new(wanted: usize, first: Option<LineId>) -> Tally {
        let (hits, bars, groups) = Default::default();
        Tally { wanted, first, hits, lines: 0, bar_ms: 1000, bars, groups, unseen_until_ms: None }
    }

    /// Counts a line. An error comes with its group and the hash of its job. `id` is called only for the few lines that need
    /// one, and for fewest if newer lines come first.
    pub fn count(&mut self, time_ms: u64, error: Option<(u32, u32)>, id: impl Fn() -> LineId) {
        if self.first.is_some_and(|first| time_ms >= first.time_ms && id() > first) {
            return;
        }
        self.lines += 1;
        if self.wants(time_ms) {
            self.hits.insert(id());
            if self.hits.len() > self.wanted {
                self.hits.pop_first();
            }
        }
        if self.add_to_bar(time_ms, Bar { lines: 1, errors: error.is_some().into() }) {
            self.widen_bars();
        }
        let Some((group, job)) = error else { return };
        let group =
            self.groups.entry(group).or_insert_with(|| Group { oldest_ms: time_ms, ..Group::default() });
        group.lines += 1;
        group.oldest_ms = group.oldest_ms.min(time_ms);
        if time_ms >= group.newest.time_ms {
            group.newest = group.newest.max(id());
        }
        if job != 0 && group.jobs.len() < JOBS_MAX {
            group.jobs.insert(job);
        }
        if self.groups.len() >= GROUPS_MAX {
            self.groups =
                self.largest_groups().take(GROUPS_MAX / 2).map(|(key, group)| (key, group.clone())).collect();
        }
    }

    /// Whether a line of this time could be among the hits.
    pub fn wants(&self, time_ms: u64) -> bool {
        self.hits.len() < self.wanted || self.hits.first().is_some_and(|oldest| time_ms >= oldest.time_ms)
    }

    /// Notes that the search leaves out lines of this time and before.
    pub fn skip(&mut self, newest_ms: u64) {
        self.unseen_until_ms = self.unseen_until_ms.max(Some(newest_ms));
    }

    pub fn largest_groups(&self) -> impl Iterator<Item = (u32, &Group)> {
        let mut groups: Vec<(u32, &Group)> = self.groups.iter().map(|(key, group)| (*key, group)).collect();
        groups.sort_by_key(|(_, group)| (group.lines, group.newest));
        groups.into_iter().rev()
    }

    /// Returns true if the bar is new.
    fn add_to_bar(&mut self, time_ms: u64, more: Bar) -> bool {
        let bar = self.bars.entry(time_ms - time_ms % self.bar_ms).or_default();
        *bar = Bar { lines: bar.lines + more.lines, errors: bar.errors + more.errors };
        *bar == more
    }

    fn widen_bars(&mut self) {
        while let Some((first, last)) = self.bars.keys().next().zip(self.bars.keys().next_back())
            && (last - first) / self.bar_ms >= BARS_MAX
        {
            let wider = BAR_SECONDS.into_iter().map(|seconds| seconds * 1000).find(|ms| *ms > self.bar_ms);
            self.bar_ms = wider.unwrap_or(self.bar_ms * 2);
            for (time_ms, bar) in std::mem::take(&mut self.bars) {
                self.add_to_bar(time_ms, bar);
            }
        }
    }
}

impl LineId {
    /// Reads what [`fmt::Display`] writes.
    pub fn parse(text: &str) -> Option<LineId> {
        let mut numbers = text.split('-').map(|part| u64::from_str_radix(part, 16).ok());
        let (time_ms, pack) = (numbers.next()??, PackId(numbers.next()??));
        let mut small = || u32::try_from(numbers.next()??).ok();
        Some(LineId { time_ms, pack, start: small()?, end: small()?, number: small()? })
    }
}

impl fmt::Display for LineId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}-{:x}-{:x}-{:x}-{:x}", self.time_ms, self.pack.0, self.start, self.end, self.number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tally_stays_small_and_keeps_the_frequent_error_among_many_single_ones() {
        let mut tally = Tally::new(3, None);
        for number in 0..30_000 {
            let (time_ms, group) = (u64::from(number) * 1000, if number % 100 == 0 { 0 } else { number });
            tally.count(time_ms, Some((group, number % 3 + 1)), || LineId {
                time_ms,
                number,
                ..LineId::default()
            });
        }
        assert_eq!(tally.hits.iter().map(|id| id.number).collect::<Vec<_>>(), [29_997, 29_998, 29_999]);
        assert_eq!((tally.bar_ms, tally.bars.len()), (300_000, 100));
        assert!(tally.bars.values().all(|bar| *bar == Bar { lines: 300, errors: 300 }));
        let (_, largest) = tally.largest_groups().next().unwrap();
        assert_eq!((largest.lines, largest.jobs.len(), largest.newest.number), (300, 3, 29_900));
        assert!(tally.groups.len() < GROUPS_MAX);
    }
}
