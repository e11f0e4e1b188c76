//! Maps between MySQL or MariaDB types and the common column types.
//!
//! A native type is described by a database-independent `Kind` that can hold all its values, and a
//! `Restriction` for any narrower limit. For example, `tinyint unsigned` is `Kind::Int(2)`, a signed integer
//! of two bytes, restricted to `0..=255`. Values are checked against both before they are written.

use mysql::consts::{ColumnFlags, ColumnType};

use super::SCHEME;
use crate::table::column::{Column, Kind, Restriction};

/// Maximum `varchar` length in characters. A character takes up to four bytes, and a row is limited to 65,535
/// bytes.
const MAX_VARCHAR_LEN: u32 = 16_383;
/// The length of a key column whose source has none. An index cannot cover an unbounded type.
const KEY_LEN: u32 = 255;
/// The maximum number of fractional digits of a time.
pub(super) const TIME_DIGITS: u8 = 6;

/// Creates a column from its native type name.
pub(super) fn column(name: &str, sql_type: &str) -> Column {
    let parsed = TypeName::parse(sql_type);
    Column {
        kind: parsed.kind(),
        restriction: parsed.restriction(),
        native_type: Some((SCHEME, sql_type.to_owned())),
        ..Column::text(name)
    }
}

/// The parts of a type name such as `decimal(10,2) unsigned`.
struct TypeName<'a> {
    word: &'a str,
    /// Everything after the opening parenthesis.
    arguments: &'a str,
    length: Option<u32>,
    scale: Option<u16>,
    is_unsigned: bool,
    is_utf8: bool,
}

impl TypeName<'_> {
    fn parse(sql_type: &str) -> TypeName<'_> {
        let arguments = sql_type.split_once('(').map_or("", |(_, rest)| rest);
        let mut numbers = arguments.split([',', ')']).map(str::trim);
        TypeName {
            word: sql_type.split(['(', ' ']).next().unwrap_or_default(),
            arguments,
            length: numbers.next().and_then(|number| number.parse().ok()),
            scale: numbers.next().and_then(|number| number.parse().ok()),
            is_unsigned: sql_type.contains(" unsigned"),
            is_utf8: sql_type.contains(" COLLATE utf8"),
        }
    }

    fn kind(&self) -> Kind {
        let digits = self.length.and_then(|digits| u8::try_from(digits).ok());
        match (self.word, self.is_unsigned) {
            ("tinyint" | "bit", false) if self.length == Some(1) => Kind::Bool,
            ("bool" | "boolean", _) => Kind::Bool,
            ("tinyint" | "year", _) | ("smallint", false) => Kind::Int(2),
            ("smallint", true) | ("mediumint", _) | ("int" | "integer", false) => Kind::Int(4),
            ("int" | "integer", true) | ("bigint", false) => Kind::Int(8),
            ("bit", _) if self.length < Some(64) => Kind::Int(8),
            // Unsigned 64-bit values exceed the widest `Int`, and have up to 20 digits.
            ("bigint" | "bit", _) => Kind::Decimal(Some((20, 0))),
            ("decimal" | "numeric", _) => {
                Kind::Decimal(Some((digits.unwrap_or(10).into(), self.scale.unwrap_or(0))))
            }
            ("float", _) => Kind::Float(4),
            ("double" | "real", _) => Kind::Float(8),
            ("char", _) => Kind::Char(self.length.unwrap_or(1)),
            ("varchar", _) => Kind::Text(self.length),
            ("tinytext" | "text" | "mediumtext" | "longtext" | "enum" | "set" | "inet4" | "inet6", _) => {
                Kind::Text(None)
            }
            ("date", _) => Kind::Date,
            ("time", _) => Kind::Time(digits.unwrap_or(0)),
            ("datetime", _) => Kind::DateTime(digits.unwrap_or(0)),
            ("timestamp", _) => Kind::TimestampTz(digits.unwrap_or(0)),
            ("uuid", _) => Kind::Uuid,
            ("json", _) => Kind::Json,
            // Binary strings, and types such as `geometry` that are read and written as bytes.
            _ => Kind::Bytes,
        }
    }

    fn restriction(&self) -> Option<Restriction> {
        let range = |bits: u32, is_unsigned: bool| {
            let min = if is_unsigned { 0 } else { -(1 << (bits - 1)) };
            Restriction::Range(min..=min + (1 << bits) - 1)
        };

        Some(match self.word {
            "tinyint" => range(8, self.is_unsigned),
            "smallint" => range(16, self.is_unsigned),
            "mediumint" => range(24, self.is_unsigned),
            "int" => range(32, self.is_unsigned),
            "bit" => range(self.length?.min(64), true),
            // A smaller number would be taken for an abbreviated year.
            "year" => Restriction::Range(1901..=2155),
            "float" | "double" => Restriction::Scale(i16::try_from(self.scale?).ok()?),
            "binary" => Restriction::ExactBytes(self.length?),
            "varbinary" => Restriction::MaxBytes(self.length?),
            "tinyblob" => Restriction::MaxBytes(255),
            "blob" => Restriction::MaxBytes(65_535),
            // In another character set, the length of a value in bytes is not known here.
            "tinytext" if self.is_utf8 => Restriction::MaxBytes(255),
            "text" if self.is_utf8 => Restriction::MaxBytes(65_535),
            "enum" => Restriction::OneOf(labels(self.arguments)?),
            "set" => Restriction::SetOf(labels(self.arguments)?),
            _ => return None,
        })
    }
}

