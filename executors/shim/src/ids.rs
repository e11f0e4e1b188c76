//! The user and group IDs of containers, and the maps between them and the host's. See user_namespaces(7) and
//! `docs/design/sandbox.md#containers-in-the-sandbox`.
//!
//! | first host ID | use |
//! |---|---|
//! | `0x6000_0000` | ranges that are lent to running containers |
//! | `0x6FFC_0000` | the stored owners of image layers |
//! | `0x6FFE_0000` | the stored owners in volumes and run directories |
//! | `0x8000_0000` | one range per tenant, for the stored owners in writable host directories |

use std::fmt;
use std::fs::{DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use serde::{Deserialize, Serialize};

/// The number of consecutive IDs, starting at 0, that every container has.
pub const SMALL_IDS: u32 = 65_536;
/// The number of higher IDs that an image can use in addition.
const LARGE_IDS_MAX: u32 = 64;
/// The length of every range in the table above.
pub(crate) const RANGE_LEN: u32 = SMALL_IDS + LARGE_IDS_MAX;

const FIRST_LENT_ID: u32 = 0x6000_0000;
const LENT_RANGES: u32 = (LAYER_OWNER - FIRST_LENT_ID) / RANGE_LEN;
/// The stored owner of the files that belong to root in an image.
pub(crate) const LAYER_OWNER: u32 = 0x6FFC_0000;
/// The stored owner of the files that belong to root in a volume. No process runs as it.
pub const VOLUME_OWNER: u32 = 0x6FFE_0000;
const FIRST_TENANT_RANGE: u32 = 0x8000_0000;
/// The bits of a tenant's UID that number the tenant.
const TENANT_NUMBER_MASK: u32 = 0x01FF_FFFF;

/// Holds one lock file per lent range. All agents on a host share it.
const LOCK_DIR: &str = "/run/berth-id-ranges";

/// A user and a group.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    #[serde(rename = "user")]
    pub user: u32,
    #[serde(rename = "group")]
    pub group: u32,
}

impl Owner {
    pub const ROOT: Owner = Owner::both(0);

    /// Returns the user and the group that have this number.
    pub const fn both(id: u32) -> Owner {
        Owner { user: id, group: id }
    }
}

/// The IDs from [`SMALL_IDS`] up that an image uses. They take the last positions of a range, in this order.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LargeIds(Vec<u32>);

/// An image has an ID that does not fit into a range.
#[derive(Debug, thiserror::Error)]
#[error("cannot use ID {0}: an image can have {LARGE_IDS_MAX} user and group IDs between 65536 and 2^32 - 2")]
pub struct UnusableId(u64);

impl LargeIds {
    /// Returns the position of `id` in a range, and assigns one if necessary.
    ///
    /// # Errors
    /// Returns an error if the ID is invalid, or if no position is left.
    pub fn insert(&mut self, id: u64) -> Result<u32, UnusableId> {
        let valid = u32::try_from(id).ok().filter(|id| *id != u32::MAX).ok_or(UnusableId(id))?;
        if self.position(valid).is_none() {
            self.0.push(valid);
        }
        self.position(valid).ok_or(UnusableId(id))
    }

    pub(crate) fn position(&self, id: u32) -> Option<u32> {
        if id < SMALL_IDS {
            return Some(id);
        }
        self.positions().find_map(|(known, position)| (known == id).then_some(position))
    }

    /// Returns each ID with its position.
    pub(crate) fn positions(&self) -> impl Iterator<Item = (u32, u32)> {
        self.0.iter().copied().zip(SMALL_IDS..RANGE_LEN)
    }
}

/// A range of host IDs that no other container has until this value is dropped or its process exits.
#[derive(Debug)]
pub(crate) struct LentRange {
    pub(crate) first: u32,
    _lock: File,
}

impl LentRange {
    pub(crate) fn acquire() -> io::Result<LentRange> {
        DirBuilder::new().recursive(true).mode(0o700).create(LOCK_DIR)?;

        // Starting at the PID spreads the shims over the ranges, so that one is rarely reused soon.
        for offset in 0..LENT_RANGES {
            let number = (std::process::id() + offset) % LENT_RANGES;
            let lock = File::create(Path::new(LOCK_DIR).join(number.to_string()))?;
            match lock.try_lock() {
                Ok(()) => return Ok(LentRange { first: FIRST_LENT_ID + number * RANGE_LEN, _lock: lock }),
                Err(TryLockError::WouldBlock) => {}
                Err(TryLockError::Error(error)) => return Err(error),
            }
        }
        Err(io::Error::other(format!("the host already runs {LENT_RANGES} containers")))
    }
}

/// Returns the first ID of the range of the tenant with this UID. Only the first 32,000 tenants have one.
pub(crate) fn tenant_range(tenant_user: u32) -> Option<u32> {
    let offset = (tenant_user & TENANT_NUMBER_MASK).checked_mul(RANGE_LEN)?;
    let end = (FIRST_TENANT_RANGE + RANGE_LEN).checked_add(offset)?;
    Some(end - RANGE_LEN)
}

/// A one-to-one map of IDs, displayed in the format of `/proc/PID/uid_map`. For a process, it leads from the
/// container's IDs to the host's. For a mount, it leads from the stored owners to the visible ones.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct IdMap(Vec<Extent>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Extent {
    from: u32,
    to: u32,
    count: u32,
}

impl IdMap {
    pub(crate) fn range(from: u32, to: u32, count: u32) -> IdMap {
        IdMap(vec![Extent { from, to, count }])
    }

    pub(crate) fn identity() -> IdMap {
        IdMap::range(0, 0, u32::MAX)
    }

