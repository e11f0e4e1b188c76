//! Says which secrets are masked in a run, and which of their retired values no run needs (`cluster/secrets.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::iter;

use berth_types::id::{SpecHandle, TenantHandle};
use berth_types::job_spec::{JobSpec, TaskSpec};
use berth_types::model::{Attempt, AttemptState, RetiredKey, Run, RunState, Step};
use berth_types::reason::EndReason;
use berth_types::time::Timestamp;

use crate::State;
use crate::cluster::UsePeriod;

fn secrets_of(spec: &JobSpec) -> impl Iterator<Item = String> + '_ {
    spec.tasks.iter().flat_map(TaskSpec::secrets)
}

impl From<&Run> for UsePeriod {
    fn from(run: &Run) -> UsePeriod {
        let ended = if let RunState::Ended { at, .. } = run.state { at } else { Timestamp::MAX };
        let resumed = run.retries.as_ref().map_or(run.created, |retries| retries.at);
        UsePeriod { created: run.created, resumed, ended }
    }
}

impl State {
    /// Returns true if a task without a secret belongs to a run in which another has it, so that only the servers mask it.
    pub fn is_masked_by_servers(&self, tenant: TenantHandle, secret: &str) -> bool {
        let runs = self.index.job_records_of(tenant).flat_map(|job| self.index.runs_of(job));
        BTreeSet::from_iter(runs.map(|run| self.run(run).spec)).into_iter().any(|spec| {
            let tasks = &self.spec(spec).tasks;
            let users = tasks.iter().filter(|task| task.secrets().any(|name| name == secret)).count();
            0 < users && users < tasks.len()
        })
    }

    /// Returns the secrets of all tasks of a run. The tasks share files, so each can print the others' secrets.
    pub fn masked_secrets(&self, run: &Run) -> BTreeSet<String> {
        let mut names = BTreeSet::from_iter(secrets_of(self.spec(run.spec)));

        // A retry can have given the run a version that no longer has a secret of its first attempts.
        if run.retries.is_some() {
            for (_, version) in self.versions_of(run.job) {
                names.extend(secrets_of(&version.spec));
            }
        }
        names
    }

    /// Returns false if no task of a run can have had the value of a secret yet.
    pub fn may_have_received(&self, run: &Run, secret: &str) -> bool {
        let count_unstarted = |step: &Step| {
            let attempt = |handle| self.tables.attempts().get(handle);
            let latest = (0..step.size).filter_map(|index| attempt(self.latest_attempt(step, index)?));
            let all = latest.flat_map(|last| iter::successors(Some(last), |it| attempt(it.previous.get()?)));
            let is_unstarted = |it: &&Attempt| {
                matches!(
                    it.state,
                    AttemptState::Starting | AttemptState::Ended { reason: EndReason::StartFailed(_), .. }
                )
            };
            all.take_while(is_unstarted).count()
        };

        let mut users =
            self.task_steps(run).filter(|step| self.task_spec(step).secrets().any(|name| name == secret));
        users.any(|step| {
            step.succeeded > 0 || (step.attempts > 0 && count_unstarted(step) < step.attempts as usize)
        })
    }

    /// Returns true if one of a run's secrets is a reference to another store.
    pub fn has_secret_references(&self, run: &Run) -> bool {
        let tenant = self.job(run.job).tenant;
        let has_any = |(owner, _)| self.index.secret_references().get(owner) > 0;
        let is_reference =
            |name: String| self.secret_for(tenant, &name).is_some_and(|(_, it)| it.source.is_some());
        self.index.quotas.path(tenant).any(has_any) && self.masked_secrets(run).into_iter().any(is_reference)
    }

    /// Returns the retired values that are masked in no run. This visits all runs of the tenants that have any.
    pub fn unused_retired_values(&self) -> Vec<RetiredKey> {
        let retired = self.tables.retired_secrets();
        let mut times: BTreeMap<TenantHandle, BTreeSet<Timestamp>> = BTreeMap::new();
        for (((tenant, _), _), values) in retired.iter() {
            times.entry(*tenant).or_default().extend([values.since, values.at]);
        }

        let mut used = BTreeSet::new();
        for (tenant, times) in times {
            // Runs need the same values if they have the same secrets, and none has changed between their times.
            let mut visited: BTreeSet<(SpecHandle, bool, UsePeriod)> = BTreeSet::new();
            let next_change = |time: Timestamp| times.range(time..).next().copied().unwrap_or(Timestamp::MAX);
            let last_change = |time: Timestamp| times.range(..=time).next_back().copied().unwrap_or_default();

            for run in self.index.job_records_of(tenant).flat_map(|job| self.index.runs_of(job)) {
                let run = self.run(run);
                let UsePeriod { created, resumed, ended } = run.into();
                let period = UsePeriod {
                    created: next_change(created),
                    resumed: next_change(resumed),
                    ended: last_change(ended),
                };
                if !visited.insert((run.spec, run.retries.is_some(), period)) {
                    continue;
                }

                for name in self.masked_secrets(run) {
                    used.extend(self.masked_retirements(&(tenant, name), period).into_keys());
                }
            }
        }
        retired.iter().map(|(key, _)| key).filter(|key| !used.contains(key)).cloned().collect()
    }
}
