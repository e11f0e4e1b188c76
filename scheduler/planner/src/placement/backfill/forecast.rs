//! Predicts where and when a blocked step will fit, so that backfilling can reserve capacity for it.
//!
//! A *step* is a set of identical tasks. It needs room for its next task, or for all at once if it is a
//! *gang*. The forecast lets the running tasks (*attempts*, or a node's *occupants*) end one by one until the
//! step fits. As in EASY backfilling, that moment is called the *shadow time*.
//!
//! For example, a task needs 6 CPUs of a node with 8. Two are free, an attempt with 5 times out at 10:00, and
//! an attempt with 1 at 12:00. The shadow time is 10:00. Five CPUs are released by then, so only one of the
//! two free CPUs is *withheld* from other tasks.
//!
//! The end of an attempt is estimated in three ways:
//!
//! - `deadline` is when its timeout expires. Only this one is certain.
//! - `likely_end` is used to choose nodes. Durations are heavy-tailed, so an attempt without a timeout is
//!   expected to run for as long again as it already has (Harchol-Balter and Downey, "Exploiting Process
//!   Lifetime Distributions for Dynamic Load Balancing", TOCS 1997).
//! - `expected_end` is never later than that, and limits how long a backfilled task may run.

use std::collections::{BTreeMap, BTreeSet};

use berth_state::State;
use berth_types::encoding::hash;
use berth_types::id::NodeHandle;
use berth_types::model::{Reservation, Step};
use berth_types::resources::Resources;
use berth_types::time::{Millis, Timestamp};

use super::history::runs_at_once;
use crate::placement::cluster_model::node_set::{NodeSet, Slot};
use crate::placement::cluster_model::{ClusterModel, Grant, PendingStep};

/// A search examines this many of the nodes that are closest to fitting, and as many others.
const NODES_EXAMINED: usize = 16;

/// Where and when a blocked step is expected to fit.
#[derive(Default)]
pub(super) struct Forecast {
    /// The node of each task, in ascending order.
    pub(super) nodes: Vec<Slot>,
    /// What has to stay free on each of those nodes.
    pub(super) withheld: BTreeMap<Slot, Resources>,
    /// See [`Reservation::free_at`].
    pub(super) free_at: Option<Timestamp>,
    /// The step counts on the capacity that is released by this time. It equals `free_at` if that is known.
    shadow_time: Option<Timestamp>,
    /// How long a later task may be expected to run in the capacity, if `free_at` is not known.
    pub(super) expected_wait: Millis,
    /// Whether several running tasks or gangs have to finish before the step fits.
    pub(super) accumulates: bool,
}

impl Forecast {
    pub(super) fn without_nodes(free_at: Option<Timestamp>) -> Forecast {
        Forecast { free_at, ..Forecast::default() }
    }
}

/// Makes the forecast for one blocked step.
pub(super) struct Forecaster<'pass> {
    now: Timestamp,
    /// When the step first reserved capacity.
    since: Timestamp,
    /// The number of tasks for which each node is already reserved.
    reserved: BTreeMap<Slot, usize>,
    grants: &'pass [Grant],
}

/// A batch attempt. Services never release their capacity, so forecasts leave them out.
struct Occupant<'a> {
    step: &'a Step,
    request: &'a Resources,
    placed: Timestamp,
    /// When its timeout expires, or [`Timestamp::MAX`].
    deadline: Timestamp,
}

impl<'a> Occupant<'a> {
    fn new(state: &'a State, step: &'a Step, placed: Timestamp, now: Timestamp) -> Option<Self> {
        let spec = state.task_spec(step);
        if spec.service.is_some() {
            return None;
        }

        // An attempt that has outlasted its timeout was slow to start or is slow to stop. Its end is then
        // unknown.
        let deadline = spec.runtime.timeout.map(|timeout| placed + timeout).filter(|at| *at >= now);
        Some(Occupant {
            step,
            request: state.request_of(step),
            placed,
            deadline: deadline.unwrap_or(Timestamp::MAX),
        })
    }

