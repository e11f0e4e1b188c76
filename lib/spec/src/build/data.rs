//! Gathers what a job and its tasks declare to read and write, and lets tasks wait for their inputs.

use berth_types::job_spec::address::{folder, overlap};
use berth_types::job_spec::{Condition, Data, Events, Input, JobSpec, Output, ProgramSpec, Uri, Wait};

use crate::build::implicit_tasks::Conditional;
use crate::code::Code;
use crate::diagnostic::Diagnostic;
use crate::fields::{EventsFields, JobFields, TaskFields};
use crate::reader::{Reader, Slot};
use crate::shape::builtin::Place;
use crate::shape::collection::OneOrMore;
use crate::syntax::source::Span;

/// `None` if the job has no windows, or if nothing says how large they are.
pub(crate) fn declared(job: &JobFields) -> Option<Data> {
    let tasks = || job.tasks.value().into_iter().flat_map(|list| &list.tasks).map(|task| &task.value);
    let (mut inputs, mut outputs): (Vec<Input>, Vec<Output>) = (Vec::new(), Vec::new());
    // What a person has written comes first, because it may say more than a copy does.
    let written = values(&job.outputs).chain(tasks().flat_map(|task| values(&task.outputs)));
    let copied = tasks().filter_map(|task| windowed(&task.transfer.value()?.to));
    for output in written.map(|output| output.0.clone()).chain(copied.map(Output::new)) {
        if !outputs.iter().any(|known| address(&known.uri) == address(&output.uri)) {
            outputs.push(output);
        }
    }
    let of_job = values(&job.inputs).map(|input| (input.0.clone(), false));
    let of_tasks = tasks().flat_map(|task| inputs_of(task).map(|input| (input, task.after.good().is_some())));
    for (input, is_later) in of_job.chain(of_tasks) {
        // A later task may read what an earlier one has written.
        let is_own = is_later
            && input.back == 0
            && outputs.iter().any(|own| overlap(&address(&own.uri), &address(&input.uri)));
        match inputs.iter_mut().find(|known| known.uri == input.uri) {
            Some(known) => known.back = known.back.max(input.back),
            None if !is_own => inputs.push(input),
            None => {}
        }
    }
    let window = job.window.value();
    let size = window
        .map(|window| window.size)
        .or_else(|| outputs.iter().filter_map(|output| output.uri.size()).max())
        .or_else(|| inputs.iter().filter_map(|input| input.uri.size()).max())?;
    let of_schedule = || Some(job.schedule.value()?.timezone.value()?.0.clone());
    let timezone = window.and_then(|window| window.timezone.clone()).or_else(of_schedule);
    let timezone = timezone.filter(|zone| size.has_zone() && zone != "UTC").unwrap_or_default();
    let rebuilds = job.on_stale.value().is_some_and(|word| word.0 == "rebuild");
    Some(Data { size, timezone, inputs, outputs, rebuilds })
}

/// Gives a precondition to each task that is the first to need an input, unless the spec has such a condition.
pub(crate) fn wait_for_inputs(
    data: &Data,
    job: &JobFields,
    fields: &[&TaskFields],
    tasks: &mut [Conditional],
) {
    let written: Vec<Condition> = tasks.iter().flat_map(conditions).cloned().collect();
    let is_new =
        |new: &Condition| !written.iter().any(|old| old.kind == new.kind && old.subject == new.subject);
    for (fields, one) in fields.iter().zip(tasks) {
        let of_job = values(&job.inputs).filter(|_| one.task.after.is_empty()).map(|input| input.0.clone());
        let needed: Vec<Input> = of_job.chain(inputs_of(fields)).collect();
        let needed = data.inputs.iter().filter(|input| needed.iter().any(|other| other.uri == input.uri));
        for condition in needed.filter_map(Input::condition).filter(is_new) {
            one.before.get_or_insert_with(|| Wait::until(Vec::new())).conditions.push(condition);
        }
    }
}

pub(crate) fn events(fields: &EventsFields) -> Option<Events> {
    Some(Events {
        names: values(&fields.names).map(|name| name.0.clone()).collect(),
        files: fields.files.value().map(|files| files.0.clone()),
        every: fields.every.value()?.0,
        quiet: fields.quiet.value()?.0,
        max_wait: fields.max_wait.value()?.0,
        max: u32::try_from(fields.max.value()?.0).ok()?,
        max_parallel: u32::try_from(fields.max_parallel.value()?.0).ok()?,
    })
}

/// Notes the mistakes that show only in the whole job.
pub(crate) fn check(fields: &JobFields, job: &JobSpec, reader: &mut Reader<'_>) {
    fn place<T>(slot: &Slot<T>) -> Option<(Span, &str)> {
        slot.good().map(|at| (at.key, at.path.as_str()))
    }
    let tasks = fields.tasks.value().into_iter().flat_map(|list| &list.tasks);
    let of_tasks = tasks.flat_map(|task| [place(&task.value.outputs), place(&task.value.inputs)]);
    let of_job =
        [place(&fields.outputs), place(&fields.inputs), place(&fields.window), place(&fields.on_stale)];
    let declaration = of_job.into_iter().chain(of_tasks).flatten().next();
    let no_size = (declaration.is_some() && job.data.is_none()).then(|| {
        "nothing says how large a window is; put `{window:%Y/%m/%d}` into a URI, or add `window: day`"
            .to_owned()
    });
    let of_data = (no_size.or_else(|| job.data_mistake()), declaration.or(place(&fields.tasks)));
    for (mistake, place) in [of_data, (job.events_mistake(), place(&fields.events))] {
        if let (Some(mistake), Some((span, path))) = (mistake, place) {
            reader.note(Diagnostic::new(Code::IllegalValue, span, crate::escape(&mistake)).at_path(path));
        }
    }
}

fn values<T>(slot: &Slot<OneOrMore<T>>) -> impl Iterator<Item = &T> {
    slot.value().into_iter().flat_map(|list| &list.0).map(|at| &at.value)
}

fn inputs_of(task: &TaskFields) -> impl Iterator<Item = Input> {
    let copied = task.transfer.value().and_then(|transfer| windowed(&transfer.from));
    values(&task.inputs).map(|input| input.0.clone()).chain(copied.map(Input::new))
}

/// A place of a copy is declared data if each window has its own.
fn windowed(place: &Slot<Place>) -> Option<Uri> {
    Some(Uri(place.value()?.0.clone())).filter(|uri| uri.size().is_some() && uri.mistake().is_none())
}

fn address(uri: &Uri) -> String {
    folder(&uri.format("${tenant}", "${job.name}")).to_owned()
}

fn conditions(one: &Conditional) -> impl Iterator<Item = &Condition> {
    let own = if let ProgramSpec::Wait(wait) = &one.task.program { Some(wait) } else { None };
    own.into_iter().chain(&one.before).flat_map(|wait| &wait.conditions)
}
