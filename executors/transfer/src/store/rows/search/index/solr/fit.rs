//! Converts each value to the type of its Solr field.
//!
//! The server would store `10.5` as `10` in an integer field, and `yes` as `false`. A value that would change its
//! meaning rejects its row, as does one that is rounded without a `cast`. One that is left out is counted.
//!
//! The loader calls `fit` for each document before sending it, and `is_stored` to verify it afterwards.
//! Nested objects are flattened first, so `{"a": {"b": 1}}` has the single field `a.b`.

use std::fmt::LowerExp;
use std::str::FromStr;

use jiff::Timestamp;

use super::flatten::{Values, flatten};
use crate::spec::options::Options;
use crate::store::rows::search::index::documents::{Fit, Loss};
use crate::store::rows::search::index::json::Json;
use crate::store::rows::search::index::original::top_level;
use crate::store::rows::search::index::shape::IsoDate;
use crate::store::rows::search::index::spool::Record;
use crate::store::rows::search::solr::{Class, Field, Schema};
use crate::table::value::number::Decimal;

/// Names that control how the server handles a document.
const RESERVED: [&str; 6] =
    ["_version_", "_root_", "_route_", "_nest_path_", "_nest_parent_", "_childDocuments_"];

const EMPTY: &str = "an empty string was left out, as Solr's default configuration does";
const FLATTENED: &str = "an array with objects, arrays or nulls became a flat list";
const IGNORED: &str = "the schema neither stores nor indexes this field";
const ROUNDED: &str = "rounded to the precision of the field's type";
const TRUNCATED: &str = "truncated to whole milliseconds";

/// A converted value and what was lost of it, or why the value is rejected.
type Converted = Result<(Json, Option<&'static str>), &'static str>;

/// The fields of a collection, and the options that permit rounding.
pub(super) struct Fields<'a> {
    pub(super) schema: &'a Schema,
    pub(super) options: &'a Options,
}

impl Fit for Fields<'_> {
    fn fit(&self, id: &str, record: &mut Record) -> Result<Vec<Loss>, String> {
        let Fields { schema, options } = *self;
        let mut members = vec![(schema.unique_key.clone(), Json::String(id.to_owned()))];
        let mut losses = Vec::new();
        for (name, values) in flatten(&record.document) {
            if name == schema.unique_key {
                check_key(&name, &values, id)?;
                continue;
            }

            let mut lose = |reason| losses.push(Loss { path: name.clone(), reason });
            let may_round = options.cast(&name).or_else(|| options.cast(top_level(&name))).is_some();
            if let Some(value) = fit_field(schema, &name, &values, may_round, &mut lose)? {
                members.push((name, value));
            }
        }

        record.document = Json::Object(members);
        Ok(losses)
    }
}

/// Rejects a name that the server would interpret, or would change in its default configuration.
pub(super) fn check_name(name: &str) -> Result<(), String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    if RESERVED.contains(&name) {
        Err(format!("the field `{name}` is reserved; use `rename` or `drop`"))
    } else if name.is_empty() || !name.chars().all(is_allowed) {
        Err(format!(
            "the field name `{name}` may have only letters, digits, `_`, `-` and `.`; use `rename` or `drop`"
        ))
    } else {
        Ok(())
    }
}

/// Rejects a document whose own value for the unique key would be overwritten by its ID.
fn check_key(name: &str, values: &Values<'_>, id: &str) -> Result<(), String> {
    if matches!(values.scalars[..], [only] if only.scalar() == Some(id)) {
        return Ok(());
    }
    Err(format!(
        "the field `{name}` is the collection's unique key, but the document ID is `{id}`; set `id: {name}`, or use \
         `rename`"
    ))
}

