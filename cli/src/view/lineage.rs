//! Jobs that declare data, and what their windows were made from, as text and for Graphviz.

use berth_client::api::{StageView, TraceReply, WindowSpan, WindowView};
use berth_spec::escape;
use berth_types::name::counted;

use crate::output::table::Table;
use crate::output::{units, words};

/// So many spans of windows are named in one cell.
const SPANS_SHOWN: usize = 3;

pub(crate) fn stages(stages: &[StageView]) -> String {
    let mut text = String::new();
    for stage in stages {
        let mut lines = vec![format!("{}/{}, by the {}", stage.tenant, stage.job, stage.size)];
        lines.extend(stage.inputs.iter().map(|input| match input.producers.is_empty() {
            true => format!("  reads   {} (external)", input.uri),
            false => format!("  reads   {} from {}", input.uri, input.producers.join(", ")),
        }));
        lines.extend(stage.outputs.iter().map(|output| format!("  writes  {output}")));
        for (word, count, spans) in
            [("made ", stage.made, &stage.made_spans), ("stale", stage.stale, &stage.stale_spans)]
        {
            lines.extend(
                (count > 0).then(|| format!("  {word}   {}: {}", counted(count, "window"), named(spans))),
            );
        }
        text.extend(lines.iter().map(|line| escape(line) + "\n"));
    }
    text
}

/// Without `each`, windows of a job that follow each other in the same state share a line.
pub(crate) fn trace(trace: &TraceReply, each: bool) -> String {
    let mut table = Table::new(["", "JOB", "WINDOW", "STATE", "RUN", "MADE", "SEAL", "WHY"]);
    let is_same = |one: &WindowView, next: &WindowView| {
        let follows =
            one.span.as_ref().map(|span| span.until_ms) == next.span.as_ref().map(|span| span.from_ms);
        !each
            && follows
            && (one.depth, &one.tenant, &one.job, &one.state)
                == (next.depth, &next.tenant, &next.job, &next.state)
    };
    for group in trace.windows.chunk_by(is_same) {
        let (first, last) = (&group[0], &group[group.len() - 1]);
        let role =
            ["made from", "this", "read by"][usize::from(first.depth >= 0) + usize::from(first.depth > 0)];
        let (window, run, seal) = match (group.len(), first.run.as_str()) {
            (1, "") if first.made_ms.is_some() => {
                (name(first).to_owned(), "accepted".to_owned(), String::new())
            }
            (1, run) => (name(first).to_owned(), words::short(run).to_owned(), first.seal.clone()),
            (count, _) => {
                (format!("{}..{}", name(first), name(last)), format!("({count} windows)"), String::new())
            }
        };
        let made =
            group.iter().filter_map(|window| window.made_ms).max().map(units::instant).unwrap_or_default();
        let job = format!("{}/{}", first.tenant, first.job);
        table.row([role.to_owned(), job, window, first.state.clone(), run, made, seal, first.why.clone()]);
    }
    let mut text = match trace.windows.is_empty() {
        true => "the run has no window; `berth explain outputs` says how a job declares data\n".to_owned(),
        false => table.render() + &hidden(trace.hidden),
    };
    let outputs = trace.windows.iter().filter(|window| window.depth == 0).flat_map(|window| &window.outputs);
    text += &uris("data", outputs.collect(), each);
    let external =
        trace.windows.iter().filter(|window| window.depth <= 0).flat_map(|window| &window.external_inputs);
    text += &uris("external input", external.collect(), each);
    if trace.truncated {
        text.push_str("there is more than one answer holds; ask about a shorter time\n");
    }
    text.extend(trace.suggestions.iter().map(|line| format!("suggestion: {}\n", escape(line))));
    text
}

pub(crate) fn stages_as_dot(stages: &[StageView]) -> String {
    let mut lines = Vec::new();
    for stage in stages {
        let job = format!("{}/{}", stage.tenant, stage.job);
        lines.push(format!(
            "{} [color={}]",
            quoted(&job),
            color(if stage.stale > 0 { "stale" } else { "fresh" })
        ));
        for input in &stage.inputs {
            let external = input.producers.is_empty().then_some(&input.uri);
            lines.extend(external.map(|uri| format!("{} [shape=note]", quoted(uri))));
            lines.extend(
                input
                    .producers
                    .iter()
                    .chain(external)
                    .map(|from| format!("{} -> {}", quoted(from), quoted(&job))),
            );
        }
    }
    digraph(lines)
}

pub(crate) fn trace_as_dot(trace: &TraceReply) -> String {
    let nodes = trace.windows.iter().enumerate().map(|(at, window)| {
        let label = quoted(&format!("{}/{} {} ({})", window.tenant, window.job, name(window), window.state));
        format!(
            "{at} [label={label}, color={}, penwidth={}]",
            color(&window.state),
            if window.depth == 0 { 3 } else { 1 }
        )
    });
    digraph(nodes.chain(trace.edges.iter().map(|edge| format!("{} -> {}", edge.from, edge.to))))
}

pub(super) fn hidden(count: u32) -> String {
    if count == 0 {
        String::new()
    } else {
        format!("and {} of tenants that you do not see\n", counted(count, "window"))
    }
}

/// The names of the newest spans.
pub(super) fn named(spans: &[WindowSpan]) -> String {
    let (older, newest) = spans.split_at(spans.len().saturating_sub(SPANS_SHOWN));
    let names = newest.iter().map(|span| span.window.as_str());
    (!older.is_empty()).then_some("...").into_iter().chain(names).collect::<Vec<_>>().join(", ")
}

fn name(window: &WindowView) -> &str {
    window.span.as_ref().map_or("", |span| &span.window)
}

fn uris(what: &str, mut uris: Vec<&String>, each: bool) -> String {
    uris.sort_unstable();
    uris.dedup();
    match uris[..] {
        [first, _, _, .., last] if !each => escape(&format!("{what}: {first} to {last}")) + "\n",
        _ => uris.iter().map(|uri| format!("{what}: {}\n", escape(uri))).collect(),
    }
}

fn color(state: &str) -> &'static str {
    match state {
        "fresh" => "darkgreen",
        "stale" => "darkorange",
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
