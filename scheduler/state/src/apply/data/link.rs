//! Assigns a dataset to each job that declares data, and relinks producers and consumers whenever either
//! changes.
//!
//! A change that adds links is validated as a whole, so it cannot continue in a later log entry. It is rejected if
//! linking the tenant's own datasets takes too long. Other tenants' readers never cause a rejection.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_types::command::ResolvedData;
use berth_types::command::reply::Rejection;
use berth_types::id::{DatasetHandle, JobHandle, RunHandle, TenantHandle};
use berth_types::job_spec::address::overlaps;
use berth_types::job_spec::{Data, JobSpec};
use berth_types::model::{Cost, Dataset, DatasetRevision, RevisionId, TargetWindow, WorkItem};
use berth_types::time::Timestamp;
use berth_types::time::window::format::to_template;

use crate::apply::Change;
use crate::apply::run::ALL_DATES;
use crate::lineage::address::{EDGES_OF_WINDOW_MAX, datasets_at, datasets_near};
use crate::shares::{Memory, SharedResource, store_memory};

/// Maximum number of datasets per tenant. Datasets are never deleted.
const DATASETS_MAX: usize = 10_000;
/// Maximum number of dataset revisions per tenant. Revisions are never deleted, and a change to one dataset
/// can add a revision to every dataset that reads it.
const REVISIONS_PER_TENANT_MAX: u64 = 50_000;
/// Maximum number of jobs in a tenant that can share an output.
const WRITERS_MAX: usize = 32;

