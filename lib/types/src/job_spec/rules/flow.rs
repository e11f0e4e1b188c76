//! Rules for the control flow of a single task.

use berth_expression::{Expression, Type};

use super::{Checked, distinct, ensure, in_range, no_error, valid_name};
use crate::job_spec::template::{Template, Variable};
use crate::job_spec::{
    AllowFailure, ControlFlow, Count, DateField, Operand, Param, ParamKind, Predicate, TaskField, TaskRole,
    TaskSpec, limits,
};
use crate::model::RootCause;
use crate::name::NameKind;

pub(super) fn check(task: &TaskSpec, params: &[Param]) -> Checked {
    // `graph` checks the references to other tasks.
    let ControlFlow {
        condition,
        after_each,
        allow_failure,
        skip_exit_codes,
        setup,
        failure_group,
        is_postcondition,
        display_group,
    } = &task.flow;
    display_group.iter().try_for_each(|name| valid_name("display_group", name, NameKind::Object))?;
    let is_independent = task.role == TaskRole::Main && after_each.is_empty();
    ensure(
        "setup",
        !setup || is_independent,
        "cannot be used in `on_failure`, in `finally` or with `after_each`",
    )?;
    let reads_failures =
        task.templates().flat_map(Template::variables).any(|used| *used == Variable::FailedTasks);
    ensure(
        "",
        !reads_failures || task.role != TaskRole::Main,
        "uses `run.failed_tasks`, which is available only in `on_failure` and `finally`",
    )?;
    let is_array = task.count != Count::Single;
    no_error("if", condition.as_ref().and_then(|condition| check_types(condition, task, params).err()))?;
    ensure("after_each", is_array || after_each.is_empty(), "requires `count`")?;
    let splits_gang = task.flow.is_per_item() && task.placement.gang.is_some();
    ensure("gang", !splits_gang, "cannot be used if the array's tasks start one by one")?;
    let limit = match *allow_failure {
        None | Some(AllowFailure::Always) => None,
        Some(AllowFailure::Count(count)) => Some((count, limits::ARRAY_SIZE)),
        Some(AllowFailure::Percent(percent)) => Some((percent, limits::PERCENT)),
    };
    if let Some((limit, bounds)) = limit {
        ensure("allow_failure", is_array, "a number or percentage requires `count`; use `true`")?;
        in_range("allow_failure", Some(limit), bounds)?;
    }
    if let Some(name) = failure_group {
        valid_name("failure_group", name, NameKind::Object)?;
        ensure("failure_group", limit.is_some(), "requires a number or percentage in `allow_failure`")?;
    }
    ensure("is_postcondition", !(*is_postcondition && is_array), "cannot be used with `count`")?;
    for code in skip_exit_codes {
        in_range("skip_exit_codes", Some(code.cast_unsigned()), limits::RETRY_EXIT_CODE)?;
    }
    distinct("skip_exit_codes", skip_exit_codes)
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
                ParamKind::Text | ParamKind::Timestamp => Type::String,
                ParamKind::Date => Type::Date,
                ParamKind::Choice => Type::Choice(param.options.clone()),
                ParamKind::List => Type::List(Box::new(Type::String)),
                ParamKind::Float => Type::Double,
                ParamKind::Integer => Type::Int,
                ParamKind::Bool => Type::Bool,
            }
        }
        Operand::ItemIndex if task.count == Count::Single => {
            return Err("`task.index` requires `count`".into());
        }
        Operand::ItemValue(_) if !super::task::has_values(&task.count, params) => {
            return Err("`task.value` requires a `count` that is a list".into());
        }
        Operand::Task(_, TaskField::Is(_)) => Type::Bool,
        Operand::Task(_, TaskField::Values(_)) => Type::List(Box::new(Type::String)),
        Operand::Task(_, TaskField::Output(_)) | Operand::ItemValue(_) => Type::String,
        Operand::ItemIndex => Type::Int,
        Operand::Date(DateField::Whole) => Type::Date,
        Operand::Date(DateField::Month) => Type::Range(1..=12),
        Operand::Date(DateField::Day) => Type::Range(1..=31),
        Operand::Date(DateField::Weekday) => Type::Range(1..=7),
        Operand::Cause => Type::Choice(RootCause::ALL.map(|cause| cause.as_str().to_owned()).into()),
    })
}
