//! Job parameters: values that are set when a run starts and substituted into templates.

use std::collections::{BTreeMap, BTreeSet};

use crate::encoding::canonical::canonical;
use crate::job_spec::template::Template;
use crate::job_spec::{COUNT_MAX, Count, JobSpec, json};
use crate::time::parse_date;

/// The maximum number of parameters per job.
pub const PARAMS_MAX: usize = 100;
/// The maximum length of a parameter value, in bytes.
pub const PARAM_BYTES_MAX: usize = 16 * 1024;

/// Parameter values by name.
pub type Values = BTreeMap<String, String>;

/// A parameter of a job.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Param {
    /// The parameter's name, unique within the job.
    pub name: String,
    pub kind: ParamKind,
    /// The default value, which may refer to the run and its logical date. Without a default, the parameter
    /// is required and the job cannot have a schedule.
    pub default: Option<Template>,
    pub description: String,
    /// The allowed values of a choice, or of the items of a list. If empty, a list can have any items.
    pub options: Vec<String>,
}

canonical!(Param { 1: name, 2: kind, 3: default, 4: description, 5: options });

impl Param {
    /// Returns the name of the environment variable that holds the parameter's value.
    pub fn env_name(&self) -> String {
        format!("BERTH_PARAM_{}", self.name.to_uppercase().replace('-', "_"))
    }

    /// Returns whether the parameter may have no value, which is written as the empty string. That is so if its default
    /// is empty.
    pub fn is_optional(&self) -> bool {
        self.default.as_ref().and_then(Template::to_literal).is_some_and(|default| default.is_empty())
    }

    /// Describes what was expected, if `value` is not valid for this parameter.
    pub fn mismatch(&self, value: &str) -> Option<String> {
        if value.is_empty() && self.is_optional() {
            return None;
        }
        if !self.kind.accepts(value) {
            return Some(self.kind.description().to_owned());
        }
        if self.options.is_empty() {
            return None;
        }

        if self.kind == ParamKind::List {
            let items = json::items(value)?;
            let mut unknown: BTreeSet<&str> = items.iter().map(|item| &**item).collect();
            for option in &self.options {
                unknown.remove(option.as_str());
            }

            if unknown.is_empty() {
                return None;
            }
            return Some(format!("items from {}", self.options.join(", ")));
        }

        if self.options.iter().any(|option| option == value) {
            return None;
        }
        Some(format!("one of {}", self.options.join(", ")))
    }

    /// Returns a run's value in the spelling that every program reads alike. A value that is written like the default
    /// stays, so that the run is still one with default values.
    pub fn normalize(&self, value: &str) -> String {
        let default = self.default.as_ref().and_then(Template::to_literal);
        if default.as_deref() == Some(value) { value.to_owned() } else { self.kind.normalize(value) }
    }

    /// Returns the value in `values`, or else the default if it has no variables.
    pub fn constant_value(&self, values: Option<&Values>) -> Option<String> {
        values
            .and_then(|values| values.get(&self.name).cloned())
            .or_else(|| self.default.as_ref()?.to_literal())
    }

    /// Returns the value in `values`, unless it only spells out the default.
    pub fn override_in<'a>(&self, values: &'a Values) -> Option<&'a String> {
        let value = values.get(&self.name)?;
        let default = self.default.as_ref().and_then(Template::to_literal);
        (default.as_ref() != Some(value)).then_some(value)
    }

    /// Returns the number of tasks of an array whose `count` is this parameter, or an error message.
    pub fn array_size(&self, values: Option<&Values>) -> Result<u32, String> {
        let size = self.constant_value(values).and_then(|value| match self.kind {
            ParamKind::List => u32::try_from(json::items(&value)?.len()).ok(),
            _ => value.parse().ok(),
        });
        size.filter(|size| *size <= COUNT_MAX).ok_or_else(|| {
            format!(
                "parameter `{}` is the `count` of a task, so it must be between 0 and {COUNT_MAX}",
                self.name
            )
        })
    }
}

