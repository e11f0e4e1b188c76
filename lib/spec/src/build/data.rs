//! Collects the inputs and outputs declared by a job and its tasks, and adds preconditions that wait for the
//! inputs.
//!
//! Inputs and outputs are datasets that are partitioned by time. Each run processes one partition, called its
//! window: a URI with `${window:%Y/%m/%d}` implies windows of a day. An input's lookback is the number of
//! earlier windows that the run reads too. A transfer's `from` and `to` count as an input and an output if
//! they contain the window.
//!
//! The job builder calls `declared`, then `wait_for_inputs` and `written_by`. The parser calls `check` on the
//! finished job.

use std::collections::{BTreeMap, BTreeSet};

use berth_types::job_spec::address::{directory, overlaps};
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{
    Condition, Count, DATA_ITEMS_MAX, Data, Events, Input, JobSpec, Output, ProgramSpec, Queue, Uri, Wait,
    scope_of, scopes_of,
};
use berth_types::time::window::Size;

use crate::build::implicit_tasks::Conditional;
use crate::code::Code;
use crate::diagnostic::Diagnostic;
use crate::fields::{EventsFields, JobFields, TaskFields};
use crate::reader::{Reader, Slot};

use crate::shape::collection::OneOrMore;
use crate::syntax::source::Span;

/// Returns the job's inputs, outputs and time window. Returns `None` if the job declares none of them.
pub(crate) fn declared(job: &JobFields) -> Option<Data> {
    let outputs = all_outputs(job);
    let inputs = all_inputs(job, &outputs);

    let window = job.window.value();
    let size = window
        .map(|window| window.size)
        .or_else(|| outputs.iter().filter_map(|output| output.uri.size()).max())
        .or_else(|| inputs.iter().filter_map(|input| input.uri.size()).max())
        .or_else(|| (!inputs.is_empty() || !outputs.is_empty()).then_some(Size::Whole))?;

    let schedule_zone = || Some(job.schedule.value()?.0.timezone.value()?.0.clone());
    let timezone = window.and_then(|window| window.timezone.clone()).or_else(schedule_zone);
    let timezone = timezone.filter(|zone| size.has_zone() && zone != "UTC").unwrap_or_default();

    // Nothing else would ever bring such a table up to date.
    let has_trigger =
        job.schedule.value().is_some() || job.after.value().is_some() || job.events.value().is_some();
    let follows_inputs = size == Size::Whole && !inputs.is_empty() && !has_trigger;
    let rebuilds = job.on_stale.value().map_or(follows_inputs, |word| word.0 == "rebuild");
    Some(Data { size, timezone, inputs, outputs, rebuilds })
}

/// Returns the distinct outputs of a job and its tasks.
fn all_outputs(job: &JobFields) -> Vec<Output> {
    // Explicit outputs take precedence over those inferred from transfers, because they may carry more
    // settings.
    let explicit = values(&job.outputs).chain(tasks_of(job).flat_map(|task| values(&task.outputs)));
    let inferred = tasks_of(job).filter_map(|task| windowed(&task.transfer.value()?.0.to));

    let mut outputs: Vec<Output> = Vec::new();
    for output in explicit.map(|output| output.0.clone()).chain(inferred.map(Output::new)) {
        if outputs.len() > DATA_ITEMS_MAX {
            // `JobSpec::data_error` rejects the job, so stop before comparing every pair of a long list.
            break;
        }
        if !outputs.iter().any(|existing| address(&existing.uri) == address(&output.uri)) {
            outputs.push(output);
        }
    }

    outputs
}

/// Returns the distinct inputs of a job and its tasks, each with its longest lookback.
fn all_inputs(job: &JobFields, outputs: &[Output]) -> Vec<Input> {
    // Each input is paired with whether another task runs before the one that reads it.
    let job_level = values(&job.inputs).map(|input| (input.0.clone(), false));
    let has_upstream =
        |task: &TaskFields| task.after.valid().is_some() || scope_of(task.full_name()).is_some();
    let task_level =
        tasks_of(job).flat_map(|task| task_inputs(task).map(move |input| (input, has_upstream(task))));

    let mut inputs: Vec<Input> = Vec::new();
    for (input, has_upstream) in job_level.chain(task_level) {
        if inputs.len() > DATA_ITEMS_MAX {
            break;
        }
        // An input that an upstream task of the same job writes is not an input of the job.
        let is_internal = has_upstream
            && input.lookback == 0
            && outputs.iter().any(|own| overlaps(&address(&own.uri), &address(&input.uri)));
        match inputs.iter_mut().find(|existing| existing.uri == input.uri) {
            Some(existing) => existing.lookback = existing.lookback.max(input.lookback),
            None if !is_internal => inputs.push(input),
            None => {}
        }
    }

    inputs
}

fn tasks_of(job: &JobFields) -> impl Iterator<Item = &TaskFields> {
    job.tasks.value().into_iter().flat_map(|list| &list.tasks).map(|task| &task.value)
}

