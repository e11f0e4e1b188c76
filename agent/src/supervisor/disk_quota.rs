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
        let owner =
            |launch: &Launch| (launch.labels.tenant.clone(), launch.run_dir.as_ref().map(PathBuf::from));
        let all = || self.attempts.iter().filter(|(_, attempt)| attempt.journaled);
        let forgotten = |handle| {
            let Forgotten { name, tenant, .. } = self.attempts.forgotten(handle)?;
            Some((handle, (self.dir(name), tenant.clone())))
        };
        let live = all().filter(|(_, attempt)| attempt.is_live());
        DiskUsers {
            forgotten: self.attempts.forgotten_in_order().filter_map(forgotten).collect(),
            uploads: live
                .filter_map(|(handle, attempt)| Some((attempt.launch.as_ref()?.upload.clone()?, handle)))
                .collect(),
            attempts: all().map(|(handle, attempt)| (handle, self.dir(&attempt.name))).collect(),
            owners: all()
                .filter_map(|(handle, attempt)| Some((handle, owner(attempt.launch.as_ref()?))))
                .collect(),
            blocked: self.config.facts.over_disk_quota.clone(),
            blocked_still_writing: self.blocked_writers().next().is_some(),
        }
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
        self.facts_sent &= *before == blocked;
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

    fn blocked_writers(&self) -> impl Iterator<Item = AttemptHandle> {
        let live = self.attempts.iter().filter(|(_, attempt)| attempt.is_live());
        live.filter_map(|(handle, attempt)| self.quota_rejection(attempt.launch.as_ref()?).map(|_| handle))
    }
}
