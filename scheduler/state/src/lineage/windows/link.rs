//! Assigns a dataset to each job that declares data, and relinks producers and consumers whenever either
//! changes.
//!
//! A dataset is the output of one job, divided into time windows. It is identified by the job's tenant and
//! name, the window size and the time zone, and it outlives the job. Linking a dataset resolves each of its
//! inputs to the datasets that write to that location. The result is stored as an immutable, numbered
//! revision. When a job's outputs change, the datasets that read the old or the new locations are linked
//! again too.
//!
//! A change that adds links is validated as a whole, so it cannot continue in a later log entry. It is rejected if
//! linking the tenant's own datasets takes too long. Other tenants' readers never cause a rejection.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::State;
use berth_types::command::ResolvedData;
use berth_types::command::reply::Rejection;
use berth_types::id::SpecHandle;
use berth_types::id::{DatasetHandle, JobHandle, RunHandle, TenantHandle};
use berth_types::job_spec::Data;
use berth_types::job_spec::Uri;
use berth_types::job_spec::Values;
use berth_types::job_spec::address::overlaps;
use berth_types::model::{Cost, Dataset, DatasetRevision, TargetWindow, WorkItem};
use berth_types::time::Timestamp;
use berth_types::time::window::format::to_template;

use super::{mark_if_moved, recheck_dataset};
use crate::lineage::address::{
    EDGES_OF_WINDOW_MAX, datasets_at, datasets_near, producers_in, resolve_cost, resolve_revision,
};
use crate::lineage::{datasets_named, datasets_of, tables};
use crate::runs::ALL_DATES;
use crate::store::{Change, SharedResource, store_memory};
use crate::{runs, store};

/// Maximum number of datasets per tenant. Datasets are never deleted.
const DATASETS_MAX: usize = 10_000;
/// Maximum number of dataset revisions per tenant. Revisions are never deleted, and a change to one dataset
/// can add a revision to every dataset that reads it.
const REVISIONS_PER_TENANT_MAX: u64 = 50_000;
/// Maximum number of jobs in a tenant that can share an output.
const WRITERS_MAX: usize = 32;

/// Updates the links between a job and the datasets it reads and writes, after its spec has changed. If
/// the spec declares data, this can fail after modifying the state, so the caller must roll back.
pub(crate) fn declare_data(
    cx: &mut Change<'_>,
    job: JobHandle,
    facts: ResolvedData,
) -> Result<(), Rejection> {
    let tenant = cx.state.job(job).tenant;
    let spec = Arc::clone(cx.state.spec(cx.state.job(job).spec));
    let Some(data) = &spec.data else {
        unlink_job(cx, job);
        return Ok(());
    };

    if !facts.offsets.is_empty() {
        tables::zones::insert(cx.state, data.timezone.clone(), Arc::new(facts.offsets));
    }
    // A job template never runs. Its copies in the child tenants get datasets of their own, and need only the
    // time zone offsets that were stored above.
    if spec.is_template() {
        return Ok(());
    }

    let dataset = match find_dataset(cx, job, data) {
        Some(dataset) => dataset,
        None => add_dataset(cx, job, data)?,
    };
    if cx.state.dataset_of(job) != Some(dataset) {
        unlink_job(cx, job);
        let since = store::unique_timestamp(cx);
        tables::datasets::update(cx.state, &dataset, |dataset| dataset.since = since);
    }

    for (connection, store) in facts.stores {
        set_store(cx, tenant, connection, store)?;
    }

    tables::datasets::update(cx.state, &dataset, |dataset| dataset.job = Some(job));
    link_and_check(cx, tenant, &[dataset])?;
    recheck_dataset(cx, dataset);
    Ok(())
}

/// Detaches a job from its dataset. The dataset's windows are retained, and downstream jobs treat its
/// outputs as external inputs from now on.
pub(crate) fn unlink_job(cx: &mut Change<'_>, job: JobHandle) {
    let Some(dataset) = cx.state.dataset_of(job) else { return };
    let revision = Arc::clone(cx.state.current_revision(dataset));
    cx.state.index.lineage.links.remove(cx.state.job(job).tenant, dataset, &revision);
    tables::datasets::update(cx.state, &dataset, |dataset| dataset.job = None);

    for reader in datasets_reading(cx, dataset) {
        link_eventually(cx, reader);
    }
    recheck_dataset(cx, dataset);
}

