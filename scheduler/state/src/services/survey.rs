//! Takes a read-only snapshot of a service: the instances that it should have, and the status of those that
//! it has.
//!
//! Reconciliation bases its decisions on this `Survey`. Each replica of a service has an index, and an
//! instance is a run that fills one. During a replacement, an index has two: the predecessor and its
//! successor. A release is a version with its spec. The current release is the latest, and the stable one is
//! the last that was fully rolled out. A survey is built in four steps:
//!
//! 1. `wanted_indexes` lists the indexes that should have an instance.
//! 2. `slots` chooses the release that each of them should run.
//! 3. `observe` derives each instance's status from its run, its health and its node.
//! 4. `due` decides whether the instance should be replaced, and why.
//!
//! Many conditions are timeouts. The survey records the earliest one that is still ahead in `expires`, for
//! the caller's timer. It also counts its `reads`, for the caller to charge to the log entry's work budget.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use berth_types::id::{AttemptHandle, JobHandle, NodeHandle, RunHandle, SpecHandle};
use berth_types::injected_bugs::{Bug, is_injected};
use berth_types::job_spec::{JobSpec, REPLICAS_MAX, Restart, ServiceSpec};
use berth_types::model::{
    AttemptState, Node, NodeState, Release, ReplaceCause, RolloutState, Run, RunState, Service,
    ServiceInstance, Task, TaskState,
};
use berth_types::time::{Millis, Timestamp};

use super::placement::is_eligible_node;
use super::{
    CRASHES_MAX, InstanceStatus, Phase, current_release, has_same_task, health_deadline, instances_in,
    is_per_node, is_singleton, observed_since, predecessor, runs_of_index, successor, task_of_instance,
};
use crate::State;
use crate::cluster::Quota;

/// How long a successor waits for capacity before its predecessor makes room.
const CAPACITY_WAIT: Millis = Millis::from_secs(60);
/// How long an instance waits for placement before the others go on without it.
const PLACEMENT_WAIT: Millis = Millis::from_secs(10);
/// How long the others wait for an index that was down anyway to become ready.
const REPAIR_WAIT: Millis = Millis::from_secs(60);
/// How long a successor waits for the quota of a lost instance, so that a short partition stops nothing.
const QUOTA_WAIT: Millis = Millis::from_secs(15);
/// The interval for conditions whose changes do not wake the service.
const POLL: Millis = Millis::from_secs(5);
/// `recycle.age` is extended by up to one part in this many.
const AGE_JITTER_DIVISOR: u64 = 10;
const READS_PER_INSTANCE: usize = 16;
const READS_PER_NODE: usize = 8;
/// Comparing this many bytes of two specs costs about as much as reading a record.
pub(super) const SPEC_BYTES_PER_READ: u64 = 1024;

/// A service at one point in time.
pub(crate) struct Survey {
    /// The indexes that should have an instance.
    pub(crate) slots: BTreeMap<u32, Slot>,
    /// The unfinished instances, by index and then by age.
    pub(crate) instances: Vec<InstanceStatus>,
    /// The size of the disruption budget.
    pub(crate) max_parallel: usize,
    /// Whether any instance writes to a volume.
    pub(crate) has_data: bool,
    /// Whether the current task differs from the stable one, and the service has no index that could test it.
    pub(crate) lacks_test_instance: bool,
    /// The number of nodes beyond [`REPLICAS_MAX`] that should have a `per_node` instance.
    pub(crate) nodes_left_out: usize,
    /// When the passage of time alone can change the survey.
    pub(crate) expires: Option<Timestamp>,
    /// The cost of the survey.
    pub(crate) reads: usize,
}

/// What the next instance with some index will be like.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Slot {
    pub(crate) release: Release,
    /// See [`ServiceInstance::node`].
    pub(crate) node: Option<NodeHandle>,
    /// False if the index keeps its version, because it is not a canary or the update is paused.
    pub(crate) is_updated: bool,
}

