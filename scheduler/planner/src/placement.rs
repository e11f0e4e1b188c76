//! Chooses nodes for waiting tasks: fair between tenants, best fit among nodes (`docs/adr/0039`, `0040`).
//!
//! ```text
//!   State ──> Planner: demand (what waits) ─┐           ┌─> pass ───> Place     after every change
//!                      hosts (what is free) ┴─> Board ──┤
//!                                                       └─> review ─> Reserve   every second
//! ```
//! A pass gives out room that is free. A review makes room: it preempts for tenants with a guarantee, and keeps a
//! node for a task that smaller ones have overtaken. Both try their decisions on a board, and serve tenants in the
//! same turns.
//!
//! Tasks of a tenant that can go to the same nodes are one group. If the first one finds no node, the others cost nothing.

mod cluster_model;
mod fair_share;
mod pass;
mod planner;
mod preemption;
#[cfg(test)]
mod tests;

pub use fair_share::order_of_tenants;
pub use planner::Planner;
