//! Finds attempts again after a restart of the agent.
//!
//! | on disk and in the kernel | answer |
//! |---|---|
//! | no `order.rec`, of this boot | never begun, which is no fault |
//! | no `order.rec`, of another boot | no trace |
//! | `exit.rec` | ended as recorded, unless it tells of a leftover and the lock is held |
//! | order or `run.rec`, or if both are torn the agent's journal, of another boot | node_lost |
//! | lock held, `run.rec` | running; watched from here on |
//! | lock held, no `run.rec` yet | waited for; then running, watched closely |
//! | lock free, `run.rec` | its group is killed: failed(signal 9), because a task dies with its shim |
//! | lock free, no `run.rec` | never begun, which is no fault |
//!
//! While something of an attempt that is over is still in its group, the answer is that it runs.

use std::fs::{File, TryLockError};
use std::io;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use berth_shim::clock;
use berth_shim::process::Pidfd;
use berth_shim::record::{ExitRecord, Fault, LaunchSpec, ORDER_FILE, RUN_FILE, RunRecord};
use berth_shim::supervisor::control::Client;
use berth_types::time::Timestamp;

use super::request::{Request, WatcherHandle};
use super::straggler::Straggler;
use super::{Machine, lost};
use crate::executor::{End, Found, Launch, exit};

/// How long the recovery waits for shims that are just starting, all together.
const PATIENCE: Duration = Duration::from_secs(1);
/// How often those shims are checked.
const LOOK_EVERY: Duration = Duration::from_millis(2);

/// What a check shows of an attempt.
#[derive(Debug)]
pub(super) enum ShimState {
    /// It has no order.
    Nothing,
    /// Its shim lives and the task runs.
    Running { shim: Pidfd, started: Timestamp },
    /// Its shim lives, and nothing else is known yet.
    Unheard,
    /// It is over, and its end is recorded.
    Recorded(Box<ExitRecord>),
    /// Its shim was gone at the check. It may have recorded the end since.
    Gone,
}

/// Checks one attempt's directory.
pub(super) fn look(dir: &Path) -> ShimState {
    if let Some(record) = exit::record(dir) {
        // Without control groups, the shim stays with what it cannot kill.
        let stays = record.leftover && shim_lives(dir).unwrap_or(false);
        return if stays { ShimState::Unheard } else { ShimState::Recorded(Box::new(record)) };
    }
    match shim_lives(dir) {
        Ok(true) => {}
        Ok(false) => return ShimState::Gone,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return ShimState::Nothing,
        Err(error) => {
            tracing::error!(dir = %dir.display(), %error, "an order cannot be opened");
            return ShimState::Unheard;
        }
    }
    let Some(run) = lost::read::<RunRecord>(dir, RUN_FILE) else { return ShimState::Unheard };
    match run.shim.open() {
        Ok(shim) => ShimState::Running { shim, started: Timestamp(run.started_ms) },
        // The shim ended between the two checks. The next check will show that.
        Err(_) => ShimState::Unheard,
    }
}

/// Returns true when the shim holds its lock.
fn shim_lives(dir: &Path) -> io::Result<bool> {
    let order = File::open(dir.join(ORDER_FILE))?;
    match order.try_lock() {
        Ok(()) => Ok(false),
        Err(TryLockError::WouldBlock) => Ok(true),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// Checks all attempts that the agent's journal knows, and hands those that run to the watcher.
pub(super) fn recover(machine: &Machine, watcher: &WatcherHandle, known: Vec<Launch>) -> Vec<Found> {
    if let Some(networks) = &machine.isolation.networks {
        let network = |launch: &Launch| {
            let order = lost::read::<LaunchSpec>(&launch.dir, ORDER_FILE)?;
            let sandbox = order.sandbox?;
            Some((launch.name.clone(), (sandbox.network?, sandbox.user?)))
        };
        networks.recover(known.iter().filter_map(network).collect());
    }
    let deadline = Instant::now() + PATIENCE;
    let mut found = Vec::with_capacity(known.len());
    let mut waiting = known;
    loop {
        waiting.retain(|launch| match recover_one(machine, watcher, launch) {
            Some(answer) => {
                found.extend(answer);
                false
            }
            None => true,
        });
        if waiting.is_empty() || Instant::now() >= deadline {
            break;
        }
        thread::sleep(LOOK_EVERY);
    }
    for launch in waiting {
        let Launch { attempt, name, dir, .. } = launch;
        watcher.send(Request::AdoptUnheard { attempt, name, dir });
        found.push(Found::Running { attempt, started: Timestamp(clock::wall_ms()), ports: Vec::new() });
    }
    found
}

/// Returns the answer for one attempt, which may be that it left no trace; `None` to check again.
fn recover_one(machine: &Machine, watcher: &WatcherHandle, launch: &Launch) -> Option<Option<Found>> {
    let attempt = launch.attempt;
    let dir = &launch.dir;
    let end = match look(dir) {
        ShimState::Nothing if launch.boot_id == machine.boot_id => exit::never_begun(),
        // The power may have failed before the order reached the disk.
        ShimState::Nothing => return Some(None),
        ShimState::Unheard => return None,
        ShimState::Running { shim, started } => {
            let (name, dir) = (launch.name.clone(), dir.clone());
            watcher.send(Request::Adopt { attempt, name, dir, started, shim });
            return Some(Some(Found::Running { attempt, started, ports: Vec::new() }));
        }
        ShimState::Recorded(record) => exit::end(dir, *record),
        ShimState::Gone => match exit::recorded(dir) {
            Some(end) => end,
            // Pids and control groups of another boot mean nothing.
            None if lost::boot_of(dir).as_ref().unwrap_or(&launch.boot_id) != &machine.boot_id => {
                lost::of_earlier_boot(dir)
            }
            None => lost::lost(dir, &machine.boot_id, None, None, Fault::Restart),
        },
    };
    Some(Some(over(machine, watcher, launch, end)))
}

/// Returns the answer for an attempt that is over. While something of it is there, the answer is that it
/// runs.
fn over(machine: &Machine, watcher: &WatcherHandle, launch: &Launch, end: End) -> Found {
    let (attempt, name) = (launch.attempt, launch.name.clone());
    let groups = machine.cgroups().map(|cgroups| cgroups.groups(&name));
    if groups.is_some_and(|groups| groups.populated().unwrap_or(true)) {
        let started = end.started.unwrap_or(end.finished);
        watcher.send(Request::Straggle(Box::new(Straggler::new(attempt, name, Some(started), end))));
        return Found::Running { attempt, started, ports: Vec::new() };
    }
    watcher.send(Request::Remove { name });
    Found::Ended { attempt, end }
}

/// Returns a handle on the shim of an attempt that has reported nothing. Finds the shim by `run.rec`, or by
/// its socket if that file could not be written; `None` while there is neither.
pub(super) fn shim_of(dir: &Path) -> Option<Pidfd> {
    if let Some(run) = lost::read::<RunRecord>(dir, RUN_FILE) {
        return run.shim.open().ok();
    }
    let shim = Client::connect(dir).and_then(|client| client.shim()).ok()?;
    // The pid was the shim's when it began to listen. The shim lives now, so the pid was still its own when
    // the handle was opened.
    shim_lives(dir).is_ok_and(|lives| lives).then_some(shim)
}
