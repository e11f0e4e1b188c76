//! What jobs, specs and runs are charged, and whether a tenant has room for another run. These charges depend on several
//! tables, so they are not declared with one.
//!
//! The replicated state is held in memory, so each tenant has a share of it, and records are charged at their
//! estimated size. There are two accounts. Jobs and unfinished runs count toward the tenant's memory, which
//! rejects new work when it is full. Finished runs have their own account, which is kept within its limit by
//! compacting old runs to summaries.
//!
//! Most charges are not stored, but computed from the record. Callers therefore call `refund_*` before
//! changing a record and `charge_*` afterward. Tenants are likewise charged for the names of their services,
//! and for their classes (distinct sets of placement requirements).

use std::collections::{BTreeMap, BTreeSet};

use super::tables;
use berth_types::command::reply::Rejection;
use berth_types::id::{ClassHandle, JobHandle, RunHandle, SpecHandle, TenantHandle};
use berth_types::job_spec::{Count, JobSpec, Tenancy, Values};
use berth_types::model::{Job, PostponedWork, Run, Tenant};
use imbl::OrdSet;

use super::history::{Details, RunEnd};
use crate::hooks::names_of_run;
use crate::store::{Change, SharedResource, table};
use crate::{Index, State, Tables, store};

/// Finished runs may exceed their retention limit by one part in this many of the state's memory.
const FINISHED_SLACK_DIVISOR: u64 = 16;

/// Rejects a run whose initial tasks would exceed the queue limit of its tenant or of an ancestor, or whose
/// parameters give an array an invalid size.
pub(super) fn check_queue_limit(
    cx: &Change<'_>,
    tenant: TenantHandle,
    spec: &JobSpec,
    params: &Values,
) -> Result<(), Rejection> {
    let sizes = spec.count_params().map(|param| Ok((&param.name, param.array_size(Some(params))?)));
    let sizes: BTreeMap<_, _> = sizes.collect::<Result<_, _>>().map_err(Rejection::Invalid)?;

    for (owner, _) in cx.state.index.quotas.path(tenant) {
        let Tenant { name, policy, .. } = cx.state.tenant(owner);
        let Some(limit) = policy.queued_max.map(u64::from) else { continue };

        let initial_steps = spec.tasks.iter().filter(|task| task.after.is_empty());
        let initial_sizes = initial_steps.map(|task| match &task.count {
            Count::Single | Count::LengthOf { .. } | Count::PerNode => 1,
            Count::Fixed(count) => u64::from(*count),
            Count::Each(values) => values.len() as u64,
            Count::Param(name) => sizes.get(name).map_or(0, |size| u64::from(*size)),
        });
        let queued = cx.state.queued_in_subtree(owner);
        let more = initial_sizes.sum::<u64>();
        if queued + more > limit {
            let what = format!("tenant `{name}` has {queued} queued tasks, and the run would add {more}");
            return Err(Rejection::Full { what, limit });
        }
    }
    Ok(())
}

/// Postpones work that creates runs, and returns true, if its tenant has no room for them. The work leaves the
/// queue meanwhile, so that it does not hold up the items behind it.
pub(crate) fn postpone_if_full(
    cx: &mut Change<'_>,
    tenant: TenantHandle,
    job: Option<JobHandle>,
    work: PostponedWork,
) -> bool {
    let spec = job.map(|job| cx.state.spec(cx.state.job(job).spec).as_ref());
    let is_full = check_room_for_run(cx.state, tenant, spec).is_err();
    if is_full {
        cx.postpone(work);
    }
    is_full
}

/// Checks that a tenant may create or retry a run, which has `spec` if that is known.
pub(super) fn check_room_for_run(
    state: &State,
    tenant: TenantHandle,
    spec: Option<&JobSpec>,
) -> Result<(), Rejection> {
    store::check_share(state, tenant, SharedResource::Memory, 1)?;

    let names = match spec {
        Some(spec) if spec.has_run_services() => names_of_run(spec),
        _ => 0,
    };
    store::check_share(state, tenant, SharedResource::Names, names)?;
    check_finished_runs(state, tenant)
}

/// Checks that a job's tenant may create or retry a run of its current version.
pub(crate) fn check_room_for_run_of(state: &State, job: JobHandle) -> Result<(), Rejection> {
    check_room_for_run(state, state.job(job).tenant, Some(state.spec(state.job(job).spec)))
}

