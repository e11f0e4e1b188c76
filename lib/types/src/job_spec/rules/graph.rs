//! Rules for the dependencies between tasks, and for groups.
//!
//! Spec validation calls `check` once each task is valid by itself. Tasks refer to each other by position and
//! must be in topological order, so a single pass rules out cycles and computes each task's ancestors.
//!
//! A *group* appears in the task list as two synthetic tasks with the same name: an *entry* before its
//! members and an *exit* after them. A *mapped* group has `count` or `for_each`, and runs its members once
//! per *item* (array index). Within it, item 3 of a task waits only for item 3 of the tasks in its
//! `after_each`. The group's `max_parallel` limits the number of items in progress.

use std::collections::BTreeMap;

use super::spelling::TaskNames;
use super::{Checked, Violation, Violations, distinct, ensure, reachability};
use crate::code::Code;
use crate::job_spec::template::{Template, Variable};
use crate::job_spec::{
    AllowFailure, Count, Group, Predicate, TaskRole, TaskSpec, Trigger, resolve_name, scope_of,
};

/// The maximum `max_parallel` of a group. It bounds the cost of starting an item, which scans all items in
/// progress.
const GROUP_PARALLEL_MAX: u32 = 1_000;

/// Checks that the tasks have distinct names, are in topological order, and use only the outputs of their
/// ancestors. Other tasks may not have finished when they start.
pub(super) fn check(tasks: &[TaskSpec], found: &mut Violations) {
    let limited = tasks.iter().filter(|task| task.is_exit() && task.placement.max_parallel.is_some());
    let limited = limited.filter_map(|exit| exit.flow.group).collect();
    let mut graph =
        Graph { tasks, limited, positions: BTreeMap::new(), ancestors: Vec::with_capacity(tasks.len()) };
    if !found.add(graph.link()) {
        return;
    }

    let mut names = TaskNames::new(graph.positions.keys().copied());
    found.for_each_task(tasks, |position, task, found| {
        found.add(check_trigger_rule(task));
        found.add(graph.check_items(task));
        found.add(graph.check_for_each(position));
        graph.check_outputs(position, &mut names, found);
        found.add(
            graph
                .check_condition(position, &mut names)
                .and_then(|()| reachability::check(task, tasks, |name| graph.find(task, name))),
        );
        found.add(graph.check_postcondition(position));
    });
}

fn check_trigger_rule(task: &TaskSpec) -> Checked {
    if task.trigger == Trigger::default() || task.dependencies().next().is_some() {
        return Ok(());
    }

    let violation = Violation::new("trigger_rule", "is set, but the task has no dependencies");
    Err(violation.with_help("list its dependencies: `after: [NAME]`"))
}

struct Graph<'a> {
    tasks: &'a [TaskSpec],
    /// The groups with `max_parallel`.
    limited: Vec<Group>,
    /// The name of a group stands for its exit.
    positions: BTreeMap<&'a str, usize>,
    /// The ancestors of the tasks that have been checked so far.
    ancestors: Vec<TaskSet>,
}

