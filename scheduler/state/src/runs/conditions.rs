//! Evaluates the `if` of tasks. Only the leader does so, and `apply` sees just the results (`docs/design/jobs.md#conditions`).
//!
//! A condition is a CEL expression over the run's parameters and the results and outputs of upstream tasks.
//! Once those have finished, the state machine lists the condition as `Pending`. The leader calls `evaluate`
//! on a snapshot of the state and proposes the verdicts through the Raft log, so replicas need not agree on
//! how to evaluate CEL. Parsing, reading operands and evaluating all count toward one cost limit per
//! condition.
//!
//! A step is one entry of a job's `tasks` within a run, and an item is one index of a step that is an array.

use berth_expression::{COST_MAX, Error, Expression, VALUE_COST, Value};
use berth_types::command::{ConditionResult, Verdict};
use berth_types::id::{RunHandle, StepHandle, TenantHandle};
use berth_types::job_spec::template::Variable;
use berth_types::job_spec::{Count, DateField, Operand, ParamKind, StepResult, TaskField, json};
use berth_types::model::{Run, Step};

use super::assignment::DateFormatter;
use super::assignment::context::values::run_value;
use super::outcomes::deciding_step;
use super::outputs::{Segment, StepOutput, check_known};
use crate::{State, Tables};

/// The cost of parsing one byte of an expression, in the unit of [`COST_MAX`].
const PARSE_COST: u64 = 128;
/// The cost of parsing one byte of JSON.
const JSON_COST: u64 = 8;
/// The maximum length of an error message, in bytes. Each task of an array can store one.
const MESSAGE_BYTES_MAX: usize = 256;

/// A condition whose inputs are complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Pending {
    tenant: TenantHandle,
    step: StepHandle,
    /// The array index, or `None` if the condition is evaluated once for the whole step.
    index: Option<u32>,
}

impl Pending {
    pub(crate) fn new(tables: &Tables, step: StepHandle, index: Option<u32>) -> Pending {
        let run = tables.steps().get(step).and_then(|step| tables.runs().get(step.run));
        let job = run.and_then(|run| tables.jobs().get(run.job)).expect("a step's run and job exist");
        Pending { tenant: job.tenant, step, index }
    }

    fn first_of(tenant: TenantHandle) -> Pending {
        Pending { tenant, step: StepHandle(0), index: None }
    }
}

/// Returns the tenants that have pending conditions.
pub fn tenants(state: &State) -> impl Iterator<Item = TenantHandle> {
    let first_from = |tenant| {
        state.index.conditions().get_next(&Pending::first_of(TenantHandle(tenant))).map(|next| next.tenant)
    };
    std::iter::successors(first_from(0), move |tenant| first_from(tenant.0 + 1))
}

/// Lazily evaluates a tenant's pending conditions, oldest step first. Yields each result with its cost.
pub fn evaluate(
    state: &State,
    tenant: TenantHandle,
    format_date: DateFormatter,
) -> impl Iterator<Item = (ConditionResult, u64)> {
    let pending = state.index.conditions().range(Pending::first_of(tenant)..);
    evaluate_each(state, pending.take_while(move |pending| pending.tenant == tenant), format_date)
}

/// Returns the pending conditions of one run.
pub fn pending_in(state: &State, run: RunHandle) -> impl Iterator<Item = &Pending> {
    state.tables.runs().get(run).into_iter().flat_map(move |record| {
        let first = Pending { tenant: state.job(record.job).tenant, step: record.first_step, index: None };
        state.index.conditions().range(first..).take_while(move |pending| state.step(pending.step).run == run)
    })
}

pub fn evaluate_each<'a>(
    state: &'a State,
    pending: impl Iterator<Item = &'a Pending>,
    format_date: DateFormatter,
) -> impl Iterator<Item = (ConditionResult, u64)> {
    pending.map(move |&Pending { step: handle, index, .. }| {
        let step = state.step(handle);
        let run = state.run(step.run);
        let mut evaluation = Evaluation { state, run, step, index: index.unwrap_or(0), format_date, cost: 0 };
        let verdict = match evaluation.holds() {
            Ok(true) => Verdict::True,
            Ok(false) => Verdict::False,
            Err(error) => {
                let message = format!("cannot evaluate `if`: {error}");
                Verdict::Error(message[..message.floor_char_boundary(MESSAGE_BYTES_MAX)].to_owned())
            }
        };

        let result = ConditionResult { step: handle, index, retries: run.times_retried(), verdict };
        // Work is charged before it is done, so the part of the cost above the limit was never spent.
        (result, evaluation.cost.min(COST_MAX))
    })
}

struct Evaluation<'a> {
    state: &'a State,
    run: &'a Run,
    step: &'a Step,
    index: u32,
    format_date: DateFormatter,
    cost: u64,
}

