//! Graceful shutdown: work in progress finishes, and no new work starts.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal};

use crate::error::Error;

/// How often [`sleep`] checks whether shutdown was requested.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

static REQUESTED: AtomicBool = AtomicBool::new(false);

pub fn is_requested() -> bool {
    REQUESTED.load(Ordering::Relaxed)
}

/// Returns an error if shutdown was requested.
pub(crate) fn check() -> Result<(), Error> {
    if is_requested() { Err(Error::stopped()) } else { Ok(()) }
}

/// Sleeps for `duration`.
///
/// # Errors
/// Returns an error if shutdown was requested.
pub(crate) fn sleep(duration: Duration) -> Result<(), Error> {
    let until = Instant::now() + duration;
    while Instant::now() < until {
        check()?;
        thread::sleep(POLL_INTERVAL.min(until.saturating_duration_since(Instant::now())));
    }
    Ok(())
}

/// Requests shutdown when the parent process exits.
pub fn stop_on_parent_exit() {
    // If the kernel does not support this, the transfer runs to completion.
    let _ = prctl::set_pdeathsig(Signal::SIGTERM);
}

/// Treats SIGTERM and SIGINT as shutdown requests. Call this before spawning any other thread.
///
/// This blocks both signals, and child processes inherit the mask. A shell command may therefore need
/// `kill -KILL` to stop its own background processes.
pub fn install_signal_handler() {
    let mut signals = SigSet::empty();
    signals.add(Signal::SIGTERM);
    signals.add(Signal::SIGINT);
    if signals.thread_block().is_ok() {
        thread::spawn(move || {
            let _ = signals.wait();
            REQUESTED.store(true, Ordering::Relaxed);
        });
    }
}
