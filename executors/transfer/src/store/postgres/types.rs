//! Maps between PostgreSQL types and the common column types.

use super::SCHEME;
use crate::table::column::{Column, Kind};

/// Creates a column from its native type name.
pub(super) fn column(name: &str, sql_type: &str) -> Column {
    Column { kind: parse(sql_type), native_type: Some((SCHEME, sql_type.to_owned())), ..Column::text(name) }
}

fn parse(sql_type: &str) -> Kind {
    let (word, rest) = sql_type.split_once('(').unwrap_or((sql_type, ""));
    let mut numbers = rest.split([',', ')']).map(|number| number.trim().parse::<u32>().ok());
    let first = numbers.next().flatten();
    let small = |number: Option<u32>| number.and_then(|number| u16::try_from(number).ok());
    match (word.trim(), sql_type.ends_with("[]")) {
        (_, true) => Kind::Native,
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
        ("timestamptz", _) => Kind::TimestampTz(6),
        // The precision appears in the middle of the name, as in `timestamp(3) with time zone`.
        ("timestamp", _) if sql_type.ends_with("with time zone") => Kind::TimestampTz(6),
        ("timestamp" | "timestamp without time zone", _) => Kind::DateTime(6),
        ("timestamp with time zone", _) => Kind::TimestampTz(6),
        ("time" | "time without time zone", _) if !sql_type.ends_with("with time zone") => Kind::Time(6),
        _ => Kind::Native,
    }
}

/// Returns the native type for a column, or `None` if no type can represent all of its values.
pub(super) fn to_sql(column: &Column) -> Option<String> {
    if let Some(own) = column.native_type_in(SCHEME) {
        return Some(own.to_owned());
    }
    Some(match column.kind {
        Kind::Bool => "boolean".to_owned(),
        Kind::Int(2) => "smallint".to_owned(),
        Kind::Int(4) => "integer".to_owned(),
        Kind::Int(_) => "bigint".to_owned(),
        Kind::Decimal(None) => "numeric".to_owned(),
        Kind::Decimal(Some((digits, scale))) => format!("numeric({digits},{scale})"),
        Kind::Float(4) => "real".to_owned(),
        Kind::Float(_) => "double precision".to_owned(),
        Kind::Text(None) => "text".to_owned(),
        Kind::Text(Some(max_len)) => format!("varchar({max_len})"),
        Kind::Bytes => "bytea".to_owned(),
        Kind::Date => "date".to_owned(),
        Kind::Time(_) => "time".to_owned(),
        Kind::DateTime(_) => "timestamp".to_owned(),
        Kind::TimestampTz(_) => "timestamptz".to_owned(),
        Kind::Uuid => "uuid".to_owned(),
        Kind::Json => "jsonb".to_owned(),
        Kind::Char(_) | Kind::Array | Kind::Native => return None,
    })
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
            ("timestamp(3) with time zone", Kind::TimestampTz(6)),
            ("timestamp without time zone", Kind::DateTime(6)),
            ("time with time zone", Kind::Native),
            ("text[]", Kind::Native),
            ("_int4", Kind::Native),
            ("point", Kind::Native),
        ] {
            assert_eq!(parse(text), kind, "{text}");
        }
    }
}