    /// Estimates the end of an attempt for the backfill rule. The age of one that started after the reservation is
    /// reduced by the time that the step had waited by then. Wrong estimates therefore cannot justify more backfilling
    /// forever: it stops once the step has waited for as long as the longest attempt runs.
    ///
    /// For example, with a reservation made at minute 0, an attempt that started at minute 10 is expected at
    /// minute 25 to run for another 15 - 10 = 5 minutes.
    fn expected_end(&self, since: Timestamp, now: Timestamp) -> Timestamp {
        let age = now.since(self.placed);
        let waited_at_start = self.placed.since(since);
        self.deadline.min(now + Millis(age.0.saturating_sub(waited_at_start.0)))
    }
}

/// Room for one task on a node. The one that sorts first is reserved first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Opening {
    at: Timestamp,
    /// Whether the step has not reserved this room yet.
    is_new: bool,
    shortfall: u128,
    node: Slot,
}

type Occupants<'a> = BTreeMap<Slot, Vec<Occupant<'a>>>;

impl<'pass> Forecaster<'pass> {
    pub(super) fn new(
        model: &ClusterModel<'_>,
        now: Timestamp,
        recorded: Option<&Reservation>,
        grants: &'pass [Grant],
    ) -> Self {
        let mut reserved = BTreeMap::new();
        let recorded_nodes = recorded.iter().flat_map(|recorded| &recorded.nodes);
        for node in recorded_nodes.filter_map(|node| model.hosts.slot(*node)) {
            *reserved.entry(node).or_default() += 1;
        }

        let since = recorded.map_or(now, |recorded| recorded.since);
        Forecaster { now, since, reserved, grants }
    }