impl Change<'_> {
    /// Updates the links between a job and the datasets it reads and writes, after its spec has changed. If
    /// the spec declares data, this can fail after modifying the state, so the caller must roll back.
    pub(in crate::apply) fn declare_data(
        &mut self,
        job: JobHandle,
        facts: ResolvedData,
    ) -> Result<(), Rejection> {
        let (tenant, spec) =
            (self.state.job(job).tenant, Arc::clone(self.state.spec(self.state.job(job).spec)));
        let Some(data) = &spec.data else {
            self.unlink_job(job);
            return Ok(());
        };
        if !facts.offsets.is_empty() {
            self.state.tables.zones.insert(data.timezone.clone(), Arc::new(facts.offsets));
        }
        // Each instance has its own dataset, and needs only the time zone from its template.
        if spec.is_template() {
            return Ok(());
        }
        let dataset = match self.find_dataset(job, data) {
            Some(dataset) => dataset,
            None => self.add_dataset(job, data)?,
        };
        if self.state.dataset_of(job) != Some(dataset) {
            self.unlink_job(job);
            let since = self.unique_timestamp();
            self.state.tables.datasets.update(&dataset, |dataset| dataset.since = since);
        }
        for (connection, store) in facts.stores {
            self.set_store(tenant, connection, store)?;
        }
        self.state.tables.datasets.update(&dataset, |dataset| dataset.job = Some(job));
        self.link_and_check(tenant, &[dataset])?;
        self.recheck_dataset(dataset);
        Ok(())
    }

    /// Detaches a job from its dataset. The dataset's windows are retained, and downstream jobs treat its
    /// outputs as external inputs from now on.
    pub(in crate::apply) fn unlink_job(&mut self, job: JobHandle) {
        let Some(dataset) = self.state.dataset_of(job) else { return };
        let revision = Arc::clone(self.state.current_revision(dataset));
        self.state.index.links.remove(self.state.job(job).tenant, dataset, &revision);
        self.state.tables.datasets.update(&dataset, |dataset| dataset.job = None);
        self.datasets_reading(dataset).into_iter().for_each(|reader| self.link_eventually(reader));
        self.recheck_dataset(dataset);
    }

    /// Records which store a connection points to. This can fail after modifying the state, so the caller
    /// must roll back.
    pub(in crate::apply) fn set_store(
        &mut self,
        tenant: TenantHandle,
        connection: String,
        store: String,
    ) -> Result<(), Rejection> {
        let before = self.state.tables.stores.insert((tenant, connection.clone()), store.clone());
        if before.as_ref() == Some(&store) {
            return Ok(());
        }
        self.state.check_share(tenant, SharedResource::Memory, store_memory(&store))?;
        self.state.index.refund(tenant, before.as_deref().map_or(0, store_memory));
        self.state.index.charge(tenant, store_memory(&store));
        let uses_connection = |dataset: &DatasetHandle| {
            let spec = self.state.dataset(*dataset).job.map(|job| self.state.spec(self.state.job(job).spec));
            spec.and_then(|spec| spec.data.as_ref()).is_some_and(|data| {
                let inputs = data.inputs.iter().map(|input| &input.uri);
                let mut uris = inputs.chain(data.outputs.iter().map(|output| &output.uri));
                uris.any(|uri| uri.connection() == Some(&connection))
            })
        };
        let datasets: Vec<DatasetHandle> = self.state.datasets_of(tenant).filter(uses_connection).collect();
        self.link_and_check(tenant, &datasets)
    }

    /// Relinks some of a tenant's datasets and their readers, and validates the result.
    fn link_and_check(&mut self, tenant: TenantHandle, datasets: &[DatasetHandle]) -> Result<(), Rejection> {
        let mut readers = BTreeSet::new();
        for &dataset in datasets {
            readers.extend(self.datasets_reading(dataset));
            self.link(dataset);
            readers.extend(self.datasets_reading(dataset));
            self.check_link_cost()?;
        }
        let (own, foreign): (Vec<_>, Vec<_>) =
            readers.into_iter().partition(|reader| self.state.dataset(*reader).tenant == tenant);
        for &reader in &own {
            self.link(reader);
            self.check_link_cost()?;
        }
        self.with_separate_budget(self.state.limits.transitions, |change| {
            foreign.into_iter().for_each(|reader| change.link_eventually(reader));
        });
        for &dataset in datasets {
            self.check_writes(dataset)
                .and_then(|()| self.check_cycles(dataset))
                .map_err(Rejection::Invalid)?;
            self.check_link_cost()?;
        }
        // A downstream dataset in another tenant is not checked. It just loses its link.
        for &reader in own.iter().chain(datasets) {
            self.check_edges(reader).map_err(Rejection::Invalid)?;
        }
        self.check_revision_limit(tenant)
    }

    fn check_link_cost(&self) -> Result<(), Rejection> {
        if self.budget.transitions_spent() <= self.state.limits.link_transitions {
            return Ok(());
        }
        Err(Rejection::Invalid(
            "cannot update the lineage graph: the change affects too many inputs and outputs; use more specific \
             URIs, or delete jobs that are no longer needed"
                .into(),
        ))
    }

    fn check_revision_limit(&self, tenant: TenantHandle) -> Result<(), Rejection> {
        let newest = |dataset| {
            self.state.tables.dataset_revisions.range((dataset, 0)..=(dataset, u16::MAX)).next_back()
        };
        let all: u64 =
            self.state.datasets_of(tenant).filter_map(newest).map(|(key, _)| u64::from(key.1)).sum();
        let what = "dataset revisions per tenant".into();
        if all > REVISIONS_PER_TENANT_MAX {
            Err(Rejection::Full { what, limit: REVISIONS_PER_TENANT_MAX })
        } else {
            Ok(())
        }
    }

    pub(super) fn find_dataset(&self, job: JobHandle, data: &Data) -> Option<DatasetHandle> {
        let job = self.state.job(job);
        self.state.datasets_named(job.tenant, &job.name).find(|dataset| {
            let dataset = self.state.dataset(*dataset);
            dataset.size == data.size && dataset.timezone == data.timezone
        })
    }

    /// Returns the number of the dataset revision that `spec` currently resolves to, adding a revision if
    /// needed.
    pub(super) fn intern_revision(&mut self, handle: DatasetHandle, spec: &JobSpec) -> u16 {
        let dataset = self.state.dataset(handle);
        let (revision, _) = self.state.resolve_revision(dataset.tenant, &dataset.name, spec);
        self.spend_on_reads(self.state.resolve_cost(dataset.tenant, spec, &revision));
        let known = || self.state.tables.dataset_revisions.range((handle, 0)..=(handle, u16::MAX));
        if let Some(((_, number), _)) = known().rfind(|(_, known)| ***known == revision) {
            return *number;
        }
        // The revision number should never overflow, because `check_writes` rejects further changes to the
        // dataset's job well before that point.
        let Ok(number) = u16::try_from(known().count()) else { return self.state.dataset(handle).revision };
        let tenant = self.state.dataset(handle).tenant;
        self.state.index.charge(tenant, revision.memory());
        self.state
            .index
            .links
            .read_by
            .extend(revision.producers().map(|producer| (producer, RevisionId { dataset: handle, number })));
        self.state.tables.dataset_revisions.insert((handle, number), Arc::new(revision));
        number
    }

    fn add_dataset(&mut self, job: JobHandle, data: &Data) -> Result<DatasetHandle, Rejection> {
        let (tenant, name) = (self.state.job(job).tenant, self.state.job(job).name.clone());
        let number = u32::try_from(self.state.tables.datasets.len())
            .ok()
            .filter(|_| self.state.datasets_of(tenant).count() < DATASETS_MAX);
        let full = || Rejection::Full {
            what: "datasets per tenant, including those of deleted jobs".into(),
            limit: DATASETS_MAX as u64,
        };
        let handle = DatasetHandle(number.ok_or_else(full)?);
        self.state.index.links.named.insert((tenant, name.clone(), handle));
        let (size, timezone, cost) = (data.size, data.timezone.clone(), Cost::default());
        let dataset = Dataset {
            tenant,
            name,
            size,
            timezone,
            job: None,
            revision: 0,
            pages: 0,
            cost,
            notified: Timestamp(0),
            since: self.now,
            queued: 0,
        };
        let revision = DatasetRevision { reads: Vec::new(), writes: Vec::new() };
        self.state.index.charge(tenant, dataset.memory() + revision.memory());
        self.state.tables.datasets.insert(handle, dataset);
        self.state.tables.dataset_revisions.insert((handle, 0), Arc::new(revision));
        Ok(handle)
    }

    /// Returns the datasets that read a dataset's outputs, in its own tenant and in those that it allows.
    fn datasets_reading(&mut self, dataset: DatasetHandle) -> BTreeSet<DatasetHandle> {
        let state = &*self.state;
        let (owner, readers) = (state.dataset(dataset).tenant, &state.index.links.readers);
        let (mut found, mut compared) = (BTreeSet::new(), 0);
        for write in &state.current_revision(dataset).writes {
            compared += datasets_near(readers, owner, &write.address).count();
            let allowed = write.readers.iter().filter_map(|name| state.tenant_named(name));
            found.extend(
                allowed.chain([owner]).flat_map(|tenant| datasets_at(readers, tenant, &write.address)),
            );
        }
        self.spend_on_reads(compared);
        found
    }

    /// Links a dataset now if the budget allows it, and otherwise in a later log entry.
    fn link_eventually(&mut self, dataset: DatasetHandle) {
        if self.has_budget() { self.link(dataset) } else { self.enqueue_work(WorkItem::Link(dataset)) }
    }

    /// Updates the lineage links of a dataset, and of its runs that have not started yet.
    pub(in crate::apply) fn link(&mut self, dataset: DatasetHandle) {
        let Dataset { job: Some(job), revision: before, tenant, .. } = *self.state.dataset(dataset) else {
            return;
        };
        let number = self.intern_revision(dataset, &Arc::clone(self.state.spec(self.state.job(job).spec)));
        let [old, new] = [before, number].map(|number| Arc::clone(self.state.revision(dataset, number)));
        self.state.index.links.remove(tenant, dataset, &old);
        self.state.index.links.insert(tenant, dataset, &new);
        if number == before {
            return;
        }
        self.state.tables.datasets.update(&dataset, |dataset| dataset.revision = number);
        let runs: Vec<RunHandle> = self.state.index.waiting_runs_of(job, ALL_DATES).collect();
        self.spend_saturating(runs.len());
        let mut revisions = BTreeMap::from([(self.state.job(job).spec, number)]);
        for handle in runs {
            let run = self.state.run(handle);
            if let Some(&TargetWindow { window, started: None, .. }) = run.target.as_deref()
                && window.dataset == dataset
            {
                let spec = Arc::clone(self.state.spec(run.spec));
                let revision =
                    *revisions.entry(run.spec).or_insert_with(|| self.intern_revision(dataset, &spec));
                self.set_target(handle, TargetWindow { window, revision, started: None });
            }
        }
        self.recheck_dataset(dataset);
    }

    fn check_writes(&self, handle: DatasetHandle) -> Result<(), String> {
        const REVISIONS_MAX: u16 = 1_000;
        let state = &*self.state;
        let (dataset, revision) = (state.dataset(handle), state.current_revision(handle));
        if dataset.revision > REVISIONS_MAX {
            return Err(format!(
                "the data declaration of `{}` has changed {REVISIONS_MAX} times; rename the job",
                dataset.name
            ));
        }
        for write in &revision.writes {
            let conflicts = |other: &DatasetHandle| {
                let mut writes = state.current_revision(*other).writes.iter();
                *other != handle
                    && writes.any(|same| same.address == write.address && !(same.shared && write.shared))
            };
            let writers = || state.producers_in(dataset.tenant, dataset.tenant, &write.address);
            if let Some(other_writer) = writers().find(conflicts) {
                let (other_writer, uri) = (&state.dataset(other_writer).name, to_template(&write.uri));
                return Err(format!(
                    "job `{other_writer}` already writes `{uri}`; to allow both writers, set `shared: \
                     true` on the output in both jobs"
                ));
            }
            if writers().count() > WRITERS_MAX {
                let uri = to_template(&write.uri);
                return Err(format!("{WRITERS_MAX} jobs already write `{uri}`; use an array task instead"));
            }
        }
        Ok(())
    }

    fn check_cycles(&mut self, handle: DatasetHandle) -> Result<(), String> {
        let state = &*self.state;
        let revision = state.current_revision(handle);
        let upstream = state.with_upstream(revision.producers().collect::<Vec<_>>().into_iter());
        let has_cycle = upstream.contains(&handle);
        for read in &revision.reads {
            let is_own = read.lookback > 0
                && revision.writes.iter().any(|write| overlaps(&write.address, &read.address));
            if is_own || (has_cycle && state.with_upstream(read.producers.iter().copied()).contains(&handle))
            {
                return Err(format!(
                    "dependency cycle: input `{}` is derived from an output of `{}` itself",
                    to_template(&read.uri),
                    state.dataset(handle).name
                ));
            }
        }
        let edges = upstream.iter().map(|dataset| 1 + state.current_revision(*dataset).producers().count());
        self.spend_on_reads(edges.sum());
        Ok(())
    }

    fn check_edges(&self, handle: DatasetHandle) -> Result<(), String> {
        let (state, reader) = (&*self.state, self.state.dataset(handle));
        let spec = reader.job.map(|job| state.spec(state.job(job).spec));
        match spec.and_then(|spec| state.resolve_revision(reader.tenant, &reader.name, spec).1) {
            Some(uri) => Err(format!(
                "`{uri}` links one time window of `{}` to more than {EDGES_OF_WINDOW_MAX} other windows; add \
                 a job with an intermediate window size",
                reader.name
            )),
            None => Ok(()),
        }
    }
}
