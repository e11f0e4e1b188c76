//! Weighted fair sharing: the order in which tenants and their pending tasks are served.

use std::cmp::{Ordering, Reverse};
use std::collections::binary_heap::PeekMut;
use std::collections::{BTreeMap, BinaryHeap, btree_map};
use std::iter::Peekable;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use berth_state::{Balance, Ledger, Party, State};
use berth_types::id::{ResourceHandle, TenantHandle};
use berth_types::resources::Resources;

use super::cluster_model::demand::{Group, Position, Queue};
use super::cluster_model::{Ask, Board};

/// What became of the first step of a tenant in its turn.
pub(super) enum Served {
    /// One task, or the whole gang, has got room.
    Seated,
    /// There is no room for it.
    Stuck,
    /// Nobody else is served.
    Enough,
}

/// Serves the tenants for which `wanted` is true, turn by turn, until all their tasks are seated or stuck.
pub(super) fn serve_all<'a>(
    board: &mut Board<'a>,
    wanted: impl Fn(TenantHandle) -> bool,
    mut serve: impl FnMut(&mut Board<'a>, Position, &mut Ask<'a>) -> Served,
) {
    let queues = board.demand.queues().iter().filter(|(tenant, _)| wanted(**tenant));
    let mut lines: Vec<(TenantHandle, Line<'a>)> =
        queues.map(|(tenant, queue)| (*tenant, Line::new(board, queue))).collect();
    let request = |line: &Line<'a>| line.first.as_ref().map(|(_, ask)| ask.request);
    let waiting = lines.iter().map(|(tenant, line)| (*tenant, request(line)));
    let mut turns = Turns::new(board.state, &board.ledger, board.hosts.total().clone(), waiting);
    while let Some(at) = turns.next() {
        let line = &mut lines[at].1;
        let (position, ask) = line.first.as_mut().expect("a tenant has turns while a task waits");
        let mut granted = 0;
        match serve(board, *position, ask) {
            Served::Enough => return,
            Served::Stuck if board.is_narrowed(ask) => line.skip_step(board),
            Served::Stuck => line.skip_group(board),
            Served::Seated => {
                granted = ask.group.together;
                if ask.left == 0 {
                    line.skip_step(board);
                }
            }
        }
        turns.end(&board.ledger, granted.into(), request(line));
    }
}

/// The tenants with waiting tasks, in the order in which they would get room now.
pub fn order_of_tenants(state: &State) -> Vec<TenantHandle> {
    let ledger = &state.index().ledger;
    let first = |tenant| state.queue_of(tenant).next().map(|key| state.request_of(state.step(key.step)));
    let waiting: Vec<_> = ledger.accounts().map(|(tenant, _)| (tenant, first(tenant))).collect();
    let mut turns = Turns::new(state, ledger, state.capacity(), waiting.iter().copied());
    std::iter::from_fn(|| turns.next().inspect(|_| turns.end(ledger, 0, None)))
        .map(|at| waiting[at].0)
        .collect()
}

/// The parties with waiting tasks, as a tree. A turn goes from the root to the first child, and so on to a tenant.
struct Turns<'a> {
    /// A parent comes before its children.
    branches: Vec<Branch<'a>>,
    at_root: BinaryHeap<Reverse<Standing<'a>>>,
    total: Resources,
}

struct Branch<'a> {
    party: Party,
    name: &'a str,
    weight: u64,
    grants: u64,
    parent: Option<usize>,
    children: BinaryHeap<Reverse<Standing<'a>>>,
    /// For a branch without children: the position of its tenant in the list of those that wait.
    line: usize,
}

/// Among siblings, the smallest one has the next turn. Without guarantees this is the order of weighted DRF.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Standing<'a> {
    /// False if the guarantee covers the next task.
    has_to_borrow: bool,
    /// The share of what is borrowed. While the guarantee covers the next task, the share of all that is used.
    share: Share,
    grants: u64,
    name: &'a str,
    branch: usize,
    next: &'a Resources,
}

