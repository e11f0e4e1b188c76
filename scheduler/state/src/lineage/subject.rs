//! Finds the windows that a person asks about: by a job, by a run or by a URI.

use std::collections::BTreeSet;
use std::ops::{Range, RangeInclusive};

use berth_types::command::Windows;
use berth_types::command::reply::Refusal;
use berth_types::id::{RunId, StageHandle};
use berth_types::job_spec::ProgramSpec;
use berth_types::job_spec::address::folder;
use berth_types::model::{Made, Run, Window};
use berth_types::time::Timestamp;

use super::Vertex;
use crate::State;

/// The most URIs of one run that are compared with the declared ones.
const SEEN_MAX: usize = 100;

/// Without a text, it is the newest window that the job has made.
///
/// # Errors
/// If there is no such job, or the text names no windows.
pub fn of_job(state: &State, named: &Windows, now: Timestamp) -> Result<Vec<Vertex>, Refusal> {
    let windows = match named.text.is_empty() {
        true => vec![newest(state, state.stage_named(&named.tenant, &named.job)?)],
        false => state.windows_named(named, false, now)?,
    };
    Ok(windows.into_iter().map(|window| Vertex::latest(state, window)).collect())
}

/// What the runs with these ids have made. It reads all windows, because an index would take as much memory as they.
pub fn of_runs(state: &State, stages: &[StageHandle], ids: &RangeInclusive<RunId>) -> Vec<Vertex> {
    let is_meant = |made: &Made| ids.contains(&made.run) && made.run != Made::ACCEPTED;
    let found = stages.iter().flat_map(|stage| state.made_in(*stage)).filter(|(_, made)| is_meant(made));
    let vertices =
        found.map(|(window, _)| Vertex { window, time: state.times_made(window).iter().rposition(is_meant) });
    let mut vertices: Vec<Vertex> = vertices.collect();
    vertices.dedup();
    vertices
}

/// The windows that write at a URI. If there are none, those that read it.
pub fn of_uri(state: &State, stages: &[StageHandle], uri: &str) -> Vec<Vertex> {
    let mut windows: BTreeSet<Window> = stages.iter().flat_map(|stage| writing(state, *stage, uri)).collect();
    if windows.is_empty() {
        windows.extend(stages.iter().flat_map(|stage| reading(state, *stage, uri)));
    }
    windows.into_iter().map(|window| Vertex::latest(state, window)).collect()
}

/// Says what the tasks of a run have read or written that their job does not declare. Tasks tell it in the outputs
/// `read` and `wrote`.
pub fn suggestions(state: &State, stages: &[StageHandle], run: &Run) -> Vec<String> {
    let own = state.stage_of(run.job);
    let mut found = Vec::new();
    for (task, key, uri) in seen(state, run).take(SEEN_MAX) {
        let writes = |stage: &StageHandle| writing(state, *stage, &uri).next().is_some();
        let reads = |stage: &StageHandle| reading(state, *stage, &uri).next().is_some();
        if own.is_some_and(|own| writes(&own) || (key == "read" && reads(&own))) {
            continue;
        }
        let (field, other, does) = match key {
            "read" => ("inputs", stages.iter().copied().find(writes), "writes"),
            _ => ("outputs", stages.iter().copied().find(reads), "reads"),
        };
        let link =
            other.map(|other| format!(", which {} {does}", state.stage_name(other))).unwrap_or_default();
        found.push(format!("task {task} {key} {uri}{link}; it is not in `{field}`"));
    }
    found
}

/// The name of a task, `read` or `wrote`, and a URI.
fn seen<'a>(state: &'a State, run: &Run) -> impl Iterator<Item = (&'a str, &'static str, String)> {
    run.step_handles().map(|step| state.step(step)).flat_map(move |step| {
        let task = state.task_spec(step);
        let told = state.outputs_of(step).flat_map(|outputs| {
            ["read", "wrote"]
                .into_iter()
                .flat_map(|key| outputs.values(key).iter().map(move |uri| (key, uri.clone())))
        });
        let copied = match &task.program {
            ProgramSpec::Transfer(transfer) => vec![("read", &transfer.from), ("wrote", &transfer.to)],
            _ => Vec::new(),
        };
        let copied = copied.into_iter().filter(|(_, place)| place.variables().next().is_none());
        let all = told.chain(copied.map(|(key, place)| (key, place.to_string())));
        all.filter(|(_, uri)| uri.contains('/')).map(|(key, uri)| (task.name.as_str(), key, uri))
    })
}

fn writing(state: &State, stage: StageHandle, uri: &str) -> impl Iterator<Item = Window> {
    let writes = state.present_recipe(stage).writes.iter();
    let numbers = writes.filter_map(move |write| {
        let grid = state.grid(stage);
        let of_time = || Some(grid.covering(&grid.locate(folder(&write.uri), folder(uri))?));
        newest_at(state, stage, &write.uri, uri).or_else(of_time)
    });
    numbers.flatten().map(move |number| Window { stage, number })
}

fn reading(state: &State, stage: StageHandle, uri: &str) -> impl Iterator<Item = Window> {
    let numbers = state.present_recipe(stage).reads.iter().filter_map(move |read| {
        let numbers =
            newest_at(state, stage, &read.uri, uri).or_else(|| state.windows_at(stage, read, uri))?;
        Some(numbers.start..numbers.end + read.back)
    });
    numbers.flatten().map(move |number| Window { stage, number })
}

/// The newest window of a stage, if a URI is in a place that has no time.
fn newest_at(state: &State, stage: StageHandle, place: &str, uri: &str) -> Option<Range<u32>> {
    let rest = folder(uri).strip_prefix(folder(place))?;
    (rest.is_empty() || rest.starts_with('/')).then(|| newest(state, stage).numbers())
}

fn newest(state: &State, stage: StageHandle) -> Window {
    let made = state.made_in(stage).next_back().map(|(window, _)| window);
    made.unwrap_or(Window { stage, number: state.grid(stage).before(state.time()) })
}
