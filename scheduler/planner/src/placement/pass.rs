use std::collections::BTreeMap;

use berth_types::command::TRANSITIONS_MAX;
use berth_types::id::{StepHandle, TenantHandle};
use berth_types::model::{Reservation, ReservationKind};
use berth_types::resources::Resources;
use berth_types::time::Timestamp;

use super::cluster_model::demand::Group;
use super::cluster_model::node_set::Slot;
use super::cluster_model::{Ask, Board};
use super::fair_share::{self, Served};

/// How many of the last grants are looked at to see whether a task was overtaken.
const GRANTS_LOOKED_AT: usize = 32;
/// The most steps of a tenant that are noted as overtaken. Some of them may fit nowhere.
const OVERTAKEN_MAX: usize = 4;

/// Steps that had their turn and found no room, while a later task took room that they need. The first in line comes first.
pub(super) type Overtaken = BTreeMap<TenantHandle, Vec<StepHandle>>;

/// One placement pass. Free room only shrinks in it, so a task that finds no node is not tried again.
pub(super) struct Pass<'a> {
    pub(super) grants: Vec<Grant<'a>>,
    max: usize,
    /// Reserved room that other tasks may use until an instant.
    gaps: BTreeMap<Slot, (Timestamp, Resources)>,
    /// The steps that found no room, each with the number of grants before it.
    stuck: Vec<(StepHandle, &'a Group, usize)>,
}

/// A task for which the pass has found a node.
pub(super) struct Grant<'a> {
    pub(super) step: StepHandle,
    pub(super) node: Slot,
    group: &'a Group,
}