/// Records which store a connection points to. This can fail after modifying the state, so the caller
/// must roll back.
pub(crate) fn set_store(
    cx: &mut Change<'_>,
    tenant: TenantHandle,
    connection: String,
    store: String,
) -> Result<(), Rejection> {
    if cx.state.tables.stores().get(&(tenant, connection.clone())) == Some(&store) {
        return Ok(());
    }

    store::check_share(cx.state, tenant, SharedResource::Memory, store_memory(&store))?;
    tables::stores::insert(cx.state, (tenant, connection.clone()), store);

    let datasets = datasets_with_uri(cx.state, tenant, |uri| uri.connection() == Some(&connection));
    link_and_check(cx, tenant, &datasets)
}

/// Relinks the datasets whose URIs use a variable that the tenant has set. This can fail after modifying the state, so the
/// caller must roll back.
pub(crate) fn relink_variable(
    cx: &mut Change<'_>,
    tenant: TenantHandle,
    name: &str,
) -> Result<(), Rejection> {
    let datasets =
        datasets_with_uri(cx.state, tenant, |uri| uri.0.tenant_variables().any(|used| used == name));
    if datasets.is_empty() { Ok(()) } else { link_and_check(cx, tenant, &datasets) }
}

/// Relinks the datasets whose addresses can depend on what a tenant inherits. A child must not keep its ancestor from
/// changing that, so nothing is rejected.
pub(crate) fn relink_inherited(cx: &mut Change<'_>, tenant: TenantHandle) {
    let may_inherit = |uri: &Uri| uri.connection().is_some() || uri.0.tenant_variables().next().is_some();
    cx.spend_on_reads(datasets_of(cx.state, tenant).count());

    let mut readers = BTreeSet::new();
    for dataset in datasets_with_uri(cx.state, tenant, may_inherit) {
        readers.extend(datasets_reading(cx, dataset));
        link_eventually(cx, dataset);
        readers.extend(datasets_reading(cx, dataset));
    }
    readers.into_iter().for_each(|reader| link_eventually(cx, reader));
}

fn datasets_with_uri(
    state: &State,
    tenant: TenantHandle,
    matches: impl Fn(&Uri) -> bool,
) -> Vec<DatasetHandle> {
    let has_uri = |dataset: &DatasetHandle| {
        let spec = state.dataset(*dataset).job.map(|job| state.spec(state.job(job).spec));
        spec.and_then(|spec| spec.data.as_ref()).is_some_and(|data| data.uris().any(&matches))
    };
    datasets_of(state, tenant).filter(has_uri).collect()
}

/// Relinks some of a tenant's datasets and their readers, and validates the result.
fn link_and_check(
    cx: &mut Change<'_>,
    tenant: TenantHandle,
    datasets: &[DatasetHandle],
) -> Result<(), Rejection> {
    // Relinking can change a dataset's outputs, so collect its readers both before and after.
    let mut readers = BTreeSet::new();
    for &dataset in datasets {
        readers.extend(datasets_reading(cx, dataset));
        link(cx, dataset);
        readers.extend(datasets_reading(cx, dataset));
        check_link_cost(cx)?;
    }

    let (own, foreign): (Vec<_>, Vec<_>) =
        readers.into_iter().partition(|reader| cx.state.dataset(*reader).tenant == tenant);
    for &reader in &own {
        link(cx, reader);
        check_link_cost(cx)?;
    }

    // Other tenants' readers get a separate budget. Otherwise their cost would count in `check_link_cost`,
    // and one tenant could keep another from changing its jobs.
    cx.with_separate_budget(cx.state.limits.transitions, |cx| {
        for reader in foreign {
            link_eventually(cx, reader);
        }
    });

    for &dataset in datasets {
        check_writes(cx, dataset).map_err(Rejection::Invalid)?;
        check_cycles(cx, dataset).map_err(Rejection::Invalid)?;
        check_link_cost(cx)?;
    }

    // A downstream dataset in another tenant is not checked. It just loses its link.
    for &reader in own.iter().chain(datasets) {
        check_edges(cx, reader).map_err(Rejection::Invalid)?;
    }
    check_revision_limit(cx, tenant)
}

fn check_link_cost(cx: &Change<'_>) -> Result<(), Rejection> {
    if cx.budget.transitions_spent() <= cx.state.limits.link_transitions {
        return Ok(());
    }
    Err(Rejection::Invalid(
        "cannot update the lineage graph: the change affects too many inputs and outputs; use more specific \
             URIs, or delete jobs that are no longer needed"
            .into(),
    ))
}

