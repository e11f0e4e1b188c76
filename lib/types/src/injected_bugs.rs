//! Bugs that the simulation injects into the state machine and the agent, to prove that it detects them.
//!
//! Without debug assertions every check is the constant `false`, so release builds contain none of the bugs.

use std::cell::Cell;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// Reports from a replaced agent are accepted.
    UncheckedFence,
    /// A scheduled time is fired even though the schedule's cursor has moved since the leader read it.
    FireWithoutCompare,
    /// Attempts on a lost node are abandoned immediately, regardless of their disconnect policy.
    PrematureAbandon,
    /// A service replaces one instance more at a time than `max_parallel` allows.
    BudgetOffByOne,
    /// A lock is granted although another session holds it.
    LockWithoutCompare,
    /// The sessions of a crashed process pass to the one that its node starts in its place.
    InheritedSessions,
    /// An attempt that is abandoned on a lost node loses its sessions, although it may still be running.
    UnlockOnAbandon,
    /// The fence of a service's leader mistakes the session's lifetime for its TTL, and so kills the leader too late.
    LateLeaderFence,
    /// An agent thaws its attempts as soon as it reaches a server, before it knows which of them are still live.
    UnconfirmedThaw,
    /// The time between an attempt's placement and its start is not charged.
    UnmeteredStartup,
    /// An agent that erases a tenant overlooks the finished attempts that it keeps for their logs.
    UnerasedAttempts,
}

thread_local! {
    static INJECTED: Cell<Option<Bug>> = const { Cell::new(None) };
}

/// Sets the bug to inject into all code that runs on this thread, or clears it. Has no effect in a release build.
pub fn inject(bug: Option<Bug>) {
    INJECTED.set(bug);
}

#[inline]
pub fn is_injected(bug: Bug) -> bool {
    cfg!(debug_assertions) && INJECTED.get() == Some(bug)
}
