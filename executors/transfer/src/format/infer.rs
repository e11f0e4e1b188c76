//! Chooses column types for CSV and JSON values. A type is chosen only if it holds every value exactly, so `007`
//! stays text.
//!
//! When a load has to create columns, it feeds every value of a field to an `Inference`, which widens its
//! type as necessary, and then asks for `kind`. Identifiers that look like numbers (*codes*) are the hard
//! case, because storing them as numbers would lose their spelling. For a CSV column:
//!
//! ```text
//! values           type
//! 1, 2             64-bit integer
//! 1, 2.50          decimal(38, 2)
//! 1, NA            text: NA is a "marker", a word that may stand for a missing number
//! 250.1, 250.10    text: two spellings of one number may be different codes
//! +4930, +4940     text: they may be telephone numbers
//! ```
//!
//! In the last three cases, an `Obstacle` tells the user why the column is not numeric.

use std::collections::HashMap;
use std::ops::RangeInclusive;

use serde_json::value::RawValue;

use super::json::extended;
use crate::table::column::Kind;
use crate::table::value::number::Decimal;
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
/// No double has a larger exponent. This bounds the length of a number that is written out.
const MAX_EXPONENT: u16 = 324;
/// A field with more different words than this, or a longer one, is ordinary text even if it has numbers too.
const MAX_MARKERS: usize = 8;
const MAX_MARKER_BYTES: usize = 16;
/// The digits after the point in a telephone number such as `+1.4155550100` (RFC 5733, section 2.5).
const SUBSCRIBER_DIGITS: RangeInclusive<usize> = 7..=14;

/// Why a field that otherwise consists of numbers is text.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum Obstacle {
    #[error("it contains `{0}`; if that stands for a missing number, set `csv.null`")]
    MissingMarker(String),
    #[error("it contains `{0}`, which is not a supported notation for numbers")]
    UnknownNotation(String),
    #[error("it has several spellings of {0}, which may be different codes; to store numbers, set `types`")]
    Spellings(String),
    #[error("its values start with `+`, as telephone numbers do; to store numbers, set `types`")]
    PlusSigns,
    #[error("it has values of the form `1E2`, which may be codes; to store numbers, set `types`")]
    BareExponent,
}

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
    /// A number has more digits than a double holds.
    exceeds_double: bool,
    /// A number was of the form `+49` or `+1.4155550100`.
    has_phone_numbers: bool,
    /// A number other than zero did not look like a telephone number.
    has_quantities: bool,
    /// A number in a CSV file was of the form `1E2`.
    has_bare_exponent: bool,
    /// The different words that may stand in for a number, such as `NA`, `inf` and `#DIV/0!`. They make the
    /// result text, but do not widen the `kind` field, so that `obstacle` can tell that all other values are
    /// numbers.
    markers: Vec<String>,
    /// The first number that was written in two ways.
    respelled: Option<String>,
    /// Maps each number's shortest form to how many digits followed the point when it was first seen. For
    /// `250.10`, the entry is `250.1` and 2.
    spellings: HashMap<Box<str>, usize>,
    /// Maximum number of `spellings`.
    capacity: usize,
}

impl Inference {
    /// Starts the inference for one of this many fields.
    pub(super) fn new(fields: usize) -> Inference {
        Inference { capacity: MAX_SPELLINGS / fields.max(1), ..Inference::default() }
    }

    pub(super) fn add_csv(&mut self, text: &str, is_quoted: bool) {
        self.has_strings = true;
        if self.kind == Some(TEXT) || self.markers.iter().any(|marker| marker == text) {
            return;
        }

        let Some(number) = Notation::parse(text).filter(|number| !number.resembles_code()) else {
            match boolean(text).or_else(|| time(text)) {
                Some(kind) => self.widen(kind),
                None => self.add_text(text),
            }
            return;
        };
        self.has_bare_exponent |= number.has_bare_exponent();

        // Programs write the same quantity as either `10` or `10.0`, so an unquoted integer is not checked
        // for other spellings. Quotes suggest that the exact text matters.
        if number.exponent.is_none() && (is_quoted || number.fraction.is_some()) {
            self.compare_spelling(&number);
        }
        let kind = self.measure(&number);
        self.widen(kind.unwrap_or(TEXT));
    }