impl Survey {
    /// Returns `None` if the job is not a service.
    pub(crate) fn of(state: &State, job: JobHandle, now: Timestamp) -> Option<Survey> {
        let service = state.service(job)?;
        let current = current_release(state, job);
        let spec = state.spec(current.spec);
        let surveyor = Surveyor {
            state,
            job,
            service,
            current,
            spec,
            policy: spec.service.as_ref()?,
            leader: service.leadership.holder.map(|attempt| state.run(state.step_of_attempt(attempt).run)),
            now,
            expires: Cell::default(),
            reads: Cell::default(),
            compared: RefCell::default(),
            lacks_nodes: OnceCell::new(),
        };

        let mut indexes = surveyor.wanted_indexes();
        let nodes_left_out = indexes.split_off(&REPLICAS_MAX).len();
        let slots = surveyor.slots(indexes);

        let instances = state.instances_of(job).map(|(index, run, record)| {
            let status = surveyor.observe(index, run, record);
            let due = slots.get(&index).and_then(|slot| surveyor.due(&status, record, slot));
            InstanceStatus { due, ..status }
        });
        let instances: Vec<InstanceStatus> = instances.collect();

        let is_stable = |stable: Release| surveyor.has_same_task(stable.spec, current.spec);
        let lacks_test_instance = slots.is_empty() && !service.stable.is_some_and(is_stable);

        let reads = surveyor.reads.get() + READS_PER_INSTANCE * (slots.len() + instances.len());
        let has_data = instances
            .iter()
            .any(|instance| state.spec(state.run(instance.run).spec).tasks[0].writes_volume());
        let max_parallel =
            surveyor.policy.update.max_parallel as usize + usize::from(is_injected(Bug::BudgetOffByOne));
        Some(Survey {
            slots,
            instances,
            max_parallel,
            has_data,
            lacks_test_instance,
            nodes_left_out,
            expires: surveyor.expires.get(),
            reads,
        })
    }

    /// Returns the instances of each index that has any, oldest first.
    pub(crate) fn by_index(&self) -> impl Iterator<Item = &[InstanceStatus]> {
        self.instances.chunk_by(|a, b| a.index == b.index)
    }

    /// Returns the instances with this index, oldest first.
    pub(crate) fn instances_at(&self, index: u32) -> impl Iterator<Item = &InstanceStatus> {
        let first = self.instances.partition_point(|instance| instance.index < index);
        self.instances[first..].iter().take_while(move |instance| instance.index == index)
    }

    /// Returns true if every wanted index has exactly one instance, and there are no others.
    pub(crate) fn is_complete(&self) -> bool {
        self.slots.keys().eq(self.instances.iter().map(|instance| &instance.index))
    }
}

/// The order in which indexes are chosen as canaries.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum CanaryRank {
    /// The index already runs the current version.
    Current,
    /// It runs neither the current nor the stable version, like the canary of a superseded update.
    Superseded,
    Stable,
    Leader,
    /// It waits for a node, so it cannot test a version.
    Stranded,
}

/// Builds a [`Survey`], and tracks its cost and its earliest deadline on the way.
struct Surveyor<'a> {
    state: &'a State,
    job: JobHandle,
    service: &'a Service,
    current: Release,
    spec: &'a JobSpec,
    policy: &'a ServiceSpec,
    leader: Option<&'a Run>,
    now: Timestamp,
    expires: Cell<Option<Timestamp>>,
    reads: Cell<usize>,
    /// Caches `has_same_task` for each pair of specs, because comparing specs is expensive.
    compared: RefCell<BTreeMap<(SpecHandle, SpecHandle), bool>>,
    /// Whether a node that could run an instance is out of service.
    lacks_nodes: OnceCell<bool>,
}

