//! Integration tests of real in-process servers with on-disk logs. They share one binary, because each test
//! binary links the entire server. `requests`, `secure_cluster` and `servers` are the harness.
#![allow(clippy::disallowed_methods, reason = "a test may take an I/O error for a missing file")]
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod requests;
mod secure_cluster;
mod servers;

mod authentication;
mod disk_full;
mod erasure;
mod grpc_certificate;
mod identities;
mod key_rotation;
mod leader_proxy;
mod one_server;
mod operations;
mod poison;
mod task_tokens;
mod three_servers;
