//! Turns the agents' reports on services into commands and load samples (`docs/design/services.md#health`).
//!
//! Only statuses that differ from the state are proposed. A failed proposal needs no retry, because agents repeat
//! their reports.

use std::collections::{BTreeMap, VecDeque};

use berth_planner::replicas::{InstanceLoad, LoadReport, Traffic};
use berth_proto::agent;
use berth_proto::convert::health;
use berth_state::State;
use berth_types::command::HealthReport;
use berth_types::id::{AttemptHandle, NodeEpoch, NodeHandle};
use berth_types::job_spec::ScaleTarget;
use berth_types::model::HealthStatus;
use berth_types::time::Millis;

/// The minimum time between two log entries for one node, whatever its agent sends.
const ENTRY_INTERVAL: Millis = Millis(100);
/// The maximum number of statuses in a log entry.
const BATCH_MAX: usize = 256;

/// The reported statuses that have not been compared with the state yet: at most one per live attempt.
#[derive(Debug, Default)]
pub(super) struct HealthReports {
    /// Each of these nodes is in one of the two queues.
    nodes: BTreeMap<NodeHandle, Pending>,
    waiting: VecDeque<NodeHandle>,
    /// The nodes that have just had an entry, with the monotonic time at which they may have another.
    throttled: VecDeque<(Millis, NodeHandle)>,
}

#[derive(Debug, Default)]
struct Pending {
    epoch: NodeEpoch,
    statuses: BTreeMap<AttemptHandle, HealthStatus>,
}

impl HealthReports {
    pub(super) fn record(
        &mut self,
        state: &State,
        node: NodeHandle,
        epoch: NodeEpoch,
        report: agent::HealthReport,
    ) {
        let pending = self.nodes.entry(node).or_insert_with(|| {
            self.waiting.push_back(node);
            Pending::default()
        });
        pending.epoch = epoch;

        let statuses = report.attempts.into_iter().map(health::from_proto);
        pending.statuses.extend(statuses.filter(|(attempt, _)| is_service_on(state, *attempt, node)));
    }

    /// Returns the changes on the next node that has any. `state` must include all earlier proposals.
    pub(super) fn due(&mut self, state: &State, now: Millis) -> Option<HealthReport> {
        let expired = self.throttled.partition_point(|(until, _)| *until <= now);
        self.waiting.extend(self.throttled.drain(..expired).map(|(_, node)| node));

        loop {
            let node = self.waiting.pop_front()?;
            let mut pending = self.nodes.remove(&node)?;

            // Statuses are removed one at a time, so those beyond the batch stay pending.
            let changed = std::iter::from_fn(|| pending.statuses.pop_first()).filter(|(attempt, status)| {
                state.tables().health().get(attempt).is_some_and(|health| health.status != *status)
            });
            let report =
                HealthReport { node, epoch: pending.epoch, attempts: changed.take(BATCH_MAX).collect() };

            if !report.attempts.is_empty() {
                self.nodes.insert(node, pending);
                self.throttled.push_back((now + ENTRY_INTERVAL, node));
                return Some(report);
            }
        }
    }
}

fn is_service_on(state: &State, attempt: AttemptHandle, node: NodeHandle) -> bool {
    state.tables().health().get(&attempt).is_some() && state.attempt(attempt).node == node
}

/// Resolves the names in a load report, and selects the metric by which each service scales.
pub(super) fn resolve_load(state: &State, report: agent::LoadReport) -> LoadReport {
    let instances = report.instances.into_iter().map(|load| {
        let attempt = AttemptHandle(load.attempt);
        let metric = target_metric(state, attempt).and_then(|name| load.metrics.get(name).copied());
        InstanceLoad { attempt, cpu_millis: load.cpu_milli, metric }
    });

    let traffic = report.traffic.into_iter().filter_map(|traffic| {
        let job = state.job_named(state.tenant_named(&traffic.tenant)?, &traffic.service)?;
        Some(Traffic { job, active: traffic.active, waiting: traffic.waiting, new: traffic.started })
    });

    LoadReport { instances: instances.collect(), traffic: traffic.collect() }
}

fn target_metric(state: &State, attempt: AttemptHandle) -> Option<&str> {
    // Only the live attempts of services have a health record.
    state.tables().health().get(&attempt)?;
    let job = state.job(state.run(state.step_of_attempt(attempt).run).job);
    let service = state.tables().specs().get(job.spec)?.spec.service.as_ref()?;
    match service.replicas.autoscaling()?.target.as_ref()? {
        ScaleTarget::Metric { name, .. } => Some(name),
        ScaleTarget::Cpu(_) | ScaleTarget::Connections(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use berth_state::testing::{Cluster, submit};
    use berth_types::command::Command;
    use berth_types::fixtures;

    use super::*;

    #[test]
    fn proposes_only_changes_of_own_attempts_at_a_bounded_rate() {
        let mut cluster = Cluster::new();
        let own = cluster.node("n1");
        let other = cluster.node("n2");
        cluster.execute(submit(fixtures::service("web", 1), None));
        cluster.advance_all();
        let (&(_, run), _) = cluster.state.tables().service_instances().iter().next().unwrap();
        let attempt = cluster.place(cluster.task(run, 0, 0), own).unwrap();

        let mut reports = HealthReports::default();
        let mut now = 0;

        // Sends a report every millisecond for a second, and returns the number of log entries.
        let mut entries = |node, message: fn(u64) -> String| {
            let proposals = (0..1_000).filter_map(|_| {
                now += 1;
                let status = HealthStatus { message: message(now), ..HealthStatus::default() };
                let attempts =
                    [attempt, AttemptHandle(u64::MAX)].map(|attempt| health::to_proto(attempt, &status));
                let report = agent::HealthReport { attempts: attempts.into() };
                reports.record(&cluster.state, node, cluster.state.node(node).epoch, report);
                let changes = reports.due(&cluster.state, Millis(now))?;
                Some(cluster.execute(Command::RecordHealth(changes)))
            });
            proposals.count()
        };

        assert_eq!(entries(other, |now| now.to_string()), 0);
        assert_eq!(entries(own, |_| "long".repeat(100)), 1);
        assert_eq!(entries(own, |now| now.to_string()), 10);
    }
}
