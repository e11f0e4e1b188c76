//! Renders datasets, their time windows and the lineage graph.
//!
//! A *dataset* is a job's declared output, partitioned into numbered *windows* such as hours or days. A run
//! *materializes* one window, which becomes *stale* if an input changes afterwards. In the graph, a vertex is
//! one materialization of a window, and an edge leads from an input to the result built from it. A vertex's
//! depth is its distance from the queried windows, and is negative upstream.

use std::collections::BTreeMap;
use std::ops::Range;

use berth_proto::{time, v1};
use berth_state::State;
use berth_state::lineage::{ALL_WINDOWS, Graph, Vertex};
use berth_types::id::DatasetHandle;
use berth_types::model::{DatasetInput, Materialization};
use berth_types::time::window::{format, ranges};

use crate::api::can_see_tenant;
use crate::auth::Scope;

const RANGES_MAX: usize = 200;
const URIS_MAX: usize = 24;
/// Maximum total size of the URIs in one response. The dataset windows closest to the queried one take
/// priority.
const URI_BYTES_MAX: usize = 1 << 20;

pub(in crate::api) fn can_see_dataset(scope: &Scope, state: &State, dataset: DatasetHandle) -> bool {
    can_see_tenant(scope, state, state.dataset(dataset).tenant)
}

pub(in crate::api) fn dataset(state: &State, handle: DatasetHandle) -> v1::DatasetView {
    let dataset = state.dataset(handle);
    let revision = state.current_revision(handle);
    let materialized = ranges(state.materializations_in(handle).map(|(window, _)| window.number));
    let stale = ranges(state.stale_in(handle, ALL_WINDOWS).map(|window| window.number));

    let count = |ranges: &[Range<u32>]| ranges.iter().map(|range| range.end - range.start).sum();
    let has_zone = !dataset.timezone.is_empty() && !state.is_table(handle);
    let zone = if has_zone { format!(" in {}", dataset.timezone) } else { String::new() };
    let input = |read: &DatasetInput| v1::InputView {
        uri: format::to_template(&read.uri),
        producers: read.producers.iter().map(|producer| state.dataset_name(*producer)).collect(),
    };

    v1::DatasetView {
        tenant: state.tenant(dataset.tenant).name.clone(),
        job: dataset.name.clone(),
        size: format!("{}{zone}", dataset.size.as_str()),
        inputs: revision.reads.iter().map(input).collect(),
        outputs: revision.writes.iter().map(|write| format::to_template(&write.uri)).collect(),
        materialized: count(&materialized),
        stale: count(&stale),
        materialized_ranges: window_ranges(state, handle, &materialized),
        stale_ranges: window_ranges(state, handle, &stale),
    }
}

/// Renders the most recent of the given time window ranges of a dataset.
pub(super) fn window_ranges(
    state: &State,
    dataset: DatasetHandle,
    ranges: &[Range<u32>],
) -> Vec<v1::WindowRange> {
    let most_recent = &ranges[ranges.len().saturating_sub(RANGES_MAX)..];
    most_recent.iter().map(|numbers| window_range(state, dataset, numbers)).collect()
}

fn window_range(state: &State, dataset: DatasetHandle, numbers: &Range<u32>) -> v1::WindowRange {
    let grid = state.grid(dataset);
    if state.is_table(dataset) {
        return v1::WindowRange { start_time: None, end_time: None, window: grid.name(numbers) };
    }

    let interval = grid.range_of(numbers);
    v1::WindowRange {
        start_time: Some(time::timestamp(interval.start.0)),
        end_time: Some(time::timestamp(interval.end.0)),
        window: grid.name(numbers),
    }
}