impl<'a> Pass<'a> {
    /// Places tasks until there are `max`. A gang is not divided.
    pub(super) fn run(board: &mut Board<'a>, max: usize) -> Pass<'a> {
        let mut pass = Pass { grants: Vec::new(), max, gaps: BTreeMap::new(), stuck: Vec::new() };
        pass.serve_reservations(board);
        fair_share::serve_all(
            board,
            |_| true,
            |board, _, ask| {
                let served = pass.serve(board, ask, &[]);
                if let Served::Stuck = served {
                    pass.stuck.push((ask.handle, ask.group, pass.grants.len()));
                }
                served
            },
        );
        pass
    }

    /// Serves the steps with a reservation, and keeps room for those that still wait. Room that comes from preemption
    /// is kept from all others. Other room is kept only from later reservations, so that two never wait for each other.
    fn serve_reservations(&mut self, board: &mut Board<'a>) {
        let mut all = Vec::new();
        for (step, reservation) in board.state.reservations() {
            let Some(ask) = board.ask_of(step) else { continue };
            let nodes: Vec<Slot> =
                reservation.nodes.iter().filter_map(|node| board.hosts.slot(*node)).collect();
            if reservation.kind == ReservationKind::Preempts {
                nodes.iter().for_each(|node| board.hosts.take(*node, ask.request));
            }
            all.push((ask, reservation, nodes));
        }
        for (mut ask, reservation, mut nodes) in all {
            if reservation.kind == ReservationKind::Preempts {
                nodes.iter().for_each(|node| board.hosts.give_back(*node, ask.request));
            }
            let mut tasks = reservation.tasks(ask.group.together).min(ask.left);
            while tasks > 0 && matches!(self.serve(board, &mut ask, &nodes), Served::Seated) {
                tasks = tasks.saturating_sub(ask.group.together);
                if !nodes.is_empty() {
                    nodes.remove(nodes.iter().position(|node| Some(node) == ask.seats.last()).unwrap_or(0));
                }
            }
            if tasks > 0 {
                board.charge(&ask, tasks);
                nodes.iter().for_each(|node| self.hold(board, *node, ask.request, reservation));
                ask.left = 0;
            }
            board.begun.insert(ask.handle, ask);
        }
    }

    fn hold(&mut self, board: &mut Board<'a>, node: Slot, request: &Resources, reservation: &Reservation) {
        board.hosts.take(node, request);
        if let Some(free_at) = reservation.free_at {
            self.gaps.entry(node).or_insert((free_at, Resources::NONE)).1.add(request);
        }
    }

    /// Places the next task of a step, or its whole gang. The `reserved` nodes are tried first.
    fn serve(&mut self, board: &mut Board<'a>, ask: &mut Ask<'a>, reserved: &[Slot]) -> Served {
        let (together, before) = (ask.group.together, ask.seats.len());
        // A gang may make the pass larger. Otherwise it would wait for ever behind a stream of small tasks.
        let granted = self.grants.len();
        if granted > 0 && (granted >= self.max || granted + together as usize > TRANSITIONS_MAX) {
            return Served::Enough;
        }
        if board.excess(ask).is_some() {
            return Served::Stuck;
        }
        for _ in 0..together {
            let Some(node) = self.node_for(board, ask, reserved) else {
                board.unseat(ask, before);
                return Served::Stuck;
            };
            board.seat(ask, node);
        }
        board.charge(ask, together);
        self.grants.extend(ask.seats[before..].iter().map(|&node| Grant {
            step: ask.handle,
            node,
            group: ask.group,
        }));
        Served::Seated
    }

    fn node_for(&self, board: &mut Board<'a>, ask: &mut Ask<'a>, reserved: &[Slot]) -> Option<Slot> {
        if board.hosts.lacks_room(ask.group.class) {
            return self.gap_for(board, ask);
        }
        let suitable = board.suitable(ask);
        let has_room = |node: &Slot| suitable.contains(*node) && board.hosts.fits(*node, ask.request);
        let own = reserved.iter().copied().filter(has_room).min();
        own.or_else(|| board.choose(ask, suitable)).or_else(|| {
            board.hosts.note_lack(board.state, ask.group.class);
            self.gap_for(board, ask)
        })
    }

    /// Finds reserved room in which the task is over before the room is needed.
    fn gap_for(&self, board: &mut Board<'a>, ask: &Ask<'a>) -> Option<Slot> {
        let over_at = board.state.time() + ask.group.timeout?;
        let suitable = board.suitable(ask);
        let mut in_time =
            self.gaps.iter().filter(|(node, (until, _))| over_at <= *until && suitable.contains(**node));
        let found = in_time.find(|(node, (_, kept))| {
            let idle = |resource| board.hosts.free(**node, resource) + i128::from(kept.get(resource));
            ask.request.iter().all(|(resource, amount)| idle(resource) >= amount.into())
        });
        found.map(|(node, _)| *node)
    }

    /// Adds the steps that were overtaken, for the tenants that have none yet.
    pub(super) fn note_overtaken(&self, board: &mut Board<'a>, overtaken: &mut Overtaken) {
        let mut found = Overtaken::new();
        for &(step, group, before) in self.stuck.iter().take_while(|(.., before)| *before < self.grants.len())
        {
            let has_enough = found.get(&group.tenant).is_some_and(|steps| steps.len() >= OVERTAKEN_MAX);
            if !has_enough
                && !overtaken.contains_key(&group.tenant)
                && was_overtaken(board, step, group, &self.grants[before..])
            {
                found.entry(group.tenant).or_default().push(step);
            }
        }
        overtaken.extend(found);
    }
}

fn was_overtaken<'a>(board: &mut Board<'a>, step: StepHandle, group: &'a Group, later: &[Grant<'a>]) -> bool {
    let ask = board.ask(step, group);
    let suitable = board.suitable(&ask);
    let mut later = later.iter().rev().take(GRANTS_LOOKED_AT);
    let Some(excess) = board.excess(&ask) else {
        return later.any(|grant| suitable.contains(grant.node) && board.is_large_enough(&ask, grant.node));
    };
    let resource = board.state.index().resources.get(excess.resource);
    later.any(|grant| {
        let request = &grant.group.request;
        board.ledger.is_within(grant.group.tenant, excess.owner)
            && resource.is_none_or(|resource| request.get(*resource) > 0)
    })
}