    /// Chooses those of `nodes` on which the next task or gang is expected to fit first. Returns `None` if it would not
    /// fit even after all batch attempts have finished.
    pub(super) fn choose_nodes<'a>(
        &self,
        model: &ClusterModel<'a>,
        pending: &PendingStep<'a>,
        nodes: &NodeSet,
    ) -> Option<Forecast> {
        let mut occupants = self.occupants(model, self.candidates(model, pending, nodes));
        let mut openings = Vec::new();
        for (&node, occupants) in &mut occupants {
            openings.extend(self.openings(model, pending, node, occupants));
        }
        openings.sort();

        let nodes = model.first_feasible(pending, openings.iter().map(|opening| opening.node).collect())?;
        let forecast = self.forecast(model, pending, nodes, &mut occupants);
        let Some(shadow_time) = forecast.shadow_time else { return Some(forecast) };

        // The step cannot start before the shadow time, so reserving a node that is free earlier only keeps
        // it idle. Choose again among all room that is free by then, latest first. The rest stays open to
        // other tasks, as the "extra nodes" of EASY backfilling.
        let mut in_time = Vec::new();
        for (&node, occupants) in &mut occupants {
            let times = fit_times(model, pending, node, tasks_per_node(pending), occupants, |occupant| {
                self.counted_end(occupant, forecast.free_at)
            });
            in_time.extend(times.into_iter().filter(|at| *at <= shadow_time).map(|at| (at, node)));
        }
        in_time.sort();

        let latest_first = in_time.iter().rev().map(|(_, node)| *node).collect();
        let Some(nodes) = model.first_feasible(pending, latest_first) else { return Some(forecast) };
        Some(self.forecast(model, pending, nodes, &mut occupants))
    }

    /// Forecasts for the recorded nodes, without a search. Returns `None` unless they are among `nodes` and still suffice.
    pub(super) fn keep_nodes(
        &self,
        model: &ClusterModel<'_>,
        pending: &PendingStep<'_>,
        nodes: &NodeSet,
    ) -> Option<Forecast> {
        let eligible = self.reserved.keys().copied().filter(|node| nodes.contains(*node));
        let mut occupants = self.occupants(model, eligible.collect());

        let mut kept = Vec::new();
        for (&node, occupants) in &mut occupants {
            let times = fit_times(model, pending, node, self.reserved[&node], occupants, |occupant| {
                occupant.deadline
            });
            kept.extend(std::iter::repeat_n(node, times.len()));
        }

        let nodes = model.first_feasible(pending, kept)?;
        Some(self.forecast(model, pending, nodes, &mut occupants))
    }

    /// Returns the nodes to examine. The closest ones may be occupied forever, so a sample of the others is included,
    /// which changes every second.
    fn candidates(
        &self,
        model: &ClusterModel<'_>,
        pending: &PendingStep<'_>,
        nodes: &NodeSet,
    ) -> BTreeSet<Slot> {
        let count = NODES_EXAMINED + 2 * pending.group.gang_size as usize;
        let mut all: Vec<_> = nodes.iter().map(|node| (shortfall(model, pending, node), node)).collect();
        if all.len() <= 2 * count {
            return nodes.iter().collect();
        }

        let second = self.now.0 / 1000;
        let start = usize::try_from(hash::checksum(&second).below(all.len() as u64)).unwrap_or(0);
        let mut chosen: BTreeSet<Slot> =
            all.iter().cycle().skip(start).take(count).map(|(_, node)| *node).collect();

        let (closest, ..) = all.select_nth_unstable(count);
        chosen.extend(closest.iter().map(|(_, node)| *node));
        chosen.extend(self.reserved.keys().filter(|node| nodes.contains(**node)));
        chosen
    }

    /// Returns the batch attempts on each of `nodes`, including those that this pass has assigned.
    fn occupants<'a>(&self, model: &ClusterModel<'a>, nodes: BTreeSet<Slot>) -> Occupants<'a> {
        let state = model.state;
        let occupant = |step, placed| Occupant::new(state, step, placed, self.now);

        let mut all = Occupants::new();
        for node in nodes {
            let attempts = state.index().attempts_on(model.hosts.handle(node));
            let running = attempts.filter_map(|attempt| {
                occupant(state.step_of_attempt(attempt), state.attempt(attempt).placed)
            });
            all.insert(node, running.collect());
        }

        for grant in self.grants {
            if let Some(on_node) = all.get_mut(&grant.node) {
                on_node.extend(occupant(state.step(grant.step), self.now));
            }
        }
        all
    }

    /// Returns when a node is expected to have room for each further task.
    fn openings(
        &self,
        model: &ClusterModel<'_>,
        pending: &PendingStep<'_>,
        node: Slot,
        occupants: &mut [Occupant<'_>],
    ) -> Vec<Opening> {
        let reserved = self.reserved.get(&node).copied().unwrap_or(0);
        let shortfall = shortfall(model, pending, node);

        // Unreserved nodes keep starting attempts, which look short because they are young. The reservation
        // could chase those from node to node forever. Penalize the estimates for unreserved room by half of
        // the time waited so far, so that the reservation moves less readily as it ages.
        let move_cost = Millis(self.now.since(self.since).0 / 2);
        let [staying, moving] = [Millis(0), move_cost].map(|cost| {
            fit_times(model, pending, node, tasks_per_node(pending), occupants, |occupant| {
                match occupant.deadline {
                    Timestamp::MAX => self.likely_end(occupant) + cost,
                    deadline => deadline,
                }
            })
        });

        // Only the tasks beyond those already reserved on this node pay for a move.
        let times = staying.into_iter().take(reserved).chain(moving.into_iter().skip(reserved));
        times
            .enumerate()
            .map(|(task, at)| Opening { at, is_new: task >= reserved, shortfall, node })
            .collect()
    }

    /// Predicts when the tasks will fit on `nodes`, which lists a node once for each task.
    fn forecast(
        &self,
        model: &ClusterModel<'_>,
        pending: &PendingStep<'_>,
        mut nodes: Vec<Slot>,
        occupants: &mut Occupants<'_>,
    ) -> Forecast {
        nodes.sort_unstable();

        // Returns when the last task fits, given a way to estimate the end of an occupant.
        let mut all_fit_at = |end: &dyn Fn(&Occupant<'_>) -> Timestamp| {
            let times = nodes.chunk_by(Slot::eq).map(|tasks| {
                let node = tasks[0];
                let occupants = occupants.entry(node).or_default();
                fit_times(model, pending, node, tasks.len(), occupants, end)[tasks.len() - 1]
            });
            times.fold(self.now, Timestamp::max)
        };

        let certain_at = all_fit_at(&|occupant| occupant.deadline);
        let free_at = (certain_at < Timestamp::MAX).then_some(certain_at);
        let likely_at = all_fit_at(&|occupant| self.likely_end(occupant));
        let expected_wait =
            all_fit_at(&|occupant| occupant.expected_end(self.since, self.now)).since(self.now);

        let on_nodes = nodes.chunk_by(Slot::eq).flat_map(|tasks| &occupants[&tasks[0]]);
        let shadow_time = free_at.or_else(|| {
            self.estimated_shadow_time(model.state, pending.group.gang_size, likely_at, on_nodes)
        });

        let mut withheld: BTreeMap<Slot, Resources> = BTreeMap::new();
        for node in &nodes {
            withheld.entry(*node).or_default().add(pending.request);
        }
        let accumulates = needs_several(model, &withheld, occupants);

        self.deduct_releases(&mut withheld, occupants, free_at, shadow_time);
        Forecast { nodes, withheld, free_at, shadow_time, expected_wait, accumulates }
    }

    /// Subtracts the capacity that will be released by the shadow time from `withheld`, since it need not be free now.
    fn deduct_releases(
        &self,
        withheld: &mut BTreeMap<Slot, Resources>,
        occupants: &Occupants<'_>,
        free_at: Option<Timestamp>,
        shadow_time: Option<Timestamp>,
    ) {
        let Some(shadow_time) = shadow_time else { return };

        for (node, amounts) in withheld {
            for occupant in &occupants[node] {
                if self.counted_end(occupant, free_at) <= shadow_time {
                    amounts.saturating_sub(occupant.request);
                }
            }
        }
    }

    /// Returns the attempt's deadline, or without one, the time at which it will be twice as old as now.
    fn likely_end(&self, occupant: &Occupant<'_>) -> Timestamp {
        match occupant.deadline {
            Timestamp::MAX => self.now + self.now.since(occupant.placed),
            deadline => deadline,
        }
    }

    /// Decides whether the estimate `fits_at` may serve as the shadow time when timeouts give no certain one.
    /// With `None`, the step counts on no release and withholds its whole request.
    ///
    /// A gang relies on the estimate only while it waits for an attempt that is older than its reservation,
    /// because newer ones could replace each other forever. A single task holds just one node, and gains too
    /// little to take the risk.
    fn estimated_shadow_time<'a, 'state: 'a>(
        &self,
        state: &State,
        gang_size: u32,
        fits_at: Timestamp,
        occupants: impl Iterator<Item = &'a Occupant<'state>>,
    ) -> Option<Timestamp> {
        // An attempt's estimated remaining time equals its age, so this compares its age with the
        // reservation's.
        let waits_for_older = fits_at.since(self.now) >= self.now.since(self.since);
        if gang_size == 1 || !waits_for_older {
            return None;
        }

        // The tasks of an array end one by one, even if they started together, so they leave no extra nodes.
        let mut last = occupants.filter(|occupant| self.likely_end(occupant) == fits_at);
        last.all(|occupant| runs_at_once(state, occupant.step)).then_some(fits_at)
    }

    /// Returns the end of an attempt to compare with the shadow time. If the step has a certain start time,
    /// `free_at`, only timeouts are used, so that a wrong estimate cannot delay that start.
    fn counted_end(&self, occupant: &Occupant<'_>, free_at: Option<Timestamp>) -> Timestamp {
        if free_at.is_some() { occupant.deadline } else { self.likely_end(occupant) }
    }
}

