//! Tests of the *fence*: the deadline at which a node kills a service's leader unless it renews its lock.
//!
//! Each test begins with a reply from the servers (`Step::after_*`), in which `Some(1)` says that the
//! instance's session 1 holds the lock. The verdict decides whether the instance may see that reply.

use super::*;

const NOW: BootTime = BootTime(100_000);
/// Session 1 was renewed a second ago, and holds the lock.
const HOLDING: Renewed =
    Renewed { session: 1, sent: BootTime(99_000), ttl: Some(Millis(10_000)), holder: Some(1) };
/// The session is alive, but has given up the lock.
const RELEASED: Renewed = Renewed { holder: None, ..HOLDING };
/// The session no longer exists.
const ENDED: Renewed = Renewed { ttl: None, ..RELEASED };
/// A renewal from so long ago that the deadline it grants has already passed.
const DELAYED: Renewed = Renewed { sent: BootTime(0), ..HOLDING };
/// The deadline from an earlier renewal.
const ARMED: Option<Deadline> = Some(Deadline { session: 1, at_ms: 110_000 });
/// This is twice the TTL after the renewal was sent, less the margin.
///
/// In seconds: 99 + 2 * 10 - 2 = 117.
const EXTENDED: Option<Deadline> = Some(Deadline { session: 1, at_ms: 117_000 });

/// Answers every renewal with `renewed`, and returns the verdict and the final deadline.
///
/// `fence` is the initial deadline, or `None` if the fence is not armed.
fn drive(mut step: Step, mut fence: Option<Deadline>, renewed: Renewed) -> (Verdict, Option<Deadline>) {
    loop {
        step = match step {
            Step::Lock(locking) => locking.on_locked(fence),
            Step::Renew(renewing) => renewing.on_renewed(renewed, NOW),
            Step::Store(storing) => {
                fence = storing.deadline;
                storing.on_stored()
            }
            Step::Finish(verdict) => return (verdict, fence),
        };
    }
}

#[test]
fn no_reply_reveals_the_lock_before_the_fence_is_armed() {
    for step in [
        Step::after_read(Some(1)),
        Step::after_renewal(HOLDING),
        Step::after_write(WriteKind::Acquire(1), KvOutcome::Applied, None),
        Step::after_write(WriteKind::Other, KvOutcome::ConditionFailed, Some(1)),
    ] {
        assert_eq!(drive(step, None, HOLDING), (Verdict::Deliver, EXTENDED));
        assert_eq!(drive(step, None, DELAYED), (Verdict::Unconfirmed, None));
        assert_ne!(drive(step, None, ENDED).0, Verdict::Deliver);
    }
}

#[test]
fn only_giving_up_the_lock_disarms_the_fence() {
    let vacant = Step::after_read(None);
    assert_eq!(drive(vacant, ARMED, RELEASED), (Verdict::Deliver, None));
    assert_eq!(drive(vacant, ARMED, ENDED), (Verdict::Deliver, ARMED));
    assert_eq!(drive(vacant, ARMED, HOLDING), (Verdict::Deliver, EXTENDED));
    assert_eq!(drive(Step::after_renewal(RELEASED), ARMED, RELEASED), (Verdict::Deliver, None));
    let destroy = |session| Step::after_write(WriteKind::DestroySession(session), KvOutcome::Applied, None);
    assert_eq!(drive(destroy(1), ARMED, ENDED), (Verdict::Deliver, None));
    assert_eq!(drive(destroy(2), ARMED, ENDED), (Verdict::Deliver, ARMED));
}

#[test]
fn only_a_later_renewal_of_the_holder_moves_the_deadline() {
    let renew = |renewed| drive(Step::after_renewal(renewed), ARMED, renewed);
    assert_eq!(renew(HOLDING), (Verdict::Deliver, EXTENDED));
    assert_eq!(renew(DELAYED), (Verdict::Deliver, ARMED));
    assert_eq!(renew(Renewed { session: 2, ..HOLDING }), (Verdict::Deliver, ARMED));
    assert_eq!(renew(ENDED), (Verdict::SessionEnded, ARMED));
}
