use std::collections::BTreeMap;
use std::ops::Range;

use berth_proto::v1;
use berth_state::State;
use berth_state::lineage::{ALWAYS, Graph, Vertex};
use berth_types::id::StageHandle;
use berth_types::model::{Made, Read};
use berth_types::time::window::{format, ranges};

use crate::auth::Scope;

const SPANS_MAX: usize = 200;
const URIS_MAX: usize = 24;
/// The most bytes of URIs in one answer. The windows that are nearest to the question get them.
const URI_BYTES_MAX: usize = 1 << 20;

pub(in crate::api) fn sees_stage(scope: &Scope, state: &State, stage: StageHandle) -> bool {
    // A new tenant may have the name of a deleted one.
    let tenant = state.tenant(state.stage(stage).tenant);
    *scope == Scope::Everything || (!tenant.deleted && scope.sees(&tenant.name))
}

pub(in crate::api) fn stage(state: &State, handle: StageHandle) -> v1::StageView {
    let (stage, recipe) = (state.stage(handle), state.present_recipe(handle));
    let made = ranges(state.made_in(handle).map(|(window, _)| window.number));
    let stale = ranges(state.stale_in(handle, ALWAYS).map(|window| window.number));
    let count = |ranges: &[Range<u32>]| ranges.iter().map(|range| range.end - range.start).sum();
    let zone = if stage.timezone.is_empty() { String::new() } else { format!(" in {}", stage.timezone) };
    let input = |read: &Read| v1::InputView {
        uri: format::shown(&read.uri),
        producers: read.producers.iter().map(|producer| state.stage_name(*producer)).collect(),
    };
    v1::StageView {
        tenant: state.tenant(stage.tenant).name.clone(),
        job: stage.name.clone(),
        size: format!("{}{zone}", stage.size.word()),
        inputs: recipe.reads.iter().map(input).collect(),
        outputs: recipe.writes.iter().map(|write| format::shown(&write.uri)).collect(),
        made: count(&made),
        stale: count(&stale),
        made_spans: spans(state, handle, &made),
        stale_spans: spans(state, handle, &stale),
    }
}

/// The newest of these ranges of windows.
pub(super) fn spans(state: &State, stage: StageHandle, ranges: &[Range<u32>]) -> Vec<v1::WindowSpan> {
    ranges[ranges.len().saturating_sub(SPANS_MAX)..]
        .iter()
        .map(|numbers| span(state, stage, numbers))
        .collect()
}

fn span(state: &State, stage: StageHandle, numbers: &Range<u32>) -> v1::WindowSpan {
    let grid = state.grid(stage);
    let span = grid.span_of(numbers);
    v1::WindowSpan { from_ms: span.start.0, until_ms: span.end.0, window: grid.name(numbers) }
}

/// A caller sees the windows of its tenants, and those that these read directly: their owners have allowed the link.
pub(in crate::api) fn graph(state: &State, scope: &Scope, graph: &Graph) -> v1::TraceReply {
    let is_own = |vertex: &Vertex| sees_stage(scope, state, vertex.window.stage);
    let mut shown: BTreeMap<Vertex, i32> = graph.vertices.clone();
    shown.retain(|vertex, _| is_own(vertex));
    let inputs = graph.edges.iter().filter(|(_, result)| is_own(result));
    shown.extend(inputs.map(|(input, _)| (*input, graph.vertices[input])));
    let mut shown: Vec<(Vertex, i32)> = shown.into_iter().collect();
    shown.sort_by_key(|(vertex, depth)| (depth.abs(), *vertex));
    let mut room = URI_BYTES_MAX;
    let view = |(vertex, depth): (Vertex, i32)| {
        let mut view = v1::WindowView { depth, ..window(state, vertex) };
        if is_own(&vertex) {
            view.why = why(state, vertex).unwrap_or_default();
        }
        if is_own(&vertex) && room > 0 {
            add_uris(state, vertex, &mut view);
            room =
                room.saturating_sub(view.outputs.iter().chain(&view.external_inputs).map(String::len).sum());
        }
        (vertex, view)
    };
    let mut views: Vec<(Vertex, v1::WindowView)> = shown.into_iter().map(view).collect();
    views.sort_by_key(|(vertex, view)| (view.depth, *vertex));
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
    let (window, made) = (vertex.window, vertex.made(state));
    let stage = state.stage(window.stage);
    let word = match made {
        _ if vertex.is_replaced(state) => "replaced",
        None => "missing",
        Some(_) if state.is_stale(window) => "stale",
        Some(_) => "fresh",
    };
    v1::WindowView {
        tenant: state.tenant(stage.tenant).name.clone(),
        job: stage.name.clone(),
        span: Some(span(state, window.stage, &window.numbers())),
        state: word.to_owned(),
        run: made
            .filter(|made| made.run != Made::ACCEPTED)
            .map(|made| made.run.to_string())
            .unwrap_or_default(),
        job_version: made.map_or(0, |made| made.job_version),
        made_ms: made.map(|made| made.ended.0),
        seal: made.map(|made| made.seal.to_string()).unwrap_or_default(),
        ..Default::default()
    }
}

fn why(state: &State, vertex: Vertex) -> Option<String> {
    match vertex.time {
        _ if vertex.is_replaced(state) => None,
        Some(_) => state.why_stale(vertex.window),
        None => state.blocker_of_new_run(vertex.window).map(|blocker| blocker.words(state)),
    }
}

fn add_uris(state: &State, vertex: Vertex, view: &mut v1::WindowView) {
    let (window, recipe) = (vertex.window, vertex.recipe(state));
    let external = state.recipe(window.stage, recipe).reads.iter().filter(|read| read.producers.is_empty());
    view.external_inputs = external.flat_map(|read| state.uris_read(window, read)).take(URIS_MAX).collect();
    view.outputs = state.uris_written(window, recipe).take(URIS_MAX).collect();
}
