//! The order in which tenants are served.

use std::cmp::Reverse;
use std::collections::binary_heap::PeekMut;
use std::collections::{BTreeMap, BinaryHeap};

use berth_state::{Ledger, Party, State};
use berth_types::id::TenantHandle;
use berth_types::resources::Resources;

use super::board::{Ask, Board};
use super::demand::Position;
use super::line::Line;
use super::share::{Share, weight_of};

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
