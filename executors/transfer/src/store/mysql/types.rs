//! The types of MySQL and MariaDB, and those that all databases have.

use mysql::consts::{ColumnFlags, ColumnType};

use super::WORD;
use crate::table::column::{Column, Kind};

/// The longest text of a limited length. It takes four bytes a letter, and a row has 65535.
const LETTERS_MAX: u32 = 16_383;

/// A column of this type, as the database writes it.
pub(super) fn column(name: &str, of: &str) -> Column {
    Column { kind: read(of), own: Some((WORD, of.to_owned())), ..Column::text(name) }
}

fn read(of: &str) -> Kind {
    let word = of.split(['(', ' ']).next().unwrap_or_default();
    let numbers = of.split_once('(').map_or("", |(_, rest)| rest).split([',', ')']);
    let mut numbers = numbers.map(|number| number.trim().parse::<u32>().ok());
    let first = numbers.next().flatten();
    let small = |number: Option<u32>| number.and_then(|number| u16::try_from(number).ok());
    match (word, of.contains(" unsigned")) {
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
        ("time", _) => Kind::Time,
        ("datetime", _) => Kind::DateTime,
        ("timestamp", _) => Kind::Instant,
        ("uuid", _) => Kind::Uuid,
        ("json", _) => Kind::Json,
        _ => Kind::Own,
    }
}

/// The type of a column as the database reads it; `None` if it has none that holds all values.
pub(super) fn write(column: &Column, has_uuid: bool) -> Option<String> {
    if let Some(own) = column.own_of(WORD) {
        return Some(own.to_owned());
    }
    Some(match column.kind {
        Kind::Bool => "tinyint(1)".to_owned(),
        Kind::Int(2) => "smallint".to_owned(),
        Kind::Int(4) => "int".to_owned(),
        Kind::Int(_) => "bigint".to_owned(),
        Kind::Decimal(Some((digits, after))) if digits <= 65 && after <= digits.min(30) => {
            format!("decimal({digits},{after})")
        }
        Kind::Float(4) => "float".to_owned(),
        Kind::Float(_) => "double".to_owned(),
        Kind::Text(Some(most)) if most <= LETTERS_MAX => format!("varchar({most})"),
        // A key has no room for them.
        Kind::Text(_) | Kind::Bytes if column.in_key.is_some() => return None,
        Kind::Text(_) => "longtext".to_owned(),
        Kind::Bytes => "longblob".to_owned(),
        Kind::Date => "date".to_owned(),
        Kind::Time => "time(6)".to_owned(),
        Kind::DateTime => "datetime(6)".to_owned(),
        Kind::Instant => "timestamp(6)".to_owned(),
        Kind::Uuid => if has_uuid { "uuid" } else { "char(36)" }.to_owned(),
        Kind::Json => "json".to_owned(),
        Kind::Decimal(_) | Kind::Own => return None,
    })
}

/// A column of a query, of which the database tells less.
pub(super) fn of_query(column: &mysql::Column) -> Column {
    /// The character set of what is no text.
    const BINARY: u16 = 63;
    let length = column.column_length();
    let is_text = column.character_set() != BINARY;
    let unsigned = if column.flags().contains(ColumnFlags::UNSIGNED_FLAG) { " unsigned" } else { "" };
    let of = match column.column_type() {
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
            // The length has room for a sign and a point.
            let after = u32::from(column.decimals());
            let digits = length.saturating_sub(u32::from(unsigned.is_empty()) + u32::from(after > 0));
            format!("decimal({digits},{after})")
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
    self::column(&column.name_str(), &of)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn types_are_known_with_their_lengths() {
        for (text, kind) in [
            ("tinyint(1)", Kind::Bool),
            ("tinyint(4)", Kind::Int(2)),
            ("int(10) unsigned", Kind::Int(8)),
            ("bigint unsigned", Kind::Decimal(Some((20, 0)))),
            ("decimal(10,2)", Kind::Decimal(Some((10, 2)))),
            ("varchar(50) COLLATE utf8mb4_bin", Kind::Text(Some(50))),
            ("enum('a','int unsigned')", Kind::Text(None)),
            ("timestamp(3)", Kind::Instant),
            ("timestamp", Kind::Instant),
            ("point", Kind::Own),
        ] {
            assert_eq!(read(text), kind, "{text}");
        }
    }

    #[test]
    fn a_type_that_cannot_hold_all_values_is_none() {
        let write = |kind, in_key| write(&Column { kind, in_key, ..Column::text("a") }, false);
        assert_eq!(write(Kind::Decimal(None), None), None);
        assert_eq!(write(Kind::Decimal(Some((50, 40))), None), None);
        assert_eq!(write(Kind::Text(None), Some(0)), None);
        assert_eq!(write(Kind::Text(Some(20_000)), None).as_deref(), Some("longtext"));
        assert_eq!(write(Kind::Uuid, None).as_deref(), Some("char(36)"));
    }
}
