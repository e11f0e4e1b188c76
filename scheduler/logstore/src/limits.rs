//! Log retention by age and size. Each server applies it independently, and servers with the same segments
//! and limits reach the same result.
//!
//! A *segment* is a log file that holds either a tenant's task output or its *history* (events and audit
//! events). The store asks `is_full` when to start a new segment, and `select_evictions` which ones to
//! delete. Sizes are *weights*: uncompressed bytes plus a fixed cost per line.
//!
//! Tenants that are named after another, such as `shop--acme` after `shop`, share its size limit. Eviction by
//! size always takes from the largest user, so that a noisy tenant loses its own logs first.

use std::collections::{BTreeMap, VecDeque};

use berth_shares::Usage;

use crate::catalog::LogSegment;
use crate::chunk::Weight;
use crate::segment::{RetentionGroup, SegmentId};

const DAY_MS: u64 = 24 * 3600 * 1000;
const SEGMENT_WEIGHT_MAX: Weight = 64 << 20;
/// The minimum number of segments into which a size or age limit is divided. Segments can only be deleted
/// whole, so each must be a small part of the limit.
const SEGMENTS_MIN: u64 = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// How long a segment is retained after its newest line.
    pub retention_ms: u64,
    /// The size limit for the output of a tenant and those that are named after it, and again for their history.
    pub per_group: Weight,
    /// The size limit across all retention groups. When it is exceeded, segments of the largest group are
    /// evicted first.
    pub total: Weight,
}

/// The unexpired segments of one kind, either output or history, and their total size by tenant.
#[derive(Default)]
struct Retained<'a> {
    usage: Usage<'a>,
    /// By tenant, oldest first.
    segments: BTreeMap<&'a str, VecDeque<&'a LogSegment>>,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits { retention_ms: 30 * DAY_MS, per_group: 10 << 30, total: 50 << 30 }
    }
}

impl Limits {
    /// Returns whether the segment is large or old enough that a new one should be started.
    pub(crate) fn is_full(&self, segment: &LogSegment, now_ms: u64) -> bool {
        segment.last.weight >= SEGMENT_WEIGHT_MAX.min(self.per_group.min(self.total) / SEGMENTS_MIN)
            || now_ms.abs_diff(segment.name.id.created_ms()) >= self.segment_span_ms()
    }

    /// Returns whether a segment is past the age limit, even if it was appended to for as long as possible.
    pub(crate) fn is_over_age(&self, id: SegmentId, now_ms: u64) -> bool {
        let closed_ms = id.created_ms() + self.segment_span_ms();
        closed_ms.saturating_add(self.retention_ms) <= now_ms
    }

    /// Returns the longest time for which a segment is appended to.
    fn segment_span_ms(&self) -> u64 {
        DAY_MS.min(self.retention_ms / SEGMENTS_MIN)
    }

    /// Returns the segments that exceed the age or size limits. `segments` must be ordered oldest first.
    pub(crate) fn select_evictions<'a>(
        &self,
        segments: impl Iterator<Item = &'a LogSegment>,
        now_ms: u64,
    ) -> Vec<SegmentId> {
        let mut to_evict = Vec::new();
        let mut total = 0;
        // Output and history are limited separately.
        let mut kinds: [Retained<'a>; 2] = Default::default();
        for segment in segments {
            if segment.last.newest_ms.saturating_add(self.retention_ms) <= now_ms {
                to_evict.push(segment.name.id);
                continue;
            }

            let group = &segment.name.group;
            let kind = &mut kinds[usize::from(matches!(group, RetentionGroup::History(_)))];
            kind.usage.add(group.tenant(), segment.last.weight);
            kind.segments.entry(group.tenant()).or_default().push_back(segment);
            total += segment.last.weight;
        }

        // `largest` returns the weight of the largest group of tenants, and the largest tenant within it.
        // Evict that tenant's oldest segment until both that group and the total are within their limits.
        while let Some(kind) = kinds.iter_mut().max_by_key(|kind| kind.usage.largest())
            && let Some((weight, tenant)) = kind.usage.largest()
            && (weight > self.per_group || total > self.total)
            && let Some(oldest) = kind.segments.get_mut(tenant).and_then(VecDeque::pop_front)
        {
            kind.usage.subtract(tenant, oldest.last.weight);
            total -= oldest.last.weight;
            to_evict.push(oldest.name.id);
        }
        to_evict
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::segment::{ChunkEntry, SegmentName};

    /// Returns the IDs of the test segments that `limits` would evict. Each segment has weight 10, and its
    /// position in the list is both its ID and its timestamp.
    fn to_evict(limits: Limits, now_ms: u64) -> Vec<u64> {
        let noisy = || RetentionGroup::Output("loud".into());
        let groups = [
            RetentionGroup::Output("quiet".into()),
            RetentionGroup::History("loud".into()),
            noisy(),
            noisy(),
            noisy(),
        ];
        evictions_among(groups, limits, now_ms)
    }

    fn evictions_among(groups: [RetentionGroup; 5], limits: Limits, now_ms: u64) -> Vec<u64> {
        let segment = |(id, retention_group)| LogSegment {
            name: SegmentName { id: SegmentId(id), group: retention_group },
            last: ChunkEntry { weight: 10, newest_ms: id, ..ChunkEntry::default() },
            change: 0,
        };
        let segments: Vec<LogSegment> = (0..).zip(groups).map(segment).collect();
        limits.select_evictions(segments.iter(), now_ms).into_iter().map(|id| id.0).collect()
    }

    #[test]
    fn size_limit_evicts_oldest_output_of_noisy_tenant() {
        assert!(to_evict(Limits { per_group: 30, total: 50, retention_ms: 100 }, 5).is_empty());
        assert_eq!(to_evict(Limits { per_group: 29, total: 50, retention_ms: 100 }, 5), [2]);
        assert_eq!(to_evict(Limits { per_group: 30, total: 30, retention_ms: 100 }, 5), [2, 3]);
    }

    #[test]
    fn expired_segments_are_evicted_first() {
        assert_eq!(to_evict(Limits { per_group: 30, total: 30, retention_ms: 100 }, 101), [0, 1]);
    }

    #[test]
    fn children_share_one_quota_and_the_largest_loses_first() {
        let groups = ["b", "b", "a--x", "a--y", "a--y"].map(|tenant| RetentionGroup::Output(tenant.into()));
        for (per_group, total) in [(20, 50), (50, 40)] {
            assert_eq!(
                evictions_among(groups.clone(), Limits { per_group, total, retention_ms: 100 }, 5),
                [3]
            );
        }
    }
}
