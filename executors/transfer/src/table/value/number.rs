//! Exact decimal numbers of any length.
//!
//! Row transfers use them to decide whether a value fits a numeric column, and to round it if the user allows
//! that. Parsing it as `f64` would already lose the digits in question. A number is kept as its significant
//! digits and an exponent: `12.50` is `125` and -1, and `1200` is `12` and 2.

use std::fmt;

use berth_transfer_spec::cast::Excess;
use serde_json::value::RawValue;

/// The largest exponent that is accepted. It covers PostgreSQL's `numeric`, and bounds the formatted length.
const MAX_EXPONENT: i64 = 200_000;
/// No binary64 number has more significant digits.
const MAX_FLOAT_DIGITS: usize = 767;

/// The number `digits` × 10^`exponent`. Equal numbers have equal fields.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Decimal {
    is_negative: bool,
    /// ASCII digits without leading or trailing zeros. Empty for 0.
    digits: String,
    exponent: i64,
}

impl Decimal {
    /// Parses forms such as `-1.50`, `.5` and `1e-3`.
    pub(crate) fn parse(text: &str) -> Option<Decimal> {
        let text = text.trim_ascii();
        let (mantissa, exponent) = match text.split_once(['e', 'E']) {
            Some((mantissa, exponent)) => (mantissa, i64::from(exponent.parse::<i32>().ok()?)),
            None => (text, 0),
        };

        let unsigned = mantissa.strip_prefix(['-', '+']).unwrap_or(mantissa);
        let (whole, fraction) = unsigned.split_once('.').unwrap_or((unsigned, ""));
        let digits = [whole, fraction].concat();
        if digits.is_empty()
            || !digits.bytes().all(|byte| byte.is_ascii_digit())
            || exponent.abs() > MAX_EXPONENT
        {
            return None;
        }

        Some(Decimal::new(mantissa.starts_with('-'), digits, exponent - length(fraction)))
    }

    /// Like [`Decimal::parse`], but returns `None` for a code such as `007`.
    pub(crate) fn parse_quantity(text: &str) -> Option<Decimal> {
        if is_code(text) { None } else { Decimal::parse(text) }
    }

    /// Parses a number in JSON's syntax, which excludes text such as `007` and `+1`.
    pub(crate) fn parse_json(text: &str) -> Option<Decimal> {
        let number = Decimal::parse(text)?;
        let is_json = serde_json::from_str::<&RawValue>(text).is_ok_and(|raw| raw.get() == text);
        is_json.then_some(number)
    }

    fn new(is_negative: bool, mut digits: String, exponent: i64) -> Decimal {
        let significant = digits.trim_end_matches('0').len();
        let exponent = exponent + length(&digits[significant..]);
        digits.truncate(significant);

        let leading_zeros = digits.len() - digits.trim_start_matches('0').len();
        digits.drain(..leading_zeros);

        if digits.is_empty() {
            return Decimal { is_negative: false, digits, exponent: 0 };
        }
        Decimal { is_negative, digits, exponent }
    }

    /// Returns `true` if the number has at most `scale` digits after the point.
    pub(super) fn fits_scale(&self, scale: i64) -> bool {
        self.digits.is_empty() || -self.exponent <= scale
    }

    /// Returns `true` if the magnitude is below 10^`power`.
    pub(super) fn is_below(&self, power: i64) -> bool {
        self.digits.is_empty() || length(&self.digits) + self.exponent <= power
    }

    /// Reduces the number to `scale` digits after the point.
    pub(crate) fn reduce(self, scale: i64, excess: Excess) -> Decimal {
        if self.fits_scale(scale) {
            return self;
        }

        // Count the digits before the cut: 12.345 at scale 2 keeps 5 - 3 + 2 = 4. A negative count means that
        // the number is below a tenth of the last place, as 0.0004 is, and becomes 0 even when rounded.
        let Ok(kept) = usize::try_from(length(&self.digits) + self.exponent + scale) else {
            return Decimal::new(false, String::new(), 0);
        };
        let (kept, dropped) = self.digits.split_at(kept);

        // The dropped digits are a fraction, so comparing them as text tells whether they are below one half.
        if excess == Excess::Truncate || dropped < "5" {
            return Decimal::new(self.is_negative, kept.to_owned(), -scale);
        }

        // The carry turns trailing nines into zeros, and increments the digit before them.
        let mut digits = kept.trim_end_matches('9').to_owned();
        let zeros = length(&kept[digits.len()..]);
        let last = digits.pop().and_then(|digit| char::from_digit(digit.to_digit(10)? + 1, 10));
        digits.push(last.unwrap_or('1'));
        Decimal::new(self.is_negative, digits, zeros - scale)
    }

    /// Returns the number if it is an integer in range.
    pub(crate) fn to_integer(&self) -> Option<i128> {
        if self.digits.is_empty() {
            return Some(0);
        }

        let factor = 10_i128.checked_pow(u32::try_from(self.exponent).ok()?)?;
        let magnitude = self.digits.parse::<i128>().ok()?.checked_mul(factor)?;
        Some(if self.is_negative { -magnitude } else { magnitude })
    }

