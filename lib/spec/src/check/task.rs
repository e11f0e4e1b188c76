//! Checks between the fields of one task.

use berth_types::job_spec::template::Variable;
use berth_types::job_spec::{ExecutorKind, GANG_MAX, TaskFile, Trigger};

use crate::code::Code;
use crate::diagnostic::Diagnostic;
use crate::diagnostic::wording::{grouped, list, quote};
use crate::fields::{ResourceFields, RetryFields, TaskFields};
use crate::reader::{At, Reader, Slot};
use crate::shape::task::CountShape;
use crate::shape::template::place_within;
use crate::syntax::source::Span;

/// Notes what is wrong between the fields of a task.
pub(super) fn check(task: &At<TaskFields>, reader: &mut Reader<'_>) {
    one_executor(task, reader);
    when(&task.value, reader);
    if let Some(resources) = task.value.resources.value() {
        memory_max(resources, reader);
    }
    fits_executor(&task.value, reader);
    values(&task.value, reader);
    gang(&task.value, reader);
    if let Some(retry) = task.value.retry.value() {
        backoff(retry, reader);
    }
}

/// Refuses a rule about earlier tasks where there are none.
fn when(task: &TaskFields, reader: &mut Reader<'_>) {
    let Some(when) =
        task.when.good().filter(|when| when.value.0.is_some_and(|rule| rule != Trigger::default()))
    else {
        return;
    };
    if matches!(task.after, Slot::Absent) && !task.doubtful {
        let message = format!("{} has `when`, but comes after no task", called(task));
        let found = when.mistake(Code::IllegalValue, message);
        reader.note(found.help("name the tasks before it: `after: [NAME]`"));
    }
}

fn gang(task: &TaskFields, reader: &mut Reader<'_>) {
    let size = match task.count.value() {
        Some(CountShape::Fixed(count)) => *count as usize,
        Some(CountShape::Each(values)) => values.len(),
        Some(CountShape::LengthOf { .. }) | None => 1,
    };
    match (task.gang.good().filter(|gang| gang.value.0), task.gang_timeout.good()) {
        (Some(gang), _) if size > GANG_MAX as usize => {
            let found = gang.mistake(
                Code::IllegalValue,
                format!("a gang has at most {GANG_MAX} tasks, and `count` gives {size}"),
            );
            reader.note(found.help("make fewer tasks, each with more resources"));
        }
        (None, Some(timeout)) if !matches!(task.gang, Slot::Bad) => {
            let found = timeout
                .mistake(Code::IllegalValue, format!("{} has `gang_timeout`, but is no gang", called(task)));
            reader.note(found.help("add `gang: true`"));
        }
        _ => {}
    }
}

/// Notes `task.value` in a task whose `count` names no values.
fn values(task: &TaskFields, reader: &mut Reader<'_>) {
    let count = task.count.good().map(|count| &count.value);
    if matches!(count, Some(CountShape::Each(_) | CountShape::LengthOf { .. }))
        || matches!(task.count, Slot::Bad)
    {
        return;
    }
    for (template, span, path) in task.templates() {
        if template.variables().any(|variable| *variable == Variable::TaskValue) {
            let span = place_within(reader, span, "task.value");
            let found =
                Diagnostic::new(Code::Variable, span, "`task.value` has no value: `count` names none");
            reader.note(found.at_path(path).help("give `count` a list of values, such as [de, fr]"));
        }
    }
}

/// How messages name a task.
pub(super) fn called(task: &TaskFields) -> String {
    task.name.value().map_or_else(|| "this task".to_owned(), |name| format!("task \"{}\"", name.0))
}