impl Surveyor<'_> {
    /// Returns true if a deadline has passed, and otherwise makes the survey expire by then. Every comparison
    /// with the clock must use this, or nothing would wake the service at the deadline.
    fn has_passed(&self, deadline: Timestamp) -> bool {
        if deadline > self.now {
            self.expire_at(deadline);
        }
        deadline <= self.now
    }

    fn expire_at(&self, at: Timestamp) {
        self.expires.set(Some(self.expires.get().map_or(at, |earlier| earlier.min(at))));
    }

    fn charge(&self, reads: usize) {
        self.reads.set(self.reads.get().saturating_add(reads));
    }

    fn has_same_task(&self, a: SpecHandle, b: SpecHandle) -> bool {
        let compare = || {
            self.charge(usize::try_from(self.state.spec_record(a).memory / SPEC_BYTES_PER_READ).unwrap_or(0));
            has_same_task(self.state.spec(a), self.state.spec(b))
        };
        a == b || *self.compared.borrow_mut().entry((a, b)).or_insert_with(compare)
    }

    /// Returns the indexes that should have an instance, each with its node if the service is `per_node`.
    fn wanted_indexes(&self) -> BTreeMap<u32, Option<NodeHandle>> {
        let state = self.state;
        if !state.job(self.job).enabled {
            return BTreeMap::new();
        }
        if !is_per_node(self.spec) {
            return self.service.indexes().map(|index| (index, None)).collect();
        }

        let mut indexes = BTreeMap::new();
        let mut taken = BTreeSet::new();
        let mut placed = BTreeSet::new();
        for (index, run, instance) in state.instances_of(self.job) {
            taken.insert(index);
            let run = state.run(run);
            let Some(node) = instance.node else { continue };

            indexes.insert(node, index);
            if task_of_instance(state, run).is_some() || state.kept_nodes(run.first_step).contains(&node) {
                placed.insert(node);
            }
        }

        // A node keeps the index of its instance, and a node without one gets the lowest free index.
        self.charge(READS_PER_NODE * state.tables.nodes().len());
        let mut free = (0..u32::MAX).filter(|index| !taken.contains(index));
        let mut wanted = BTreeMap::new();
        for (handle, node) in state.tables.nodes().iter() {
            if self.wants_node(handle, node, placed.contains(&handle))
                && let Some(index) = indexes.get(&handle).copied().or_else(|| free.next())
            {
                wanted.insert(index, Some(handle));
            }
        }
        wanted
    }

    /// Returns true if a node should have an instance of a `per_node` service.
    fn wants_node(&self, handle: NodeHandle, node: &Node, has_instance: bool) -> bool {
        let state = self.state;
        if !is_eligible_node(state, self.job, handle) {
            return false;
        }
        if node.unschedulable_reason().is_none() {
            return true;
        }
        if !has_instance || !node.owns_name() {
            return false;
        }

        // The other tasks on a draining node may depend on the instance, so it leaves last.
        let mut attempts = state.index.attempts_on(handle).inspect(|_| self.charge(READS_PER_NODE));
        if !node.is_draining() || attempts.any(|attempt| !state.is_per_node(attempt)) {
            return true;
        }

        self.charge(state.index.running_runs().len());
        state.drain_awaits_runs(handle)
    }

    /// Returns true if nothing can start on a node, not even in place of an instance that runs there.
    fn is_closed(&self, node: NodeHandle) -> bool {
        self.state.tables.nodes().get(node).is_none_or(|node| !node.accepts_restarts())
    }

    /// Returns true if a task that waits for its next attempt has lost its place, and has not found another for a while.
    fn cannot_restart(&self, task: &Task) -> bool {
        let last = self.state.attempt(task.latest);
        !self.state.may_restart_on(self.state.step(task.step), last.node)
            && matches!(last.state, AttemptState::Ended { at, .. } if self.has_passed(at + PLACEMENT_WAIT))
    }

    /// Returns true if an unplaced instance is waiting for a node that is out of service, so that its version
    /// is not to blame.
    fn waits_for_node(&self, run: &Run, record: &ServiceInstance) -> bool {
        let state = self.state;
        let is_out =
            |node| state.tables.nodes().get(node).is_none_or(|node| node.unschedulable_reason().is_some());

        // If the instance is bound to one node, only that node matters.
        let affinities = state.affinities(state.step(run.first_step));
        let home = record.node.or_else(|| affinities.iter().find_map(|affinity| affinity.home()));
        if let Some(node) = home {
            return is_out(node) && !state.may_restart_on(state.step(run.first_step), node);
        }

        // A successor that was never placed could use its predecessor's node. If that node is in service, the
        // new release may simply be too large, unless another instance already runs it there.
        if let Some(node) = record.replaces_ready_on
            && task_of_instance(state, run).is_none()
            && !self.runs_release_on(node, run.spec)
        {
            return self.is_closed(node);
        }
        self.lacks_nodes()
    }

    /// Returns true if an instance with this release runs on a node, which shows that the release fits there.
    fn runs_release_on(&self, node: NodeHandle, spec: SpecHandle) -> bool {
        let state = self.state;
        let mut runs = state
            .index
            .attempts_on(node)
            .inspect(|_| self.charge(1))
            .map(|attempt| state.run(state.step_of_attempt(attempt).run));
        runs.any(|run| run.job == self.job && self.has_same_task(run.spec, spec))
    }

    fn lacks_nodes(&self) -> bool {
        let state = self.state;
        *self.lacks_nodes.get_or_init(|| {
            self.charge(state.tables.nodes().len());
            state.tables.nodes().iter().any(|(node, record)| {
                record.unschedulable_reason().is_some() && is_eligible_node(state, self.job, node)
            })
        })
    }

    fn canary_rank(&self, index: u32) -> CanaryRank {
        self.charge(READS_PER_INSTANCE);
        let newest = runs_of_index(self.state, self.job, index).last().map(|run| self.state.run(run));
        let runs = |release: Release| newest.is_some_and(|run| self.has_same_task(run.spec, release.spec));
        let is_stranded = |(index, run, record)| self.observe(index, run, record).stranded;
        let has_proven = instances_in(self.state, self.job, index..=index)
            .last()
            .is_some_and(|(.., record)| record.proven);
        let has_proven_current = runs(self.current) && has_proven;

        if !has_proven_current && instances_in(self.state, self.job, index..=index).any(is_stranded) {
            CanaryRank::Stranded
        } else if runs(self.current) {
            CanaryRank::Current
        } else if self.leader.is_some_and(|leader| leader.cause.instance_index() == Some(index)) {
            CanaryRank::Leader
        } else if self.service.stable.is_some_and(runs) {
            CanaryRank::Stable
        } else {
            CanaryRank::Superseded
        }
    }

    /// Chooses the release for each wanted index. Until an update is promoted, the best canaries come first.
    fn slots(&self, indexes: BTreeMap<u32, Option<NodeHandle>>) -> BTreeMap<u32, Slot> {
        let mut indexes = Vec::from_iter(indexes);
        if !self.service.rollout.promoted {
            indexes.sort_by_cached_key(|(index, _)| self.canary_rank(*index));
        }

        (0..)
            .zip(indexes)
            .map(|(position, (index, node))| (index, self.slot(position, index, node)))
            .collect()
    }

    /// Chooses the release for an index. `position` is its place in the order of [`CanaryRank`].
    fn slot(&self, position: u32, index: u32, node: Option<NodeHandle>) -> Slot {
        let rollout = &self.service.rollout;
        let is_paused = rollout.state == RolloutState::Paused;
        if !is_paused && (rollout.promoted || position < self.policy.update.canary) {
            return Slot { release: self.current, node, is_updated: true };
        }

        // The index is not being updated. It keeps the release of its instance, and falls back to the stable
        // release and then to the current one.
        let mut runs = runs_of_index(self.state, self.job, index).map(|run| self.state.run(run));
        let own =
            runs.find(|run| !is_draining(run)).map(|run| Release { version: run.version, spec: run.spec });

        // The failed version may have written files that the stable one cannot read.
        let has_newer_files = is_paused && self.spec.tasks[0].writes_volume();
        let stable = if has_newer_files { None } else { self.service.stable };
        let stable = stable
            .filter(|stable| self.state.spec(stable.spec).tasks[0].replicas_error(position + 1).is_none());

        let earlier = own.or(stable).filter(|release| !self.has_same_task(release.spec, self.current.spec));
        Slot { release: earlier.unwrap_or(self.current), node, is_updated: false }
    }

    /// Returns an instance's status, except for [`InstanceStatus::due`].
    ///
    /// The order of the operands of `&&` and `||` matters here. [`Self::has_passed`] schedules another survey
    /// for a deadline in the future, so it comes after the conditions under which that deadline applies.
    fn observe(&self, index: u32, handle: RunHandle, record: &ServiceInstance) -> InstanceStatus {
        let state = self.state;
        let run = self.state.run(handle);
        let spec = state.spec(run.spec);
        let task = task_of_instance(state, run);
        let attempt = task.filter(|task| task.state == TaskState::Live).map(|task| task.latest);
        let health = attempt.and_then(|attempt| state.tables.health().get(&attempt));
        let since = health.map_or(run.started.unwrap_or(run.created), |health| health.since);
        let node = attempt.map(|attempt| state.attempt(attempt).node);
        let host = node.map(|node| state.node(node));
        let phase = self.phase(run, task);

        // Both closures call `has_passed`, so they may schedule a survey too.
        let is_ready_for = |duration: Millis| phase == Phase::Ready && self.has_passed(since + duration);
        let is_unplaced = task.is_none() && run.state == RunState::Active;
        let has_waited =
            |duration: Millis| is_unplaced && self.has_passed(observed_since(state, since) + duration);
        let start_timeout =
            spec.tasks[0].service.as_ref().map_or(Millis(0), |service| service.health.start_timeout);

        // An instance is tied if its successor would need the same node. It lacks room if it has waited too
        // long for a place, either for its first attempt or for a restart.
        let is_tied = self.is_tied(run, record);
        let lacks_room = (has_waited(PLACEMENT_WAIT) && !self.has_kept_place(run))
            || (phase == Phase::Waiting && task.is_some_and(|task| self.cannot_restart(task)));

        // An instance is stranded if it has to wait for a node. There are three cases:
        // - Its node is lost, and it cannot be given up, because it is tied to the node or must never run
        //   twice, or because a maintenance window is open.
        // - It is tied to a node on which no successor could start (`is_cut_off`). A drain is an exception
        //   for an instance that is not `per_node`, because the drain must be able to stop it.
        // - It cannot be placed because a node is out of service.
        let is_lost = host.is_some_and(|host| host.state != NodeState::Ready);
        let is_cut_off = is_tied
            && host.is_some_and(|host| {
                !host.accepts_restarts() && (record.node.is_some() || !host.is_draining())
            });
        let may_run_twice = !is_singleton(spec) && !is_singleton(self.spec);
        let may_abandon = is_lost && !is_tied && may_run_twice;
        let stranded = (is_lost && (!may_abandon || self.in_maintenance()))
            || is_cut_off
            || (lacks_room && self.waits_for_node(run, record));

        // Crashes stop counting once the instance has stayed ready for long enough.
        let task_handle = task.map(|_| state.step(run.first_step).first_task);
        let crashes = task_handle.map_or(0, |task| state.crashes(task));
        let crashes = if crashes > 0 && is_ready_for(Restart::RESET_AFTER) { 0 } else { crashes };

        let overdue = match attempt {
            Some(attempt) => self.is_attempt_overdue(attempt, phase, record, start_timeout),
            None => {
                // Without an attempt, only the successor of a ready instance can be overdue. It gets the time
                // after which its predecessor makes room, plus the time to start.
                let is_late = record.replaces_ready_on.is_some()
                    && !stranded
                    && has_waited(CAPACITY_WAIT + start_timeout);

                // While its predecessor serves, an instance can wait for a node to return.
                let may_wait = || predecessor(state, handle).is_some() && self.lacks_nodes();
                is_late && !may_wait()
            }
        };

        // Whether the specs let a successor run beside this instance. `may_overlap` also considers the node.
        let specs_allow_overlap =
            self.policy.update.overlap && may_run_twice && spec.tasks[0].overlap_conflict().is_none();
        let outdated = record.unknown_spec || !self.has_same_task(run.spec, self.current.spec);

        // Either of these makes the instance `stalled`. A repair starts an index that was down anyway.
        let is_failing = overdue || crashes >= CRASHES_MAX;
        let is_slow_repair = phase == Phase::Starting
            && record.replaces_ready_on.is_none()
            && !is_tied
            && self.has_passed(since + REPAIR_WAIT);

        // If even the stable version fails on this index, the next version is not to blame for failing there.
        // Clearing `replaces_ready_on` below marks the index as one that was broken already.
        let fails_anyway = outdated
            && is_failing
            && self.service.stable.is_some_and(|stable| self.has_same_task(run.spec, stable.spec));
        let is_unplaced_successor = is_unplaced && predecessor(state, handle).is_some();

        InstanceStatus {
            run: handle,
            index,
            phase,
            since,
            attempt,
            node,
            outdated,
            leader: self.leader.is_some_and(|leader| leader.id == run.id),
            restarts: task_handle.map_or(0, |task| state.restarts(task)),
            crashes,
            due: None,
            healthy: is_ready_for(self.policy.update.min_healthy),
            hold: None,
            stranded,
            stalled: is_lost || lacks_room || is_failing || is_slow_repair,
            replaces_ready_on: if fails_anyway { None } else { record.replaces_ready_on },
            proven: record.proven,
            overdue,
            may_overlap: may_abandon
                || (specs_allow_overlap && host.is_some_and(|host| !is_tied || host.drain.is_none())),
            may_abandon,
            lacks_capacity: is_unplaced_successor && has_waited(CAPACITY_WAIT),
            lacks_quota: is_unplaced_successor && has_waited(QUOTA_WAIT) && self.lacks_quota(run),
        }
    }

    /// Returns true if capacity is kept for an instance on a node where it may start.
    fn has_kept_place(&self, run: &Run) -> bool {
        let state = self.state;
        state
            .kept_nodes(run.first_step)
            .iter()
            .any(|&node| !self.is_closed(node) && !state.violates_distinct(state.step(run.first_step), node))
    }

    /// Returns true if a live attempt has taken too long to become ready, or to show that it stays ready.
    fn is_attempt_overdue(
        &self,
        attempt: AttemptHandle,
        phase: Phase,
        record: &ServiceInstance,
        start_timeout: Millis,
    ) -> bool {
        let state = self.state;
        if !matches!(phase, Phase::Starting | Phase::Unready) {
            return false;
        }

        let proof_deadline = observed_since(state, state.attempt(attempt).placed) + start_timeout;
        let Some(deadline) = health_deadline(state, attempt) else { return false };
        if self.has_passed(deadline) {
            return true;
        }

        // Without this second deadline, an instance whose readiness flaps could hold up an update forever.
        phase == Phase::Unready && !record.proven && self.has_passed(proof_deadline)
    }

    fn phase(&self, run: &Run, task: Option<&Task>) -> Phase {
        let state = self.state;
        if is_draining(run) {
            return Phase::Draining;
        }

        let attempt = match task {
            Some(Task { state: TaskState::Live, latest, .. }) => *latest,
            Some(Task { state: TaskState::Backoff { .. }, .. }) => return Phase::Backoff,
            Some(_) | None => return Phase::Waiting,
        };

        if state.is_ready(attempt) {
            Phase::Ready
        } else if state.node(state.attempt(attempt).node).state != NodeState::Ready {
            Phase::Lost
        } else if state.tables.health().get(&attempt).is_some_and(|health| health.status.is_in_backoff()) {
            Phase::Backoff
        } else if state.tables.health().get(&attempt).is_some_and(|health| health.was_ready) {
            Phase::Unready
        } else {
            Phase::Starting
        }
    }

    /// Returns true if an instance's successor would need the same node.
    fn is_tied(&self, run: &Run, record: &ServiceInstance) -> bool {
        record.node.is_some() || !self.state.spec(run.spec).tasks[0].volumes.is_empty()
    }

    fn lacks_quota(&self, run: &Run) -> bool {
        let state = self.state;
        self.expire_at(self.now + POLL);

        // If no node is connected, the servers are the ones that are cut off, and more quota would not help.
        if state.connected_nodes() == 0 {
            return false;
        }

        let claim = state.claim_of(state.step(run.first_step));
        Quota::of(state, state.job(self.job).tenant).excess(claim, 1).is_some()
    }

    /// Returns why an instance should be replaced.
    fn due(&self, status: &InstanceStatus, record: &ServiceInstance, slot: &Slot) -> Option<ReplaceCause> {
        let state = self.state;
        let run = self.state.run(status.run);
        match status.phase {
            Phase::Draining => return None,
            Phase::Lost => {
                let is_due = status.may_abandon && !self.in_maintenance() && !self.expects_return(status);
                return is_due.then_some(ReplaceCause::NodeLost);
            }
            // The instance runs a version that a restored backup lacks, so a replacement would downgrade it.
            // Only an explicit restart may do that.
            _ if record.unknown_spec && !slot.is_updated => {
                return record.restart.filter(|cause| *cause == ReplaceCause::Restart);
            }
            Phase::Waiting | Phase::Starting | Phase::Ready | Phase::Unready | Phase::Backoff => {}
        }

        let host = status.node.map(|node| state.node(node));
        let is_closed = status.node.is_some_and(|node| self.is_closed(node));
        let must_leave = record.node.is_none() && host.is_some_and(|host| host.is_draining());
        if is_closed && self.is_tied(run, record) {
            // A successor could not start, so only a drain justifies stopping the instance.
            return must_leave.then_some(ReplaceCause::Drain);
        }

        let health = status.attempt.and_then(|attempt| state.tables.health().get(&attempt));
        let is_old = |age: Millis| self.is_old(run, age);

        // The first cause that applies wins. All are evaluated, because checking the age also sets its timer.
        let causes = [
            // For an instance that is not ready, an update is the better cause, because it needs no budget.
            (ReplaceCause::Drain, must_leave && status.is_ready()),
            (ReplaceCause::Update, record.unknown_spec || !self.has_same_task(run.spec, slot.release.spec)),
            (ReplaceCause::Drain, must_leave),
            (ReplaceCause::Unhealthy, status.overdue && status.attempt.is_some()),
            (ReplaceCause::Memory, record.proven && health.is_some_and(|health| health.status.over_memory)),
            (ReplaceCause::Age, record.proven && self.policy.recycle.age.is_some_and(is_old)),
        ];
        causes.into_iter().find_map(|(cause, applies)| applies.then_some(cause)).or(record.restart)
    }

    /// Returns true if it is too early to replace a lost instance, because its node may be about to return.
    fn expects_return(&self, lost: &InstanceStatus) -> bool {
        let state = self.state;
        let Some(grace_end) = lost.node.and_then(|node| state.grace_end(state.node(node))) else {
            return false;
        };
        // A replacement that has begun continues.
        if successor(state, lost.run).is_some() {
            return false;
        }

        // The answer depends on other nodes, whose changes do not wake the service.
        self.expire_at(self.now + POLL);
        state.connected_nodes() == 0 || !self.has_passed(grace_end)
    }

    /// Returns true if an instance is due for `recycle.age`.
    ///
    /// Once the leader is due, so are the instances that were created less than half of `age` after it.
    /// Otherwise one of them would become the leader and soon be recycled in turn, which would cause a second
    /// failover.
    fn is_old(&self, run: &Run, age: Millis) -> bool {
        let has_aged = |run: &Run| {
            self.has_passed(run.created + age + Millis(age.0 / AGE_JITTER_DIVISOR).jitter(run.id.0))
        };
        if has_aged(run) {
            return true;
        }

        let Some(leader) = self.leader else { return false };
        run.created < leader.created + Millis(age.0 / 2) && has_aged(leader)
    }

    /// Returns true during a maintenance window. The survey then expires within `POLL`, in case the window
    /// ends early.
    fn in_maintenance(&self) -> bool {
        let window = self.state.tables.header.maintenance;
        window.is_some_and(|window| !self.has_passed(window.until.min(self.now + POLL)))
    }
}

fn is_draining(run: &Run) -> bool {
    matches!(run.state, RunState::Cancelling { .. })
}
