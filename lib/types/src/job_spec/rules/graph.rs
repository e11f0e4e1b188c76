//! Rules for the dependencies between tasks.

use std::collections::BTreeMap;

use super::{Checked, Violation, distinct, ensure};
use crate::job_spec::template::{Template, Variable};
use crate::job_spec::{Count, TaskRole, TaskSpec, Trigger};

/// Checks that the tasks have distinct names, are in topological order, and use only the outputs of their
/// ancestors. Other tasks may not have finished when they start.
pub(super) fn check(tasks: &[TaskSpec]) -> Checked {
    let mut graph = Graph { tasks, positions: BTreeMap::new(), ancestors: Vec::with_capacity(tasks.len()) };
    (0..tasks.len()).try_for_each(|position| {
        graph.add(position).map_err(|violation| Violation { task: Some(position), ..violation })
    })
}

/// The tasks that have been checked so far.
struct Graph<'a> {
    tasks: &'a [TaskSpec],
    positions: BTreeMap<&'a str, usize>,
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
        self.ancestors.push(own);
        Ok(())
    }

    fn check_outputs(&self, task: &TaskSpec, ancestors: &TaskSet) -> Checked {
        if let Count::LengthOf { task: source, .. } = &task.count {
            ensure("count", ancestors.contains(usize::from(*source)), "must refer to an upstream task")?;
        }
        task.templates().flat_map(Template::variables).try_for_each(|variable| {
            let Variable::Output { task: source, .. } = variable else { return Ok(()) };
            let is_upstream = self.positions.get(source.as_str()).is_some_and(|at| ancestors.contains(*at));
            ensure("", is_upstream, format_args!("uses `{variable}`, but `{source}` is not upstream"))
        })
    }
}

/// A bit set of task positions.
struct TaskSet(Vec<u64>);

impl TaskSet {
    fn new(size: usize) -> TaskSet {
        TaskSet(vec![0; size.div_ceil(64)])
    }

    fn insert(&mut self, position: usize) {
        self.0[position / 64] |= 1 << (position % 64);
    }

    fn union_with(&mut self, other: &TaskSet) {
        for (word, other_word) in self.0.iter_mut().zip(&other.0) {
            *word |= other_word;
        }
    }

    fn contains(&self, position: usize) -> bool {
        self.0.get(position / 64).is_some_and(|word| word & (1 << (position % 64)) != 0)
    }
}
