//! Checks each value against the field that will index it.
//!
//! The server stores a document as it was sent, but indexes whatever its fields make of the values. Reading a
//! document back therefore cannot show that `10.5` is searched and summed as `10`. A value that would change
//! its meaning rejects its row. One that would be rounded or left out of the index is counted.
//!
//! The loader for Elasticsearch and OpenSearch calls `Fields::fit` for each document before sending it. That
//! walks the document and the index's mapping side by side. Throughout this file, `field` is a field's JSON
//! definition in the mapping, and `Dynamic` is what the mapping does with fields that it does not define.

use std::collections::{BTreeSet, HashSet};
use std::ops::RangeInclusive;

use serde_json::Value;

use super::documents::{Fit, Loss};
use super::json::Json;
use super::mapping::{Dynamic, has_properties, type_of};
use super::original::Original;
use super::shape::IsoDate;
use super::spool::Record;
use crate::store::rows::search::elastic::Index;
use crate::table::column::{Column, Kind};
use crate::table::value::number::Decimal;
use crate::table::value::parse_bool;

/// The lengths at which digits are plausible as milliseconds since 1970. Fewer, as in `20260131`, are more likely a
/// date or seconds, which the server would misread.
const EPOCH_DIGITS: RangeInclusive<usize> = 12..=13;
const IMPLAUSIBLE_EPOCH: &str = "as milliseconds since 1970, it is before 1974 or after 2286; convert it with `cast`, \
                                 or give the field a `format` such as `epoch_millis`";
/// The formats that `date` and `date_nanos` fields have unless they name another.
const DEFAULT_DATE_FORMATS: [&str; 2] =
    ["strict_date_optional_time||epoch_millis", "strict_date_optional_time_nanos||epoch_millis"];
/// Number of digits of the largest `unsigned_long`.
const MAX_INTEGER_DIGITS: u16 = 20;
const MAX_HALF_FLOAT: f64 = 65504.0;
/// A `half_float` has 11 significant bits, of the 24 that a `float` has.
const HALF_FLOAT_DROPPED_BITS: u32 = 24 - 11;

/// `Ok(None)` if a value is indexed exactly, `Ok(Some(reason))` if it is accepted with a loss, and
/// `Err(reason)` if its row is rejected.
type Verdict = Result<Option<&'static str>, &'static str>;

/// The fields of an index, and the columns whose text may stand for numbers, Booleans or dates.
pub(super) struct Fields<'a> {
    mappings: &'a Value,
    untyped: HashSet<&'a str>,
    /// The fields that are defined as in the index that the documents come from, and so treat them alike.
    copied: HashSet<&'a str>,
}

impl<'a> Fields<'a> {
    pub(super) fn new(index: &'a Index, columns: &'a [Column], original: &'a Original) -> Fields<'a> {
        let untyped = columns.iter().filter(|column| column.is_untyped()).map(|column| column.name.as_str());
        let is_copied =
            |(name, field): &(&String, &Value)| index.mappings["properties"].get(*name) == Some(*field);
        let copied = original.properties.iter().filter(is_copied).map(|(name, _)| name.as_str());
        Fields { mappings: &index.mappings, untyped: untyped.collect(), copied: copied.collect() }
    }
}

impl Fit for Fields<'_> {
    /// Checks a document, and gives untyped text the types of its fields.
    fn fit(&self, _id: &str, record: &mut Record) -> Result<Vec<Loss>, String> {
        let mut walk = Walk { is_untyped: false, path: Vec::new(), losses: Vec::new() };
        match &mut record.document {
            Json::Object(members) if has_properties(self.mappings) => {
                for (name, value) in members {
                    if self.copied.contains(name.as_str()) {
                        continue;
                    }
                    walk.is_untyped = self.untyped.contains(name.as_str());
                    walk.member(self.mappings, Dynamic::Add, name, value)?;
                }
            }
            _ => walk.lose("stored, but not searchable, because the mapping is disabled"),
        }
        Ok(walk.losses)
    }
}

