//! Benchmarks of one I/O-bound component each: the service proxy, the Raft log, transfers and log search.

pub(crate) mod proxy;
pub(crate) mod raft_log;
pub(crate) mod search;
pub(crate) mod transfers;
