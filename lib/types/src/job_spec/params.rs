//! Job parameters: values that are set when a run starts and substituted into templates.

use std::collections::BTreeMap;

use crate::encoding::canonical::canonical;
use crate::job_spec::template::Template;

/// The maximum number of parameters per job.
pub const PARAMS_MAX: usize = 100;
/// The maximum length of a parameter value, in bytes.
pub const PARAM_BYTES_MAX: usize = 16 * 1024;

/// Parameter values by name.
pub type Values = BTreeMap<String, String>;

/// A parameter of a job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Param {
    /// The parameter's name, unique within the job.
    pub name: String,
    pub kind: ParamKind,
    /// The default value, which may refer to the run and its logical date. Without a default, the parameter
    /// is required and the job cannot have a schedule.
    pub default: Option<Template>,
    pub description: String,
}

canonical!(Param { 1: name, 2: kind, 3: default, 4: description });

impl Param {
    /// Returns the name of the environment variable that holds the parameter's value.
    pub fn env_name(&self) -> String {
        format!("BERTH_PARAM_{}", self.name.to_uppercase().replace('-', "_"))
    }
}

/// The type of a parameter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ParamKind {
    #[default]
    Text,
    /// A signed integer, such as `-3`.
    Integer,
    /// `true` or `false`.
    Bool,
    /// A date, such as `2026-01-31`.
    Date,
}

canonical!(enum ParamKind { 0: Text, 1: Integer, 2: Bool, 3: Date });

impl ParamKind {
    /// Returns the name used in specs.
    pub fn as_str(self) -> &'static str {
        match self {
            ParamKind::Text => "text",
            ParamKind::Integer => "integer",
            ParamKind::Bool => "bool",
            ParamKind::Date => "date",
        }
    }

    /// Returns whether `value` is valid for this type.
    pub fn accepts(self, value: &str) -> bool {
        match self {
            ParamKind::Text => !value.contains('\0'),
            ParamKind::Integer => value.parse::<i64>().is_ok(),
            ParamKind::Bool => value == "true" || value == "false",
            ParamKind::Date => is_date(value),
        }
    }
}

/// Returns an error message if `values` is not valid for a new run.
pub fn params_error(params: &[Param], values: &Values) -> Option<String> {
    for (name, value) in values {
        let Some(param) = params.iter().find(|param| param.name == *name) else {
            let known: Vec<&str> = params.iter().map(|param| param.name.as_str()).collect();
            return Some(match known[..] {
                [] => format!("unknown parameter `{name}`; the job has no parameters"),
                _ => format!("unknown parameter `{name}`; the job's parameters are {}", known.join(", ")),
            });
        };
        if !param.kind.accepts(value) {
            return Some(format!(
                "invalid value `{value}` for parameter `{name}`: expected {}",
                param.kind.description()
            ));
        }
        if value.len() > PARAM_BYTES_MAX {
            return Some(format!("the value of parameter `{name}` exceeds {PARAM_BYTES_MAX} bytes"));
        }
    }
    let missing = params.iter().find(|param| param.default.is_none() && !values.contains_key(&param.name))?;
    Some(format!("parameter `{0}` is required: add `-p {0}=...`", missing.name))
}

impl ParamKind {
    fn description(self) -> &'static str {
        match self {
            ParamKind::Text => "a string",
            ParamKind::Integer => "an integer",
            ParamKind::Bool => "`true` or `false`",
            ParamKind::Date => "a date such as `2026-01-31`",
        }
    }
}

fn is_date(text: &str) -> bool {
    let mut parts = text.splitn(3, '-');
    let mut number = |digits: usize| {
        let part = parts.next()?;
        let plain = part.len() == digits && part.bytes().all(|byte| byte.is_ascii_digit());
        if plain { part.parse::<u32>().ok() } else { None }
    };
    let (Some(year), Some(month), Some(day)) = (number(4), number(2), number(2)) else { return false };
    let leap = year.is_multiple_of(4) && (!year.is_multiple_of(100) || year.is_multiple_of(400));
    let days = match month {
        2 if leap => 29,
        2 => 28,
        4 | 6 | 9 | 11 => 30,
        1..=12 => 31,
        _ => 0,
    };
    (1..=days).contains(&day)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validates_values_by_type() {
        for (kind, good, bad) in [
            (ParamKind::Integer, "-3", "3.5"),
            (ParamKind::Bool, "true", "yes"),
            (ParamKind::Date, "2024-02-29", "2025-02-29"),
            (ParamKind::Date, "2026-01-31", "2026-1-31"),
            (ParamKind::Text, "", "a\0"),
        ] {
            assert!(kind.accepts(good) && !kind.accepts(bad), "{kind:?}");
        }
    }
}