/// Bounds a tenant's revisions. They are numbered consecutively, so each dataset's highest number is its
/// count.
fn check_revision_limit(cx: &Change<'_>, tenant: TenantHandle) -> Result<(), Rejection> {
    let newest =
        |dataset| cx.state.tables.dataset_revisions().range((dataset, 0)..=(dataset, u16::MAX)).next_back();
    let all: u64 = datasets_of(cx.state, tenant).filter_map(newest).map(|(key, _)| u64::from(key.1)).sum();
    let what = "dataset revisions per tenant".into();
    if all > REVISIONS_PER_TENANT_MAX {
        Err(Rejection::Full { what, limit: REVISIONS_PER_TENANT_MAX })
    } else {
        Ok(())
    }
}

pub(super) fn find_dataset(cx: &Change<'_>, job: JobHandle, data: &Data) -> Option<DatasetHandle> {
    let job = cx.state.job(job);
    datasets_named(cx.state, job.tenant, &job.name).find(|dataset| {
        let dataset = cx.state.dataset(*dataset);
        dataset.size == data.size && dataset.timezone == data.timezone
    })
}

/// Returns the number of the dataset revision that `spec` currently resolves to, adding a revision if
/// needed. `variables` are those of its URIs.
pub(super) fn intern_revision(
    cx: &mut Change<'_>,
    handle: DatasetHandle,
    spec: SpecHandle,
    variables: &Values,
) -> u16 {
    let dataset = cx.state.dataset(handle);

    let spec = cx.state.spec(spec);
    let (revision, _) = resolve_revision(cx.state, dataset.tenant, &dataset.name, spec, variables);
    cx.spend_on_reads(resolve_cost(cx.state, dataset.tenant, spec, &revision));

    let known = || cx.state.tables.dataset_revisions().range((handle, 0)..=(handle, u16::MAX));
    if let Some(((_, number), _)) = known().rfind(|(_, known)| ***known == revision) {
        return *number;
    }

    // The revision number should never overflow, because `check_writes` rejects further changes to the
    // dataset's job well before that point.
    let Ok(number) = u16::try_from(known().count()) else { return cx.state.dataset(handle).revision };
    tables::dataset_revisions::insert(cx.state, (handle, number), Arc::new(revision));
    number
}

fn add_dataset(cx: &mut Change<'_>, job: JobHandle, data: &Data) -> Result<DatasetHandle, Rejection> {
    let tenant = cx.state.job(job).tenant;
    let name = cx.state.job(job).name.clone();

    let full = || Rejection::Full {
        what: "datasets per tenant, including those of deleted jobs".into(),
        limit: DATASETS_MAX as u64,
    };
    if datasets_of(cx.state, tenant).count() >= DATASETS_MAX {
        return Err(full());
    }
    let number = u32::try_from(cx.state.tables.datasets().len()).map_err(|_| full())?;
    let handle = DatasetHandle(number);

    let size = data.size;
    let timezone = data.timezone.clone();
    let cost = Cost::default();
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
        since: cx.now,
        queued: 0,
    };

    let revision = DatasetRevision { reads: Vec::new(), writes: Vec::new() };
    tables::datasets::insert(cx.state, handle, dataset);
    tables::dataset_revisions::insert(cx.state, (handle, 0), Arc::new(revision));
    Ok(handle)
}

/// Returns the datasets that read a dataset's outputs, in its own tenant and in those that it allows.
fn datasets_reading(cx: &mut Change<'_>, dataset: DatasetHandle) -> BTreeSet<DatasetHandle> {
    let state = &*cx.state;
    let owner = state.dataset(dataset).tenant;
    let readers = &state.index.links().readers;
    let mut found = BTreeSet::new();
    let mut compared = 0;

    for write in &state.current_revision(dataset).writes {
        compared += datasets_near(readers, owner, &write.address).count();
        let allowed = write.readers.iter().filter_map(|name| state.tenant_named(name));
        found.extend(allowed.chain([owner]).flat_map(|tenant| datasets_at(readers, tenant, &write.address)));
    }

    cx.spend_on_reads(compared);
    found
}

/// Links a dataset now if the budget allows it, and otherwise in a later log entry.
fn link_eventually(cx: &mut Change<'_>, dataset: DatasetHandle) {
    if cx.has_budget() { link(cx, dataset) } else { cx.enqueue_work(WorkItem::Link(dataset)) }
}

