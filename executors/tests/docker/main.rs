//! Tests of the Docker executor: the executor contract, container escapes, and faults. All but `unresponsive` need a real engine.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "measurements and skips are printed")]

#[path = "../support/attack_scripts.rs"]
mod attack_scripts;
#[path = "../support/silent_engine.rs"]
mod silent_engine;

mod attacks;
mod contract;
mod faults;
mod fixture;
mod unresponsive;
