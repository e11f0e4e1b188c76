//! Samples CPU and memory usage periodically, for the usage history of tasks, services, nodes and tenants.
//!
//! Each *round* has one sample per *owner* (a tenant, node or service). Every server fills in the requests
//! and limits from its copy of the state. The leader, to which the agents connect, also polls the nodes for a
//! reading of each running attempt, and adds it to the attempt's node, service, tenant and the tenant's
//! ancestors.
//!
//! Nodes are not trusted. The server decides when to poll and timestamps the samples, and it discards
//! readings that are implausible or concern another node's attempts.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_proto::agent::Measurement;
use berth_proto::time;
use berth_proto::v1::{InstanceSample, ResourceSample, Usage, UsageSample};
use berth_state::State;
use berth_state::quota::Quota;
use berth_types::id::{AttemptHandle, NodeHandle};
use berth_types::job_spec::{ProgramSpec, TaskSpec};
use berth_types::resources::{CPU, MEMORY, Resources};
use berth_types::time::Millis;
use futures_util::{StreamExt, stream};
use tokio::task::{JoinError, spawn_blocking};
use tokio::time::{Instant, sleep_until};

use super::store::{INTERVAL, Owner, Round, UsageStore};
use crate::api::ExecBroker;
use crate::api::tasks::usage::measure;
use crate::raft_log::Log;

/// A cluster with more nodes or live attempts than this is sampled proportionally less often.
const NODES_PER_INTERVAL: usize = 1_000;
const ATTEMPTS_PER_INTERVAL: usize = 20_000;
/// Only this many of the oldest services of each top-level tenant are sampled.
const SERVICES_PER_TENANT_MAX: usize = 200;
/// Only this many of the oldest tenants of each group are sampled, so that they cannot displace the nodes.
const TENANTS_PER_GROUP_MAX: usize = 500;
const CONCURRENT_POLLS: usize = 64;
/// Measurements above this multiple of a node's capacity are discarded. A node may offer less than its hardware has.
const PLAUSIBLE_FACTOR: u64 = 16;

/// The latest report on each live attempt.
type Readings = BTreeMap<AttemptHandle, Usage>;

/// The background task that fills a [`UsageStore`].
#[derive(Debug)]
pub struct Sampler {
    log: Log,
    broker: ExecBroker,
    store: UsageStore,
}

impl Sampler {
    pub fn new(log: Log, broker: ExecBroker) -> (Sampler, UsageStore) {
        let store = UsageStore::default();
        (Sampler { log, broker, store: store.clone() }, store)
    }

    /// Samples until the runtime shuts down.
    pub async fn run(self) {
        let mut previous = Readings::new();
        loop {
            let started = Instant::now();
            let interval = interval(&self.log.latest().state);
            let Ok(readings) = self.sample(interval, previous).await else { return };
            previous = readings;
            sleep_until(started + Duration::from_millis(interval.0)).await;
        }
    }

    async fn sample(&self, interval: Millis, previous: Readings) -> Result<Readings, JoinError> {
        let view = self.log.latest();
        let time = self.log.time().time;
        let reports = if self.log.is_leader() { self.poll(&view.state).await } else { Vec::new() };

        let store = self.store.clone();
        spawn_blocking(move || {
            let readings = accept(&view.state, reports);
            let round = round(&view.state, &previous, &readings);
            store.lock().record(time, interval, round);
            readings
        })
        .await
    }

    async fn poll(&self, state: &State) -> Vec<(NodeHandle, Vec<Measurement>)> {
        let nodes: Vec<NodeHandle> = state.index().nodes().values().copied().collect();
        let polls = stream::iter(nodes).map(|node| async move {
            tokio::task::yield_now().await;
            let attempts = measurable_attempts(state, node);
            if attempts.is_empty() {
                return (node, Vec::new());
            }

            // Progress messages can be large, and are not needed here.
            let usage_only = |measurement| Measurement { progress: None, ..measurement };
            let measurements = measure(&self.broker, &state.node(node).name, attempts, usage_only).await;

            // A node that does not respond leaves a gap in the history.
            (node, measurements.unwrap_or_default())
        });
        polls.buffer_unordered(CONCURRENT_POLLS).collect().await
    }
}

fn interval(state: &State) -> Millis {
    let nodes = state.index().nodes().len();
    let attempts = state.index().live();
    let factor = nodes.div_ceil(NODES_PER_INTERVAL).max(attempts.div_ceil(ATTEMPTS_PER_INTERVAL));
    Millis(INTERVAL.0 * factor.max(1) as u64)
}

