//! Bounded integers, factors and exact decimals.
//!
//! Numbers in a job spec never pass through floating point. A `Decimal` keeps `1.5` as 15 / 10, and converts
//! it to a whole number of smaller units, such as 1500 thousandths. A remainder is an error and is never
//! rounded.

use std::ops::RangeInclusive;

use berth_types::job_spec::limits::RETRY_FACTOR_MILLI;
use serde_json::{Value, json};

use crate::diagnostic::wording::{quote, with_separators};
use crate::reader::Reader;
use crate::shape::{Shape, notation};
use crate::syntax::tree::{Node, ScalarKind};

/// An integer between `MIN` and `MAX`, inclusive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct IntIn<const MIN: u64, const MAX: u64>(pub(crate) u64);

/// A factor from 1 to 100, in thousandths.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Factor(pub(crate) u32);

impl<const MIN: u64, const MAX: u64> IntIn<MIN, MAX> {
    /// Converts to a smaller type. It succeeds for any type that can hold `MAX`.
    pub(crate) fn narrow<T: TryFrom<u64>>(&self) -> Option<T> {
        T::try_from(self.0).ok()
    }
}

impl<const MIN: u64, const MAX: u64> Shape for IntIn<MIN, MAX> {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        read_integer_in(node, reader, MIN..=MAX).map(IntIn)
    }

    fn schema() -> Value {
        json!({ "type": "integer", "minimum": MIN, "maximum": MAX })
    }
}

impl Shape for Factor {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let scalar = reader.scalar(node, "a number such as `2` or `1.5`")?;
        let text = notation::with_plain_float(scalar);
        if scalar.kind() == ScalarKind::Number
            && let Some((Ok(number), "")) = Decimal::split(&text)
            && !number.negative
            && let Ok(milli) = number.in_units(1000)
            && RETRY_FACTOR_MILLI.contains(milli)
            && let Ok(milli) = u32::try_from(milli)
        {
            return Some(Factor(milli));
        }

        let message = format!(
            "{} is {}, but must be a number between 1 and 100",
            quote(reader.field()),
            node.describe()
        );
        let help = "use a number such as `2` or `1.5`, with up to three decimal places";
        reader.reject(reader.invalid_value(node.span, message).help(help))
    }

    fn schema() -> Value {
        json!({ "type": "number", "minimum": 1, "maximum": 100 })
    }
}

/// Reads an integer within `range`.
pub(crate) fn read_integer_in(
    node: &Node,
    reader: &mut Reader<'_>,
    range: RangeInclusive<u64>,
) -> Option<u64> {
    let number = read_integer(node, reader, "an integer")?;
    if let Some(number) = number
        && range.contains(&number)
    {
        return Some(number);
    }

    let text = reader.source.slice(node.span).to_owned();
    let message = format!(
        "{} is {text}, but must be between {} and {}",
        quote(reader.field()),
        with_separators(*range.start()),
        with_separators(*range.end())
    );
    reader.reject(reader.invalid_value(node.span, message))
}

/// Reads a YAML 1.2 integer. Returns `Some(None)` if it is negative or overflows `u64`. Rejects notations
/// that other YAML parsers would interpret differently.
pub(crate) fn read_integer(node: &Node, reader: &mut Reader<'_>, expected: &str) -> Option<Option<u64>> {
    let Some(scalar) = node.scalar() else {
        return reader.reject(reader.type_error(node, expected));
    };

    let text = scalar.text.as_str();
    let digits = text.strip_prefix('-').unwrap_or(text);
    let all_digits = notation::is_digits(digits);
    let leading_zero = digits.len() > 1 && digits.starts_with('0');
    if scalar.plain && all_digits && !leading_zero {
        return Some(text.parse().ok());
    }

    // The value is rejected. Suggest what its author probably meant.
    let field = reader.field().to_owned();
    let diagnostic = reader.type_error(node, expected);
    let diagnostic = if all_digits && !scalar.plain {
        diagnostic.help(format!("remove the quotes: {field}: {text}"))
    } else if all_digits && leading_zero {
        let help = match (text.parse::<u64>(), u64::from_str_radix(text, 8)) {
            (Ok(decimal), Ok(octal)) if octal != decimal => {
                Some(format!("use {decimal}, or {octal} if you meant octal"))
            }
            (Ok(decimal), _) => Some(format!("use {decimal}")),
            (Err(_), _) => None,
        };
        diagnostic.why("a leading 0 means octal in YAML 1.1 but is ignored in YAML 1.2").maybe_help(help)
    } else if let Some(number) = evaluate(text) {
        diagnostic.help(format!("use {field}: {number}"))
    } else if matches!(text, "no" | "yes" | "on" | "off") {
        diagnostic.why(format!("some YAML parsers read an unquoted {text} as a boolean"))
    } else {
        diagnostic
    };
    reader.reject(diagnostic)
}

