//! Rules for a job's parameters.

use super::{Checked, Violation, Violations, at_most, distinct, ensure, no_error, no_nul, valid_name};
use crate::code::Code;
use crate::job_spec::template::{Piece, Variable};
use crate::job_spec::{JobSpec, PARAM_BYTES_MAX, PARAMS_MAX, Param, ParamKind};
use crate::name::NameKind;

/// Checks the names, options and sizes of the parameters.
pub(super) fn check_declarations(params: &[Param]) -> Checked {
    at_most("params", params.len(), PARAMS_MAX)?;
    for Param { name, kind, default, description, options } in params {
        valid_name("params", name, NameKind::Object)?;
        at_most(format_args!("params.{name}.description"), description.len(), PARAM_BYTES_MAX)?;
        check_options(&format!("params.{name}.options"), *kind, options)?;

        if let Some(default) = default {
            let field = format!("params.{name}.default");
            at_most(&field, default.to_string().len(), PARAM_BYTES_MAX)?;
            no_nul(&field, default)?;
        }
    }
    distinct("params", params.iter().map(|param| &param.name))
}

fn check_options(field: &str, kind: ParamKind, options: &[String]) -> Checked {
    match kind {
        ParamKind::Choice => ensure(field, !options.is_empty(), "is required for a choice")?,
        ParamKind::List => {}
        _ => ensure(field, options.is_empty(), "requires `type: choice` or `type: list`")?,
    }

    at_most(field, options.iter().map(String::len).sum(), PARAM_BYTES_MAX)?;
    let are_valid = options.iter().all(|option| !option.is_empty() && !option.contains('\0'));
    ensure(field, are_valid, "values must not be empty or contain a NUL byte")?;
    distinct(field, options)
}

pub(super) fn check_default(param: &Param, starts_automatically: bool) -> Checked {
    let field = format!("params.{}.default", param.name);
    let Some(default) = &param.default else {
        if !starts_automatically {
            return Ok(());
        }

        let violation = Violation::new(field, "is required because the job starts automatically");
        return Err(violation
            .with_code(Code::Missing)
            .with_help("add a `default`; a trigger cannot supply a value"));
    };

    let is_unavailable = |used: &&Variable| {
        used.param().is_some() || matches!(used, Variable::Output { .. } | Variable::FailedTasks)
    };
    if let Some(used) = default.variables().find(is_unavailable) {
        let message = format!("cannot use `{used}`, whose value is not available when the run starts");
        return Err(Violation::new(field, message).at_variable(used));
    }

    let error = match default.to_literal() {
        Some(value) => {
            param.mismatch(&value).map(|expected| format!("invalid value `{value:.64}`: expected {expected}"))
        }
        None => matches!(param.kind, ParamKind::Choice | ParamKind::List | ParamKind::Json)
            .then(|| format!("the default of a {} cannot contain variables", param.kind.as_str())),
    };
    no_error(field, error)
}

/// Rejects the numbers in a new spec that are not written as a run's values are, such as the default `07`.
pub(super) fn check_numbers(job: &JobSpec, found: &mut Violations) {
    let check = |field: String, param: &Param, value: &str| {
        let number = param.kind.normalize(value);
        if number == value {
            return Ok(());
        }

        let violation =
            Violation::new(field, format!("programs differ in how they read the number `{value:.64}`"));
        Err(violation.with_help(format!("write `{number:.64}`, or use `type: text` to keep this spelling")))
    };

    for param in job.params.iter().filter(|param| matches!(param.kind, ParamKind::Integer | ParamKind::Float))
    {
        let field = format!("params.{}.default", param.name);
        if let Some(default) = &param.default {
            if let Some(value) = default.to_literal() {
                found.add(check(field, param, &value));
            } else if default.pieces().first().is_some_and(is_padded) {
                let help = "write `%-m` for `%m` and so on, or use `type: text` to keep the zero";
                found.add(Err(Violation::new(
                    field,
                    "can start with a zero, which programs read differently",
                )
                .with_help(help)));
            }
        }

        for (tenant, values) in job.for_each_tenant().into_iter().flat_map(|children| &children.params) {
            if let Some(value) = values.get(&param.name) {
                found.add(check(format!("for_each_tenant.params.{tenant}"), param, value));
            }
        }
    }
}

/// Returns whether a variable is a date whose format starts with a field that strftime(3) pads with zeros.
fn is_padded(piece: &Piece) -> bool {
    let (Piece::Variable(variable) | Piece::Raw(variable)) = piece else { return false };
    let name = variable.to_string();
    name.split_once(":%")
        .is_some_and(|(_, format)| format.starts_with(['d', 'H', 'I', 'j', 'M', 'm', 'S', 'U', 'V', 'W']))
}
