//! What a tenant has used on one day.

use std::collections::BTreeMap;

use crate::encoding::canonical::canonical;
use crate::id::ResourceHandle;

/// Sums over the full seconds of one day in UTC, for a tenant together with all tenants below it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TenantDay {
    /// Amounts times seconds.
    pub used: BTreeMap<ResourceHandle, u128>,
    /// The part of `used` above the guarantee.
    pub borrowed: BTreeMap<ResourceHandle, u128>,
    /// The seconds in which the tenant was owed room: a task waited although the guarantee covered it.
    pub owed_s: u64,
    /// The most such seconds in a row.
    pub longest_owed_s: u64,
    /// The start and the end of the latest row, in seconds since 1970.
    pub last_owed: (u64, u64),
    /// How many attempts were stopped for other tenants.
    pub preempted: u64,
}

canonical!(TenantDay { 1: used, 2: borrowed, 3: owed_s, 4: longest_owed_s, 5: last_owed, 6: preempted });

/// For how many days the records are kept, today included.
pub const DAYS_KEPT: u64 = 35;
