//! Attempts whose program has ended while some of their processes are still there. These processes are stuck
//! in the kernel, where even SIGKILL waits, usually for a disk or a network mount that does not answer. The
//! end is reported only when they are gone, so that no server counts their memory as free or starts the task
//! again beside them.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use berth_shim::cgroup::CgroupSet;
use berth_types::id::AttemptHandle;
use berth_types::time::Timestamp;

use super::Machine;
use crate::executor::End;

/// How long killed processes may take to disappear before the operator is told. The kernel needs a while to
/// free a large process.
const STUCK_AFTER: Duration = Duration::from_secs(2);
/// How often stuck processes are killed again.
const KILL_EVERY: Duration = Duration::from_secs(1);

/// How many attempts have processes that are stuck, for the executor's health.
#[derive(Debug, Default)]
pub(super) struct Stuck(AtomicUsize);

impl Stuck {
    /// Describes them in words; `None` when there are none.
    pub(super) fn words(&self) -> Option<String> {
        let attempts = match self.0.load(Ordering::Relaxed) {
            0 => return None,
            1 => "1 attempt has".to_owned(),
            many => format!("{many} attempts have"),
        };
        Some(format!("{attempts} ended but for processes that cannot be killed (stuck in the kernel)"))
    }
}

/// An attempt that is over and still has processes.
#[derive(Debug)]
pub(super) struct Straggler {
    pub(super) attempt: AttemptHandle,
    pub(super) name: String,
    /// The start that was reported, if one was.
    pub(super) told: Option<Timestamp>,
    pub(super) end: End,
    since: Instant,
    kill_at: Instant,
    stuck: bool,
}

impl Straggler {
    pub(super) fn new(attempt: AttemptHandle, name: String, told: Option<Timestamp>, end: End) -> Straggler {
        let now = Instant::now();
        Straggler { attempt, name, told, end, since: now, kill_at: now, stuck: false }
    }

    /// Returns true when something of the attempt is still there. Kills it again at intervals, and logs once
    /// that it is stuck.
    fn is_there(&mut self, groups: &CgroupSet, now: Instant) -> bool {
        let seen = if now >= self.kill_at {
            self.kill_at = now + KILL_EVERY;
            groups.kill(Duration::ZERO).map(|gone| !gone)
        } else {
            groups.populated()
        };
        // A group that cannot be read may contain processes.
        let there = *seen.as_ref().unwrap_or(&true);
        if there && !self.stuck && now >= self.since + STUCK_AFTER {
            self.stuck = true;
            let (name, error) = (&self.name, seen.err().map(tracing::field::display));
            let pids = groups.pids().unwrap_or_default();
            tracing::error!(
                name,
                ?pids,
                error,
                "what is left of an attempt cannot be killed; its end is told when it is gone"
            );
        } else if self.stuck && !there {
            tracing::info!(name = self.name, "what was left of an attempt is gone at last");
        }
        there
    }
}

/// All attempts that are over and still have processes.
#[derive(Debug, Default)]
pub(super) struct Stragglers(Vec<Straggler>);

impl Stragglers {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Takes an attempt that is over. Returns it if nothing of it is left. Without control groups nothing can
    /// tell, and the attempt is returned.
    pub(super) fn admit(&mut self, machine: &Machine, mut over: Straggler) -> Option<Straggler> {
        let groups = machine.cgroups().map(|cgroups| cgroups.groups(&over.name));
        if groups.is_some_and(|groups| over.is_there(&groups, Instant::now())) {
            self.0.push(over);
            return None;
        }
        Some(over)
    }

    /// Checks all attempts. Removes and returns those of which nothing is left.
    pub(super) fn gone(&mut self, machine: &Machine, now: Instant) -> Vec<Straggler> {
        let Some(cgroups) = machine.cgroups() else { return std::mem::take(&mut self.0) };
        let gone = self.0.extract_if(.., |over| !over.is_there(&cgroups.groups(&over.name), now)).collect();
        let stuck = self.0.iter().filter(|over| over.stuck).count();
        machine.stuck.0.store(stuck, Ordering::Relaxed);
        gone
    }
}