fn measurable_attempts(state: &State, node: NodeHandle) -> Vec<u64> {
    let has_process = |attempt: &AttemptHandle| {
        state.attempt(*attempt).started.is_some()
            && !matches!(state.task_spec(state.step_of_attempt(*attempt)).program, ProgramSpec::Fake(_))
    };
    state.index().attempts_on(node).filter(has_process).map(|attempt| attempt.0).collect()
}

/// Keeps one reading per live attempt, and only from the node that runs it.
fn accept(state: &State, reports: Vec<(NodeHandle, Vec<Measurement>)>) -> Readings {
    let mut readings = Readings::new();
    for (node, measurements) in reports {
        for measurement in measurements {
            let handle = AttemptHandle(measurement.attempt);
            let Some(attempt) = state.tables().attempts().get(handle) else { continue };
            let Some(usage) = measurement.usage else { continue };

            if attempt.is_live() && attempt.node == node {
                readings.insert(handle, usage);
            }
        }
    }

    readings
}

/// Starts a round with the allocations of the tenants, nodes and services that are sampled.
fn allocations(state: &State) -> Round {
    let index = state.index();
    let mut round = Round::default();
    let mut add = |owner: Owner, is_idle: bool| {
        let sample = round.owners.entry(owner).or_insert(allocation(state, owner));
        // An idle owner is known to use nothing. The usage of the others is unknown until a reading is added.
        if is_idle {
            add_measured(sample, [Some(0), Some(0)]);
        }
    };

    let mut members: BTreeMap<&str, usize> = BTreeMap::new();
    for (&handle, tenant) in state.tables().tenants().iter().filter(|(_, tenant)| !tenant.is_deleted()) {
        let count = members.entry(berth_shares::holder(&tenant.name)).or_default();
        *count += 1;
        if *count <= TENANTS_PER_GROUP_MAX {
            add(Owner::Tenant(handle), index.quotas.account(handle).tree.running == 0);
        }
    }

    for &node in index.nodes().values() {
        add(Owner::Node(node), index.attempts_on(node).next().is_none());
    }

    let mut services_by_tenant = BTreeMap::new();
    for (&job, _) in state.tables().services().iter() {
        let count: &mut usize =
            services_by_tenant.entry(index.quotas.top(state.job(job).tenant)).or_default();
        *count += 1;
        if *count <= SERVICES_PER_TENANT_MAX {
            add(Owner::Service(job), state.instances_of(job).next().is_none());
        }
    }

    round
}

/// Builds a round of samples, adding each attempt's reading to its tenants, its node and its service.
fn round(state: &State, previous: &Readings, readings: &Readings) -> Round {
    let index = state.index();
    let mut round = allocations(state);

    for (&handle, reading) in readings {
        let attempt = state.attempt(handle);
        let step = state.step_of_attempt(handle);

        // Without an earlier reading, use the average since the attempt started.
        let at_start =
            attempt.started.map(|at| Usage { time: Some(time::timestamp(at.0)), ..Usage::default() });
        let cpu = previous.get(&handle).or(at_start.as_ref()).and_then(|before| millicores(before, reading));
        let measured = [(CPU, cpu), (MEMORY, Some(reading.memory_bytes))].map(|(resource, value)| {
            let capacity = state.node(attempt.node).facts.capacity.get(resource)?;
            value.filter(|value| value / PLAUSIBLE_FACTOR <= *capacity)
        });

        let tenant = state.tenant_of_step(step);
        let mut sample = task_allocation(state.task_spec(step));
        add_measured(&mut sample, measured);
        round.attempts.push((handle, index.quotas.top(tenant), sample));

        // `and_modify` skips the owners that the round lacks: jobs that are not services, and owners beyond
        // the limits.
        let tenants = index.quotas.path(tenant).map(|(tenant, _)| Owner::Tenant(tenant));
        for owner in tenants.chain([Owner::Node(attempt.node), Owner::Service(state.run(step.run).job)]) {
            round.owners.entry(owner).and_modify(|sum| add_measured(sum, measured));
        }
    }

    round
}

/// Returns the CPU usage between two readings, or `None` if the node's clock or counter went backwards. The period
/// counts as at least a second, because setting up the sandbox would dominate a shorter one.
///
/// Readings hold cumulative CPU time. An increase of 5 s within 10 s is 500 millicores.
fn millicores(before: &Usage, after: &Usage) -> Option<u64> {
    let elapsed_ms = time::timestamp_ms(after.time).checked_sub(time::timestamp_ms(before.time))?.max(1000);
    let cpu_ms = time::duration_ms(after.cpu).checked_sub(time::duration_ms(before.cpu))?;
    Some(cpu_ms.checked_mul(1000)? / elapsed_ms)
}

