//! Rules for the control flow of a single task.

use berth_expression::{Expression, Type};

use super::{Checked, distinct, ensure, in_range, no_error};
use crate::job_spec::template::{Template, Variable};
use crate::job_spec::{
    AllowFailure, ControlFlow, Count, DateField, Operand, Param, ParamKind, Predicate, TaskField, TaskRole,
    TaskSpec, limits,
};
use crate::model::RootCause;

pub(super) fn check(task: &TaskSpec, params: &[Param]) -> Checked {
    // `graph` checks the references to other tasks.
    let ControlFlow {
        condition,
        group: _,
        after_each,
        allow_failure,
        fail_fast,
        skip_exit_codes,
        setup,
        is_postcondition,
        outputs: _,
    } = &task.flow;

    let is_independent = task.role == TaskRole::Main && after_each.is_empty();
    ensure(
        "setup",
        !setup || is_independent,
        "cannot be used in `on_failure`, in `finally` or in a group with `count` or `for_each`",
    )?;

    let reads_failures =
        task.templates().flat_map(Template::variables).any(|used| *used == Variable::FailedTasks);
    ensure(
        "",
        !reads_failures || task.role != TaskRole::Main,
        "uses `run.failed_tasks`, which is available only in `on_failure` and `finally`",
    )?;

    if let Some(condition) = condition {
        no_error("if", check_types(condition, task, params).err())?;
    }

    let is_array = task.count != Count::Single;
    ensure("fail_fast", !fail_fast || is_array, "requires `count` or `for_each`")?;
    let never_fails = *allow_failure == Some(AllowFailure::Always);
    ensure(
        "fail_fast",
        !(*fail_fast && never_fails),
        "has no effect with `allow_failure: true`; remove one of the two",
    )?;

    let splits_gang = task.is_per_item() && task.placement.gang && task.count != Count::PerNode;
    ensure(
        "gang",
        !splits_gang,
        "cannot be used in a mapped group, with `fail_fast` or with an `if` that reads the index or its value, because the indexes then start one by one",
    )?;

    check_failure_limit(task)?;
    ensure("is_postcondition", !(*is_postcondition && is_array), "cannot be used in an array")?;
    for code in skip_exit_codes {
        in_range("skip_exit_codes", Some(code.cast_unsigned()), limits::RETRY_EXIT_CODE)?;
    }
    distinct("skip_exit_codes", skip_exit_codes)
}

/// Checks an `allow_failure` that is a number or a percentage of an array's tasks.
fn check_failure_limit(task: &TaskSpec) -> Checked {
    let (limit, bounds) = match task.flow.allow_failure {
        None | Some(AllowFailure::Always) => return Ok(()),
        Some(AllowFailure::Count(count)) => (count, limits::ARRAY_SIZE),
        Some(AllowFailure::Percent(percent)) => (percent, limits::PERCENT),
    };

    let is_array = task.count != Count::Single;
    ensure("allow_failure", is_array, "a number or percentage requires `count` or `for_each`; use `true`")?;
    in_range("allow_failure", Some(limit), bounds)
}

fn check_types(condition: &Predicate, task: &TaskSpec, params: &[Param]) -> Result<(), String> {
    let expression = Expression::parse(condition.text()).map_err(|error| error.to_string())?;
    let types = expression.paths().iter().map(|path| type_of(Operand::of(path)?, task, params));
    expression.check(&types.collect::<Result<Vec<_>, _>>()?).map_err(|error| error.to_string())
}

fn type_of(operand: Operand<'_>, task: &TaskSpec, params: &[Param]) -> Result<Type, String> {
    Ok(match operand {
        Operand::Param(name) => {
            let param = params.iter().find(|param| param.name == name);
            let param = param.ok_or_else(|| format!("the job has no parameter `{name}`"))?;
            match param.kind {
                // CEL's other types have no value that stands for a missing one.
                _ if param.is_optional() => Type::String,
                ParamKind::Text | ParamKind::Timestamp | ParamKind::Json => Type::String,
                ParamKind::Date => Type::Date,
                ParamKind::Choice => Type::Choice(param.options.clone()),
                ParamKind::List => Type::List(Box::new(Type::String)),
                ParamKind::Float => Type::Double,
                ParamKind::Integer => Type::Int,
                ParamKind::Bool => Type::Bool,
            }
        }
        Operand::ItemIndex if task.count == Count::Single => {
            return Err("`task.index` requires `count` or `for_each`".into());
        }
        Operand::ItemValue(_) if !super::task::has_values(&task.count, params) => {
            return Err("`task.value` requires `for_each`".into());
        }
        Operand::Task(_, TaskField::Is(_)) => Type::Bool,
        Operand::Task(_, TaskField::Values(_)) => Type::List(Box::new(Type::String)),
        Operand::Task(_, TaskField::Output(_)) | Operand::ItemValue(_) | Operand::Var(_) => Type::String,
        Operand::ItemIndex => Type::Int,
        Operand::Date(DateField::Whole) => Type::Date,
        Operand::Date(DateField::Month) => Type::Range(1..=12),
        Operand::Date(DateField::Day) => Type::Range(1..=31),
        Operand::Date(DateField::Weekday) => Type::Range(1..=7),
        Operand::Cause => Type::Choice(RootCause::ALL.map(|cause| cause.as_str().to_owned()).into()),
    })
}
