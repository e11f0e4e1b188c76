//! Rules for the use of a tenant's variables and of a job's previous success.

use std::collections::BTreeMap;

use super::spelling::nearest;
use super::{Checked, Violation, ensure};
use crate::job_spec::references::{KEPT_OUTPUTS_MAX, VARIABLES_USED_MAX};
use crate::job_spec::{Count, JobSpec, References};

pub(super) fn check(job: &JobSpec) -> Checked {
    let Some(references) = References::of(job) else { return Ok(()) };
    let too_many = format_args!("uses more than {VARIABLES_USED_MAX} of the tenant's variables");
    ensure("tasks", references.variables.len() <= VARIABLES_USED_MAX, too_many)?;

    let has_runs = job.service.is_none() || !references.uses_previous;
    ensure("kind", has_runs, "a service never succeeds, so it cannot use `previous`")?;

    let too_many = format_args!("uses more than {KEPT_OUTPUTS_MAX} outputs of the previous success");
    ensure("tasks", references.previous_outputs.len() <= KEPT_OUTPUTS_MAX, too_many)?;
    references.previous_outputs.iter().try_for_each(|(task, key)| check_output(job, task, key))?;
    check_branches(job, &references.previous_readers)
}

/// Rejects readers of the previous success on both sides of a branch. One is always skipped, so no run would count.
fn check_branches(job: &JobSpec, readers: &[u16]) -> Checked {
    let tasks = readers.iter().map(|position| &job.tasks[usize::from(*position)]);
    let by_condition = BTreeMap::from_iter(
        tasks.filter_map(|task| Some((task.flow.condition.as_ref()?.text(), &task.name))),
    );
    for (condition, name) in &by_condition {
        let Some(negated) = condition.strip_prefix('!') else { continue };
        let bare = negated.strip_prefix('(').and_then(|rest| rest.strip_suffix(')'));
        if let Some(other) = by_condition.get(negated).or_else(|| by_condition.get(bare?)) {
            let cause = format_args!(
                "`{other}` and `{name}` both use `previous`, and one is always skipped, so no run would count as a success"
            );
            let help = "use `previous` only in a task before the branch, not in a parameter's default, and pass the value on as an output";
            return Err(Violation::new("tasks", cause).with_help(help));
        }
    }
    Ok(())
}

fn check_output(job: &JobSpec, name: &str, key: &str) -> Checked {
    let variable = format!("previous.tasks.{name}.outputs.{key}");
    let cannot_use = |reason: &str, help: &str| {
        let violation = Violation::new("tasks", format_args!("cannot use `{variable}`: {reason}"));
        Err(violation.at_variable(&variable).with_help(help))
    };

    let Some((_, task)) = job.task(name).filter(|(_, task)| task.boundary().is_none()) else {
        let similar = nearest(name, job.tasks.iter().map(|task| task.name.as_str()));
        let help = similar.map(|similar| format!("did you mean `{similar}`?"));
        let help = help.as_deref().unwrap_or("name one of this job's tasks, with its groups");
        return cannot_use(&format!("unknown task `{name}`"), help);
    };
    if task.count != Count::Single {
        return cannot_use(&format!("`{name}` is an array"), "collect the value in a single task after it");
    }
    Ok(())
}
