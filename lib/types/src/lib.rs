//! The model and the state machine of Berth, as a pure library.
//!
//! ```text
//!   Command + entry ──> apply ──> Reply + Events
//!                        │
//!        due, placement ─┴─ State (tables + derived index)
//! ```
//!
//! `core` takes `(state, command, time)` and gives `(state, reply, events)`. `due` and `placement` find what
//! the leader should propose next. The crate does no I/O, asks no clock, draws no random numbers and never
//! iterates in hash order, so every member computes the same.

pub mod canonical;
pub mod stored;
pub mod level;
pub mod code;
pub mod hash;
pub mod id;
pub mod name;
pub mod time;
pub mod upload;
pub mod window;

pub mod resources;
pub mod template;

pub mod job_spec;
pub mod reason;

pub mod table;

pub mod model;
pub mod transition;

pub mod command;
pub mod event;
pub mod reply;

pub mod state;

pub mod due;
pub mod explain;
pub mod inbox;
pub mod lineage;
pub mod metering;
pub mod orders;
pub mod placement;
pub mod quota;

pub mod planted;

pub mod apply;
pub mod forecast;
pub mod dry_run;
pub mod scaling;
pub mod invariants;

#[cfg(any(test, feature = "fixtures"))]
pub mod fixtures;
