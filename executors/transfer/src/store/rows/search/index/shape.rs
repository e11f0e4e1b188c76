//! Derives a mapping from the source's column types and, where it has none, from all of its values.
//!
//! The server's dynamic mapping goes by the first value of a field. If that is `10`, it indexes a later `10.5`
//! as `10`.
//!
//! The loader therefore passes every document to `Shape::add_document` before it creates any field. A `Shape`
//! is a tree with one node per field, whose type widens as values are seen: `10` makes it `Long`, a later
//! `10.5` makes it `Double`, and `"n/a"` makes it `Text`. `Shape::definition` turns the result into a
//! mapping.

use std::collections::BTreeMap;

use jiff::Timestamp;
use jiff::fmt::temporal::Pieces;
use serde_json::{Map, Value, json};

use super::json::Json;
use crate::table::column::{Column, Kind};

/// The longest string, in characters, that always fits into Lucene's limit of 32,766 bytes for a term.
const MAX_KEYWORD_CHARS: usize = 8191;
/// An object with more fields than this, at any depth, is taken for a map with arbitrary keys and is not
/// indexed. A whole index has at most 1,000 fields by default.
const MAX_NESTED_FIELDS: usize = 200;
/// Objects that are nested more deeply are not indexed. The server's default limit is 20.
const MAX_DEPTH: usize = 16;
/// Maximum number of top-level fields.
const MAX_FIELDS: usize = 5_000;
const DATE_LEN: usize = "2026-01-31".len();
const NANOS_PER_MILLI: i32 = 1_000_000;

/// The type of one value, or the narrowest type for several.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Type {
    Boolean,
    Long,
    /// An integer beyond 64 bits, which is more likely an identifier than a quantity.
    BigInteger,
    Double,
    Date,
    DateNanos,
    Keyword,
    Text,
    Binary,
    Object,
    /// Stored, but not indexed.
    Opaque,
}

impl Type {
    /// Returns the type that a column implies, or `None` if only its values can tell.
    fn of_column(column: &Column) -> Option<Type> {
        let kind = if column.kind == Kind::Array { column.element? } else { column.kind };
        let is_inferred = column.native_type.is_none();
        Some(match kind {
            _ if column.is_untyped() => return None,
            Kind::Decimal(Some((_, 0))) if is_inferred => Type::BigInteger,
            Kind::DateTime(_) | Kind::TimestampTz(_) if is_inferred => Type::Date,
            Kind::Bool => Type::Boolean,
            Kind::Int(_) => Type::Long,
            Kind::Decimal(_) | Kind::Float(_) => Type::Double,
            Kind::Date | Kind::DateTime(..=3) | Kind::TimestampTz(..=3) => Type::Date,
            Kind::DateTime(_) | Kind::TimestampTz(_) => Type::DateNanos,
            Kind::Time(_) | Kind::Uuid => Type::Keyword,
            Kind::Text(_) | Kind::Char(_) => Type::Text,
            Kind::Bytes => Type::Binary,
            Kind::Json | Kind::Array | Kind::Native => return None,
        })
    }

    fn of_number(text: &str) -> Type {
        if text.parse::<i64>().is_ok() {
            Type::Long
        } else if !text.contains(['.', 'e', 'E']) {
            Type::BigInteger
        } else if text.parse().is_ok_and(f64::is_finite) {
            Type::Double
        } else {
            Type::Text
        }
    }

    /// Returns the narrowest type for the values of both types. No field can index both objects and scalars,
    /// so that mix is `Opaque`.
    fn union(self, other: Type) -> Type {
        match (self, other) {
            _ if self == other => self,
            (Type::Object | Type::Opaque, _) | (_, Type::Object | Type::Opaque) => Type::Opaque,
            (Type::Long | Type::BigInteger, Type::Long | Type::BigInteger) => Type::BigInteger,
            (Type::Long | Type::BigInteger | Type::Double, Type::Long | Type::BigInteger | Type::Double) => {
                Type::Double
            }
            (Type::Date | Type::DateNanos, Type::Date | Type::DateNanos) => Type::DateNanos,
            _ => Type::Text,
        }
    }
}

/// A date or timestamp in the format that date fields accept by default.
#[derive(Debug, Clone, Copy)]
pub(super) struct IsoDate {
    /// It has digits beyond milliseconds, which a `date` field drops.
    pub(super) has_nanos: bool,
    /// It is within the range of a `date_nanos` field.
    pub(super) fits_nanos: bool,
    /// The point in time, in UTC if the text has no offset. `None` if it is out of range.
    pub(super) instant: Option<Timestamp>,
}

