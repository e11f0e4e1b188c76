//! Prevents tenants that are over their disk quota from writing more files.

use std::collections::BTreeMap;
use std::path::PathBuf;

use berth_types::id::AttemptHandle;
use berth_types::time::Millis;

use super::{Output, Supervisor};
use crate::clock::Now;
use crate::effect::{Effect, Forgotten};
use crate::journal::StopCause;
use crate::protocol::Launch;
use crate::supervisor::reconcile::Action;

/// A snapshot of the attempts and tenants that use the disk.
#[derive(Debug, Default)]
pub(crate) struct DiskUsers {
    /// The attempts that the server still tracks, with their directories.
    pub(crate) attempts: Vec<(AttemptHandle, PathBuf)>,
    /// Each attempt's tenant, and its run directory if it uses one.
    pub(crate) owners: BTreeMap<AttemptHandle, (String, Option<PathBuf>)>,
    /// The attempts that the server no longer tracks, with their directories and tenants.
    pub(crate) forgotten: BTreeMap<AttemptHandle, (PathBuf, String)>,
    /// The uploads that live attempts use, each with one of those attempts.
    pub(crate) uploads: BTreeMap<String, AttemptHandle>,
    pub(crate) blocked: BTreeMap<String, String>,
    /// True while a blocked tenant has a live attempt that can write persistent files.
    pub(crate) blocked_still_writing: bool,
}

impl Supervisor {
    pub(crate) fn disk_users(&self) -> DiskUsers {
        let mut users = DiskUsers {
            blocked: self.config.facts.over_disk_quota.clone(),
            blocked_still_writing: self.blocked_writers().next().is_some(),
            ..DiskUsers::default()
        };

        // Only journaled attempts have directories.
        for (handle, attempt) in self.attempts.iter().filter(|(_, attempt)| attempt.journaled) {
            users.attempts.push((handle, self.dir(&attempt.name)));

            let Some(launch) = &attempt.launch else { continue };
            let run_dir = launch.run_dir.as_ref().map(PathBuf::from);
            users.owners.insert(handle, (launch.labels.tenant.clone(), run_dir));
            if attempt.is_live()
                && let Some(upload) = &launch.upload
            {
                users.uploads.insert(upload.clone(), handle);
            }
        }

        for handle in self.attempts.forgotten_in_order() {
            if let Some(Forgotten { name, tenant, .. }) = self.attempts.forgotten(handle) {
                users.forgotten.insert(handle, (self.dir(name), tenant.clone()));
            }
        }
        users
    }

    pub(super) fn on_quota_exceeded(
        &mut self,
        blocked: BTreeMap<String, String>,
        mut stop: Vec<AttemptHandle>,
        now: Now,
        out: &mut Vec<Output>,
    ) {
        let before = &self.config.facts.over_disk_quota;
        for (tenant, why) in blocked.iter().filter(|(tenant, _)| !before.contains_key(*tenant)) {
            tracing::warn!(
                tenant,
                why,
                "tenant is over its disk quota and blocked from writing files on this node"
            );
        }
        for tenant in before.keys().filter(|tenant| !blocked.contains_key(*tenant)) {
            tracing::info!(tenant, "tenant is within its disk quota again");
        }

        if *before != blocked {
            self.facts_sent = false;
        }
        self.config.facts.over_disk_quota = blocked;

        stop.extend(self.blocked_writers());
        // Kill without a grace period, because the task could use that time to keep writing.
        let kill = |attempt| Action::Stop { attempt, grace: Millis(0), cause: StopCause::DiskExceeded };
        self.apply(stop.into_iter().map(kill).collect(), now, out);
    }

    pub(super) fn evict_for_quota(
        &mut self,
        attempts: &[AttemptHandle],
        uploads: Vec<String>,
        out: &mut Vec<Output>,
    ) {
        self.remove_dirs(attempts, out);

        // An attempt may have started to use an upload since the measurement.
        let needed = self.needed_uploads();
        let unused = uploads.into_iter().filter(|upload| !needed.contains(upload));
        out.extend(unused.map(|upload| Output::Effect(Effect::RemoveUpload(upload))));
    }

    pub(super) fn quota_rejection(&self, launch: &Launch) -> Option<&str> {
        self.config.facts.disk_quota_rejection(&launch.labels.tenant, launch.writes())
    }

    /// Returns the live attempts that could not start now, because of their tenants' quotas.
    fn blocked_writers(&self) -> impl Iterator<Item = AttemptHandle> {
        self.attempts.iter_live().filter_map(|(handle, attempt)| {
            let is_blocked = self.quota_rejection(attempt.launch.as_ref()?).is_some();
            is_blocked.then_some(handle)
        })
    }
}
