//! Benchmarks of the state machine and the planner in this process, without network or Raft.

pub(crate) mod growth;
pub(crate) mod lineage;
pub(crate) mod placement;
pub(crate) mod schedules;
pub(crate) mod state;
pub(crate) mod tenants;