impl JobSpec {
    /// Returns the parameters that are the `count` of a task.
    pub fn count_params(&self) -> impl Iterator<Item = &Param> {
        let names = self.tasks.iter().filter_map(|task| match &task.count {
            Count::Param(name) => Some(name),
            _ => None,
        });
        names.collect::<BTreeSet<_>>().into_iter().filter_map(|name| self.param(name))
    }

    pub fn param(&self, name: &str) -> Option<&Param> {
        self.params.iter().find(|param| param.name == name)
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
    /// A finite number, such as `0.5` or `1e-3`.
    Float,
    /// A JSON array. See [`json::items`].
    List,
    /// One of [`Param::options`].
    Choice,
    /// An RFC 3339 timestamp, such as `2026-01-31T02:00:00Z`.
    Timestamp,
    /// Any JSON value (RFC 8259).
    Json,
}

canonical!(enum ParamKind { 0: Text, 1: Integer, 2: Bool, 3: Date, 4: Float, 5: List, 6: Choice, 7: Timestamp, 8: Json });

impl ParamKind {
    pub const ALL: [ParamKind; 9] = [
        ParamKind::Text,
        ParamKind::Integer,
        ParamKind::Float,
        ParamKind::Bool,
        ParamKind::Date,
        ParamKind::Timestamp,
        ParamKind::Choice,
        ParamKind::List,
        ParamKind::Json,
    ];

    /// Returns the name used in specs.
    pub fn as_str(self) -> &'static str {
        match self {
            ParamKind::Text => "text",
            ParamKind::Integer => "integer",
            ParamKind::Bool => "bool",
            ParamKind::Date => "date",
            ParamKind::Float => "float",
            ParamKind::List => "list",
            ParamKind::Choice => "choice",
            ParamKind::Timestamp => "timestamp",
            ParamKind::Json => "json",
        }
    }

    /// Writes a number as JSON does (RFC 8259, section 6), because a shell reads `010` as 8, and JSON has no `+1` or
    /// `.5`. No digit is rounded. Any other value stays as it is.
    pub(super) fn normalize(self, value: &str) -> String {
        if let (ParamKind::Integer, Ok(integer)) = (self, value.parse::<i64>()) {
            return integer.to_string();
        }
        if self != ParamKind::Float || !self.accepts(value) {
            return value.to_owned();
        }

        let sign = if value.starts_with('-') { "-" } else { "" };
        let digits = value.trim_start_matches(['+', '-']).trim_start_matches('0');
        let (mantissa, exponent) = digits.split_at(digits.find(['e', 'E']).unwrap_or(digits.len()));
        let zero = if mantissa.is_empty() || mantissa.starts_with('.') { "0" } else { "" };
        format!("{sign}{zero}{}{exponent}", mantissa.trim_end_matches('.'))
    }

    /// Returns whether `value` is valid for this type.
    pub fn accepts(self, value: &str) -> bool {
        match self {
            ParamKind::Text | ParamKind::Choice => !value.contains('\0'),
            ParamKind::Integer => value.parse::<i64>().is_ok(),
            ParamKind::Bool => value == "true" || value == "false",
            ParamKind::Date => parse_date(value).is_some(),
            ParamKind::Float => value.parse().is_ok_and(f64::is_finite),
            ParamKind::List => json::items(value).is_some(),
            ParamKind::Timestamp => is_timestamp(value),
            ParamKind::Json => json::is_valid(value),
        }
    }
}

/// Returns an error message if `values` is not valid for a new run.
pub fn params_error(params: &[Param], values: &Values) -> Option<String> {
    if let Some(error) = values_error(params, values) {
        return Some(error);
    }

    let missing = params.iter().find(|param| param.default.is_none() && !values.contains_key(&param.name))?;
    Some(format!("parameter `{0}` is required: add `-p {0}=...`", missing.name))
}

