//! Conversions of the parameters of a job.

use std::collections::BTreeSet;

use berth_types::job_spec::template::{Template, Variable};
use berth_types::job_spec::{PARAM_BYTES_MAX, PARAMS_MAX, Param, ParamKind, TaskSpec};
use berth_types::name::Named;

use crate::convert::field::{each, length, name, text};
use crate::convert::{Choice, Error, Fault};
use crate::v1;

pub(super) fn from_proto(params: Vec<v1::Param>) -> Result<Vec<Param>, Error> {
    length(params.len(), PARAMS_MAX, "params")?;
    let params = each(params, "params", param)?;
    let mut names = BTreeSet::new();
    match params.iter().find(|param| !names.insert(&param.name)) {
        Some(twice) => Err(Error::at("params", Fault::Twice(twice.name.clone()))),
        None => Ok(params),
    }
}

fn param(param: v1::Param) -> Result<Param, Error> {
    name(&param.name, Named::Ours, "name")?;
    text(&param.description, PARAM_BYTES_MAX, "description")?;
    let default = param.default_value.map(|default| default_value(&default)).transpose()?;
    Ok(Param {
        name: param.name,
        kind: ParamKind::from_proto(param.kind, "kind")?,
        default,
        description: param.description,
    })
}

fn default_value(value: &str) -> Result<Template, Error> {
    text(value, PARAM_BYTES_MAX, "default_value")?;
    let template =
        Template::parse(value).map_err(|error| Error::at("default_value", Fault::Template(error)))?;
    let foreign = |variable: &&Variable| matches!(variable, Variable::Param(_) | Variable::Output { .. });
    let variable = template.variables().find(foreign).map(Variable::to_string);
    match variable {
        Some(variable) => Err(Error::at("default_value", Fault::NoVariableHere(variable))),
        None => Ok(template),
    }
}

/// Checks that tasks use only parameters that there are.
pub(super) fn check_uses(tasks: &[TaskSpec], params: &[Param]) -> Result<(), Error> {
    for (place, task) in tasks.iter().enumerate() {
        for variable in task.templates().flat_map(Template::variables) {
            if let Variable::Param(name) = variable
                && !params.iter().any(|param| param.name == *name)
            {
                let error = Error::whole(Fault::NoVariableHere(variable.to_string()));
                return Err(error.element(place).inside("tasks"));
            }
        }
    }
    Ok(())
}

pub(super) fn to_proto(param: &Param) -> v1::Param {
    v1::Param {
        name: param.name.clone(),
        kind: param.kind.to_proto(),
        default_value: param.default.as_ref().map(Template::to_string),
        description: param.description.clone(),
    }
}
