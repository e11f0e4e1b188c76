//! Chooses the attempts to preempt for a waiting task. `docs/tenants.md` has the rules.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::board::{Ask, Board};
use super::node_set::{NodeSet, Slot};
use super::share::{Share, weight_of};
use crate::id::{AttemptHandle, ClassHandle, ResourceHandle, TenantHandle};
use crate::model::PreemptionCause;
use crate::resources::Resources;
use crate::state::Party;
use crate::time::Timestamp;

/// The most work of one review, in looks at an attempt. The leader does nothing else meanwhile.
const WORK_MAX: usize = 300_000;
/// The work of reading an attempt from the state, of comparing two tenants, and of beginning a search.
const READ_WORK: usize = 10;
const JUDGE_WORK: usize = 20;
const SEARCH_WORK: usize = 250;
/// The search for a node ends when it has found this number of nodes to choose from.
const CHOICES_MAX: usize = 32;

/// The searches of one review.
#[derive(Default)]
pub(super) struct Search<'a> {
    /// The attempts that can be stopped, for the nodes that were looked at.
    occupants: BTreeMap<Slot, Vec<Occupant<'a>>>,
    stopped: BTreeSet<AttemptHandle>,
    work: usize,
    /// The node at which searches begin. It moves on when the work is used up, so that all nodes are reached in the end.
    pub(super) start: Slot,
}

/// A live attempt. Within a tenant, the smallest one is stopped first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Occupant<'a> {
    in_gang: bool,
    behind: Reverse<u8>,
    placed: Reverse<Timestamp>,
    request: &'a Resources,
    attempt: Reverse<AttemptHandle>,
    tenant: TenantHandle,
    class: ClassHandle,
    node: Slot,
    was_preempted: bool,
}

/// An attempt that may be stopped. The smallest one is stopped first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Victim<'a> {
    verdict: Verdict,
    occupant: Occupant<'a>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Verdict {
    cause: PreemptionCause,
    /// What the victim's side borrows, and what its own tenant does.
    borrowed: Reverse<(Share, Share)>,
}

