//! Attempts whose command has exited but that still have processes. These are in uninterruptible sleep,
//! usually on an unresponsive disk or network mount, where even SIGKILL has no effect. The result is withheld
//! until they exit, so that the servers neither count their memory as free nor retry the task alongside them.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use berth_shim::cgroup::CgroupSet;
use berth_types::id::AttemptHandle;
use berth_types::time::Timestamp;

use super::Host;
use crate::executor::AttemptResult;

/// How long killed processes may remain before they are reported as stuck. The kernel needs a while to tear
/// down a large process.
const STUCK_AFTER: Duration = Duration::from_secs(2);
const KILL_INTERVAL: Duration = Duration::from_secs(1);

/// Number of attempts with stuck processes, reported in the executor's health.
#[derive(Debug, Default)]
pub(super) struct StuckCount(AtomicUsize);

impl StuckCount {
    /// Formats a health message, or returns `None` if nothing is stuck.
    pub(super) fn describe(&self) -> Option<String> {
        let attempts = match self.0.load(Ordering::Relaxed) {
            0 => return None,
            1 => "1 attempt has".to_owned(),
            many => format!("{many} attempts have"),
        };
        Some(format!("{attempts} finished but left processes that cannot be killed (stuck in the kernel)"))
    }
}

/// A finished attempt that may still have processes.
#[derive(Debug)]
pub(super) struct Straggler {
    pub(super) attempt: AttemptHandle,
    pub(super) name: String,
    /// The start time already reported to the agent, if any.
    pub(super) reported_start: Option<Timestamp>,
    pub(super) end: AttemptResult,
    since: Instant,
    kill_at: Instant,
    stuck: bool,
}

impl Straggler {
    pub(super) fn new(
        attempt: AttemptHandle,
        name: String,
        reported_start: Option<Timestamp>,
        end: AttemptResult,
    ) -> Straggler {
        let now = Instant::now();
        Straggler { attempt, name, reported_start, end, since: now, kill_at: now, stuck: false }
    }

    /// Returns `true` if the attempt still has processes. Periodically sends them SIGKILL again, and logs
    /// once if they are stuck.
    fn has_processes(&mut self, groups: &CgroupSet, now: Instant) -> bool {
        let seen = if now >= self.kill_at {
            self.kill_at = now + KILL_INTERVAL;
            groups.kill(Duration::ZERO).map(|gone| !gone)
        } else {
            groups.is_populated()
        };
        // Assume that an unreadable cgroup is populated.
        let is_populated = *seen.as_ref().unwrap_or(&true);

        if is_populated && !self.stuck && now >= self.since + STUCK_AFTER {
            self.stuck = true;
            let name = &self.name;
            let error = seen.err().map(tracing::field::display);
            let pids = groups.pids().unwrap_or_default();
            tracing::error!(
                name,
                ?pids,
                error,
                "cannot kill an attempt's remaining processes; withholding its result until they exit"
            );
        } else if self.stuck && !is_populated {
            tracing::info!(name = self.name, "the attempt's stuck processes have exited");
        }
        is_populated
    }
}

/// All finished attempts that still have processes.
#[derive(Debug, Default)]
pub(super) struct Stragglers(Vec<Straggler>);

impl Stragglers {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Starts tracking a finished attempt if it still has processes. Otherwise returns it to the caller.
    /// Without cgroups, leftover processes cannot be detected, so the attempt is always returned.
    pub(super) fn admit(&mut self, host: &Host, mut straggler: Straggler) -> Option<Straggler> {
        let groups = host.groups_of(&straggler.name);
        if groups.is_some_and(|groups| straggler.has_processes(&groups, Instant::now())) {
            self.0.push(straggler);
            return None;
        }
        Some(straggler)
    }

    /// Removes and returns the attempts that have no processes left.
    pub(super) fn take_finished(&mut self, host: &Host, now: Instant) -> Vec<Straggler> {
        let is_finished = |straggler: &mut Straggler| {
            let Some(groups) = host.groups_of(&straggler.name) else { return true };
            !straggler.has_processes(&groups, now)
        };
        let gone = self.0.extract_if(.., is_finished).collect();

        let stuck = self.0.iter().filter(|straggler| straggler.stuck).count();
        host.stuck.0.store(stuck, Ordering::Relaxed);
        gone
    }
}
