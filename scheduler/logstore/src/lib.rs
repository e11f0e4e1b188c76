//! A server's log store, which holds task output, cluster events and audit events.
//!
//! ```text
//!   fragments ──> chunk ──> segment ──> catalog ──> stream       (the log of one attempt)
//!                              │           └──────> search <── query
//!                              └──> berth-search ─────┘
//! ```
//! Segments are the source of truth. The `berth-search` index only speeds up searches, which scan any chunks
//! that it has not indexed yet. Cluster state, networking and authorization are outside this crate.

#![forbid(unsafe_code)]

pub mod chunk;
pub mod segment;
pub mod catalog;
pub mod disk;
pub mod limits;
pub mod store;
pub mod stream;
pub mod attempts;

pub mod text;
pub mod level;
pub mod results;
pub mod line;
pub mod query;
pub mod index;
pub mod search;
