//! Task placement: fair sharing between tenants and best fit among nodes (`docs/design/placement.md`).
//!
//! ```text
//!   State ──> Planner: demand (pending) ─┐                  ┌─> placement pass ──> Place    after every change
//!                      hosts (capacity) ─┴─> ClusterModel ──┤
//!                                                           └─> preemption pass ─> Reserve  twice a second
//! ```
//! The placement pass allocates free capacity, and backfills around the tasks that do not fit. The preemption pass
//! records those tasks' reservations, and preempts attempts for tenants with a guarantee. Both simulate their decisions
//! on a cluster model and serve tenants in the same order.
//!
//! A tenant's tasks that are eligible for the same nodes form a group. If the first task of a group does not
//! fit, the rest are skipped at no cost.

mod backfill;
mod cluster_model;
mod fair_share;
mod pass;
mod planner;
mod preemption;
#[cfg(test)]
mod tests;

pub(crate) use backfill::Withholding;
pub use fair_share::tenants_ahead;
pub use planner::Planner;