impl IsoDate {
    /// Parses `2026-01-31`, optionally with a time and an offset. Untyped text may have a space for the `T`.
    pub(super) fn parse(text: &str, is_untyped: bool) -> Option<IsoDate> {
        // `Pieces` also accepts forms that the server does not, such as `20260131` or a zone in brackets.
        let has_date = matches!(text.as_bytes(), [_, _, _, _, b'-', _, _, b'-', _, _, ..]);
        let is_strict = match text.as_bytes().get(DATE_LEN..)? {
            [] | [b'T', _, _, b':', ..] => true,
            [b' ', _, _, b':', ..] => is_untyped,
            _ => false,
        };
        if !has_date || !is_strict || text.contains(['[', ',', 'z']) {
            return None;
        }

        let pieces = Pieces::parse(text).ok()?;
        let time = pieces.time().unwrap_or_default();
        let offset = pieces.to_numeric_offset().unwrap_or(jiff::tz::Offset::UTC);
        let instant = offset.to_timestamp(pieces.date().to_datetime(time)).ok();

        // A `date_nanos` field stores the nanoseconds since 1970 as a 64-bit integer that is not negative.
        let nanos_range = 0..=i128::from(i64::MAX);
        Some(IsoDate {
            has_nanos: time.subsec_nanosecond() % NANOS_PER_MILLI != 0,
            fits_nanos: instant.is_some_and(|at| nanos_range.contains(&at.as_nanosecond())),
            instant,
        })
    }
}

/// What is known about the values of a field. The shape of a document has only `fields`.
#[derive(Debug, Default)]
pub(super) struct Shape {
    declared: Option<Type>,
    /// The union of the types of all values so far, or `None` if there were only nulls.
    observed: Option<Type>,
    has_numbers: bool,
    /// Some value is too long for a `keyword` field.
    has_long_text: bool,
    /// Some date is outside the range of a `date_nanos` field, which is 1970 to 2262.
    has_date_beyond_nanos: bool,
    fields: BTreeMap<String, Shape>,
    /// Number of fields at any depth.
    size: usize,
}

impl Shape {
    /// Creates the shape of a table's rows.
    pub(super) fn of_table(columns: &[Column]) -> Shape {
        let mut root = Shape::default();
        for column in columns {
            let mut shape = &mut root;
            for name in column.name.split('.').take(MAX_DEPTH) {
                shape.observed = Some(Type::Object);
                shape = shape.fields.entry(name.to_owned()).or_default();
            }
            shape.declared = Type::of_column(column);
        }
        root
    }

    /// Takes the values of a document into account.
    ///
    /// # Errors
    /// Returns an error if the documents have too many different fields.
    pub(super) fn add_document(&mut self, document: &Json) -> Result<(), String> {
        let Json::Object(members) = document else { return Ok(()) };
        for (name, value) in members {
            self.add_member(name, value, 0);
        }

        if self.fields.len() > MAX_FIELDS {
            return Err(format!("the documents have more than {MAX_FIELDS} different fields"));
        }
        Ok(())
    }

    /// Takes one string, number or Boolean of a field into account.
    pub(super) fn add_scalar(&mut self, value: &Json) {
        self.add_value(value, 0);
    }

    fn add_member(&mut self, path: &str, value: &Json, depth: usize) {
        // To the server, `a.b` is the field `b` of the object `a`.
        let (name, rest) = match path.split_once('.') {
            Some((name, rest)) => (name, Some(rest)),
            None => (path, None),
        };
        if !self.fields.contains_key(name) {
            self.size += 1;
        }

        let field = self.fields.entry(name.to_owned()).or_default();
        let size_before = field.size;
        match rest {
            Some(rest) => field.add_members([(rest, value)], depth + 1),
            None => field.add_value(value, depth + 1),
        }
        self.size += field.size - size_before;
    }

