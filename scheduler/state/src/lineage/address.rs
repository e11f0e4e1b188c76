//! Resolves URIs to canonical addresses, to detect when different jobs refer to the same data.
//!
//! Jobs declare the URIs that they read and write. Two jobs can name the same data differently, through
//! different connections or mount paths. An address removes that difference, and keeps the time placeholders.
//! If the tenant `shop` mounts its volume `data` at `/mnt`, then `/mnt/%Y-%m-%d` has the address
//! `volume://shop/data/%Y-%m-%d`. Two addresses overlap if they are equal, or if one is a directory with a
//! time placeholder that contains the other.
//!
//! A dataset is the output of one job, divided into time windows. A revision of a dataset is the job's
//! declaration in resolved form, with each input linked to its producers: the datasets that write to an
//! overlapping address.

use std::collections::BTreeSet;

use berth_types::id::{DatasetHandle, TenantHandle};
use berth_types::job_spec::address::{directory, overlaps};
use berth_types::job_spec::{CONNECTION_PREFIX, Values};
use berth_types::job_spec::{Input, JobSpec, Uri};
use berth_types::model::{DatasetInput, DatasetOutput, DatasetRevision};
use berth_types::time::window::format;

use super::links::Addresses;
use crate::State;

/// Maximum number of input windows that one time window may read. Also limits how many windows of one
/// downstream job may read the same window. The limit is needed because applying a single log entry may visit
/// all of them.
pub(super) const EDGES_OF_WINDOW_MAX: u64 = 3_000;
/// Parsing and canonicalizing a URI costs about as much as reading this many records.
const READS_PER_URI: usize = 16;

/// Returns a tenant's datasets whose address overlaps `address`.
pub(super) fn datasets_at(
    datasets: &Addresses,
    tenant: TenantHandle,
    address: &str,
) -> BTreeSet<DatasetHandle> {
    let near = datasets_near(datasets, tenant, address);
    near.filter(|(other, _)| overlaps(address, other)).map(|(_, dataset)| dataset).collect()
}

/// Returns the addresses and datasets that [`datasets_at`] has to compare.
pub(super) fn datasets_near<'a>(
    datasets: &'a Addresses,
    tenant: TenantHandle,
    address: &'a str,
) -> impl Iterator<Item = (&'a str, DatasetHandle)> {
    // Every overlapping address begins with the shortest directory of `address` that has a time placeholder,
    // such as `s3://logs/%Y` for `s3://logs/%Y/%m/%d`. The index is sorted, so one range holds them all.
    let mut dirs = address.match_indices('/').map(|(at, _)| &address[..at]);
    let top = dirs.find(|dir| format::size(dir).is_some()).unwrap_or(address);

    let from = datasets.range((tenant, top.to_owned(), DatasetHandle(0))..);
    from.take_while(move |(owner, other, _)| *owner == tenant && other.starts_with(top))
        .map(|(_, other, dataset)| (other.as_str(), *dataset))
}

/// Builds a dataset revision from a job's spec, linking each input to the datasets that currently produce
/// it. An input is left unlinked if linking it would give a time window too many dependencies. The first
/// input left unlinked for this reason is returned with the revision.
pub(super) fn resolve_revision(
    state: &State,
    tenant: TenantHandle,
    job: &str,
    spec: &JobSpec,
    variables: &Values,
) -> (DatasetRevision, Option<Uri>) {
    let owner = &state.tenant(tenant).name;

    // A run fails if its variables do not fit, so such a URI needs no link.
    let resolve = |uri: &Uri| uri.with_variables(variables).unwrap_or_else(|| uri.clone());
    let mut edges = 0;
    let mut omitted = None;

    let inputs = spec.data.iter().flat_map(|data| data.inputs.iter().map(|input| (data.size, input)));
    let reads = inputs.map(|(size, input)| {
        let uri = resolve(&input.uri);
        let address = address(state, tenant, job, spec, &uri);
        let from = source_tenant(state, tenant, input).into_iter();
        let producers =
            from.flat_map(|from| producers_in(state, from, tenant, &address)).filter(|producer| {
                let producer = state.dataset(*producer);
                (producer.tenant, producer.name.as_str()) != (tenant, job)
            });
        let mut producers: Vec<DatasetHandle> = producers.collect();

        // Count the edges of a window in whichever direction has more. A daily job that reads an hourly
        // dataset with a lookback of 6 days has 24 * 7 = 168 inputs per window, and each hour has 1 + 6 = 7
        // readers.
        let lookback = u64::from(input.lookback);
        for producer in &producers {
            let producer_size = state.dataset(*producer).size;
            let inputs_per_window = size.parts(producer_size) * (lookback + 1);
            let readers_per_input = producer_size.parts(size) + lookback;
            edges += inputs_per_window.max(readers_per_input);
        }
        if edges > EDGES_OF_WINDOW_MAX && !producers.is_empty() {
            producers.clear();
            omitted.get_or_insert_with(|| input.uri.clone());
        }

        DatasetInput {
            uri: uri.format(owner, job),
            address,
            producers,
            lookback: input.lookback,
            optional: input.optional,
        }
    });
    let reads = reads.collect();

    let writes = spec.data.iter().flat_map(|data| &data.outputs).map(|output| {
        let uri = resolve(&output.uri);
        DatasetOutput {
            uri: uri.format(owner, job),
            address: address(state, tenant, job, spec, &uri),
            readers: output.readers.clone(),
            shared: output.shared,
        }
    });
    (DatasetRevision { reads, writes: writes.collect() }, omitted)
}

