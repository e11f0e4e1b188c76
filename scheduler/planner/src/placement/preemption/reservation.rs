//! Reservations for tasks that smaller ones have overtaken, and their expiry. They preempt nothing.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use berth_state::Ledger;
use berth_state::quota::Quota;
use berth_types::id::{StepHandle, TenantHandle};
use berth_types::model::{Reservation, ReservationKind};
use berth_types::resources::Resources;
use berth_types::time::{Millis, Timestamp};

use crate::placement::cluster_model::node_set::{NodeSet, Slot};
use crate::placement::cluster_model::{Ask, Board};
use crate::placement::fair_share::Share;

/// The attempts of so many nodes are looked at, beside one node for each task: those that lack the least.
const NODES_LOOKED_AT: usize = 100;
/// So many groups with a higher priority are compared with a reservation.
const GROUPS_LOOKED_AT: usize = 16;

/// Makes and checks such reservations in one review.
#[derive(Default)]
pub(super) struct Waiting {
    /// The nodes that are reserved. Each one is so for one step only.
    pub(in crate::placement) nodes: NodeSet,
    /// The ledger and the size of the cluster if nothing ran.
    idle: OnceCell<(Ledger, Resources)>,
}

impl Waiting {
    /// True if a reservation is in the way of a task of its tenant that has a higher priority and could start.
    pub(super) fn blocks_higher_priority(
        &self,
        board: &mut Board<'_>,
        ask: &Ask<'_>,
        reservation: &Reservation,
    ) -> bool {
        let run = board.state.run(ask.step.run);
        let behind = run.behind(board.state.spec(run.spec).priority);
        let heads = board.demand.queues()[&ask.group.tenant].heads.iter();
        let mut higher = heads.take_while(|((other, _), _)| *other < behind).take(GROUPS_LOOKED_AT);
        higher.any(|((_, step), group)| {
            let other = Ask::new(board.state, *step, group);
            let suitable = board.suitable(&other);
            let mut kept = reservation.nodes.iter().filter_map(|node| board.hosts.slot(*node));
            (reservation.nodes.is_empty()
                || kept.any(|node| suitable.contains(node) && board.is_large_enough(&other, node)))
                && ever_fits(board, &other, &suitable)
                && self.is_ever_allowed(board, &other)
        })
    }

    /// Notes a reservation, if it still leads to a start. Returns false if it has to be made again.
    pub(in crate::placement) fn keep(
        &mut self,
        board: &mut Board<'_>,
        ask: &Ask<'_>,
        reservation: &Reservation,
    ) -> bool {
        let suitable = board.suitable(ask);
        let slots = reservation.nodes.iter().filter_map(|node| board.hosts.slot(*node));
        let slots: Vec<Slot> =
            slots.filter(|node| suitable.contains(*node) && board.is_large_enough(ask, *node)).collect();
        let holds = match board.excess(ask) {
            Some(_) => {
                reservation.nodes.is_empty()
                    && self.is_ever_allowed(board, ask)
                    && ever_fits(board, ask, &suitable)
            }
            None => slots.len() == ask.group.together as usize,
        };
        slots.into_iter().filter(|_| holds).for_each(|node| self.nodes.set(node, true));
        holds
    }

    /// Reserves the room that will be free first. `None` if no wait can give the step room.
    pub(super) fn reserve(
        &mut self,
        board: &mut Board<'_>,
        ask: &mut Ask<'_>,
        since: Timestamp,
    ) -> Option<Reservation> {
        // A gang must not make most of the cluster idle.
        if ask.group.together > 1 && !ask.request.times(2 * ask.group.together).fits_into(board.hosts.total())
        {
            return None;
        }
        let found = self.seat_all(board, ask).map(|free_at| (free_at, ask.seats.clone()));
        board.unseat(ask, 0);
        let (mut free_at, mut slots) = found?;
        if board.excess(ask).is_some() {
            (free_at, slots) = self.is_ever_allowed(board, ask).then_some((Timestamp::FAR, Vec::new()))?;
        }
        let nodes = slots.iter().map(|node| board.hosts.handle(*node)).collect();
        let reservation = Reservation {
            kind: ReservationKind::Waits,
            nodes,
            since,
            free_at: (free_at < Timestamp::FAR).then_some(free_at),
        };
        if self.blocks_higher_priority(board, ask, &reservation) {
            return None;
        }
        slots.into_iter().for_each(|node| self.nodes.set(node, true));
        Some(reservation)
    }

