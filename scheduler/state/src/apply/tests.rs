//! State machine tests: unit tests for each rule, and property tests that check the invariants under random
//! commands.

mod blobs;
mod cascades;
mod clock;
mod control;
mod jobs;
mod lineage;
mod nodes;
mod notification;
mod random;
mod restore;
mod retention;
mod run;
mod services;
mod shares;
mod templates;
mod tokens;
mod trigger;
