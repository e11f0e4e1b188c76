//! Whether an attempt has to give way to a waiting task, and which one does so first. `docs/tenants.md` has the rules.

use std::cmp::Reverse;

use berth_state::{Balance, Party};
use berth_types::id::{AttemptHandle, ClassHandle, ResourceHandle, TenantHandle};
use berth_types::model::PreemptionCause;
use berth_types::resources::Resources;
use berth_types::time::{Millis, Timestamp};

use super::board::{Ask, Board, stops_slowly};
use super::node_set::Slot;
use super::share::{Share, weight_of};

/// After a preemption, a second attempt is not stopped for a fair share for this long. It doubles with each attempt.
const SHIELD: Millis = Millis::from_secs(600);

/// A live attempt. Within a tenant, the smallest one is stopped first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Occupant<'a> {
    in_gang: bool,
    behind: Reverse<u8>,
    placed: Reverse<Timestamp>,
    pub(super) request: &'a Resources,
    pub(super) attempt: Reverse<AttemptHandle>,
    pub(super) tenant: TenantHandle,
    pub(super) class: ClassHandle,
    pub(super) node: Slot,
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
    pub(super) occupant: Occupant<'a>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Verdict {
    pub(super) cause: PreemptionCause,
    /// What the victim's side borrows, and what its own tenant does.
    borrowed: Reverse<(Share, Share)>,
}

impl<'a> Occupant<'a> {
    pub(super) fn of(board: &Board<'a>, handle: AttemptHandle, node: Slot, now: Timestamp) -> Occupant<'a> {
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