    /// Records an object as a value of this field. The field becomes `Opaque`, and stops collecting members,
    /// if it is nested too deeply, has too many fields, or has one with a blank name.
    fn add_members<'a>(&mut self, members: impl IntoIterator<Item = (&'a str, &'a Json)>, depth: usize) {
        self.observe(Type::Object);
        for (name, value) in members {
            if depth >= MAX_DEPTH || name.split('.').any(|part| part.trim().is_empty()) {
                self.observe(Type::Opaque);
            }
            if self.observed == Some(Type::Opaque) {
                return;
            }

            self.add_member(name, value, depth);
            if self.size > MAX_NESTED_FIELDS {
                self.observe(Type::Opaque);
            }
        }
    }

    fn add_value(&mut self, value: &Json, depth: usize) {
        self.has_numbers |= matches!(value, Json::Number(_));
        self.has_long_text |= value.scalar().is_some_and(exceeds_keyword);

        match value {
            Json::Null => {}
            Json::Bool(_) => self.observe(Type::Boolean),
            Json::Number(text) => self.observe(Type::of_number(text)),
            Json::String(text) => self.add_text(text),
            Json::Array(items) => items.iter().for_each(|item| self.add_value(item, depth)),
            Json::Object(members) => {
                self.add_members(members.iter().map(|(name, value)| (name.as_str(), value)), depth);
            }
        }
    }

    fn add_text(&mut self, text: &str) {
        let Some(date) = IsoDate::parse(text, self.declared == Some(Type::Date)) else {
            return self.observe(Type::Text);
        };
        self.has_date_beyond_nanos |= !date.fits_nanos;
        self.observe(if date.has_nanos { Type::DateNanos } else { Type::Date });
    }

    fn observe(&mut self, found: Type) {
        self.observed = Some(self.observed.map_or(found, |known| known.union(found)));
    }

    pub(super) fn fields(&self) -> &BTreeMap<String, Shape> {
        &self.fields
    }

    /// Returns the type of the field's column, if the source is a table.
    pub(super) fn declared(&self) -> Option<Type> {
        self.declared
    }

    /// Returns the type for the observed values of a column that has the `declared` type.
    pub(super) fn resolve(&self, declared: Option<Type>) -> Option<Type> {
        match (declared, self.observed) {
            // A Boolean of MySQL can hold any small integer.
            (Some(Type::Boolean), Some(_)) if self.has_numbers => self.observed,
            (Some(Type::Date), Some(Type::DateNanos)) => self.observed,
            (declared, observed) => declared.or(observed),
        }
    }

    /// Returns the field's definition for a mapping, or `None` if it has neither a type nor a value.
    pub(super) fn definition(&self) -> Option<Value> {
        let simple = |name: &str| json!({ "type": name });
        Some(match self.resolve(self.declared)? {
            Type::Boolean => simple("boolean"),
            Type::Long => simple("long"),
            Type::Double => simple("double"),
            Type::DateNanos if !self.has_date_beyond_nanos => simple("date_nanos"),
            Type::Date | Type::DateNanos => simple("date"),
            Type::Keyword | Type::BigInteger if !self.has_long_text => simple("keyword"),
            Type::Text if !self.has_long_text => {
                json!({ "type": "text", "fields": { "keyword": { "type": "keyword", "ignore_above": MAX_KEYWORD_CHARS } } })
            }
            Type::Text | Type::Keyword | Type::BigInteger => simple("text"),
            Type::Binary => simple("binary"),
            Type::Object => {
                let fields =
                    self.fields.iter().filter_map(|(name, shape)| Some((name.clone(), shape.definition()?)));
                json!({ "type": "object", "properties": fields.collect::<Map<_, _>>() })
            }
            Type::Opaque => json!({ "type": "object", "enabled": false }),
        })
    }
}

/// The server counts UTF-16 code units. Text never has more of those than bytes, so most text needs no counting.
fn exceeds_keyword(text: &str) -> bool {
    text.len() > MAX_KEYWORD_CHARS && text.encode_utf16().count() > MAX_KEYWORD_CHARS
}

#[cfg(test)]
mod tests {
    use super::*;

    fn definition(values: &[&str]) -> Value {
        let mut shape = Shape::default();
        for value in values {
            shape.add_document(&Json::parse(&format!("{{\"v\":{value}}}")).unwrap()).unwrap();
        }
        shape.fields["v"].definition().unwrap_or_default()
    }

    #[test]
    fn chooses_a_type_that_holds_all_values() {
        for (values, expected) in [
            (&["10", "null", "10.5"][..], "double"),
            (&["1", "[2, 3]"], "long"),
            (&["1", "123456789012345678901"], "keyword"),
            (&["\"1\"", "\"2\""], "text"),
            (&["\"1969-01-31\"", "\"2026-01-31T02:00:00.000001Z\""], "date"),
            (&["\"2026-01-31\"", "\"2026-02-31\""], "text"),
        ] {
            assert_eq!(definition(values)["type"], expected, "{values:?}");
        }
    }

    #[test]
    fn does_not_index_objects_without_a_common_structure() {
        let dotted = definition(&["{\"a.b\":1}", "{\"a\":{\"b\":1.5}}"]);
        assert_eq!(dotted["properties"]["a"]["properties"]["b"]["type"], "double");
        assert_eq!(definition(&["{\"a\":1}", "2"])["enabled"], false);
        let keys: Vec<String> = (0..=MAX_NESTED_FIELDS).map(|n| format!("{{\"k{n}\":1}}")).collect();
        assert_eq!(definition(&keys.iter().map(String::as_str).collect::<Vec<_>>())["enabled"], false);
    }
}