    /// Returns the number in whole units of 10^-`scale`, if that is in range. Further digits are cut off.
    pub(crate) fn to_fixed_point(&self, scale: i64) -> Option<i128> {
        Decimal { exponent: self.exponent + scale, ..self.clone() }.reduce(0, Excess::Truncate).to_integer()
    }

    /// Formats the number with an exponent, so that the text is about as long as the one it was parsed from.
    pub(super) fn to_scientific(&self) -> String {
        let sign = if self.is_negative { "-" } else { "" };
        format!("{sign}0{}e{}", self.digits, self.exponent)
    }

    /// Returns `true` if `float` gives this number back, in its shortest form or with this many digits.
    ///
    /// For example, the `f64` nearest to 0.1 keeps both `0.1` and `0.10000000000000001`, because it prints as
    /// the latter with 17 significant digits.
    pub(crate) fn is_kept_by(&self, float: impl fmt::LowerExp) -> bool {
        let precision = self.digits.len().saturating_sub(1).min(MAX_FLOAT_DIGITS);
        let is_same = |text: String| Decimal::parse(&text).as_ref() == Some(self);
        is_same(format!("{float:e}")) || is_same(format!("{float:.precision$e}"))
    }
}

impl fmt::Display for Decimal {
    /// Formats the number without an exponent or unnecessary zeros.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sign = if self.is_negative { "-" } else { "" };
        let digits = &self.digits;
        let zeros = |count: i64| "0".repeat(usize::try_from(count).unwrap_or_default());

        if digits.is_empty() {
            return f.write_str("0");
        }
        if self.exponent >= 0 {
            return write!(f, "{sign}{digits}{}", zeros(self.exponent));
        }

        let whole = length(digits) + self.exponent;
        match usize::try_from(whole) {
            Ok(whole @ 1..) => write!(f, "{sign}{}.{}", &digits[..whole], &digits[whole..]),
            _ => write!(f, "{sign}0.{}{digits}", zeros(-whole)),
        }
    }
}

/// Returns `true` for a text that only looks like a number: a code such as `007`, or a phone number (ITU-T E.164).
pub(super) fn is_code(text: &str) -> bool {
    match text.trim_ascii().as_bytes() {
        [b'0', b'0'..=b'9', ..] => true,
        [b'+', digits @ ..] => (8..=15).contains(&digits.len()) && digits.iter().all(u8::is_ascii_digit),
        _ => false,
    }
}

/// Returns all digits of the nearest floating-point number of this width, if it is so large that its shortest
/// notation may be another integer.
///
/// For example, the `f32` that prints as `1.2345679e9` is exactly 1234567936, and not 1234567900.
pub(super) fn whole_float(text: &str, bytes: u8) -> Option<String> {
    let (float, bits) = match bytes {
        4 => (f64::from(text.parse::<f32>().ok()?), f32::MANTISSA_DIGITS),
        _ => (text.parse::<f64>().ok()?, f64::MANTISSA_DIGITS),
    };

    // Every integer below this limit has an exact representation.
    let exact_limit = f64::from(bits).exp2();
    if !float.is_finite() || float.abs() < exact_limit {
        return None;
    }
    Some(format!("{float:.0}"))
}

fn length(digits: &str) -> i64 {
    i64::try_from(digits.len()).expect("no string is that long")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn normalizes_equal_numbers() {
        for (text, plain) in [("-0.0", "0"), ("+01.50", "1.5"), ("12e3", "12000"), ("-.5E-2", "-0.005")] {
            assert_eq!(Decimal::parse(text).unwrap().to_string(), plain);
        }
        for text in ["", ".", "1,5", "--1", "NaN", "1e", "1e999999"] {
            assert_eq!(Decimal::parse(text), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn reduces_like_integer_arithmetic(number in -99_999_i128..99_999, dropped in 1_u32..7) {
            let reduce = |excess| {
                Decimal::parse(&format!("{number}e-{dropped}")).unwrap().reduce(0, excess).to_integer()
            };
            let unit = 10_i128.pow(dropped);
            prop_assert_eq!(reduce(Excess::Truncate), Some(number / unit));
            prop_assert_eq!(reduce(Excess::Round), Some((number + number.signum() * unit / 2) / unit));
        }
    }

    #[test]
    fn parses_only_numbers_of_json() {
        for (text, integer) in
            [("10.00", Some(10)), ("-1e2", Some(-100)), ("0.0", Some(0)), ("0.5", None), ("1e99", None)]
        {
            assert_eq!(Decimal::parse_json(text).unwrap().to_integer(), integer, "{text}");
        }
        for text in ["007", "+1", "1.", ".5", "", "NaN", "1e", " 1"] {
            assert_eq!(Decimal::parse_json(text), None, "{text}");
        }
        assert!(Decimal::parse("19.990").unwrap().is_kept_by(19.99_f32));
        assert!(!Decimal::parse("9007199254740993").unwrap().is_kept_by(9_007_199_254_740_992_f64));
    }
}
