//! Checks the indexes and the disruption budget of services after every log entry.
//!
//! The checks share no code with the replacement rule, and ignore its bookkeeping. They derive everything from runs,
//! attempts, reported health and the spec.
//!
//! Each replica of a service has an index, and an instance is a run that fills one. The disruption budget,
//! `max_parallel`, limits how many ready instances are replaced at once. With `overlap`, the successor starts
//! before the old instance stops.
//!
//! A `Snapshot` shows a service after the entry, and `Observed` remembers its runs from before. Comparing the
//! two reveals which replacements the entry has begun, and which instances it has stopped.

use std::collections::{BTreeMap, BTreeSet};

use berth_state::State;
use berth_types::id::{AttemptHandle, JobHandle, NodeHandle, RunHandle};
use berth_types::job_spec::{Replicas, ServiceSpec};
use berth_types::model::{AttemptState, Node, NodeState, RolloutState, RunCause, RunState};
use berth_types::reason::EndReason;
use berth_types::time::Millis;

use crate::counts::Counts;

/// How long a successor must lack capacity before a service with overlap may stop an instance first.
const CAPACITY_WAIT: Millis = Millis::from_secs(60);

/// How long a successor must wait for a node before other replacements may begin.
const PLACEMENT_WAIT: Millis = Millis::from_secs(10);

/// A node may be lost for this long without any of its instances being replaced.
const SHORT_SILENCE: Millis = Millis::from_secs(30);

#[derive(Debug, Default)]
pub(crate) struct Services {
    observed: BTreeMap<JobHandle, Observed>,
    /// Every attempt of a service task so far, because the state retains only the latest. The attempts of a singleton
    /// come with their service and index.
    pub(crate) attempts: BTreeMap<AttemptHandle, Option<(JobHandle, u32)>>,
}

/// What is remembered about one service.
#[derive(Debug, Default)]
struct Observed {
    /// The unfinished runs after the previous entry, and whether each was being stopped.
    runs: BTreeMap<RunHandle, bool>,
    /// For each index whose ready instance is being replaced, the new run.
    replacements: BTreeMap<u32, RunHandle>,
    /// The new runs that have been ready for `min_healthy` at some time.
    proven: BTreeSet<RunHandle>,
}

/// The unfinished runs of each index, oldest first.
type Indexes = BTreeMap<u32, Vec<Instance>>;

#[derive(Debug)]
struct Instance {
    run: RunHandle,
    is_stopping: bool,
    live: Option<(AttemptHandle, NodeHandle)>,
    /// For how long it has passed its health check, if its node is connected.
    passing_for: Option<Millis>,
}

impl Instance {
    fn is_ready_for(&self, duration: Millis) -> bool {
        !self.is_stopping && self.passing_for >= Some(duration)
    }

    fn is_ready(&self) -> bool {
        self.is_ready_for(Millis(0))
    }
}

/// One service after a log entry.
struct Snapshot<'a> {
    state: &'a State,
    job: JobHandle,
    spec: &'a ServiceSpec,
    /// The indexes that should have an instance. Empty with `per_node`.
    wanted: BTreeSet<u32>,
    indexes: Indexes,
}

impl Services {
    pub(crate) fn check(&mut self, state: &State, counts: &mut Counts) -> Result<(), String> {
        for service in Snapshot::all(state) {
            let observed = self.observed.entry(service.job).or_default();
            observed.check(&service, counts).map_err(|message| {
                format!("service `{}`: {message}: {:#?}", state.job(service.job).name, service.indexes)
            })?;

            observed.runs =
                service.instances().map(|(_, instance)| (instance.run, instance.is_stopping)).collect();
            if !service.spec.update.overlap && service.spec.replicas != Replicas::PerNode {
                let live = service
                    .instances()
                    .filter_map(|(index, instance)| Some((instance.live?.0, Some((service.job, index)))));
                self.attempts.extend(live);
            }
        }

        for (attempt, _) in state.tables().health().iter() {
            self.attempts.entry(*attempt).or_default();
        }
        Ok(())
    }
}

/// Returns a service that does not have exactly the instances that it should have, all ready and up to date.
pub(crate) fn find_unsettled(state: &State) -> Option<JobHandle> {
    Snapshot::all(state).find(|service| !service.is_settled()).map(|service| service.job)
}

