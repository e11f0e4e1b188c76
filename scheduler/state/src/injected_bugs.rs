//! Bugs that the simulation injects to prove that it detects them. Without the `planted-bugs` feature they are
//! compiled out.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// Reports of an agent that was replaced are accepted.
    UncheckedFence,
    /// A fire is accepted although the cursor of its schedule has moved.
    FireWithoutCompare,
    /// The attempts of a lost node are given up at once, whatever their specs say.
    ImpatientGiveUp,
}

#[cfg(feature = "planted-bugs")]
thread_local! {
    static PLANTED: std::cell::Cell<Option<Bug>> = const { std::cell::Cell::new(None) };
}

/// Plants a bug, or none, in everything that this thread applies.
#[cfg(feature = "planted-bugs")]
pub fn plant(bug: Option<Bug>) {
    PLANTED.set(bug);
}

#[cfg(feature = "planted-bugs")]
pub(crate) fn planted(bug: Bug) -> bool {
    PLANTED.get() == Some(bug)
}

#[cfg(not(feature = "planted-bugs"))]
pub(crate) const fn planted(_: Bug) -> bool {
    false
}
