//! Decides when replaying the log after a restart would be slow enough to justify a snapshot (`docs/design/replication.md`).

use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

/// A snapshot is due once the entries since the last one have taken this much CPU time.
const REPLAY_MAX: Duration = Duration::from_secs(1);
/// The pause after a snapshot, as a multiple of its CPU time. It limits these snapshots to 5% of a core.
const PAUSE_FACTOR: u32 = 20;

#[derive(Debug, Default)]
pub(super) struct ReplayCost {
    cpu_time: Duration,
    is_building: bool,
    paused_until: Option<Instant>,
}

impl ReplayCost {
    pub(super) fn on_applied(&mut self, cpu_time: Duration) {
        self.cpu_time += cpu_time;
    }

    pub(super) fn on_snapshot_installed(&mut self) {
        self.cpu_time = Duration::ZERO;
    }

    pub(super) fn on_snapshot_started(&mut self) {
        self.cpu_time = Duration::ZERO;
        self.is_building = true;
    }

    pub(super) fn on_snapshot_finished(&mut self, cpu_time: Duration, now: Instant) {
        self.is_building = false;
        self.paused_until = Some(now + cpu_time * PAUSE_FACTOR);
    }

    pub(super) fn is_snapshot_due(&self, now: Instant) -> bool {
        self.cpu_time >= REPLAY_MAX && !self.is_building && self.paused_until.is_none_or(|end| end <= now)
    }
}

/// Returns the CPU time that the calling thread has used.
pub(super) fn thread_cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expensive_entries_cause_snapshots_but_not_back_to_back() {
        let now = Instant::now();
        let mut cost = ReplayCost::default();
        cost.on_applied(REPLAY_MAX / 2);
        assert!(!cost.is_snapshot_due(now));
        cost.on_applied(REPLAY_MAX / 2);
        assert!(cost.is_snapshot_due(now));

        cost.on_snapshot_started();
        cost.on_applied(REPLAY_MAX);
        assert!(!cost.is_snapshot_due(now));

        cost.on_snapshot_finished(Duration::from_secs(1), now);
        assert!(!cost.is_snapshot_due(now + Duration::from_secs(19)));
        assert!(cost.is_snapshot_due(now + Duration::from_secs(20)));
    }
}
