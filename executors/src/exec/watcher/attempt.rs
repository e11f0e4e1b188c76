//! The watcher thread's state for one attempt, and the steps by which it stops the attempt's task.
//!
//! Stopping a task is the job of its *shim*, the process that supervises it. In case the shim does not
//! respond, the watcher escalates. With a grace period of 30 seconds:
//!
//! ```text
//!  0 s   ask the shim to stop the task; repeat at each poll until the request has been sent
//! 35 s   kill all processes in the task's cgroup
//! 40 s   kill the shim
//! ```

use std::io::{PipeReader, Read};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use berth_shim::cgroup::CgroupSet;
use berth_shim::control::{Client, Request};
use berth_shim::process::Pidfd;
use berth_types::time::{Millis, Timestamp};

use crate::exec::recovery;
use crate::exec::slots::ReusableShim;

/// Extra time after the grace period for the shim to stop a task, before the agent kills the task directly.
const SHIM_STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Limits a grace period, so that adding it to the current time cannot overflow.
const GRACE_MAX: Duration = Duration::from_secs(1 << 30);

const SIGKILL: i32 = 9;

/// Maximum length of a shim's status line, in bytes.
const MAX_STATUS_LEN: usize = 1024;

/// The state of an unfinished attempt.
#[derive(Debug)]
pub(crate) struct WatchedAttempt {
    pub(crate) name: String,
    pub(crate) dir: PathBuf,
    pub(crate) started: Option<Timestamp>,
    /// The start time that the shim reported only as it exited.
    pub(crate) late_start: Option<Timestamp>,
    /// When the result of the finished attempt first turned out to be unreadable.
    pub(crate) unreadable_since: Option<Instant>,
    /// When it first could not be determined whether the shim is alive.
    pub(crate) unknown_since: Option<Instant>,
    /// The shim's status line was lost, so only the run record can show that the task has started.
    pub(crate) has_lost_status: bool,
    pub(crate) phase: Phase,
    /// The cause of the failure, if the shim reported one.
    pub(crate) failed: Option<String>,
    /// The shim's PID, if this process spawned the shim and must reap it.
    pub(crate) child: Option<i32>,
    /// The channel to the shim, if it can be reused after this attempt.
    pub(crate) reusable: Option<ReusableShim>,
    /// Grace period of a stop request that has not been delivered to the shim yet.
    stop: Option<Millis>,
    /// When and how to kill the task directly if the shim does not stop it in time.
    pub(crate) escalation: Option<(Instant, Escalation)>,
}

/// The supervision phase of an attempt.
#[derive(Debug)]
pub(crate) enum Phase {
    /// Queued or being launched. Setting the flag cancels the launch.
    Queued { stopped: Arc<AtomicBool> },
    /// The shim is alive but is not watched through epoll, so the watcher polls its directory instead. Either
    /// the agent restarted before the shim reported its status, or epoll registration failed. An attempt whose result
    /// has to be read again is in this phase too.
    Polled,
    /// The shim is running. `status` is the pipe on which it reports the task's start, or `None` once it has
    /// done so.
    Supervised { shim: Pidfd, status: Option<PipeReader> },
}

/// The next escalation step for a task that does not stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Escalation {
    /// Kill the task's cgroup.
    KillCgroup,
    /// Kill the shim, which also kills the task.
    KillShim,
}

/// The content of a shim's status line.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ShimStatus {
    Started(Timestamp),
    /// The shim failed or closed the pipe. The exit record has the details.
    NotStarted,
}

impl WatchedAttempt {
    pub(crate) fn new(name: String, dir: PathBuf, phase: Phase) -> WatchedAttempt {
        WatchedAttempt {
            name,
            dir,
            started: None,
            late_start: None,
            unreadable_since: None,
            unknown_since: None,
            has_lost_status: false,
            phase,
            failed: None,
            child: None,
            reusable: None,
            stop: None,
            escalation: None,
        }
    }

    /// Returns `true` if the watcher must poll this attempt.
    pub(crate) fn needs_poll(&self) -> bool {
        self.escalation.is_some() || self.has_lost_status || matches!(self.phase, Phase::Polled)
    }

