//! What each tenant holds, as part of the index. Commands update it along with the tables.

use std::collections::BTreeSet;

use berth_types::blob::BlobKey;
use berth_types::id::{
    ClassHandle, DatasetHandle, JobHandle, NotificationHandle, RequestId, RunHandle, RunId, SpecHandle,
    TenantHandle,
};
use berth_types::job_spec::Tenancy;
use berth_types::model::{AuditEventKind, Job, JobVersion, NotificationState, Run, Volume};
use berth_types::time::Timestamp;
use imbl::{OrdMap, OrdSet};

use super::memory::{HEALTH_BYTES, INSTANCE_BYTES, SERVICE_BYTES};
use super::recovery::RecoveryTally;
use super::{FairCache, Holder, Memory, Tally, checkpoint_memory, store_memory};
use crate::discovery::{names_in, names_of_run};
use crate::state::{RunEnd, tenant_of};
use crate::{Details, Index, QuotaTree, State, Tables};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Ledger {
    pub(super) memory: Tally,
    pub(super) classes: Tally,
    pub(crate) secrets: Tally,
    pub(crate) blobs: Tally,
    /// The blobs without users, by the start of their lease.
    pub(crate) unused_blobs: OrdSet<(Timestamp, BlobKey)>,
    /// Excludes cluster-wide tokens.
    pub(crate) tokens: Tally,
    pub(super) volumes: Tally,
    pub(super) service_names: Tally,
    /// The size of all node records, in bytes.
    pub(crate) nodes: u64,
    pub(super) recovery: RecoveryTally,
    /// Finished runs that have not been compacted, in bytes. The key is `(failed, end time, run)`.
    pub(crate) finished: FairCache<(bool, Timestamp, RunHandle)>,
    pub(crate) summaries: FairCache<(Timestamp, RunId)>,
    /// Cached replies.
    pub(crate) replies: FairCache<(Timestamp, RequestId)>,
    /// Audit records by log index, in bytes, for each [`AuditEventKind`].
    audit: [FairCache<u64>; 4],
    pub(crate) notifications: FairCache<(NotificationState, NotificationHandle)>,
    /// Pages of materialization records, in bytes.
    pub(crate) pages: FairCache<(DatasetHandle, u32)>,
    /// Every tenant that ever existed, by name. Notifications can outlive their tenant.
    pub(crate) names: OrdMap<String, TenantHandle>,
    /// The jobs that are templates, and those that are instances, by tenant and name.
    pub(crate) templates: OrdSet<(TenantHandle, String)>,
    pub(crate) instances: OrdSet<(TenantHandle, String)>,
    /// The jobs whose current spec names each business calendar.
    pub(crate) calendar_users: OrdSet<(TenantHandle, String, JobHandle)>,
    specs: OrdMap<(TenantHandle, SpecHandle), SpecUsers>,
    /// The number of a tenant's active specs that have a class.
    active_classes: OrdMap<(TenantHandle, ClassHandle), u64>,
}

/// A tenant's references to a spec. The spec counts toward the tenant's memory while it has active users. After that
/// it counts with the finished runs, whose eviction frees it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct SpecUsers {
    /// Jobs that are not deleted, and unfinished runs.
    active: u64,
    finished: u64,
}

impl Ledger {
    pub(crate) fn audit(&mut self, kind: AuditEventKind) -> &mut FairCache<u64> {
        &mut self.audit[kind as usize]
    }

    /// Returns the holder of a record that stores its tenant's name. An empty name stands for the operators.
    pub(crate) fn holder(&self, name: &str) -> Holder {
        self.names.get(name).copied()
    }

    pub(crate) fn has_class(&self, tenant: TenantHandle, class: ClassHandle) -> bool {
        self.active_classes.contains_key(&(tenant, class))
    }

    fn jobs_with_tenancy_of(
        &mut self,
        tables: &Tables,
        job: &Job,
    ) -> Option<&mut OrdSet<(TenantHandle, String)>> {
        match tables.specs.get(job.spec)?.spec.tenancy {
            Tenancy::Own => None,
            Tenancy::Template(_) => Some(&mut self.templates),
            Tenancy::Instance { .. } => Some(&mut self.instances),
        }
    }

