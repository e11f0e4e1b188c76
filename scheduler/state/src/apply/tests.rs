//! Tests of the state machine: one for each rule, and random commands against the invariants.

mod faults;
mod jobs;
mod backfill;
mod compact;
mod control;
mod deadline;
mod follow;
mod inbox;
mod lineage;
mod line;
mod nodes;
mod random;
mod restore;
mod retries;
mod retention;
mod schedules;
mod silence;
mod tell;
mod tokens;
mod triggers;