/// Returns the type that a cast converts to for a field.
pub(super) fn kind(field: &Value) -> Option<Kind> {
    Some(match Class::of(field) {
        Class::Integer(_) => Kind::Decimal(Some((MAX_INTEGER_DIGITS, 0))),
        Class::Float => Kind::Float(if type_of(field) == "float" { 4 } else { 8 }),
        Class::Boolean => Kind::Bool,
        Class::Date => Kind::DateTime(if type_of(field) == "date" { 3 } else { 9 }),
        Class::Text => Kind::Text(field["ignore_above"].as_u64().and_then(|limit| limit.try_into().ok())),
        Class::Object | Class::Other => return None,
    })
}

/// A traversal of one document, along with the mapping of its index.
struct Walk<'a> {
    /// The current value is text from a file, which may stand for a value of any type.
    is_untyped: bool,
    /// The names that lead to the current value.
    path: Vec<&'a str>,
    losses: Vec<Loss>,
}

impl<'a> Walk<'a> {
    fn value(&mut self, field: &'a Value, dynamic: Dynamic, value: &'a mut Json) -> Result<(), String> {
        match value {
            Json::Null => Ok(()),
            _ if field["enabled"] == false => {
                self.lose("stored, but not searchable, because the field's mapping is disabled");
                Ok(())
            }
            Json::Array(items) => items.iter_mut().try_for_each(|item| self.value(field, dynamic, item)),
            Json::Object(_) if !has_properties(field) => self.leaf(field, value),
            Json::Object(members) => {
                members.iter_mut().try_for_each(|(name, value)| self.member(field, dynamic, name, value))
            }
            _ => self.leaf(field, value),
        }
    }

    fn member(
        &mut self,
        object: &'a Value,
        inherited: Dynamic,
        path: &'a str,
        value: &'a mut Json,
    ) -> Result<(), String> {
        let properties = &object["properties"];
        let dynamic = inherited.within(object);

        // A name with a dot denotes a nested field, unless the mapping has a field with that very name.
        let (name, rest) = match path.split_once('.') {
            Some((name, rest)) if properties.get(path).is_none() => (name, Some(rest)),
            _ => (path, None),
        };

        self.path.push(name);
        match (properties.get(name), rest) {
            (Some(field), Some(rest)) if has_properties(field) => self.member(field, dynamic, rest, value)?,
            (Some(field), _) => self.value(field, dynamic, value)?,
            (None, _) if dynamic == Dynamic::Reject => {
                let path = self.path.join(".");
                return Err(format!(
                    "the mapping is strict and has no field `{path}`; add it, or use `drop`"
                ));
            }
            (None, _) if dynamic == Dynamic::Ignore && *value != Json::Null => {
                self.lose("stored, but not searchable, because the mapping has no such field");
            }
            (None, _) => {}
        }
        self.path.pop();
        Ok(())
    }

    fn leaf(&mut self, field: &Value, value: &mut Json) -> Result<(), String> {
        if self.is_untyped {
            apply_type(field, value);
            if *value == Json::Null {
                self.lose("an empty string became null, because the field does not hold text");
            }
        }

        // Each multi-field, such as `title.keyword`, indexes the same value under its own type.
        let subfields =
            field["fields"].as_object().into_iter().flatten().map(|(name, field)| (Some(name), field));
        for (subfield, field) in [(None, field)].into_iter().chain(subfields) {
            let path = || {
                self.path.iter().copied().chain(subfield.map(String::as_str)).collect::<Vec<_>>().join(".")
            };
            match check(field, value) {
                Ok(None) => {}
                Ok(Some(reason)) => self.losses.push(Loss { path: path(), reason }),
                Err(cause) => {
                    return Err(format!(
                        "the `{}` field `{}` cannot hold {:.60}: {cause}",
                        type_of(field),
                        path(),
                        value.to_string()
                    ));
                }
            }
        }
        Ok(())
    }

    fn lose(&mut self, reason: &'static str) {
        self.losses.push(Loss { path: self.path.join("."), reason });
    }
}

/// The field types whose handling of a value is known.
enum Class {
    Integer(RangeInclusive<i128>),
    Float,
    Boolean,
    /// A date in the default format.
    Date,
    Text,
    Object,
    /// Only the server can check the value.
    Other,
}

