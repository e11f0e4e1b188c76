//! Chooses column types for CSV and JSON values. A type is chosen only if it holds every value exactly, so `007`
//! and `+49` stay text.

use std::collections::HashMap;

use serde_json::value::RawValue;

use super::json::extended;
use crate::table::column::Kind;
use crate::table::value::time::Moment;

/// The most digits before and after the point that the widest decimal type of MySQL holds.
const MAX_INTEGER_DIGITS: usize = 35;
const MAX_FRACTION_DIGITS: usize = 30;
/// The largest precision of a decimal in Parquet and in most databases.
const PRECISION: u16 = 38;
/// The fractional digits of a second that every supported database keeps.
const TIME_DIGITS: u8 = 6;
const DATE_LENGTH: usize = "2026-01-31".len();
/// Number of different numbers that are remembered for all fields together.
const MAX_SPELLINGS: usize = 200_000;
const TEXT: Kind = Kind::Text(None);

/// The narrowest type that holds the values of one field so far.
#[derive(Debug, Default, Clone)]
pub(super) struct Inference {
    kind: Option<Kind>,
    /// A value was a JSON string, or came from a CSV file.
    has_strings: bool,
    /// A value was a JSON number, Boolean, array or object.
    has_others: bool,
    /// The most digits that a number has before and after the point.
    integer_digits: usize,
    fraction_digits: usize,
    /// The length with which each number was first written, by its shortest form.
    spellings: HashMap<Box<str>, usize>,
    /// Maximum number of `spellings`.
    capacity: usize,
}

impl Inference {
    /// Starts the inference for one of this many fields.
    pub(super) fn new(fields: usize) -> Inference {
        Inference { capacity: MAX_SPELLINGS / fields.max(1), ..Inference::default() }
    }

    pub(super) fn add_csv(&mut self, text: &str) {
        self.has_strings = true;
        // Without a sign after the `e`, it is more likely a code, such as `12e4`.
        let has_exponent = ["e-", "e+", "E-", "E+"].iter().any(|mark| text.contains(mark));
        let expanded = expand(text).filter(|_| has_exponent);
        let text = expanded.as_deref().unwrap_or(text);
        let kind = literal(text).filter(|kind| !kind.is_number() || self.stays_distinct(text));
        self.widen(kind.or_else(|| time(text)).unwrap_or(TEXT), text);
    }

    /// Returns `false` if another text stood for the same number, as the codes `250.1` and `250.10` do.
    fn stays_distinct(&mut self, text: &str) -> bool {
        let shortest =
            if text.contains('.') { text.trim_end_matches('0').trim_end_matches('.') } else { text };
        if let Some(length) = self.spellings.get(shortest) {
            // Many programs write zero without the digits that they give to other amounts.
            return *length == text.len() || shortest == "0";
        }
        if self.spellings.len() < self.capacity {
            self.spellings.insert(shortest.into(), text.len());
        }
        true
    }

    pub(super) fn add_json(&mut self, value: &RawValue) {
        let text = &*extended::plain(value.get());
        if let Some(content) = text.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')) {
            self.has_strings = true;
            self.widen(time(content).unwrap_or(TEXT), content);
        } else if text != "null" {
            self.has_others = true;
            let expanded = expand(text);
            let text = expanded.as_deref().unwrap_or(text);
            self.widen(literal(text).unwrap_or(Kind::Json), text);
        }
    }

    fn widen(&mut self, kind: Kind, text: &str) {
        if kind.is_number() {
            let digits = text.trim_start_matches('-');
            let (integer, fraction) = digits.split_once('.').unwrap_or((digits, ""));
            self.integer_digits = self.integer_digits.max(integer.len());
            self.fraction_digits = self.fraction_digits.max(fraction.len());
        }
        self.kind = Some(match self.kind {
            None => kind,
            Some(known) if known == kind => kind,
            Some(known) if known.is_number() && kind.is_number() => Kind::Decimal(None),
            Some(_) if self.has_others => Kind::Json,
            Some(_) => TEXT,
        });
    }

    /// Returns the type. A field without values is text, and only JSON tells `"1"` from `1`.
    pub(super) fn kind(self) -> Kind {
        match self.kind {
            _ if self.has_strings && self.has_others => Kind::Json,
            Some(Kind::Decimal(_)) if self.integer_digits + self.fraction_digits <= PRECISION.into() => {
                Kind::Decimal(u16::try_from(self.fraction_digits).ok().map(|scale| (PRECISION, scale)))
            }
            kind => kind.unwrap_or(TEXT),
        }
    }
}

