//! The log store of a server: what tasks wrote, what happened, and who did what.
//!
//! ```text
//!   pieces ──> chunk ──> pack of a shelf ──> catalog ──> stream       (the log of one attempt)
//!                             │                 └──────> search <── query
//!                             └──> berth-search ── tally ──┘
//! ```
//! The packs are the only truth. The index of `berth-search` makes a search fast, and a search reads the chunks that the
//! index does not have. This crate never knows the state of the cluster, a network, or who may see what.

#![forbid(unsafe_code)]

pub mod chunk;
pub mod pack;
pub mod catalog;
pub mod disk;
pub mod limits;
pub mod store;
pub mod stream;

pub mod text;
pub mod level;
pub mod tally;
pub mod line;
pub mod query;
pub mod index;
pub mod search;
