//! The cluster model on which a pass simulates its decisions: pending demand, free capacity per host, and
//! quota usage.
//!
//! A *pass* is one round of scheduling. It works through the pending *steps*, each a set of identical tasks
//! of one run, and every decision has to see the effects of the earlier ones. For each task, the pass calls:
//!
//! 1. `eligible`, for the nodes that may run the task.
//! 2. `choose`, for the best of those that has room.
//! 3. `assign`, which takes the node's capacity. `unassign` reverts that, for example if only part of a
//!    *gang* (tasks that must start together) fits.
//! 4. `charge`, which takes the tenant's quota and semaphore permits once the decision is final.
//!
//! The first task that writes a run's files *pins* the run: its other tasks that use files must go to the
//! same node, or to one with the same shared directory. The model never changes the replicated state.

mod capacity;
pub(super) mod demand;
pub(super) mod hosts;
mod instances;
pub(super) mod node_set;
mod permits;
pub(super) mod pools;
mod spread;

use std::collections::BTreeMap;

use berth_state::quota::{Excess, Quota};
use berth_state::{Party, QuotaTree, Shortage, State, services};
use berth_types::id::{AttemptHandle, JobHandle, NodeHandle, RunHandle, StepHandle, TenantHandle};
use berth_types::job_spec::Spread;
use berth_types::model::{Claim, Step};
use berth_types::resources::{MEMORY, Resources};
use berth_types::time::Millis;

use crate::occupants;
use demand::{Affinity, Demand, Group};
use hosts::{Hosts, Requirement};
use instances::InstanceNodes;
use node_set::{NodeSet, Slot};
use permits::FreePermits;
use pools::{PoolId, PoolUsage};
use spread::Spreader;

/// The cluster as it would be after the decisions made so far in this pass.
pub(super) struct ClusterModel<'a> {
    pub(super) state: &'a State,
    pub(super) demand: &'a Demand,
    pub(super) hosts: &'a mut Hosts,
    pub(super) quotas: QuotaTree,
    pub(super) permits: FreePermits<'a>,
    /// The usage of each pool, or nothing if there is only one.
    usage: Vec<PoolUsage>,
    /// The steps that this pass has considered before. A step can have a turn in each pool, and one for its reservation.
    pub(super) served: BTreeMap<StepHandle, PendingStep<'a>>,
    /// For each run, the location chosen for its files in this pass, and the step whose placement determined
    /// it.
    pins: BTreeMap<RunHandle, (Affinity, StepHandle)>,
    /// The nodes of each service that this pass has considered.
    instances: BTreeMap<JobHandle, InstanceNodes>,
    /// The tenant of each task that this pass has assigned to a node that cannot isolate tenants.
    occupants: BTreeMap<NodeHandle, Vec<TenantHandle>>,
    /// Whether to use as few nodes as possible, instead of following `spread` and separating the instances of a service.
    pub(super) packs_only: bool,
}

/// The assignment of one task to a node.
pub(super) struct Grant {
    pub(super) step: StepHandle,
    pub(super) node: Slot,
}

/// The pending tasks of one step.
pub(super) struct PendingStep<'a> {
    pub(super) handle: StepHandle,
    pub(super) step: &'a Step,
    pub(super) group: &'a Group,
    /// The request per task.
    pub(super) request: &'a Resources,
    /// The node chosen for each task that was assigned in this pass.
    pub(super) assigned: Vec<Slot>,
    /// The number of unassigned tasks.
    pub(super) remaining: u32,
    spreading: Option<Spreader>,
}

impl<'a> PendingStep<'a> {
    pub(super) fn new(state: &'a State, handle: StepHandle, group: &'a Group) -> PendingStep<'a> {
        let step = state.step(handle);
        let request = &group.request;
        PendingStep {
            handle,
            step,
            group,
            request,
            assigned: Vec::new(),
            remaining: state.placeable(step),
            spreading: None,
        }
    }

    /// Returns whether the next task is the first of a gang, and its node determines where the whole gang's
    /// files are stored.
    fn leads_gang(&self) -> bool {
        self.group.gang_size > 1 && self.pins_run() && self.assigned.is_empty()
    }

    /// Returns whether placing one of these tasks fixes the location of the run's files, which restricts
    /// where the run's other tasks can go.
    fn pins_run(&self) -> bool {
        self.group.affinity == Affinity::Any && (self.group.writes.run_dir || self.group.has_volumes)
    }
}

