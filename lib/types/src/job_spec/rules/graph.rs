//! Rules for the dependencies between tasks.

use std::collections::BTreeMap;

use super::{Checked, Violation, distinct, ensure};
use crate::job_spec::template::{Template, Variable};
use crate::job_spec::{AllowFailure, Count, Predicate, TaskRole, TaskSpec, Trigger};

/// Checks that the tasks have distinct names, are in topological order, and use only the outputs of their
/// ancestors. Other tasks may not have finished when they start.
pub(super) fn check(tasks: &[TaskSpec]) -> Checked {
    let mut graph = Graph {
        tasks,
        positions: BTreeMap::new(),
        failure_groups: BTreeMap::new(),
        ancestors: Vec::with_capacity(tasks.len()),
    };
    (0..tasks.len()).try_for_each(|position| {
        graph.add(position).map_err(|violation| Violation { task: Some(position), ..violation })
    })
}

/// The tasks that have been checked so far.
struct Graph<'a> {
    tasks: &'a [TaskSpec],
    positions: BTreeMap<&'a str, usize>,
    /// The first task of each `failure_group`.
    failure_groups: BTreeMap<&'a str, &'a TaskSpec>,
    ancestors: Vec<TaskSet>,
}

impl Graph<'_> {
    fn add(&mut self, position: usize) -> Checked {
        let task = &self.tasks[position];
        let is_new = self.positions.insert(&task.name, position).is_none();
        ensure("name", is_new, format_args!("duplicate value `{}`", task.name))?;
        let is_in_order = self.tasks[..position].last().is_none_or(|previous| previous.role <= task.role);
        ensure("role", is_in_order, "must follow the order `tasks`, `on_failure`, `finally`")?;
        if task.after.is_empty() {
            ensure("after", task.role == TaskRole::Main, "must not be empty in `on_failure` or `finally`")?;
            ensure("when", task.trigger == Trigger::default(), "requires `after`")?;
        }
        distinct("after", &task.after)?;
        let mut own = TaskSet::new(self.tasks.len());
        for upstream in task.after.iter().copied().map(usize::from) {
            ensure("after", upstream < position, "must refer to an earlier task")?;
            own.insert(upstream);
            own.union_with(&self.ancestors[upstream]);
        }
        self.check_outputs(task, &own)?;
        self.check_after_each(task)?;
        if let Some(name) = &task.flow.failure_group {
            let first = *self.failure_groups.entry(name).or_insert(task);
            ensure(
                "failure_group",
                first.count == task.count && first.flow.allow_failure == task.flow.allow_failure,
                format_args!("`{}` must have the same `count` and `allow_failure`", first.name),
            )?;
        }
        let is_checked = |at: usize| at + 1 == position && !self.tasks[at].flow.is_postcondition;
        ensure(
            "is_postcondition",
            !task.flow.is_postcondition || matches!(task.after[..], [at] if is_checked(at.into())),
            "the task must directly follow the task that it checks, and list only that task in `after`",
        )?;
        self.ancestors.push(own);
        Ok(())
    }

    fn check_after_each(&self, task: &TaskSpec) -> Checked {
        let each = &task.flow.after_each;
        let listed = task.after.iter().filter(|upstream| task.flow.follows_items_of(**upstream)).count();
        ensure("after_each", each.is_sorted() && listed == each.len(), "must be a sorted subset of `after`")?;
        for TaskSpec { name, count, role, flow, .. } in each.iter().map(|at| &self.tasks[usize::from(*at)]) {
            ensure("after_each", *count == task.count, format_args!("`{name}` must have the same `count`"))?;
            ensure("after_each", *role == task.role, format_args!("`{name}` must be in the same list"))?;
            let inherits_failures = task.trigger.forbids_failure()
                && flow.allow_failure.is_some_and(|allowed| allowed != AllowFailure::Always);
            ensure(
                "allow_failure",
                !inherits_failures || task.flow.allow_failure.is_some(),
                format_args!(
                    "is required here or on the group, because the failed items of `{name}` fail too"
                ),
            )?;
        }
        Ok(())
    }

    fn check_outputs(&self, task: &TaskSpec, ancestors: &TaskSet) -> Checked {
        if let Count::LengthOf { task: source, .. } = &task.count {
            ensure("count", ancestors.contains(usize::from(*source)), "must refer to an upstream task")?;
        }
        let is_upstream = |name: &str| self.positions.get(name).is_some_and(|at| ancestors.contains(*at));
        for source in task.flow.condition.iter().flat_map(Predicate::sources) {
            ensure("if", is_upstream(source), format_args!("`{source}` is not an upstream task"))?;
        }
        task.templates().flat_map(Template::variables).try_for_each(|variable| {
            let Variable::Output { task: source, .. } = variable else { return Ok(()) };
            ensure("", is_upstream(source), format_args!("uses `{variable}`, but `{source}` is not upstream"))
        })
    }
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