    /// Adds a value that only text can hold.
    fn add_text(&mut self, text: &str) {
        let is_marker = text.len() <= MAX_MARKER_BYTES && Decimal::parse(text).is_none();
        if is_marker && self.markers.len() < MAX_MARKERS {
            self.markers.push(text.to_owned());
        } else {
            self.widen(TEXT);
        }
    }

    /// Notes if another text stood for the same number, as the codes `250.1` and `250.10` do.
    fn compare_spelling(&mut self, number: &Notation<'_>) {
        let shortest = number.value.to_string();
        let digits = number.fraction.map_or(0, str::len);

        if let Some(known) = self.spellings.get(shortest.as_str()) {
            // Many programs write zero without the digits that they give to other amounts.
            if *known != digits && shortest != "0" {
                self.respelled.get_or_insert(shortest);
            }
        } else if self.spellings.len() < self.capacity {
            self.spellings.insert(shortest.into(), digits);
        }
    }

    pub(super) fn add_json(&mut self, value: &RawValue) {
        let text = &*extended::plain(value.get());
        if let Some(content) = text.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')) {
            self.has_strings = true;
            self.widen(time(content).unwrap_or(TEXT));
        } else if text != "null" {
            self.has_others = true;
            let kind = boolean(text).or_else(|| self.measure(&Notation::parse(text)?));
            self.widen(kind.unwrap_or(Kind::Json));
        }
    }

    /// Records the digits of a number, and returns the narrowest type that holds it, if there is one.
    fn measure(&mut self, number: &Notation<'_>) -> Option<Kind> {
        let expanded = number.exponent.map(|_| number.value.to_string());
        let plain = expanded.as_deref().unwrap_or(number.text);
        let (integer, fraction) = split(plain.trim_start_matches(['-', '+']), &['.']);
        let fraction_digits = fraction.map_or(0, str::len);

        self.integer_digits = self.integer_digits.max(integer.len());
        self.fraction_digits = self.fraction_digits.max(fraction_digits);
        if number.resembles_phone_number() {
            self.has_phone_numbers = true;
        } else if plain != "0" {
            self.has_quantities = true;
        }
        if !self.exceeds_double && integer.len() + fraction_digits > f64::DIGITS as usize {
            self.exceeds_double = !number.value.is_kept_by(number.text.parse::<f64>().ok()?);
        }

        Some(if plain.parse::<i64>().is_ok() { Kind::Int(8) } else { Kind::Decimal(None) })
    }

    /// Changes the field's type to one that holds both the earlier values and a value of type `kind`.
    fn widen(&mut self, kind: Kind) {
        self.kind = Some(match self.kind {
            None => kind,
            Some(known) if known == kind => kind,
            Some(known) if known.is_number() && kind.is_number() => Kind::Decimal(None),
            Some(_) if self.has_others => Kind::Json,
            Some(_) => TEXT,
        });
    }

    /// Returns why a field that looks numeric is text.
    pub(super) fn obstacle(&self) -> Option<Obstacle> {
        if !self.kind?.is_number() {
            return None;
        }

        if let Some(marker) = self.markers.first() {
            let marker = marker.replace(char::is_control, " ");
            let is_numeric =
                marker.chars().find(char::is_ascii_alphanumeric).is_some_and(|c| c.is_ascii_digit());
            if is_numeric {
                return Some(Obstacle::UnknownNotation(marker));
            }
            return Some(Obstacle::MissingMarker(marker));
        }
        if self.has_phone_numbers && !self.has_quantities {
            return Some(Obstacle::PlusSigns);
        }
        // `1E2` may be a code. Programs that write numbers this way write others with a decimal point, so it
        // is taken for a number only if some value of the field has a fraction.
        if self.has_bare_exponent && self.fraction_digits == 0 {
            return Some(Obstacle::BareExponent);
        }
        self.respelled.clone().map(Obstacle::Spellings)
    }

    /// Returns `true` if values that may be telephone numbers become numbers, which have no `+`.
    pub(super) fn drops_plus_signs(&self) -> bool {
        self.has_phone_numbers && self.kind().is_number()
    }

    /// Returns the type for all values so far. A field without values is text. One that mixes strings with
    /// other JSON values stays JSON, which keeps `"1"` distinct from `1`.
    pub(super) fn kind(&self) -> Kind {
        if self.has_strings && self.has_others {
            return Kind::Json;
        }
        if !self.markers.is_empty() || self.obstacle().is_some() {
            return TEXT;
        }

        match self.kind {
            Some(Kind::Decimal(_)) => self.decimal_kind(),
            kind => kind.unwrap_or(TEXT),
        }
    }

    /// Returns the type for numbers that are not all 64-bit integers.
    fn decimal_kind(&self) -> Kind {
        // The numbers are too wide for a decimal column. Use a double if it holds all of them, and otherwise
        // keep them as they were written.
        if self.integer_digits > MAX_INTEGER_DIGITS || self.fraction_digits > MAX_FRACTION_DIGITS {
            let verbatim = if self.has_others { Kind::Json } else { TEXT };
            return if self.exceeds_double { verbatim } else { Kind::Float(8) };
        }
        if self.integer_digits + self.fraction_digits > usize::from(PRECISION) {
            return Kind::Decimal(None);
        }

        Kind::Decimal(u16::try_from(self.fraction_digits).ok().map(|scale| (PRECISION, scale)))
    }
}