/// Adds a precondition that waits for each input to the first tasks that need it, unless the spec already has
/// the same precondition.
pub(crate) fn wait_for_inputs(
    data: &Data,
    job: &JobFields,
    fields: &[&TaskFields],
    tasks: &mut [Conditional],
) {
    let explicit: Vec<Condition> = tasks.iter().flat_map(conditions).cloned().collect();
    let is_new =
        |new: &Condition| !explicit.iter().any(|old| old.kind == new.kind && old.subject == new.subject);

    // A mapped group (one with `count` or `for_each`) starts its members index by index, but a precondition
    // applies to all indexes of a task at once. The members' inputs are therefore awaited by the group's
    // entry, the generated task that precedes them. This maps each such group's name to its entry.
    let mapped_entries: BTreeMap<String, usize> =
        (tasks.iter().map(|conditional| &conditional.task).zip(0..))
            .filter(|(task, _)| task.is_entry() && task.count != Count::Single)
            .map(|(task, at)| (task.name.clone(), at))
            .collect();

    for (at, fields) in fields.iter().enumerate() {
        let task = &tasks[at].task;
        let mut needed: Vec<Input> = Vec::new();
        if task.after.is_empty() {
            needed.extend(values(&job.inputs).map(|input| input.0.clone()));
        }
        needed.extend(task_inputs(fields));

        let needed = data.inputs.iter().filter(|input| needed.iter().any(|other| other.uri == input.uri));
        let outermost_mapped = scopes_of(&task.name).filter_map(|scope| mapped_entries.get(scope)).last();
        let waiting = outermost_mapped.copied().unwrap_or(at);

        for condition in needed.filter_map(Input::condition).filter(is_new) {
            let conditions =
                &mut tasks[waiting].before.get_or_insert_with(|| Wait::until(Vec::new())).conditions;
            if !conditions.contains(&condition) {
                conditions.push(condition);
            }
        }
    }
}

/// Returns the positions in `data.outputs` of the datasets that a task writes, in ascending order.
pub(crate) fn written_by(task: &TaskFields, data: &Data) -> Vec<u16> {
    let explicit = values(&task.outputs).map(|output| address(&output.0.uri));
    let inferred = task.transfer.value().and_then(|transfer| windowed(&transfer.0.to));
    let own = BTreeSet::from_iter(explicit.chain(inferred.as_ref().map(address)));
    if own.is_empty() {
        return Vec::new();
    }

    let outputs = (0u16..).zip(&data.outputs);
    outputs.filter(|(_, output)| own.contains(&address(&output.uri))).map(|(at, _)| at).collect()
}

pub(crate) fn events(fields: &EventsFields) -> Option<Events> {
    let base64 = fields.encoding.value().is_some_and(|word| word.0 == "base64");
    Some(Events {
        names: values(&fields.names).map(|name| name.0.clone()).collect(),
        files: fields.files.value().map(|files| files.0.clone()),
        queue: fields.queue.value().map(|queue| Queue { location: queue.0.clone(), base64 }),
        every: fields.every.value()?.0,
        quiet: fields.quiet.value()?.0,
        max_wait: fields.max_wait.value()?.0,
        max: u32::try_from(fields.max.value()?.0).ok()?,
    })
}

/// Reports errors that can only be detected once the whole job is built.
pub(crate) fn check(fields: &JobFields, job: &JobSpec, reader: &mut Reader<'_>) {
    fn position<T>(slot: &Slot<T>) -> Option<(Span, &str)> {
        slot.valid().map(|at| (at.key, at.path.as_str()))
    }

    let tasks = fields.tasks.value().into_iter().flat_map(|list| &list.tasks);
    let task_level = tasks.flat_map(|task| [position(&task.value.outputs), position(&task.value.inputs)]);
    let job_level = [
        position(&fields.outputs),
        position(&fields.inputs),
        position(&fields.window),
        position(&fields.on_stale),
    ];
    let declaration = job_level.into_iter().chain(task_level).flatten().next();

    let data_error = if declaration.is_some() && job.data.is_none() {
        Some("`on_stale` requires `inputs` or `outputs`".to_owned())
    } else {
        job.data_error()
    };
    let data_position = declaration.or(position(&fields.tasks));

    let has_stray_encoding = fields
        .events
        .value()
        .is_some_and(|events| events.encoding.valid().is_some() && events.queue.valid().is_none());
    let events_error =
        job.events_error().or(has_stray_encoding.then(|| "`encoding` requires `queue`".to_owned()));

    for (error, position) in [(data_error, data_position), (events_error, position(&fields.events))] {
        if let (Some(error), Some((span, path))) = (error, position) {
            reader.report(Diagnostic::new(Code::IllegalValue, span, crate::escape(&error)).at_path(path));
        }
    }
}

fn values<T>(slot: &Slot<OneOrMore<T>>) -> impl Iterator<Item = &T> {
    slot.value().into_iter().flat_map(|list| &list.0).map(|at| &at.value)
}

fn task_inputs(task: &TaskFields) -> impl Iterator<Item = Input> {
    let inferred = task.transfer.value().and_then(|transfer| windowed(&transfer.0.from));
    values(&task.inputs).map(|input| input.0.clone()).chain(inferred.map(Input::new))
}

/// Returns the URI of a transfer location if it depends on the run's time window. Such a location is an
/// implicit input or output.
fn windowed(location: &Template) -> Option<Uri> {
    Some(Uri(location.clone())).filter(|uri| uri.size().is_some() && uri.validation_error().is_none())
}

/// Returns the form in which URIs are compared to decide whether they name the same dataset.
fn address(uri: &Uri) -> String {
    directory(&uri.format("${tenant}", "${job.name}")).to_owned()
}

fn conditions(conditional: &Conditional) -> impl Iterator<Item = &Condition> {
    let own = if let ProgramSpec::Wait(wait) = &conditional.task.program { Some(wait) } else { None };
    own.into_iter().chain(&conditional.before).flat_map(|wait| &wait.conditions)
}
