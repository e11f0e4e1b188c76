//! Resolves the subject of a lineage query (a job, a run or a URI) to windows.
//!
//! A job's output (its dataset) is divided into time windows, and a materialization is the record that a run
//! has written one. `berth lineage` shows the graph around some windows, and this module finds the vertices
//! to start from. Only the `datasets` that the caller passes are searched.

use std::collections::BTreeSet;
use std::ops::{Range, RangeInclusive};

use berth_types::command::WindowSelector;
use berth_types::command::reply::Rejection;
use berth_types::id::{DatasetHandle, RunId};
use berth_types::job_spec::ProgramSpec;
use berth_types::job_spec::address::directory;
use berth_types::model::{Materialization, Run, Window};
use berth_types::time::Timestamp;

use super::edges::windows_at;
use super::graph::Vertex;
use super::materializations;
use super::plan::{dataset_named, select_windows};
use crate::State;

/// Maximum number of URIs per run that are compared with the declared inputs and outputs.
const ACCESSED_URIS_MAX: usize = 100;

/// Resolves a selection of a job's time windows to graph vertices. An empty selection means the job's latest
/// materialized window.
///
/// # Errors
/// Fails if the job does not exist or the selection is invalid.
pub fn of_job(state: &State, selection: &WindowSelector, now: Timestamp) -> Result<Vec<Vertex>, Rejection> {
    let windows = if selection.text.is_empty() {
        vec![newest(state, dataset_named(state, &selection.tenant, &selection.job)?)]
    } else {
        select_windows(state, selection, false, now)?
    };
    Ok(windows.into_iter().map(|window| Vertex::latest(state, window)).collect())
}

/// Returns the materializations produced by runs with these IDs. This scans all windows, because an index
/// would double their memory use.
pub fn of_runs(state: &State, datasets: &[DatasetHandle], ids: &RangeInclusive<RunId>) -> Vec<Vertex> {
    // `ACCEPTED` takes the place of the run ID when a user has marked a window as fresh without a run.
    let matches = |made: &Materialization| ids.contains(&made.run) && made.run != Materialization::ACCEPTED;
    let found = datasets
        .iter()
        .flat_map(|dataset| state.materializations_in(*dataset))
        .filter(|(_, made)| matches(made));

    let vertices = found.map(|(window, _)| Vertex {
        window,
        time: materializations(state, window).iter().rposition(matches),
    });
    let mut vertices: Vec<Vertex> = vertices.collect();
    vertices.dedup();
    vertices
}

/// Returns the time windows whose output includes a URI or, if there are none, the windows that read the URI.
pub fn of_uri(state: &State, datasets: &[DatasetHandle], uri: &str) -> Vec<Vertex> {
    let mut windows: BTreeSet<Window> =
        datasets.iter().flat_map(|dataset| writing(state, *dataset, uri)).collect();
    if windows.is_empty() {
        windows.extend(datasets.iter().flat_map(|dataset| reading(state, *dataset, uri)));
    }
    windows.into_iter().map(|window| Vertex::latest(state, window)).collect()
}

/// Describes the URIs that a run's tasks read or wrote but that the job does not declare. Tasks report these
/// URIs in the `read` and `wrote` outputs.
pub fn suggestions(state: &State, datasets: &[DatasetHandle], run: &Run) -> Vec<String> {
    let own = state.dataset_of(run.job);
    let mut found = Vec::new();
    for (task, key, uri) in accessed_uris(state, run).take(ACCESSED_URIS_MAX) {
        let writes = |dataset: &DatasetHandle| writing(state, *dataset, &uri).next().is_some();
        let reads = |dataset: &DatasetHandle| reading(state, *dataset, &uri).next().is_some();
        let is_declared = own.is_some_and(|own| writes(&own) || (key == "read" && reads(&own)));
        if is_declared {
            continue;
        }

        let (field, other, verb) = match key {
            "read" => ("inputs", datasets.iter().copied().find(writes), "writes"),
            _ => ("outputs", datasets.iter().copied().find(reads), "reads"),
        };
        let link =
            other.map(|other| format!(", which {} {verb}", state.dataset_name(other))).unwrap_or_default();
        found.push(format!("task {task} {key} {uri}{link}, but the job does not declare it in `{field}`"));
    }
    found
}

/// Returns the URIs that a run accessed, as `(task name, "read" or "wrote", URI)`.
fn accessed_uris<'a>(state: &'a State, run: &Run) -> impl Iterator<Item = (&'a str, &'static str, String)> {
    run.step_handles().map(|step| state.step(step)).flat_map(move |step| {
        let task = state.task_spec(step);
        let reported = state.outputs_of(step).flat_map(|outputs| {
            ["read", "wrote"]
                .into_iter()
                .flat_map(|key| outputs.values(key).iter().map(move |uri| (key, uri.clone())))
        });

        // A transfer's locations are known from its spec, unless they contain variables.
        let copied = match &task.program {
            ProgramSpec::Transfer(transfer) => vec![("read", &transfer.from), ("wrote", &transfer.to)],
            _ => Vec::new(),
        };
        let copied = copied.into_iter().filter(|(_, location)| location.variables().next().is_none());

        let all = reported.chain(copied.map(|(key, location)| (key, location.to_string())));
        all.filter(|(_, uri)| uri.contains('/')).map(|(key, uri)| (task.name.as_str(), key, uri))
    })
}

/// Returns the windows of a dataset whose outputs include `uri`.
fn writing(state: &State, dataset: DatasetHandle, uri: &str) -> impl Iterator<Item = Window> {
    let writes = state.current_revision(dataset).writes.iter();
    let numbers = writes.filter_map(move |write| {
        let grid = state.grid(dataset);
        let of_time = || Some(grid.covering(&grid.locate(directory(&write.uri), directory(uri))?));
        newest_at(state, dataset, &write.uri, uri).or_else(of_time)
    });
    numbers.flatten().map(move |number| Window { dataset, number })
}

/// Returns the windows of a dataset whose inputs include `uri`.
fn reading(state: &State, dataset: DatasetHandle, uri: &str) -> impl Iterator<Item = Window> {
    let numbers = state.current_revision(dataset).reads.iter().filter_map(move |read| {
        let numbers =
            newest_at(state, dataset, &read.uri, uri).or_else(|| windows_at(state, dataset, read, uri))?;

        // With a lookback of n, the n following windows read the same data.
        Some(numbers.start..numbers.end + read.lookback)
    });
    numbers.flatten().map(move |number| Window { dataset, number })
}

/// Returns the dataset's latest window if `uri` is under a location that is not partitioned by time.
fn newest_at(state: &State, dataset: DatasetHandle, location: &str, uri: &str) -> Option<Range<u32>> {
    let rest = directory(uri).strip_prefix(directory(location))?;
    (rest.is_empty() || rest.starts_with('/')).then(|| newest(state, dataset).numbers())
}

/// Returns a dataset's latest materialized window or, if it has none, the last window that has ended.
fn newest(state: &State, dataset: DatasetHandle) -> Window {
    let made = state.materializations_in(dataset).next_back().map(|(window, _)| window);
    made.unwrap_or(Window { dataset, number: state.grid(dataset).before(state.time()) })
}
