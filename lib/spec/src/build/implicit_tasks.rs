//! Generates the tasks that a spec implies: preconditions, postconditions, `on_failure` and `finally`.

use berth_types::job_spec::{AllowFailure, Count, TaskRole, TaskSpec, Trigger, Wait};
use berth_types::name::NAME_MAX;
use berth_types::time::Millis;

use crate::fields::{JobFields, TaskFields};
use crate::reader::{Slot, Spanned};
use crate::shape::job::TaskList;
use crate::shape::text::{Name, TriggerWord};

/// A task with its preconditions and postconditions.
pub(crate) struct Conditional {
    pub(crate) task: TaskSpec,
    pub(crate) before: Option<Wait>,
    pub(crate) after: Option<Wait>,
}

/// Returns the tasks in order, with a wait task inserted for each set of conditions. Dependents of a task
/// also depend on its postconditions.
pub(crate) fn expand(tasks: Vec<Conditional>) -> Vec<TaskSpec> {
    let names: Vec<String> = tasks.iter().map(|conditional| conditional.task.name.clone()).collect();
    let mut all: Vec<TaskSpec> = Vec::with_capacity(tasks.len());
    // Two indexes for each task in the source: its new index, and the index that its dependents must wait for
    // (that of its postcondition task, if it has one).
    let mut indexes: Vec<(u16, u16)> = Vec::with_capacity(tasks.len());
    let next_index = |all: &[TaskSpec]| u16::try_from(all.len()).unwrap_or(u16::MAX);
    for Conditional { mut task, before, after } in tasks {
        for earlier in task.after.iter_mut().chain(&mut task.flow.after_each) {
            *earlier = indexes[usize::from(*earlier)].1;
        }
        if let Count::LengthOf { task: earlier, .. } = &mut task.count {
            *earlier = indexes[usize::from(*earlier)].0;
        }
        if let Some(wait) = before {
            let mut ready = condition_task(&task, &names, "ready", wait);
            // Items must not wait for whole upstream arrays, so their inputs are awaited from the start of the run.
            if task.flow.after_each.is_empty() {
                (ready.after, ready.trigger) =
                    (std::mem::take(&mut task.after), std::mem::take(&mut task.trigger));
            }
            if !task.flow.is_per_item() {
                ready.flow.condition = task.flow.condition.take();
            }
            task.after.push(next_index(&all));
            all.push(ready);
        }
        let own = next_index(&all);
        let check = after.map(|wait| {
            let mut check = condition_task(&task, &names, "check", with_default_timeout(wait));
            check.after = vec![own];
            check.flow.is_postcondition = true;
            check.flow.setup = task.flow.setup;
            check.flow.allow_failure =
                task.flow.allow_failure.filter(|allowed| *allowed == AllowFailure::Always);
            if task.count != Count::Single
                && (task.flow.is_per_item() || !task.flow.skip_exit_codes.is_empty())
            {
                // One skipped item must not skip the check.
                check.trigger = Trigger::NoneFailedMinOneSuccess;
            }
            check
        });
        all.push(task);
        indexes.push((own, if check.is_some() { next_index(&all) } else { own }));
        all.extend(check);
    }
    all
}

/// Sets the default timeout for postconditions. They must hold as soon as the task exits, so the timeout
/// allows a single poll, or just enough polls to satisfy `stable_for`.
fn with_default_timeout(wait: Wait) -> Wait {
    let settings = wait.conditions.iter().flat_map(|condition| &condition.settings);
    let stable =
        settings.filter(|(name, _)| name == "stable_for").filter_map(|(_, ms)| ms.parse::<u64>().ok()).max();
    let timeout = Millis(stable.map_or(1, |ms| ms + 2 * wait.every.0));
    Wait { timeout: wait.timeout.or(Some(timeout)), ..wait }
}

/// Creates a uniquely named task that waits for the preconditions or postconditions of `parent`.
fn condition_task(parent: &TaskSpec, names: &[String], purpose: &str, wait: Wait) -> TaskSpec {
    let base = &parent.name[..parent.name.len().min(NAME_MAX - purpose.len() - 3)];
    let numbers = std::iter::once(String::new()).chain((2..).map(|number: u32| number.to_string()));
    let name = numbers.map(|number| format!("{base}-{purpose}{number}")).find(|name| !names.contains(name));
    TaskSpec::waiting_for(
        parent,
        name.expect("the sequence of name suffixes is infinite, so one is always unused"),
        wait,
    )
}

/// Moves the `on_failure` and `finally` tasks into `tasks`. A moved task without an `after` field depends on
/// all tasks in the preceding lists, in the order `tasks`, `on_failure`, `finally`. A task that
/// depends on a preceding list gets the trigger rule of its own list, unless it sets `when`.
pub(crate) fn merge_handlers(job: &mut JobFields) {
    let Slot::Valid(tasks) = &mut job.tasks else { return };
    let lists = [
        (&mut job.on_failure, TaskRole::OnFailure, Trigger::AllDoneMinOneFailed),
        (&mut job.finally, TaskRole::Finally, Trigger::AllDone),
    ];
    for (slot, role, trigger) in lists {
        let Slot::Valid(list) = std::mem::replace(slot, Slot::Absent) else { continue };
        let TaskList { tasks: handlers, complete, .. } = list.value;
        let before: Vec<Spanned<Name>> =
            tasks.value.tasks.iter().filter_map(|task| task.value.name.valid().cloned()).collect();
        tasks.value.complete &= complete;
        tasks.value.tasks.extend(handlers.into_iter().map(|task| after_all(task, &before, trigger)));
        tasks.value.roles.resize(tasks.value.tasks.len(), role);
    }
}

fn after_all(
    mut task: Spanned<TaskFields>,
    before: &[Spanned<Name>],
    trigger: Trigger,
) -> Spanned<TaskFields> {
    if let Slot::Absent = task.value.after {
        let names = before.iter().map(|name| Spanned { span: task.span, ..name.clone() }).collect();
        task.value.after = Slot::Valid(task.with(names));
    }
    let mut after = task.value.after.value().into_iter().flatten();
    if matches!(task.value.when, Slot::Absent)
        && after.any(|name| before.iter().any(|earlier| earlier.value == name.value))
    {
        task.value.when = Slot::Valid(task.with(TriggerWord(Some(trigger))));
    }
    task
}
