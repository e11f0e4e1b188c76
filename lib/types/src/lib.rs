//! Data types shared by Berth's server, agent, CLI and SDK.
//!
//! ```text
//!   job_spec ──> command ──> model ──> assignment
//!   (submitted)  (logged)    (stored)  (sent to an agent)
//! ```
//!
//! [`encoding`] defines the binary format and the hash of these types. The state machine that applies commands is
//! in `berth-state`. This crate does no I/O, reads no clock and never iterates in hash order; `clippy.toml` enforces that.

pub mod encoding;

pub mod blob;
pub mod code;
pub mod id;
pub mod image_reference;
pub mod kv;
pub mod name;
pub mod reason;
pub mod resources;
pub mod time;

pub mod job_spec;
pub mod command;
pub mod model;
pub mod assignment;

pub mod fixtures;
pub mod injected_bugs;
