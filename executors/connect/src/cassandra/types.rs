//! CQL types: their names, and the protocol's types that correspond to them.
//!
//! The connector protocol, over which rows travel between stores, has a small set of portable types. A column
//! also carries its exact CQL type as a `native_type`, so that a copy into another Cassandra table can
//! recreate it. For example, a `set<int>` is `Type::Json` with the native type `cassandra:set<int>`.

use std::collections::HashMap;
use std::sync::Arc;

use berth_connector::{Column, Error, Type};
use scylla::cluster::metadata::{CollectionType, ColumnType, NativeType, UserDefinedType};

use super::table::quoted;
use crate::server::Result;

pub(super) type CqlType = ColumnType<'static>;
/// The user-defined types of a keyspace, by name.
pub(super) type UserTypes = HashMap<String, Arc<UserDefinedType<'static>>>;

const NATIVE_PREFIX: &str = "cassandra:";
/// Limits the recursion of the parser.
const MAX_PARAMETER_LISTS: usize = 64;

/// Each scalar's name in CQL, its type in the driver, and its type in the protocol. If a type has several
/// names, `name` returns the first.
const SCALARS: [(&str, NativeType, Type); 21] = [
    ("boolean", NativeType::Boolean, Type::Bool),
    ("tinyint", NativeType::TinyInt, Type::Int16),
    ("smallint", NativeType::SmallInt, Type::Int16),
    ("int", NativeType::Int, Type::Int32),
    ("bigint", NativeType::BigInt, Type::Int64),
    ("counter", NativeType::Counter, Type::Int64),
    ("float", NativeType::Float, Type::Float32),
    ("double", NativeType::Double, Type::Float64),
    ("varint", NativeType::Varint, Type::Numeric),
    ("decimal", NativeType::Decimal, Type::Numeric),
    ("text", NativeType::Text, Type::Text),
    ("varchar", NativeType::Text, Type::Text),
    ("ascii", NativeType::Ascii, Type::Text),
    ("inet", NativeType::Inet, Type::Text),
    ("duration", NativeType::Duration, Type::Text),
    ("blob", NativeType::Blob, Type::Bytes),
    ("date", NativeType::Date, Type::Date),
    ("time", NativeType::Time, Type::Time { digits: 9 }),
    ("timestamp", NativeType::Timestamp, Type::TimestampTz { digits: 3 }),
    ("uuid", NativeType::Uuid, Type::Uuid),
    ("timeuuid", NativeType::Timeuuid, Type::Uuid),
];

/// Describes a column of this type. Everything but a scalar is JSON.
pub(super) fn column(name: &str, cql_type: &ColumnType<'_>) -> Result<Column> {
    let unsupported =
        || Error::invalid(format!("column `{name}` has an unsupported type; leave it out with `query`"));
    let native_type = format!("{NATIVE_PREFIX}{}", self::name(cql_type, false).ok_or_else(unsupported)?);
    let scalar = SCALARS.iter().find(|(_, native, _)| *cql_type == ColumnType::Native(native.clone()));
    let kind = scalar.map_or(Type::Json, |(.., kind)| *kind);
    Ok(Column { native_type: Some(native_type), ..Column::new(name, kind) })
}

/// Returns the type of a new column.
pub(super) fn for_column(column: &Column, user_types: &UserTypes) -> Result<CqlType> {
    let native = column.native_type.as_deref().and_then(|name| name.strip_prefix(NATIVE_PREFIX));
    // A counter cannot be set, so its copy is an ordinary number.
    if let Some(name) = native
        && name != "counter"
    {
        return parse(name, user_types);
    }

    let name = match column.kind {
        Type::Bool => "boolean",
        Type::Int16 => "smallint",
        Type::Int32 => "int",
        Type::Int64 => "bigint",
        Type::Float32 => "float",
        Type::Float64 => "double",
        Type::Decimal { .. } | Type::Numeric => "decimal",
        Type::Text | Type::Json => "text",
        Type::Bytes => "blob",
        Type::Date => "date",
        Type::Time { .. } => "time",
        Type::Timestamp { .. } | Type::TimestampTz { .. } => "timestamp",
        Type::Uuid => "uuid",
    };
    parse(name, user_types)
}

