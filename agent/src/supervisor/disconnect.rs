//! Disconnect timeouts: which attempts may run, given the node's last contact with the servers (`docs/design/agent.md#freezing`).
//!
//! ```text
//! running ──timeout──> expired ──┬─ no freeze limit: stopped
//!    ^                           └─ frozen ──┬─ abandoned, told to stop, or at its limit: killed
//!    └──────── a leader confirms it ─────────┘
//! ```
//! Shims do the freezing and thawing, because the agent may be down. They follow the contact file, which this module
//! writes. An attempt that its shim has not frozen in time is stopped.
//!
//! The servers eventually give up on a silent node and run its tasks elsewhere. So that two copies never run
//! at once, an attempt *expires* when the node has had no contact for its disconnect timeout. Freezing
//! suspends its processes, which preserves their work in case the servers turn out not to have replaced it. A
//! *shim* is the process that supervises one task, and the *contact file* holds the time of the last contact
//! and the expired attempts.

use std::collections::BTreeMap;

use berth_executors::executor::Contact;
use berth_types::id::AttemptHandle;
use berth_types::injected_bugs::{Bug, is_injected};
use berth_types::time::Millis;

use super::{Output, Supervisor};
use crate::clock::BootTime;
use crate::effect::Effect;
use crate::journal::StopCause;

/// Minimum interval between writes to the contact file, unless an attempt expires or is confirmed.
const CONTACT_WRITE_INTERVAL: Millis = Millis(1_000);
/// The time that a shim has to freeze its task. It is shorter than the node's lease, for which the servers wait too.
const FREEZE_TIMEOUT: Millis = Millis(4_000);

impl Supervisor {
    /// Marks the attempts whose disconnect timeout has expired.
    pub(super) fn expire_attempts(&mut self, now: BootTime, out: &mut Vec<Output>) {
        let contact = self.session.contact();
        let deadlines =
            self.attempts.disconnect_timeouts().map(|(timeout, handle)| (contact + timeout, handle));
        let due: Vec<_> = deadlines.take_while(|(deadline, _)| *deadline <= now).collect();

        for (deadline, handle) in due {
            self.expire(handle, deadline, out);
        }
    }

    /// Marks the attempts that had expired under the previous agent process.
    pub(super) fn recover_expired(&mut self, now: BootTime, out: &mut Vec<Output>) {
        let expired: Vec<(AttemptHandle, BootTime)> = match &self.contact {
            Some(contact) => {
                contact.expired.iter().map(|(id, at)| (AttemptHandle(*id), BootTime(*at))).collect()
            }
            // Without the file, any of them may be frozen.
            None => {
                let freezable = self.attempts.iter().filter(|(_, attempt)| attempt.is_freezable());
                freezable.map(|(handle, _)| (handle, now)).collect()
            }
        };
        for (handle, at) in expired {
            self.expire(handle, at, out);
        }

        if self.contact.is_none() {
            // These expiries were only assumed. A shim whose own deadline has not passed rightly leaves its
            // task running, so do not stop tasks for not being frozen.
            self.freeze_checks.clear();
        }
    }

    /// Leaves an attempt for its shim to freeze, or stops it if it cannot be frozen.
    fn expire(&mut self, handle: AttemptHandle, at: BootTime, out: &mut Vec<Output>) {
        self.attempts.set_expired(handle, Some(at));
        let Some(attempt) = self.attempts.get_live(handle) else { return };
        if attempt.stopping {
            return;
        }

        if attempt.is_freezable() {
            let _span = attempt.span(handle).entered();
            tracing::warn!(
                attempt = attempt.name,
                "the disconnect timeout has expired; freezing the attempt"
            );
            self.freeze_checks.insert((at + FREEZE_TIMEOUT, handle));
            return;
        }

        let grace = attempt.launch.as_ref().map_or(Millis(0), |launch| launch.disconnect_grace());
        self.stop(handle, grace, StopCause::Disconnected, out);
    }

