//! A broken rule, and the list that collects them.

use std::fmt::{self, Display};

use super::Checked;
use crate::code::Code;
use crate::job_spec::TaskSpec;

/// The maximum number of violations that are collected. It bounds the cost of their suggestions.
const VIOLATIONS_MAX: usize = 250;

/// A rule that a spec breaks.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct Violation {
    /// The position in [`JobSpec::tasks`](crate::job_spec::JobSpec::tasks) of the task at fault, if any.
    pub task: Option<usize>,
    /// The field as written in a spec, relative to the task if there is one. Empty for the whole task.
    pub field: String,
    /// The variable at fault, such as `params.day`, which the parser looks for in the field's text.
    pub variable: Option<String>,
    pub code: Code,
    pub message: String,
    /// The remedy, unless the message has it.
    pub help: Option<String>,
}

impl Violation {
    pub(super) fn new(field: impl Display, message: impl Display) -> Violation {
        Violation {
            task: None,
            field: field.to_string(),
            variable: None,
            code: Code::IllegalValue,
            message: message.to_string(),
            help: None,
        }
    }

    pub(super) fn with_code(self, code: Code) -> Violation {
        Violation { code, ..self }
    }

    pub(super) fn with_help(self, help: impl Display) -> Violation {
        Violation { help: Some(help.to_string()), ..self }
    }

    /// Blames a variable that is undefined or out of scope.
    pub(super) fn at_variable(self, variable: impl Display) -> Violation {
        Violation { variable: Some(variable.to_string()), code: Code::Variable, ..self }
    }

    /// Returns the field's path from the top of the spec, such as `tasks[1].retry.max_attempts`.
    pub fn path(&self) -> String {
        match self.task {
            Some(task) if self.field.is_empty() => format!("tasks[{task}]"),
            Some(task) => format!("tasks[{task}].{}", self.field),
            None => self.field.clone(),
        }
    }
}

impl Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.path(), self.message)
    }
}

/// The violations of one spec, in the order in which they were found.
#[derive(Default)]
pub(super) struct Violations {
    list: Vec<Violation>,
    /// The position of the task that is being checked.
    task: Option<usize>,
    /// True if that task is in a group.
    is_in_group: bool,
}

impl Violations {
    /// Records the result of a check, and returns true if it passed.
    pub(super) fn add(&mut self, result: Checked) -> bool {
        let Err(violation) = result else { return true };

        // The members of a group have copies of its `count` or `for_each`, and so of a mistake in it.
        let is_copy = self.is_in_group
            && matches!(violation.field.as_str(), "count" | "for_each")
            && self.list.iter().any(|earlier| earlier.field == violation.field);
        if !is_copy && !self.is_full() {
            self.list.push(Violation { task: violation.task.or(self.task), ..violation });
        }
        false
    }

    /// Calls `check` with each task and its position, and blames the task for the violations that it adds.
    pub(super) fn for_each_task(
        &mut self,
        tasks: &[TaskSpec],
        mut check: impl FnMut(usize, &TaskSpec, &mut Violations),
    ) {
        for (position, task) in tasks.iter().enumerate() {
            if self.is_full() {
                break;
            }

            self.task = Some(position);
            self.is_in_group = task.flow.group.is_some();
            check(position, task, self);
        }

        self.task = None;
        self.is_in_group = false;
    }

    pub(super) fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    /// Returns true once further violations would be dropped.
    pub(super) fn is_full(&self) -> bool {
        self.list.len() >= VIOLATIONS_MAX
    }

    pub(super) fn into_vec(mut self) -> Vec<Violation> {
        // A task can use the same variable several times.
        self.list.dedup();
        self.list
    }
}