/// Renders a lineage graph, restricted to the dataset windows of the caller's tenants and their direct
/// inputs. Those inputs can be shown because their owners have granted read access.
pub(in crate::api) fn graph(state: &State, scope: &Scope, graph: &Graph) -> v1::TraceReply {
    let is_own = |vertex: &Vertex| can_see_dataset(scope, state, vertex.window.dataset);
    let mut shown: BTreeMap<Vertex, i32> = graph.vertices.clone();
    shown.retain(|vertex, _| is_own(vertex));
    let inputs = graph.edges.iter().filter(|(_, result)| is_own(result));
    shown.extend(inputs.map(|(input, _)| (*input, graph.vertices[input])));

    // Render the closest windows first, so that they get their URIs before the size limit is reached.
    let mut shown: Vec<(Vertex, i32)> = shown.into_iter().collect();
    shown.sort_by_key(|(vertex, depth)| (depth.abs(), *vertex));

    let mut remaining_bytes = URI_BYTES_MAX;
    let mut views = Vec::with_capacity(shown.len());
    for (vertex, depth) in shown {
        let mut view = v1::WindowView { depth, ..window(state, vertex) };
        if is_own(&vertex) {
            view.reason = status_reason(state, vertex).unwrap_or_default();
        }

        if is_own(&vertex) && remaining_bytes > 0 {
            add_uris(state, vertex, &mut view);
            let bytes = view.outputs.iter().chain(&view.external_inputs).map(String::len).sum();
            remaining_bytes = remaining_bytes.saturating_sub(bytes);
        }
        views.push((vertex, view));
    }

    views.sort_by_key(|(vertex, view)| (view.depth, *vertex));

    // Edges refer to windows by their position in the reply.
    let positions: BTreeMap<Vertex, u32> = views.iter().map(|(vertex, _)| *vertex).zip(0..).collect();
    let edge = |(from, to): &(Vertex, Vertex)| {
        Some(v1::Edge { from: *positions.get(from)?, to: *positions.get(to)? })
    };

    v1::TraceReply {
        edges: graph.edges.iter().filter(|(_, result)| is_own(result)).filter_map(edge).collect(),
        hidden: u32::try_from(graph.vertices.len() - views.len()).unwrap_or(u32::MAX),
        windows: views.into_iter().map(|(_, view)| view).collect(),
        truncated: graph.truncated,
        ..Default::default()
    }
}

fn window(state: &State, vertex: Vertex) -> v1::WindowView {
    let window = vertex.window;
    let materialized = vertex.record(state);
    let dataset = state.dataset(window.dataset);
    let status = match materialized {
        _ if vertex.is_replaced(state) => v1::WindowState::Replaced,
        None => v1::WindowState::Missing,
        Some(_) if state.is_stale(window) => v1::WindowState::Stale,
        Some(_) => v1::WindowState::Fresh,
    };

    v1::WindowView {
        tenant: state.tenant(dataset.tenant).name.clone(),
        job: dataset.name.clone(),
        range: Some(window_range(state, window.dataset, &window.numbers())),
        state: status.into(),
        // `ACCEPTED` is a placeholder for a window that a user marked as materialized without a run.
        run: materialized
            .filter(|materialized| materialized.run != Materialization::ACCEPTED)
            .map(|materialized| materialized.run.to_string())
            .unwrap_or_default(),
        job_version: materialized.map_or(0, |materialized| materialized.job_version),
        materialized_at: materialized.map(|materialized| time::timestamp(materialized.ended.0)),
        data_version: materialized
            .map(|materialized| materialized.data_version.to_string())
            .unwrap_or_default(),
        ..Default::default()
    }
}

/// Explains why a materialized window is stale, or what keeps a missing one (without `time`) from being
/// built.
fn status_reason(state: &State, vertex: Vertex) -> Option<String> {
    if vertex.is_replaced(state) {
        return None;
    }

    match vertex.time {
        Some(_) => state.stale_reason(vertex.window),
        None => state.blocker_of_new_run(vertex.window).map(|blocker| blocker.describe(state)),
    }
}

/// Adds the locations that a window writes, and those of its inputs that no job produces.
fn add_uris(state: &State, vertex: Vertex, view: &mut v1::WindowView) {
    let window = vertex.window;
    let revision = vertex.revision(state);

    let external =
        state.revision(window.dataset, revision).reads.iter().filter(|read| read.producers.is_empty());
    view.external_inputs = external.flat_map(|read| state.uris_read(window, read)).take(URIS_MAX).collect();
    view.outputs = state.uris_written(window, revision).take(URIS_MAX).collect();
}
