//! The types of PostgreSQL, and those that all databases have.

use super::WORD;
use crate::table::column::{Column, Kind};

/// A column of this type, as the database writes it.
pub(super) fn column(name: &str, of: &str) -> Column {
    Column { kind: read(of), own: Some((WORD, of.to_owned())), ..Column::text(name) }
}

fn read(of: &str) -> Kind {
    let (word, rest) = of.split_once('(').unwrap_or((of, ""));
    let mut numbers = rest.split([',', ')']).map(|number| number.trim().parse::<u32>().ok());
    let first = numbers.next().flatten();
    let small = |number: Option<u32>| number.and_then(|number| u16::try_from(number).ok());
    match (word.trim(), of.ends_with("[]")) {
        (_, true) => Kind::Own,
        ("boolean" | "bool", _) => Kind::Bool,
        ("smallint" | "int2", _) => Kind::Int(2),
        ("integer" | "int4", _) => Kind::Int(4),
        ("bigint" | "int8", _) => Kind::Int(8),
        ("numeric", _) => Kind::Decimal(small(first).zip(small(numbers.next().flatten()))),
        ("real" | "float4", _) => Kind::Float(4),
        ("double precision" | "float8", _) => Kind::Float(8),
        ("text", _) => Kind::Text(None),
        ("character varying" | "varchar", _) => Kind::Text(first),
        ("bytea", _) => Kind::Bytes,
        ("date", _) => Kind::Date,
        ("uuid", _) => Kind::Uuid,
        ("json" | "jsonb", _) => Kind::Json,
        ("timestamptz", _) => Kind::Instant,
        // The number of digits stands within the name.
        ("timestamp", _) if of.ends_with("with time zone") => Kind::Instant,
        ("timestamp" | "timestamp without time zone", _) => Kind::DateTime,
        ("timestamp with time zone", _) => Kind::Instant,
        ("time" | "time without time zone", _) if !of.ends_with("with time zone") => Kind::Time,
        _ => Kind::Own,
    }
}

/// The type of a column as the database reads it; `None` if it has none that holds all values.
pub(super) fn write(column: &Column) -> Option<String> {
    if let Some(own) = column.own_of(WORD) {
        return Some(own.to_owned());
    }
    Some(match column.kind {
        Kind::Bool => "boolean".to_owned(),
        Kind::Int(2) => "smallint".to_owned(),
        Kind::Int(4) => "integer".to_owned(),
        Kind::Int(_) => "bigint".to_owned(),
        Kind::Decimal(None) => "numeric".to_owned(),
        Kind::Decimal(Some((digits, after))) => format!("numeric({digits},{after})"),
        Kind::Float(4) => "real".to_owned(),
        Kind::Float(_) => "double precision".to_owned(),
        Kind::Text(None) => "text".to_owned(),
        Kind::Text(Some(most)) => format!("varchar({most})"),
        Kind::Bytes => "bytea".to_owned(),
        Kind::Date => "date".to_owned(),
        Kind::Time => "time".to_owned(),
        Kind::DateTime => "timestamp".to_owned(),
        Kind::Instant => "timestamptz".to_owned(),
        Kind::Uuid => "uuid".to_owned(),
        Kind::Json => "jsonb".to_owned(),
        Kind::Own => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn types_are_known_with_their_lengths() {
        for (text, kind) in [
            ("integer", Kind::Int(4)),
            ("numeric(10,2)", Kind::Decimal(Some((10, 2)))),
            ("numeric", Kind::Decimal(None)),
            ("character varying(50)", Kind::Text(Some(50))),
            ("timestamp(3) with time zone", Kind::Instant),
            ("timestamp without time zone", Kind::DateTime),
            ("time with time zone", Kind::Own),
            ("text[]", Kind::Own),
            ("_int4", Kind::Own),
            ("point", Kind::Own),
        ] {
            assert_eq!(read(text), kind, "{text}");
        }
    }
}