/// Returns true if a node is lost, and every instance on the nodes that are in service is ready. Services without volumes must
/// also have finished their updates.
pub(crate) fn have_progressed(state: &State) -> bool {
    let is_in_service = |instance: &Instance| {
        instance.live.is_some_and(|(_, node)| state.node(node).unschedulable_reason().is_none())
    };

    !state.index().disconnected().is_empty()
        && Snapshot::all(state).all(|service| {
            let tasks = &state.spec(state.job(service.job).spec).tasks;
            let running = || {
                service.instances().map(|(_, instance)| instance).filter(|instance| is_in_service(instance))
            };
            let is_updated =
                state.service(service.job).is_some_and(|record| record.rollout.state == RolloutState::Done)
                    && running().all(|instance| state.spec(state.run(instance.run).spec).tasks == *tasks);
            running().all(Instance::is_ready) && (is_updated || service.has_volumes())
        })
}

impl<'a> Snapshot<'a> {
    fn has_volumes(&self) -> bool {
        self.state.spec(self.state.job(self.job).spec).tasks[0].writes_volume()
    }

    fn all(state: &'a State) -> impl Iterator<Item = Snapshot<'a>> {
        state.tables().services().iter().filter_map(move |(&job, service)| {
            let mut indexes = Indexes::new();
            for run in state.index().active_runs_of(job) {
                let RunCause::Instance { index, .. } = state.run(run).cause else {
                    panic!("{run:?} is not an instance")
                };
                indexes.entry(index).or_default().push(observe(state, run));
            }

            let wanted = if state.job(job).enabled { service.indexes().collect() } else { BTreeSet::new() };
            Some(Snapshot {
                state,
                job,
                spec: state.spec(state.job(job).spec).service.as_deref()?,
                wanted,
                indexes,
            })
        })
    }

    fn instances(&self) -> impl Iterator<Item = (u32, &Instance)> {
        self.indexes.iter().flat_map(|(index, runs)| runs.iter().map(|instance| (*index, instance)))
    }

    /// An index has at most two runs, and both are live only with overlap. Under `distinct` or `per_node`, a node has one index.
    fn check_indexes(&self) -> Result<(), String> {
        let live_max = if self.spec.update.overlap { 2 } else { 1 };
        for (index, runs) in &self.indexes {
            if runs.len() > 2 || runs.iter().filter(|instance| instance.live.is_some()).count() > live_max {
                return Err(format!("index {index} is not unique"));
            }
        }

        let mut owners = BTreeMap::new();
        let shares_node = self.instances().any(|(index, instance)| {
            instance.live.is_some_and(|(_, node)| *owners.entry(node).or_insert(index) != index)
        });
        let is_distinct = self.state.spec(self.state.job(self.job).spec).tasks[0].one_per_node;
        if shares_node && (is_distinct || self.spec.replicas == Replicas::PerNode) {
            return Err("two indexes share a node".to_owned());
        }
        Ok(())
    }

    fn is_settled(&self) -> bool {
        let state = self.state;
        let tasks = &state.spec(state.job(self.job).spec).tasks;
        let is_complete = if self.spec.replicas == Replicas::PerNode {
            let covered: BTreeSet<_> =
                self.instances().filter_map(|(_, instance)| Some(instance.live?.1)).collect();
            state
                .tables()
                .nodes()
                .iter()
                .all(|(handle, node)| node.unschedulable_reason().is_some() || covered.contains(&handle))
        } else {
            self.indexes.keys().eq(&self.wanted)
        };

        let is_current = |instance: &Instance| state.spec(state.run(instance.run).spec).tasks == *tasks;
        let all_current_and_ready = self
            .indexes
            .values()
            .all(|runs| matches!(&runs[..], [only] if only.is_ready() && is_current(only)));
        is_complete && all_current_and_ready
    }

    /// Returns true if the replacement by `successor` is held up by a node that is out of service. `runs` are those
    /// of its index.
    fn waits_for_node(&self, runs: &[Instance], successor: RunHandle) -> bool {
        let state = self.state;
        let tables = state.tables();
        let is_out = |node: &Node| node.unschedulable_reason().is_some();
        let is_pinned = self.has_volumes() || self.spec.replicas == Replicas::PerNode;
        let has_waited =
            tables.runs().get(successor).is_some_and(|run| run.created + PLACEMENT_WAIT <= state.time());
        let lacks_a_node =
            tables.nodes().iter().any(|(_, node)| is_out(node)) || !tables.removed().is_empty();

        runs.iter().any(|instance| {
            let Some((_, node)) = instance.live else { return has_waited && lacks_a_node };
            let node = state.node(node);
            node.state != NodeState::Ready || (is_pinned && is_out(node))
        })
    }
}

fn observe(state: &State, run: RunHandle) -> Instance {
    let is_stopping = matches!(state.run(run).state, RunState::Cancelling { .. });
    let latest = state.latest_attempt(state.step(state.run(run).step(0)), 0);
    let live = latest
        .filter(|attempt| state.attempt(*attempt).is_live())
        .map(|attempt| (attempt, state.attempt(attempt).node));

    let passing_for = live.and_then(|(attempt, node)| {
        // Preemption and drain deadlines override the budget. So does moving an instance that has crashed, although its
        // node may restart it and report it as ready before the stop arrives.
        let is_evicted = matches!(
            state.attempt(attempt).state,
            AttemptState::Stopping(EndReason::Preempted | EndReason::FailedExit(_))
        );
        let health = state.tables().health().get(&attempt)?;
        if !health.status.ready || is_evicted || state.node(node).state != NodeState::Ready {
            return None;
        }
        Some(state.time().since(health.since))
    });
    Instance { run, is_stopping, live, passing_for }
}

impl Observed {
    fn check(&mut self, service: &Snapshot<'_>, counts: &mut Counts) -> Result<(), String> {
        service.check_indexes()?;
        self.check_silences(service)?;
        self.check_replacements(service, counts)?;
        self.check_stops(service, counts)
    }

