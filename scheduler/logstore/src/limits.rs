//! Decides which packs go. Each server decides alone, and servers with the same packs and limits decide the same.

use std::collections::{BTreeMap, VecDeque};

use crate::catalog::Pack;
use crate::chunk::Weight;
use crate::pack::{PackId, Shelf};

const DAY_MS: u64 = 24 * 3600 * 1000;
const PACK_WEIGHT_MAX: Weight = 64 << 20;
/// A limit is divided among at least this many packs, because packs go as a whole.
const PACKS_MIN: u64 = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// How long a pack stays after its newest line.
    pub keep_ms: u64,
    pub shelf: Weight,
    /// Of all shelves together. The heaviest shelf makes room.
    pub total: Weight,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits { keep_ms: 30 * DAY_MS, shelf: 10 << 30, total: 50 << 30 }
    }
}

impl Limits {
    /// Whether new chunks belong into a new pack.
    pub(crate) fn is_full(&self, pack: &Pack, now_ms: u64) -> bool {
        pack.last.weight >= PACK_WEIGHT_MAX.min(self.shelf.min(self.total) / PACKS_MIN)
            || now_ms.abs_diff(pack.name.id.begun_ms()) >= DAY_MS.min(self.keep_ms / PACKS_MIN)
    }

    /// The packs that are too old or too many. `packs` begins with the oldest.
    pub(crate) fn surplus<'a>(&self, packs: impl Iterator<Item = &'a Pack>, now_ms: u64) -> Vec<PackId> {
        let (mut surplus, mut total) = (Vec::new(), 0);
        let mut shelves: BTreeMap<&Shelf, (Weight, VecDeque<&Pack>)> = BTreeMap::new();
        for pack in packs {
            if pack.last.newest_ms.saturating_add(self.keep_ms) <= now_ms {
                surplus.push(pack.name.id);
                continue;
            }
            let (weight, packs) = shelves.entry(&pack.name.shelf).or_default();
            *weight += pack.last.weight;
            total += pack.last.weight;
            packs.push_back(pack);
        }
        while let Some((weight, packs)) = shelves.values_mut().max_by_key(|(weight, _)| *weight)
            && (*weight > self.shelf || total > self.total)
            && let Some(oldest) = packs.pop_front()
        {
            *weight -= oldest.last.weight;
            total -= oldest.last.weight;
            surplus.push(oldest.name.id);
        }
        surplus
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pack::{Listed, PackName};

    /// Each pack weighs 10. Its id and its time are its place in the list.
    fn surplus(limits: Limits, now_ms: u64) -> Vec<u64> {
        let loud = || Shelf::Output("loud".into());
        let shelves = [Shelf::Output("quiet".into()), Shelf::History("loud".into()), loud(), loud(), loud()];
        let pack = |(id, shelf)| Pack {
            name: PackName { id: PackId(id), shelf },
            last: Listed { weight: 10, newest_ms: id, ..Listed::default() },
            change: 0,
        };
        let packs: Vec<Pack> = (0..).zip(shelves).map(pack).collect();
        limits.surplus(packs.iter(), now_ms).into_iter().map(|id| id.0).collect()
    }

    #[test]
    fn a_flood_pushes_out_only_the_oldest_output_of_its_own_tenant() {
        assert!(surplus(Limits { shelf: 30, total: 50, keep_ms: 100 }, 5).is_empty());
        assert_eq!(surplus(Limits { shelf: 29, total: 50, keep_ms: 100 }, 5), [2]);
        assert_eq!(surplus(Limits { shelf: 30, total: 30, keep_ms: 100 }, 5), [2, 3]);
    }

    #[test]
    fn old_packs_go_first_and_make_room() {
        assert_eq!(surplus(Limits { shelf: 30, total: 30, keep_ms: 100 }, 101), [0, 1]);
    }
}
