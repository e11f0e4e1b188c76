//! The preemption pass: preempts attempts for tenants below their guarantee, and reserves nodes for starved tasks.

mod reservation;
mod victims;

use std::collections::{BTreeMap, BTreeSet};

use berth_types::command::Reserve;
use berth_types::id::{StepHandle, TenantHandle};
use berth_types::model::{Reservation, ReservationKind};
use berth_types::time::{Millis, Timestamp};

use super::cluster_model::demand::Position;
use super::cluster_model::node_set::{NO_NODES, Slot};
use super::cluster_model::{Ask, Board};
use super::fair_share::{self, Served};
use super::pass::Overtaken;
use reservation::{Lapses, Waiting};
use victims::{Search, short_on};

/// For so many tenants one review looks for room to wait for.
const NEW_WAITS_MAX: usize = 8;
/// How long a step is skipped at most.
const SKIPPED_MAX: Millis = Millis::from_secs(30);

/// What passes and reviews leave for the next review. A new leader begins without it, and loses only a moment.
#[derive(Debug, Default)]
pub(super) struct Notes {
    pub(super) overtaken: Overtaken,
    /// The tenant at which the next review begins to read `overtaken`.
    next_overtaken: u32,
    /// Steps that found no victims in a review that used up its work. They are skipped, so that the others have a turn.
    skipped: BTreeSet<StepHandle>,
    skipped_until: Timestamp,
    lapses: Lapses,
    start: Slot,
}

/// Decides which reservations stay, which are new, and which attempts are preempted.
pub(super) struct Review {
    now: Timestamp,
    changes: Vec<Reserve>,
    waiting: Waiting,
    /// The step for which each tenant has a reservation that waits, and whether a guarantee covers that step.
    waits_for: BTreeMap<TenantHandle, (Position, bool)>,
}

impl Review {
    pub(super) fn run(board: &mut Board<'_>, notes: &mut Notes, now: Timestamp) -> Vec<Reserve> {
        let mut review =
            Review { now, changes: Vec::new(), waiting: Waiting::default(), waits_for: BTreeMap::new() };
        review.check_reservations(board, notes);
        review.preempt(board, notes);
        review.reserve_for_overtaken(board, notes);
        review.changes
    }

    fn check_reservations(&mut self, board: &mut Board<'_>, notes: &mut Notes) {
        for (step, _) in board.state.tables().reservations.iter() {
            if board.state.queue_key(*step).is_none() {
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
                    notes.overtaken.remove(&ask.group.tenant);
                    if notes.lapses.lapse(ask.group.tenant, step, reservation, self.now)
                        || self.waiting.blocks_higher_priority(board, &ask, reservation)
                    {
                        self.set(step, None);
                    } else if self.waiting.keep(board, &ask, reservation) {
                        self.waits_for.extend(
                            board
                                .state
                                .queue_key(step)
                                .map(|key| (key.tenant, ((key.behind, step), board.is_covered(&ask)))),
                        );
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
        let (mut search, mut in_vain) = (Search::new(notes.start, self.now), BTreeSet::new());
        let mut found: Vec<Reserve> = Vec::new();
        let ledger = &board.state.index().ledger;
        // Room that seems free may then be reserved, or still in use. A pass would not give it to the task.
        let is_contended = !self.waits_for.is_empty() || !board.state.index().stopping.is_empty();
        let wanted = |tenant| ledger.is_guaranteed(tenant);
        fair_share::serve_all(board, wanted, |board, position, ask| {
            if search.is_used_up() {
                return Served::Enough;
            }
            let (own, is_covered) = (self.waits_for.get(&ask.group.tenant).copied(), board.is_covered(ask));
            let is_behind_own =
                own.is_some_and(|(reserved, covered)| reserved < position && (covered || !is_covered));
            if is_behind_own || notes.skipped.contains(&ask.handle) {
                return Served::Stuck;
            }
            // A guarantee goes before reservations.
            let is_own = own.is_some_and(|(reserved, _)| reserved == position);
            let except = if is_covered || is_own { &NO_NODES } else { &self.waiting.nodes };
            let has_time = !search.is_half_used();
            let Some(victims) = search.make_room(board, ask, except) else {
                in_vain.extend(
                    (ask.seats.is_empty() && (has_time || !search.is_used_up())).then_some(ask.handle),
                );
                return Served::Stuck;
            };
            let known = found.iter().rposition(|change| change.step == ask.handle);
            if known.is_some() || !victims.is_empty() || (is_covered && is_contended) {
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
        notes.start = search.start;
        if search.is_used_up() && self.now < notes.skipped_until {
            notes.skipped.extend(in_vain);
        } else {
            (notes.skipped, notes.skipped_until) = (BTreeSet::new(), self.now + SKIPPED_MAX);
        }
        let needed = search.needed(board);
        found.iter_mut().for_each(|change| change.victims.retain(|(attempt, _)| needed.contains(attempt)));
        self.changes.extend(found);
    }

    fn reserve_for_overtaken(&mut self, board: &mut Board<'_>, notes: &mut Notes) {
        let now = self.now;
        let mut earlier = std::mem::take(&mut notes.overtaken);
        let later = earlier.split_off(&TenantHandle(notes.next_overtaken));
        for (tenant, steps) in later
            .into_iter()
            .chain(earlier)
            .filter(|(tenant, _)| !notes.lapses.pauses(*tenant, now))
            .take(NEW_WAITS_MAX)
        {
            notes.next_overtaken = tenant.0 + 1;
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
        && board.quota(ask.group.tenant).excess(ask.request, tasks).is_none()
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
