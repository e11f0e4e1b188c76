//! Berth's scheduling decisions, as pure functions of the state.
//!
//! ```text
//!   State ──> placement ──> Place and Reserve commands
//!         ──> scaling   ──> Scale commands
//!         ──> replicas  ──> DecideServices commands
//!         ──> due       ──> Fire, SetIntervals and StartControlTasks commands
//!         ──> health    ──> RecordStalls commands, a slice of the jobs at a time (`health_checks`)
//!         ──> resume    ──> Adopt commands, and their predicted outcome
//!         ──> backfill  ──> the dates of a Backfill command
//!         ──> dry_run   ──> the predicted outcome of a submission
//!         ──> explain   ──> why a task is pending
//! ```
//!
//! The planner never changes the replicated state. The leader proposes its commands, and `berth-state` validates each one
//! again when it is applied. Like the state machine, it does no I/O, reads no clock and never iterates in hash order.

pub mod backfill;
pub mod dry_run;
pub mod due;
pub mod explain;
pub mod health;
pub mod health_checks;
mod occupants;
pub mod placement;
pub mod replicas;
pub mod resume;
pub mod scaling;
#[cfg(test)]
mod test_services;
pub mod testing;
#[cfg(test)]
mod tests;
