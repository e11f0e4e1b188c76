//! Reads the TOML configuration file, tracking the line of each key.

use std::path::Path;

use toml::de::{DeTable, DeValue};
use toml::{Table, Value};

use super::error::{Error, Origin, Problem};
use super::keys::{Keys, Kind};
use super::loaded::Setting;

/// Returns the file's valid settings, and appends errors to `problems`.
pub(super) fn read(
    path: &Path,
    keys: &Keys,
    problems: &mut Vec<Problem>,
) -> Result<Vec<(String, Setting)>, Error> {
    let text = berth_text::read_file(path).map_err(|source| Error::Read { path: path.to_owned(), source })?;
    let mut reader = Reader { path, text: &text, keys, problems, found: Vec::new() };

    // The text is parsed twice: once for its values, and once for the positions of their keys.
    match (toml::from_str::<Table>(&text), DeTable::parse(&text)) {
        (Ok(values), Ok(spans)) => reader.read_section("", values, spans.get_ref()),
        (Err(error), _) | (_, Err(error)) => {
            let origin = reader.origin_at(error.span().map_or(0, |span| span.start));
            reader.problems.push(Problem::new(origin, error.message().to_owned(), None));
        }
    }
    Ok(reader.found)
}

struct Reader<'a> {
    path: &'a Path,
    text: &'a str,
    keys: &'a Keys,
    problems: &'a mut Vec<Problem>,
    found: Vec<(String, Setting)>,
}

impl Reader<'_> {
    fn origin_at(&self, offset: usize) -> Origin {
        let before = self.text.as_bytes().iter().take(offset);
        let line = 1 + before.filter(|byte| **byte == b'\n').count();
        Origin::File { path: self.path.to_owned(), line }
    }

    /// Reads one section of the file, walking its values and their source spans together.
    fn read_section(&mut self, path: &str, mut values: Table, spans: &DeTable<'_>) {
        for (name, span) in spans {
            let origin = self.origin_at(name.span().start);
            let name: &str = name.get_ref();
            let path = if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") };
            let value = values
                .remove(name)
                .expect("the values and spans come from the same document, so they have the same keys");

            match (self.keys.kind(&path), value, span.get_ref()) {
                (Some(kind), value, _) => self.read_value(path, kind, value, origin),
                (None, Value::Table(inner), DeValue::Table(spans)) if self.keys.is_section(&path) => {
                    self.read_section(&path, inner, spans);
                }
                (None, _, _) if self.keys.is_section(&path) => {
                    let message = format!("{path} is a section; put its keys under [{path}]");
                    self.problems.push(Problem::new(origin, message, None));
                }
                (None, _, _) => {
                    let hint = self.keys.closest(&path).map(|near| format!("did you mean {near}?"));
                    self.problems.push(Problem::new(origin, format!("unknown key {path}"), hint));
                }
            }
        }
    }

    /// Records a setting, or a problem if its value has the wrong kind.
    fn read_value(&mut self, path: String, kind: Kind, value: Value, origin: Origin) {
        let value = match (kind, value) {
            // A float key also accepts an integer.
            (Kind::Float, Value::Integer(integer)) => {
                i32::try_from(integer).map_or(Value::Integer(integer), |integer| Value::Float(integer.into()))
            }
            (_, value) if self.keys.is_amount(&path) => quote_numbers(value),
            (_, value) => value,
        };

        let given = Kind::of(&value);
        let is_accepted =
            given == kind || (kind == Kind::BooleanOrMap && matches!(given, Kind::Boolean | Kind::Map));
        if is_accepted {
            self.found.push((path, Setting { value, origin }));
            return;
        }

        let example = self.keys.default(&path).map(|default| format!("the default is {default}"));
        self.problems.push(Problem::new(origin, format!("{path} must be {kind}, not {given}"), example));
    }
}

/// Converts a number, or the numbers in a table, to strings.
fn quote_numbers(value: Value) -> Value {
    match value {
        Value::Integer(number) => Value::String(number.to_string()),
        Value::Float(number) => Value::String(number.to_string()),
        Value::Table(table) => {
            Value::Table(table.into_iter().map(|(name, value)| (name, quote_numbers(value))).collect())
        }
        other => other,
    }
}
