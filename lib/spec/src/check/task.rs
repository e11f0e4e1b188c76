//! Cross-field validation within a single task.
//!
//! Each field has already been read on its own into a `Slot`, which is absent, invalid or valid. The checks
//! avoid follow-up errors: an invalid field has been reported, and in a map that is `incomplete`, an absent
//! field may only be misspelled.
//!
//! A task's executor is the field that says what it runs, such as `exec` or `sql`. An array is a task with
//! `count` or `for_each`, both of which are in `count` by now. A gang is an array whose tasks start together.

use berth_types::job_spec::template::Variable;
use berth_types::job_spec::{ExecutorKind, GANG_MAX, PlacementOptions, TaskFile, Trigger, Wait};

use crate::build::implicit_tasks::private_variable;
use crate::code::Code;
use crate::diagnostic::Diagnostic;
use crate::diagnostic::wording::{list, quote, with_separators};
use crate::fields::{ResourceFields, RetryFields, TaskFields};
use crate::reader::object::{Object, Presence};
use crate::reader::{Reader, Slot, Spanned};
use crate::shape::task::CountShape;
use crate::shape::template::variable_span;
use crate::syntax::source::Span;

pub(super) fn check(task: &Spanned<TaskFields>, reader: &mut Reader<'_>) {
    check_executor(task, reader);
    check_image(&task.value, reader);
    check_trigger_rule(&task.value, reader);
    if let Some(resources) = task.value.resources.value() {
        check_memory_max(resources, reader);
    }
    check_executor_support(&task.value, reader);
    check_task_value(&task.value, reader);
    check_conditions(&task.value, reader);
    check_gang(&task.value, reader);
    check_max_parallel(&task.value, reader);
    if let Some(retry) = task.value.retry.value() {
        check_backoff(retry, reader);
    }
}

/// Reports an error if a task sets `trigger_rule` but has no dependencies.
fn check_trigger_rule(task: &TaskFields, reader: &mut Reader<'_>) {
    let Some(given) = task.trigger_rule.valid() else { return };
    if given.value.0.is_none_or(|rule| rule == Trigger::default()) {
        return;
    }

    if matches!(task.after, Slot::Absent) && !task.incomplete {
        let message = format!("{} sets `trigger_rule` but has no dependencies", describe_task(task));
        let diagnostic = given.diagnostic(Code::IllegalValue, message);
        reader.report(diagnostic.help("list its dependencies: `after: [NAME]`"));
    }
}

/// Rejects a trigger rule that counts the successful tasks of an array with postconditions. Those hold or fail
/// for the whole array, so its tasks have no results of their own.
pub(super) fn check_partial_success<'a>(
    task: &TaskFields,
    mut upstream: impl Iterator<Item = &'a TaskFields>,
    reader: &mut Reader<'_>,
) {
    let Some(given) = task.trigger_rule.valid() else { return };
    let Some(rule @ (Trigger::AllFailed | Trigger::OneSuccess | Trigger::AllDoneMinOneSuccess)) =
        given.value.0
    else {
        return;
    };

    if let Some(array) =
        upstream.find(|task| task.count.value().is_some() && task.postconditions.value().is_some())
    {
        let message = format!(
            "`{}` cannot count the tasks of {}, because its postconditions apply to the whole array",
            rule.as_str(),
            describe_task(array)
        );
        let help = "move the postconditions to a separate `wait` task";
        reader.report(given.diagnostic(Code::IllegalValue, message).help(help));
    }
}

/// Requires a container to have an image. The field cannot simply be declared as required, because the same
/// definition is used for `container` in the job's `defaults`, which may omit it.
fn check_image(task: &TaskFields, reader: &mut Reader<'_>) {
    if let Some(container) = task.container.valid()
        && matches!(container.value.image, Slot::Absent)
        && !container.value.incomplete
    {
        let message = format!("missing field `image` in container of {}", describe_task(task));
        reader.report(container.diagnostic(Code::Missing, message).help("add `image: ...`"));
    }
}

fn check_gang(task: &TaskFields, reader: &mut Reader<'_>) {
    let size = match task.count.value() {
        Some(CountShape::Fixed(count)) => *count as usize,
        Some(CountShape::Each(values)) => values.len(),
        // A size that is only known at run time cannot be checked here.
        Some(CountShape::LengthOf { .. } | CountShape::Param(_)) | None => 1,
    };

    let gang = task.gang.valid().filter(|gang| gang.value.0);
    if let Some(gang) = gang
        && size > GANG_MAX as usize
    {
        let message = format!("a gang can have at most {GANG_MAX} tasks, but the array has {size}");
        let help = "use fewer tasks with more resources each";
        reader.report(gang.diagnostic(Code::IllegalValue, message).help(help));
    }

    let may_be_gang = gang.is_some() || matches!(task.gang, Slot::Invalid);
    if !may_be_gang && let Some(timeout) = task.gang_timeout.valid() {
        let message = format!("{} sets `gang_timeout` but is not a gang", describe_task(task));
        reader.report(timeout.diagnostic(Code::IllegalValue, message).help("add `gang: true`"));
    }
}