    /// Requests a stop. The request stays pending if the shim is not listening yet.
    ///
    /// A repeated request can bring the deadline forward, but never postpones it.
    pub(crate) fn stop(&mut self, grace: Millis) {
        if let Phase::Queued { stopped } = &self.phase {
            stopped.store(true, Ordering::Release);
        }

        let grace = self.stop.map_or(grace, |earlier| earlier.min(grace));
        self.stop = Some(grace);
        self.forward_stop();

        let force_at = Instant::now() + Duration::from(grace).min(GRACE_MAX) + SHIM_STOP_TIMEOUT;
        if self.escalation.is_none_or(|(at, _)| force_at < at) {
            self.escalation = Some((force_at, Escalation::KillCgroup));
        }
    }

    /// Forwards a pending stop request to the shim.
    pub(crate) fn forward_stop(&mut self) {
        let Some(Millis(grace_ms)) = self.stop else { return };
        // Send the request as soon as the shim exists, even if the task has not started: the shim may be
        // downloading files. If the shim is busy, the request stays queued in its socket.
        if matches!(self.phase, Phase::Queued { .. }) {
            return;
        }

        match Client::connect(&self.dir).and_then(|mut shim| shim.send(Request::Stop { grace_ms })) {
            Ok(()) => self.stop = None,
            // A shim that no longer listens is normally about to exit. If it keeps running, the task is
            // killed directly later.
            Err(error) => tracing::debug!(name = self.name, %error, "cannot send stop request to shim"),
        }
    }

    /// Reads the shim's status line. It is short and written atomically, so one read returns all of it.
    ///
    /// The line is `started TIMESTAMP_MS` or `failed CAUSE`. This closes the pipe, so later calls return
    /// `NotStarted`.
    pub(crate) fn read_status(&mut self) -> ShimStatus {
        let Phase::Supervised { status: slot, .. } = &mut self.phase else { return ShimStatus::NotStarted };
        let Some(mut pipe) = slot.take() else { return ShimStatus::NotStarted };

        let mut line = [0; MAX_STATUS_LEN];
        let count = berth_shim::fault::retry_briefly(|| pipe.read(&mut line)).unwrap_or_else(|error| {
            tracing::debug!(name = self.name, %error, "cannot read the shim's status");
            0
        });
        let line = String::from_utf8_lossy(&line[..count]);

        self.failed = line.strip_prefix("failed ").map(|cause| cause.trim_end().to_owned());
        let started = line.strip_prefix("started ").and_then(|ms| ms.trim_end().parse().ok());
        started.map_or(ShimStatus::NotStarted, |ms| ShimStatus::Started(Timestamp(ms)))
    }

    /// Reads the status pipe once more, because the shim's exit can be observed before its last line has been read.
    pub(crate) fn read_late_start(&mut self) {
        if let ShimStatus::Started(at) = self.read_status() {
            self.late_start = Some(at);
        }
    }

    /// Kills the task directly if the shim has not stopped it by the deadline.
    pub(crate) fn escalate(&mut self, groups: Option<CgroupSet>, now: Instant) {
        let Some((at, escalation)) = self.escalation else { return };
        if at > now {
            return;
        }

        let later = now + SHIM_STOP_TIMEOUT;
        if let Phase::Queued { .. } = self.phase {
            // The launch has been cancelled, but a launcher may already be processing it, so check again
            // later.
            self.escalation = Some((later, escalation));
            return;
        }

        tracing::warn!(
            name = self.name,
            ?escalation,
            "task is still running after its grace period; killing it directly"
        );
        match escalation {
            Escalation::KillCgroup => {
                // This only sends the signal. The next poll checks the effect.
                if let Some(groups) = groups
                    && let Err(error) = groups.kill(Duration::ZERO)
                {
                    tracing::warn!(attempt = self.name, %error, "cannot kill the processes of a task");
                }
                self.escalation = Some((later, Escalation::KillShim));
            }
            Escalation::KillShim => {
                let is_done = self.kill_shim();
                self.escalation = if is_done { None } else { Some((later, Escalation::KillShim)) };
            }
        }
    }

    /// Kills the shim. Returns false if it could not be reached through its directory, so that this must be repeated.
    fn kill_shim(&self) -> bool {
        if let Phase::Supervised { shim, .. } = &self.phase {
            if let Err(error) = shim.signal(SIGKILL) {
                tracing::debug!(name = self.name, %error, "cannot kill the shim");
            }
            return true;
        }

        let Some(shim) = recovery::open_shim(&self.dir) else { return false };
        shim.signal(SIGKILL).is_ok()
    }
}
