//! The parameters of a job: values that a person gives when a run starts, and that templates use.

use std::collections::BTreeMap;

use crate::encoding::canonical::canonical;
use crate::job_spec::template::Template;

/// The most parameters of a job.
pub const PARAMS_MAX: usize = 100;
/// The longest value of a parameter, in bytes.
pub const PARAM_BYTES_MAX: usize = 16 * 1024;

/// The values of parameters by name.
pub type Values = BTreeMap<String, String>;

/// A parameter of a job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Param {
    /// Unique within the job.
    pub name: String,
    pub kind: ParamKind,
    /// The value of runs that are given none. It can name the run and its instant. `None` if every run needs a
    /// value; then the job can have no schedule.
    pub default: Option<Template>,
    /// What the parameter means, for people.
    pub description: String,
}

canonical!(Param { 1: name, 2: kind, 3: default, 4: description });

/// Which values a parameter takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ParamKind {
    #[default]
    Text,
    /// A whole number, such as `-3`.
    Integer,
    /// `true` or `false`.
    Bool,
    /// A day, such as `2026-01-31`.
    Date,
}

canonical!(enum ParamKind { 0: Text, 1: Integer, 2: Bool, 3: Date });

impl ParamKind {
    /// The word for the kind in specs.
    pub fn word(self) -> &'static str {
        match self {
            ParamKind::Text => "text",
            ParamKind::Integer => "integer",
            ParamKind::Bool => "bool",
            ParamKind::Date => "date",
        }
    }

    /// True if the value is of this kind.
    pub fn fits(self, value: &str) -> bool {
        match self {
            ParamKind::Text => !value.contains('\0'),
            ParamKind::Integer => value.parse::<i64>().is_ok(),
            ParamKind::Bool => value == "true" || value == "false",
            ParamKind::Date => is_date(value),
        }
    }
}

/// Finds out what is wrong with the values that a new run is given. `None` if they can be used.
pub fn mistake(params: &[Param], values: &Values) -> Option<String> {
    for (name, value) in values {
        let Some(param) = params.iter().find(|param| param.name == *name) else {
            let known: Vec<&str> = params.iter().map(|param| param.name.as_str()).collect();
            return Some(match known[..] {
                [] => format!("the job has no parameter `{name}`, and no others"),
                _ => format!("the job has no parameter `{name}`; it has {}", known.join(", ")),
            });
        };
        if !param.kind.fits(value) {
            return Some(format!(
                "`{value}` is no value of parameter `{name}`, which is {}",
                param.kind.said()
            ));
        }
        if value.len() > PARAM_BYTES_MAX {
            return Some(format!("the value of parameter `{name}` is longer than {PARAM_BYTES_MAX} bytes"));
        }
    }
    let missing = params.iter().find(|param| param.default.is_none() && !values.contains_key(&param.name))?;
    Some(format!("parameter `{0}` needs a value: add `-p {0}=...`", missing.name))
}

impl ParamKind {
    fn said(self) -> &'static str {
        match self {
            ParamKind::Text => "a text",
            ParamKind::Integer => "a whole number",
            ParamKind::Bool => "`true` or `false`",
            ParamKind::Date => "a day such as `2026-01-31`",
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
    fn values_are_of_the_kind_that_the_parameter_has() {
        for (kind, good, bad) in [
            (ParamKind::Integer, "-3", "3.5"),
            (ParamKind::Bool, "true", "yes"),
            (ParamKind::Date, "2024-02-29", "2025-02-29"),
            (ParamKind::Date, "2026-01-31", "2026-1-31"),
            (ParamKind::Text, "", "a\0"),
        ] {
            assert!(kind.fits(good) && !kind.fits(bad), "{kind:?}");
        }
    }
}
