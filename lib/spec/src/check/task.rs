//! The checks of a single task that need its fields as they were written.
//!
//! Each field has already been read on its own into a `Slot`, which is absent, invalid or valid. The checks
//! avoid follow-up errors: an invalid field has been reported, and in a map that is `incomplete`, an absent
//! field may only be misspelled.
//!
//! A task's executor is the field that says what it runs, such as `exec` or `sql`. An array is a task with
//! `count` or `for_each`, both of which are in `count` by now.

use berth_types::job_spec::template::Variable;
use berth_types::job_spec::{Trigger, Wait};

use crate::build::implicit_tasks::private_variable;
use crate::code::Code;
use crate::diagnostic::Diagnostic;
use crate::diagnostic::wording::{list, quote};
use crate::fields::TaskFields;
use crate::reader::object::{Object, Presence};
use crate::reader::{Reader, Slot, Spanned};
use crate::syntax::source::Span;

pub(super) fn check(task: &Spanned<TaskFields>, reader: &mut Reader<'_>) {
    check_executor(task, reader);
    check_image(&task.value, reader);
    check_connections(&task.value, reader);
    check_conditions(&task.value, reader);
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

/// Rejects `connections` on a task that runs no program of the user's, which could read the variables.
fn check_connections(task: &TaskFields, reader: &mut Reader<'_>) {
    let has_no_program = task.sql.value().is_some() || task.remote.value().is_some();
    if has_no_program && let Some(connections) = task.connections.valid() {
        let message = "`connections` has no effect on `sql` and `remote` tasks";
        reader.report(connections.diagnostic(Code::IllegalValue, message).help("remove it"));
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
        present(&fields.notify, "notify"),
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