impl<'a> Search<'a> {
    pub(super) fn new(start: Slot) -> Search<'a> {
        Search { start, ..Search::default() }
    }

    pub(super) fn is_used_up(&self) -> bool {
        self.work >= WORK_MAX
    }

    /// Seats the next task of a step, or its whole gang, on other nodes than `except`. Returns the attempts that have to
    /// stop for it. `None` leaves the board as it was.
    pub(super) fn make_room(
        &mut self,
        board: &mut Board<'a>,
        ask: &mut Ask<'a>,
        except: &NodeSet,
    ) -> Option<Vec<(AttemptHandle, PreemptionCause)>> {
        self.work += SEARCH_WORK;
        let tenant = ask.group.tenant;
        // Other tenants hold nothing of a limit that is the tenant's alone.
        if board.excess(ask).is_some_and(|excess| excess.owner == Some(tenant))
            && board.ledger.children(tenant).next().is_none()
        {
            return None;
        }
        let (before, mut victims) = (ask.seats.len(), Vec::new());
        let seated = (0..ask.group.together).try_for_each(|_| self.seat(board, ask, except, &mut victims));
        if seated.and_then(|()| self.free_quota(board, ask, &mut victims)).is_none() {
            victims.iter().for_each(|victim| self.put_back(board, victim));
            board.unseat(ask, before);
            return None;
        }
        self.spare(board, &mut victims, |board, node| {
            board.excess(ask).is_none()
                && (!ask.seats[before..].contains(&node) || short_on(board, ask, node).is_empty())
        });
        board.charge(ask, ask.group.together);
        Some(victims.iter().map(|victim| (victim.occupant.attempt.0, victim.verdict.cause)).collect())
    }

    /// Seats one task on the node on which the fewest attempts have to stop.
    fn seat(
        &mut self,
        board: &mut Board<'a>,
        ask: &mut Ask<'a>,
        except: &NodeSet,
        victims: &mut Vec<Victim<'a>>,
    ) -> Option<()> {
        let mut nodes = board.suitable(ask);
        nodes.remove(except);
        if let Some(node) = board.choose(ask, nodes.clone()) {
            board.seat(ask, node);
            return Some(());
        }
        let mut choices = Vec::new();
        for node in self.in_order(nodes.iter()) {
            if choices.len() == CHOICES_MAX || !self.read(board, node) {
                break;
            }
            choices.extend(self.try_node(board, ask, node).map(|found| (found.len(), found, node)));
        }
        let (_, found, node) = choices.into_iter().min()?;
        found.iter().for_each(|victim| self.stop(board, victim));
        victims.extend(found);
        board.seat(ask, node);
        Some(())
    }

    /// Returns the victims that make room for one task on a node. Leaves the board as it was.
    fn try_node(&mut self, board: &mut Board<'a>, ask: &Ask<'a>, node: Slot) -> Option<Vec<Victim<'a>>> {
        if !board.is_large_enough(ask, node) {
            return None;
        }
        board.hosts.take(node, ask.request);
        let (contested, mut victims) = (short_on(board, ask, node), Vec::new());
        let mut short = contested.clone();
        while !short.is_empty()
            && let Some(victim) =
                self.best(&[node], |occupant| judge(board, ask, occupant, &contested, &short))
        {
            self.stop(board, &victim);
            victims.push(victim);
            short = short_on(board, ask, node);
        }
        if short.is_empty() && victims.len() > 1 {
            self.spare(board, &mut victims, |board, node| short_on(board, ask, node).is_empty());
        }
        victims.iter().for_each(|victim| self.put_back(board, victim));
        board.hosts.give_back(node, ask.request);
        short.is_empty().then_some(victims)
    }

    /// Stops attempts on any node, until the limits above the tenant have room.
    fn free_quota(
        &mut self,
        board: &mut Board<'a>,
        ask: &Ask<'a>,
        victims: &mut Vec<Victim<'a>>,
    ) -> Option<()> {
        while let Some(excess) = board.excess(ask) {
            let short = [*board.state.index().resources.get(excess.resource)?];
            let nodes = self.in_order(board.hosts.in_contact());
            let nodes: Vec<Slot> = nodes.into_iter().take_while(|node| self.read(board, *node)).collect();
            let victim = self.best(&nodes, |occupant| {
                judge(board, ask, occupant, &short, &short)
                    .filter(|_| board.ledger.is_within(occupant.tenant, excess.owner))
            })?;
            self.stop(board, &victim);
            victims.push(victim);
        }
        Some(())
    }

    /// Puts back each victim that is not needed, the last one first. `fits` gets the node of the victim.
    fn spare(
        &mut self,
        board: &mut Board<'a>,
        victims: &mut Vec<Victim<'a>>,
        fits: impl Fn(&Board<'a>, Slot) -> bool,
    ) {
        for at in (0..victims.len()).rev() {
            self.put_back(board, &victims[at]);
            if fits(board, victims[at].occupant.node) {
                victims.remove(at);
            } else {
                self.stop(board, &victims[at]);
            }
        }
    }

    /// The first victim on these nodes, which must have been read.
    fn best(
        &mut self,
        nodes: &[Slot],
        judge: impl Fn(&Occupant<'a>) -> Option<Verdict>,
    ) -> Option<Victim<'a>> {
        let mut verdicts = BTreeMap::new();
        let occupants = nodes.iter().flat_map(|node| &self.occupants[node]).inspect(|_| self.work += 1);
        let victims = occupants.filter(|occupant| !self.stopped.contains(&occupant.attempt.0)).filter_map(
            |&occupant| {
                let verdict =
                    (*verdicts.entry((occupant.tenant, occupant.class)).or_insert_with(|| judge(&occupant)))?;
                // A task that has given way once does so again only for a guarantee.
                (verdict.cause == PreemptionCause::Reclaim || !occupant.was_preempted)
                    .then_some(Victim { verdict, occupant })
            },
        );
        let best = victims.min();
        self.work += verdicts.len() * JUDGE_WORK;
        best
    }

    fn in_order(&self, nodes: impl Iterator<Item = Slot>) -> Vec<Slot> {
        let mut nodes: Vec<Slot> = nodes.collect();
        let first = nodes.partition_point(|node| *node < self.start);
        nodes.rotate_left(first);
        nodes
    }

    /// Reads the attempts of a node. Returns false if the work is used up.
    fn read(&mut self, board: &Board<'a>, node: Slot) -> bool {
        if self.is_used_up() {
            self.start = node;
            return false;
        }
        self.work += READ_WORK;
        self.occupants.entry(node).or_insert_with(|| {
            let index = board.state.index();
            let attempts = index.attempts_on(board.hosts.handle(node)).inspect(|_| self.work += READ_WORK);
            attempts
                .filter(|attempt| !index.stopping.contains(attempt))
                .map(|attempt| Occupant::of(board, attempt, node))
                .collect()
        });
        true
    }

    fn stop(&mut self, board: &mut Board<'a>, Victim { occupant, .. }: &Victim<'a>) {
        self.stopped.insert(occupant.attempt.0);
        board.hosts.give_back(occupant.node, occupant.request);
        board.ledger.give_back(occupant.tenant, occupant.request, 1);
    }

    fn put_back(&mut self, board: &mut Board<'a>, Victim { occupant, .. }: &Victim<'a>) {
        self.stopped.remove(&occupant.attempt.0);
        board.hosts.take(occupant.node, occupant.request);
        board.ledger.take(occupant.tenant, occupant.request, 1);
    }
}

