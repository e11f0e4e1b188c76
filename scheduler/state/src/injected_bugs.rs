//! Bugs that tests inject to prove that they detect them, or that a cluster survives them.
//!
//! Only a test can inject one, by calling a function of this module. Without debug assertions every check is the constant
//! `false`, so release builds contain none of the bugs.

use std::cell::Cell;
use std::sync::OnceLock;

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
    /// An attempt that is abandoned on a lost node loses its sessions, although it may still be running.
    UnlockOnAbandon,
}

/// The name of the job whose submission calls the function given to [`inject_crash`].
pub const POISON_JOB: &str = "poison";

const IS_ENABLED: bool = cfg!(debug_assertions);

thread_local! {
    static INJECTED: Cell<Option<Bug>> = const { Cell::new(None) };
}

static CRASH: OnceLock<fn()> = OnceLock::new();

/// Sets the bug to inject into all commands applied on this thread, or clears it. Has no effect in a release build.
pub fn inject(bug: Option<Bug>) {
    INJECTED.set(bug);
}

#[inline]
pub(crate) fn is_injected(bug: Bug) -> bool {
    IS_ENABLED && INJECTED.get() == Some(bug)
}

/// Makes every thread of this process call `crash` in the middle of applying a submission of [`POISON_JOB`]. Only
/// the first call has an effect, and none in a release build.
pub fn inject_crash(crash: fn()) {
    CRASH.get_or_init(|| crash);
}

pub(crate) fn crash_if_poison(job: &str) {
    if IS_ENABLED
        && job == POISON_JOB
        && let Some(crash) = CRASH.get()
    {
        crash();
    }
}
