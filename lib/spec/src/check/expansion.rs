//! Limits what a spec implies without spelling it out. A short document can imply the product of two of its
//! lists, so these sizes are computed before anything is generated.

use berth_types::job_spec::{Boundary, SPEC_BYTES_MAX, scope_of};

use crate::code::Code;
use crate::diagnostic::Diagnostic;
use crate::diagnostic::wording::with_separators;
use crate::fields::{JobFields, TaskFields};
use crate::reader::{Reader, Slot, Spanned};
use crate::shape::job::TaskList;

/// Maximum number of dependencies that `on_failure` and `finally` may imply.
const IMPLIED_DEPENDENCIES_MAX: usize = 50_000;

/// Returns `None` after reporting an error if the generated tasks and dependencies would be too large.
pub(crate) fn check_expansion(job: &JobFields, reader: &mut Reader<'_>) -> Option<()> {
    let mut earlier = tasks(&job.tasks).len();
    let mut implied = 0;
    for handlers in [&job.on_failure, &job.finally].into_iter().filter_map(Slot::valid) {
        let list = &handlers.value.tasks;
        let first_tasks =
            list.iter().filter(|task| is_top_level(task) && matches!(task.value.after, Slot::Absent));
        implied += earlier * first_tasks.count();
        earlier += list.len();

        if implied > IMPLIED_DEPENDENCIES_MAX {
            let message = format!(
                "tasks without `after` depend on all earlier tasks, which makes {} dependencies, but the \
                 limit is {}",
                with_separators(implied as u64),
                with_separators(IMPLIED_DEPENDENCIES_MAX as u64)
            );
            let diagnostic = Diagnostic::new(Code::TooLarge, handlers.key, message).at_path(&handlers.path);
            return reader.reject(diagnostic.help("let the tasks of this list run `after` its first one"));
        }
    }

    check_preconditions(job, reader)
}

/// Each task without dependencies gets a precondition for each of the job's inputs.
fn check_preconditions(job: &JobFields, reader: &mut Reader<'_>) -> Option<()> {
    let Some(inputs) = job.inputs.valid() else { return Some(()) };
    let is_first = |task: &&Spanned<TaskFields>| {
        is_top_level(task)
            && (task.value.after.value().is_none_or(Vec::is_empty)
                || task.value.trigger_rule.value().is_some_and(|rule| rule.0.is_none()))
    };

    let bytes_per_task: usize = inputs.value.0.iter().map(|input| input.value.0.uri.to_string().len()).sum();
    let first_task_count = tasks(&job.tasks).iter().filter(is_first).count();
    if bytes_per_task * first_task_count <= SPEC_BYTES_MAX {
        return Some(());
    }

    let message = "the job is too large, because each task without `after` waits for all of these inputs";
    let diagnostic = Diagnostic::new(Code::TooLarge, inputs.key, message).at_path(&inputs.path);
    reader.reject(diagnostic.help("let the tasks run `after` one first task"))
}

fn is_top_level(task: &Spanned<TaskFields>) -> bool {
    scope_of(task.value.full_name()).is_none() && task.value.boundary() != Some(Boundary::Exit)
}

fn tasks(list: &Slot<TaskList>) -> &[Spanned<TaskFields>] {
    list.value().map_or(&[], |list| &list.tasks)
}
