//! Converts between the columns of a table and those of the connector protocol.

use std::collections::HashSet;

use berth_connector::{self as wire, Type};

use crate::table::column::{Column, Kind, Restriction};

/// The database of the native types that connectors report.
const SCHEME: &str = "connector";
/// Maximum number of fractional digits of a second.
const MAX_DIGITS: u8 = 9;

/// Returns `true` if there are columns, and they have distinct names and possible types.
pub(super) fn are_valid(columns: &[wire::Column]) -> bool {
    let is_possible = |kind| match kind {
        Type::Decimal { precision, scale } => precision > 0 && scale <= precision,
        Type::Time { digits } | Type::Timestamp { digits } | Type::TimestampTz { digits } => {
            digits <= MAX_DIGITS
        }
        _ => true,
    };
    let mut names = HashSet::new();
    !columns.is_empty() && columns.iter().all(|column| names.insert(&column.name) && is_possible(column.kind))
}

pub(super) fn from_wire(column: &wire::Column) -> Column {
    let kind = match column.kind {
        Type::Bool => Kind::Bool,
        Type::Int16 => Kind::Int(2),
        Type::Int32 => Kind::Int(4),
        Type::Int64 => Kind::Int(8),
        Type::Float32 => Kind::Float(4),
        Type::Float64 => Kind::Float(8),
        Type::Decimal { precision, scale } => Kind::Decimal(Some((precision, scale))),
        Type::Numeric => Kind::Decimal(None),
        Type::Text => Kind::Text(None),
        Type::Bytes => Kind::Bytes,
        Type::Date => Kind::Date,
        Type::Time { digits } => Kind::Time(digits),
        Type::Timestamp { digits } => Kind::DateTime(digits),
        Type::TimestampTz { digits } => Kind::TimestampTz(digits),
        Type::Uuid => Kind::Uuid,
        Type::Json => Kind::Json,
    };
    Column {
        kind,
        native_type: Some((SCHEME, column.native_type.clone().unwrap_or_else(|| column.kind.to_string()))),
        is_required: column.required,
        key_position: column.key,
        // Most JSON parsers silently keep one of several members with the same name.
        restriction: (kind == Kind::Json).then_some(Restriction::UniqueKeys),
        ..Column::text(&column.name)
    }
}

/// Arrays become JSON, and the types that only one database has become text.
pub(super) fn to_wire(column: &Column) -> wire::Column {
    let kind = match column.kind {
        Kind::Bool => Type::Bool,
        Kind::Int(2) => Type::Int16,
        Kind::Int(4) => Type::Int32,
        Kind::Int(_) => Type::Int64,
        Kind::Float(4) => Type::Float32,
        Kind::Float(_) => Type::Float64,
        Kind::Decimal(Some((precision, scale))) if scale <= precision => Type::Decimal { precision, scale },
        Kind::Decimal(_) => Type::Numeric,
        Kind::Text(_) | Kind::Char(_) | Kind::Native => Type::Text,
        Kind::Bytes => Type::Bytes,
        Kind::Date => Type::Date,
        Kind::Time(digits) => Type::Time { digits },
        Kind::DateTime(digits) => Type::Timestamp { digits },
        Kind::TimestampTz(digits) => Type::TimestampTz { digits },
        Kind::Uuid => Type::Uuid,
        Kind::Json | Kind::Array => Type::Json,
    };
    wire::Column {
        native_type: column
            .native_type_in(SCHEME)
            .filter(|name| *name != kind.to_string())
            .map(str::to_owned),
        required: column.is_required,
        key: column.key_position,
        ..wire::Column::new(&column.name, kind)
    }
}