fn check_max_parallel(task: &TaskFields, reader: &mut Reader<'_>) {
    let Some(limit) = task.max_parallel.valid() else { return };
    let is_array = !matches!(task.count, Slot::Absent) || task.incomplete;
    let is_gang = task.gang.value().is_some_and(|gang| gang.0);
    if let Some(error) = PlacementOptions::max_parallel_error(is_array, is_gang) {
        reader.report(limit.diagnostic(Code::IllegalValue, error));
    }
}

/// Reports an error if a task uses `${task.value}` without `for_each`.
fn check_task_value(task: &TaskFields, reader: &mut Reader<'_>) {
    let count = task.count.valid().map(|count| &count.value);
    let has_for_each =
        matches!(count, Some(CountShape::Each(_) | CountShape::LengthOf { .. } | CountShape::Param(_)));
    if has_for_each || matches!(task.count, Slot::Invalid) {
        return;
    }

    for (template, span, path) in task.templates() {
        if template.variables().any(Variable::is_task_value) {
            let span = variable_span(reader, span, "task.value");
            let diagnostic =
                Diagnostic::new(Code::Variable, span, "`task.value` is undefined without `for_each`");
            reader.report(
                diagnostic.at_path(path).help("set `for_each` to a list of values, such as [de, fr]"),
            );
        }
    }
}

/// Rejects preconditions and postconditions that rely on something that only the task itself has. They would check
/// something else than they seem to, and might pass.
fn check_conditions(task: &TaskFields, reader: &mut Reader<'_>) {
    for wait in [&task.preconditions, &task.postconditions].into_iter().filter_map(Slot::valid) {
        let conditions = &wait.value.0.conditions;
        if let Some(condition) = conditions.iter().find(|condition| condition.is_relative_path()) {
            let message = format!(
                "{} is in the task's working directory, which its conditions cannot see",
                quote(&condition.subject.to_string())
            );
            reader.report(wait.diagnostic(Code::IllegalValue, message).help("use /PATH or ${run.dir}/PATH"));
        }

        if let Some(variable) = private_variable_in(&wait.value.0, task) {
            let message = format!("a condition cannot depend on {}", quote(&variable.to_string()));
            let diagnostic = wait
                .diagnostic(Code::Variable, message)
                .why("a separate task checks it, once for all indexes and attempts")
                .help("write the value out, or use a `wait` task");
            reader.report(diagnostic);
        }
    }
}

/// Returns a [`private_variable`] that a condition uses, directly or through the task's `env`.
fn private_variable_in<'a>(wait: &'a Wait, task: &'a TaskFields) -> Option<&'a Variable> {
    let named = wait.named_variables();
    let env = task.env.value().into_iter().flat_map(|env| &env.0);
    let through_env = env.filter(|(name, _)| named.contains(name)).map(|(_, value)| &value.value.0);

    let is_array = task.count.value().is_some();
    let subjects = wait.conditions.iter().map(|condition| &condition.subject);
    subjects.chain(through_env).find_map(|template| private_variable(template, is_array))
}

/// Describes a task for use in messages.
pub(super) fn describe_task(task: &TaskFields) -> String {
    task.name.value().map_or_else(|| "this task".to_owned(), |name| format!("task \"{}\"", name.0))
}