    /// Adds up the subtrees again, after tenants have moved in the tree.
    pub(crate) fn regroup(&mut self, quotas: &QuotaTree) {
        for tally in [
            &mut self.memory,
            &mut self.classes,
            &mut self.secrets,
            &mut self.blobs,
            &mut self.tokens,
            &mut self.volumes,
            &mut self.service_names,
        ] {
            tally.regroup(quotas);
        }
        self.finished.regroup(quotas);
        self.summaries.regroup(quotas);
        self.replies.regroup(quotas);
        self.audit.iter_mut().for_each(|audit| audit.regroup(quotas));
        self.notifications.regroup(quotas);
        self.pages.regroup(quotas);
    }
}

impl Index {
    /// Adds to a tenant's use of [`super::SharedResource::Memory`].
    pub(crate) fn charge(&mut self, tenant: TenantHandle, bytes: u64) {
        self.ledger.memory.add(&self.quotas, Some(tenant), bytes);
    }

    /// Reverses [`Index::charge`].
    pub(crate) fn refund(&mut self, tenant: TenantHandle, bytes: u64) {
        self.ledger.memory.sub(&self.quotas, Some(tenant), bytes);
    }

    /// Adds to a tenant's use of [`super::SharedResource::Names`].
    pub(crate) fn charge_names(&mut self, tenant: TenantHandle, names: u64) {
        self.ledger.service_names.add(&self.quotas, Some(tenant), names);
    }

    /// Reverses [`Index::charge_names`].
    pub(crate) fn refund_names(&mut self, tenant: TenantHandle, names: u64) {
        self.ledger.service_names.sub(&self.quotas, Some(tenant), names);
    }

    /// Charges a job that is not deleted, and its spec.
    pub(crate) fn charge_job(&mut self, tables: &Tables, handle: JobHandle) {
        let job = job(tables, handle);
        self.charge(job.tenant, job.memory());
        if let Some(jobs) = self.ledger.jobs_with_tenancy_of(tables, job) {
            jobs.insert((job.tenant, job.name.clone()));
        }
        self.ledger.calendar_users.extend(calendar_user(tables, handle));
        self.count_spec(tables, job.tenant, job.spec, |users| users.active += 1);
    }

    /// Reverses [`Index::charge_job`]. Call this before the job's spec or past schedules change.
    pub(crate) fn refund_job(&mut self, tables: &Tables, handle: JobHandle) {
        let job = job(tables, handle);
        self.refund(job.tenant, job.memory());
        if let Some(jobs) = self.ledger.jobs_with_tenancy_of(tables, job) {
            jobs.remove(&(job.tenant, job.name.clone()));
        }
        if let Some(user) = calendar_user(tables, handle) {
            self.ledger.calendar_users.remove(&user);
        }
        self.count_spec(tables, job.tenant, job.spec, |users| users.active -= 1);
    }

    /// Charges a job's service record, if it has one, and its stable spec.
    pub(crate) fn charge_service(&mut self, tables: &Tables, handle: JobHandle) {
        let Some(service) = tables.services.get(&handle) else { return };
        let tenant = job(tables, handle).tenant;
        self.charge(tenant, SERVICE_BYTES + size_of_val(&service.index_order[..]) as u64);
        if let Some(stable) = service.stable {
            self.count_spec(tables, tenant, stable.spec, |users| users.active += 1);
        }
    }

    /// Reverses [`Index::charge_service`]. Call this before the stable spec changes.
    pub(crate) fn refund_service(&mut self, tables: &Tables, handle: JobHandle) {
        let Some(service) = tables.services.get(&handle) else { return };
        let tenant = job(tables, handle).tenant;
        self.refund(tenant, SERVICE_BYTES + size_of_val(&service.index_order[..]) as u64);
        if let Some(stable) = service.stable {
            self.count_spec(tables, tenant, stable.spec, |users| users.active -= 1);
        }
    }

    /// Charges an earlier version of a job.
    pub(crate) fn charge_version(&mut self, tenant: TenantHandle, version: &JobVersion) {
        self.charge(tenant, version.memory());
    }

    /// Reverses [`Index::charge_version`].
    pub(crate) fn refund_version(&mut self, tenant: TenantHandle, version: &JobVersion) {
        self.refund(tenant, version.memory());
    }

