//! Selects the attempts to preempt for a pending task. `docs/tenants.md` has the rules.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use berth_state::quota::Rule;
use berth_state::{Balance, Party};
use berth_types::command::TRANSITIONS_MAX;
use berth_types::id::{AttemptHandle, ClassHandle, ResourceHandle, StepHandle, TenantHandle};
use berth_types::model::PreemptionCause;
use berth_types::resources::Resources;
use berth_types::time::{Millis, Timestamp};

use crate::placement::cluster_model::node_set::{NodeSet, Slot};
use crate::placement::cluster_model::{Ask, Board, stops_slowly};
use crate::placement::fair_share::{Share, weight_of};

/// The most work of one review, in looks at an attempt. The leader does nothing else meanwhile.
const WORK_MAX: usize = 300_000;
/// A gang that has seated its first task may go on until this much is done, because it gets all its room or none.
const GANG_WORK_MAX: usize = 10 * WORK_MAX;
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
    /// The victims of all searches that have made room.
    victims: Vec<Victim<'a>>,
    /// The nodes on which no victims were enough for a step.
    hopeless: BTreeMap<StepHandle, NodeSet>,
    work: usize,
    now: Timestamp,
    /// The node at which searches begin. It moves on when the work is used up, so that all nodes are reached in the end.
    pub(in crate::placement) start: Slot,
}