/// Adds measurements of CPU and memory to a sample.
fn add_measured(sample: &mut UsageSample, measured: [Option<u64>; 2]) {
    for (resource, value) in [&mut sample.cpu, &mut sample.memory].into_iter().zip(measured) {
        if let (Some(resource), Some(value)) = (resource, value) {
            resource.measured = Some(resource.measured.unwrap_or(0).saturating_add(value));
        }
    }
}

/// Returns the requests and limits of a task.
pub(super) fn task_allocation(spec: &TaskSpec) -> UsageSample {
    let memory_max = spec.memory_max.or_else(|| spec.resources.get(MEMORY).copied());
    let [cpu, memory] = [(CPU, spec.cpu_max), (MEMORY, memory_max)].map(|(resource, limit)| {
        let requested = spec.resources.get(resource).copied().unwrap_or(0);
        Some(ResourceSample { requested, limit, ..ResourceSample::default() })
    });
    UsageSample { time: None, cpu, memory, instances: None }
}

/// Returns the requests, guarantees and limits of a tenant, node or service.
pub(super) fn allocation(state: &State, owner: Owner) -> UsageSample {
    let service = if let Owner::Service(job) = owner { state.service_status(job) } else { None };
    let [cpu, memory] = [CPU, MEMORY].map(|resource| {
        let handle = state.index().resources().get(resource);
        let amount = |amounts: &Resources| handle.map_or(0, |handle| amounts.get(*handle));
        Some(match owner {
            Owner::Node(node) => ResourceSample {
                requested: amount(state.index().used_on(node)),
                limit: state.node(node).facts.capacity.get(resource).copied(),
                ..ResourceSample::default()
            },
            Owner::Service(_) => {
                let live = service
                    .iter()
                    .flat_map(|service| &service.instances)
                    .filter_map(|instance| instance.attempt);
                let requests = live.filter_map(|attempt| {
                    state.task_spec(state.step_of_attempt(attempt)).resources.get(resource).copied()
                });
                ResourceSample {
                    requested: requests.fold(0, u64::saturating_add),
                    ..ResourceSample::default()
                }
            }
            Owner::Tenant(tenant) => {
                let balance = &state.index().quotas.account(tenant).tree;
                ResourceSample {
                    measured: None,
                    requested: amount(&balance.used),
                    guarantee: Some(amount(&balance.guarantee)).filter(|guarantee| *guarantee > 0),
                    limit: Quota::of(state, tenant).limit(resource),
                }
            }
        })
    });

    let instances = service.map(|service| InstanceSample {
        desired: service.desired,
        unavailable: service.desired.saturating_sub(service.ready),
    });
    UsageSample { time: None, cpu, memory, instances }
}

#[cfg(test)]
mod tests {
    use berth_state::testing::Cluster;
    use berth_types::fixtures::{test_job, test_task};

    use super::*;

    #[test]
    fn ignores_foreign_repeated_and_implausible_measurements() {
        let mut cluster = Cluster::new();
        let own = cluster.node("n1");
        let other = cluster.node("n2");
        let run = cluster.run(test_job("j", vec![test_task("a", &[])]));
        let attempt = cluster.place(cluster.task(run, 0, 0), own).unwrap();
        let state = &cluster.state;

        let previous = [(
            attempt,
            Usage {
                time: Some(time::timestamp(10_000)),
                cpu: Some(time::duration(1_000)),
                ..Usage::default()
            },
        )]
        .into();
        let measured = |node, time_ms, cpu_ms, memory_bytes| {
            let usage = Some(Usage {
                time: Some(time::timestamp(time_ms)),
                cpu: Some(time::duration(cpu_ms)),
                memory_bytes,
                ..Usage::default()
            });
            let report = [attempt.0, attempt.0, u64::MAX].map(|attempt| Measurement {
                attempt,
                usage,
                progress: None,
            });

            let round = round(state, &previous, &accept(state, vec![(node, report.into())]));
            let tenant = Owner::Tenant(state.job(state.run(run).job).tenant);
            let [of_node, of_tenant] = [Owner::Node(own), tenant].map(|owner| {
                [round.owners[&owner].cpu, round.owners[&owner].memory].map(|sample| sample?.measured)
            });
            assert_eq!(of_node, of_tenant);
            of_node
        };

        let half_a_core = 500;
        assert_eq!(measured(own, 20_000, 6_000, 77), [Some(half_a_core), Some(77)]);

        // Another node's reading, a clock that went back, an overflow, and a counter that went back.
        assert_eq!(measured(other, 20_000, 6_000, 77), [None, None]);
        assert_eq!(measured(own, 5_000, 6_000, u64::MAX), [None, None]);
        assert_eq!(measured(own, 10_000, u64::MAX, 77), [None, Some(77)]);
        assert_eq!(measured(own, 20_000, 0, 77), [None, Some(77)]);
    }
}