/// Returns a type's name in CQL, or `None` for a type that this module does not know.
///
/// `must_freeze` wraps a collection or user-defined type in `frozen<...>`, which stores it as a single value.
/// CQL requires that in primary keys and inside other types.
pub(super) fn name(cql_type: &ColumnType<'_>, must_freeze: bool) -> Option<String> {
    let nested = |element: &ColumnType<'_>| name(element, true);
    let (text, is_frozen) = match cql_type {
        ColumnType::Native(wanted) => {
            let (scalar, ..) = SCALARS.iter().find(|(_, native, _)| native == wanted)?;
            return Some((*scalar).to_owned());
        }
        ColumnType::Vector { typ, dimensions } => {
            return Some(format!("vector<{}, {dimensions}>", nested(typ)?));
        }
        ColumnType::Tuple(elements) => {
            return Some(format!(
                "tuple<{}>",
                elements.iter().map(nested).collect::<Option<Vec<_>>>()?.join(", ")
            ));
        }
        ColumnType::UserDefinedType { frozen, definition } => (quoted(&definition.name), frozen),
        ColumnType::Collection { frozen, typ } => match typ {
            CollectionType::List(element) => (format!("list<{}>", nested(element)?), frozen),
            CollectionType::Set(element) => (format!("set<{}>", nested(element)?), frozen),
            CollectionType::Map(key, value) => (format!("map<{}, {}>", nested(key)?, nested(value)?), frozen),
            _ => return None,
        },
        _ => return None,
    };

    Some(if *is_frozen || must_freeze { format!("frozen<{text}>") } else { text })
}

/// Parses a type's name. The driver's parser is private.
pub(super) fn parse(text: &str, user_types: &UserTypes) -> Result<CqlType> {
    let is_bounded = text.matches('<').count() <= MAX_PARAMETER_LISTS;
    let parsed = if is_bounded { parse_nested(text, user_types) } else { None };
    parsed.ok_or_else(|| {
        Error::invalid(format!(
            "unknown type `{text}`; create it in the keyspace, or choose another in `types`"
        ))
    })
}

fn parse_nested(text: &str, user_types: &UserTypes) -> Option<CqlType> {
    let text = text.trim();
    let Some((constructor, parameters)) = text.strip_suffix('>').and_then(|rest| rest.split_once('<')) else {
        if let Some((_, native, _)) = SCALARS.iter().find(|(name, ..)| name.eq_ignore_ascii_case(text)) {
            return Some(ColumnType::Native(native.clone()));
        }
        let name =
            if text.starts_with('"') { text.trim_matches('"').to_owned() } else { text.to_lowercase() };
        return Some(ColumnType::UserDefinedType {
            frozen: false,
            definition: Arc::clone(user_types.get(&name)?),
        });
    };

    // Only the commas outside nested angle brackets separate this type's parameters.
    let mut depth = 0;
    let is_separator = |c| {
        depth += i32::from(c == '<') - i32::from(c == '>');
        c == ',' && depth == 0
    };
    let parameters: Vec<&str> = parameters.split(is_separator).collect();

    let nested = |text: &str| parse_nested(text, user_types);
    let boxed = |text: &str| nested(text).map(Box::new);
    let collection = |typ| ColumnType::Collection { frozen: false, typ };
    Some(match (constructor.trim().to_lowercase().as_str(), &parameters[..]) {
        ("list", [element]) => collection(CollectionType::List(boxed(element)?)),
        ("set", [element]) => collection(CollectionType::Set(boxed(element)?)),
        ("map", [key, value]) => collection(CollectionType::Map(boxed(key)?, boxed(value)?)),
        ("vector", [element, size]) => {
            ColumnType::Vector { typ: boxed(element)?, dimensions: size.trim().parse().ok()? }
        }
        ("tuple", elements) => {
            ColumnType::Tuple(elements.iter().copied().map(nested).collect::<Option<_>>()?)
        }
        ("frozen", [inner]) => {
            let mut inner = nested(inner)?;
            if let ColumnType::Collection { frozen, .. } | ColumnType::UserDefinedType { frozen, .. } =
                &mut inner
            {
                *frozen = true;
            }
            inner
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_normalized_or_rejected() {
        let normalized = |text: &str| name(&parse(text, &UserTypes::new()).ok()?, false);
        assert_eq!(normalized("MAP<varchar,list<int>>").unwrap(), "map<text, frozen<list<int>>>");
        assert_eq!(
            normalized("frozen<tuple<int, vector<float,3>>>").unwrap(),
            "tuple<int, vector<float, 3>>"
        );
        for text in ["", "list<>", "list<int, int>", "int; DROP TABLE t", "list<int>>", "address"] {
            assert_eq!(normalized(text), None, "{text}");
        }
    }
}