    /// Adds an extent, and removes the entries that conflict with it.
    pub(crate) fn with(self, from: u32, to: u32, count: u32) -> IdMap {
        let mut map = self.without(from, count).inverse().without(to, count).inverse();
        map.0.push(Extent { from, to, count });
        map
    }

    /// Maps `from` to `to`. The ID that led to `to` gets the previous target of `from`.
    pub(crate) fn with_exchange(self, from: u32, to: u32) -> IdMap {
        let displaced = self.clone().inverse().get(to);
        let freed = self.get(from);
        let map = self.with(from, to, 1);
        match (displaced, freed) {
            (Some(displaced), Some(freed)) => map.with(displaced, freed, 1),
            _ => map,
        }
    }

    /// Removes the entries for `count` IDs, starting at `first`.
    pub(crate) fn without(self, first: u32, count: u32) -> IdMap {
        let mut kept = Vec::new();
        for extent in self.0 {
            let before = first.saturating_sub(extent.from).min(extent.count);
            let skipped = first.saturating_add(count).saturating_sub(extent.from).min(extent.count);
            kept.push(Extent { count: before, ..extent });
            kept.push(Extent {
                from: extent.from.saturating_add(skipped),
                to: extent.to.saturating_add(skipped),
                count: extent.count - skipped,
            });
        }
        kept.retain(|extent| extent.count > 0);
        IdMap(kept)
    }

    pub(crate) fn get(&self, id: u32) -> Option<u32> {
        let extent = self.0.iter().find(|extent| id >= extent.from && id - extent.from < extent.count)?;
        Some(extent.to + (id - extent.from))
    }

    fn inverse(self) -> IdMap {
        IdMap(
            self.0
                .into_iter()
                .map(|Extent { from, to, count }| Extent { from: to, to: from, count })
                .collect(),
        )
    }
}

impl fmt::Display for IdMap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|Extent { from, to, count }| writeln!(f, "{from} {to} {count}"))
    }
}

/// The maps for users and for groups.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct OwnerMap {
    pub(crate) users: IdMap,
    pub(crate) groups: IdMap,
}

impl From<IdMap> for OwnerMap {
    fn from(map: IdMap) -> OwnerMap {
        OwnerMap { users: map.clone(), groups: map }
    }
}

impl OwnerMap {
    /// See [`IdMap::with_exchange`].
    pub(crate) fn with_exchange(self, from: Owner, to: Owner) -> OwnerMap {
        OwnerMap {
            users: self.users.with_exchange(from.user, to.user),
            groups: self.groups.with_exchange(from.group, to.group),
        }
    }

    pub(crate) fn get(&self, owner: Owner) -> Option<Owner> {
        Some(Owner { user: self.users.get(owner.user)?, group: self.groups.get(owner.group)? })
    }
}

/// The IDs of one container. The user and the group that it starts with are the task's usual ID on the host, so
/// the task's own files need no mapping. All others are in the lent range.
#[derive(Debug)]
pub(crate) struct ContainerIds<'a> {
    pub(crate) first_lent: u32,
    pub(crate) large: &'a LargeIds,
    pub(crate) start: Owner,
    pub(crate) task_user: u32,
}

impl ContainerIds<'_> {
    /// Returns the maps of the container's user namespace.
    pub(crate) fn for_processes(&self) -> OwnerMap {
        let mut map = IdMap::range(0, self.first_lent, SMALL_IDS);
        for (id, position) in self.large.positions() {
            map = map.with(id, self.first_lent + position, 1);
        }
        OwnerMap::from(map).with_exchange(self.start, Owner::both(self.task_user))
    }

    /// Returns the maps for a mount of files whose owners are stored in the range that starts at `first`.
    pub(crate) fn for_files(&self, first: u32) -> OwnerMap {
        let stored =
            |id| first + self.large.position(id).expect("the agent has inserted the container's user");
        let start = Owner { user: stored(self.start.user), group: stored(self.start.group) };
        OwnerMap::from(IdMap::range(first, self.first_lent, RANGE_LEN))
            .with_exchange(start, Owner::both(self.task_user))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exchange_keeps_a_map_one_to_one() {
        for (one, other) in [(5, 9), (9, 5), (5, 6), (5, 5), (0, 7), (3, u32::MAX - 1)] {
            let map = IdMap::identity().with_exchange(one, other);

            assert_eq!((map.get(one), map.get(other), map.get(100)), (Some(other), Some(one), Some(100)));
            assert_eq!(map.0.iter().map(|extent| extent.count).sum::<u32>(), u32::MAX);
        }
    }

    #[test]
    fn stored_owners_reach_the_same_users_with_any_range() {
        let mut large = LargeIds::default();
        let position = large.insert(1_000_700_000).unwrap();

        for (first_lent, user) in [(FIRST_LENT_ID, 0), (FIRST_LENT_ID + RANGE_LEN, 1_000_700_000)] {
            let start = Owner { user, group: 0 };
            let ids = ContainerIds { first_lent, large: &large, start, task_user: 0x7000_0001 };
            for (id, stored) in [(0, 0), (999, 999), (1_000_700_000, position)] {
                let on_host = ids.for_processes().get(Owner::both(id)).unwrap();
                assert_eq!(
                    ids.for_files(VOLUME_OWNER).get(Owner::both(VOLUME_OWNER + stored)),
                    Some(on_host)
                );
                assert!(on_host.user >= FIRST_LENT_ID && on_host.group >= FIRST_LENT_ID);
            }
        }
    }

    #[test]
    fn large_ids_cannot_leave_their_range() {
        let mut large = LargeIds::default();
        assert!(large.insert(u32::MAX.into()).is_err());
        for id in 0..LARGE_IDS_MAX {
            assert_eq!(large.insert((100_000 + id).into()).unwrap(), SMALL_IDS + id);
        }
        assert!(large.insert(200_000).is_err());
    }
}