/// Evaluates a number written with separators, an exponent or a radix prefix.
///
/// A spec does not accept these notations. The result is only used to suggest `1000` for `1e3` or `1,000`.
fn evaluate(text: &str) -> Option<u64> {
    if let Some(hex) = text.strip_prefix("0x") {
        return u64::from_str_radix(hex, 16).ok();
    }
    if let Some(octal) = text.strip_prefix("0o") {
        return u64::from_str_radix(octal, 8).ok();
    }

    // `1.000` is a thousand in much of the world.
    if notation::ungrouped(&text.replace('.', ",")).is_some() && text.contains('.') {
        return None;
    }

    // An integer has no decimals, so the comma in `1,500` separates thousands.
    notation::ungrouped(text).or_else(|| notation::plain(text))?.parse().ok()
}

/// A decimal number, `mantissa / 10^scale`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Decimal {
    pub(crate) negative: bool,
    mantissa: u128,
    scale: u32,
}

/// Reason why a number cannot be converted to whole units.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Inexact {
    /// The result is not an integer.
    Fraction,
    /// The result overflows `u64`.
    TooLarge,
}

/// Maximum number of digits. This covers every valid quantity and keeps the arithmetic within 128 bits.
const DIGITS_MAX: usize = 18;

impl Decimal {
    /// Splits `text` into a leading number and the remainder. Returns `None` if it does not start with a
    /// number.
    pub(crate) fn split(text: &str) -> Option<(Result<Decimal, Inexact>, &str)> {
        let unsigned = text.strip_prefix(['-', '+']).unwrap_or(text);
        let end = unsigned.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(unsigned.len());
        let (number, unit) = unsigned.split_at(end);
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        if whole.is_empty() || fraction.contains('.') || number.ends_with('.') {
            return None;
        }

        Some((Decimal::from_digits(text.starts_with('-'), whole, fraction), unit))
    }

    fn from_digits(negative: bool, whole: &str, fraction: &str) -> Result<Decimal, Inexact> {
        let whole = whole.trim_start_matches('0');
        let fraction = fraction.trim_end_matches('0');
        if whole.len() > DIGITS_MAX {
            return Err(Inexact::TooLarge);
        }
        if whole.len() + fraction.len() > DIGITS_MAX {
            return Err(Inexact::Fraction);
        }

        let digits = whole.bytes().chain(fraction.bytes());
        let mantissa = digits.fold(0u128, |sum, digit| sum * 10 + u128::from(digit - b'0'));
        let scale = u32::try_from(fraction.len()).map_err(|_| Inexact::Fraction)?;
        Ok(Decimal { negative: negative && mantissa != 0, mantissa, scale })
    }

    /// Converts the absolute value to a smaller unit by multiplying it by `per_one`. Fails if the result is
    /// not an integer or does not fit in a `u64`.
    pub(crate) fn in_units(self, per_one: u64) -> Result<u64, Inexact> {
        let scaled = self.mantissa * u128::from(per_one);
        let divisor = 10u128.pow(self.scale);
        if !scaled.is_multiple_of(divisor) {
            return Err(Inexact::Fraction);
        }

        u64::try_from(scaled / divisor).map_err(|_| Inexact::TooLarge)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn units(text: &str, per_one: u64) -> Result<u64, Inexact> {
        let (number, _) = Decimal::split(text).unwrap();
        number?.in_units(per_one)
    }

    #[test]
    fn rejects_inexact_conversions() {
        assert_eq!(units("1.5", 1000), Ok(1500));
        assert_eq!(units("0.001", 1000), Ok(1));
        assert_eq!(units("0.1", 3), Err(Inexact::Fraction));
        assert_eq!(units("00012.50", 1000), Ok(12_500));
        assert_eq!(units("99999999999999999999", 1), Err(Inexact::TooLarge));
        assert_eq!(units("999999999999999999", 1 << 60), Err(Inexact::TooLarge));
        assert_eq!(units("0.0000000000000000001", 1), Err(Inexact::Fraction));
    }

    #[test]
    fn splits_number_from_unit() {
        assert_eq!(Decimal::split("512Mi").unwrap().1, "Mi");
        assert!(Decimal::split("-1").unwrap().0.unwrap().negative);
        for text in ["", "Mi", ".5", "1.", "1..2", "-", "NaN"] {
            assert_eq!(Decimal::split(text), None, "{text}");
        }
    }
}