impl<'a> Turns<'a> {
    /// `waiting` has tenants, each with what its next task asks for.
    fn new(
        state: &'a State,
        ledger: &Ledger,
        total: Resources,
        waiting: impl Iterator<Item = (TenantHandle, Option<&'a Resources>)>,
    ) -> Turns<'a> {
        let mut turns = Turns { branches: Vec::new(), at_root: BinaryHeap::new(), total };
        let (mut known, mut requests) = (BTreeMap::new(), BTreeMap::new());
        for (line, (tenant, request)) in waiting.enumerate().filter(|(_, (_, request))| request.is_some()) {
            let own = ledger.children(tenant).next().map(|_| Party::Own(tenant));
            let path: Vec<Party> =
                own.into_iter().chain(ledger.path(tenant).map(|(above, _)| Party::Tree(above))).collect();
            let (mut parent, grants) = (None, state.tenant(tenant).grants);
            for party @ (Party::Tree(owner) | Party::Own(owner)) in path.into_iter().rev() {
                let at = *known.entry(party).or_insert_with(|| {
                    let (name, weight) = (&state.tenant(owner).name, weight_of(state, party));
                    turns.branches.push(Branch {
                        party,
                        name,
                        weight,
                        grants: 0,
                        parent,
                        children: BinaryHeap::new(),
                        line,
                    });
                    turns.branches.len() - 1
                });
                turns.branches[at].grants += grants;
                parent = Some(at);
            }
            requests.extend(parent.zip(request));
        }
        for at in (0..turns.branches.len()).rev() {
            let standing = turns.standing(ledger, at, requests.get(&at).copied());
            turns.siblings(at).extend(standing);
        }
        turns
    }

    /// The position of the tenant that has the turn.
    fn next(&self) -> Option<usize> {
        self.leaf().map(|at| self.branches[at].line)
    }

    /// Ends a turn. `request` is that of the tenant's next task; `None` if it has none.
    fn end(&mut self, ledger: &Ledger, granted: u64, mut request: Option<&'a Resources>) {
        let mut next = self.leaf();
        while let Some(at) = next {
            self.branches[at].grants += granted;
            let standing = self.standing(ledger, at, request.take());
            next = self.branches[at].parent;
            let mut first = self.siblings(at).peek_mut().expect("the branch has the turn");
            match standing {
                Some(standing) => *first = standing,
                None => drop(PeekMut::pop(first)),
            }
        }
    }

    fn leaf(&self) -> Option<usize> {
        let path =
            std::iter::successors(self.at_root.peek(), |first| self.branches[first.0.branch].children.peek());
        path.last().map(|first| first.0.branch)
    }

    /// Where a branch stands among its siblings; `None` if it has no request, and none of its children has.
    fn standing(
        &self,
        ledger: &Ledger,
        at: usize,
        request: Option<&'a Resources>,
    ) -> Option<Reverse<Standing<'a>>> {
        let Branch { party, name, weight, grants, ref children, .. } = self.branches[at];
        let next = request.or_else(|| children.peek().map(|first| first.0.next))?;
        let balance = ledger.balance(party);
        let has_to_borrow = !balance.covers(next);
        let share = match has_to_borrow {
            true => Share::borrowed(balance, &self.total, weight),
            false => Share::dominant(balance.used.iter(), &self.total, weight),
        };
        Some(Reverse(Standing { has_to_borrow, share, grants, name, branch: at, next }))
    }

    fn siblings(&mut self, at: usize) -> &mut BinaryHeap<Reverse<Standing<'a>>> {
        match self.branches[at].parent {
            Some(parent) => &mut self.branches[parent].children,
            None => &mut self.at_root,
        }
    }
}

/// An exact fraction.
#[derive(Debug, Clone, Copy)]
pub(super) struct Share {
    parts: u128,
    of: u128,
}

/// The weight of a party, in thousandths. A parent's own jobs have the weight 1.
pub(super) fn weight_of(state: &State, party: Party) -> u64 {
    match party {
        Party::Tree(tenant) => state.tenant(tenant).weight_milli(),
        Party::Own(_) => 1000,
    }
}

impl Share {
    pub(super) fn new(parts: u64, of: u64) -> Share {
        Share { parts: parts.into(), of: of.into() }
    }

    /// The weighted dominant share (Ghodsi et al., Dominant Resource Fairness, NSDI 2011): the largest part that the
    /// amounts are of any total, divided by the weight.
    pub(super) fn dominant(
        amounts: impl Iterator<Item = (ResourceHandle, u64)>,
        total: &Resources,
        weight: u64,
    ) -> Share {
        let parts = amounts.map(|(resource, amount)| Share::new(amount, total.get(resource)));
        let largest = parts.filter(|part| part.of > 0).max().unwrap_or(Share::new(0, 1));
        Share { of: largest.of * u128::from(weight), ..largest }
    }

    /// The dominant share of what is used above the guarantee.
    pub(super) fn borrowed(balance: &Balance, total: &Resources, weight: u64) -> Share {
        Share::dominant(
            balance.used.iter().map(|(resource, _)| (resource, balance.borrowed(resource))),
            total,
            weight,
        )
    }
}