    /// Charges a run and its spec, to the tenant's memory or, if the run has finished, to its finished runs.
    pub(crate) fn charge_run(&mut self, tables: &Tables, handle: RunHandle) {
        let run = run(tables, handle);
        let (tenant, details) = (job(tables, run.job).tenant, Details::of(tables, run));
        if let Some(end) = RunEnd::of(run) {
            self.ledger.finished.insert(
                &self.quotas,
                Some(tenant),
                (end.failed, end.at, handle),
                details.bytes,
            );
            self.history.insert(end, handle);
            self.count_spec(tables, tenant, run.spec, |users| users.finished += 1);
        } else {
            self.charge(tenant, details.while_unfinished(run));
            if let Some(names) = run_names(tables, run) {
                self.charge_names(tenant, names);
            }
            self.count_spec(tables, tenant, run.spec, |users| users.active += 1);
        }
    }

    /// Reverses [`Index::charge_run`]. Call this before the run ends, is retried or compacted, or changes its spec.
    pub(crate) fn refund_run(&mut self, tables: &Tables, handle: RunHandle) {
        let run = run(tables, handle);
        let tenant = job(tables, run.job).tenant;
        if let Some(end) = RunEnd::of(run) {
            self.ledger.finished.remove(&self.quotas, Some(tenant), &(end.failed, end.at, handle));
            self.history.remove(end, handle);
            self.count_spec(tables, tenant, run.spec, |users| users.finished -= 1);
        } else {
            self.refund(tenant, Details::of(tables, run).while_unfinished(run));
            if let Some(names) = run_names(tables, run) {
                self.refund_names(tenant, names);
            }
            self.count_spec(tables, tenant, run.spec, |users| users.active -= 1);
        }
    }

    fn count_spec(
        &mut self,
        tables: &Tables,
        tenant: TenantHandle,
        spec: SpecHandle,
        change: impl FnOnce(&mut SpecUsers),
    ) {
        let users = self.ledger.specs.entry((tenant, spec)).or_default();
        let before = *users;
        change(users);
        let after = *users;
        if after == SpecUsers::default() {
            self.ledger.specs.remove(&(tenant, spec));
        }
        let record = tables.specs.get(spec).expect("a referenced spec exists");
        let retained =
            |users: SpecUsers| if users.active == 0 && users.finished > 0 { record.memory } else { 0 };
        if retained(before) != retained(after) {
            self.ledger.finished.reweigh(&self.quotas, Some(tenant), retained(before), retained(after));
        }
        let classes = || record.classes.iter().copied().collect::<BTreeSet<_>>();
        if before.active == 0 && after.active > 0 {
            self.charge(tenant, record.memory);
            classes().into_iter().for_each(|class| self.activate_class(tenant, class));
        } else if before.active > 0 && after.active == 0 {
            self.refund(tenant, record.memory);
            classes().into_iter().for_each(|class| self.deactivate_class(tenant, class));
        }
    }

    fn activate_class(&mut self, tenant: TenantHandle, class: ClassHandle) {
        if crate::table::retain(&mut self.ledger.active_classes, (tenant, class)) {
            self.ledger.classes.add(&self.quotas, Some(tenant), 1);
        }
    }

    fn deactivate_class(&mut self, tenant: TenantHandle, class: ClassHandle) {
        if crate::table::release(&mut self.ledger.active_classes, (tenant, class)) {
            self.ledger.classes.sub(&self.quotas, Some(tenant), 1);
        }
    }