/// Returns the number of reads that it took to resolve `spec` to `revision`.
pub(super) fn resolve_cost(
    state: &State,
    tenant: TenantHandle,
    spec: &JobSpec,
    revision: &DatasetRevision,
) -> usize {
    let inputs = spec.data.iter().flat_map(|data| &data.inputs).zip(&revision.reads);
    let compared = inputs.filter_map(|(input, read)| {
        let from = source_tenant(state, tenant, input)?;
        Some(datasets_near(&state.index.links().writers, from, &read.address).count())
    });

    let uris = revision.reads.len() + revision.writes.len();
    compared.sum::<usize>() + uris * (READS_PER_URI + spec.tasks.len())
}

/// Returns the tenant whose jobs produce an input of `tenant`, or `None` if it does not exist.
fn source_tenant(state: &State, tenant: TenantHandle, input: &Input) -> Option<TenantHandle> {
    if input.from.is_empty() { Some(tenant) } else { state.tenant_named(&input.from) }
}

impl State {
    /// Returns the datasets of all tenants that write to an address and that `tenant` is allowed to depend on.
    pub fn producers_at(&self, tenant: TenantHandle, address: &str) -> impl Iterator<Item = DatasetHandle> {
        let first_from = |owner| {
            let first = (TenantHandle(owner), String::new(), DatasetHandle(0));
            self.index.links().writers.get_next(&first).map(|(owner, ..)| *owner)
        };
        let owners = std::iter::successors(first_from(0), move |owner| first_from(owner.0 + 1));
        owners.flat_map(move |owner| producers_in(self, owner, tenant, address))
    }
}

/// Like [`State::producers_at`], for the datasets of `owner`.
pub(super) fn producers_in(
    state: &State,
    owner: TenantHandle,
    tenant: TenantHandle,
    address: &str,
) -> impl Iterator<Item = DatasetHandle> {
    let allows = move |write: &DatasetOutput| {
        overlaps(&write.address, address) && write.readers.contains(&state.tenant(tenant).name)
    };
    let writers = datasets_at(&state.index.links().writers, owner, address).into_iter();
    writers
        .filter(move |dataset| owner == tenant || state.current_revision(*dataset).writes.iter().any(allows))
}

/// Canonicalizes a URI by replacing a connection name with its store, and a volume mount path with the
/// volume.
fn address(state: &State, tenant: TenantHandle, job: &str, spec: &JobSpec, uri: &Uri) -> String {
    let owner = &state.tenant(tenant).name;
    let format = uri.format(owner, job);
    let path = directory(&format);

    if let Some(connection) = uri.connection() {
        let found = state.secret_for(tenant, &format!("{CONNECTION_PREFIX}{connection}"));
        let holder = found.map_or(tenant, |(holder, _)| holder);
        let store = state.tables.stores().get(&(holder, connection.to_owned()));
        let store = match store {
            // An address is a time format, in which `%` must be escaped.
            Some(store) => store.replace('%', "%%"),
            None => format!("{connection}@{owner}"),
        };
        return path.replacen(&format!("://{connection}"), &format!("://{store}"), 1);
    }

    for volume in spec.tasks.iter().flat_map(|task| &task.volumes) {
        let Some(rest) = path.strip_prefix(volume.path.trim_end_matches('/')) else { continue };
        if rest.is_empty() || rest.starts_with('/') {
            return format!("volume://{owner}/{}{rest}", volume.name);
        }
    }
    path.to_owned()
}
