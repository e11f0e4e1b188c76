//! Parses the plain-text values of environment variables and flags.

use toml::{Table, Value};

use super::keys::Kind;

/// Parses `text` as `kind`. The error describes the expected format.
pub(super) fn parse(text: &str, kind: Kind) -> Result<Value, String> {
    let trimmed = text.trim();
    let invalid = |expected: &str| format!("\"{text}\" is not {expected}");
    match kind {
        Kind::String => Ok(Value::String(text.to_owned())),
        Kind::Integer => trimmed.parse().map(Value::Integer).map_err(|_| invalid("an integer")),
        Kind::Float => trimmed.parse().map(Value::Float).map_err(|_| invalid("a number")),
        Kind::BooleanOrMap if trimmed.starts_with('{') => parse(text, Kind::Map),
        Kind::Boolean | Kind::BooleanOrMap => {
            trimmed.parse().map(Value::Boolean).map_err(|_| invalid("true or false"))
        }
        Kind::List if trimmed.starts_with('[') => as_toml(trimmed).ok_or_else(|| invalid("a TOML array")),
        Kind::List => Ok(Value::Array(parts(trimmed).map(|part| Value::String(part.to_owned())).collect())),
        Kind::Map if trimmed.starts_with('{') => as_toml(trimmed).ok_or_else(|| invalid("a TOML table")),
        Kind::Map => {
            let pair = |part: &str| {
                let (name, value) = part.split_once('=')?;
                Some((name.trim().to_owned(), Value::String(value.trim().to_owned())))
            };
            let table: Option<Table> = parts(trimmed).map(pair).collect();
            table.map(Value::Table).ok_or_else(|| invalid("a comma-separated list of name=value pairs"))
        }
    }
}

fn parts(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|part| !part.is_empty())
}

fn as_toml(text: &str) -> Option<Value> {
    toml::from_str::<Table>(&format!("value = {text}")).ok()?.remove("value")
}
