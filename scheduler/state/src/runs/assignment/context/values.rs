//! Resolves template variables for one attempt.
//!
//! An attempt is one execution of a task. Rendering its command, environment and files calls `value` for each
//! `${...}`. The values are returned unescaped, and lookups that can be expensive are charged to the
//! rendering budget. Secrets are never resolved here, because only the node receives their values.

use berth_types::id::RunHandle;
use berth_types::job_spec::PreviousValue;
use berth_types::job_spec::template::{Element, Variable};
use berth_types::job_spec::{Count, json};
use berth_types::model::RunCause;
use berth_types::reason::EndReason;
use berth_types::time::Timestamp;
use berth_types::time::date_math::DateExpression;
use berth_types::time::window::Grid;

use super::{LaunchContext, PIECE_WORK, Purpose};
use crate::State;
use crate::runs::assignment::{DateFormatter, Error, TEXT_BYTES_MAX};

/// The work of evaluating a date expression.
const DATE_WORK: usize = 256;

impl LaunchContext<'_> {
    pub(super) fn value(&self, variable: &Variable) -> Result<String, Error> {
        Ok(match variable {
            Variable::Tenant
            | Variable::JobName
            | Variable::RunId
            | Variable::RunLogicalDate
            | Variable::RunDate
            | Variable::WindowStart
            | Variable::WindowEnd
            | Variable::Var(_)
            | Variable::Window(_) => run_value(self.state, self.step.run, variable, self.format_date)?,
            Variable::RunDir => self.run_dir()?,
            Variable::Date(_) | Variable::Previous(_) => {
                self.budget.add_work(DATE_WORK)?;
                run_value(self.state, self.step.run, variable, self.format_date)?
            }
            Variable::FailedTasks => self.failed_tasks()?,
            Variable::TaskName => self.spec.name.clone(),
            Variable::TaskIndex => self.index.to_string(),
            Variable::InstanceIndex => self.run.cause.instance_index().unwrap_or(self.index).to_string(),
            Variable::TaskCount => self.step.size.to_string(),
            Variable::TaskValue => self.own_value()?,
            Variable::TaskField(path) => {
                let value = self.own_value()?;
                self.budget.add_work(value.len() * path.split('.').count())?;
                json::field(&value, path).ok_or_else(|| Error::NoField { path: path.clone() })?
            }
            Variable::Attempt => self.number.to_string(),
            Variable::NodeName => self.node_name()?,
            Variable::Param(name) => self.param(name)?,
            Variable::ParamItems(_) | Variable::Output { element: Element::Each, .. } => {
                self.lines(variable)?
            }
            Variable::Secret(_) | Variable::Connection { .. } => {
                return Err(Error::MisplacedSecret { name: variable.stored_secret().unwrap_or_default() });
            }
            Variable::Output { task, key, element } => self.output_items(task, key, *element)?.join(" "),
        })
    }

    /// Returns the values of a `[*]` variable. Any other variable has one value.
    pub(super) fn items(&self, variable: &Variable) -> Result<Vec<String>, Error> {
        match variable {
            Variable::ParamItems(name) => self.param_items(name),
            Variable::Output { task, key, element: Element::Each } => {
                self.output_items(task, key, Element::Each)
            }
            single => Ok(vec![self.value(single)?]),
        }
    }

    /// Returns the names of the failed tasks, separated by spaces, for an `on_failure` or `finally` task.
    ///
    /// Only the spec's lists before this task's own are considered. Tasks that were cancelled, did not run
    /// because of an upstream failure, or failed within their `allow_failure` are left out.
    fn failed_tasks(&self) -> Result<String, Error> {
        self.budget.add_work(usize::from(self.run.steps))?;

        let mut names = Vec::new();
        for step in self.run.step_handles().map(|step| self.state.step(step)) {
            let has_own_failure = !matches!(
                step.first_failure,
                None | Some(EndReason::UpstreamFailed | EndReason::Cancelled(_))
            );
            if !step.is_ended() || !has_own_failure || self.state.is_tolerated(step) {
                continue;
            }

            let task = self.state.task_spec(step);
            if !task.is_exit() && task.role < self.spec.role {
                names.push(task.name.as_str());
            }
        }
        Ok(names.join(" "))
    }

    fn param_items(&self, name: &str) -> Result<Vec<String>, Error> {
        let list = self.param(name)?;
        let items = json::items(&list).ok_or_else(|| Error::NoParam { name: name.to_owned() })?;
        self.budget.add_work(list.len() + items.len() * PIECE_WORK)?;
        Ok(items)
    }

    /// Renders a `[*]` variable with a newline after each value.
    fn lines(&self, variable: &Variable) -> Result<String, Error> {
        self.items(variable)?.into_iter().map(|item| to_line(variable, item)).collect()
    }

    /// Resolves `task.value`: the element of the spec's `for_each` at this task's index.
    fn own_value(&self) -> Result<String, Error> {
        let missing = || Error::NoTaskValue { task: self.spec.name.clone() };
        match &self.spec.count {
            Count::Each(values) => {
                let value = usize::try_from(self.index).ok().and_then(|index| values.get(index));
                value.cloned().ok_or_else(missing)
            }
            Count::LengthOf { task, key } => {
                let output = self.step_output(*task, key);
                Ok(output.value_at(self.own_position(output)?)?.clone())
            }
            Count::Param(name) => {
                self.param_items(name)?.into_iter().nth(self.index as usize).ok_or_else(missing)
            }
            Count::Single | Count::Fixed(_) | Count::PerNode => Err(missing()),
        }
    }

    /// Returns the run's value for a parameter, or the parameter's default.
    pub(super) fn param(&self, name: &str) -> Result<String, Error> {
        if let Some(value) = self.run.params.as_ref().and_then(|params| params.get(name)) {
            // The API normalizes what a user gives. Another run's values arrive in `apply`, whose results must not change.
            let is_from_run = matches!(self.run.cause, RunCause::After(_) | RunCause::Parent { .. });
            if is_from_run
                && self.purpose == Purpose::Launch
                && self.attempt.is_some()
                && let Some(param) = self.state.spec(self.run.spec).param(name)
            {
                return Ok(param.normalize(value));
            }
            return Ok(value.clone());
        }

        let missing = || Error::NoParam { name: name.to_owned() };
        let param = self.state.spec(self.run.spec).param(name).ok_or_else(missing)?;
        let default = param.default.as_ref().ok_or_else(missing)?;
        let mut len = 0;
        let value = default.render(|variable| {
            let value = match variable {
                // A default cannot reference another parameter, so the recursion terminates.
                Variable::Param(_)
                | Variable::ParamItems(_)
                | Variable::Secret(_)
                | Variable::Output { .. } => Err(missing()),
                // If the array iterates over this very parameter, `task.value` would lead back here.
                own if own.is_task_value()
                    && matches!(&self.spec.count, Count::Param(list) if list == name) =>
                {
                    Err(missing())
                }
                plain => self.value(plain),
            }?;

            len += value.len();
            self.budget.add_work(PIECE_WORK)?;
            if len > TEXT_BYTES_MAX { Err(Error::TextTooLong) } else { Ok(value) }
        })?;

        // A typed value is not escaped, so one that comes from outside the spec has to have its type.
        if !default.variables().any(|variable| matches!(variable, Variable::Var(_) | Variable::Previous(_))) {
            return Ok(value);
        }
        match param.mismatch(&value) {
            Some(expected) => Err(Error::InvalidDefault { name: name.to_owned(), expected, value }),
            None => Ok(param.normalize(&value)),
        }
    }
}

