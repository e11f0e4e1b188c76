//! Room that is kept for waiting tasks, and the attempts that were stopped to make it.

use crate::encoding::canonical::canonical;
use crate::id::{NodeHandle, RunId, TenantHandle};
use crate::time::Timestamp;

/// Room that is kept for tasks of one step. It counts as used by their tenant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reservation {
    pub kind: ReservationKind,
    /// One node for each task. Empty if the tasks wait for a limit, and only a part of that limit is kept.
    pub nodes: Vec<NodeHandle>,
    pub since: Timestamp,
    /// The room is free at this instant or before. `None` if an attempt in it has no `timeout`.
    pub free_at: Option<Timestamp>,
}

canonical!(Reservation { 1: kind, 2: nodes, 3: since, 4: free_at });

impl Reservation {
    /// For how many tasks it is, if `together` tasks of its step are placed at once.
    pub fn tasks(&self, together: u32) -> u32 {
        u32::try_from(self.nodes.len()).unwrap_or(u32::MAX).max(together)
    }
}

/// How the room becomes free. Placement serves reservations in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReservationKind {
    /// The attempts in it were told to stop.
    Preempts,
    /// The attempts in it end by themselves. A tenant has at most one such reservation.
    Waits,
}

canonical!(enum ReservationKind { 1: Preempts, 2: Waits });

/// For whom an attempt was stopped, and why.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Preemption {
    pub for_tenant: TenantHandle,
    pub for_run: RunId,
    pub cause: PreemptionCause,
    pub at: Timestamp,
}

canonical!(Preemption { 1: for_tenant, 2: for_run, 3: cause, 4: at });

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PreemptionCause {
    /// The other tenant takes back a part of its guarantee.
    Reclaim,
    /// Both tenants borrow, and the other one borrows less.
    FairShare,
}

canonical!(enum PreemptionCause { 1: Reclaim, 2: FairShare });

impl PreemptionCause {
    pub fn words(self) -> &'static str {
        match self {
            PreemptionCause::Reclaim => "reclaim",
            PreemptionCause::FairShare => "fair share",
        }
    }
}
