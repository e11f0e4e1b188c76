//! Tests of containers, on the engine and in the `sandbox`:
//! the executor contract, container escapes and fault injection. All but
//! `unresponsive` need a real engine.
#![allow(clippy::disallowed_methods, reason = "a test may take an I/O error for a missing file")]
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "measurements and skips are printed")]

#[path = "../support/attack_scripts.rs"]
mod attack_scripts;
#[path = "../support/hung_engine.rs"]
mod hung_engine;

mod attacks;
mod contract;
mod engine_proxy;
mod faults;
mod fixture;
mod images;
mod sandbox;
mod unresponsive;
