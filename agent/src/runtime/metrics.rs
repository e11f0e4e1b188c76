//! The agent's Prometheus metrics.

use berth_daemon::metrics::{Counter, Gauge, Registry};

use crate::supervisor::Stats;

/// The `berth_agent_*` metrics.
#[derive(Debug)]
pub(super) struct Metrics {
    running: Gauge,
    ended: Gauge,
    retained: Gauge,
    reports: Gauge,
    connected: Gauge,
    sessions: Counter,
    orphans: Gauge,
    rejected: Counter,
    started: Counter,
    failed_removals: Counter,
    stuck: Gauge,
    last: Stats,
}

impl Metrics {
    pub(super) fn new(registry: &Registry) -> Metrics {
        let agent = registry.component("agent");
        Metrics {
            running: agent.gauge("running_attempts", "Attempts that may have running processes"),
            ended: agent.gauge("finished_attempts", "Finished attempts that the servers still track"),
            retained: agent.gauge(
                "retained_attempts",
                "Attempts that the servers no longer track and whose logs are retained",
            ),
            reports: agent.gauge(
                "unacknowledged_reports",
                "Attempt status reports that the leader has not acknowledged",
            ),
            connected: agent
                .gauge("connected_sessions", "1 if the agent has a session with the leader, otherwise 0"),
            sessions: agent.counter("sessions", "Sessions established with a leader"),
            orphans: agent
                .gauge("orphan_attempts", "Orphaned process trees and containers, which the agent kills"),
            rejected: agent.counter(
                "rejected_messages",
                "Server messages rejected because of a stale or mismatched fencing token",
            ),
            started: agent.counter("started_attempts", "Attempts passed to an executor"),
            failed_removals: agent
                .counter("failed_removals", "Attempt directories that could not be moved to the trash"),
            stuck: agent.gauge("stuck_directories", "Directories in the trash that cannot be deleted"),
            last: Stats::default(),
        }
    }

    /// Returns the gauge of undeletable directories, for the task that empties the trash.
    pub(super) fn stuck(&self) -> Gauge {
        self.stuck.clone()
    }

    pub(super) fn update(&mut self, stats: Stats) {
        let number = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
        self.running.set(number(stats.live));
        self.ended.set(number(stats.ended));
        self.retained.set(number(stats.forgotten));
        self.reports.set(number(stats.reports));
        self.connected.set(i64::from(stats.connected));
        self.orphans.set(number(stats.orphans));

        // The supervisor reports totals, but a counter can only be incremented.
        self.sessions.inc_by(stats.sessions.saturating_sub(self.last.sessions));
        self.rejected.inc_by(stats.rejected.saturating_sub(self.last.rejected));
        self.started.inc_by(stats.started.saturating_sub(self.last.started));
        self.failed_removals.inc_by(stats.failed_removals.saturating_sub(self.last.failed_removals));
        self.last = stats;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exports_stats_with_component_prefix_and_help() {
        let registry = Registry::new();
        let mut metrics = Metrics::new(&registry);
        metrics.update(Stats { live: 3, started: 5, orphans: 1, ..Stats::default() });
        metrics.update(Stats { live: 2, started: 6, ..Stats::default() });

        let text = registry.encode();
        let lines = [
            "berth_agent_running_attempts 2",
            "berth_agent_started_attempts_total 6",
            "berth_agent_orphan_attempts 0",
        ];
        for line in lines {
            assert!(text.lines().any(|found| found == line), "{line} in:\n{text}");
        }

        let named = text.lines().filter_map(|line| line.strip_prefix("# TYPE "));
        for name in named.filter_map(|line| line.split(' ').next()) {
            assert!(name.starts_with("berth_agent_"), "{name}");
            assert!(text.contains(&format!("# HELP {name} ")), "{name}");
        }
    }
}
