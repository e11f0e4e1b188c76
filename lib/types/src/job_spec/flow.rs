//! Control flow of a task: its condition, its per-item dependencies, and how its failures are treated.
//!
//! A task with `count` or `for_each` is an array, and each index is an *item*. Normally the whole array waits
//! for all of its upstream tasks. In a *mapped group*, a group of tasks that is repeated per item, each item
//! waits only for the same item upstream.
//!
//! The condition is the task's `if`, an expression in the Common Expression Language (CEL) such as
//! `tasks.check.succeeded && run.weekday == 1`. `Predicate` stores it, and `Operand` lists its variables.

use std::collections::BTreeSet;
use std::fmt;

use crate::name::is_variable_name;
use berth_expression::{Expression, Path};

use super::{
    ApprovalTimeout, Count, Group, ProgramSpec, ResultCounts, StepResult, TaskRole, TaskSpec, Trigger,
};
use crate::encoding::canonical::canonical;
use crate::reason::{EndReason, SkipReason};

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ControlFlow {
    /// The task is skipped unless this holds.
    pub condition: Option<Predicate>,
    /// The innermost group around the task. Set by [`super::link_groups`].
    pub group: Option<Group>,
    /// The subset of [`TaskSpec::after`] that is in the same mapped group, in ascending order. The array depends on
    /// those item by item. Set by [`super::link_groups`].
    pub after_each: Vec<u16>,
    pub allow_failure: Option<AllowFailure>,
    /// No further item starts once more have failed than `allow_failure` covers.
    pub fail_fast: bool,
    /// The exit codes with which the task ends as skipped.
    pub skip_exit_codes: Vec<i32>,
    /// A retry of the run repeats this task before it retries any task downstream of it.
    pub setup: bool,
    /// The task checks the postconditions of the task before it, which is its only dependency.
    pub is_postcondition: bool,
    /// The datasets that the task writes, as positions in [`super::Data::outputs`], in ascending order.
    pub outputs: Vec<u16>,
}

canonical!(ControlFlow {
    1: condition,
    2: after_each,
    3: allow_failure,
    4: skip_exit_codes,
    5: setup,
    6: group,
    7: is_postcondition,
    8: fail_fast,
    9: outputs
});

impl ControlFlow {
    /// Returns true if each task depends on the task with the same index in the array at `position`.
    pub fn follows_items_of(&self, position: u16) -> bool {
        self.after_each.binary_search(&position).is_ok()
    }
}

impl TaskSpec {
    /// Returns true if the array's tasks become ready one by one, instead of all when the step opens.
    pub fn is_per_item(&self) -> bool {
        !self.flow.after_each.is_empty()
            || self.flow.fail_fast
            || self.flow.condition.as_ref().is_some_and(|condition| condition.reads_item)
            || matches!(self.count, Count::PerNode)
    }

    /// Returns true if the task's own settings let its run succeed without it: it can be skipped, or its failure tolerated.
    pub(super) fn is_dispensable(&self) -> bool {
        let skips_on_timeout = matches!(&self.program, ProgramSpec::Wait(wait) if wait.skips)
            || self.approval().is_some_and(|approval| approval.on_timeout == ApprovalTimeout::Skip);
        let may_be_empty = matches!(self.count, Count::LengthOf { .. } | Count::Param(_));
        let is_fallback =
            matches!(self.trigger, Trigger::AllFailed | Trigger::OneFailed | Trigger::AllSkipped);

        self.flow.condition.is_some()
            || self.flow.allow_failure.is_some()
            || !self.flow.skip_exit_codes.is_empty()
            || skips_on_timeout
            || may_be_empty
            || is_fallback
    }

    /// Returns true if the task does work that can produce the job's data.
    pub fn can_write_data(&self) -> bool {
        self.role == TaskRole::Main
            && !matches!(self.program, ProgramSpec::Wait(_))
            && (self.control().is_none() || self.child_job().is_some())
    }

    /// Counts the failures of an approval task as rejections, because an approval that fails for any reason
    /// was not granted. The results of other tasks are returned unchanged.
    pub fn classify(&self, counts: ResultCounts) -> ResultCounts {
        if self.approval().is_some() {
            ResultCounts { failed: 0, rejected: counts.rejected + counts.failed, ..counts }
        } else {
            counts
        }
    }