impl Evaluation<'_> {
    fn holds(&mut self) -> Result<bool, Error> {
        let Some(condition) = &self.state.task_spec(self.step).flow.condition else { return Ok(true) };
        self.charge(PARSE_COST * condition.text().len() as u64)?;
        let expression = Expression::parse(condition.text())?;

        let values =
            expression.paths().iter().map(|path| self.value(Operand::of(path).map_err(Error::Evaluation)?));
        expression.evaluate(values.collect::<Result<_, _>>()?, &mut self.cost)
    }

    fn charge(&mut self, cost: u64) -> Result<(), Error> {
        self.cost += cost;
        if self.cost > COST_MAX { Err(Error::TooExpensive) } else { Ok(()) }
    }

    /// Looks up one variable of the expression. Returns `None` if it has no value.
    fn value(&mut self, operand: Operand<'_>) -> Result<Option<Value>, Error> {
        Ok(match operand {
            Operand::Param(name) => self.param(name)?,
            Operand::Var(name) => {
                let value = self.run_value(&Variable::Var(name.to_owned()))?;
                self.charge(value.len() as u64)?;
                Some(Value::String(value))
            }
            Operand::Task(name, field) => self.task_field(&name.join("."), field)?,
            Operand::ItemIndex => Some(Value::Int(self.index.into())),
            Operand::ItemValue([]) => self.item_value()?.map(Value::String),
            Operand::ItemValue(fields) => {
                let item = self.item_value()?.unwrap_or_default();
                self.charge(JSON_COST * (item.len() * fields.len()) as u64)?;
                json::field(&item, &fields.join(".")).map(Value::String)
            }
            Operand::Cause => Some(Value::String(self.run.cause.root().as_str().to_owned())),
            Operand::Date(DateField::Whole) => Some(Value::String(self.run_value(&Variable::RunDate)?)),
            Operand::Date(field) => {
                let date = self.run_value(&Variable::RunDate)?;
                field.number_in(&date).map(|number| Value::Int(number.cast_signed()))
            }
        })
    }

    fn run_value(&self, variable: &Variable) -> Result<String, Error> {
        run_value(self.state, self.step.run, variable, self.format_date)
            .map_err(|error| Error::Evaluation(error.to_string()))
    }

    fn param(&mut self, name: &str) -> Result<Option<Value>, Error> {
        let Some(param) = self.state.spec(self.run.spec).param(name) else {
            return Ok(None);
        };

        let given = self.run.params.as_ref().and_then(|params| params.get(name));
        let text = match (given, &param.default) {
            (Some(text), _) => text.clone(),
            (None, None) => return Ok(None),
            (None, Some(default)) => default.render(|variable| {
                self.charge(16 * VALUE_COST)?;
                self.run_value(variable)
            })?,
        };
        self.charge(text.len() as u64)?;

        if param.is_optional() {
            return Ok(Some(Value::String(text)));
        }
        Ok(match param.kind {
            ParamKind::Text
            | ParamKind::Date
            | ParamKind::Timestamp
            | ParamKind::Choice
            | ParamKind::Json => Some(Value::String(text)),
            ParamKind::List => {
                self.charge(JSON_COST * text.len() as u64)?;
                json::items(&text).map(Value::List)
            }
            ParamKind::Float => text.parse().ok().map(Value::Double),
            ParamKind::Integer => text.parse().ok().map(Value::Int),
            ParamKind::Bool => text.parse().ok().map(Value::Bool),
        })
    }

    fn item_value(&mut self) -> Result<Option<String>, Error> {
        Ok(match &self.state.task_spec(self.step).count {
            Count::Each(values) => values.get(self.index as usize).cloned(),
            Count::LengthOf { task, key } => {
                let source = self.state.step(self.run.step(*task));
                let output = StepOutput::new(self.state, source, key);
                self.charge(VALUE_COST * u64::from(output.position_reads()))?;
                let value = output.position(self.index).and_then(|position| output.value_at(position));
                Some(value.map_err(|error| Error::Evaluation(error.to_string()))?.clone())
            }
            Count::Param(name) => match self.param(name)? {
                Some(Value::List(items)) => items.into_iter().nth(self.index as usize),
                _ => None,
            },
            Count::Single | Count::Fixed(_) | Count::PerNode => None,
        })
    }

    fn task_field(&mut self, name: &str, field: TaskField<'_>) -> Result<Option<Value>, Error> {
        let record = self.state.spec_record(self.run.spec);
        let Some(position) = record.resolve(self.state.task_spec(self.step), name) else { return Ok(None) };
        let source = self.state.step(self.run.step(position));
        let item = record.reads_own_item(self.step.position, position).then_some(self.index);

        Ok(match field {
            TaskField::Is(expected) => Some(Value::Bool(self.result(source, item) == Some(expected))),
            TaskField::Output(key) => {
                self.output(source, item, key)?.map(|values| Value::String(values.join(" ")))
            }
            TaskField::Values(key) => self.output(source, item, key)?.map(Value::List),
        })
    }

    /// Returns the result of one item or of the whole step.
    fn result(&self, source: &Step, item: Option<u32>) -> Option<StepResult> {
        if let Some(index) = item {
            return self.state.item_result(source, index);
        }

        let spec = self.state.task_spec(source);
        let result = source.result(spec);

        // A task has not succeeded unless its postconditions hold.
        if result == Some(StepResult::Succeeded)
            && let Some(position) = deciding_step(self.state, self.run, &spec.name)
        {
            let check = self.state.step(self.run.step(position));
            return check.result(self.state.task_spec(check));
        }
        result
    }

    /// Returns the values of one item or of the whole step, or `None` if the key was not written.
    fn output(&mut self, source: &Step, item: Option<u32>, key: &str) -> Result<Option<Vec<String>>, Error> {
        check_known(self.state, source, item).map_err(|error| Error::Evaluation(error.to_string()))?;

        let output = StepOutput::new(self.state, source, key);
        let segments: Vec<Segment<'_>> = match item {
            Some(index) => output.of_task(index).into_iter().collect(),
            None => {
                self.charge(VALUE_COST * u64::from(source.succeeded))?;
                output.lists().map(|(_, values)| values).collect()
            }
        };
        let lists: Result<Vec<&[String]>, _> =
            segments.into_iter().map(|segment| output.inline(segment)).collect();
        let lists = lists.map_err(|error| Error::Evaluation(error.to_string()))?;

        for value in lists.iter().copied().flatten() {
            self.charge(VALUE_COST + value.len() as u64)?;
        }
        Ok((!lists.is_empty()).then(|| lists.concat()))
    }
}