fn check_executor(task: &Spanned<TaskFields>, reader: &mut Reader<'_>) {
    fn present<T>(slot: &Slot<T>, kind: &'static str) -> Option<(&'static str, Option<Span>)> {
        match slot {
            Slot::Absent => None,
            Slot::Invalid => Some((kind, None)),
            Slot::Valid(at) => Some((kind, Some(at.key))),
        }
    }

    let fields = &task.value;
    let mut given: Vec<_> = [
        present(&fields.exec, "exec"),
        present(&fields.python, "python"),
        present(&fields.container, "container"),
        present(&fields.transfer, "transfer"),
        present(&fields.wait, "wait"),
        present(&fields.wait_for_run, "wait_for_run"),
        present(&fields.delay, "delay"),
        present(&fields.tasks, "tasks"),
        present(&fields.remote, "remote"),
        present(&fields.sql, "sql"),
        present(&fields.duckdb, "duckdb"),
        present(&fields.approval, "approval"),
        present(&fields.job, "job"),
        present(&fields.fake, "fake"),
    ]
    .into_iter()
    .flatten()
    .collect();

    let names = list(TaskFields::LAYOUT.names(Presence::Executor));
    if given.is_empty() && !fields.incomplete {
        let span = fields.name.valid().map_or(task.span, |name| name.span);
        let message = format!("{} has no executor", describe_task(fields));
        reader.report(
            Diagnostic::new(Code::Executor, span, message)
                .at_path(task.path.clone())
                .why(format!("expected one of {names}"))
                .help("for example `exec: { command: [\"./run.sh\"] }`"),
        );
    }

    // If there are several executors, point at the first and the last one in the source.
    given.sort_by_key(|(_, span)| *span);
    let [(first, first_span), .., (last, last_span)] = given.as_slice() else { return };
    let message =
        format!("{} has {} executors, but must have exactly one", describe_task(fields), given.len());
    let mut diagnostic = Diagnostic::new(Code::Executor, last_span.unwrap_or(task.span), message)
        .at_path(task.path.clone())
        .help(format!("keep either `{first}` or `{last}`, or split the task in two"));
    if let Some(first_span) = first_span {
        diagnostic = diagnostic.related(*first_span, "first executor");
    }
    reader.report(diagnostic);
}

/// Returns the task's executor kind, if it has one.
fn kind(task: &TaskFields) -> Option<ExecutorKind> {
    if task.exec.value().is_some() || task.python.value().is_some() {
        return Some(ExecutorKind::Exec);
    }
    if task.container.value().is_some() {
        return Some(ExecutorKind::Container);
    }

    let uses_transfer_executor = task.transfer.value().is_some()
        || task.wait.value().is_some()
        || task.remote.value().is_some()
        || task.sql.value().is_some();
    if uses_transfer_executor {
        return Some(ExecutorKind::Transfer);
    }

    task.fake.value().map(|_| ExecutorKind::Fake)
}

/// Reports files, security settings and stop options that the task's executor does not support.
fn check_executor_support(task: &TaskFields, reader: &mut Reader<'_>) {
    let Some(kind) = kind(task) else { return };

    if let Some(files) = task.files.valid()
        && let Some(error) = TaskFile::list_error(&files.value.0, kind)
    {
        reader.report(files.diagnostic(Code::IllegalValue, error));
    }

    if let Some(security) = task.security.valid()
        && let Some(rights) = security.value.rights()
        && let Some(error) = rights.validation_error_for(kind)
    {
        reader.report(security.diagnostic(Code::IllegalValue, error));
    }

    // Neither runs a program of the user's that could read the variables.
    let has_no_program = task.sql.value().is_some() || task.remote.value().is_some();
    if has_no_program && let Some(connections) = task.connections.valid() {
        let message = "`connections` has no effect on `sql` and `remote` tasks";
        reader.report(connections.diagnostic(Code::IllegalValue, message).help("remove it"));
    }

    if let Some(error) = task.stop_options().validation_error_for(kind) {
        if let Some(signal) = task.stop_signal.valid() {
            reader.report(signal.diagnostic(Code::IllegalValue, error));
        } else if let Some(scope) = task.stop_scope.valid() {
            reader.report(scope.diagnostic(Code::IllegalValue, error));
        }
    }
}

fn check_memory_max(resources: &ResourceFields, reader: &mut Reader<'_>) {
    let (Some(memory), Some(max)) = (resources.memory.valid(), resources.memory_max.valid()) else { return };
    if memory.is_default() || max.value.0 >= memory.value.0 {
        return;
    }

    let requested = with_separators(memory.value.0);
    let limit = with_separators(max.value.0);
    let message = format!("`memory_max` ({limit} bytes) is less than `memory` ({requested} bytes)");
    let diagnostic = max
        .diagnostic(Code::MemoryMax, message)
        .why("the task would be killed before it could use the memory it requests")
        .help("increase or remove `memory_max`")
        .related(memory.span, "requested here");
    reader.report(diagnostic);
}

fn check_backoff(retry: &RetryFields, reader: &mut Reader<'_>) {
    let Some(backoff) = retry.backoff.value() else { return };
    let (Some(initial), Some(max)) = (backoff.initial.valid(), backoff.max.valid()) else { return };
    if initial.is_default() || max.is_default() || initial.value.0 <= max.value.0 {
        return;
    }

    let message =
        format!("`initial` ({}) is longer than {} ({})", initial.value.0, quote("max"), max.value.0);
    let longest = initial.value.0;
    reader.report(
        initial.diagnostic(Code::IllegalValue, message).help(format!("set `max: {longest}` or longer")),
    );
}