impl Graph<'_> {
    /// Records the names and ancestors of all tasks. The other checks rely on the structure that this one checks.
    fn link(&mut self) -> Checked {
        let at = |position| move |violation| Violation { task: Some(position), ..violation };

        // A name can hide one of an outer scope, so all of them must be known before any is resolved.
        for position in 0..self.tasks.len() {
            self.add_name(position).map_err(at(position))?;
        }
        for position in 0..self.tasks.len() {
            self.add(position).map_err(at(position))?;
        }
        Ok(())
    }

    fn add_name(&mut self, position: usize) -> Checked {
        let task = &self.tasks[position];
        if task.is_entry() || self.positions.insert(&task.name, position).is_none() {
            return Ok(());
        }

        let violation = Violation::new("name", format_args!("duplicate task name `{}`", task.name));
        Err(violation.with_code(Code::TaskName).with_help("rename one of the tasks"))
    }

    fn find(&self, reader: &TaskSpec, name: &str) -> Option<usize> {
        resolve_name(&reader.name, name, |name| self.positions.get(name).copied())
    }

    /// Checks the next task's dependencies, and records its ancestors.
    fn add(&mut self, position: usize) -> Checked {
        let task = &self.tasks[position];
        let is_in_order = self.tasks[..position].last().is_none_or(|previous| previous.role <= task.role);
        ensure("role", is_in_order, "must follow the order `tasks`, `on_failure`, `finally`")?;

        if task.after.is_empty() {
            ensure("after", task.role == TaskRole::Main, "must not be empty in `on_failure` or `finally`")?;
        }
        let has_dependencies = task.dependencies().next().is_some();
        ensure("tasks", has_dependencies || !task.is_exit(), "must not be empty")?;
        distinct("after", &task.after)?;

        let mut own = TaskSet::new(self.tasks.len());
        for upstream in task.after.iter().copied().map(usize::from) {
            ensure("after", upstream < position, "must refer to an earlier task")?;
            own.insert(upstream);
            own.union_with(&self.ancestors[upstream]);
        }

        self.check_boundaries(position)?;
        self.ancestors.push(own);
        Ok(())
    }

    /// Checks that a postcondition comes directly after the ordinary task that it checks, in the same group.
    fn check_postcondition(&self, position: usize) -> Checked {
        let task = &self.tasks[position];
        let is_checked = |at: usize| {
            let checked = &self.tasks[at];
            at + 1 == position
                && !checked.flow.is_postcondition
                && checked.boundary().is_none()
                && checked.flow.group == task.flow.group
        };
        ensure(
            "is_postcondition",
            !task.flow.is_postcondition
                || matches!(Vec::from_iter(task.dependencies())[..], [at] if is_checked(at.into())),
            "the task must directly follow the task that it checks, and list only that task in `after`",
        )
    }

    /// Checks that each group has one entry and one exit, and that nothing else depends on its entry.
    fn check_boundaries(&self, position: usize) -> Checked {
        let task = &self.tasks[position];
        let needs_group = task.is_exit() || scope_of(&task.name).is_some();
        ensure(
            "name",
            task.flow.group.is_some() || !needs_group,
            "names a group that lacks its entry or exit",
        )?;

        if task.is_entry() {
            let exit = self.positions.get(task.name.as_str()).map(|exit| &self.tasks[*exit]);
            let group = exit.filter(|exit| exit.is_exit()).and_then(|exit| exit.flow.group);
            let is_paired = group.is_some_and(|group| usize::from(group.entry) == position);
            ensure("name", is_paired, "a group must have exactly one entry and one exit")?;
        }

        let follows_entry = task.dependencies().any(|at| self.tasks[usize::from(at)].is_entry());
        ensure("after", !follows_entry, "must refer to the exit of a group, not to its entry")?;

        let Some(entry) = task.flow.group.map(|group| &self.tasks[usize::from(group.entry)]) else {
            return Ok(());
        };
        ensure("role", entry.role == task.role, "must be that of the group")?;
        ensure("name", task.service.is_none(), "a service cannot be in a group")?;
        let shares_items = task.is_exit() || entry.count != Count::Single;
        ensure("count", !shares_items || entry.count == task.count, "must be that of the group")
    }

    /// Checks a member of a group with `count` or `for_each`.
    fn check_items(&self, task: &TaskSpec) -> Checked {
        if task.flow.after_each.is_empty() {
            return Ok(());
        }

        // Find the outermost mapped group around the task, which defines the items.
        let groups =
            std::iter::successors(task.flow.group, |group| self.tasks[usize::from(group.entry)].flow.group);
        let mapped =
            groups.filter(|group| self.tasks[usize::from(group.entry)].count != Count::Single).last();
        let Some(group) = mapped else { return ensure("after", false, "has indexes outside a group") };
        let exit = &self.tasks[usize::from(group.exit)];

        // The task is a boundary of that group, not a member.
        if exit.name == task.name {
            let fits = exit.placement.max_parallel.is_none_or(|limit| limit <= GROUP_PARALLEL_MAX);
            return ensure(
                "max_parallel",
                fits || !task.is_exit(),
                format_args!("must be at most {GROUP_PARALLEL_MAX} in a group"),
            );
        }

        let remedy = format_args!("counts the indexes of group `{}`; set it on that group", exit.name);
        ensure("allow_failure", task.flow.allow_failure.is_none_or(|it| it == AllowFailure::Always), remedy)?;
        ensure("fail_fast", !task.flow.fail_fast, remedy)?;
        ensure("max_parallel", !task.is_exit() || task.placement.max_parallel.is_none(), remedy)?;
        if exit.placement.max_parallel.is_none() {
            return Ok(());
        }

        // Reject a possible deadlock. Waiting for all items of a member of a limited group requires all of
        // that group's items to start, but the waiting items may occupy the places that the others need.
        // Collect what the task waits for as a whole, and look for a limited group whose entry is among that
        // but whose exit is not.
        let mut awaited = TaskSet::new(self.tasks.len());
        for at in task.after.iter().filter(|at| !task.flow.follows_items_of(**at)).copied().map(usize::from) {
            awaited.insert(at);
            awaited.union_with(&self.ancestors[at]);
        }

        let is_unfinished =
            |group: &&Group| awaited.contains(group.entry.into()) && !awaited.contains(group.exit.into());
        let Some(group) = self.limited.iter().find(is_unfinished) else { return Ok(()) };

        let message = format!(
            "waits for all indexes of a task in group `{}`, which its `max_parallel` keeps from starting; wait for the whole group, or remove the limit",
            self.tasks[usize::from(group.exit)].name
        );
        Err(Violation::new("after", message))
    }

    /// Checks that a `for_each` takes its values from an ancestor.
    fn check_for_each(&self, position: usize) -> Checked {
        let Count::LengthOf { task: source, key } = &self.tasks[position].count else { return Ok(()) };
        let source = usize::from(*source);
        ensure("for_each", source < self.tasks.len(), "must refer to an upstream task")?;

        let used = format!("tasks.{}.outputs.{key}", self.tasks[source].name);
        self.check_upstream(position, source)
            .and_then(|()| self.check_has_outputs(source))
            .map_err(|reason| cannot_use("for_each", &used, reason))
    }

    /// Checks that a condition refers only to ancestors.
    fn check_condition(&self, position: usize, names: &mut TaskNames<'_>) -> Checked {
        for name in self.tasks[position].flow.condition.iter().flat_map(Predicate::sources) {
            self.find_upstream(position, name, names)
                .map_err(|reason| cannot_use("if", &format!("tasks.{name}"), reason))?;
        }
        Ok(())
    }

    /// Reports each output in a task's templates that is not an ancestor's.
    fn check_outputs(&self, position: usize, names: &mut TaskNames<'_>, found: &mut Violations) {
        for variable in self.tasks[position].templates().flat_map(Template::variables) {
            let Variable::Output { task: name, .. } = variable else { continue };
            if found.is_full() {
                return;
            }

            let result =
                self.find_upstream(position, name, names).and_then(|source| self.check_has_outputs(source));
            found.add(result.map_err(|reason| cannot_use("", &variable.to_string(), reason)));
        }
    }

    /// Returns the position of the ancestor that the task at `reader` means by `name`.
    fn find_upstream(
        &self,
        reader: usize,
        name: &str,
        names: &mut TaskNames<'_>,
    ) -> Result<usize, Unavailable> {
        let task = &self.tasks[reader];
        let Some(source) = self.find(task, name) else {
            let help = names.suggest(&task.name, name).map(|similar| format!("did you mean `{similar}`?"));
            return Err(Unavailable { reason: format!("unknown task `{name}`"), help });
        };

        self.check_upstream(reader, source)?;
        Ok(source)
    }

    fn check_upstream(&self, reader: usize, source: usize) -> Result<(), Unavailable> {
        if self.ancestors[reader].contains(source) {
            return Ok(());
        }

        let name = &self.tasks[source].name;
        let use_another = "refer to an upstream task".to_owned();
        let (reason, help) = if source == reader {
            ("a task cannot refer to itself".to_owned(), use_another)
        } else if self.ancestors[source].contains(reader) {
            (format!("`{name}` runs after this task"), use_another)
        } else {
            (format!("`{name}` is not upstream of this task"), format!("add `{name}` to `after`"))
        };
        Err(Unavailable { reason, help: Some(help) })
    }

    fn check_has_outputs(&self, source: usize) -> Result<(), Unavailable> {
        let task = &self.tasks[source];
        if task.boundary().is_none() {
            return Ok(());
        }

        let name = &task.name;
        let reason = format!("`{name}` is a group, which has no outputs");
        Err(Unavailable { reason, help: Some(format!("use `tasks.{name}.NAME`")) })
    }
}

/// Why a task cannot use another one's output or result.
struct Unavailable {
    reason: String,
    help: Option<String>,
}

fn cannot_use(field: &str, variable: &str, Unavailable { reason, help }: Unavailable) -> Violation {
    let violation = Violation::new(field, format_args!("cannot use `{variable}` here: {reason}"));
    Violation { help, ..violation.at_variable(variable) }
}

/// A bit set of task positions.
pub(crate) struct TaskSet(Vec<u64>);

impl TaskSet {
    pub(crate) fn new(size: usize) -> TaskSet {
        TaskSet(vec![0; size.div_ceil(64)])
    }

    pub(crate) fn insert(&mut self, position: usize) {
        self.0[position / 64] |= 1 << (position % 64);
    }

    pub(crate) fn union_with(&mut self, other: &TaskSet) {
        for (word, other_word) in self.0.iter_mut().zip(&other.0) {
            *word |= other_word;
        }
    }

    pub(crate) fn contains(&self, position: usize) -> bool {
        self.0.get(position / 64).is_some_and(|word| word & (1 << (position % 64)) != 0)
    }
}
