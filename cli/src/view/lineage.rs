//! Renders datasets and the lineage of their time windows, as text and in Graphviz DOT format.
//!
//! A dataset is a job's output, partitioned into windows such as hours or days. One run materializes (writes)
//! one window, which becomes stale if an input later changes or is marked bad.
//!
//! In a lineage, `depth` is the distance from the windows that the user asked about: 0 for those, negative
//! for the upstream windows that they were built from, and positive for the downstream ones.

use berth_client::api::{DatasetView, TraceReply, WindowRange, WindowState, WindowView};
use berth_client::time;
use berth_spec::escape;
use berth_types::name::pluralize;
use berth_types::time::window::Size;

use crate::output::table::Table;
use crate::output::{labels, units};

/// Maximum number of time window ranges listed in one table cell.
const RANGES_SHOWN: usize = 3;

pub(crate) fn datasets(datasets: &[DatasetView]) -> String {
    let mut text = String::new();
    for dataset in datasets {
        let kind = if is_table(dataset) {
            "a table that each run replaces".to_owned()
        } else {
            format!("one window per {}", dataset.size)
        };
        let mut lines = vec![format!("{}/{}, {kind}", dataset.tenant, dataset.job)];
        lines.extend(dataset.inputs.iter().map(|input| {
            if input.producers.is_empty() {
                format!("  reads         {} (external)", input.uri)
            } else {
                format!("  reads         {} from {}", input.uri, input.producers.join(", "))
            }
        }));
        lines.extend(dataset.outputs.iter().map(|output| format!("  writes        {output}")));

        for (label, count, ranges) in [
            ("materialized", dataset.materialized, &dataset.materialized_ranges),
            ("stale       ", dataset.stale, &dataset.stale_ranges),
        ] {
            if count > 0 && is_table(dataset) {
                lines.push(format!("  {label}  yes"));
            } else if count > 0 {
                lines.push(format!("  {label}  {}: {}", pluralize(count, "window"), range_names(ranges)));
            }
        }

        text.extend(lines.iter().map(|line| escape(line) + "\n"));
    }
    text
}

/// Renders lineage as a table. Unless `expand` is set, a job's consecutive time windows share a row if they
/// have the same state.
pub(crate) fn lineage(lineage: &TraceReply, expand: bool) -> String {
    let mut table = Table::new(["", "JOB", "WINDOW", "STATE", "RUN", "MATERIALIZED", "VERSION", "REASON"]);
    let is_same = |one: &WindowView, next: &WindowView| {
        let is_adjacent = one.range.as_ref().map(|range| range.end_time)
            == next.range.as_ref().map(|range| range.start_time);
        let has_times = one.range.as_ref().is_some_and(|range| !is_whole(range));
        let is_same_job = one.depth == next.depth && one.tenant == next.tenant && one.job == next.job;
        !expand && has_times && is_adjacent && is_same_job && one.state == next.state
    };

    for group in lineage.windows.chunk_by(is_same) {
        table.row(window_row(group));
    }

    let mut text = if lineage.windows.is_empty() {
        "the run has no time window; see `berth explain outputs` for how jobs declare data\n".to_owned()
    } else {
        table.render() + &hidden(lineage.hidden)
    };

    let outputs =
        lineage.windows.iter().filter(|window| window.depth == 0).flat_map(|window| &window.outputs);
    text += &uris("data", outputs.collect(), expand);
    let external =
        lineage.windows.iter().filter(|window| window.depth <= 0).flat_map(|window| &window.external_inputs);
    text += &uris("external input", external.collect(), expand);

    if lineage.truncated {
        text.push_str("the result is truncated; query a shorter time range\n");
    }
    text.extend(lineage.suggestions.iter().map(|line| format!("suggestion: {}\n", escape(line))));
    text
}