impl Class {
    fn of(field: &Value) -> Class {
        let signed = |bits: u32| Class::Integer(-(1 << (bits - 1))..=(1 << (bits - 1)) - 1);
        match type_of(field) {
            "byte" => signed(8),
            "short" => signed(16),
            "integer" => signed(32),
            "long" => signed(64),
            "unsigned_long" => Class::Integer(0..=u64::MAX.into()),
            "double" | "float" | "half_float" | "scaled_float" => Class::Float,
            "boolean" => Class::Boolean,
            "date" | "date_nanos"
                if field["format"].as_str().is_none_or(|own| DEFAULT_DATE_FORMATS.contains(&own)) =>
            {
                Class::Date
            }
            "text" | "match_only_text" | "keyword" | "wildcard" => Class::Text,
            "object" | "nested" => Class::Object,
            _ => Class::Other,
        }
    }
}

/// Returns `true` if a field tells `7` from `7.0`. One that is not mapped has only the text of its values.
pub(super) fn is_text(field: &Value) -> bool {
    matches!(Class::of(field), Class::Text | Class::Object)
}

/// Returns the path of a field or multi-field in which a `terms` query finds every document that has one of some
/// values, if they fit the field.
pub(super) fn term_path(name: &str, field: &Value, values: &BTreeSet<String>) -> Option<String> {
    let longest = values.iter().map(|value| value.len() as u64).max().unwrap_or(0);
    let has_terms = |field: &Value| {
        let is_indexed =
            field["index"] != false && field["ignore_above"].as_u64().is_none_or(|limit| longest <= limit);
        let is_verbatim = match Class::of(field) {
            Class::Integer(_) | Class::Float | Class::Boolean | Class::Date => true,
            Class::Text => type_of(field) == "keyword",
            Class::Object | Class::Other => false,
        };
        is_indexed && is_verbatim
    };
    if has_terms(field) {
        return Some(name.to_owned());
    }

    let mut subfields = field["fields"].as_object().into_iter().flatten();
    let (subname, _) = subfields.find(|(_, field)| type_of(field) == "keyword" && has_terms(field))?;
    Some(format!("{name}.{subname}"))
}

/// Converts the cell of a CSV file to the JSON type of its field, if it is a valid value of that type.
fn apply_type(field: &Value, value: &mut Json) {
    let Json::String(text) = value else { return };
    *value = match (Class::of(field), text.as_str()) {
        (Class::Text | Class::Object | Class::Other, _) => return,
        // Some programs quote every cell, including those without a value.
        (_, "") => Json::Null,
        (Class::Boolean, _) => match parse_bool(text) {
            Some(value) => Json::Bool(value),
            None => return,
        },
        (Class::Date, _) if IsoDate::parse(text, true).is_some() => Json::String(text.replacen(' ', "T", 1)),
        (Class::Integer(_) | Class::Float, _) if Decimal::parse_json(text).is_some() => {
            Json::Number(text.clone())
        }
        (Class::Integer(_) | Class::Float, _) => match Decimal::parse_quantity(text) {
            Some(number) => Json::Number(number.to_string()),
            None => return,
        },
        _ => return,
    };
}

fn check(field: &Value, value: &Json) -> Verdict {
    let class = Class::of(field);
    if *value == Json::Null || matches!(class, Class::Other) {
        return Ok(None);
    }

    let text = value.scalar().ok_or("it is an object")?;
    let number = || Decimal::parse_json(text).ok_or("it is not a number");
    match class {
        Class::Integer(range) if number()?.to_integer().is_some_and(|integer| range.contains(&integer)) => {
            Ok(None)
        }
        Class::Integer(_) => {
            Err("it has a fraction or is out of range; replace the index with another type in `types`")
        }
        Class::Float => check_float(field, &number()?, text.parse().unwrap_or(f64::NAN)),
        Class::Boolean if matches!(text, "true" | "false") => Ok(None),
        Class::Boolean => Err("it is neither true nor false"),
        Class::Date => check_date(field, text),
        Class::Text => {
            // The limit is in UTF-16 code units. Text has at least as many bytes, so the cheap test comes
            // first.
            let exceeds =
                |limit: u64| text.len() as u64 > limit && text.encode_utf16().count() as u64 > limit;
            let is_ignored = field["ignore_above"].as_u64().is_some_and(exceeds);
            Ok(is_ignored.then_some("stored, but not indexed, because of the field's `ignore_above`"))
        }
        Class::Object => Err("it is not an object"),
        Class::Other => Ok(None),
    }
}

