//! A second opinion on what a value should be at the destination of a row transfer.
//!
//! If verification compared the destination with the converter's output, it could not notice a bug in the
//! converter. `restate` therefore derives the expected value independently. It only changes notation, and
//! never rounds, pads or cuts. For an integer column, the Boolean `t` becomes `1`, but `1.5` stays `1.5`, so
//! that a stored `2` shows as a difference. The result is compared with the converted value, and again with
//! the value that is read back.

use super::number::{self, Decimal};
use super::parse_bool;
use crate::format::json::{read_scalar, to_json};
use crate::table::column::{Column, Kind, Restriction};
use crate::table::rows;

/// Returns a value of `from` in the notation of `to`, even if `to` cannot hold it. Returns `None` for NULL, and for
/// arrays, bits and the types that only their database can interpret.
pub(crate) fn restate(from: &Column, to: &Column, value: &str) -> Option<String> {
    let is_opaque = |column: &Column| {
        column.element.is_some()
            || column.restriction == Some(Restriction::Bits)
            || column.bit_field_width().is_some()
    };
    if is_opaque(from) || is_opaque(to) || to.kind == Kind::Native {
        return None;
    }

    if to.kind == Kind::Json && !from.is_json_text(value) {
        return Some(to_json(from, value));
    }

    // The values of a field with mixed types are JSON, whose quotes are no part of their meaning.
    if to.kind != Kind::Json && from.has_mixed_types() {
        let Ok(Some(content)) = read_scalar(value) else { return None };
        return restate_scalar(Kind::Text(None), to.kind, &content);
    }

    restate_scalar(from.kind, to.kind, value)
}

fn restate_scalar(from: Kind, to: Kind, value: &str) -> Option<String> {
    // Some values must not compare equal to the number that they parse as, such as the code `007`. Quoting
    // them forces a mismatch.
    let unequal = || format!("{value:?}");
    Some(match (from, to) {
        (Kind::Char(_), _) => restate_scalar(Kind::Text(None), to, value.trim_end_matches(' '))?,
        (Kind::Bytes, Kind::Bytes) => value.to_owned(),
        (Kind::Bytes, _) => String::from_utf8(rows::bytes(value)?).ok()?,
        // Whether this is hexadecimal notation depends on where the text is from.
        (_, Kind::Bytes) if value.starts_with("\\x") => return None,
        (_, Kind::Bytes) => rows::hex(value.as_bytes()),
        (_, Kind::Bool) => Decimal::parse(value).map_or(value.to_owned(), |number| number.to_string()),
        _ if !to.is_number() => value.to_owned(),
        (Kind::Bool, _) => parse_bool(value).map_or(value.to_owned(), |value| u8::from(value).to_string()),
        (Kind::Text(_), _) if number::is_code(value) => unequal(),
        (Kind::Float(bytes), _) => number::whole_float(value, bytes).unwrap_or(value.to_owned()),
        // The float cannot hold this integer: in four bytes, 16777217 becomes 16777216. Comparing the two as
        // floats would round both and hide that.
        (Kind::Int(_), Kind::Float(bytes))
            if number::whole_float(value, bytes).is_some_and(|kept| kept != value) =>
        {
            unequal()
        }
        _ => value.to_owned(),
    })
}