    /// Returns why the task counts as skipped if an attempt ends with `reason`, or `None` if it does not.
    pub fn skip_reason(&self, reason: &EndReason) -> Option<SkipReason> {
        match (&self.program, reason) {
            (ProgramSpec::Wait(wait), _) if wait.is_skipped_by(reason) => Some(SkipReason::Timeout),
            (_, EndReason::FailedExit(code)) if self.flow.skip_exit_codes.contains(code) => {
                Some(SkipReason::ExitCode)
            }
            _ => None,
        }
    }
}

/// How many of a step's tasks may fail without failing the run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AllowFailure {
    /// Any number. In a mapped group, the failed item then continues with the next tasks.
    Always,
    Count(u32),
    Percent(u32),
}

canonical!(enum AllowFailure { 1: Always, 2: Count(count), 3: Percent(percent) });

impl AllowFailure {
    /// Parses `true`, `3` or `10%`.
    pub fn parse(text: &str) -> Option<AllowFailure> {
        match text.strip_suffix('%') {
            Some(percent) => percent.parse().ok().map(AllowFailure::Percent),
            None if text == "true" => Some(AllowFailure::Always),
            None => text.parse().ok().map(AllowFailure::Count),
        }
    }

    /// Returns true if `failed` of `size` tasks may fail. A `size` of 0 means that the step failed as a whole.
    pub fn covers(self, failed: u32, size: u32) -> bool {
        match self {
            AllowFailure::Always => true,
            AllowFailure::Count(count) => size > 0 && failed <= count,
            AllowFailure::Percent(percent) => {
                size > 0 && u64::from(failed) * 100 <= u64::from(percent) * u64::from(size)
            }
        }
    }
}

impl fmt::Display for AllowFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AllowFailure::Always => f.write_str("true"),
            AllowFailure::Count(count) => write!(f, "{count}"),
            AllowFailure::Percent(percent) => write!(f, "{percent}%"),
        }
    }
}

/// The `if` of a task. What it reads is stored beside its text, so that the replicated state machine never
/// has to parse CEL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Predicate {
    text: String,
    sources: BTreeSet<String>,
    /// Whether it reads `task.index` or `task.value`, and must therefore be evaluated for each item.
    reads_item: bool,
    reads_results: bool,
    variables: BTreeSet<String>,
}

canonical!(Predicate { 1: text, 2: sources, 3: reads_item, 4: reads_results, 5: variables since 2 });

impl Predicate {
    /// # Errors
    /// Returns a message if the text is not a supported expression, or reads a variable that no job has.
    pub fn parse(text: &str) -> Result<Predicate, String> {
        let expression = Expression::parse(text).map_err(|error| error.to_string())?;
        let mut predicate = Predicate {
            text: text.to_owned(),
            sources: BTreeSet::new(),
            reads_item: false,
            reads_results: false,
            variables: BTreeSet::new(),
        };
        for path in expression.paths() {
            match Operand::of(path)? {
                Operand::Task(name, field) => {
                    predicate.sources.insert(name.join("."));
                    predicate.reads_results |= matches!(field, TaskField::Is(_));
                }
                Operand::ItemIndex | Operand::ItemValue(_) => predicate.reads_item = true,
                Operand::Var(name) => _ = predicate.variables.insert(name.to_owned()),
                Operand::Param(_) | Operand::Cause | Operand::Date(_) => {}
            }
        }
        Ok(predicate)
    }

    pub fn text(&self) -> &str {
        &self.text
    }

    /// Returns the names of the tasks whose outputs or results are read, as they are written.
    pub fn sources(&self) -> impl Iterator<Item = &str> {
        self.sources.iter().map(String::as_str)
    }

    /// Returns the names of the tenant's variables that are read.
    pub fn variables(&self) -> impl Iterator<Item = &str> {
        self.variables.iter().map(String::as_str)
    }

    /// Returns true if the expression may read a parameter. Finding out for certain would require parsing it.
    pub fn may_read_param(&self, name: &str) -> bool {
        self.text.contains("params") && self.text.contains(name)
    }