/// Returns an error message if one of `values` has no parameter, or does not suit its parameter.
pub(super) fn values_error(params: &[Param], values: &Values) -> Option<String> {
    for (name, value) in values {
        let Some(param) = params.iter().find(|param| param.name == *name) else {
            let known: Vec<&str> = params.iter().map(|param| param.name.as_str()).collect();
            return Some(match known[..] {
                [] => format!("unknown parameter `{name}`; the job has no parameters"),
                _ => format!("unknown parameter `{name}`; the job's parameters are {}", known.join(", ")),
            });
        };
        if value.len() > PARAM_BYTES_MAX {
            return Some(format!("the value of parameter `{name}` exceeds {PARAM_BYTES_MAX} bytes"));
        }
        if let Some(expected) = param.mismatch(value) {
            return Some(format!("invalid value `{value}` for parameter `{name}`: expected {expected}"));
        }
    }
    None
}

impl ParamKind {
    fn description(self) -> &'static str {
        match self {
            ParamKind::Text | ParamKind::Choice => "a string",
            ParamKind::Integer => "an integer",
            ParamKind::Bool => "`true` or `false`",
            ParamKind::Date => "a date such as `2026-01-31`",
            ParamKind::Float => "a number such as `0.5`",
            ParamKind::List => r#"a JSON array such as `["de", "fr"]`"#,
            ParamKind::Json => r#"a JSON value such as `{"rows": 10}`"#,
            ParamKind::Timestamp => "a timestamp with a UTC offset, such as `2026-01-31T02:00:00Z`",
        }
    }
}

/// Accepts only RFC 3339. `jiff` alone also accepts other forms of ISO 8601, and annotations with free text.
fn is_timestamp(text: &str) -> bool {
    // With every digit replaced by zero, the layout can be compared as plain text.
    let shape = text.replace(|c: char| c.is_ascii_digit(), "0");
    let offset = shape.strip_prefix("0000-00-00T00:00:00").map(|rest| rest.trim_start_matches(['.', '0']));
    matches!(offset, Some("Z" | "+00:00" | "-00:00")) && text.parse::<jiff::Timestamp>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_empty_default_allows_an_empty_value() {
        for kind in [ParamKind::Integer, ParamKind::Date, ParamKind::Json, ParamKind::List] {
            let param =
                |default| Param { kind, default: Some(Template::literal(default)), ..Param::default() };
            assert_eq!(param("").mismatch(""), None);
            assert!(param("").mismatch("x").is_some() && param("1").mismatch("").is_some());
        }
    }

    #[test]
    fn numbers_are_written_as_in_json() {
        for (kind, given, expected) in [
            (ParamKind::Integer, "010", "10"),
            (ParamKind::Integer, "+7", "7"),
            (ParamKind::Integer, "-00", "0"),
            (ParamKind::Integer, "", ""),
            (ParamKind::Float, "010", "10"),
            (ParamKind::Float, "-.5", "-0.5"),
            (ParamKind::Float, "+05.e03", "5e03"),
            (ParamKind::Float, "00", "0"),
            (ParamKind::Float, "0.12345678901234567890", "0.12345678901234567890"),
            (ParamKind::Text, "007", "007"),
        ] {
            assert_eq!(kind.normalize(given), expected, "{given}");
        }
    }

    #[test]
    fn validates_values_by_type() {
        for (kind, good, bad) in [
            (ParamKind::Integer, "-3", "3.5"),
            (ParamKind::Bool, "true", "yes"),
            (ParamKind::Date, "2024-02-29", "2025-02-29"),
            (ParamKind::Date, "2026-01-31", "2026-1-31"),
            (ParamKind::Float, "-1e-3", "NaN"),
            (ParamKind::List, r#"["a b", 1, {"c": 2}]"#, "a,b"),
            (ParamKind::List, "[]", r#"["\u0000"]"#),
            (ParamKind::Timestamp, "2026-01-31T02:00:00.5+01:00", "2026-01-31T02:00:00"),
            (ParamKind::Timestamp, "2026-01-31T02:00:00Z", "2026-01-31T02:00:00Z[a=b]"),
            (ParamKind::Text, "", "a\0"),
            (ParamKind::Json, r#"{"a": [1, null]}"#, "{a: 1}"),
        ] {
            assert!(kind.accepts(good) && !kind.accepts(bad), "{kind:?}");
        }
    }
}
