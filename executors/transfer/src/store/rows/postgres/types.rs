//! Maps between PostgreSQL types and the common column types.

use super::SCHEME;
use crate::table::column::{Column, Kind, Restriction};

/// The default and maximum number of fractional digits of a time.
const TIME_DIGITS: u8 = 6;

/// Creates a column from the name of a base type, or of an array of one, as `format_type` returns it.
pub(super) fn column(name: &str, sql_type: &str) -> Column {
    // The elements of a `box` array are separated by semicolons, so it stays opaque.
    let element = sql_type.strip_suffix("[]").filter(|element| *element != "box");
    let (kind, restriction) = parse(element.unwrap_or(sql_type));
    Column {
        kind: if element.is_some() { Kind::Array } else { kind },
        element: element.is_some().then_some(kind),
        restriction,
        native_type: Some((SCHEME, sql_type.to_owned())),
        ..Column::text(name)
    }
}

/// Returns the common type for a type name, and the limits on its values that the common type does not express.
fn parse(sql_type: &str) -> (Kind, Option<Restriction>) {
    // The modifier can be in the middle of the name, as in `timestamp(3) with time zone`.
    let (before, rest) = sql_type.split_once('(').unwrap_or((sql_type, ""));
    let (modifier, after) = rest.split_once(')').unwrap_or_default();
    let (size, scale) = modifier.split_once(',').unwrap_or((modifier, ""));
    let digits = size.parse().unwrap_or(TIME_DIGITS);
    let name = [before, after].concat();

    let kind = match name.as_str() {
        "boolean" => Kind::Bool,
        "smallint" => Kind::Int(2),
        "integer" => Kind::Int(4),
        "bigint" => Kind::Int(8),
        "numeric" => Kind::Decimal(size.parse().ok().zip(scale.parse().ok())),
        "real" => Kind::Float(4),
        "double precision" => Kind::Float(8),
        "text" | "citext" | "bpchar" | "name" | "\"char\"" | "character varying" => {
            Kind::Text(size.parse().ok())
        }
        "character" => Kind::Char(size.parse().unwrap_or(1)),
        "bytea" => Kind::Bytes,
        "date" => Kind::Date,
        "uuid" => Kind::Uuid,
        "json" | "jsonb" => Kind::Json,
        "timestamp with time zone" => Kind::TimestampTz(digits),
        "timestamp without time zone" => Kind::DateTime(digits),
        "time without time zone" => Kind::Time(digits),
        _ => Kind::Native,
    };

    let restriction = match name.as_str() {
        // A negative scale rounds to tens, hundreds and so on.
        "numeric" if scale.starts_with('-') => scale.parse().ok().map(Restriction::Scale),
        "name" => Some(Restriction::MaxBytes(63)),
        "\"char\"" => Some(Restriction::MaxBytes(1)),
        "jsonb" => Some(Restriction::UniqueKeys),
        "bit" | "\"bit\"" | "bit varying" => Some(Restriction::Bits),
        // The database wraps a negative number around.
        "oid" | "xid" | "cid" => Some(Restriction::Range(0..=u32::MAX.into())),
        "xid8" => Some(Restriction::Range(0..=u64::MAX.into())),
        "daterange" | "datemultirange" => Some(Restriction::Bounds(Kind::Date)),
        "tsrange" | "tsmultirange" => Some(Restriction::Bounds(Kind::DateTime(TIME_DIGITS))),
        "tstzrange" | "tstzmultirange" => Some(Restriction::Bounds(Kind::TimestampTz(TIME_DIGITS))),
        "money" => Some(Restriction::Money),
        name if name.starts_with("interval ") && !name.ends_with("second") => {
            Some(Restriction::CoarseInterval)
        }
        name if name.starts_with("interval") || name == "time with time zone" => {
            Some(Restriction::Scale(digits.into()))
        }
        _ => None,
    };
    (kind, restriction)
}

/// Returns the native type for a column.
pub(super) fn to_sql(column: &Column) -> String {
    if let Some(own) = column.native_type_in(SCHEME) {
        return own.to_owned();
    }

    match column.kind {
        Kind::Bool => "boolean".to_owned(),
        Kind::Int(2) => "smallint".to_owned(),
        Kind::Int(4) => "integer".to_owned(),
        Kind::Int(_) => "bigint".to_owned(),
        Kind::Decimal(None) => "numeric".to_owned(),
        Kind::Decimal(Some((digits, scale))) => format!("numeric({digits},{scale})"),
        Kind::Float(4) => "real".to_owned(),
        Kind::Float(_) => "double precision".to_owned(),
        Kind::Text(Some(max_len @ 1..)) => format!("varchar({max_len})"),
        Kind::Char(length @ 1..) => format!("char({length})"),
        Kind::Text(_) | Kind::Char(_) | Kind::Array | Kind::Native => "text".to_owned(),
        Kind::Bytes => "bytea".to_owned(),
        Kind::Date => "date".to_owned(),
        Kind::Time(_) => "time".to_owned(),
        Kind::DateTime(_) => "timestamp".to_owned(),
        Kind::TimestampTz(_) => "timestamptz".to_owned(),
        Kind::Uuid => "uuid".to_owned(),
        Kind::Json => "jsonb".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_types_with_lengths() {
        for (text, kind) in [
            ("integer", Kind::Int(4)),
            ("numeric(10,2)", Kind::Decimal(Some((10, 2)))),
            ("numeric", Kind::Decimal(None)),
            ("character varying(50)", Kind::Text(Some(50))),
            ("character(3)", Kind::Char(3)),
            ("timestamp(3) with time zone", Kind::TimestampTz(3)),
            ("timestamp without time zone", Kind::DateTime(6)),
            ("time with time zone", Kind::Native),
            ("text[]", Kind::Array),
            ("point", Kind::Native),
        ] {
            assert_eq!(column("a", text).kind, kind, "{text}");
        }
    }
}
