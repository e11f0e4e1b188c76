use std::collections::{BTreeMap, BTreeSet};

use super::board::{Ask, Board};
use super::demand::Position;
use super::node_set::{NO_NODES, Slot};
use super::pass::Passed;
use super::turns::{self, Served};
use super::victims::{Search, short_on};
use super::waiting::Waiting;
use crate::command::Reserve;
use crate::id::{StepHandle, TenantHandle};
use crate::model::{Reservation, ReservationKind};
use crate::time::Timestamp;

/// For so many tenants one review looks for room to wait for.
const NEW_WAITS_MAX: usize = 8;

/// What passes and reviews leave for the next review. A new leader begins without it, and loses only a moment.
#[derive(Debug, Default)]
pub(super) struct Notes {
    pub(super) passed: Passed,
    /// The tenant at which the next review begins to read `passed`.
    next_passed: u32,
    /// Tenants that found no victims in a review that used up its work. They pause until all others have had their turn.
    paused: BTreeSet<TenantHandle>,
    start: Slot,
}

/// Decides which reservations stay, which are new, and which attempts are preempted.
pub(super) struct Review {
    now: Timestamp,
    changes: Vec<Reserve>,
    waiting: Waiting,
    /// The step for which each tenant has a reservation that waits.
    waits_for: BTreeMap<TenantHandle, Position>,
}

impl Review {
    pub(super) fn run(board: &mut Board<'_>, notes: &mut Notes, now: Timestamp) -> Vec<Reserve> {
        let mut review =
            Review { now, changes: Vec::new(), waiting: Waiting::default(), waits_for: BTreeMap::new() };
        let state = board.state;
        // The board shows the time after all stops, so that nothing is preempted twice for one task.
        board.ledger = state.ledger_after_stops();
        for attempt in state.index().stopping.iter().map(|attempt| state.attempt(*attempt)) {
            if let Some(node) = board.hosts.slot(attempt.node) {
                board.hosts.give_back(node, &state.class(attempt.class).resources);
            }
        }
        review.check_reservations(board, &mut notes.passed);
        review.preempt(board, notes);
        review.reserve_for_passed(board, notes);
        review.changes
    }

    fn check_reservations(&mut self, board: &mut Board<'_>, passed: &mut Passed) {
        for (step, _) in board.state.tables().reservations.iter() {
            if board.demand.group_of(*step).is_none() {
                self.set(*step, None);
            }
        }
        let mut to_renew = Vec::new();
        for (step, reservation) in board.state.reservations() {
            let Some(mut ask) = board.ask_of(step) else { continue };
            match reservation.kind {
                ReservationKind::Preempts if seat_again(board, &mut ask, reservation) => {
                    drop(board.begun.insert(step, ask))
                }
                ReservationKind::Preempts => self.set(step, None),
                ReservationKind::Waits => {
                    passed.remove(&ask.group.tenant);
                    if !Waiting::is_wanted(board, &ask, reservation, self.now) {
                        self.set(step, None);
                    } else if self.waiting.keep(board, &ask, reservation) {
                        self.waits_for
                            .extend(board.state.queue_key(step).map(|key| (key.tenant, (key.behind, step))));
                    } else {
                        to_renew.push((ask, reservation.since));
                    }
                }
            }
        }
        for (count, (mut ask, since)) in to_renew.into_iter().enumerate() {
            let renewed = (count < NEW_WAITS_MAX).then(|| self.waiting.reserve(board, &mut ask, since));
            self.set(ask.handle, renewed.flatten());
        }
    }

    /// Makes room for the tenants that have a guarantee.
    fn preempt(&mut self, board: &mut Board<'_>, notes: &mut Notes) {
        let (mut search, mut in_vain) = (Search::new(notes.start), BTreeSet::new());
        let mut found: Vec<Reserve> = Vec::new();
        let ledger = &board.state.index().ledger;
        let wanted = |tenant| ledger.is_guaranteed(tenant) && !notes.paused.contains(&tenant);
        turns::serve_all(board, wanted, |board, position, ask| {
            if search.is_used_up() {
                return Served::Enough;
            }
            let tenant = ask.group.tenant;
            if self.waits_for.get(&tenant).is_some_and(|reserved| *reserved < position) {
                return Served::Stuck;
            }
            // A guarantee also goes before the reservations of others.
            let asked = ask.request.times(ask.group.together);
            let is_covered = board
                .ledger
                .path(tenant)
                .any(|(_, account)| account.tree.covers(&asked) && !account.own.guarantee.is_empty());
            let is_own = self.waits_for.get(&tenant) == Some(&position);
            let except = if is_covered || is_own { &NO_NODES } else { &self.waiting.nodes };
            let Some(victims) = search.make_room(board, ask, except) else {
                in_vain.insert(tenant);
                return Served::Stuck;
            };
            in_vain.remove(&tenant);
            let known = found.iter().rposition(|change| change.step == ask.handle);
            if known.is_some() || !victims.is_empty() || (is_covered && !self.waits_for.is_empty()) {
                let nodes = ask.seats.iter().map(|node| board.hosts.handle(*node)).collect();
                let reservation = Some(Reservation {
                    kind: ReservationKind::Preempts,
                    nodes,
                    since: self.now,
                    free_at: None,
                });
                match known {
                    Some(at) => {
                        found[at].reservation = reservation;
                        found[at].victims.extend(victims);
                    }
                    None => found.push(Reserve { step: ask.handle, reservation, victims }),
                }
            }
            Served::Seated
        });
        self.changes.extend(found);
        notes.start = search.start;
        if search.is_used_up() { notes.paused.extend(in_vain) } else { notes.paused.clear() }
    }

    fn reserve_for_passed(&mut self, board: &mut Board<'_>, notes: &mut Notes) {
        let mut earlier = std::mem::take(&mut notes.passed);
        let later = earlier.split_off(&TenantHandle(notes.next_passed));
        for (tenant, steps) in later.into_iter().chain(earlier).take(NEW_WAITS_MAX) {
            notes.next_passed = tenant.0 + 1;
            for step in steps {
                let has_one = board.state.tables().reservations.get(&step).is_some()
                    || self.changes.iter().any(|change| change.step == step);
                let ask = board.ask_of(step).filter(|_| !has_one);
                if let Some(reservation) =
                    ask.and_then(|mut ask| self.waiting.reserve(board, &mut ask, self.now))
                {
                    self.set(step, Some(reservation));
                    break;
                }
            }
        }
    }

    fn set(&mut self, step: StepHandle, reservation: Option<Reservation>) {
        self.changes.push(Reserve { step, reservation, victims: Vec::new() });
    }
}

/// Seats the tasks for which attempts were preempted. Returns false if they will not fit there any more.
fn seat_again(board: &mut Board<'_>, ask: &mut Ask<'_>, reservation: &Reservation) -> bool {
    let tasks = reservation.tasks(ask.group.together);
    let fits = tasks <= ask.left
        && tasks as usize == reservation.nodes.len()
        && board.excess_of(ask, tasks).is_none()
        && reservation.nodes.iter().all(|node| {
            let node = board.hosts.slot(*node).filter(|node| board.suitable(ask).contains(*node));
            node.inspect(|node| board.seat(ask, *node))
                .is_some_and(|node| short_on(board, ask, node).is_empty())
        });
    if fits {
        board.charge(ask, tasks)
    } else {
        board.unseat(ask, 0)
    }
    fits
}
