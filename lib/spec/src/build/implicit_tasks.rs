//! Generates the tasks that a spec implies: preconditions, postconditions, `on_failure` and `finally`.
//!
//! The scheduler only runs a graph of tasks, so conditions become `wait` tasks. If `load` has both kinds,
//! `expand` changes the graph like this:
//!
//! ```text
//! before   fetch -> load -> report
//! after    fetch -> load-ready -> load -> load-check -> report
//! ```
//!
//! `merge_handlers` runs earlier, before the graph is checked. It turns `on_failure` and `finally` into tasks
//! with dependencies and a trigger rule, which says for which results of its dependencies a task runs.

use std::collections::{BTreeMap, BTreeSet};

use berth_types::job_spec::template::{Element, Template, Variable};
use berth_types::job_spec::{
    AllowFailure, Boundary, ConditionKind, Count, ExecutorKind, FULL_NAME_MAX, TaskRole, TaskSpec, Trigger,
    Wait, link_groups, local_name, resolve_name, scope_of,
};
use berth_types::name::NAME_MAX;
use berth_types::time::Millis;

use crate::fields::JobFields;
use crate::reader::{Slot, Spanned};
use crate::shape::job::TaskList;
use crate::shape::text::{TaskName, TriggerWord};

/// A task with its preconditions and postconditions.
pub(crate) struct Conditional {
    pub(crate) task: TaskSpec,
    pub(crate) before: Option<Wait>,
    pub(crate) after: Option<Wait>,
}

/// Where a task of the source is once the wait tasks have been inserted.
struct NewIndex {
    own: u16,
    /// The task that its dependents wait for: its postcondition task, or else itself.
    awaited: u16,
}

/// Returns the tasks in order, with a wait task inserted for each set of conditions. Dependents of a task
/// also depend on its postconditions.
pub(crate) fn expand(tasks: Vec<Conditional>) -> Vec<TaskSpec> {
    let mut names: BTreeSet<String> = tasks.iter().map(|conditional| conditional.task.name.clone()).collect();

    // A group has no volumes or constraints, so the inputs that it waits for are checked where its first task runs.
    let first_members = Vec::from_iter(tasks.iter().map(|Conditional { task, before, .. }| {
        if !task.is_entry() || before.is_none() {
            return None;
        }

        let prefix = format!("{}.", task.name);
        let mut all = tasks.iter().map(|other| &other.task);
        all.find(|other| other.name.starts_with(&prefix) && other.executor().is_some()).cloned()
    }));

    let mut all: Vec<TaskSpec> = Vec::with_capacity(tasks.len());
    let mut indexes: Vec<NewIndex> = Vec::with_capacity(tasks.len());
    let next_index = |all: &[TaskSpec]| u16::try_from(all.len()).unwrap_or(u16::MAX);

    for (Conditional { mut task, before, after }, first_member) in tasks.into_iter().zip(first_members) {
        // Inserting tasks shifts positions. The tasks are in dependency order, so `indexes` already has the
        // new position of every task that this one depends on.
        for earlier in &mut task.after {
            *earlier = indexes[usize::from(*earlier)].awaited;
        }

        if let Some(wait) = before {
            let named = wait.named_variables();
            let name = reserve_name(&task, &mut names, "ready");
            let mut ready = condition_task(first_member.as_ref().unwrap_or(&task), name, wait);

            // The first task that uses the run's directory chooses its node, and a wait would choose without regard
            // to what the task needs.
            ready.env.retain(|(name, value)| {
                named.contains(name) || value.variables().all(|variable| *variable != Variable::RunDir)
            });

            // The wait task takes over the decision whether to run, so that nothing is awaited for a task
            // that is skipped. An `if` that is evaluated for each item of an array has to stay on the array.
            ready.after = std::mem::take(&mut task.after);
            ready.trigger = std::mem::take(&mut task.trigger);
            if !task.is_per_item() {
                ready.flow.condition = task.flow.condition.take();
            }
            task.after.push(next_index(&all));
            all.push(ready);
        }

        let own = next_index(&all);
        let check = after.map(|wait| postcondition_task(&task, own, &mut names, wait));

        all.push(task);
        let awaited = if check.is_some() { next_index(&all) } else { own };
        indexes.push(NewIndex { own, awaited });
        all.extend(check);
    }

    // The job's rules have yet to check that the source of a `for_each` is an earlier task.
    for task in &mut all {
        if let Count::LengthOf { task: source, .. } = &mut task.count {
            *source = indexes[usize::from(*source)].own;
        }
    }

    link_groups(&mut all);
    all
}

/// Returns a task that polls conditions of `task`, with the same view of files and stores.
fn condition_task(task: &TaskSpec, name: String, wait: Wait) -> TaskSpec {
    // Only a command reads arbitrary variables. Other conditions need constants such as `HTTPS_PROXY` at most, and
    // should not depend on the secrets, outputs and run directory that the task uses.
    let has_command = wait.conditions.iter().any(|condition| condition.kind == ConditionKind::Command);
    let is_array = task.count != Count::Single;
    let is_inherited = |value: &Template| {
        if has_command {
            private_variable(value, is_array).is_none()
        } else {
            value.variables().next().is_none()
        }
    };

    let mut waiting = TaskSpec::waiting_for(task, name, wait);
    waiting.env = task.env.iter().filter(|(_, value)| is_inherited(value)).cloned().collect();

    // The user of a container belongs to its image, and conditions are polled outside of it.
    if task.executor() != Some(ExecutorKind::Container) {
        waiting.security.user = task.security.user;
    }
    waiting
}