    /// Fills an empty ledger from the tables.
    pub(crate) fn charge_all(&mut self, tables: &Tables) {
        self.ledger.names =
            tables.tenants.iter().map(|(handle, tenant)| (tenant.name.clone(), *handle)).collect();
        for (handle, _) in tables.jobs.iter().filter(|(_, job)| !job.deleted) {
            self.charge_job(tables, handle);
            self.charge_service(tables, handle);
        }
        for ((handle, _), version) in tables.job_versions.iter() {
            self.charge_version(job(tables, *handle).tenant, version);
        }
        for (handle, _) in tables.runs.iter().filter(|(_, run)| !run.compacting) {
            self.charge_run(tables, handle);
        }
        let of_job = |handle: JobHandle| job(tables, handle).tenant;
        let of_dataset = |handle| tables.datasets.get(handle).expect("a referenced dataset exists").tenant;
        let records = (tables.outcomes.iter().map(|((job, _), outcome)| (of_job(*job), outcome.memory())))
            .chain(tables.trigger_events.iter().map(|((job, _), event)| (of_job(*job), event.memory())))
            .chain(
                tables.poller_checkpoints.iter().map(|(job, text)| (of_job(*job), checkpoint_memory(text))),
            )
            .chain(tables.key_spaces.iter().map(|(job, space)| (of_job(*job), space.bytes)))
            .chain(tables.secrets.iter().map(|((tenant, _), secret)| (*tenant, secret.memory())))
            .chain(tables.stores.iter().map(|((tenant, _), store)| (*tenant, store_memory(store))))
            .chain(tables.calendars.iter().map(|((tenant, _), calendar)| (*tenant, calendar.memory())))
            .chain(tables.semaphores.iter().map(|((tenant, _), semaphore)| (*tenant, semaphore.memory())))
            .chain(tables.datasets.iter().map(|(_, dataset)| (dataset.tenant, dataset.memory())))
            .chain(
                tables
                    .dataset_revisions
                    .iter()
                    .map(|(key, revision)| (of_dataset(&key.0), revision.memory())),
            );
        records.for_each(|(tenant, bytes)| self.charge(tenant, bytes));
        for (((job, _), _), _) in tables.service_instances.iter() {
            self.charge(of_job(*job), INSTANCE_BYTES);
        }
        for attempt in tables.health.iter().filter_map(|(attempt, _)| tables.attempts.get(*attempt)) {
            self.charge(tenant_of(tables, attempt.task), HEALTH_BYTES);
        }
        self.charge_blobs(tables);
        for ((tenant, _), blocks) in tables.address_blocks.iter() {
            self.charge_names(*tenant, names_in(blocks));
        }

        let (ledger, quotas) = (&mut self.ledger, &self.quotas);
        ledger.secrets = Tally::count(quotas, tables.secrets.iter().map(|((tenant, _), _)| *tenant));
        ledger.volumes = Tally::count(quotas, tables.volumes.iter().map(|((tenant, _), _)| *tenant));
        ledger.recovery = RecoveryTally::of(tables);
        for (id, summary) in tables.summaries.iter() {
            ledger.summaries.insert(quotas, Some(of_job(summary.job)), (summary.created, *id), 1);
        }
        for (key, request) in tables.requests.iter() {
            ledger.replies.insert(quotas, request.payer, (request.at, *key), 1);
        }
        for table in [
            &tables.admin_audit_log,
            &tables.job_audit_log,
            &tables.run_audit_log,
            &tables.rejection_audit_log,
        ] {
            for (index, record) in table.iter() {
                ledger.audit(record.audit_event.kind).insert(quotas, record.payer, *index, record.memory());
            }
        }
        for (key, page) in tables.materializations.iter() {
            ledger.pages.insert(quotas, Some(of_dataset(&key.0)), *key, page.memory());
        }
    }
}

impl State {
    /// Adds or replaces a volume, and returns the previous one.
    pub(crate) fn insert_volume(
        &mut self,
        tenant: TenantHandle,
        name: String,
        volume: Volume,
    ) -> Option<Volume> {
        let replaced = self.tables.volumes.insert((tenant, name), volume);
        if replaced.is_none() {
            self.index.ledger.volumes.add(&self.index.quotas, Some(tenant), 1);
        }
        replaced
    }

    pub(crate) fn remove_volume(&mut self, key: &(TenantHandle, String)) {
        if self.tables.volumes.remove(key).is_some() {
            self.index.ledger.volumes.sub(&self.index.quotas, Some(key.0), 1);
        }
    }
}

/// Returns the number of names that a run has, or `None` if it has no services.
fn run_names(tables: &Tables, run: &Run) -> Option<u64> {
    let record = tables.specs.get(run.spec).filter(|record| record.services.is_some())?;
    Some(names_of_run(&record.spec))
}

fn calendar_user(tables: &Tables, handle: JobHandle) -> Option<(TenantHandle, String, JobHandle)> {
    let job = job(tables, handle);
    Some((job.tenant, tables.specs.get(job.spec)?.spec.calendar()?.to_owned(), handle))
}

fn job(tables: &Tables, handle: JobHandle) -> &Job {
    tables.jobs.get(handle).expect("a referenced job exists")
}

fn run(tables: &Tables, handle: RunHandle) -> &Run {
    tables.runs.get(handle).expect("a referenced run exists")
}