/// Updates the lineage links of a dataset, and of its runs that have not started yet.
pub(crate) fn link(cx: &mut Change<'_>, dataset: DatasetHandle) {
    let Dataset { job: Some(job), revision: before, tenant, .. } = *cx.state.dataset(dataset) else {
        return;
    };

    let latest = cx.state.job(job).spec;
    let current = cx.state.uri_variables(tenant, latest, None);
    let number = intern_revision(cx, dataset, latest, &current);
    let [old, new] = [before, number].map(|number| Arc::clone(cx.state.revision(dataset, number)));
    cx.state.index.lineage.links.remove(tenant, dataset, &old);
    cx.state.index.lineage.links.insert(tenant, dataset, &new);
    if number == before {
        return;
    }

    tables::datasets::update(cx.state, &dataset, |dataset| dataset.revision = number);
    mark_if_moved(cx, dataset);

    // A waiting run may have an older version of the spec, which resolves to a revision of its own.
    // `revisions` caches the result for each spec and set of variables.
    let runs: Vec<RunHandle> = cx.state.index.waiting_runs_of(job, ALL_DATES).collect();
    cx.spend_saturating(runs.len());
    let mut revisions = BTreeMap::from([((latest, current), number)]);
    for handle in runs {
        let run = cx.state.run(handle);
        if let Some(&TargetWindow { window, started: None, .. }) = run.target.as_deref()
            && window.dataset == dataset
        {
            let key = (run.spec, cx.state.uri_variables(tenant, run.spec, Some(handle)));
            let revision = *revisions
                .entry(key)
                .or_insert_with_key(|(spec, variables)| intern_revision(cx, dataset, *spec, variables));
            runs::set_target(cx, handle, TargetWindow { window, revision, started: None });
        }
    }

    recheck_dataset(cx, dataset);
}

/// Rejects an output that another job of the tenant also writes, unless both declare it as `shared`. Also
/// bounds the writers of each output and the revisions of the dataset.
fn check_writes(cx: &Change<'_>, handle: DatasetHandle) -> Result<(), String> {
    const REVISIONS_MAX: u16 = 1_000;
    let state = &*cx.state;
    let dataset = state.dataset(handle);
    let revision = state.current_revision(handle);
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
        let writers = || producers_in(state, dataset.tenant, dataset.tenant, &write.address);
        if let Some(other_writer) = writers().find(conflicts) {
            let other_writer = &state.dataset(other_writer).name;
            let uri = to_template(&write.uri);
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

/// Rejects a dataset that is derived from itself, and names the input that closes the cycle.
fn check_cycles(cx: &mut Change<'_>, handle: DatasetHandle) -> Result<(), String> {
    let state = &*cx.state;
    let revision = state.current_revision(handle);
    let upstream = state.with_upstream(revision.producers().collect::<Vec<_>>().into_iter());
    let has_cycle = upstream.contains(&handle);

    for read in &revision.reads {
        // A dataset is never linked to itself, so the search above misses a job that reads its earlier
        // windows.
        let is_own =
            read.lookback > 0 && revision.writes.iter().any(|write| overlaps(&write.address, &read.address));
        if is_own || (has_cycle && state.with_upstream(read.producers.iter().copied()).contains(&handle)) {
            return Err(format!(
                "dependency cycle: input `{}` is derived from an output of `{}` itself",
                to_template(&read.uri),
                state.dataset(handle).name
            ));
        }
    }

    let edges = upstream.iter().map(|dataset| 1 + state.current_revision(*dataset).producers().count());
    cx.spend_on_reads(edges.sum());
    Ok(())
}

/// Rejects a dataset if one of its inputs had to be left unlinked, because a window would have too many
/// edges.
fn check_edges(cx: &Change<'_>, handle: DatasetHandle) -> Result<(), String> {
    let state = &*cx.state;
    let reader = cx.state.dataset(handle);
    let Some(spec) = reader.job.map(|job| state.job(job).spec) else { return Ok(()) };
    let variables = state.uri_variables(reader.tenant, spec, None);
    if let Some(error) = state.spec(spec).data.as_ref().and_then(|data| data.variables_error(&variables)) {
        return Err(format!("job `{}`: {error}", reader.name));
    }

    match resolve_revision(state, reader.tenant, &reader.name, state.spec(spec), &variables).1 {
        Some(uri) => Err(format!(
            "`{uri}` links one time window of `{}` to more than {EDGES_OF_WINDOW_MAX} other windows; add \
                 a job with an intermediate window size",
            reader.name
        )),
        None => Ok(()),
    }
}

/// Forgets where a deleted connection led. Datasets keep the address, so that their links stay as they are.
pub(crate) fn forget_store(cx: &mut Change<'_>, tenant: TenantHandle, connection: &str) {
    if datasets_of(cx.state, tenant).next().is_none() {
        tables::stores::remove(cx.state, &(tenant, connection.to_owned()));
    }
}
