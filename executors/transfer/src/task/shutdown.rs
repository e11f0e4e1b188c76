//! Graceful shutdown: work in progress finishes, and no new work starts.

use std::io;
use std::process::{Child, Command};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::prctl;
use nix::sys::signal::{SigSet, SigmaskHow, Signal};
use tokio::signal::unix::{SignalKind, signal};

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
/// One thread receives the signals. All others block them, so that their system calls are not interrupted.
///
/// # Errors
/// Returns an error if the process cannot create a thread or a file descriptor.
pub fn install_signal_handler() -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let (mut terminate, mut interrupt) = {
        let _entered = runtime.enter();
        (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?)
    };

    // The new thread inherits this thread's mask, in which the parent process may have blocked the signals.
    stop_signals().thread_unblock()?;
    thread::Builder::new().spawn(move || {
        runtime.block_on(async {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
        });
        REQUESTED.store(true, Ordering::Relaxed);
    })?;
    Ok(stop_signals().thread_block()?)
}

/// Starts a process that can receive SIGTERM and SIGINT. It would otherwise inherit this thread's signal mask,
/// and a script could not stop its own background processes with `kill`.
pub(crate) fn spawn_with_signals(command: &mut Command) -> io::Result<Child> {
    let previous = stop_signals().thread_swap_mask(SigmaskHow::SIG_UNBLOCK)?;
    let child = command.spawn();
    previous.thread_set_mask()?;
    child
}

fn stop_signals() -> SigSet {
    Signal::SIGTERM | Signal::SIGINT
}