/// Returns the value to send for a field, if there is one.
fn fit_field(
    schema: &Schema,
    name: &str,
    values: &Values<'_>,
    may_round: bool,
    lose: &mut impl FnMut(&'static str),
) -> Result<Option<Json>, String> {
    check_name(name)?;

    let (empty, texts): (Vec<&str>, Vec<&str>) =
        values.scalars.iter().filter_map(|value| value.scalar()).partition(|text| text.is_empty());
    for _ in &empty {
        lose(EMPTY);
    }
    if texts.is_empty() {
        return Ok(None);
    }

    let field = schema.field(name).ok_or_else(|| format!("the schema has no field `{name}`; add it"))?;
    let is_kept = field.is_stored || field.is_indexed || field.has_doc_values || schema.is_copy_source(name);
    if !is_kept {
        lose(IGNORED);
        return Ok(None);
    }
    if values.has_lost_structure {
        lose(FLATTENED);
    }

    let mut items = Vec::new();
    for text in texts {
        let unfit = |cause: &str| {
            format!("the `{}` field `{name}` cannot hold `{text:.60}`: {cause}", field.type_name)
        };
        let (item, loss) = convert(field.class, text).map_err(unfit)?;
        if let Some(reason) = loss {
            if !may_round {
                let column = top_level(name);
                return Err(unfit(&format!(
                    "it would be {reason}; permit that with `cast: {{{column}: round}}`"
                )));
            }
            lose(reason);
        }
        items.push(item);
    }

    if field.is_list {
        return Ok(Some(Json::Array(items)));
    }
    match items.len() {
        1 => Ok(items.pop()),
        count => Err(format!("the field `{name}` has {count} values; make it `multiValued` in the schema")),
    }
}

/// Converts a value to the one that the server stores, in a canonical notation.
fn convert(class: Class, text: &str) -> Converted {
    match (class, text) {
        (Class::Boolean, "true" | "True" | "TRUE" | "t") => Ok((Json::Bool(true), None)),
        (Class::Boolean, "false" | "False" | "FALSE" | "f") => Ok((Json::Bool(false), None)),
        (Class::Boolean, _) => Err("it is neither true nor false"),
        (Class::Int, _) => convert_integer::<i32>(text),
        (Class::Long, _) => convert_integer::<i64>(text),
        (Class::Float, _) => convert_float::<f32>(text),
        (Class::Double, _) => convert_float::<f64>(text),
        (Class::Date, _) => convert_date(text),
        (Class::String | Class::Text | Class::Other, _) => Ok((Json::String(text.to_owned()), None)),
    }
}

fn convert_integer<T: TryFrom<i128> + ToString>(text: &str) -> Converted {
    let decimal = Decimal::parse_quantity(text).ok_or("it is not a number")?;
    let Some(Ok(integer)) = decimal.to_integer().map(T::try_from) else {
        return Err("it has a fraction or is out of range");
    };

    Ok((Json::Number(integer.to_string()), None))
}

fn convert_float<T: FromStr + LowerExp + Into<f64> + Copy>(text: &str) -> Converted {
    let exact = Decimal::parse_quantity(text).ok_or("it is not a number")?;
    let float = match text.trim_ascii().parse::<T>() {
        Ok(float) if f64::is_finite(float.into()) => float,
        _ => return Err("it is out of range"),
    };

    let is_exact = exact.is_kept_by(float) || exact.is_kept_by(float.into());
    Ok((Json::Number(format!("{float:e}")), (!is_exact).then_some(ROUNDED)))
}

fn convert_date(text: &str) -> Converted {
    let date = IsoDate::parse(text, true).ok_or("it is not an ISO 8601 date")?;
    let instant: Timestamp = date.instant.ok_or("it is out of range")?;
    Ok((Json::String(format!("{instant:.3}")), date.has_nanos.then_some(TRUNCATED)))
}

/// Returns `true` if a field keeps two texts as the same value.
pub(super) fn are_stored_alike(field: &Field, one: &str, other: &str) -> bool {
    let stored = |text: &str| convert(field.class, text).ok().map(|(value, _)| value);
    stored(one).is_some_and(|value| Some(value) == stored(other))
}

/// Returns `true` if a document from the server has the values that were sent. Only stored fields can tell, and
/// only if no `copyField` rule adds to them.
pub(super) fn is_stored(schema: &Schema, sent: &Json, stored: &Json) -> bool {
    let stored = flatten(stored);
    let canonical = |field: &Field, values: &Values<'_>| -> Vec<Option<Json>> {
        values.scalars.iter().map(|value| Some(convert(field.class, value.scalar()?).ok()?.0)).collect()
    };

    flatten(sent).iter().all(|(name, sent)| {
        let Some(field) = schema.field(name) else { return true };
        if !field.is_stored || schema.is_copy_target(name) {
            return true;
        }

        stored.get(name).is_some_and(|stored| canonical(field, stored) == canonical(field, sent))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_coercion_and_counts_rounding() {
        for (class, text, expected) in [
            (Class::Long, "10.00", Some(("10", false))),
            (Class::Long, "10.5", None),
            (Class::Int, "2147483648", None),
            (Class::Float, "19.99", Some(("1.999e1", false))),
            (Class::Float, "1e39", None),
            (Class::Double, "9007199254740993", Some(("9.007199254740992e15", true))),
            (Class::Double, "NaN", None),
            (Class::Boolean, "yes", None),
            (Class::Date, "2026-01-31 02:00:00+02", Some(("2026-01-31T00:00:00.000Z", false))),
            (Class::Date, "1969-12-31T23:59:59.9999", Some(("1969-12-31T23:59:59.999Z", true))),
            (Class::Date, "NOW", None),
        ] {
            let converted = convert(class, text).ok();
            let found = converted.as_ref().map(|(value, loss)| (value.scalar().unwrap(), loss.is_some()));
            assert_eq!(found, expected, "{class:?} {text}");
        }
    }
}
