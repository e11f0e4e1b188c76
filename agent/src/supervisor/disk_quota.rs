//! Prevents tenants that are over their disk quota from writing more files.

use std::collections::BTreeMap;
use std::path::PathBuf;

use berth_types::id::AttemptHandle;
use berth_types::time::Millis;

use super::{Output, Supervisor};
use crate::clock::Now;
use crate::journal::StopCause;
use crate::protocol::Launch;
use crate::supervisor::reconcile::Action;

/// Who uses the disk at one moment.
#[derive(Debug)]
pub(crate) struct DiskUsers {
    /// The attempts that are not forgotten, with their directories.
    pub(crate) attempts: Vec<(AttemptHandle, PathBuf)>,
    /// The tenant of each of them, and the directory of its run if it uses that.
    pub(crate) owners: BTreeMap<AttemptHandle, (String, Option<PathBuf>)>,
    pub(crate) barred: BTreeMap<String, String>,
    /// True while something may run that a barred tenant can leave files with.
    pub(crate) barred_still_write: bool,
}

impl Supervisor {
    pub(crate) fn disk_users(&self) -> DiskUsers {
        let owner =
            |launch: &Launch| (launch.labels.tenant.clone(), launch.run_dir.as_ref().map(PathBuf::from));
        let all = || self.attempts.iter().filter(|(_, attempt)| attempt.kept);
        DiskUsers {
            attempts: all().map(|(handle, attempt)| (handle, self.dir(&attempt.name))).collect(),
            owners: all()
                .filter_map(|(handle, attempt)| Some((handle, owner(attempt.launch.as_ref()?))))
                .collect(),
            barred: self.config.facts.over_budget.clone(),
            barred_still_write: self.barred_writers().next().is_some(),
        }
    }

    pub(super) fn over_budget(
        &mut self,
        barred: BTreeMap<String, String>,
        mut stop: Vec<AttemptHandle>,
        now: Now,
        out: &mut Vec<Output>,
    ) {
        let before = &self.config.facts.over_budget;
        for (tenant, why) in barred.iter().filter(|(tenant, _)| !before.contains_key(*tenant)) {
            tracing::warn!(tenant, why, "a tenant may leave no more files on this node");
        }
        for tenant in before.keys().filter(|tenant| !barred.contains_key(*tenant)) {
            tracing::info!(tenant, "a tenant may leave files on this node again");
        }
        self.facts_told &= *before == barred;
        self.config.facts.over_budget = barred;
        stop.extend(self.barred_writers());
        // A task could go on writing for the whole of a grace.
        let kill = |attempt| Action::Stop { attempt, grace: Millis(0), cause: StopCause::DiskExceeded };
        self.act(stop.into_iter().map(kill).collect(), now, out);
    }

    pub(super) fn budget_refusal(&self, launch: &Launch) -> Option<&str> {
        self.config.facts.budget_refusal(&launch.labels.tenant, launch.writes())
    }

    fn barred_writers(&self) -> impl Iterator<Item = AttemptHandle> {
        let live = self.attempts.iter().filter(|(_, attempt)| attempt.is_live());
        live.filter_map(|(handle, attempt)| self.budget_refusal(attempt.launch.as_ref()?).map(|_| handle))
    }
}
