//! Makes every panic abort the process, whatever the build profile.
//!
//! Release builds have `panic = "abort"`. Other builds unwind, and would lose only the thread or task that panicked, so a
//! test could pass where production crashes.

use std::{panic, process};

/// Installs a panic hook that prints the usual message and then aborts, before any destructor runs.
///
/// Call this only in a process that is a daemon. In a test binary, one failed assertion would end all of its tests.
pub fn abort_on_panic() {
    let print_message = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        print_message(info);
        process::abort();
    }));
}
