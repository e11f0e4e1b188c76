//! The fuzz targets that need no process of their own. Those for the API and the agent protocol are in
//! `scheduler/tests/server`, and the one for transfers of archives is in `executors/transfer/tests`.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod apply;
mod logs;
mod parsers;
mod specs;