/// Rounds a number as the field's type would, and checks whether that changes it. `exact` has all the digits
/// of the document's text, and `double` is the nearest `f64`.
fn check_float(field: &Value, exact: &Decimal, double: f64) -> Verdict {
    #[expect(clippy::cast_possible_truncation, reason = "this is the rounding that the server applies")]
    let single = double as f32;

    let (is_in_range, is_exact) = match type_of(field) {
        "float" => (single.is_finite(), exact.is_kept_by(single) || exact.is_kept_by(f64::from(single))),
        "half_float" => {
            let keeps_all_bits = single.to_bits().trailing_zeros() >= HALF_FLOAT_DROPPED_BITS;
            (double.abs() <= MAX_HALF_FLOAT, f64::from(single) == double && keeps_all_bits)
        }
        "scaled_float" => {
            let factor = field["scaling_factor"].as_f64().unwrap_or(1.0);
            let scaled = (double * factor).round();
            (scaled.abs() < i64::MAX as f64, exact.is_kept_by(scaled / factor))
        }
        _ => (double.is_finite(), exact.is_kept_by(double)),
    };

    if !is_in_range {
        return Err("it is out of range");
    }
    Ok((!is_exact).then_some("stored with all digits, but indexed with the precision of the field's type"))
}

fn check_date(field: &Value, text: &str) -> Verdict {
    if text.parse::<i64>().is_ok() {
        return if EPOCH_DIGITS.contains(&text.len()) { Ok(None) } else { Err(IMPLAUSIBLE_EPOCH) };
    }

    let date = IsoDate::parse(text, false).ok_or("it is not an ISO 8601 date")?;
    match type_of(field) {
        "date" => Ok(date.has_nanos.then_some("stored with all digits, but indexed in whole milliseconds")),
        _ if date.fits_nanos => Ok(None),
        _ => Err("it is not between 1970 and 2262; replace the index with `date` in `types`"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn rejects_coercion_and_counts_rounding() {
        let exact = Ok(false);
        let counted = Ok(true);
        let rejected = Err(());
        for (field, value, expected) in [
            (json!({ "type": "long" }), "10.00", exact),
            (json!({ "type": "long" }), "10.5", rejected),
            (json!({ "type": "long" }), "\"\"", rejected),
            (json!({ "type": "long" }), "\"007\"", rejected),
            (json!({ "type": "byte" }), "128", rejected),
            (json!({ "type": "float" }), "19.99", exact),
            (json!({ "type": "float" }), "16777217.123", counted),
            (json!({ "type": "half_float" }), "0.5", exact),
            (json!({ "type": "half_float" }), "2049", counted),
            (json!({ "type": "double" }), "9007199254740993", counted),
            (json!({ "type": "double" }), "\"NaN\"", rejected),
            (json!({ "type": "scaled_float", "scaling_factor": 100 }), "19.99", exact),
            (json!({ "type": "scaled_float", "scaling_factor": 100 }), "0.004", counted),
            (json!({ "type": "boolean" }), "\"\"", rejected),
            (json!({ "type": "date" }), "\"20260131\"", rejected),
            (json!({ "type": "date" }), "20260131", rejected),
            (json!({ "type": "date", "format": DEFAULT_DATE_FORMATS[0] }), "1769817600", rejected),
            (json!({ "type": "date", "format": "epoch_second" }), "1769817600", exact),
            (json!({ "type": "date" }), "1769817600000", exact),
            (json!({ "type": "date" }), "\"2026-01-31T23:59:59.999999\"", counted),
            (json!({ "type": "date_nanos" }), "\"1969-12-31\"", rejected),
            (json!({ "type": "keyword", "ignore_above": 2 }), "\"abc\"", counted),
        ] {
            let verdict = check(&field, &Json::parse(value).unwrap());
            assert_eq!(verdict.map(|loss| loss.is_some()).map_err(drop), expected, "{field} {value}");
        }
    }
}