/// Returns a value with a newline after it, unless it has one of its own.
pub(super) fn to_line(variable: &Variable, value: String) -> Result<String, Error> {
    if value.contains(['\n', '\r']) {
        return Err(Error::Unsafe { variable: variable.to_string(), problem: "contains a line break" });
    }
    Ok(value + "\n")
}

/// Resolves a variable that has the same value for all tasks of a run.
pub(in crate::runs) fn run_value(
    state: &State,
    handle: RunHandle,
    variable: &Variable,
    format_date: DateFormatter,
) -> Result<String, Error> {
    let run = state.run(handle);
    let job = state.job(run.job);
    let format = |time: Timestamp, expression: &DateExpression| {
        format_date(run.timezone.as_ref().map_or("", |zone| zone), time, expression)
            .ok_or_else(|| Error::DateRange { expression: expression.to_string() })
    };
    let date = |expression: &DateExpression| format(run.logical_date, expression);
    let format_window = |text: &dyn Fn(Grid<'_>, u32) -> String| {
        let window = run.target.as_ref().ok_or(Error::NoWindow)?.window;
        Ok(text(state.grid(window.dataset), window.number))
    };

    match variable {
        Variable::Tenant => Ok(state.tenant(job.tenant).name.clone()),
        Variable::JobName => Ok(job.name.clone()),
        Variable::RunId => Ok(run.id.to_string()),
        Variable::RunLogicalDate => Ok(run.logical_date.rfc3339()),
        Variable::RunDate => date(&DateExpression::default()),
        Variable::Date(expression) => date(expression),
        Variable::WindowStart => format_window(&|grid, number| grid.start(number).rfc3339()),
        Variable::WindowEnd => format_window(&|grid, number| grid.start(number + 1).rfc3339()),
        Variable::Window(format) => format_window(&|grid, number| grid.render(format, number)),
        Variable::Var(name) => {
            let value = state.run_values(handle).and_then(|values| values.variables.get(name));
            value.cloned().ok_or_else(|| Error::NoVariable(state.describe_missing_variable(run, name)))
        }
        Variable::Previous(previous) => {
            let success = state.run_values(handle).and_then(|values| values.previous.as_deref());
            let value = match (&previous.value, success) {
                (_, None) => None,
                (PreviousValue::Date(expression), Some(success)) => {
                    Some(format(success.logical_date, expression)?)
                }
                (PreviousValue::Output { task, key }, Some(success)) => {
                    success.outputs.get(&(task.clone(), key.clone())).cloned()
                }
            };
            Ok(value.unwrap_or_else(|| previous.default.clone()))
        }
        _ => Err(Error::NotPlaced { variable: variable.to_string() }),
    }
}
