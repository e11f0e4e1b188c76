//! Tests of the state machine: one for each rule, and random commands against the invariants.

mod control;
mod jobs;
mod lineage;
mod nodes;
mod notification;
mod random;
mod restore;
mod retention;
mod run;
mod tokens;
mod trigger;
