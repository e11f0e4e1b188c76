//! Erases tenants on the leader's request (`docs/design/placement.md#erasure`).
//!
//! ```text
//! kill their attempts ──> remove those and purge the journal ──> delete their files ──> confirm
//! ```
//! Nothing about an erasure is persisted. The leader repeats its request until it is confirmed, which also resumes
//! the work after a crash, a failure, or the exit of the last attempt.
//!
//! To *erase* a deleted tenant is to remove every trace of it from the node. The supervisor does no I/O, so
//! the steps are a chain of callbacks: `erase` asks for the journal to be rewritten without the tenants'
//! attempts, `on_journal_purged` asks for their files to be deleted, and `on_files_erased` confirms. The
//! servers number their erasures, and one confirmation covers all of them up to a number.

use std::collections::{BTreeMap, BTreeSet};

use berth_types::assignment::TenantKey;
use berth_types::id::{AttemptHandle, TenantId};
use berth_types::injected_bugs::{Bug, is_injected};
use berth_types::time::Millis;

use super::reconcile::Action;
use super::{Output, Supervisor};
use crate::clock::{BootTime, Now};
use crate::effect::Effect;
use crate::journal::StopCause;
use crate::protocol::FromAgent;

/// The pause after a failure grows by one second each time, up to this many.
const RETRY_SECONDS_MAX: u64 = 60;
/// The pause after a success is this many times its duration, so that a stream of erasures cannot keep a node busy.
const PAUSE_FACTOR: u64 = 4;
const PAUSE_MAX: Millis = Millis::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct Erasures {
    current: Option<Erasure>,
    consecutive_failures: u64,
    retry_at: BootTime,
}

impl Erasures {
    fn retry_later(&mut self, error: &str, now: BootTime) {
        tracing::warn!(error, "cannot erase the data of deleted tenants; will retry");
        self.consecutive_failures += 1;
        self.retry_at = now + Millis::from_secs(self.consecutive_failures.min(RETRY_SECONDS_MAX));
    }
}

#[derive(Debug)]
struct Erasure {
    tenants: BTreeSet<TenantKey>,
    /// The number up to which the request covers all erasures, which the confirmation repeats.
    through: u64,
    /// The cluster's epoch at the time of the request. A restore from a backup changes the epoch and voids
    /// the request, because the numbers may then stand for other erasures, and the tenants may exist again.
    cluster_epoch: u64,
    started: BootTime,
    /// Why the request cannot be confirmed, even if the files of `tenants` are deleted.
    error: Option<String>,
}

impl Supervisor {
    /// Begins an erasure, unless one is in progress or the pause after the last one has not ended.
    pub(super) fn erase(
        &mut self,
        mut tenants: BTreeSet<TenantKey>,
        through: u64,
        now: Now,
        out: &mut Vec<Output>,
    ) {
        if self.erasures.current.is_some() || now.boot < self.erasures.retry_at {
            return;
        }

        // A live attempt delays the confirmation, but not the deletion of other tenants' files.
        let busy = self.release_attempts_of(&tenants, now, out);
        tenants.retain(|tenant| !busy.contains_key(tenant));
        let error = busy
            .first_key_value()
            .map(|(tenant, attempt)| format!("attempt {attempt} still uses the files of {}", tenant.name));
        if tenants.is_empty()
            && let Some(error) = &error
        {
            self.erasures.retry_later(error, now.boot);
            return;
        }

        let forgotten = self.forgotten_of(&tenants);
        self.remove_dirs(&forgotten, out);
        out.push(Output::Effect(Effect::PurgeJournal));

        let cluster_epoch = self.fence.cluster_epoch;
        self.erasures.current = Some(Erasure { tenants, through, cluster_epoch, started: now.boot, error });
    }

    /// Requests the deletion of the files. It does so even if the purge has failed, because on a full disk
    /// the next purge may need the space that the deletion frees.
    pub(super) fn on_journal_purged(&mut self, result: Result<(), String>, out: &mut Vec<Output>) {
        let Some(mut erasure) = self.take_erasure() else { return };
        out.push(Output::EraseFiles(erasure.tenants.clone()));

        // An attempt whose directory could not be removed is back in the table.
        let journal_error = if self.forgotten_of(&erasure.tenants).is_empty() {
            result.err()
        } else {
            Some("cannot remove the directory of an attempt".to_owned())
        };
        erasure.error = erasure.error.or(journal_error);
        self.erasures.current = Some(erasure);
    }

    pub(super) fn on_files_erased(
        &mut self,
        result: Result<(), String>,
        now: BootTime,
        out: &mut Vec<Output>,
    ) {
        let Some(Erasure { tenants, through, started, error, .. }) = self.take_erasure() else { return };
        if let Some(error) = error.or(result.err()) {
            self.erasures.retry_later(&error, now);
            return;
        }

        tracing::info!(tenants = tenants.len(), "erased the data of deleted tenants");
        self.vacate(&tenants, out);
        self.erasures.consecutive_failures = 0;
        let pause = Millis(now.since(started).0 * PAUSE_FACTOR).min(PAUSE_MAX);
        self.erasures.retry_at = now + pause;

        if let Some(session) = self.session.open_id() {
            out.push(Output::Send { session, message: FromAgent::TenantsErased { through } });
        }
    }

    /// Takes the erasure in progress, and drops it if the cluster has been restored since it began.
    fn take_erasure(&mut self) -> Option<Erasure> {
        self.erasures.current.take().filter(|erasure| erasure.cluster_epoch == self.fence.cluster_epoch)
    }

    /// Forgets the tenants' finished attempts, and kills the live ones. Returns the tenants whose files are still in
    /// use, each with the name of an attempt that uses them.
    fn release_attempts_of(
        &mut self,
        tenants: &BTreeSet<TenantKey>,
        now: Now,
        out: &mut Vec<Output>,
    ) -> BTreeMap<TenantKey, String> {
        let mut actions = Vec::new();
        let mut busy = BTreeMap::new();
        for (attempt, tracked) in self.attempts.iter() {
            let Some(launch) = &tracked.launch else { continue };
            if tracked.is_live() {
                // An attempt can also use another tenant's files: a job that was instantiated from a template
                // runs the directory that the template's tenant uploaded.
                let upload_owner = launch.upload.as_deref().and_then(TenantKey::of_entry);
                for owner in upload_owner.into_iter().chain([launch.labels.tenant_key()]) {
                    if tenants.contains(&owner) {
                        busy.insert(owner, tracked.name.clone());
                    }
                }
            }

            if !tenants.contains(&launch.labels.tenant_key()) {
                continue;
            }

            if !tracked.is_live() {
                actions.push(Action::Forget { attempt });
            } else if !tracked.killing {
                actions.push(Action::Stop { attempt, grace: Millis(0), cause: StopCause::Requested });
            }
        }

        self.apply(actions, now, out);
        busy
    }

    fn forgotten_of(&self, tenants: &BTreeSet<TenantKey>) -> Vec<AttemptHandle> {
        if is_injected(Bug::UnerasedAttempts) {
            return Vec::new();
        }

        let ids: BTreeSet<TenantId> = tenants.iter().map(|tenant| tenant.id).collect();
        let is_theirs = |attempt: &AttemptHandle| {
            self.attempts.forgotten(*attempt).is_some_and(|forgotten| ids.contains(&forgotten.tenant_id))
        };
        self.attempts.forgotten_in_order().filter(is_theirs).collect()
    }
}