    /// No replacement begins for an instance whose node has only just been lost, unless that node is being drained.
    fn check_silences(&self, service: &Snapshot<'_>) -> Result<(), String> {
        let state = service.state;
        for (index, runs) in &service.indexes {
            let [old, new] = &runs[..] else { continue };
            let Some((_, node)) = old.live else { continue };
            let NodeState::Lost { at } = state.node(node).state else { continue };

            let has_begun =
                !old.is_stopping && self.runs.contains_key(&old.run) && !self.runs.contains_key(&new.run);
            if has_begun && state.time() < at + SHORT_SILENCE && !state.node(node).is_draining() {
                return Err(format!("index {index} is replaced after a short silence"));
            }
        }
        Ok(())
    }

    /// At most `max_parallel` ready instances are being replaced. A replacement lasts until the old run has finished
    /// and the new one has been ready for `min_healthy`, or until the new one is given up. It does not count once it has
    /// waited for a node that is out of service. If the new run fails after `min_healthy`, Berth has not caused that outage.
    fn check_replacements(&mut self, service: &Snapshot<'_>, counts: &mut Counts) -> Result<(), String> {
        let policy = service.spec.update;

        // Forget the replacements that no longer use the budget. The loop below adds those that this entry
        // has begun.
        self.replacements.retain(|index, run| {
            let runs = service.indexes.get(index).map(Vec::as_slice).unwrap_or_default();
            let new = runs.iter().find(|instance| instance.run == *run && !instance.is_stopping);
            if service.waits_for_node(runs, *run) {
                return false;
            }

            let Some(new) = new else { return false };
            if new.is_ready_for(policy.min_healthy) {
                self.proven.insert(*run);
            }
            let has_predecessor = runs[0].run != *run;
            !self.proven.contains(run) || (has_predecessor && new.is_ready())
        });

        for (index, runs) in &service.indexes {
            if let [old, new] = &runs[..]
                && self.was_serving(old)
                && !self.runs.contains_key(&new.run)
            {
                self.replacements.insert(*index, new.run);
                counts.replacements += 1;
            }
        }

        if self.replacements.len() > policy.max_parallel as usize {
            return Err(format!(
                "the disruption budget is exceeded by the replacements {:?}",
                self.replacements
            ));
        }
        Ok(())
    }

    /// With overlap, a ready instance is stopped only after its successor has been ready for `min_healthy`, or has
    /// long lacked capacity. With volumes, the stop leaves at most `max_parallel` indexes unready.
    fn check_stops(&self, service: &Snapshot<'_>, counts: &mut Counts) -> Result<(), String> {
        let state = service.state;
        let policy = service.spec.update;
        let wanted = service.indexes.iter().filter(|(index, _)| service.wanted.contains(index));
        let ready = wanted.clone().filter(|(_, runs)| runs.iter().any(Instance::is_ready)).count();

        for (index, runs) in wanted.filter(|(_, runs)| runs[0].is_stopping && self.was_serving(&runs[0])) {
            let is_allowed = if policy.overlap {
                runs.get(1).is_some_and(|new| {
                    let is_starved =
                        new.live.is_none() && state.run(new.run).created + CAPACITY_WAIT <= state.time();
                    new.is_ready_for(policy.min_healthy) || (is_starved && ready > 0)
                })
            } else {
                counts.replacements_in_place += 1;
                runs.len() == 2
                    && (!service.has_volumes()
                        || service.wanted.len() - ready <= policy.max_parallel as usize)
            };
            if !is_allowed {
                return Err(format!("the disruption budget did not allow stopping index {index}"));
            }
        }
        Ok(())
    }

    /// Returns true if an instance is ready, or would be if this entry had not stopped it.
    fn was_serving(&self, instance: &Instance) -> bool {
        instance.passing_for.is_some() && self.runs.get(&instance.run) == Some(&false)
    }
}