/// Returns the cells for one or more consecutive time windows of a job.
fn window_row(group: &[WindowView]) -> [String; 8] {
    let first = &group[0];
    let last = &group[group.len() - 1];
    let role = match first.depth {
        ..0 => "upstream",
        0 => "this",
        1.. => "downstream",
    };

    let (window, run, data_version) = match (group.len(), first.run.as_str()) {
        // No run wrote this window: it was marked as materialized by an `Accept` request.
        (1, "") if first.materialized_at.is_some() => {
            (name(first).to_owned(), "accepted".to_owned(), String::new())
        }
        (1, run) => (name(first).to_owned(), labels::short_id(run).to_owned(), first.data_version.clone()),
        (count, _) => {
            (format!("{}..{}", name(first), name(last)), format!("({count} windows)"), String::new())
        }
    };

    let materialized = group
        .iter()
        .filter_map(|window| window.materialized_at.map(time::timestamp_ms))
        .max()
        .map(units::timestamp)
        .unwrap_or_default();

    let job = format!("{}/{}", first.tenant, first.job);
    [
        role.to_owned(),
        job,
        window,
        first.state().to_string(),
        run,
        materialized,
        data_version,
        first.reason.clone(),
    ]
}

pub(crate) fn datasets_as_dot(datasets: &[DatasetView]) -> String {
    let mut lines = Vec::new();
    for dataset in datasets {
        let job = format!("{}/{}", dataset.tenant, dataset.job);
        let state = if dataset.stale > 0 { WindowState::Stale } else { WindowState::Fresh };
        lines.push(format!("{} [color={}]", quoted(&job), color(state)));

        for input in &dataset.inputs {
            // No job writes an external input, so it gets a node of its own.
            if input.producers.is_empty() {
                lines.push(format!("{} [shape=note]", quoted(&input.uri)));
                lines.push(format!("{} -> {}", quoted(&input.uri), quoted(&job)));
            }
            for producer in &input.producers {
                lines.push(format!("{} -> {}", quoted(producer), quoted(&job)));
            }
        }
    }
    digraph(lines)
}

pub(crate) fn lineage_as_dot(lineage: &TraceReply) -> String {
    let nodes = lineage.windows.iter().enumerate().map(|(at, window)| {
        let label =
            quoted(&format!("{}/{} {} ({})", window.tenant, window.job, name(window), window.state()));
        let pen_width = if window.depth == 0 { 3 } else { 1 };
        format!("{at} [label={label}, color={}, penwidth={pen_width}]", color(window.state()))
    });
    let edges = lineage.edges.iter().map(|edge| format!("{} -> {}", edge.from, edge.to));
    digraph(nodes.chain(edges))
}

pub(super) fn hidden(count: u32) -> String {
    if count == 0 {
        String::new()
    } else {
        format!("and {} in tenants that you cannot access\n", pluralize(count, "window"))
    }
}

/// Formats the most recent ranges of time windows as a list.
pub(super) fn range_names(ranges: &[WindowRange]) -> String {
    let (older, newest) = ranges.split_at(ranges.len().saturating_sub(RANGES_SHOWN));
    let mut names: Vec<&str> = newest.iter().map(range_name).collect();
    if !older.is_empty() {
        names.insert(0, "...");
    }
    names.join(", ")
}

fn name(window: &WindowView) -> &str {
    window.range.as_ref().map_or("", range_name)
}

fn range_name(range: &WindowRange) -> &str {
    if is_whole(range) { "(table)" } else { &range.window }
}

/// Returns true if a dataset has no time windows.
pub(crate) fn is_table(dataset: &DatasetView) -> bool {
    dataset.size == Size::Whole.as_str()
}

/// Returns true if a range stands for all of a table.
pub(super) fn is_whole(range: &WindowRange) -> bool {
    range.start_time.is_none()
}

/// Lists URIs, one per line. Unless `expand` is set, four or more are shown as a range.
fn uris(what: &str, mut uris: Vec<&String>, expand: bool) -> String {
    uris.sort_unstable();
    uris.dedup();
    match uris[..] {
        [first, _, _, .., last] if !expand => escape(&format!("{what}: {first} to {last}")) + "\n",
        _ => uris.iter().map(|uri| format!("{what}: {}\n", escape(uri))).collect(),
    }
}

fn color(state: WindowState) -> &'static str {
    match state {
        WindowState::Fresh => "darkgreen",
        WindowState::Stale => "darkorange",
        _ => "gray",
    }
}

fn quoted(text: &str) -> String {
    format!("\"{}\"", escape(text).replace('\\', "\\\\").replace('"', "\\\""))
}

fn digraph(lines: impl IntoIterator<Item = String>) -> String {
    let lines: String = lines.into_iter().map(|line| format!("  {line}\n")).collect();
    format!("digraph lineage {{\n  rankdir=LR\n  node [shape=box]\n{lines}}}\n")
}