/// Returns a variable in `template` that would have another value in a task's conditions than in the task itself.
pub(crate) fn private_variable(template: &Template, is_array: bool) -> Option<&Variable> {
    template.variables().find(|variable| match variable {
        Variable::TaskName | Variable::Attempt | Variable::TaskValue | Variable::TaskField(_) => true,
        Variable::TaskIndex | Variable::TaskCount | Variable::Output { element: Element::OwnIndex, .. } => {
            is_array
        }
        _ => false,
    })
}

/// Returns the task that waits for the postconditions of `task`, which has this position in the job.
fn postcondition_task(task: &TaskSpec, position: u16, names: &mut BTreeSet<String>, wait: Wait) -> TaskSpec {
    let mut check = condition_task(task, reserve_name(task, names, "check"), with_default_timeout(wait));
    check.after = vec![position];
    check.flow.is_postcondition = true;
    check.flow.setup = task.flow.setup;
    check.flow.allow_failure = task.flow.allow_failure.filter(|allowed| *allowed == AllowFailure::Always);

    // By default, a task runs only if all its dependencies succeeded. If some items of an array are skipped,
    // the postconditions must still be checked for the sake of the others.
    let can_skip_items = task.is_per_item() || !task.flow.skip_exit_codes.is_empty();
    if task.count != Count::Single && can_skip_items {
        check.trigger = Trigger::NoneFailedMinOneSuccess;
    }
    check
}

/// Sets the default timeout for postconditions. They must hold as soon as the task exits, so the timeout
/// allows a single poll, or just enough polls to satisfy `stable_for`.
fn with_default_timeout(wait: Wait) -> Wait {
    let stable = wait
        .conditions
        .iter()
        .filter_map(|condition| condition.settings.get("stable_for")?.as_number())
        .max();
    let timeout = Millis(stable.map_or(1, |ms| ms + 2 * wait.every.0));
    Wait { timeout: wait.timeout.or(Some(timeout)), ..wait }
}

/// Returns a name for the task that waits for the preconditions or postconditions of `parent`, in the same group.
/// Adds it to the `names` that are taken.
fn reserve_name(parent: &TaskSpec, names: &mut BTreeSet<String>, purpose: &str) -> String {
    // Shorten the parent's name to leave room for a hyphen, the purpose and two digits.
    let local = local_name(&parent.name).len();
    let scope = parent.name.len() - local;
    let room = NAME_MAX.min(FULL_NAME_MAX.saturating_sub(scope)).saturating_sub(purpose.len() + 3).max(1);
    let base = &parent.name[..scope + local.min(room)];

    let numbers = std::iter::once(String::new()).chain((2..).map(|number: u32| number.to_string()));
    let name = numbers.map(|number| format!("{base}-{purpose}{number}")).find(|name| !names.contains(name));
    let name = name.expect("the sequence of name suffixes is infinite, so one is always unused");
    names.insert(name.clone());
    name
}

/// Moves the `on_failure` and `finally` tasks into `tasks`. A moved task without an `after` field depends on
/// all tasks in the preceding lists, in the order `tasks`, `on_failure`, `finally`. A task that
/// depends on a preceding list gets the trigger rule of its own list, unless it sets `trigger_rule`.
pub(crate) fn merge_handlers(job: &mut JobFields) {
    let Slot::Valid(tasks) = &mut job.tasks else { return };
    let lists = [
        (&mut job.on_failure, TaskRole::OnFailure, Trigger::AllDoneMinOneFailed),
        (&mut job.finally, TaskRole::Finally, Trigger::AllDone),
    ];

    for (slot, role, trigger) in lists {
        let Slot::Valid(list) = std::mem::replace(slot, Slot::Absent) else { continue };
        let TaskList { tasks: handlers, complete, .. } = list.value;
        let named = tasks.value.tasks.iter().filter(|task| task.value.boundary() != Some(Boundary::Entry));
        let before = Vec::from_iter(named.filter_map(|task| Some(task.value.name.value()?.0.clone())));
        let own = Vec::from_iter(handlers.iter().map(|task| task.value.full_name().to_owned()));

        // Maps each name to whether its task is in a preceding list. This list's names are included, because
        // a member of a group can shadow an earlier task with the same short name.
        let is_earlier = BTreeMap::from_iter(
            own.iter()
                .map(|name| (name.as_str(), false))
                .chain(before.iter().map(|name| (name.as_str(), true))),
        );

        tasks.value.complete &= complete;
        for mut task in handlers {
            let is_top_level =
                scope_of(task.value.full_name()).is_none() && task.value.boundary() != Some(Boundary::Exit);
            if is_top_level && matches!(task.value.after, Slot::Absent) {
                let names = before.iter().map(|name| task.with(TaskName(name.clone()))).collect();
                task.value.after = Slot::Valid(task.with(names));
            }

            let follows_earlier_list =
                task.value.after.value().into_iter().flatten().any(|name: &Spanned<TaskName>| {
                    resolve_name(task.value.full_name(), &name.value.0, |name| is_earlier.get(name))
                        == Some(&true)
                });
            if follows_earlier_list && matches!(task.value.trigger_rule, Slot::Absent) {
                task.value.trigger_rule = Slot::Valid(task.with(TriggerWord(Some(trigger))));
            }
            tasks.value.tasks.push(task);
        }
        tasks.value.roles.resize(tasks.value.tasks.len(), role);
    }
}