/// Returns [`Forecast::withheld`] for the recorded reservation of a step.
pub(super) fn withheld_by(
    state: &State,
    step: &Step,
    reservation: &Reservation,
) -> Vec<(NodeHandle, Resources)> {
    let now = state.time();
    let forecaster = Forecaster { now, since: reservation.since, reserved: BTreeMap::new(), grants: &[] };
    let by_node: Vec<_> = reservation.nodes.chunk_by(NodeHandle::eq).collect();

    // There is no cluster model here, so the position of a node in `by_node` serves as its slot.
    let mut withheld = BTreeMap::new();
    let mut occupants = Occupants::new();
    let mut likely_at = now;
    for (slot, tasks) in by_node.iter().enumerate() {
        let node = tasks[0];
        let Some(record) = state.tables().nodes().get(node) else { continue };
        let needed = state.request_of(step).times(u32::try_from(tasks.len()).unwrap_or(u32::MAX));

        let running = state.index().attempts_on(node).filter_map(|attempt| {
            Occupant::new(state, state.step_of_attempt(attempt), state.attempt(attempt).placed, now)
        });
        let mut running: Vec<_> = running.collect();
        running.sort_by_key(|occupant| forecaster.likely_end(occupant));

        // Let the attempts end in their likely order until the reserved tasks fit.
        let mut free = record.capacity.clone();
        free.saturating_sub(state.index().used_on(node));
        for occupant in &running {
            if needed.fits_into(&free) {
                break;
            }
            free.add(occupant.request);
            likely_at = likely_at.max(forecaster.likely_end(occupant));
        }
        withheld.insert(slot, needed);
        occupants.insert(slot, running);
    }

    let estimate = forecaster.estimated_shadow_time(
        state,
        state.placed_together(step),
        likely_at,
        occupants.values().flatten(),
    );
    let shadow_time = reservation.free_at.or(estimate);
    forecaster.deduct_releases(&mut withheld, &occupants, reservation.free_at, shadow_time);

    withheld.into_iter().map(|(slot, amounts)| (by_node[slot][0], amounts)).collect()
}