/// Writes a number without its exponent, if it has one and a double holds all its digits.
fn expand(text: &str) -> Option<String> {
    let (mantissa, _) = text.split_once(['e', 'E']).filter(|(mantissa, _)| literal(mantissa).is_some())?;
    let plain = text.parse::<f64>().ok()?.to_string();
    let significant = |number: &str| number.replace(['-', '.'], "").trim_matches('0').to_owned();
    (significant(mantissa) == significant(&plain)).then_some(plain)
}

/// Returns the type of a Boolean, or of a number without an exponent, in JSON's syntax.
fn literal(text: &str) -> Option<Kind> {
    if matches!(text, "true" | "false" | "True" | "False" | "TRUE" | "FALSE") {
        return Some(Kind::Bool);
    }
    let digits = text.strip_prefix('-').unwrap_or(text);
    let (integer, fraction) = digits.split_once('.').unwrap_or((digits, "0"));
    let fits =
        |part: &str, max| (1..=max).contains(&part.len()) && part.bytes().all(|byte| byte.is_ascii_digit());
    let has_leading_zero = integer.len() > 1 && integer.starts_with('0');
    let is_negative_zero = digits.len() < text.len() && digits.trim_matches(['0', '.']).is_empty();
    let is_number = fits(integer, MAX_INTEGER_DIGITS) && fits(fraction, MAX_FRACTION_DIGITS);
    (is_number && !has_leading_zero && !is_negative_zero)
        .then(|| if text.parse::<i64>().is_ok() { Kind::Int(8) } else { Kind::Decimal(None) })
}

/// Returns the type of a date or timestamp in ISO 8601 form.
fn time(text: &str) -> Option<Kind> {
    let moment = Moment::parse(text).filter(|_| text.trim_ascii() == text && !text.starts_with("0000"))?;
    if text.len() == DATE_LENGTH {
        return Some(Kind::Date);
    }
    let kind = if moment.has_offset() { Kind::TimestampTz(TIME_DIGITS) } else { Kind::DateTime(TIME_DIGITS) };
    (moment.utc() % 10_i128.pow((9 - TIME_DIGITS).into()) == 0).then_some(kind)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chooses_the_narrowest_type_that_changes_no_value() {
        for (values, expected) in [
            (&["1", "-9223372036854775808"][..], Kind::Int(8)),
            (&["1", "9223372036854775808", "0.50"], Kind::Decimal(Some((38, 2)))),
            (&["true", "False"], Kind::Bool),
            (&["0.5", "1e-07"], Kind::Decimal(Some((38, 7)))),
            (&["1", "12e4"], TEXT),
            (&["2026-01-31"], Kind::Date),
            (&["2026-01-31T02:00:00Z", "2026-01-31 02:00:00.5+01"], Kind::TimestampTz(6)),
            (&["2026-01-31 02:00:00", "2026-01-31 02:00:00Z"], TEXT),
            (&["1", "true"], TEXT),
            (&["250.1", "250.10", "3"], TEXT),
            (&["1.50", "2.5", "0", "0.00"], Kind::Decimal(Some((38, 2)))),
            (&[], TEXT),
        ] {
            let mut inference = Inference::new(1);
            values.iter().for_each(|value| inference.add_csv(value));
            assert_eq!(inference.kind(), expected, "{values:?}");
        }
        for text in
            ["007", "+49", "12e4", "-0", "1.", " 1", "", "NaN", "2026-02-30", "2026-01-31 02:00:00.1234567"]
        {
            assert_eq!(literal(text).or_else(|| time(text)), None, "{text}");
        }
    }

    #[test]
    fn keeps_json_types_apart() {
        for (values, expected) in [
            (r#"[1, null, 2.5, 1e-05]"#, Kind::Decimal(Some((38, 5)))),
            (r#"[1e-400]"#, Kind::Json),
            (r#"["1", "2026-01-31"]"#, TEXT),
            (r#"[1, "1"]"#, Kind::Json),
            (r#"[[1], 1]"#, Kind::Json),
        ] {
            let mut inference = Inference::new(1);
            serde_json::from_str::<Vec<&RawValue>>(values)
                .unwrap()
                .iter()
                .for_each(|value| inference.add_json(value));
            assert_eq!(inference.kind(), expected, "{values}");
        }
    }
}
