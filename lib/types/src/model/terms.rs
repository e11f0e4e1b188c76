//! What a tenant is promised, and what bounds it beside its limit.

use crate::encoding::canonical::canonical;
use crate::resources::NamedResources;

/// The terms of a tenant. Each one holds for the tenant together with all tenants below it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Terms {
    /// What the tenant gets whenever it asks. Others borrow what it does not use.
    pub guarantee: NamedResources,
    /// The most that it may use above its guarantee, for each resource named here.
    pub borrowing_limit: NamedResources,
    /// The most of its guarantee that others may use, for each resource named here.
    pub lending_limit: NamedResources,
    /// The most attempts that may be live.
    pub running_max: Option<u32>,
    /// A request for a run is refused if more tasks than this would wait for a node.
    pub queued_max: Option<u32>,
    pub submissions_per_second: Option<u32>,
    /// The part of the weight after the decimal point, from 0 to 999.
    pub weight_thousandths: u32,
}

canonical!(Terms {
    1: guarantee,
    2: borrowing_limit,
    3: lending_limit,
    4: running_max,
    5: queued_max,
    6: submissions_per_second,
    7: weight_thousandths,
});
