//! The cluster model on which a pass tries out decisions: pending demand, free capacity per host, and quota usage.

mod capacity;
pub(super) mod demand;
pub(super) mod hosts;
pub(super) mod node_set;
mod spread;

use std::collections::BTreeMap;

use berth_state::quota::{Excess, Quota};
use berth_state::{Ledger, State};
use berth_types::id::{AttemptHandle, RunHandle, StepHandle, TenantHandle};
use berth_types::model::Step;
use berth_types::resources::Resources;
use berth_types::time::Millis;

use demand::{Bound, Demand, Group};
use hosts::{Hosts, Need};
use node_set::{NodeSet, Slot};
use spread::Spreading;

/// The cluster as it would be after the decisions of one pass or review.
pub(super) struct Board<'a> {
    pub(super) state: &'a State,
    pub(super) demand: &'a Demand,
    pub(super) hosts: &'a mut Hosts,
    pub(super) ledger: Ledger,
    /// Steps that were served before their turn, because they have a reservation.
    pub(super) begun: BTreeMap<StepHandle, Ask<'a>>,
    /// What is used or free in all, for lending limits.
    cluster: Resources,
    /// Where the files of a run will be, and which step has decided that.
    pins: BTreeMap<RunHandle, (Bound, StepHandle)>,
}

/// The waiting tasks of one step.
pub(super) struct Ask<'a> {
    pub(super) handle: StepHandle,
    pub(super) step: &'a Step,
    pub(super) group: &'a Group,
    /// What each task asks for.
    pub(super) request: &'a Resources,
    /// The nodes of the tasks that have got room on this board.
    pub(super) seats: Vec<Slot>,
    /// How many tasks have none.
    pub(super) left: u32,
    spreading: Option<Spreading>,
}

impl<'a> Ask<'a> {
    pub(super) fn new(state: &'a State, handle: StepHandle, group: &'a Group) -> Ask<'a> {
        let (step, request) = (state.step(handle), &group.request);
        Ask { handle, step, group, request, seats: Vec::new(), left: step.ready(), spreading: None }
    }

    /// True if the others of a gang have to follow the next task to its files.
    fn leads_gang(&self) -> bool {
        self.group.together > 1 && self.binds() && self.seats.is_empty()
    }

    /// True if the first such task of a run decides where the others go.
    fn binds(&self) -> bool {
        self.group.bound == Bound::Free && (self.group.writes.run_dir || self.group.has_volumes)
    }
}

