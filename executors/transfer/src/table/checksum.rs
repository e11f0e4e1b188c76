//! The checksum with which an incremental load notices rows that it has not read (`docs/design/row-transfers.md`).
//!
//! It is the sum of one term per row, modulo 2^64, so it does not depend on the order of the rows, and the sums of
//! two sets can be added. A term is the first 60 bits of the SHA-256 of the row's key and its `newer_by` value,
//! joined by `/`. Unlike in a sum of the values, no two changes cancel out.
//!
//! The source computes terms in SQL, and the transfer computes the same ones from text. The value is therefore
//! written in a form that every store agrees on: as whole millionths of a number, or of a second since 1970. It is left
//! out if it has no such form, as with NULL and infinity. So are the dates in a key, whose other columns are written
//! as the source exports them.

use ring::digest::{Context, SHA256};

use super::column::{Column, Kind};
use super::value::number::Decimal;
use super::value::time::Moment;
use crate::error::Error;

/// Number of hexadecimal digits in a term. They fit a signed 64-bit integer.
pub(crate) const TERM_DIGITS: usize = 15;
const NANOS_PER_MICRO: i128 = 1000;
/// Number of decimal places of a number that a term covers.
const DECIMAL_PLACES: i64 = 6;

/// The columns of a source that a checksum covers.
#[derive(Debug)]
pub(crate) struct Terms {
    pub(crate) key: Vec<Column>,
    pub(crate) value: Column,
}

impl Terms {
    /// Returns the term of a row that has these values in the common row format.
    pub(crate) fn compute<'a>(&self, key: impl Iterator<Item = Option<&'a str>>, value: Option<&str>) -> u64 {
        let key = self.key.iter().zip(key).filter_map(|(column, text)| key_text(column, text?));
        let value = value.and_then(|text| millionths(&self.value, text));

        let mut hash = Context::new(&SHA256);
        for (index, part) in key.chain(value).enumerate() {
            if index > 0 {
                hash.update(b"/");
            }
            hash.update(part.as_bytes());
        }

        let first = hash.finish().as_ref().first_chunk().copied().unwrap_or_default();
        u64::from_be_bytes(first) >> (64 - 4 * TERM_DIGITS)
    }
}

/// Returns `true` if a column of the key is written in millionths.
pub(crate) fn has_date(column: &Column) -> bool {
    column.kind.is_time() || column.kind == Kind::Date
}

fn millionths(column: &Column, text: &str) -> Option<String> {
    if column.kind.is_number() {
        return Some(Decimal::parse(text)?.to_fixed_point(DECIMAL_PLACES)?.to_string());
    }
    Some((Moment::parse(text)?.utc() / NANOS_PER_MICRO).to_string())
}

fn key_text(column: &Column, text: &str) -> Option<String> {
    match (column.kind, text.parse::<i128>()) {
        _ if has_date(column) => millionths(column, text),
        // MySQL can display an integer with leading zeros.
        (Kind::Int(_), Ok(number)) => Some(number.to_string()),
        _ => Some(text.to_owned()),
    }
}

/// Converts a database's exact sum of terms to a checksum.
pub(crate) fn from_sum(location: &str, text: &str) -> Result<u64, Error> {
    let checksum = text.parse::<u128>().ok().and_then(|sum| u64::try_from(sum % (1 << 64)).ok());
    checksum.ok_or_else(|| {
        Error::invalid(format!("cannot compute a checksum of {location}: the sum is `{text:.60}`"))
    })
}