    /// Returns true if the expression tests the result of a task.
    pub fn reads_results(&self) -> bool {
        self.reads_results
    }
}

/// A variable of a [`Predicate`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operand<'a> {
    Param(&'a str),
    Var(&'a str),
    /// A field of the task whose name has these parts.
    Task(&'a [String], TaskField<'a>),
    ItemIndex,
    /// The item, or the field with this path if the item is a JSON object.
    ItemValue(&'a [String]),
    Cause,
    /// The logical date in the run's time zone.
    Date(DateField),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TaskField<'a> {
    Is(StepResult),
    /// An output as one string, as in a template.
    Output(&'a str),
    /// An output as a list.
    Values(&'a str),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DateField {
    Whole,
    Month,
    Day,
    /// From 1 for Monday to 7 for Sunday.
    Weekday,
}

impl DateField {
    /// Returns this field of a date such as `2026-01-31` as a number.
    pub fn number_in(self, date: &str) -> Option<u64> {
        let mut numbers = date.split('-').map(|part| part.parse::<u64>().ok());
        let year = numbers.next()??;
        let month = numbers.next()??;
        let day = numbers.next()??;
        match self {
            DateField::Whole => None,
            DateField::Month => Some(month),
            DateField::Day => Some(day),
            // Day 0, 1970-01-01, was a Thursday, three days after a Monday. A local date can be in 1969,
            // which `days_from_civil` does not support, so add 400 years, after which the weekdays repeat
            // exactly.
            DateField::Weekday => Some((crate::time::days_from_civil(year + 400, month, day) + 3) % 7 + 1),
        }
    }
}

impl Operand<'_> {
    /// # Errors
    /// Returns a message that lists the alternatives if the path is not a variable.
    pub fn of(path: &Path) -> Result<Operand<'_>, String> {
        let unknown = |remedy: &str| Err(format!("unknown variable `{path}`; {remedy}"));

        // A task in a group has a dotted name, so the name is everything between `tasks` and the trailing
        // field.
        let task = |field_parts: usize, field| Operand::Task(&path.0[1..path.0.len() - field_parts], field);
        Ok(match path.0.iter().map(String::as_str).collect::<Vec<_>>()[..] {
            ["params", name] => Operand::Param(name),
            ["vars", name] if is_variable_name(name) => Operand::Var(name),
            ["tasks", _, .., "outputs", key] => task(2, TaskField::Output(key)),
            ["tasks", _, .., "values", key] => task(2, TaskField::Values(key)),
            ["tasks", _, .., "succeeded"] => task(1, TaskField::Is(StepResult::Succeeded)),
            ["tasks", _, .., "failed"] => task(1, TaskField::Is(StepResult::Failed)),
            ["tasks", _, .., "rejected"] => task(1, TaskField::Is(StepResult::Rejected)),
            ["tasks", _, .., "skipped"] => task(1, TaskField::Is(StepResult::Skipped)),
            ["task", "index"] => Operand::ItemIndex,
            ["task", "value", ..] => Operand::ItemValue(&path.0[2..]),
            ["run", "cause"] => Operand::Cause,
            ["run", "date"] => Operand::Date(DateField::Whole),
            ["run", "month"] => Operand::Date(DateField::Month),
            ["run", "day"] => Operand::Date(DateField::Day),
            ["run", "weekday"] => Operand::Date(DateField::Weekday),
            ["tasks", ..] => {
                return unknown(
                    "a task has `succeeded`, `failed`, `rejected`, `skipped`, `outputs.KEY` and `values.KEY`, and a name \
                     with a hyphen is written `tasks['a-b']`",
                );
            }
            ["task", ..] => return unknown("use `task.index` or `task.value`"),
            ["run", ..] => return unknown("a run has `cause`, `date`, `month`, `day` and `weekday`"),
            _ => {
                return unknown(
                    "use `params.NAME`, `vars.NAME`, `tasks.NAME`, `task` or `run`, put strings in quotes, and write a \
                     name with a hyphen as `params['a-b']`",
                );
            }
        })
    }
}
