//! Reports the health of services to the leader (`docs/design/services.md#health`).
//!
//! Reports are level-triggered: changes are sent promptly, and all statuses are repeated periodically and in each new
//! session. An attempt has no status until its checks reach a verdict, so an agent restart changes nothing by itself.

use std::collections::{BTreeMap, BTreeSet};

use berth_types::id::AttemptHandle;
use berth_types::job_spec::ExecutorKind;
use berth_types::model::HealthStatus;
use berth_types::time::Millis;

use super::{Output, Supervisor};
use crate::clock::BootTime;

/// The minimum time between two messages.
const BATCH_INTERVAL: Millis = Millis(50);
const BATCH_MAX: usize = 1_000;
const REPEAT_INTERVAL: Millis = Millis::from_secs(5);

/// The latest health of the live attempts of services.
#[derive(Debug, Default)]
pub(super) struct Readiness {
    statuses: BTreeMap<AttemptHandle, HealthStatus>,
    unsent: BTreeSet<AttemptHandle>,
    next_batch: BootTime,
    next_repeat: BootTime,
}

impl Readiness {
    fn set(&mut self, attempt: AttemptHandle, status: HealthStatus) {
        self.statuses.insert(attempt, status);
        self.unsent.insert(attempt);
    }

    fn remove(&mut self, attempt: AttemptHandle) {
        self.statuses.remove(&attempt);
        self.unsent.remove(&attempt);
    }

    pub(super) fn repeat_all(&mut self) {
        self.unsent.extend(self.statuses.keys());
    }

    /// Returns when the next message is due.
    pub(super) fn next_wakeup(&self) -> Option<BootTime> {
        if self.statuses.is_empty() {
            return None;
        }
        if self.unsent.is_empty() {
            return Some(self.next_repeat.max(self.next_batch));
        }
        Some(self.next_batch)
    }

    /// Returns the statuses to send, if a message is due.
    pub(super) fn take_due(&mut self, now: BootTime) -> Option<Vec<(AttemptHandle, HealthStatus)>> {
        if self.next_wakeup()? > now {
            return None;
        }

        if self.next_repeat <= now {
            self.next_repeat = now + REPEAT_INTERVAL;
            self.repeat_all();
        }

        self.next_batch = now + BATCH_INTERVAL;
        let batch = std::iter::from_fn(|| self.unsent.pop_first()).take(BATCH_MAX);
        Some(batch.map(|attempt| (attempt, self.statuses[&attempt].clone())).collect())
    }
}

impl Supervisor {
    /// Starts checking a running attempt, if it belongs to a service. A fake one has no process, and passes.
    pub(super) fn start_checks(&mut self, handle: AttemptHandle, out: &mut Vec<Output>) {
        let Some(attempt) = self.attempts.get(handle) else { return };
        if attempt.service().is_none() {
            return;
        }

        if let (Some(ExecutorKind::Fake), Some((_, started))) = (attempt.kind(), attempt.state.started) {
            self.on_health(handle, HealthStatus { ready: true, ..HealthStatus::default() }, started, out);
        } else {
            out.push(Output::StartChecks(handle));
        }
    }

    /// Queues a status with a service's crash count from the journal, without waiting for a health check. The
    /// servers need the count promptly, because locks belong to one process and must not outlast its crash.
    pub(super) fn report_journaled_crashes(&mut self, handle: AttemptHandle) {
        let Some(restart) = self.attempts.get(handle).and_then(|attempt| attempt.state.restart) else {
            return;
        };

        let ready = restart.ready_since.is_some();
        self.readiness
            .set(handle, HealthStatus { ready, crashes: Some(restart.crashes), ..HealthStatus::default() });
    }

    pub(super) fn stop_checks(&mut self, handle: AttemptHandle, out: &mut Vec<Output>) {
        if self.attempts.get(handle).is_some_and(|attempt| attempt.service().is_some()) {
            self.readiness.remove(handle);
            out.push(Output::StopChecks(handle));
        }
    }

    pub(super) fn on_health(
        &mut self,
        handle: AttemptHandle,
        status: HealthStatus,
        now: BootTime,
        out: &mut Vec<Output>,
    ) {
        let Some(attempt) = self.attempts.get(handle) else { return };
        if !attempt.is_live() || attempt.service().is_none() || !attempt.state.has_process() {
            return;
        }

        attempt.span(handle).in_scope(|| tracing::debug!(ready = status.ready, "health changed"));
        self.track_recovery(handle, status.ready, now, out);
        let crashes = self.attempts.get(handle).and_then(|attempt| attempt.state.crashes());
        self.readiness.set(handle, HealthStatus { crashes, ..status });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn coalesces_changes_and_repeats_every_status() {
        let status = |ready| HealthStatus { ready, ..HealthStatus::default() };
        let mut readiness = Readiness::default();
        let [first, second] = [1, 2].map(AttemptHandle);

        readiness.set(first, status(true));
        assert_eq!(readiness.take_due(BootTime(0)), Some(vec![(first, status(true))]));

        readiness.set(second, status(true));
        readiness.set(second, status(false));
        assert_eq!(readiness.take_due(BootTime(1)), None);
        assert_eq!(readiness.take_due(BootTime(BATCH_INTERVAL.0)), Some(vec![(second, status(false))]));
        assert_eq!(readiness.next_wakeup(), Some(BootTime(REPEAT_INTERVAL.0)));

        readiness.remove(second);
        assert_eq!(readiness.take_due(BootTime(REPEAT_INTERVAL.0)), Some(vec![(first, status(true))]));

        readiness.remove(first);
        assert_eq!(readiness.next_wakeup(), None);
    }
}
