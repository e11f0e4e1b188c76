//! The property types of Azure Table Storage (OData's Entity Data Model), and the annotations that record
//! them. The type of `size` is in the field or column `size@odata.type`.

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;

use crate::table::column::{Column, Kind};
use crate::table::rows;

/// The scheme in [`Column::native_type`] of a property whose values all have the same type.
pub(crate) const SCHEME: &str = "aztable";
const SUFFIX: &str = "@odata.type";

/// The type of a property's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EdmType {
    Binary,
    Boolean,
    DateTime,
    Double,
    Guid,
    Int32,
    Int64,
    String,
}

impl EdmType {
    /// Number of fractional digits of a timestamp.
    pub(crate) const TIME_DIGITS: u8 = 7;

    pub(crate) fn name(self) -> &'static str {
        match self {
            EdmType::Binary => "Edm.Binary",
            EdmType::Boolean => "Edm.Boolean",
            EdmType::DateTime => "Edm.DateTime",
            EdmType::Double => "Edm.Double",
            EdmType::Guid => "Edm.Guid",
            EdmType::Int32 => "Edm.Int32",
            EdmType::Int64 => "Edm.Int64",
            EdmType::String => "Edm.String",
        }
    }

    pub(crate) fn parse(name: &str) -> Option<EdmType> {
        use EdmType::{Binary, Boolean, DateTime, Double, Guid, Int32, Int64, String};
        [Binary, Boolean, DateTime, Double, Guid, Int32, Int64, String]
            .into_iter()
            .find(|one| one.name() == name)
    }

    /// Returns the type of a JSON value without an annotation, or `None` for `null`, an object or an array.
    pub(crate) fn of_json(text: &str) -> Option<EdmType> {
        Some(match text.bytes().next()? {
            b'n' | b'{' | b'[' => return None,
            b't' | b'f' => EdmType::Boolean,
            b'"' => EdmType::String,
            _ if text.parse::<i32>().is_ok() => EdmType::Int32,
            _ if text.parse::<i64>().is_ok() => EdmType::Int64,
            _ => EdmType::Double,
        })
    }

    /// Returns the type that stores a kind of column, or `None` if there is no equivalent.
    pub(crate) fn of_kind(kind: Kind) -> Option<EdmType> {
        match kind {
            Kind::Bytes => Some(EdmType::Binary),
            Kind::Bool => Some(EdmType::Boolean),
            Kind::TimestampTz(_) => Some(EdmType::DateTime),
            Kind::Float(_) => Some(EdmType::Double),
            Kind::Uuid => Some(EdmType::Guid),
            Kind::Int(..=4) => Some(EdmType::Int32),
            Kind::Int(_) => Some(EdmType::Int64),
            Kind::Text(_) | Kind::Char(_) => Some(EdmType::String),
            Kind::Decimal(_) | Kind::Date | Kind::Time(_) | Kind::DateTime(_) => None,
            Kind::Json | Kind::Array | Kind::Native => None,
        }
    }

    /// Returns the type of a column that was read from Azure Table Storage.
    pub(crate) fn of_column(column: &Column) -> Option<EdmType> {
        EdmType::parse(column.native_type_in(SCHEME)?)
    }

    pub(crate) fn kind(self) -> Kind {
        match self {
            EdmType::Binary => Kind::Bytes,
            EdmType::Boolean => Kind::Bool,
            EdmType::DateTime => Kind::TimestampTz(EdmType::TIME_DIGITS),
            EdmType::Double => Kind::Float(8),
            EdmType::Guid => Kind::Uuid,
            EdmType::Int32 => Kind::Int(4),
            EdmType::Int64 => Kind::Int(8),
            EdmType::String => Kind::Text(None),
        }
    }
}

/// Returns the name of a property's annotation.
pub(crate) fn annotation(property: &str) -> String {
    format!("{property}{SUFFIX}")
}

/// Returns the property that `name` annotates, if it is an annotation.
pub(crate) fn annotated(name: &str) -> Option<&str> {
    name.strip_suffix(SUFFIX).filter(|property| !property.is_empty())
}

/// Converts bytes from the common row format to Base64, which is how `Edm.Binary` is written.
pub(crate) fn to_base64(hex: &str) -> Option<String> {
    rows::bytes(hex).map(|bytes| BASE64.encode(bytes))
}

/// Converts bytes from Base64 to the common row format.
pub(crate) fn from_base64(text: &str) -> Option<String> {
    BASE64.decode(text).ok().map(|bytes| rows::hex(&bytes))
}
