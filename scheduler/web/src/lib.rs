//! The page, and the API as REST with JSON.
//!
//! ```text
//!   browser, curl ──> listener ──> gateway ──> origins, sessions: may it ask, and as whom?
//!                                     ├──> files (page/), docs, openapi
//!                                     └──> rest, logs, live ──> berth-client ── gRPC ──> the door of a server
//! ```
//! This crate is a client like any other. It never sees the state, and never decides what a role may do.

#![forbid(unsafe_code)]

mod body;
mod response;
mod problem;

mod rest;
mod logs;
mod live;
mod openapi;
mod files;
mod docs;

mod origins;
mod sessions;
mod entrance;
mod connections;
mod gateway;

mod config;
mod listener;

pub use config::{CertificateFiles, Config, Error};
pub use entrance::Entrance;
pub use listener::{Listener, Page};