/// A number, and the parts that it was written with.
struct Notation<'a> {
    value: Decimal,
    /// The whole number, without the spaces around it.
    text: &'a str,
    integer: &'a str,
    fraction: Option<&'a str>,
    exponent: Option<&'a str>,
}

impl Notation<'_> {
    fn parse(text: &str) -> Option<Notation<'_>> {
        let text = text.trim_ascii();
        let (mantissa, exponent) = split(text.trim_start_matches(['-', '+']), &['e', 'E']);
        let (integer, fraction) = split(mantissa, &['.']);

        let power = exponent.unwrap_or("0").parse::<i16>().ok()?;
        if power.unsigned_abs() > MAX_EXPONENT || text.len() > usize::from(MAX_EXPONENT) {
            return None;
        }

        Some(Notation { value: Decimal::parse_quantity(text)?, text, integer, fraction, exponent })
    }

    /// Returns `true` for `-007` and `12e4`, which is not how programs write numbers.
    fn resembles_code(&self) -> bool {
        self.integer.len() > 1 && (self.integer.starts_with('0') || self.has_bare_exponent())
    }

    /// Returns `true` if there is an exponent without a sign, and no point.
    fn has_bare_exponent(&self) -> bool {
        self.fraction.is_none() && self.exponent.is_some_and(|exponent| !exponent.starts_with(['-', '+']))
    }

    fn resembles_phone_number(&self) -> bool {
        self.text.starts_with('+')
            && self.exponent.is_none()
            && self.fraction.is_none_or(|digits| SUBSCRIBER_DIGITS.contains(&digits.len()))
    }
}

/// Splits a text at the first of the `separators`, if it has one.
fn split<'t>(text: &'t str, separators: &[char]) -> (&'t str, Option<&'t str>) {
    match text.split_once(separators) {
        Some((before, after)) => (before, Some(after)),
        None => (text, None),
    }
}

pub(super) fn boolean(text: &str) -> Option<Kind> {
    matches!(text, "true" | "false" | "True" | "False" | "TRUE" | "FALSE").then_some(Kind::Bool)
}