/// Checks that a tenant's finished runs leave room for another run.
pub(crate) fn check_finished_runs(state: &State, tenant: TenantHandle) -> Result<(), Rejection> {
    // Finished runs cannot be evicted during their first minute, so a fast tenant could outrun the eviction.
    let top = state.index.quotas.top(tenant);
    let held = state.index.ledger.finished.held(tenant);
    let total = state.index.ledger.finished.held(top);
    let limit = state.retention().bytes.saturating_add(state.state_memory() / FINISHED_SLACK_DIVISOR);

    let has_room = if tenant == top {
        total <= limit
    } else {
        // All tenants under one top-level tenant share the limit. A descendant may hold a multiple of what is
        // still unused, so a heavy user is stopped before the others are. A sibling's runs in progress can
        // use up the rest as they finish, so every tenant is also allowed a small amount regardless of the
        // total.
        let reserved = limit / (2 * state.index.tenants().len() as u64);
        let unused = limit.saturating_sub(total);
        held <= reserved.max(unused.saturating_mul(store::CHILD_FACTOR))
    };
    if has_room {
        return Ok(());
    }

    let what = format!(
        "cannot start a run until older ones are compacted, within a minute: finished runs of tenant `{}` use \
             {held} bytes",
        state.tenant(tenant).name
    );
    Err(Rejection::Full { what, limit })
}

/// Adjusts the memory that an unfinished run and its tenant are charged, after a record has changed its size.
pub(super) fn recharge_records(cx: &mut Change<'_>, run: RunHandle, removed_bytes: u64, added_bytes: u64) {
    let tenant = cx.state.job(cx.state.run(run).job).tenant;
    cx.state.index.charge(tenant, added_bytes);
    cx.state.index.refund(tenant, removed_bytes);

    tables::runs::update(cx.state, run, |run| {
        run.output_memory = run.output_memory + added_bytes - removed_bytes
    });
}

/// A tenant's references to a spec. The spec counts toward the tenant's memory while it has active users. After that
/// it counts with the finished runs, whose eviction frees it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct SpecUsers {
    /// Jobs that are not deleted, and unfinished runs.
    active: u64,
    finished: u64,
}

impl Index {
    pub(crate) fn has_class(&self, tenant: TenantHandle, class: ClassHandle) -> bool {
        self.active_classes().contains_key(&(tenant, class))
    }

    /// Returns the index of job templates or that of their instances, or `None` if the job is neither.
    fn jobs_with_tenancy_of(
        &mut self,
        tables: &Tables,
        job: &Job,
    ) -> Option<&mut OrdSet<(TenantHandle, String)>> {
        match tables.specs().get(job.spec)?.spec.tenancy {
            Tenancy::Own => None,
            Tenancy::Template(_) => Some(&mut self.runs.templates),
            Tenancy::Instance { .. } => Some(&mut self.runs.instances),
        }
    }

    /// Adds to a tenant's use of [`SharedResource::Memory`].
    pub(in crate::runs) fn charge(&mut self, tenant: TenantHandle, bytes: u64) {
        self.ledger.memory.add(&self.quotas, Some(tenant), bytes);
    }

    /// Reverses [`Index::charge`].
    pub(in crate::runs) fn refund(&mut self, tenant: TenantHandle, bytes: u64) {
        self.ledger.memory.sub(&self.quotas, Some(tenant), bytes);
    }

    /// Adds to a tenant's use of [`SharedResource::Names`].
    pub(in crate::runs) fn charge_names(&mut self, tenant: TenantHandle, names: u64) {
        self.ledger.service_names.add(&self.quotas, Some(tenant), names);
    }

    /// Reverses [`Index::charge_names`].
    pub(in crate::runs) fn refund_names(&mut self, tenant: TenantHandle, names: u64) {
        self.ledger.service_names.sub(&self.quotas, Some(tenant), names);
    }

    /// Charges and indexes the spec of a job that is not deleted.
    pub(in crate::runs) fn charge_job(&mut self, tables: &Tables, handle: JobHandle) {
        let job = job(tables, handle);
        if let Some(jobs) = self.jobs_with_tenancy_of(tables, job) {
            jobs.insert((job.tenant, job.name.clone()));
        }
        self.runs.calendar_users.extend(calendar_user(tables, handle));
        self.count_spec(tables, job.tenant, job.spec, |users| users.active += 1);
    }

    /// Reverses [`Index::charge_job`]. Call this before the job's spec changes.
    pub(in crate::runs) fn refund_job(&mut self, tables: &Tables, handle: JobHandle) {
        let job = job(tables, handle);
        if let Some(jobs) = self.jobs_with_tenancy_of(tables, job) {
            jobs.remove(&(job.tenant, job.name.clone()));
        }
        if let Some(user) = calendar_user(tables, handle) {
            self.runs.calendar_users.remove(&user);
        }
        self.count_spec(tables, job.tenant, job.spec, |users| users.active -= 1);
    }

