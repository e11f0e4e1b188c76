//! Graceful shutdown: work in progress finishes, and no new work starts.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal};

use crate::error::Error;

/// How often it is looked whether it is to stop.
const LOOK_EVERY: Duration = Duration::from_millis(200);

static ASKED: AtomicBool = AtomicBool::new(false);

pub fn is_asked() -> bool {
    ASKED.load(Ordering::Relaxed)
}

/// Waits for this long.
///
/// # Errors
/// It is asked to stop.
pub(crate) fn pause(span: Duration) -> Result<(), Error> {
    let until = Instant::now() + span;
    while Instant::now() < until {
        if is_asked() {
            return Err(Error::stopped());
        }
        thread::sleep(LOOK_EVERY.min(until.saturating_duration_since(Instant::now())));
    }
    Ok(())
}

/// Makes the end of the parent a request to stop.
pub fn end_with_parent() {
    // Where the kernel does not know that, the copy goes on to its end.
    let _ = prctl::set_pdeathsig(Signal::SIGTERM);
}

/// Takes SIGTERM and SIGINT for a request to stop. To be called before any other thread begins.
pub fn listen() {
    let mut signals = SigSet::empty();
    signals.add(Signal::SIGTERM);
    signals.add(Signal::SIGINT);
    if signals.thread_block().is_ok() {
        thread::spawn(move || {
            let _ = signals.wait();
            ASKED.store(true, Ordering::Relaxed);
        });
    }
}