/// Returns the type of a date or timestamp in ISO 8601 form.
pub(super) fn time(text: &str) -> Option<Kind> {
    if text.trim_ascii() != text || text.starts_with("0000") {
        return None;
    }

    let moment = Moment::parse(text)?;
    if text.len() == DATE_LENGTH {
        return Some(Kind::Date);
    }

    // A database would round a finer fraction of a second.
    let resolution_ns = 10_i128.pow((9 - TIME_DIGITS).into());
    if moment.utc() % resolution_ns != 0 {
        return None;
    }
    Some(if moment.has_offset() { Kind::TimestampTz(TIME_DIGITS) } else { Kind::DateTime(TIME_DIGITS) })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn infer(cells: &[&str]) -> Inference {
        let mut inference = Inference::new(1);
        cells.iter().for_each(|cell| inference.add_csv(cell.trim_matches('"'), cell.starts_with('"')));
        inference
    }

    #[test]
    fn chooses_the_narrowest_type_that_changes_no_value() {
        for (values, expected) in [
            (&["1", "-9223372036854775808"][..], Kind::Int(8)),
            (&["1", "9223372036854775808", "0.50"], Kind::Decimal(Some((38, 2)))),
            (&["true", "False"], Kind::Bool),
            (&["0.5", "1e-07"], Kind::Decimal(Some((38, 7)))),
            (&["1", "12e4"], TEXT),
            (&["0.5", "1e16"], Kind::Decimal(Some((38, 1)))),
            (&["+1.5", "+2.5"], Kind::Decimal(Some((38, 1)))),
            (&["+1", "0", "-1"], Kind::Int(8)),
            (&["0"], Kind::Int(8)),
            (&["2026-01-31"], Kind::Date),
            (&["2026-01-31T02:00:00Z", "2026-01-31 02:00:00.5+01"], Kind::TimestampTz(6)),
            (&["2026-01-31 02:00:00", "2026-01-31 02:00:00Z"], TEXT),
            (&["1", "true"], TEXT),
            (&["250.1", "250.10", "3"], TEXT),
            (&["1.50", "2.5", "0", "0.00"], Kind::Decimal(Some((38, 2)))),
            (&["0.5", "2.2e-308"], Kind::Float(8)),
            (&["9007199254740993", "2.2e-308"], TEXT),
            (&[], TEXT),
        ] {
            assert_eq!(infer(values).kind(), expected, "{values:?}");
        }
        for text in ["+49", "", "NaN", "2026-02-30", "2026-01-31 02:00:00.1234567"] {
            assert_eq!(infer(&[text]).kind(), TEXT, "{text}");
        }
    }

    #[test]
    fn tells_the_notations_of_numbers_from_codes() {
        let numpy = "1.000000000000000056e-01";
        for text in
            [".5", "-.5", "5.", "+5", "+1.5", "10.0", "-0.0", " 1", "1.0E10", "1e+05", ".5E+01", numpy]
        {
            assert!(infer(&["9", "10", text]).kind().is_number(), "{text}");
        }
        for text in ["007", "-007", "00.5", "+14155550100", "1e999", "1,5", "--1", "0x1f", "1.2.3"] {
            assert_eq!(infer(&["9", "10", text]).kind(), TEXT, "{text}");
        }
    }

    #[test]
    fn explains_why_numbers_are_text() {
        for (values, expected) in [
            (["NA", "1"], Some(Obstacle::MissingMarker("NA".to_owned()))),
            (["\"3\"", "\"3.0\""], Some(Obstacle::Spellings("3".to_owned()))),
            (["1", "inf"], Some(Obstacle::MissingMarker("inf".to_owned()))),
            (["1", "#DIV/0!"], Some(Obstacle::MissingMarker("#DIV/0!".to_owned()))),
            (["1", " "], Some(Obstacle::MissingMarker(" ".to_owned()))),
            (["1", "1,000"], Some(Obstacle::UnknownNotation("1,000".to_owned()))),
            (["1", "1.0D+03"], Some(Obstacle::UnknownNotation("1.0D+03".to_owned()))),
            (["2E1", "20"], Some(Obstacle::BareExponent)),
            (["+44", "0"], Some(Obstacle::PlusSigns)),
            (["+1.4155550100", "+44.2079460000"], Some(Obstacle::PlusSigns)),
            (["NA", "EU"], None),
            (["NA", "true"], None),
            (["1", "007"], None),
            (["1984", "The Name of the Rose"], None),
        ] {
            let inference = infer(&values);
            assert_eq!((inference.kind(), inference.obstacle()), (TEXT, expected), "{values:?}");
        }
    }

    #[test]
    fn notices_lost_plus_signs() {
        assert!(infer(&["+4479296", "555123"]).drops_plus_signs());
        assert!(!infer(&["+4479296", "+555123"]).drops_plus_signs());
        assert!(!infer(&["+1.5", "2"]).drops_plus_signs());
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