    /// Charges the stable spec of a job, if it is a service and has one.
    pub(crate) fn charge_stable_spec(&mut self, tables: &Tables, handle: JobHandle) {
        let Some(service) = tables.services().get(&handle) else { return };
        let tenant = job(tables, handle).tenant;
        if let Some(stable) = service.stable {
            self.count_spec(tables, tenant, stable.spec, |users| users.active += 1);
        }
    }

    /// Reverses [`Index::charge_stable_spec`]. Call this before the stable spec changes.
    pub(crate) fn refund_stable_spec(&mut self, tables: &Tables, handle: JobHandle) {
        let Some(service) = tables.services().get(&handle) else { return };
        let tenant = job(tables, handle).tenant;
        if let Some(stable) = service.stable {
            self.count_spec(tables, tenant, stable.spec, |users| users.active -= 1);
        }
    }

    /// Charges a run and its spec, to the tenant's memory or, if the run has finished, to its finished runs.
    pub(in crate::runs) fn charge_run(&mut self, tables: &Tables, handle: RunHandle) {
        let run = run(tables, handle);
        let tenant = job(tables, run.job).tenant;
        let details = Details::of(tables, run);

        if let Some(end) = RunEnd::of(run) {
            let key = (end.failed, end.at, handle);
            self.ledger.finished.insert(&self.quotas, Some(tenant), key, details.bytes);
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
    pub(in crate::runs) fn refund_run(&mut self, tables: &Tables, handle: RunHandle) {
        let run = run(tables, handle);
        let tenant = job(tables, run.job).tenant;

        if let Some(end) = RunEnd::of(run) {
            self.ledger.finished.remove(&self.quotas, Some(tenant), &(end.failed, end.at, handle));
            self.count_spec(tables, tenant, run.spec, |users| users.finished -= 1);
        } else {
            self.refund(tenant, Details::of(tables, run).while_unfinished(run));
            if let Some(names) = run_names(tables, run) {
                self.refund_names(tenant, names);
            }
            self.count_spec(tables, tenant, run.spec, |users| users.active -= 1);
        }
    }

    /// Changes a tenant's references to a spec, and moves the spec's charge as [`SpecUsers`] describes.
    fn count_spec(
        &mut self,
        tables: &Tables,
        tenant: TenantHandle,
        spec: SpecHandle,
        change: impl FnOnce(&mut SpecUsers),
    ) {
        let users = self.runs.spec_users.entry((tenant, spec)).or_default();
        let before = *users;
        change(users);
        let after = *users;
        if after == SpecUsers::default() {
            self.runs.spec_users.remove(&(tenant, spec));
        }

        let record = tables.specs().get(spec).expect("a referenced spec exists");
        let retained =
            |users: SpecUsers| if users.active == 0 && users.finished > 0 { record.memory } else { 0 };
        if retained(before) != retained(after) {
            self.ledger.finished.reweigh(&self.quotas, Some(tenant), retained(before), retained(after));
        }

        let classes = || record.classes.iter().copied().collect::<BTreeSet<_>>();
        if before.active == 0 && after.active > 0 {
            self.charge(tenant, record.memory);
            for class in classes() {
                self.activate_class(tenant, class);
            }
        } else if before.active > 0 && after.active == 0 {
            self.refund(tenant, record.memory);
            for class in classes() {
                self.deactivate_class(tenant, class);
            }
        }
    }

    fn activate_class(&mut self, tenant: TenantHandle, class: ClassHandle) {
        if table::retain(&mut self.runs.active_classes, (tenant, class)) {
            self.ledger.classes.add(&self.quotas, Some(tenant), 1);
        }
    }

    fn deactivate_class(&mut self, tenant: TenantHandle, class: ClassHandle) {
        if table::release(&mut self.runs.active_classes, (tenant, class)) {
            self.ledger.classes.sub(&self.quotas, Some(tenant), 1);
        }
    }
}

/// Returns the number of names that a run has, or `None` if it has no services.
fn run_names(tables: &Tables, run: &Run) -> Option<u64> {
    let record = tables.specs().get(run.spec).filter(|record| record.services.is_some())?;
    Some(names_of_run(&record.spec))
}

fn calendar_user(tables: &Tables, handle: JobHandle) -> Option<(TenantHandle, String, JobHandle)> {
    let job = job(tables, handle);
    let spec = &tables.specs().get(job.spec)?.spec;
    let calendar = spec.calendar()?;
    Some((job.tenant, calendar.to_owned(), handle))
}

fn job(tables: &Tables, handle: JobHandle) -> &Job {
    tables.jobs().get(handle).expect("a referenced job exists")
}

fn run(tables: &Tables, handle: RunHandle) -> &Run {
    tables.runs().get(handle).expect("a referenced run exists")
}
