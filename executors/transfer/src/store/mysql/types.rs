//! Maps between MySQL or MariaDB types and the common column types.

use mysql::consts::{ColumnFlags, ColumnType};

use super::SCHEME;
use crate::table::column::{Column, Kind};

/// Maximum `varchar` length in characters. A character takes up to four bytes, and a row is limited to 65,535
/// bytes.
const MAX_VARCHAR_LEN: u32 = 16_383;

/// Creates a column from its native type name.
pub(super) fn column(name: &str, sql_type: &str) -> Column {
    Column { kind: parse(sql_type), native_type: Some((SCHEME, sql_type.to_owned())), ..Column::text(name) }
}

fn parse(sql_type: &str) -> Kind {
    let word = sql_type.split(['(', ' ']).next().unwrap_or_default();
    let numbers = sql_type.split_once('(').map_or("", |(_, rest)| rest).split([',', ')']);
    let mut numbers = numbers.map(|number| number.trim().parse::<u32>().ok());
    let first = numbers.next().flatten();
    let small = |number: Option<u32>| number.and_then(|number| u16::try_from(number).ok());
    match (word, sql_type.contains(" unsigned")) {
        ("tinyint", false) if first == Some(1) => Kind::Bool,
        ("bit", _) if first == Some(1) => Kind::Bool,
        ("tinyint" | "year", _) | ("smallint", false) => Kind::Int(2),
        ("smallint", true) | ("mediumint", _) | ("int", false) => Kind::Int(4),
        ("int", true) | ("bigint", false) => Kind::Int(8),
        ("bit", _) if first < Some(64) => Kind::Int(8),
        ("bigint" | "bit", _) => Kind::Decimal(Some((20, 0))),
        ("decimal", _) => Kind::Decimal(small(first).zip(small(numbers.next().flatten()))),
        ("float", _) => Kind::Float(4),
        ("double", _) => Kind::Float(8),
        ("char" | "varchar", _) => Kind::Text(first),
        ("tinytext" | "text" | "mediumtext" | "longtext" | "enum" | "set" | "inet4" | "inet6", _) => {
            Kind::Text(None)
        }
        ("binary" | "varbinary" | "tinyblob" | "blob" | "mediumblob" | "longblob", _) => Kind::Bytes,
        ("date", _) => Kind::Date,
        ("time", _) => Kind::Time(6),
        ("datetime", _) => Kind::DateTime(6),
        ("timestamp", _) => Kind::TimestampTz(6),
        ("uuid", _) => Kind::Uuid,
        ("json", _) => Kind::Json,
        _ => Kind::Native,
    }
}

/// Returns the native type for a column, or `None` if no type can represent all of its values.
pub(super) fn to_sql(column: &Column, has_uuid: bool) -> Option<String> {
    if let Some(own) = column.native_type_in(SCHEME) {
        return Some(own.to_owned());
    }
    Some(match column.kind {
        Kind::Bool => "tinyint(1)".to_owned(),
        Kind::Int(2) => "smallint".to_owned(),
        Kind::Int(4) => "int".to_owned(),
        Kind::Int(_) => "bigint".to_owned(),
        Kind::Decimal(Some((digits, scale))) if digits <= 65 && scale <= digits.min(30) => {
            format!("decimal({digits},{scale})")
        }
        Kind::Float(4) => "float".to_owned(),
        Kind::Float(_) => "double".to_owned(),
        Kind::Text(Some(max_len)) if max_len <= MAX_VARCHAR_LEN => format!("varchar({max_len})"),
        // Unbounded types cannot be part of a key.
        Kind::Text(_) | Kind::Bytes if column.key_position.is_some() => return None,
        Kind::Text(_) => "longtext".to_owned(),
        Kind::Bytes => "longblob".to_owned(),
        Kind::Date => "date".to_owned(),
        Kind::Time(_) => "time(6)".to_owned(),
        Kind::DateTime(_) => "datetime(6)".to_owned(),
        Kind::TimestampTz(_) => "timestamp(6)".to_owned(),
        Kind::Uuid => if has_uuid { "uuid" } else { "char(36)" }.to_owned(),
        Kind::Json => "json".to_owned(),
        Kind::Decimal(_) | Kind::Char(_) | Kind::Array | Kind::Native => return None,
    })
}