/// Returns what a reservation made at `since` expects to be free on a node in less than `wait`.
pub(super) fn free_within(state: &State, node: NodeHandle, since: Timestamp, wait: Millis) -> Resources {
    let Some(record) = state.tables().nodes().get(node) else { return Resources::NONE };
    let now = state.time();

    let mut free = record.capacity.clone();
    for attempt in state.index().attempts_on(node) {
        let step = state.step_of_attempt(attempt);
        let occupant = Occupant::new(state, step, state.attempt(attempt).placed, now);
        if occupant.is_none_or(|occupant| occupant.expected_end(since, now) >= now + wait) {
            free.saturating_sub(state.request_of(step));
        }
    }
    free
}

fn tasks_per_node(pending: &PendingStep<'_>) -> usize {
    if pending.group.one_per_node { 1 } else { pending.group.gang_size as usize }
}

/// Returns the times at which a node has room for one task, two tasks and so on, up to `tasks_max`, if each
/// occupant finishes at the time given by `end`.
///
/// A time of zero means that the task fits now. Tasks that would not fit even after all occupants have
/// finished get no entry. Sorts `occupants` as a side effect.
fn fit_times(
    model: &ClusterModel<'_>,
    pending: &PendingStep<'_>,
    node: Slot,
    tasks_max: usize,
    occupants: &mut [Occupant<'_>],
    end: impl Fn(&Occupant<'_>) -> Timestamp,
) -> Vec<Timestamp> {
    occupants.sort_by_key(&end);
    let mut occupants = occupants.iter();
    let mut released = Resources::NONE;
    let mut at = Timestamp(0);
    let mut times = Vec::new();

    for tasks in (1..=pending.group.gang_size).take(tasks_max) {
        while !fits_after(model, node, &pending.request.times(tasks), &released) {
            let Some(occupant) = occupants.next() else { return times };
            released.add(occupant.request);
            at = end(occupant);
        }
        times.push(at);
    }
    times
}

/// Returns whether more than one task or gang has to finish before `needed` is free.
fn needs_several(
    model: &ClusterModel<'_>,
    needed: &BTreeMap<Slot, Resources>,
    occupants: &Occupants<'_>,
) -> bool {
    let short = needed.iter().filter(|(node, amounts)| !model.hosts.fits(**node, amounts));
    let Some((first, _)) = short.clone().next() else { return false };
    let is_one_node = short.clone().nth(1).is_none();

    // A task or gang that frees enough by itself must run on every node that is short, so look only at the first.
    let steps: BTreeMap<_, _> =
        occupants[first].iter().map(|occupant| (occupant.step.first_task, occupant)).collect();
    let one_suffices = steps.into_iter().any(|(step, occupant)| {
        if !model.state.task_spec(occupant.step).placement.gang {
            return is_one_node && fits_after(model, *first, &needed[first], occupant.request);
        }

        short.clone().all(|(node, amounts)| {
            let members = occupants[node].iter().map(|other| u32::from(other.step.first_task == step)).sum();
            fits_after(model, *node, amounts, &occupant.request.times(members))
        })
    });
    !one_suffices
}

fn fits_after(model: &ClusterModel<'_>, node: Slot, needed: &Resources, released: &Resources) -> bool {
    needed.iter().all(|(resource, amount)| {
        model.hosts.free(node, resource) + i128::from(released.get(resource)) >= amount.into()
    })
}

/// Returns the largest part of any requested resource that is not free on a node, in fixed point.
fn shortfall(model: &ClusterModel<'_>, pending: &PendingStep<'_>, node: Slot) -> u128 {
    let parts = pending.request.iter().map(|(resource, amount)| {
        let missing = u64::try_from(i128::from(amount) - model.hosts.free(node, resource)).unwrap_or(0);
        (u128::from(missing) << u64::BITS) / u128::from(amount)
    });
    parts.max().unwrap_or(0)
}
