//! What the tests of all crates share: asking for a host's capabilities, reporting skips, reserving ports, and checks
//! of port forwarding.
//!
//! libtest cannot mark a running test as skipped. A test that lacks a prerequisite therefore calls one of the `require`
//! functions or [`skip`], and returns. `cargo xtask test` finds the message in the test's output, counts the test as
//! skipped, and fails if `BERTH_TEST_NO_SKIPS` is set.

mod capabilities;
pub mod forwarding;
mod ports;

use std::env;
use std::fmt::Display;
use std::path::PathBuf;

pub use capabilities::{Capability, is_root_without_sandboxes};
pub use ports::free_port;

/// Precedes the reason in the output of a test that skips itself.
pub const SKIP_MARKER: &str = "SKIPPED: ";

/// Reports that the current test, or a part of it, does not run.
pub fn skip(reason: impl Display) {
    eprintln!("{SKIP_MARKER}{reason}");
}

/// Returns `is_available`. If that is false, reports that the current test is skipped because it needs `what`.
#[must_use]
pub fn require(is_available: bool, what: &str) -> bool {
    if !is_available {
        skip(format_args!("needs {what}"));
    }
    is_available
}

/// Returns an environment variable that `cargo xtask setup` prints, and reports a skip if it is not set.
#[must_use]
pub fn require_variable(name: &str) -> Option<PathBuf> {
    let value = env::var_os(name);
    if value.is_none() {
        skip(format_args!("needs {name}, which `cargo xtask setup SUITE` prints"));
    }
    value.map(PathBuf::from)
}
