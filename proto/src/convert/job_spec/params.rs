//! Conversions of job parameters.

use berth_types::job_spec::template::Template;
use berth_types::job_spec::{Param, ParamKind};

use super::parse_template;
use crate::convert::{Error, ProtoEnum};
use crate::v1;

pub(super) fn from_proto(param: v1::Param) -> Result<Param, Error> {
    Ok(Param {
        name: param.name,
        kind: ParamKind::from_optional(param.kind, "kind")?.unwrap_or_default(),
        default: param.default_value.map(|text| parse_template(&text, "default_value")).transpose()?,
        description: param.description,
        options: param.options,
    })
}

pub(super) fn to_proto(param: &Param) -> v1::Param {
    v1::Param {
        name: param.name.clone(),
        kind: param.kind.to_proto(),
        default_value: param.default.as_ref().map(Template::to_string),
        description: param.description.clone(),
        options: param.options.clone(),
    }
}
