//! Integration tests of real servers that run in this process, with their logs on disk. They form one executable,
//! because each executable links the whole server. `requests` and `servers` are the harness.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod requests;
mod servers;

mod disk_full;
mod one_server;
mod three_servers;