    /// Seats the next task, or the whole gang, in room that is still in use. Returns when all of it is free.
    fn seat_all(&self, board: &mut Board<'_>, ask: &mut Ask<'_>) -> Option<Timestamp> {
        let suitable = board.suitable(ask);
        let mut nearest: Vec<Slot> =
            suitable.outside(&self.nodes).filter(|node| board.is_large_enough(ask, *node)).collect();
        nearest.sort_by_cached_key(|node| Share::dominant(lacking(board, ask, *node).iter(), ask.request, 1));
        nearest.truncate(NODES_LOOKED_AT + ask.group.together as usize);
        let ends: BTreeMap<Slot, _> = nearest.into_iter().map(|node| (node, ends_on(board, node))).collect();
        let offer = |board: &Board<'_>, ask: &Ask<'_>, node| {
            Some((free_after(lacking(board, ask, node), &ends[&node])?, node))
        };
        let mut offers: BTreeSet<_> = ends.keys().filter_map(|node| offer(board, ask, *node)).collect();
        let mut latest = Timestamp(0);
        while ask.seats.len() < ask.group.together as usize {
            let ((free_at, _), node) = offers.pop_first()?;
            let tasks = ask.seats.iter().filter(|seat| **seat == node).fold(1, |tasks, _| tasks + 1);
            if board.suitable(ask).contains(node)
                && ask.request.times(tasks).fits_into(&board.hosts.node(node).capacity)
            {
                board.seat(ask, node);
                latest = latest.max(free_at);
                offers.extend(offer(board, ask, node));
            }
        }
        Some(latest)
    }

    fn is_ever_allowed(&self, board: &Board<'_>, ask: &Ask<'_>) -> bool {
        let state = board.state;
        let (unused, cluster) = self.idle.get_or_init(|| {
            (Ledger::unused(state.tables(), &state.index().resources), board.hosts.open_total())
        });
        Quota::of(state, ask.group.tenant)
            .within(unused, cluster)
            .excess(ask.request, ask.group.together)
            .is_none()
    }
}

/// True if these nodes would have room for the next task, or the whole gang, if they were empty.
fn ever_fits(board: &Board<'_>, ask: &Ask<'_>, nodes: &NodeSet) -> bool {
    let most = if ask.group.one_per_node { 1 } else { ask.group.together };
    let seats_on = |node| {
        (1..=most)
            .take_while(move |tasks| ask.request.times(*tasks).fits_into(&board.hosts.node(node).capacity))
    };
    nodes.iter().flat_map(seats_on).nth(ask.group.together as usize - 1).is_some()
}

/// What has to become free on a node for one more task.
fn lacking(board: &Board<'_>, ask: &Ask<'_>, node: Slot) -> Resources {
    let lacks = |(resource, amount)| {
        Some((resource, u64::try_from(i128::from(amount) - board.hosts.free(node, resource)).ok()?))
    };
    ask.request.iter().filter_map(lacks).collect()
}

/// When the attempts on a node reach their timeouts, the earliest first, with what they use.
fn ends_on<'a>(board: &Board<'a>, node: Slot) -> Vec<(Timestamp, &'a Resources)> {
    let state = board.state;
    let attempts = state
        .index()
        .attempts_on(board.hosts.handle(node))
        .filter(|attempt| !state.index().stopping.contains(attempt));
    let ends = attempts.map(|attempt| {
        let step = state.step_of_attempt(attempt);
        let timeout = state.task_spec(step).handling.timeout;
        (
            timeout.map_or(Timestamp::FAR, |timeout| state.attempt(attempt).placed + timeout),
            state.request_of(step),
        )
    });
    let mut ends: Vec<_> = ends.collect();
    ends.sort_by_key(|(at, _)| *at);
    ends
}

/// When enough attempts have ended, and how many these are.
fn free_after(mut lacking: Resources, ends: &[(Timestamp, &Resources)]) -> Option<(Timestamp, usize)> {
    if lacking.is_empty() {
        return Some((Timestamp(0), 0));
    }
    ends.iter().zip(1..).find_map(|((at, used), count)| {
        lacking.saturating_sub(used);
        lacking.is_empty().then_some((*at, count))
    })
}

/// How long the first reservation of a step lasts.
const FIRST: Millis = Millis::from_secs(600);
/// A reservation does not lapse before its known end, if it has to wait no longer than this.
const KNOWN_END_MAX: Millis = Millis::from_secs(24 * 3600);

/// The last reservation of each tenant that has lapsed.
///
/// The attempts in reserved room may never end, or may wait for a task that the reservation keeps out. So it lapses,
/// and its tenant reserves nothing for as long as it lasted. The next one of the same step lasts twice as long.
#[derive(Debug, Default)]
pub(super) struct Lapses(BTreeMap<TenantHandle, Lapse>);

#[derive(Debug)]
struct Lapse {
    step: StepHandle,
    lasted: Millis,
    at: Timestamp,
}

impl Lapses {
    /// Returns true if a reservation lapses now, and notes that.
    pub(super) fn lapse(
        &mut self,
        tenant: TenantHandle,
        step: StepHandle,
        reservation: &Reservation,
        now: Timestamp,
    ) -> bool {
        let before =
            self.0.get(&tenant).filter(|before| before.step == step && before.at <= reservation.since);
        let lasted = before.map_or(FIRST, |before| Millis(before.lasted.0.saturating_mul(2)));
        let ends_soon =
            reservation.free_at.is_some_and(|at| at <= reservation.since + KNOWN_END_MAX && now < at + FIRST);
        let lapses = reservation.since + lasted <= now && !ends_soon;
        self.0.extend(lapses.then_some((tenant, Lapse { step, lasted, at: now })));
        lapses
    }

    pub(super) fn pauses(&self, tenant: TenantHandle, now: Timestamp) -> bool {
        self.0.get(&tenant).is_some_and(|last| now < last.at + last.lasted)
    }
}