impl<'a> ClusterModel<'a> {
    pub(super) fn new(state: &'a State, demand: &'a Demand, hosts: &'a mut Hosts) -> ClusterModel<'a> {
        ClusterModel::with_quotas(state, demand, hosts, state.index().quotas.clone())
    }

    /// Models the cluster after all stopping attempts have exited, so that no task triggers preemption twice.
    pub(super) fn after_stops(
        state: &'a State,
        demand: &'a Demand,
        hosts: &'a mut Hosts,
    ) -> ClusterModel<'a> {
        // An attempt that is slow to stop keeps its resources in the model, unless it is being preempted.
        let counts = |attempt: &AttemptHandle| {
            !stops_slowly(state, *attempt) || state.tables().preemptions().get(attempt).is_some()
        };

        for attempt in state.releasing_attempts().filter(counts).map(|attempt| state.attempt(attempt)) {
            if let Some(node) = hosts.slot(attempt.node) {
                hosts.release(node, &state.class(attempt.class).resources);
            }
        }
        ClusterModel::with_quotas(state, demand, hosts, state.quotas_after_stops())
    }

    fn with_quotas(
        state: &'a State,
        demand: &'a Demand,
        hosts: &'a mut Hosts,
        quotas: QuotaTree,
    ) -> ClusterModel<'a> {
        ClusterModel {
            state,
            demand,
            usage: hosts.pool_usage(state),
            hosts,
            quotas,
            permits: FreePermits::new(state),
            served: BTreeMap::new(),
            pins: BTreeMap::new(),
            instances: BTreeMap::new(),
            occupants: BTreeMap::new(),
            packs_only: false,
        }
    }

    /// Returns whether a group's next task or gang is within the guarantee of its tenant, or of an ancestor that does
    /// not also contain `rival`.
    pub(super) fn is_guaranteed_against(&self, group: &Group, rival: TenantHandle, short: &Shortage) -> bool {
        let mut parties = self.quotas.side(group.tenant, rival);
        parties.any(|party| self.is_within_guarantee(party, group, short))
    }

    /// Returns whether a group's next task or gang is within the guarantee of a party.
    pub(super) fn is_within_guarantee(&self, party: Party, group: &Group, short: &Shortage) -> bool {
        short.is_within_guarantee(self.state, self.quotas.balance(party), group.claim(), group.gang_size)
    }

    /// Returns whether a group's next task or gang is within a party's guarantee, for the resources that will run out
    /// first in a pool or under the limits that the party shares with others.
    pub(super) fn is_guaranteed_in(&self, pool: PoolId, party: Party, group: &Group) -> bool {
        if self.quotas.balance(party).guarantee.is_empty() {
            return false;
        }

        let capacity = &self.hosts.pools().all()[pool].capacity;
        let used = self.usage.get(pool).map_or(self.quotas.used(), |usage| &usage.total);
        let shares_own_limit =
            matches!(party, Party::Own(tenant) if self.quotas.children(tenant).next().is_some());

        let short = Shortage::first_to_run_out(&group.request.times(group.gang_size), |resource| {
            let above = self.quotas.path(party.tenant()).skip(usize::from(!shares_own_limit));
            let left = above.filter(|(_, account)| account.has_limits).filter_map(|(owner, account)| {
                let limit = self.quota(owner).limit(self.state.resource_name(resource))?;
                Some(limit.saturating_sub(account.tree.used.get(resource)))
            });
            left.fold(capacity.get(resource).saturating_sub(used.get(resource)), u64::min)
        });
        self.is_within_guarantee(party, group, &short)
    }

    /// Returns whether a group's next task or gang is within the guarantee of its tenant or of any ancestor.
    pub(super) fn has_guarantee_in(&self, pool: PoolId, group: &Group) -> bool {
        self.quotas.parties(group.tenant).any(|party| self.is_guaranteed_in(pool, party, group))
    }

    /// Returns what a party uses in a pool.
    pub(super) fn used_in(&self, pool: PoolId, party: Party) -> &Resources {
        static NOTHING: Resources = Resources::NONE;
        match self.usage.get(pool) {
            Some(usage) => usage.by_party.get(&party).unwrap_or(&NOTHING),
            None => &self.quotas.balance(party).used,
        }
    }

    /// Returns the parties that run something in a pool.
    pub(super) fn parties_in(&self, pool: PoolId) -> Vec<Party> {
        if let Some(usage) = self.usage.get(pool) {
            return usage.by_party.keys().copied().collect();
        }

        let running = self.quotas.accounts().filter(|(_, account)| account.tree.running > 0);
        running.flat_map(|(tenant, _)| [Party::Tree(tenant), Party::Own(tenant)]).collect()
    }

    /// Returns the pools that could run a step's next task or gang if they were empty.
    pub(super) fn pools_for(&mut self, step: StepHandle, group: &Group) -> Vec<PoolId> {
        let pending = PendingStep::new(self.state, step, group);
        let nodes = self.eligible(&pending);
        if group.gang_size > 1 && !has_room(group, &nodes, |node| self.hosts.node(node).capacity.clone()) {
            return Vec::new();
        }
        self.hosts.pools().containing(nodes)
    }

    /// Returns whether [`ClusterModel::pools_for`] has a result. That takes one lookup in the common case.
    pub(super) fn has_nodes_for(&mut self, step: StepHandle, group: &Group) -> bool {
        let is_plain = group.gang_size == 1 && group.affinity == Affinity::Any && group.excluded.is_none();
        (is_plain && self.hosts.is_open_to_all(group.class)) || !self.pools_for(step, group).is_empty()
    }

    /// Returns whether this pass has left a step nothing to place.
    pub(super) fn is_exhausted(&self, step: StepHandle) -> bool {
        self.served.get(&step).is_some_and(|pending| pending.remaining < pending.group.gang_size)
    }

    /// Returns whether a step replaces an instance that its service has had, instead of adding one.
    pub(super) fn restores_service(&self, step: StepHandle, group: &Group) -> bool {
        let Some(service) = group.service.and_then(|job| self.state.service(job)) else { return false };
        let step = self.state.step(step);
        step.attempts > 0 || (service.stable.is_some() && self.state.run(step.run).created > service.scaled)
    }

    /// Returns whether some tasks would be within a guarantee if the right one of their resources were short.
    pub(super) fn may_be_guaranteed(&self, tenant: TenantHandle, claim: Claim<'_>, tasks: u32) -> bool {
        // A task may set `memory_max` without requesting memory.
        let memory = if claim.burst > 0 { self.state.index().resources().get(MEMORY).copied() } else { None };
        let resources = claim.resources.iter().map(|(resource, _)| resource).chain(memory);
        resources.map(|resource| Shortage::of([resource])).any(|short| {
            let mut balances = self.quotas.parties(tenant).map(|party| self.quotas.balance(party));
            balances.any(|balance| short.is_within_guarantee(self.state, balance, claim, tasks))
        })
    }

    /// Returns a step's pending tasks, continuing from its entry in `served` if it has one. That entry
    /// is removed, so the caller must put it back.
    pub(super) fn pending(&mut self, handle: StepHandle, group: &'a Group) -> PendingStep<'a> {
        self.served.remove(&handle).unwrap_or_else(|| PendingStep::new(self.state, handle, group))
    }

    /// Returns the step's pending tasks, or `None` if the step lacks permits or is no longer pending. It may then
    /// still be in `demand`, because no event is emitted when a timeout ends tasks that were never placed.
    pub(super) fn try_pending(&mut self, handle: StepHandle) -> Option<PendingStep<'a>> {
        self.state.queue_key(handle)?;
        let pending = self.pending(handle, self.demand.group_of(handle)?);
        if pending.remaining >= pending.group.gang_size && self.permits.allows(pending.group) {
            return Some(pending);
        }
        self.served.insert(handle, pending);
        None
    }

    /// Restarts service tasks in the capacity that they kept when they stopped, and returns up to `max`
    /// assignments.
    ///
    /// If a task cannot be placed in this pass, its capacity is allocated anyway, so that no other task takes
    /// it. Only requests that `include` accepts are considered.
    pub(super) fn serve_kept_capacity(
        &mut self,
        max: usize,
        include: impl Fn(&Self, TenantHandle, Claim<'_>) -> bool,
    ) -> Vec<Grant> {
        let state = self.state;
        let mut grants = Vec::new();

        let kept = state.tables().kept_capacity().iter();
        for (handle, node) in kept.flat_map(|(step, nodes)| nodes.iter().map(move |node| (*step, *node))) {
            let step = state.step(handle);
            let Some(node) = self.hosts.slot(node) else { continue };
            let tenant = state.tenant_of_step(step);
            let claim = state.claim_of(step);

            let can_restart = state.may_restart_on(step, self.hosts.handle(node))
                && self.hosts.fits(node, claim.resources)
                && self.quota(tenant).excess(claim, 1).is_none();
            if !can_restart || !include(self, tenant, claim) {
                continue;
            }

            let pending = if grants.len() < max { self.try_pending(handle) } else { None };
            let Some(mut pending) = pending else {
                // The task cannot start in this pass, but nothing else may take its place.
                self.hosts.allocate(node, claim.resources);
                self.quotas.allocate(tenant, claim, 1);
                continue;
            };

            if pending.group.gang_size == 1
                && let Some(node) = self.node_for_restart(&mut pending, node)
            {
                self.assign(&mut pending, node);
                self.charge(&pending, 1);
                grants.push(Grant { step: handle, node });
            }
            self.served.insert(handle, pending);
        }
        grants
    }

    /// Chooses the node for a service task that has kept capacity on the node `own`.
    ///
    /// The task normally stays. If another node has room, it moves when `own` is cordoned, or when it keeps
    /// crashing, since the node may be the cause. Returns `None` if it does not move and `own` is no longer
    /// eligible.
    fn node_for_restart(&mut self, pending: &mut PendingStep<'_>, own: Slot) -> Option<Slot> {
        let keeps_crashing = pending.group.service.is_some()
            && self.state.crashes(pending.step.first_task) >= services::CRASHES_PER_NODE;
        if !self.hosts.is_schedulable(own) || keeps_crashing {
            let mut others = self.eligible(pending);
            others.set(own, false);
            if let Some(other) = self.choose(pending, others) {
                return Some(other);
            }
        }

        let nodes = self.hosts.meeting_class(self.state, pending.group.class, [own].into_iter().collect());
        self.eligible_among(pending, nodes).contains(own).then_some(own)
    }

    /// For an instance of a service, returns the nodes of all instances and its own index.
    fn instances_of(&mut self, pending: &PendingStep<'_>) -> Option<(&mut InstanceNodes, u32)> {
        let job = pending.group.service?;
        let index = self.state.run(pending.step.run).cause.instance_index()?;

        let instances =
            self.instances.entry(job).or_insert_with(|| InstanceNodes::of(self.state, self.hosts, job));
        Some((instances, index))
    }

    /// Returns the first limit that the next task or gang would exceed.
    pub(super) fn excess(&self, pending: &PendingStep<'_>) -> Option<Excess<'_>> {
        self.quota(pending.group.tenant).excess(pending.group.claim(), pending.group.gang_size)
    }

    /// Returns the lowest tenant whose limit a group's next task or gang would exceed.
    pub(super) fn limit_owner(&self, group: &Group) -> Option<TenantHandle> {
        self.quota(group.tenant).excess(group.claim(), group.gang_size).map(|excess| excess.owner)
    }

    pub(super) fn quota(&self, tenant: TenantHandle) -> Quota<'_> {
        Quota::of(self.state, tenant).within(&self.quotas)
    }

    /// Returns the nodes that are eligible for the next task, ignoring free capacity.
    pub(super) fn eligible(&mut self, pending: &PendingStep<'_>) -> NodeSet {
        let mut nodes = self.hosts.for_class(self.state, pending.group.class);
        if let Some(home) = pending.group.draining_home
            && self.state.may_finish_on(pending.step, home)
            && pending.request.fits_into(&self.state.node(home).capacity)
        {
            let home = self.hosts.slot(home).into_iter().collect();
            nodes.add(&self.hosts.meeting_class(self.state, pending.group.class, home));
        }
        self.eligible_among(pending, nodes)
    }

    /// Narrows nodes that meet the requirements of the task's class to those that are eligible for the task.
    fn eligible_among(&mut self, pending: &PendingStep<'_>, mut nodes: NodeSet) -> NodeSet {
        let group = pending.group;
        self.hosts.retain_admitting(&mut nodes, self.state, group.tenant);

        match self.pin(pending).unwrap_or(&group.affinity).clone() {
            Affinity::Any => {}
            Affinity::Node(node) => nodes.intersect(&self.hosts.slot(node).into_iter().collect()),
            Affinity::Among(own) => {
                nodes.intersect(&own.iter().filter_map(|node| self.hosts.slot(*node)).collect())
            }
            Affinity::Shared(name) => {
                nodes.intersect(self.hosts.with_requirement(Requirement::SharedDir(name)))
            }
            Affinity::Nowhere => return NodeSet::default(),
        }

        // Without a shared directory, the whole gang has to follow its first task to the same node.
        if pending.leads_gang() {
            let whole = pending.request.times(group.gang_size);
            let fits_gang = |node: &Slot| {
                self.shared_dir(pending, *node).is_some() || whole.fits_into(&self.hosts.node(*node).capacity)
            };
            nodes = nodes.iter().filter(fits_gang).collect();
        }

        let excluded =
            group.excluded.iter().flat_map(|nodes| nodes.iter()).filter_map(|node| self.hosts.slot(*node));
        let over_quota = self
            .hosts
            .over_disk_quota()
            .filter(|slot| self.state.disk_quota_rejection(pending.step, self.hosts.node(*slot)).is_some());
        for slot in excluded.chain(over_quota) {
            nodes.set(slot, false);
        }

        let single_tenant = self.hosts.single_tenant();
        if !single_tenant.is_empty() {
            let planned = |node| self.occupants.get(&node)?.first().copied();
            let closed =
                occupants::closed_to(self.state, group.tenant, single_tenant.iter().copied(), planned);
            for slot in closed.into_iter().filter_map(|node| self.hosts.slot(node)) {
                nodes.set(slot, false);
            }
        }

        if group.one_per_node {
            for slot in &pending.assigned {
                nodes.set(*slot, false);
            }
            if let Some((instances, index)) = self.instances_of(pending) {
                instances.retain_vacant(&mut nodes, index);
            }
        }
        nodes
    }

    /// Returns whether the step is eligible for fewer nodes than the other steps with the same placement
    /// requirements.
    ///
    /// That happens if this pass has pinned its run, or if it must avoid the nodes of its own sibling tasks.
    /// A new instance of a service is kept off reserved nodes that a lost one may use.
    /// When such a step does not fit, the others may fit nonetheless.
    pub(super) fn is_narrowed(&self, pending: &PendingStep<'_>) -> bool {
        let group = pending.group;
        let has_siblings = !pending.assigned.is_empty() || group.gang_size > 1;
        self.pin(pending).is_some() || group.service.is_some() || (group.one_per_node && has_siblings)
    }

    /// Returns the shared directory that would hold all of the task's files if the task ran on this node.
    fn shared_dir(&self, pending: &PendingStep<'_>, node: Slot) -> Option<&String> {
        if pending.group.has_volumes {
            return None;
        }
        self.hosts.node(node).facts.shared.as_ref()
    }

    /// Returns the location that this pass has chosen for the run's files, if it restricts the step.
    fn pin(&self, pending: &PendingStep<'_>) -> Option<&Affinity> {
        if !pending.pins_run() {
            return None;
        }
        self.pins.get(&pending.step.run).map(|(location, _)| location)
    }

    /// Picks the best of these nodes on which the next task fits.
    pub(super) fn choose(&mut self, pending: &mut PendingStep<'_>, mut nodes: NodeSet) -> Option<Slot> {
        if pending.leads_gang() {
            let mut for_all = nodes.clone();
            self.hosts.retain_fitting(&mut for_all, &pending.request.times(pending.group.gang_size));
            if !for_all.is_empty() {
                nodes = for_all;
            }
        }

        self.hosts.retain_fitting(&mut nodes, pending.request);
        if nodes.is_empty() {
            return None;
        }

        // The rest are preferences, strongest first. Each leaves at least one node.
        if let Some(home) = pending.group.draining_home {
            nodes.avoid(&self.hosts.slot(home).into_iter().collect());
        }
        if pending.group.spreads
            && !self.packs_only
            && let Some(spread) = &self.state.task_spec(pending.step).placement.spread
        {
            let spreader = pending.spreading.take().unwrap_or_else(|| self.spreader(pending, spread));
            pending.spreading.insert(spreader).narrow(&mut nodes);
        }
        if !self.packs_only
            && let Some((instances, index)) = self.instances_of(pending)
        {
            nodes = instances.least_occupied(&nodes, index);
        }
        self.hosts.avoid_idle_instances(&mut nodes);

        self.hosts.best(nodes, pending.request)
    }

    /// Picks a node for each task of the next gang, or for the next single task, ignoring free capacity.
    ///
    /// `nodes` lists eligible nodes in order of preference, each once per task that it can take. Tasks that
    /// share files must all be at one location, so the first location to collect enough entries wins. Returns
    /// `None` if none does.
    pub(super) fn first_feasible(&self, pending: &PendingStep<'_>, nodes: Vec<Slot>) -> Option<Vec<Slot>> {
        let mut by_location: BTreeMap<Affinity, Vec<Slot>> = BTreeMap::new();
        for node in nodes {
            let location = if pending.pins_run() { self.location_on(pending, node) } else { Affinity::Any };
            let chosen = by_location.entry(location).or_default();
            chosen.push(node);
            if chosen.len() == pending.group.gang_size as usize {
                return Some(std::mem::take(chosen));
            }
        }
        None
    }

    /// Returns where the task's files would be if it ran on this node.
    fn location_on(&self, pending: &PendingStep<'_>, node: Slot) -> Affinity {
        match self.shared_dir(pending, node) {
            Some(name) => Affinity::Shared(name.clone()),
            None => Affinity::Node(self.hosts.handle(node)),
        }
    }

    /// Builds the state for the step's `spread` preference from the nodes that its sibling tasks already
    /// occupy.
    fn spreader(&mut self, pending: &PendingStep<'_>, spread: &Spread) -> Spreader {
        let slots: Vec<Slot> = match self.instances_of(pending) {
            Some((instances, index)) => instances.others(index).collect(),
            None => pending.assigned.clone(),
        };

        let state = self.state;
        let nodes: Vec<_> = slots
            .into_iter()
            .map(|slot| self.hosts.handle(slot))
            .chain(state.nodes_of(pending.step))
            .collect();
        // A node with kept capacity may have been removed.
        let running = nodes.into_iter().filter_map(|node| state.tables().nodes().get(node));
        Spreader::new(self.hosts, spread, running.map(|node| &**node))
    }

    /// Assigns the next task to a node. It counts against the tenant's quota only after
    /// [`ClusterModel::charge`].
    pub(super) fn assign(&mut self, pending: &mut PendingStep<'_>, node: Slot) {
        self.hosts.allocate(node, pending.request);
        if let Some(usage) = self.usage.get_mut(self.hosts.pools().of(node)) {
            usage.change(&self.quotas, pending.group.tenant, |sum| sum.add(pending.request));
        }
        let handle = self.hosts.handle(node);
        if self.hosts.single_tenant().contains(&handle) {
            self.occupants.entry(handle).or_default().push(pending.group.tenant);
        }
        pending.assigned.push(node);
        pending.remaining -= 1;

        if let Some((instances, index)) = self.instances_of(pending) {
            instances.add(index, node);
        }
        if pending.pins_run() {
            let bound = self.location_on(pending, node);
            self.pins.entry(pending.step.run).or_insert((bound, pending.handle));
        }
    }

    /// Undoes all but the first `keep` assignments of a step.
    pub(super) fn unassign(&mut self, pending: &mut PendingStep<'_>, keep: usize) {
        for node in pending.assigned.split_off(keep) {
            self.hosts.release(node, pending.request);
            if let Some(usage) = self.usage.get_mut(self.hosts.pools().of(node)) {
                usage.change(&self.quotas, pending.group.tenant, |sum| sum.saturating_sub(pending.request));
            }
            if let Some(tenants) = self.occupants.get_mut(&self.hosts.handle(node)) {
                tenants.pop();
            }
            pending.remaining += 1;
            pending.spreading = None;
            if let Some((instances, index)) = self.instances_of(pending) {
                instances.remove(index, node);
            }
        }

        // If this step pinned the run and has no assignment left, the run's files may go anywhere again.
        if keep == 0 && self.pins.get(&pending.step.run).is_some_and(|(_, step)| *step == pending.handle) {
            self.pins.remove(&pending.step.run);
        }
    }

    /// Charges `tasks` tasks to the tenant's quota and semaphores.
    pub(super) fn charge(&mut self, pending: &PendingStep<'_>, tasks: u32) {
        self.quotas.allocate(pending.group.tenant, pending.group.claim(), tasks);
        self.permits.acquire(pending.group, tasks);
    }
}

/// Returns whether a group's next task or gang fits on some nodes, given the `capacity` that it could have on each.
pub(super) fn has_room(group: &Group, nodes: &NodeSet, capacity: impl Fn(Slot) -> Resources) -> bool {
    let tasks_max = if group.one_per_node { 1 } else { group.gang_size.into() };
    let mut missing = u64::from(group.gang_size);
    nodes.iter().any(|node| {
        let capacity = capacity(node);
        let counts = group.request.iter().map(|(resource, amount)| capacity.get(resource) / amount);
        missing = missing.saturating_sub(counts.fold(tasks_max, u64::min));
        missing == 0
    })
}

/// Returns whether an attempt may hold its resources for more than a minute after the stop signal.
pub(super) fn stops_slowly(state: &State, attempt: AttemptHandle) -> bool {
    state.task_spec(state.step_of_attempt(attempt)).runtime.stop_grace > Millis::from_secs(60)
}