impl Ord for Share {
    fn cmp(&self, other: &Share) -> Ordering {
        // The products of such numbers cannot overflow, and each takes one instruction.
        if (self.parts | self.of | other.parts | other.of) >> u64::BITS == 0 {
            let low = |number: u128| number & u128::from(u64::MAX);
            let product = |left, right| low(left).wrapping_mul(low(right));
            return product(self.parts, other.of).cmp(&product(other.parts, self.of));
        }
        match (self.parts.checked_mul(other.of), other.parts.checked_mul(self.of)) {
            (Some(left), Some(right)) => left.cmp(&right),
            _ => compare_large((self.parts, self.of), (other.parts, other.of)),
        }
    }
}

impl PartialOrd for Share {
    fn partial_cmp(&self, other: &Share) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Share {
    fn eq(&self, other: &Share) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for Share {}

/// Compares fractions whose cross products overflow. As in Euclid's algorithm, it compares the whole parts
/// first, and then the inverted rests.
fn compare_large(mut left: (u128, u128), mut right: (u128, u128)) -> Ordering {
    loop {
        match (left.0 / left.1).cmp(&(right.0 / right.1)) {
            Ordering::Equal => {}
            unequal @ (Ordering::Less | Ordering::Greater) => return unequal,
        }
        match (left.0 % left.1, right.0 % right.1) {
            (0, 0) => return Ordering::Equal,
            (0, _) => return Ordering::Less,
            (_, 0) => return Ordering::Greater,
            // a/b < c/d exactly when d/c < b/a.
            (left_rest, right_rest) => (left, right) = ((right.1, right_rest), (left.1, left_rest)),
        }
    }
}

/// Goes through the queue of one tenant, and leaves out the groups that have found no room. Steps that are never
/// reached cost nothing.
pub(super) struct Line<'a> {
    queue: &'a Queue,
    heads: Peekable<btree_map::Iter<'a, Position, Arc<Group>>>,
    /// The next step of each group whose head was served.
    followers: BTreeMap<Position, &'a Group>,
    /// `None` at the end of the queue.
    pub(super) first: Option<(Position, Ask<'a>)>,
}

impl<'a> Line<'a> {
    pub(super) fn new(board: &mut Board<'a>, queue: &'a Queue) -> Line<'a> {
        let mut line =
            Line { queue, heads: queue.heads.iter().peekable(), followers: BTreeMap::new(), first: None };
        line.skip_group(board);
        line
    }

    /// Goes on to the next step.
    pub(super) fn skip_step(&mut self, board: &mut Board<'a>) {
        if let Some((position, ask)) = &self.first {
            self.follow(*position, ask.group);
        }
        self.skip_group(board);
    }

    /// Goes on to the next step of another group.
    pub(super) fn skip_group(&mut self, board: &mut Board<'a>) {
        loop {
            let follower = self.followers.first_key_value().map(|(position, _)| *position);
            let head = self.heads.next_if(|(head, _)| follower.is_none_or(|follower| **head < follower));
            let next =
                head.map(|(position, group)| (*position, &**group)).or_else(|| self.followers.pop_first());
            self.first = next.map(|(position, group)| (position, board.ask(position.1, group)));
            match &self.first {
                Some((position, ask)) if ask.left < ask.group.together => self.follow(*position, ask.group),
                _ => return,
            }
        }
    }

    fn follow(&mut self, position: Position, group: &'a Group) {
        let next = self.queue.groups[group].range((Excluded(position), Unbounded)).next();
        self.followers.extend(next.map(|next| (*next, group)));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn large_fractions_compare_as_small_ones_do(
            a in 0u64.., b in 1u64.., c in 0u64.., d in 1u64..,
        ) {
            let (a, b, c, d) = (u128::from(a), u128::from(b), u128::from(c), u128::from(d));
            prop_assert_eq!(compare_large((a, b), (c, d)), (a * d).cmp(&(c * b)));
        }
    }

    #[test]
    fn d1_the_borrowed_share_is_that_of_the_dominant_resource() {
        let amounts = |cpu, gpu| Resources::from_iter([(ResourceHandle(0), cpu), (ResourceHandle(1), gpu)]);
        for (used, per_mille) in [(amounts(3, 7), 200), (amounts(3, 3), 100), (amounts(1, 2), 0)] {
            let balance = Balance { guarantee: amounts(2, 5), used, running: 1 };
            assert_eq!(Share::borrowed(&balance, &amounts(10, 10), 1), Share::new(per_mille, 1000));
        }
    }
}
