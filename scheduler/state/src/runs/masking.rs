//! Says which secrets are masked in a run, and which of their retired values no run needs (`cluster/secrets.rs`).

use std::collections::{BTreeMap, BTreeSet};

use berth_types::id::{SpecHandle, TenantHandle};
use berth_types::job_spec::{JobSpec, TaskSpec};
use berth_types::model::{RetiredKey, Run};
use berth_types::time::Timestamp;

use crate::State;

fn secrets_of(spec: &JobSpec) -> impl Iterator<Item = String> + '_ {
    spec.tasks.iter().flat_map(TaskSpec::secrets)
}

impl State {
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

    /// Returns the retired values that are masked in no run. This visits all runs of the tenants that have any.
    pub fn unused_retired_values(&self) -> Vec<RetiredKey> {
        let retired = self.tables.retired_secrets();
        let mut times: BTreeMap<TenantHandle, BTreeSet<Timestamp>> = BTreeMap::new();
        for (((tenant, _), _), values) in retired.iter() {
            times.entry(*tenant).or_default().insert(values.at);
        }

        let mut used = BTreeSet::new();
        for (tenant, times) in times {
            // Runs need the same values if they have the same secrets, and none was retired between their creations.
            let mut visited: BTreeSet<(SpecHandle, bool, Timestamp)> = BTreeSet::new();
            for run in self.index.job_records_of(tenant).flat_map(|job| self.index.runs_of(job)) {
                let run = self.run(run);
                let Some(&next) = times.range(run.created..).next() else { continue };
                if !visited.insert((run.spec, run.retries.is_some(), next)) {
                    continue;
                }

                for name in self.masked_secrets(run) {
                    used.extend(
                        self.masked_retirements(&(tenant, name), next).into_iter().map(|(key, _)| key),
                    );
                }
            }
        }
        retired.iter().map(|(key, _)| key).filter(|key| !used.contains(key)).cloned().collect()
    }
}