fn one_executor(task: &At<TaskFields>, reader: &mut Reader<'_>) {
    fn seen<T>(slot: &Slot<T>, kind: &'static str) -> Option<(&'static str, Option<Span>)> {
        match slot {
            Slot::Absent => None,
            Slot::Bad => Some((kind, None)),
            Slot::Good(at) => Some((kind, Some(at.key))),
        }
    }
    let fields = &task.value;
    let mut given: Vec<_> = [
        seen(&fields.exec, "exec"),
        seen(&fields.docker, "docker"),
        seen(&fields.transfer, "transfer"),
        seen(&fields.wait, "wait"),
        seen(&fields.remote, "remote"),
        seen(&fields.fake, "fake"),
    ]
    .into_iter()
    .flatten()
    .collect();
    let words = list(["exec", "docker", "transfer", "wait", "remote", "fake"]);
    if given.is_empty() && !fields.doubtful {
        let place = fields.name.good().map_or(task.span, |name| name.span);
        let message = format!("{} has no executor", called(fields));
        reader.note(
            Diagnostic::new(Code::Executor, place, message)
                .at_path(task.path.clone())
                .why(format!("an executor is one of {words}"))
                .help("for example `exec: { command: [\"./run.sh\"] }`"),
        );
    }
    given.sort_by_key(|(_, span)| *span);
    let [(first, first_span), .., (last, last_span)] = given.as_slice() else { return };
    let message = format!("{} has {} executors; it needs exactly one", called(fields), given.len());
    let mut found = Diagnostic::new(Code::Executor, last_span.unwrap_or(task.span), message)
        .at_path(task.path.clone())
        .help(format!("keep `{first}` or `{last}`; what must run in both places is two tasks"));
    if let Some(first_span) = first_span {
        found = found.related(*first_span, "the first one");
    }
    reader.note(found);
}

/// The kind of the task's program, if it has one.
fn kind(task: &TaskFields) -> Option<ExecutorKind> {
    let exec = task.exec.value().map(|_| ExecutorKind::Exec);
    let docker = || task.docker.value().map(|_| ExecutorKind::Docker);
    let transfer = || {
        let is_any =
            task.transfer.value().is_some() || task.wait.value().is_some() || task.remote.value().is_some();
        is_any.then_some(ExecutorKind::Transfer)
    };
    exec.or_else(docker).or_else(transfer).or_else(|| task.fake.value().map(|_| ExecutorKind::Fake))
}

/// Notes files and rights that the executor of the task cannot give.
fn fits_executor(task: &TaskFields, reader: &mut Reader<'_>) {
    let Some(kind) = kind(task) else { return };
    let files = task.files.good().and_then(|at| Some(at.with(TaskFile::list_mistake(&at.value.0, kind)?)));
    let rights = task.rights.good().and_then(|at| Some(at.with(at.value.rights()?.mistake_of(kind)?)));
    for at in files.into_iter().chain(rights) {
        reader.note(at.mistake(Code::IllegalValue, &at.value));
    }
}

fn memory_max(resources: &ResourceFields, reader: &mut Reader<'_>) {
    let (Some(memory), Some(max)) = (resources.memory.good(), resources.memory_max.good()) else { return };
    if max.value.0 >= memory.value.0 {
        return;
    }
    let (asked, limit) = (grouped(memory.value.0), grouped(max.value.0));
    let message = format!("`memory_max` is {limit} bytes, less than `memory` with {asked} bytes");
    let mut found = max
        .mistake(Code::MemoryMax, message)
        .why("the task would be ended before it used what it asks for")
        .help("raise `memory_max`, or leave it out");
    if memory.span != memory.key {
        found = found.related(memory.span, "asked for here");
    }
    reader.note(found);
}

fn backoff(retry: &RetryFields, reader: &mut Reader<'_>) {
    let Some(backoff) = retry.backoff.value() else { return };
    let (Some(initial), Some(max)) = (backoff.initial.good(), backoff.max.good()) else { return };
    if initial.value.0 <= max.value.0 {
        return;
    }
    let message =
        format!("`initial` is {}, longer than {} with {}", initial.value.0, quote("max"), max.value.0);
    let longest = initial.value.0;
    reader
        .note(initial.mistake(Code::IllegalValue, message).help(format!("write `max: {longest}` or longer")));
}