    /// Asks the executors about the attempts that their shims should have frozen by now.
    pub(super) fn verify_freezes(&mut self, now: BootTime, out: &mut Vec<Output>) {
        while let Some(&(due, handle)) = self.freeze_checks.first()
            && due <= now
        {
            self.freeze_checks.pop_first();
            if let Some(attempt) = self.attempts.get(handle)
                && let Some(kind) = attempt.kind()
                && self.attempts.expired_at(handle).is_some()
            {
                out.push(Output::Effect(Effect::VerifyFrozen {
                    kind,
                    attempt: handle,
                    name: attempt.name.clone(),
                }));
            }
        }
    }

    /// Stops an expired attempt that still executes, with what is left of its grace period.
    pub(super) fn on_not_frozen(&mut self, handle: AttemptHandle, now: BootTime, out: &mut Vec<Output>) {
        let Some(expired) = self.attempts.expired_at(handle) else { return };
        let Some(launch) = self.attempts.get(handle).and_then(|attempt| attempt.launch.as_ref()) else {
            return;
        };

        let grace = (expired + launch.disconnect_grace()).since(now);
        self.stop(handle, grace, StopCause::Disconnected, out);
    }

    /// Thaws the expired attempts that the leader still wants to run.
    ///
    /// Renewed contact is not enough, because the servers may have given up on an attempt during the outage.
    /// So wait for the leader's full list of this node's attempts. Reconciliation marks every attempt that is
    /// not wanted as `stopping`, which leaves the confirmed ones.
    pub(super) fn confirm_attempts(&mut self, now: BootTime, out: &mut Vec<Output>) {
        if !self.session.has_desired_state() && !is_injected(Bug::UnconfirmedThaw) {
            return;
        }

        let expired: Vec<_> = self.attempts.expired().collect();
        for (handle, since) in expired {
            let Some(attempt) = self.attempts.get(handle) else { continue };
            // If the agent itself was stalled, the list that it has just read may be older than the timeout,
            // and then confirms nothing.
            let is_recent =
                attempt.disconnect_timeout().is_some_and(|timeout| now < self.session.contact() + timeout);
            if is_recent && attempt.is_freezable() && !attempt.stopping {
                self.thaw(handle, now.since(since), out);
            }
        }
    }

    fn thaw(&mut self, handle: AttemptHandle, frozen_for: Millis, out: &mut Vec<Output>) {
        self.attempts.set_expired(handle, None);

        // The time for which it was frozen does not count toward the attempt's `timeout`.
        let attempt = self.attempts.update(handle, |attempt| {
            attempt.state.started = attempt.state.started.map(|(wall, boot)| (wall, boot + frozen_for));
        });
        let Some(attempt) = attempt else { return };

        let _span = attempt.span(handle).entered();
        tracing::info!(attempt = attempt.name, "the leader has confirmed the attempt; thawing it");
        out.push(Output::Effect(Effect::RecordState { name: attempt.name.clone(), state: attempt.state }));
    }

    /// Updates the contact file, for the shims and for the next agent process in the same boot. Its time moves backward
    /// if a maintenance window ends early.
    pub(super) fn write_contact(&mut self, out: &mut Vec<Output>) {
        let at_ms = self.session.contact().0;
        let expired: BTreeMap<u64, u64> =
            self.attempts.expired().map(|(handle, at)| (handle.0, at.0)).collect();

        if let Some(written) = &self.contact
            && at_ms.checked_sub(written.at_ms).is_some_and(|age| age < CONTACT_WRITE_INTERVAL.0)
            && written.expired == expired
            && self.contact_problem.is_none()
        {
            return;
        }

        let contact = Contact { at_ms, boot_id: self.config.boot_id.clone(), expired };
        self.contact = Some(contact.clone());
        out.push(Output::Contact(contact));
    }
}
