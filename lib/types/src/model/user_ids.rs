//! The user ids of runs.

use crate::encoding::canonical::canonical;
use crate::id::TenantHandle;

/// The range from which each run gets a user id of its own. Its tasks have it on every node, and so do the run's files.
/// The same number is the id of their group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UserIds {
    pub first: u32,
    pub count: u32,
}

canonical!(UserIds { 1: first, 2: count });

impl UserIds {
    /// What holds until an operator has set another range. No usual tool gives these ids to people, services or
    /// containers.
    pub const DEFAULT: UserIds = UserIds { first: 0x7000_0000, count: 0x0E00_0000 };
    /// The smallest range. Every run that has its details needs an id, and a cluster has room for fewer runs than this.
    pub const COUNT_MIN: u32 = 10_000_000;
    /// Smaller numbers belong to the system and to the first people on a machine.
    pub const FIRST_MIN: u32 = 10_000;
    /// The numbers above have a meaning of their own.
    const END_MAX: u32 = u32::MAX - 1;

    /// The first user of tenants, behind those of runs. Files that tasks leave on their node belong to it on the disk.
    const TENANTS: u32 = 0x7E00_0000;

    /// The user of a tenant. Nothing runs as this user.
    pub fn of_tenant(tenant: TenantHandle) -> u32 {
        Self::TENANTS | tenant.0 & 0x01FF_FFFF
    }

    /// Whether runs can have these ids.
    pub fn is_usable(self) -> bool {
        let end = self.first.checked_add(self.count);
        self.first >= Self::FIRST_MIN
            && self.count >= Self::COUNT_MIN
            && end.is_some_and(|end| end <= Self::END_MAX)
            && (self.first > Self::TENANTS | 0x01FF_FFFF || end.is_some_and(|end| end <= Self::TENANTS))
    }
}