impl<'a> Board<'a> {
    pub(super) fn new(state: &'a State, demand: &'a Demand, hosts: &'a mut Hosts) -> Board<'a> {
        Board::with_ledger(state, demand, hosts, state.index().ledger.clone())
    }

    /// The board of the time when all attempts have ended that were told to stop. So nothing is preempted twice for one task.
    pub(super) fn after_stops(state: &'a State, demand: &'a Demand, hosts: &'a mut Hosts) -> Board<'a> {
        // Nobody waits for a slow stop that was not made for them.
        let counts = |attempt: &&_| {
            !stops_slowly(state, **attempt) || state.tables().preemptions.get(attempt).is_some()
        };
        for attempt in state.index().stopping.iter().filter(counts).map(|attempt| state.attempt(*attempt)) {
            if let Some(node) = hosts.slot(attempt.node) {
                hosts.give_back(node, &state.class(attempt.class).resources);
            }
        }
        Board::with_ledger(state, demand, hosts, state.ledger_after_stops())
    }

    fn with_ledger(state: &'a State, demand: &'a Demand, hosts: &'a mut Hosts, ledger: Ledger) -> Board<'a> {
        let size = |(resource, _)| {
            (resource, ledger.used().get(resource).saturating_add(hosts.free_in_all(resource)))
        };
        let cluster = ledger.kept().iter().map(size).collect();
        Board { state, demand, hosts, ledger, begun: BTreeMap::new(), cluster, pins: BTreeMap::new() }
    }

    /// True if the next task, or the whole gang, is within a guarantee that its tenant or one above it has for itself.
    pub(super) fn is_covered(&self, ask: &Ask<'_>) -> bool {
        let asked = ask.request.times(ask.group.together);
        self.ledger
            .path(ask.group.tenant)
            .any(|(_, account)| account.tree.covers(&asked) && !account.own.guarantee.is_empty())
    }

    pub(super) fn ask(&mut self, handle: StepHandle, group: &'a Group) -> Ask<'a> {
        self.begun.remove(&handle).unwrap_or_else(|| Ask::new(self.state, handle, group))
    }

    /// `None` if the step does not wait. The demand may still have it: no event tells that a timeout has ended tasks
    /// which were never placed.
    pub(super) fn ask_of(&mut self, handle: StepHandle) -> Option<Ask<'a>> {
        self.state.queue_key(handle)?;
        Some(self.ask(handle, self.demand.group_of(handle)?)).filter(|ask| ask.left >= ask.group.together)
    }

    /// The first limit that has no room for the next task, or for the whole gang.
    pub(super) fn excess(&self, ask: &Ask<'_>) -> Option<Excess<'_>> {
        self.quota(ask.group.tenant).excess(ask.request, ask.group.together)
    }

    pub(super) fn quota(&self, tenant: TenantHandle) -> Quota<'_> {
        Quota::of(self.state, tenant).within(&self.ledger, &self.cluster)
    }

    /// The nodes that take the next task if they have room.
    pub(super) fn suitable(&mut self, ask: &Ask<'_>) -> NodeSet {
        let group = ask.group;
        let mut nodes = self.hosts.for_class(self.state, group.class);
        match self.pin(ask).unwrap_or(&group.bound).clone() {
            Bound::Free => {}
            Bound::Node(node) => nodes.intersect(&self.hosts.slot(node).into_iter().collect()),
            Bound::Shared(name) => nodes.intersect(self.hosts.with_need(Need::SharedDir(name))),
            Bound::Nowhere => return NodeSet::default(),
        }
        if ask.leads_gang() {
            let whole = ask.request.times(group.together);
            let takes_all = |node: &Slot| {
                self.shared_dir(ask, *node).is_some() || whole.fits_into(&self.hosts.node(*node).capacity)
            };
            nodes = nodes.iter().filter(takes_all).collect();
        }
        let lacking =
            group.lacking.iter().flat_map(|nodes| nodes.iter()).filter_map(|node| self.hosts.slot(*node));
        let barred = self
            .hosts
            .over_budget()
            .filter(|slot| self.state.budget_refusal(ask.step, self.hosts.node(*slot)).is_some());
        let taken = ask.seats.iter().copied().take_while(|_| ask.group.one_per_node);
        lacking.chain(barred).chain(taken).for_each(|slot| nodes.set(slot, false));
        nodes
    }

    /// True if fewer nodes suit the step than suit the others of its group.
    pub(super) fn is_narrowed(&self, ask: &Ask<'_>) -> bool {
        self.pin(ask).is_some()
            || (ask.group.one_per_node && (!ask.seats.is_empty() || ask.group.together > 1))
    }

    /// The shared directory in which a task on this node would leave all its files.
    fn shared_dir(&self, ask: &Ask<'_>, node: Slot) -> Option<&String> {
        self.hosts.node(node).facts.shared.as_ref().filter(|_| !ask.group.has_volumes)
    }

    fn pin(&self, ask: &Ask<'_>) -> Option<&Bound> {
        self.pins.get(&ask.step.run).filter(|_| ask.binds()).map(|(bound, _)| bound)
    }

    /// True if the node would have room for a task if it were empty.
    pub(super) fn is_large_enough(&self, ask: &Ask<'_>, node: Slot) -> bool {
        ask.request.fits_into(&self.hosts.node(node).capacity)
    }

    /// Chooses the best of these nodes that has room for the next task.
    pub(super) fn choose(&mut self, ask: &mut Ask<'_>, mut nodes: NodeSet) -> Option<Slot> {
        if ask.leads_gang() {
            let mut for_all = nodes.clone();
            self.hosts.keep_fitting(&mut for_all, &ask.request.times(ask.group.together));
            nodes = if for_all.is_empty() { nodes } else { for_all };
        }
        self.hosts.keep_fitting(&mut nodes, ask.request);
        if nodes.is_empty() {
            return None;
        }
        let spread = ask.group.spreads.then(|| self.state.task_spec(ask.step).placing.spread.as_ref());
        let Some(spread) = spread.flatten() else { return self.hosts.best(nodes, ask.request) };
        let spreading = ask.spreading.get_or_insert_with(|| {
            let seated: Vec<_> = ask.seats.iter().map(|slot| self.hosts.handle(*slot)).collect();
            let running = self.state.nodes_of(ask.step).chain(seated).map(|node| self.state.node(node));
            Spreading::new(self.hosts, spread, running)
        });
        spreading.choose(self.hosts, nodes, ask.request)
    }

    /// Gives the next task room on a node. It does not count for the tenant before [`Board::charge`].
    pub(super) fn seat(&mut self, ask: &mut Ask<'_>, node: Slot) {
        self.hosts.take(node, ask.request);
        ask.seats.push(node);
        ask.left -= 1;
        if ask.binds() {
            let shared = self.shared_dir(ask, node).cloned();
            let bound = shared.map_or(Bound::Node(self.hosts.handle(node)), Bound::Shared);
            self.pins.entry(ask.step.run).or_insert((bound, ask.handle));
        }
    }

    /// Takes back all seats of a step but the first `kept`.
    pub(super) fn unseat(&mut self, ask: &mut Ask<'_>, kept: usize) {
        for node in ask.seats.split_off(kept) {
            self.hosts.give_back(node, ask.request);
            ask.left += 1;
            ask.spreading = None;
        }
        if kept == 0 && self.pins.get(&ask.step.run).is_some_and(|(_, step)| *step == ask.handle) {
            self.pins.remove(&ask.step.run);
        }
    }

    /// Counts this number of tasks as used by their tenant.
    pub(super) fn charge(&mut self, ask: &Ask<'_>, tasks: u32) {
        self.ledger.take(ask.group.tenant, &ask.request.times(tasks), tasks.into());
    }
}

/// True if an attempt may keep its room for more than a minute after it is told to stop.
pub(super) fn stops_slowly(state: &State, attempt: AttemptHandle) -> bool {
    state.task_spec(state.step_of_attempt(attempt)).handling.stop_grace > Millis::from_secs(60)
}
