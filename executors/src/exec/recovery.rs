//! Recovers `exec` attempts after an agent restart.
//!
//! Tasks survive a restart because each is supervised by a separate process, its *shim*. For every attempt in
//! its journal, the new agent works out what has happened from three files in the attempt's directory:
//!
//! - `order.rec`, the launch spec, is written before the shim gets the attempt. The shim holds a file lock on
//!   it until the attempt has finished, so the lock shows whether a shim is still in charge.
//! - `run.rec` identifies the shim of a task that has started.
//! - `exit.rec` holds the result.
//!
//! | state on disk and in the kernel | outcome |
//! |---|---|
//! | no `order.rec`, this boot | never started; not counted as a failure |
//! | no `order.rec`, earlier boot | unknown |
//! | `exit.rec` | finished as recorded, unless it reports leftover processes and the lock is held |
//! | earlier boot, per `order.rec`, `run.rec` or (if both are torn) the journal | node_lost |
//! | lock held, `run.rec` | running; handed to the watcher |
//! | lock held, no `run.rec` yet | awaited briefly; then running, and polled |
//! | lock free, `run.rec` | cgroup is killed; failed(signal 9), because a task dies with its shim |
//! | lock free, no `run.rec` | never started; not counted as a failure |
//! | a file is unreadable | running, and polled; the agent exits if it cannot learn which slot the attempt holds |
//!
//! An attempt runs in a *slot*, a set of cgroups and a network that later attempts may reuse. A finished
//! attempt is reported as running until no process is left in its slot, unless another attempt has taken the
//! slot over.

use std::fs::{File, TryLockError};
use std::io;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use berth_shim::control::Client;
use berth_shim::process::Pidfd;
use berth_shim::record::{
    self, ExitRecord, FailureSource, LAUNCH_SPEC_FILE, LaunchSpec, RUN_FILE, Record, RunRecord,
};
use berth_shim::{clock, fault};
use berth_types::time::Timestamp;

use super::request::{Request, WatcherHandle};
use super::slots::HeldSlot;
use super::straggler::Straggler;
use super::{Host, endpoint, lost};
use crate::executor::{AttemptResult, Launch, Recovered, exit};

/// Total time that recovery waits for shims that are still starting.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval for polling shims that are still starting.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The observed state of an attempt's shim.
#[derive(Debug)]
pub(super) enum ShimState {
    /// There is no launch spec.
    NotLaunched,
    /// The shim is alive and the task is running.
    Running { shim: Pidfd, started: Timestamp },
    /// The shim is alive, but nothing else is known yet.
    Unknown,
    /// The attempt has finished and its result is recorded.
    Recorded(Box<ExitRecord>),
    /// The shim has exited. It may have written the exit record just after that record was found to be
    /// missing.
    Gone,
}

/// Determines the shim's state from an attempt's directory.
pub(super) fn shim_state(dir: &Path) -> io::Result<ShimState> {
    let record = match exit::record(dir) {
        Ok(record) => record,
        // Whoever reads the result deals with the error.
        Err(_) if is_shim_alive(dir)? != Some(true) => return Ok(ShimState::Gone),
        Err(error) => return Err(error),
    };
    if let Some(record) = record {
        // Without cgroups, the shim stays alive as long as unkillable processes remain.
        let has_leftovers = record.has_survivors && is_shim_alive(dir)? == Some(true);
        return Ok(if has_leftovers { ShimState::Unknown } else { ShimState::Recorded(Box::new(record)) });
    }

    match is_shim_alive(dir)? {
        Some(true) => {}
        Some(false) => return Ok(ShimState::Gone),
        None => return Ok(ShimState::NotLaunched),
    }

    let Some(run) = RunRecord::find(&dir.join(RUN_FILE))? else { return Ok(ShimState::Unknown) };
    Ok(match berth_durable::if_exists(run.shim.open())? {
        Some(shim) => ShimState::Running { shim, started: Timestamp(run.started_ms) },
        // The shim exited between the two checks. The next poll will see that.
        None => ShimState::Unknown,
    })
}

