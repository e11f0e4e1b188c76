//! Parses quantities and durations outside of specs, such as in flags and configuration files, using the same
//! syntax as specs.

use berth_types::resources::MEMORY;
use berth_types::time::Millis;

use crate::diagnostic::wording::quote;
use crate::shape::amount::{parse_memory, parse_milli};
use crate::shape::duration;

/// An invalid quantity or duration.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParseValueError {
    #[error("invalid size {}: expected a number with a unit, such as 512Mi, 1.5Gi or 2G", quote(.0))]
    Memory(String),
    #[error("invalid quantity {}: expected a number such as 4, 0.5 or 500m, with at most three decimal places", quote(.0))]
    Amount(String),
    #[error("invalid duration {}: expected integers with units in descending order, such as 500ms, 30s or 1h30m", quote(.0))]
    Duration(String),
}

/// Parses a resource quantity: bytes for memory, thousandths for everything else. Zero is allowed.
///
/// # Errors
/// Returns [`ParseValueError`] if the text is invalid. Its message describes the expected syntax.
pub fn parse_amount(resource: &str, text: &str) -> Result<u64, ParseValueError> {
    let (amount, to_error): (_, fn(String) -> ParseValueError) = if resource == MEMORY {
        (parse_memory(text), ParseValueError::Memory)
    } else {
        (parse_milli(text), ParseValueError::Amount)
    };
    match amount {
        Some(Ok(amount)) if !text.starts_with('-') => Ok(amount),
        Some(_) | None => Err(to_error(text.to_owned())),
    }
}

/// Parses a duration such as `1h30m`.
///
/// # Errors
/// Returns [`ParseValueError::Duration`] on invalid syntax.
pub fn parse_duration(text: &str) -> Result<Millis, ParseValueError> {
    duration::parse(text).ok_or_else(|| ParseValueError::Duration(text.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_the_amounts_of_the_shared_vectors() {
        let vectors = include_str!("../../../../sdk/tests/vectors/quantities.toml");
        let resources: toml::Table = toml::from_str(vectors).unwrap();
        for (resource, case) in &resources {
            for (text, amount) in case["valid"].as_table().unwrap() {
                let amount = u64::try_from(amount.as_integer().unwrap()).unwrap();
                assert_eq!(parse_amount(resource, text), Ok(amount), "{text}");
            }
            for text in case["invalid"].as_array().unwrap() {
                assert!(parse_amount(resource, text.as_str().unwrap()).is_err(), "{text:?}");
            }
        }
    }

    #[test]
    fn durations_use_spec_syntax() {
        assert_eq!(parse_duration("1h30m"), Ok(Millis(5_400_000)));
        assert!(parse_duration("10").unwrap_err().to_string().contains("30s"));
    }
}
