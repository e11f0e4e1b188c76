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

mod node_set;
mod room;
mod hosts;
mod demand;
mod share;
mod spread;
mod board;
mod line;
mod turns;
mod pass;
mod occupant;
mod victims;
mod lapses;
mod waiting;
mod review;
mod planner;
#[cfg(test)]
mod tests;

pub use planner::Planner;
pub use turns::order_of_tenants;