impl<'a> Search<'a> {
    pub(in crate::placement) fn new(start: Slot, now: Timestamp) -> Search<'a> {
        Search { start, now, ..Search::default() }
    }

    pub(super) fn is_used_up(&self) -> bool {
        self.work >= WORK_MAX || self.victims.len() >= TRANSITIONS_MAX
    }

    pub(super) fn is_half_used(&self) -> bool {
        self.work >= WORK_MAX / 2
    }

    /// Ends all searches, and returns the victims that are still needed. A later victim may have made room for an
    /// earlier task too.
    pub(in crate::placement) fn needed(mut self, board: &mut Board<'a>) -> BTreeSet<AttemptHandle> {
        for victim in std::mem::take(&mut self.victims).iter().rev() {
            let Occupant { tenant, request, node, .. } = victim.occupant;
            let has_room =
                request.iter().all(|(resource, amount)| board.hosts.free(node, resource) >= amount.into());
            if has_room && board.quota(tenant).excess(request, 1).is_none() {
                self.put_back(board, victim);
            }
        }
        self.stopped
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
        // Other tenants hold nothing of a limit that is the tenant's alone. A limit that was forced below the use stops nothing.
        let is_leaf = board.ledger.children(tenant).next().is_none();
        if board
            .excess(ask)
            .is_some_and(|excess| (is_leaf && excess.owner == Some(tenant)) || excess.used > excess.limit)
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
        self.victims.extend(&victims);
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
        nodes.remove(self.hopeless.entry(ask.handle).or_default());
        let mut choices = Vec::new();
        for node in self.in_order(nodes.iter()) {
            // When the work runs short, the first node that would do is taken.
            if choices.len() >= if self.is_half_used() { 1 } else { CHOICES_MAX }
                || !self.read(board, ask, node)
            {
                break;
            }
            match self.try_node(board, ask, node) {
                Some(found) => {
                    choices.push(((found.iter().any(|victim| victim.is_slow), found.len()), found, node))
                }
                None => self.hopeless.entry(ask.handle).or_default().set(node, true),
            }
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
            let is_short = |resource: &_| {
                excess.rule == Rule::Running || board.state.resource_name(*resource) == excess.resource
            };
            let short: Vec<_> = ask.request.iter().map(|(resource, _)| resource).filter(is_short).collect();
            // Room on a node that takes no work adds nothing to what the cluster can lend.
            let nodes = self.in_order(
                board
                    .hosts
                    .in_contact()
                    .filter(|node| excess.rule != Rule::Lending || board.hosts.is_open(*node)),
            );
            let judge = |occupant: &Occupant<'a>| {
                judge(board, ask, occupant, &short, &short)
                    .filter(|_| board.ledger.is_within(occupant.tenant, excess.owner))
            };
            let searched = nodes.chunks(CHOICES_MAX).map_while(|nodes| {
                nodes.iter().all(|node| self.read(board, ask, *node)).then(|| self.best(nodes, judge))
            });
            let victim = searched.flatten().next()?;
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
                let verdict = (*verdicts
                    .entry((occupant.tenant, occupant.class, occupant.was_preempted, occupant.is_shielded))
                    .or_insert_with(|| judge(&occupant)))?;
                Some(Victim { is_slow: occupant.is_slow, verdict, occupant })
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
    fn read(&mut self, board: &Board<'a>, ask: &Ask<'a>, node: Slot) -> bool {
        if self.work >= if ask.group.together > 1 && !ask.seats.is_empty() { GANG_WORK_MAX } else { WORK_MAX }
        {
            self.start = node;
            return false;
        }
        self.work += READ_WORK;
        self.occupants.entry(node).or_insert_with(|| {
            let index = board.state.index();
            let attempts = index.attempts_on(board.hosts.handle(node)).inspect(|_| self.work += READ_WORK);
            attempts
                .filter(|attempt| !index.stopping.contains(attempt))
                .map(|attempt| Occupant::of(board, attempt, node, self.now))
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

/// The resources of a task of which more is taken on a node than the node has.
pub(super) fn short_on(board: &Board<'_>, ask: &Ask<'_>, node: Slot) -> Vec<ResourceHandle> {
    ask.request
        .iter()
        .map(|(resource, _)| resource)
        .filter(|resource| board.hosts.free(node, *resource) < 0)
        .collect()
}

/// After a preemption, a second attempt is not stopped for a fair share for this long. It doubles with each attempt.
const SHIELD: Millis = Millis::from_secs(600);

/// A live attempt. Within a tenant, the smallest one is stopped first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Occupant<'a> {
    in_gang: bool,
    behind: Reverse<u8>,
    placed: Reverse<Timestamp>,
    pub(in crate::placement) request: &'a Resources,
    pub(in crate::placement) attempt: Reverse<AttemptHandle>,
    pub(in crate::placement) tenant: TenantHandle,
    pub(in crate::placement) class: ClassHandle,
    pub(in crate::placement) node: Slot,
    pub(super) is_slow: bool,
    /// True if the attempt before was preempted.
    pub(super) was_preempted: bool,
    /// True if, in addition, this one has not run for long.
    pub(super) is_shielded: bool,
}

/// An attempt that may be stopped. The smallest one is stopped first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Victim<'a> {
    pub(super) is_slow: bool,
    pub(super) verdict: Verdict,
    pub(in crate::placement) occupant: Occupant<'a>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Verdict {
    pub(in crate::placement) cause: PreemptionCause,
    /// What the victim's side borrows, and what its own tenant does.
    borrowed: Reverse<(Share, Share)>,
}

impl<'a> Occupant<'a> {
    pub(in crate::placement) fn of(
        board: &Board<'a>,
        handle: AttemptHandle,
        node: Slot,
        now: Timestamp,
    ) -> Occupant<'a> {
        let state = board.state;
        let (attempt, step) = (state.attempt(handle), state.step_of_attempt(handle));
        let run = state.run(step.run);
        let was_preempted =
            attempt.previous.get().is_some_and(|before| state.tables().preemptions.get(&before).is_some());
        let shield = Millis(SHIELD.0.saturating_mul(2u64.saturating_pow(attempt.number.saturating_sub(2))));
        Occupant {
            in_gang: state.task_spec(step).placing.gang.is_some(),
            behind: Reverse(run.behind(state.spec(run.spec).priority)),
            placed: Reverse(attempt.placed),
            request: &state.class(attempt.class).resources,
            attempt: Reverse(handle),
            tenant: state.tenant_of_step(step),
            class: attempt.class,
            node,
            is_slow: stops_slowly(state, handle),
            was_preempted,
            is_shielded: was_preempted && now < attempt.placed + shield,
        }
    }
}

/// Decides whether an attempt has to give way. `contested` was short when the search began, and `short` still is.
pub(super) fn judge(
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
        true if !(occupant.was_preempted && may_close_a_circle(board, ask, &ours)) => {
            PreemptionCause::Reclaim
        }
        false if !occupant.is_shielded && share(&ours, our_side) < borrowed => PreemptionCause::FairShare,
        _ => return None,
    };
    let own = share(ledger.balance(Party::Own(occupant.tenant)), Party::Tree(occupant.tenant));
    Some(Verdict { cause, borrowed: Reverse((borrowed, own)) })
}

/// True for a preempted task that would again borrow what others can reclaim. Three such tasks could preempt each other for ever.
fn may_close_a_circle(board: &Board<'_>, ask: &Ask<'_>, after: &Balance) -> bool {
    let (state, guaranteed) = (board.state, board.ledger.guaranteed());
    let next = state.index().ready_tasks_of(ask.step).next();
    next.is_some_and(|task| state.tables().preemptions.get(&state.task(task).latest).is_some())
        && ask.request.iter().any(|(resource, _)| {
            after.borrowed(resource) > 0 && guaranteed.get(resource) > after.guarantee.get(resource)
        })
}