/// Creates a column from result set metadata, which is less detailed than a table definition.
pub(super) fn from_result_column(column: &mysql::Column) -> Column {
    /// The character set ID of binary data.
    const BINARY: u16 = 63;
    let length = column.column_length();
    let is_text = column.character_set() != BINARY;
    let unsigned = if column.flags().contains(ColumnFlags::UNSIGNED_FLAG) { " unsigned" } else { "" };
    let sql_type = match column.column_type() {
        ColumnType::MYSQL_TYPE_TINY if length == 1 => "tinyint(1)".to_owned(),
        ColumnType::MYSQL_TYPE_TINY => format!("tinyint{unsigned}"),
        ColumnType::MYSQL_TYPE_SHORT => format!("smallint{unsigned}"),
        ColumnType::MYSQL_TYPE_INT24 => format!("mediumint{unsigned}"),
        ColumnType::MYSQL_TYPE_LONG => format!("int{unsigned}"),
        ColumnType::MYSQL_TYPE_LONGLONG => format!("bigint{unsigned}"),
        ColumnType::MYSQL_TYPE_YEAR => "year".to_owned(),
        ColumnType::MYSQL_TYPE_BIT => format!("bit({length})"),
        ColumnType::MYSQL_TYPE_FLOAT => "float".to_owned(),
        ColumnType::MYSQL_TYPE_DOUBLE => "double".to_owned(),
        ColumnType::MYSQL_TYPE_DECIMAL | ColumnType::MYSQL_TYPE_NEWDECIMAL => {
            // The length includes the sign and the decimal point.
            let scale = u32::from(column.decimals());
            let digits = length.saturating_sub(u32::from(unsigned.is_empty()) + u32::from(scale > 0));
            format!("decimal({digits},{scale})")
        }
        ColumnType::MYSQL_TYPE_DATE | ColumnType::MYSQL_TYPE_NEWDATE => "date".to_owned(),
        ColumnType::MYSQL_TYPE_TIME => "time(6)".to_owned(),
        ColumnType::MYSQL_TYPE_DATETIME => "datetime(6)".to_owned(),
        ColumnType::MYSQL_TYPE_TIMESTAMP => "timestamp(6)".to_owned(),
        ColumnType::MYSQL_TYPE_JSON => "json".to_owned(),
        ColumnType::MYSQL_TYPE_GEOMETRY => "geometry".to_owned(),
        _ if is_text => "longtext".to_owned(),
        _ => "longblob".to_owned(),
    };
    self::column(&column.name_str(), &sql_type)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_types_with_lengths() {
        for (text, kind) in [
            ("tinyint(1)", Kind::Bool),
            ("tinyint(4)", Kind::Int(2)),
            ("int(10) unsigned", Kind::Int(8)),
            ("bigint unsigned", Kind::Decimal(Some((20, 0)))),
            ("decimal(10,2)", Kind::Decimal(Some((10, 2)))),
            ("varchar(50) COLLATE utf8mb4_bin", Kind::Text(Some(50))),
            ("enum('a','int unsigned')", Kind::Text(None)),
            ("timestamp(3)", Kind::TimestampTz(6)),
            ("timestamp", Kind::TimestampTz(6)),
            ("point", Kind::Native),
        ] {
            assert_eq!(parse(text), kind, "{text}");
        }
    }

    #[test]
    fn has_no_type_for_unrepresentable_columns() {
        let to_sql =
            |kind, in_key| to_sql(&Column { kind, key_position: in_key, ..Column::text("a") }, false);
        assert_eq!(to_sql(Kind::Decimal(None), None), None);
        assert_eq!(to_sql(Kind::Decimal(Some((50, 40))), None), None);
        assert_eq!(to_sql(Kind::Text(None), Some(0)), None);
        assert_eq!(to_sql(Kind::Text(Some(20_000)), None).as_deref(), Some("longtext"));
        assert_eq!(to_sql(Kind::Uuid, None).as_deref(), Some("char(36)"));
    }
}
