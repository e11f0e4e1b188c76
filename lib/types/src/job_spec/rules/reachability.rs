//! Finds a condition that can never hold, because the trigger rule has already excluded the results that it tests.
//!
//! A task's *trigger rule* says which upstream results let it start, and its `if` condition is evaluated only
//! after that. A task with `after: [load]` and `if: tasks.load.failed` therefore never runs, because the
//! default rule requires `load` to succeed. Spec validation rejects this mistake in three steps:
//!
//! 1. Work out which results each upstream task can have once the rule is met.
//! 2. Replace each test of a result with true or false if that decides it, and leave all other variables
//!    unknown.
//! 3. Evaluate the condition, which is a CEL expression, and reject it if it is false regardless of the
//!    unknowns.

use std::collections::BTreeMap;

use berth_expression::{Expression, Value};

use super::{Checked, ensure};
use crate::job_spec::{
    Count, Operand, ResultCounts, StepResult, TaskField, TaskRole, TaskSpec, TriggerDecision,
};

/// The number of dependencies that are followed for one condition. Tasks beyond them may have any result.
const FOLLOWED_MAX: usize = 256;
const RESULTS: [StepResult; 5] = [
    StepResult::Succeeded,
    StepResult::Failed,
    StepResult::NotRun,
    StepResult::Rejected,
    StepResult::Skipped,
];

/// Checks a task whose references are valid. `find` returns the position of the task that it means by a name.
pub(super) fn check(task: &TaskSpec, tasks: &[TaskSpec], find: impl Fn(&str) -> Option<usize>) -> Checked {
    let Some(condition) = &task.flow.condition else { return Ok(()) };

    // Skip the cases that this analysis would get wrong. Tasks in `on_failure` and `finally` count upstream
    // results differently, and CEL's `has` would take an unknown value for a missing one.
    if !condition.reads_results() || task.role != TaskRole::Main || condition.text().contains("has(") {
        return Ok(());
    }
    let Ok(expression) = Expression::parse(condition.text()) else { return Ok(()) };

    // Give a value to each test of a result that the trigger rules have already decided.
    let possible = possible_results(task, tasks);
    let mut deciding = task;
    let values = Vec::from_iter(expression.paths().iter().map(|path| {
        let Ok(Operand::Task(name, TaskField::Is(tested))) = Operand::of(path) else { return None };
        // Testing the result of a service has an error of its own.
        let source = find(&name.join(".")).filter(|at| tasks[*at].service.is_none())?;
        let Possible { results, decided_by } = possible.get(&source)?;

        let is_known = results.len() == 1 || !results.contains(&tested);
        if !is_known {
            return None;
        }

        deciding = *decided_by;
        Some(Value::Bool(results.contains(&tested)))
    }));

    // In CEL, `false && x` is false even if `x` has no value. A condition that is false with all variables
    // unknown is accepted, because the trigger rule is not the cause.
    let is_false = |values| matches!(expression.evaluate(values, &mut 0), Ok(false));
    let unknown = Vec::from_iter(values.iter().map(|_| None));
    ensure(
        "if",
        !is_false(values) || is_false(unknown),
        format_args!(
            "can never be true, because the rule `{}` does not let `{name}` start after such results; set \
             `trigger_rule: all_done` on `{name}`",
            deciding.trigger.as_str(),
            name = deciding.name
        ),
    )
}

/// The results that an upstream task can have.
struct Possible<'a> {
    results: Vec<StepResult>,
    /// The task with the condition, or a group around it, whose rule excludes the other results.
    decided_by: &'a TaskSpec,
}

/// Returns the results that upstream tasks can have when a task's trigger rule is met, by position.
fn possible_results<'a>(task: &'a TaskSpec, tasks: &'a [TaskSpec]) -> BTreeMap<usize, Possible<'a>> {
    // `started` is a worklist of tasks whose rules are known to have been met. It begins with the task itself
    // and the entry of each group around it.
    let entries = std::iter::successors(Some(task), |inner| tasks.get(usize::from(inner.flow.group?.entry)));
    let mut started = Vec::from_iter(entries.map(|task| (task, task)));
    let mut possible = BTreeMap::new();
    let mut followed = 0;

    while let Some((reader, decided_by)) = started.pop() {
        for at in reader.dependencies().take(FOLLOWED_MAX - followed).map(usize::from) {
            followed += 1;
            let upstream = &tasks[at];
            let results =
                Vec::from_iter(RESULTS.into_iter().filter(|result| admits(reader, upstream, *result)));

            // A task that must have succeeded has met its own rule too, which restricts the tasks further
            // upstream.
            if results == [StepResult::Succeeded] && !upstream.is_exit() && !upstream.is_per_item() {
                started.push((upstream, decided_by));
            }
            possible.insert(at, Possible { results, decided_by });
        }
    }
    possible
}

/// Returns true if the rule of `reader` can be met while `upstream` has this result.
fn admits(reader: &TaskSpec, upstream: &TaskSpec, result: StepResult) -> bool {
    let own = ResultCounts::one(result);
    let is_tolerated = result == StepResult::Failed && upstream.flow.allow_failure.is_some();
    let own = if is_tolerated { reader.trigger.tolerate(own) } else { own };
    let starts = |counts: ResultCounts| reader.trigger.decide(counts) == TriggerDecision::Start;
    if starts(own) {
        return true;
    }

    // The result of another upstream task, or of another task of the array, may still meet the rule.
    let has_others = reader.dependencies().nth(1).is_some() || upstream.count != Count::Single;
    has_others && RESULTS.into_iter().any(|other| starts([own, ResultCounts::one(other)].into_iter().sum()))
}
