//! Keeps an instance's fence armed exactly while the instance may believe that it leads its service (`docs/design/services.md`).
//!
//! Every reply from the servers says which of the instance's sessions holds the leader lock. Replies can be reordered,
//! so one that disagrees with the fence only triggers a renewal. That is made under the fence's lock, and decides.
//!
//! This state machine is sans-I/O, so the proxy and the simulation run the same code. A driver withholds each reply
//! from the instance, and performs one [`Step`] after another until it has a [`Verdict`].

use berth_proto::agent::KvOutcome;
pub use berth_shim::fence::Deadline;
use berth_types::injected_bugs::{Bug, is_injected};
use berth_types::kv::{fence_timeout, session_lifetime};
use berth_types::time::{BootTime, Millis};

/// What a write asks for, and with which session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteKind {
    Acquire(u64),
    DestroySession(u64),
    Other,
}

/// The servers' reply to a renewal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Renewed {
    pub session: u64,
    /// When the request was sent.
    pub sent: BootTime,
    /// The session's TTL, or `None` if it has ended.
    pub ttl: Option<Millis>,
    /// The instance's session that holds the leader lock.
    pub holder: Option<u64>,
}

/// What the driver must do next. If that fails, the instance must not see the reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub enum Step {
    /// Take the fence's lock, and read its deadline.
    Lock(Locking),
    /// Renew a session, without releasing the fence's lock if it is held.
    Renew(Renewing),
    /// Replace the deadline, and release the fence's lock.
    Store(Storing),
    /// Release the fence's lock, and answer the instance.
    Finish(Verdict),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The instance may see the reply.
    Deliver,
    /// The session that the instance named has ended.
    SessionEnded,
    /// The reply may be out of date, so the instance must try again.
    Unconfirmed,
}

/// Waits for the fence's lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Locking {
    /// The holder according to the reply. Without one, the driver need not create a fence that does not exist.
    pub holder: Option<u64>,
    purpose: Purpose,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Compare,
    Extend(Deadline),
    Disarm { session: u64 },
}

/// Waits for the reply to a renewal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Renewing {
    pub session: u64,
    claim: Claim,
}

/// What a renewal must confirm about its session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Claim {
    IsLive,
    HoldsLock,
    ReleasedLock,
}

/// Waits until a deadline is enforced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Storing {
    /// `None` disarms the fence.
    pub deadline: Option<Deadline>,
    next: Option<Locking>,
}

impl Step {
    pub fn after_read(holder: Option<u64>) -> Step {
        Step::Lock(Locking { holder, purpose: Purpose::Compare })
    }

    pub fn after_write(write: WriteKind, outcome: KvOutcome, holder: Option<u64>) -> Step {
        match (write, outcome) {
            (_, KvOutcome::InvalidSession) => Step::Finish(Verdict::SessionEnded),
            // The session may have expired right after it got the lock, in which case `holder` no longer names it.
            (WriteKind::Acquire(session), KvOutcome::Applied) => {
                Step::Renew(Renewing { session, claim: Claim::IsLive })
            }
            (WriteKind::DestroySession(session), _) => {
                Step::Lock(Locking { holder: None, purpose: Purpose::Disarm { session } })
            }
            (WriteKind::Acquire(_) | WriteKind::Other, _) => Step::after_read(holder),
        }
    }

    pub fn after_renewal(renewed: Renewed) -> Step {
        match renewed.deadline() {
            Some(deadline) => {
                Step::Lock(Locking { holder: renewed.holder, purpose: Purpose::Extend(deadline) })
            }
            None => Step::Finish(Verdict::SessionEnded),
        }
    }

    fn store(deadline: Option<Deadline>) -> Step {
        Step::Store(Storing { deadline, next: None })
    }
}

impl Locking {
    pub fn on_locked(self, current: Option<Deadline>) -> Step {
        let armed = current.map(|deadline| deadline.session);
        match self.purpose {
            Purpose::Disarm { session } if armed == Some(session) => Step::store(None),
            Purpose::Disarm { .. } => Step::Finish(Verdict::Deliver),
            Purpose::Extend(new)
                if current.is_some_and(|old| old.session == new.session && old.at_ms < new.at_ms) =>
            {
                let next = (self.holder != armed).then_some(Locking { purpose: Purpose::Compare, ..self });
                Step::Store(Storing { deadline: Some(new), next })
            }
            Purpose::Extend(_) | Purpose::Compare => match (self.holder, armed) {
                (Some(session), _) if self.holder != armed => {
                    Step::Renew(Renewing { session, claim: Claim::HoldsLock })
                }
                (None, Some(session)) => Step::Renew(Renewing { session, claim: Claim::ReleasedLock }),
                (Some(_), _) | (None, None) => Step::Finish(Verdict::Deliver),
            },
        }
    }
}

impl Renewing {
    pub fn on_renewed(self, renewed: Renewed, now: BootTime) -> Step {
        match (self.claim, renewed.deadline()) {
            (Claim::IsLive, _) => Step::after_renewal(renewed),
            (_, Some(deadline)) if renewed.holder == Some(self.session) && deadline.at_ms > now.0 => {
                Step::store(Some(deadline))
            }
            // Only the instance itself can take a lock from a live session.
            (Claim::ReleasedLock, Some(_)) if renewed.holder.is_none() => Step::store(None),
            // The instance has lost the lock without giving it up, and may not have noticed. It stays fenced.
            (Claim::ReleasedLock, None) => Step::Finish(Verdict::Deliver),
            (Claim::HoldsLock | Claim::ReleasedLock, _) => Step::Finish(Verdict::Unconfirmed),
        }
    }
}

impl Storing {
    pub fn on_stored(self) -> Step {
        self.next.map_or(Step::Finish(Verdict::Deliver), Step::Lock)
    }
}

impl Renewed {
    /// Returns how long this renewal lets a leader run, or `None` if the session has ended.
    fn deadline(self) -> Option<Deadline> {
        let ttl = self.ttl?;
        let ttl = if is_injected(Bug::LateLeaderFence) { session_lifetime(ttl) } else { ttl };
        Some(Deadline { session: self.session, at_ms: (self.sent + fence_timeout(ttl)).0 })
    }
}

#[cfg(test)]
mod tests;