/// Parses the labels of an enum or a set from `'a','b''c')`. Returns `None` if they are not known exactly.
fn labels(arguments: &str) -> Option<Vec<String>> {
    // The catalog replaces characters beyond U+FFFF with a question mark, and escapes control characters.
    if arguments.contains(['?', '\\']) {
        return None;
    }

    let mut labels = vec![String::new()];
    let mut rest = arguments.strip_prefix('\'')?;
    loop {
        let (text, after) = rest.split_once('\'')?;
        labels.last_mut()?.push_str(text);

        // A quote is followed by another one within a label, by the next label, or by the end of the list.
        rest = if let Some(rest) = after.strip_prefix('\'') {
            labels.last_mut()?.push('\'');
            rest
        } else if let Some(rest) = after.strip_prefix(",'") {
            labels.push(String::new());
            rest
        } else {
            return Some(labels);
        };
    }
}

/// Returns the native type for a column. If it is narrower than the source's, each value is checked against it.
pub(super) fn to_sql(column: &Column, has_uuid: bool) -> String {
    if let Some(own) = column.native_type_in(SCHEME) {
        return own.to_owned();
    }

    let is_key = column.key_position.is_some();
    match column.kind {
        Kind::Bool => "tinyint(1)".to_owned(),
        Kind::Int(2) => "smallint".to_owned(),
        Kind::Int(4) => "int".to_owned(),
        Kind::Int(_) => "bigint".to_owned(),
        Kind::Decimal(Some((digits, scale))) if digits <= 65 && scale <= digits.min(30) => {
            format!("decimal({digits},{scale})")
        }
        Kind::Decimal(_) => "decimal(65,30)".to_owned(),
        Kind::Float(4) => "float".to_owned(),
        Kind::Float(_) => "double".to_owned(),
        Kind::Char(length @ ..=255) => format!("char({length})"),
        Kind::Text(Some(max_len @ ..=MAX_VARCHAR_LEN)) | Kind::Char(max_len @ ..=MAX_VARCHAR_LEN) => {
            format!("varchar({max_len})")
        }
        Kind::Text(_) | Kind::Char(_) | Kind::Native if is_key => format!("varchar({KEY_LEN})"),
        Kind::Text(_) | Kind::Char(_) | Kind::Native => "longtext".to_owned(),
        Kind::Bytes if is_key => format!("varbinary({KEY_LEN})"),
        Kind::Bytes => "longblob".to_owned(),
        Kind::Date => "date".to_owned(),
        Kind::Time(_) => format!("time({TIME_DIGITS})"),
        Kind::DateTime(_) => format!("datetime({TIME_DIGITS})"),
        Kind::TimestampTz(_) => format!("timestamp({TIME_DIGITS})"),
        Kind::Uuid if has_uuid => "uuid".to_owned(),
        Kind::Uuid => "char(36)".to_owned(),
        Kind::Json | Kind::Array => "json".to_owned(),
    }
}

/// Returns the length of the prefix that an index covers, if it cannot cover the whole column.
pub(super) fn index_prefix(column: &Column) -> Option<u32> {
    let TypeName { word, length, .. } = TypeName::parse(column.native_type_in(SCHEME)?);
    let is_long =
        word.ends_with("text") || word.ends_with("blob") || word == "varchar" && length > Some(KEY_LEN);
    is_long.then_some(KEY_LEN)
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
            ("timestamp(3)", Kind::TimestampTz(3)),
            ("timestamp", Kind::TimestampTz(0)),
            ("point", Kind::Bytes),
        ] {
            assert_eq!(column("a", text).kind, kind, "{text}");
        }
    }

    #[test]
    fn parses_labels_with_quotes_and_commas() {
        let labels = ["a','b", "", "c)"].map(str::to_owned).to_vec();
        assert_eq!(column("a", "enum('a'',''b','','c)')").restriction, Some(Restriction::OneOf(labels)));
    }
}
