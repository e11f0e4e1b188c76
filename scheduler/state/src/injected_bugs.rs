//! Bugs that tests inject to prove that they detect them, or that a cluster survives them. They are compiled out unless the
//! `injected-bugs` feature is enabled.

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

#[cfg(feature = "injected-bugs")]
thread_local! {
    static INJECTED: std::cell::Cell<Option<Bug>> = const { std::cell::Cell::new(None) };
}

/// Sets the bug to inject into all commands applied on this thread, or clears it.
#[cfg(feature = "injected-bugs")]
pub fn inject(bug: Option<Bug>) {
    INJECTED.set(bug);
}

#[cfg(feature = "injected-bugs")]
pub(crate) fn is_injected(bug: Bug) -> bool {
    INJECTED.get() == Some(bug)
}

#[cfg(not(feature = "injected-bugs"))]
pub(crate) const fn is_injected(_: Bug) -> bool {
    false
}

/// The name of the job whose submission calls the function given to `inject_crash`.
pub const POISON_JOB: &str = "poison";

#[cfg(feature = "injected-bugs")]
static CRASH: std::sync::OnceLock<fn()> = std::sync::OnceLock::new();

/// Makes every thread of this process call `crash` in the middle of applying a submission of [`POISON_JOB`]. Only
/// the first call has an effect.
#[cfg(feature = "injected-bugs")]
pub fn inject_crash(crash: fn()) {
    CRASH.get_or_init(|| crash);
}

#[cfg(feature = "injected-bugs")]
pub(crate) fn crash_if_poison(job: &str) {
    if let Some(crash) = CRASH.get().filter(|_| job == POISON_JOB) {
        crash();
    }
}

#[cfg(not(feature = "injected-bugs"))]
pub(crate) const fn crash_if_poison(_: &str) {}