impl<'a> Occupant<'a> {
    fn of(board: &Board<'a>, handle: AttemptHandle, node: Slot) -> Occupant<'a> {
        let state = board.state;
        let (attempt, step) = (state.attempt(handle), state.step_of_attempt(handle));
        let run = state.run(step.run);
        Occupant {
            in_gang: state.task_spec(step).placing.gang.is_some(),
            behind: Reverse(run.behind(state.spec(run.spec).priority)),
            placed: Reverse(attempt.placed),
            request: &state.class(attempt.class).resources,
            attempt: Reverse(handle),
            tenant: state.tenant_of_step(step),
            class: attempt.class,
            node,
            was_preempted: attempt
                .previous
                .get()
                .is_some_and(|before| state.tables().preemptions.get(&before).is_some()),
        }
    }
}

/// The resources of a task of which more is taken on a node than the node has.
pub(super) fn short_on(board: &Board<'_>, ask: &Ask<'_>, node: Slot) -> Vec<ResourceHandle> {
    ask.request
        .iter()
        .map(|(resource, _)| resource)
        .filter(|resource| board.hosts.free(node, *resource) < 0)
        .collect()
}

/// Decides whether an attempt has to give way. `contested` was short when the search began, and `short` still is.
fn judge(
    board: &Board<'_>,
    ask: &Ask<'_>,
    occupant: &Occupant<'_>,
    contested: &[ResourceHandle],
    short: &[ResourceHandle],
) -> Option<Verdict> {
    let (ledger, tenant) = (&board.ledger, ask.group.tenant);
    let (our_side, their_side) =
        (ledger.side(tenant, occupant.tenant).last()?, ledger.side(occupant.tenant, tenant).last()?);
    let (mut ours, theirs) = (ledger.balance(our_side).clone(), ledger.balance(their_side));
    short.iter().find(|&&resource| {
        occupant.request.get(resource) > 0
            && ours.guarantee.get(resource) > 0
            && ledger.borrows(occupant.tenant, tenant, resource)
    })?;
    ours.used.add(&ask.request.times(ask.group.together));
    let share = |balance, party| Share::borrowed(balance, board.hosts.total(), weight_of(board.state, party));
    let borrowed = share(theirs, their_side);
    let mut guaranteed = contested
        .iter()
        .filter(|&&resource| ours.guarantee.get(resource) > 0 || theirs.guarantee.get(resource) > 0);
    let cause = match guaranteed.all(|resource| ours.borrowed(*resource) == 0) {
        true => PreemptionCause::Reclaim,
        false if share(&ours, our_side) < borrowed => PreemptionCause::FairShare,
        false => return None,
    };
    let own = share(ledger.balance(Party::Own(occupant.tenant)), Party::Tree(occupant.tenant));
    Some(Verdict { cause, borrowed: Reverse((borrowed, own)) })
}