/// Returns whether the shim holds its lock, or `None` if there is no launch spec.
fn is_shim_alive(dir: &Path) -> io::Result<Option<bool>> {
    let Some(spec) = berth_durable::if_exists(File::open(dir.join(LAUNCH_SPEC_FILE)))? else {
        return Ok(None);
    };
    match spec.try_lock() {
        Ok(()) => Ok(Some(false)),
        Err(TryLockError::WouldBlock) => Ok(Some(true)),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// Recovers all attempts in the agent's journal and hands the running ones to the watcher.
pub(super) fn recover(
    host: &Host,
    watcher: &WatcherHandle,
    known: Vec<Launch>,
) -> io::Result<Vec<Recovered>> {
    reclaim_resources(host, &known)?;

    let deadline = Instant::now() + STARTUP_TIMEOUT;
    let mut found = Vec::with_capacity(known.len());
    let mut waiting = known;
    loop {
        for launch in std::mem::take(&mut waiting) {
            // The watcher can go on to read the files of an attempt, unless the host has rebooted since its start.
            let recovery = if launch.boot_id == host.boot_id {
                recover_one(host, watcher, &launch).unwrap_or(Recovery::Pending)
            } else {
                recover_from_earlier_boot(host, watcher, &launch)?
            };
            match recovery {
                Recovery::Found(recovered) => found.push(recovered),
                Recovery::NoRecord => {}
                Recovery::Pending => waiting.push(launch),
            }
        }

        if waiting.is_empty() || Instant::now() >= deadline {
            break;
        }
        thread::sleep(POLL_INTERVAL);
    }

    // These shims may be alive, but their state is still unknown at the deadline. Report their attempts as
    // running, and let the watcher poll their directories.
    for launch in waiting {
        let Launch { attempt, name, dir, .. } = launch;
        watcher.send(Request::AdoptUnknown { attempt, name, dir });
        found.push(Recovered::Running {
            attempt,
            started: Timestamp(clock::wall_ms()),
            ports: host.published_ports(attempt),
        });
    }
    Ok(found)
}

/// Restores which network and slot each attempt holds.
///
/// Slots are reused, so several launch specs can name the same one. Attempts that may still have processes
/// therefore claim theirs first.
fn reclaim_resources(host: &Host, known: &[Launch]) -> io::Result<()> {
    let read_spec = |launch: &Launch| fault::retry(|| LaunchSpec::find(&launch.dir.join(LAUNCH_SPEC_FILE)));

    let mut running = Vec::new();
    for launch in known.iter().filter(|launch| launch.boot_id == host.boot_id) {
        if fault::retry(|| may_have_processes(&launch.dir))?
            && let Some(spec) = read_spec(launch)?
        {
            running.push((launch, spec));
        }
    }

    endpoint::recover(host, &running);
    for (launch, spec) in &running {
        host.add_container(spec, None);
        host.slots.hold(&launch.name, HeldSlot::of(spec));
    }

    // Give each remaining slot to one of the finished attempts that used it, so that it is cleaned up exactly once.
    let mut taken = host.slots.names();
    for launch in known.iter().filter(|launch| host.slots.held_by(&launch.name).is_none()) {
        // These attempts have no processes, so an unsupported spec need not keep the agent from starting.
        let spec = match read_spec(launch) {
            Err(error) if record::is_unsupported(&error) => {
                tracing::warn!(attempt = launch.name, %error, "cannot tell which slot the attempt has used");
                None
            }
            spec => spec?,
        };
        let slot = spec.as_ref().map_or_else(|| HeldSlot::named(&launch.name), HeldSlot::of);
        if taken.insert(slot.name.clone()) {
            host.slots.hold(&launch.name, slot);
        }
    }
    Ok(())
}

fn may_have_processes(dir: &Path) -> io::Result<bool> {
    match exit::record(dir) {
        Ok(record) => Ok(record.is_none_or(|record| record.has_survivors)),
        // A task does not outlive its shim's lock.
        Err(_) => Ok(is_shim_alive(dir)? == Some(true)),
    }
}

/// The result of one try to recover an attempt.
enum Recovery<T> {
    Found(T),
    /// Nothing on disk tells what happened, so the attempt is left out of the results.
    NoRecord,
    /// The attempt must be polled again.
    Pending,
}

/// Recovers an attempt that cannot have processes. If this release cannot read its records, it fails with that cause.
fn recover_from_earlier_boot(
    host: &Host,
    watcher: &WatcherHandle,
    launch: &Launch,
) -> io::Result<Recovery<Recovered>> {
    match fault::retry(|| recover_one(host, watcher, launch)) {
        Err(error) if record::is_unsupported(&error) => {
            Ok(Recovery::Found(finished(host, watcher, launch, exit::unreadable(&error, None))))
        }
        recovery => recovery,
    }
}

fn recover_one(host: &Host, watcher: &WatcherHandle, launch: &Launch) -> io::Result<Recovery<Recovered>> {
    let attempt = launch.attempt;
    let dir = &launch.dir;
    let end = match shim_state(dir)? {
        ShimState::NotLaunched if launch.boot_id == host.boot_id => exit::never_launched(),
        // The outcome is unknown, because a power loss may have discarded the launch spec.
        ShimState::NotLaunched => {
            host.end_slot(&launch.name);
            return Ok(Recovery::NoRecord);
        }
        ShimState::Unknown => return Ok(Recovery::Pending),
        ShimState::Running { shim, started } => {
            let name = launch.name.clone();
            let dir = dir.clone();
            watcher.send(Request::Adopt { attempt, name, dir, started, shim });
            let ports = host.published_ports(attempt);
            return Ok(Recovery::Found(Recovered::Running { attempt, started, ports }));
        }
        // The watcher does not take over an attempt of an earlier boot, and its output must not fail the recovery.
        ShimState::Recorded(record) if launch.boot_id != host.boot_id => exit::wait_for_end(dir, &record),
        ShimState::Recorded(record) => exit::end(dir, *record)?,
        ShimState::Gone => match exit::recorded(dir)? {
            Some(end) => end,
            // The host has rebooted since the attempt started, so its recorded PIDs and cgroups are
            // meaningless.
            None if lost::recorded_boot_id(dir)?.as_ref().unwrap_or(&launch.boot_id) != &host.boot_id => {
                lost::from_earlier_boot(dir)?
            }
            None => lost::clean_up(dir, &host.boot_id, None, None, FailureSource::AgentRestart)?,
        },
    };

    Ok(Recovery::Found(finished(host, watcher, launch, end)))
}

/// Returns the outcome for a finished attempt, which is reported as running while it still has processes.
fn finished(host: &Host, watcher: &WatcherHandle, launch: &Launch, end: AttemptResult) -> Recovered {
    let attempt = launch.attempt;
    let name = launch.name.clone();
    let groups = host.groups_of(&name);
    if groups.is_some_and(|groups| groups.is_populated().unwrap_or(true)) {
        let started = end.started.unwrap_or(end.finished);
        watcher.send(Request::AdoptStraggler(Box::new(Straggler::new(attempt, name, Some(started), end))));
        return Recovered::Running { attempt, started, ports: Vec::new() };
    }

    watcher.send(Request::EndSlot { attempt_name: name });
    Recovered::Ended { attempt, end }
}

/// Opens a pidfd for a shim that has not reported its status to this agent process. Finds the shim through
/// `run.rec`, or through the control socket if that file could not be written. Returns `None` if neither
/// can be used yet, and the caller then tries again.
pub(super) fn open_shim(dir: &Path) -> Option<Pidfd> {
    if let Ok(Some(run)) = RunRecord::find(&dir.join(RUN_FILE)) {
        return run.shim.open().ok();
    }

    let shim = Client::connect(dir).and_then(|client| client.shim()).ok()?;
    // Check that the shim is still alive. If it is, the PID obtained from its socket cannot have been reused
    // before the pidfd was opened.
    matches!(is_shim_alive(dir), Ok(Some(true))).then_some(shim)
}
