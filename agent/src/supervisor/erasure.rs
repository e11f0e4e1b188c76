//! Erases tenants on the leader's request (`docs/adr/0193`).
//!
//! ```text
//! kill their attempts ──> remove those and purge the journal ──> delete their files ──> confirm
//! ```
//! Nothing about an erasure is persisted. The leader repeats its request until it is confirmed, which also resumes
//! the work after a crash, a failure, or the exit of the last attempt.

use std::collections::BTreeSet;

use berth_types::assignment::TenantKey;
use berth_types::id::{AttemptHandle, TenantId};
use berth_types::time::Millis;

use super::reconcile::Action;
use super::{Output, Supervisor};
use crate::clock::{BootTime, Now};
use crate::effect::Effect;
use crate::journal::StopCause;
use crate::protocol::FromAgent;

/// The pause after a failure grows by one second each time, up to this many.
const RETRY_SECONDS_MAX: u64 = 60;

#[derive(Debug, Default)]
pub(super) struct Erasures {
    current: Option<Erasure>,
    consecutive_failures: u64,
    retry_at: BootTime,
}

#[derive(Debug)]
struct Erasure {
    tenants: BTreeSet<TenantKey>,
    through: u64,
    /// After a restore, `through` stands for other erasures, and the tenants may exist again.
    cluster_epoch: u64,
    journal_error: Option<String>,
}

impl Supervisor {
    pub(super) fn erase(
        &mut self,
        tenants: BTreeSet<TenantKey>,
        through: u64,
        now: Now,
        out: &mut Vec<Output>,
    ) {
        if self.erasures.current.is_some() || now.boot < self.erasures.retry_at {
            return;
        }

        let has_live_attempts = self.release_attempts_of(&tenants, now, out);
        if has_live_attempts {
            return;
        }

        let forgotten = self.forgotten_of(&tenants);
        self.remove_dirs(&forgotten, out);
        out.push(Output::Effect(Effect::PurgeJournal));

        let cluster_epoch = self.fence.cluster_epoch;
        self.erasures.current = Some(Erasure { tenants, through, cluster_epoch, journal_error: None });
    }

    /// Deletes the files even if the journal could not be purged, because that may need their space.
    pub(super) fn on_journal_purged(&mut self, result: Result<(), String>, out: &mut Vec<Output>) {
        let Some(erasure) = self.take_erasure() else { return };
        out.push(Output::EraseFiles(erasure.tenants.clone()));

        // An attempt whose directory could not be removed is back in the table.
        let journal_error = if self.forgotten_of(&erasure.tenants).is_empty() {
            result.err()
        } else {
            Some("cannot remove the directory of an attempt".to_owned())
        };
        self.erasures.current = Some(Erasure { journal_error, ..erasure });
    }

    pub(super) fn on_files_erased(
        &mut self,
        result: Result<(), String>,
        now: BootTime,
        out: &mut Vec<Output>,
    ) {
        let Some(Erasure { tenants, through, journal_error, .. }) = self.take_erasure() else { return };
        if let Some(error) = journal_error.or(result.err()) {
            tracing::warn!(error, "cannot erase the data of deleted tenants; will retry");
            self.erasures.consecutive_failures += 1;
            self.erasures.retry_at =
                now + Millis::from_secs(self.erasures.consecutive_failures.min(RETRY_SECONDS_MAX));
            return;
        }

        tracing::info!(tenants = tenants.len(), "erased the data of deleted tenants");
        self.erasures.consecutive_failures = 0;
        if let Some(session) = self.session.open_id() {
            out.push(Output::Send { session, message: FromAgent::TenantsErased { through } });
        }
    }

    /// Takes the erasure in progress, and drops it if the cluster has been restored since it began.
    fn take_erasure(&mut self) -> Option<Erasure> {
        self.erasures.current.take().filter(|erasure| erasure.cluster_epoch == self.fence.cluster_epoch)
    }

    /// Forgets the tenants' finished attempts, and kills the live ones. Returns true if any are live.
    fn release_attempts_of(
        &mut self,
        tenants: &BTreeSet<TenantKey>,
        now: Now,
        out: &mut Vec<Output>,
    ) -> bool {
        let mut actions = Vec::new();
        let mut has_live_attempts = false;
        for (attempt, tracked) in self.attempts.iter() {
            let Some(launch) = &tracked.launch else { continue };
            if !tenants.contains(&launch.labels.tenant_key()) {
                continue;
            }

            has_live_attempts |= tracked.is_live();
            if !tracked.is_live() {
                actions.push(Action::Forget { attempt });
            } else if !tracked.killing {
                actions.push(Action::Stop { attempt, grace: Millis(0), cause: StopCause::Requested });
            }
        }

        self.apply(actions, now, out);
        has_live_attempts
    }

    fn forgotten_of(&self, tenants: &BTreeSet<TenantKey>) -> Vec<AttemptHandle> {
        let ids: BTreeSet<TenantId> = tenants.iter().map(|tenant| tenant.id).collect();
        let is_theirs = |attempt: &AttemptHandle| {
            self.attempts.forgotten(*attempt).is_some_and(|forgotten| ids.contains(&forgotten.tenant_id))
        };
        self.attempts.forgotten_in_order().filter(is_theirs).collect()
    }
}
