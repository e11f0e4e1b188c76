//! Checks each value against its destination column, for every source and database.
//!
//! Databases round numbers and times, guess the order of day and month, and pad or trim strings without an
//! error. A value therefore leaves here in a form that the database stores as it is, or not at all.
//!
//! A load has one `Converter` per column. A conversion that would lose information fails, unless the user has
//! allowed it with a rule in the column's `cast` option. For a `numeric(8,2)` column, `1.50` passes, but
//! `1.505` is an error. With `cast: {price: round}`, it becomes `1.51` and is marked as altered. Every such
//! step goes through `permit`.
//!
//! As a safeguard against mistakes here, `check` compares a result that no rule has altered with the original
//! value, as the independent `meaning` module reads it.

use std::ops::RangeInclusive;

use berth_transfer_spec::cast::{Cast, Excess};
use jiff::tz::TimeZone;

use super::array::{self, Item};
use super::number::{self, Decimal};
use super::time::{self, Moment};
use super::{is_same, json, meaning, parse_bool, parse_uuid};
use crate::error::Error;
use crate::format::edm;
use crate::format::json::{read_scalar, to_json};
use crate::table::column::{Column, Kind, Restriction};
use crate::table::rows;

/// Maximum number of characters of a value that a message quotes.
const MAX_QUOTED_CHARS: usize = 60;
/// Number of digits after the point that a `money` column is assumed to keep.
const MONEY_SCALE: i64 = 2;

/// Why a value cannot be stored.
#[derive(Debug, Clone, Copy)]
struct Loss {
    /// Completes the phrase "the value ...".
    reason: &'static str,
    /// The rule of `cast` that would permit the conversion.
    rule: Option<&'static str>,
}

const OUT_OF_RANGE: Loss = Loss::invalid("is out of range");
const NOT_A_NUMBER: Loss = Loss::invalid("is not a number");
const LOSES_DIGITS: Loss = Loss::permitted_by("round", "would lose digits");
const NOT_ISO: Loss = Loss::permitted_by("format=FORMAT", "is not a valid date or time in ISO 8601 form");
const NOT_IN_FORMAT: Loss = Loss::invalid("does not match the `format` of its cast");

impl Loss {
    const fn invalid(reason: &'static str) -> Loss {
        Loss { reason, rule: None }
    }

    const fn permitted_by(rule: &'static str, reason: &'static str) -> Loss {
        Loss { reason, rule: Some(rule) }
    }
}

/// A value for the destination. `None` is NULL.
type Converted = Result<Option<String>, Loss>;

/// Converts the values of one source column for one destination column.
#[derive(Debug)]
pub(crate) struct Converter {
    from: Column,
    to: Column,
    cast: Cast,
    zone: Option<TimeZone>,
    /// Both columns have the same type and there is no cast, so every value fits.
    is_identity: bool,
    /// A rule of the cast was applied to the last value.
    is_altered: bool,
}

impl Converter {
    /// # Errors
    /// Returns an error if a rule of `cast` does not apply to the destination's type, or its zone is unknown.
    pub(crate) fn new(from: &Column, to: &Column, cast: Option<&Cast>) -> Result<Converter, Error> {
        let is_identity = cast.is_none() && from.has_type_of(to);
        let cast = cast.cloned().unwrap_or_default();
        if let Some(rule) = inapplicable_rule(&cast, to) {
            return Err(Error::invalid(format!(
                "cannot cast column `{}`: `{rule}` does not apply to {}; remove the rule",
                to.name,
                to.type_name()
            )));
        }

        let zone = cast.zone.as_ref().map(time::load_zone).transpose()?;
        Ok(Converter { from: from.clone(), to: to.clone(), cast, zone, is_identity, is_altered: false })
    }

    pub(crate) fn is_identity(&self) -> bool {
        self.is_identity
    }

    /// Returns `true` if converting the last value took a rule of the cast.
    pub(crate) fn has_altered(&self) -> bool {
        self.is_altered
    }

    /// Names both types, as in `from numeric(12,6) to numeric(8,2)`.
    pub(crate) fn types(&self) -> String {
        format!("from {} to {}", self.from.type_name(), self.to.type_name())
    }

    /// Converts a value. `None` is NULL.
    ///
    /// # Errors
    /// Returns a message with the column, both types and the remedy if the value would not be preserved.
    pub(crate) fn convert(&mut self, value: &str) -> Result<Option<String>, String> {
        self.is_altered = false;

        // `element` is `Some` for an array column.
        let converted = match (self.from.element, self.to.element) {
            (None, Some(_)) if self.from.kind == Kind::Json && value == "null" => Ok(None),
            (from, Some(to)) => self.array(value, from.unwrap_or(Kind::Text(None)), to),
            (Some(from), None) if self.to.kind == Kind::Json => super::array_to_json(value, from)
                .map(Some)
                .ok_or(Loss::invalid("has bounds that JSON cannot express")),
            // A field whose type varies between documents arrives as JSON. Remove the JSON quoting first.
            (None, None) if self.from.has_mixed_types() && self.to.kind != Kind::Json => {
                match read_scalar(value) {
                    Ok(Some(content)) => self.scalar(&content, Kind::Text(None), self.to.kind),
                    Ok(None) => Ok(None),
                    Err(_) => Err(Loss::invalid("is not valid Unicode")),
                }
            }
            (None, None) if self.to.kind == Kind::Json && !self.from.is_json_text(value) => {
                Ok(Some(to_json(&self.from, value)))
            }
            _ => self.scalar(value, self.from.kind, self.to.kind),
        };

        converted.and_then(|converted| self.check(value, converted)).map_err(|loss| self.explain(value, loss))
    }

    /// Returns what the destination must hold for a value: the value itself, unless the cast alters it.
    ///
    /// # Errors
    /// Fails as [`Converter::convert`] does.
    pub(crate) fn expect(&mut self, value: &str) -> Result<Option<String>, String> {
        let converted = self.convert(value)?;
        if self.is_altered {
            return Ok(converted);
        }

        Ok(meaning::restate(&self.from, &self.to, value).or(converted))
    }

    /// Rejects a result of any type that does not mean what the source's value does.
    fn check(&mut self, value: &str, converted: Option<String>) -> Converted {
        if let Some(result) = converted.as_deref()
            && result != value
            && !self.is_altered
            && let Some(meant) = meaning::restate(&self.from, &self.to, value)
            && !is_same(&self.to, &meant, result)
        {
            if !self.to.kind.is_number() {
                return Err(Loss::invalid("would not keep its value"));
            }
            self.permit(self.cast.excess, LOSES_DIGITS)?;
        }
        Ok(converted)
    }

    fn explain(&self, value: &str, loss: Loss) -> String {
        let name = &self.to.name;
        let mut quoted: String = value.chars().take(MAX_QUOTED_CHARS).flat_map(printable).collect();
        if value.chars().nth(MAX_QUOTED_CHARS).is_some() {
            quoted.push_str("...");
        }

        let remedy = match loss.rule {
            Some(rule) => format!("change the column's type, or add `cast: {{{name}: {rule}}}`"),
            None => "correct the value, or change the column's type".to_owned(),
        };
        format!("cannot convert column `{name}` {}: `{quoted}` {}; {remedy}", self.types(), loss.reason)
    }

    /// Permits a lossy step and marks the value as altered. `rule` is the setting of the cast that allows the
    /// step, or the result of applying it. If that is `None`, the conversion fails with `loss`.
    fn permit<T>(&mut self, rule: Option<T>, loss: Loss) -> Result<T, Loss> {
        self.is_altered = true;
        rule.ok_or(loss)
    }

    fn permit_truncation(&mut self, reason: &'static str) -> Result<Excess, Loss> {
        let rule = self.cast.excess.filter(|excess| *excess == Excess::Truncate);
        self.permit(rule, Loss::permitted_by("truncate", reason))
    }

    fn array(&mut self, value: &str, from: Kind, to: Kind) -> Converted {
        let (bounds, elements) = array::split_bounds(value);
        let array = Item::parse(elements).ok_or(Loss::invalid("is not an array"))?;
        let array = array.try_map(&mut |element| self.scalar(&element, from, to))?;
        Ok(Some(format!("{bounds}{}", array.to_literal())))
    }

    fn scalar(&mut self, value: &str, from: Kind, to: Kind) -> Converted {
        let decoded = self.decode(value, from, to)?;
        let value = decoded.as_deref().unwrap_or(value);
        let value = match (from, value) {
            (Kind::Char(_), _) => value.trim_end_matches(' '),
            (Kind::Bool, "t") if to.is_number() => "1",
            (Kind::Bool, "f") if to.is_number() => "0",
            _ => value,
        };

        if to.is_number() && from.is_text() && number::is_code(value) {
            self.permit(
                self.cast.excess,
                Loss::permitted_by("round", "would lose its leading zeros or plus sign"),
            )?;
        }

        Ok(Some(match to {
            Kind::Bool => self.boolean(value)?,
            Kind::Int(bytes) => self.integer(value, bytes)?,
            Kind::Decimal(size) => self.decimal(value, size)?,
            Kind::Float(bytes) => self.float(value, bytes)?,
            Kind::Text(max_chars) => self.text(value, max_chars)?,
            Kind::Char(length) => self.padded_text(value, from, length)?,
            Kind::Bytes => self.bytes(value, from)?,
            Kind::Time(digits) => self.clock(value, digits)?,
            Kind::Date | Kind::DateTime(_) | Kind::TimestampTz(_) => return self.timestamp(value, from, to),
            Kind::Uuid => parse_uuid(value).ok_or(Loss::invalid("is not a UUID"))?,
            Kind::Json => self.json(value)?,
            Kind::Native if from.is_time() => return Err(Loss::invalid("would lose its date")),
            Kind::Native if from == Kind::Native && !is_same_family(&self.from, &self.to) => {
                return Err(Loss::invalid("has a type with another definition, so it might change"));
            }
            Kind::Array | Kind::Native => self.native(value)?,
        }))
    }

    /// Rewrites bytes, bits and large floating-point numbers, whose notation the destination would take for another
    /// value. Returns `None` for other values.
    fn decode(&self, value: &str, from: Kind, to: Kind) -> Result<Option<String>, Loss> {
        if from == Kind::Bytes && to != Kind::Bytes {
            let text = rows::bytes(value).and_then(|bytes| String::from_utf8(bytes).ok());
            return text.map(Some).ok_or(Loss::invalid("is not text in UTF-8"));
        }

        if let (Kind::Float(bytes), Kind::Int(_) | Kind::Decimal(_) | Kind::Float(8)) = (from, to) {
            return Ok(number::whole_float(value, bytes));
        }

        self.decode_bits(value, from, to)
    }

    /// Converts between a bit string, such as `0101`, and a bit field, which is written as a decimal number.
    /// Returns `None` if the value needs no rewriting.
    fn decode_bits(&self, value: &str, from: Kind, to: Kind) -> Result<Option<String>, Loss> {
        let is_bits = self.from.restriction == Some(Restriction::Bits);
        if self.to.restriction == Some(Restriction::Bits) {
            // A Boolean counts as a field of one bit.
            let is_bool = from == Kind::Bool;
            let number = if is_bool { parse_bool(value).map(u64::from) } else { value.parse().ok() };
            let width = self.from.bit_field_width().or(is_bool.then_some(1));

            return match width.zip(number) {
                Some((width, number)) => Ok(Some(format!("{number:0width$b}"))),
                None if is_bits || from.is_text() => Ok(None),
                None => Err(Loss::invalid("is not a bit string")),
            };
        }

        if let Some(width) = self.to.bit_field_width()
            && (is_bits || from.is_text())
        {
            // Text with exactly one binary digit per bit is a bit string. For `bit(4)`, `1010` must mean ten,
            // because the decimal number 1010 would be out of range.
            return match u64::from_str_radix(value, 2) {
                Ok(number) if value.len() == width => Ok(Some(number.to_string())),
                _ if is_bits || number::is_code(value) => Err(Loss::invalid("has another number of bits")),
                _ => Ok(None),
            };
        }

        let holds_bits = to.is_text() || (to == Kind::Bool && value.len() == 1);
        if is_bits && !holds_bits { Err(Loss::invalid("is a bit string")) } else { Ok(None) }
    }

    fn boolean(&mut self, value: &str) -> Result<String, Loss> {
        if let Some(value) = parse_bool(value) {
            return Ok(if value { "t" } else { "f" }.to_owned());
        }

        let number = Decimal::parse(value).and_then(|number| number.to_integer());
        let number = number.ok_or(Loss::invalid("is not true or false"))?;
        match (number, &self.to.restriction) {
            (0, _) => Ok("f".to_owned()),
            (1, _) => Ok("t".to_owned()),
            // A Boolean of MySQL can hold any small integer.
            (number, Some(Restriction::Range(range)))
                if range.contains(&number) && !self.cast.nonzero_is_true =>
            {
                Ok(number.to_string())
            }
            _ => {
                let loss = Loss::permitted_by("nonzero_is_true", "is neither 0 nor 1");
                self.permit(self.cast.nonzero_is_true.then(|| "t".to_owned()), loss)
            }
        }
    }

    /// Parses a number, and reduces it to `scale` digits after the point.
    fn number(&mut self, value: &str, scale: Option<i64>) -> Result<Decimal, Loss> {
        let number = Decimal::parse(value).ok_or(NOT_A_NUMBER)?;
        let Some(scale) = scale.or(self.restricted_scale()) else { return Ok(number) };
        if number.fits_scale(scale) {
            return Ok(number);
        }

        let excess = self.permit(self.cast.excess, LOSES_DIGITS)?;
        Ok(number.reduce(scale, excess))
    }

    fn restricted_scale(&self) -> Option<i64> {
        match self.to.restriction {
            Some(Restriction::Scale(scale)) => Some(i64::from(scale)),
            Some(Restriction::Money) => Some(MONEY_SCALE),
            _ => None,
        }
    }

    fn integer(&mut self, value: &str, bytes: u8) -> Result<String, Loss> {
        let number = match value.parse() {
            Ok(number) => number,
            Err(_) => self.number(value, Some(0))?.to_integer().ok_or(OUT_OF_RANGE)?,
        };

        let fits = match &self.to.restriction {
            Some(Restriction::Range(range)) => range.contains(&number),
            _ => signed_range(bytes).contains(&number),
        };
        if fits { Ok(number.to_string()) } else { Err(OUT_OF_RANGE) }
    }

    fn decimal(&mut self, value: &str, size: Option<(u16, u16)>) -> Result<String, Loss> {
        if is_non_finite(value) {
            return Ok(value.to_owned());
        }

        let number = self.number(value, size.map(|(_, scale)| i64::from(scale)))?;
        match size {
            Some((digits, scale)) if !number.is_below(i64::from(digits) - i64::from(scale)) => {
                Err(OUT_OF_RANGE)
            }
            // A column without a fixed scale keeps trailing zeros.
            None if !self.is_altered => Ok(value.trim_ascii().to_owned()),
            _ => Ok(number.to_string()),
        }
    }

    fn float(&mut self, value: &str, bytes: u8) -> Result<String, Loss> {
        if is_non_finite(value) {
            return Ok(value.to_owned());
        }

        let number = self.number(value, None)?;
        let text = if self.is_altered { number.to_scientific() } else { value.trim_ascii().to_owned() };
        let stored = if bytes == 4 {
            let float = text.parse::<f32>().ok().filter(|float| float.is_finite());
            float.map(|float| (format!("{float:e}"), number.is_kept_by(float)))
        } else {
            let float = text.parse::<f64>().ok().filter(|float| float.is_finite());
            float.map(|float| (format!("{float:e}"), number.is_kept_by(float)))
        };

        let (text, is_exact) = stored.ok_or(OUT_OF_RANGE)?;
        if !is_exact {
            self.permit(self.cast.excess.filter(|excess| *excess == Excess::Round), LOSES_DIGITS)?;
        }
        Ok(text)
    }

    fn text(&mut self, value: &str, max_chars: Option<u32>) -> Result<String, Loss> {
        let mut text = value.to_owned();
        if text.contains('\0') && (self.cast.strip_nul || !self.to.holds_nul()) {
            let loss = Loss::permitted_by("strip_nul", "contains a NUL character");
            self.permit(self.cast.strip_nul.then_some(()), loss)?;
            text.retain(|c| c != '\0');
        }

        let first_excess = max_chars.and_then(|max| text.char_indices().nth(max as usize));
        let mut end = first_excess.map_or(text.len(), |(offset, _)| offset);
        match &self.to.restriction {
            Some(Restriction::MaxBytes(max)) => end = end.min(text.floor_char_boundary(*max as usize)),
            Some(Restriction::OneOf(labels)) if !labels.contains(&text) => {
                return Err(Loss::invalid("is not one of the labels"));
            }
            Some(Restriction::SetOf(members)) if !is_subsequence(&text, members) => {
                return Err(Loss::invalid("does not list members of the set in their order"));
            }
            _ => {}
        }

        if end < text.len() {
            self.permit_truncation("is too long")?;
            text.truncate(end);
        }
        Ok(text)
    }

    fn padded_text(&mut self, value: &str, from: Kind, length: u32) -> Result<String, Loss> {
        let trimmed = value.trim_end_matches(' ');
        // A file that was exported from such a column contains the padding.
        let is_padding = self.may_be_exported(from) && value.chars().count() == length as usize;
        if trimmed.len() < value.len() && !is_padding {
            self.permit_truncation("would lose its trailing spaces")?;
        }
        self.text(trimmed, Some(length))
    }

    /// Returns `true` if the value is text from a file, which may stand for a value of any type.
    fn is_untyped(&self, from: Kind) -> bool {
        self.from.native_type.is_none() && matches!(from, Kind::Text(_))
    }

    /// Returns `true` if the value is text that may have been exported from a column like the destination's: it is
    /// from a file, from a store that lacks the type, or from an array that was stored as text or JSON.
    fn may_be_exported(&self, from: Kind) -> bool {
        let is_element = self.to.element.is_some() && self.from.element.is_none();
        self.is_untyped(from) || is_element || self.from.native_type_in(edm::SCHEME).is_some()
    }

    fn bytes(&mut self, value: &str, from: Kind) -> Result<String, Loss> {
        let is_hex = from == Kind::Bytes || (self.may_be_exported(from) && value.starts_with("\\x"));
        let mut bytes = if is_hex {
            rows::bytes(value).ok_or(Loss::invalid("is not an even number of hexadecimal digits"))?
        } else {
            value.as_bytes().to_vec()
        };

        match self.to.restriction {
            Some(Restriction::ExactBytes(length)) if bytes.len() < length as usize => {
                return Err(Loss::invalid("would be padded with zero bytes"));
            }
            Some(Restriction::ExactBytes(max) | Restriction::MaxBytes(max)) if bytes.len() > max as usize => {
                self.permit_truncation("is too long")?;
                bytes.truncate(max as usize);
            }
            _ => {}
        }
        Ok(rows::hex(&bytes))
    }

    /// Reduces a time to `digits` fractional digits.
    fn fraction(&mut self, nanos: i128, digits: u8) -> Result<i128, Loss> {
        let unit = time::unit(digits);
        if nanos % unit == 0 {
            return Ok(nanos);
        }

        let loss = Loss::permitted_by("round", "would lose fractional seconds");
        Ok(time::reduce(nanos, unit, self.permit(self.cast.excess, loss)?))
    }

    fn clock(&mut self, value: &str, digits: u8) -> Result<String, Loss> {
        let nanos = match &self.cast.format {
            Some(format) => self.permit(time::parse_clock_as(format, value), NOT_IN_FORMAT)?,
            None => time::parse_clock(value).ok_or(NOT_ISO)?,
        };

        // A time of MySQL can be negative, and loses the same digits as its absolute value.
        let magnitude = self.fraction(nanos.abs(), digits)?;
        Ok(time::format_clock(nanos.signum() * magnitude))
    }

    fn timestamp(&mut self, value: &str, from: Kind, to: Kind) -> Converted {
        if time::is_zero_date(value) {
            let loss = Loss::permitted_by("zero_date_to_null", "is a zero date");
            self.permit(self.cast.zero_date_to_null.then_some(()), loss)?;
            return Ok(None);
        }

        let moment = match (&self.cast.format, Moment::parse(value)) {
            (Some(format), _) if matches!(from, Kind::Text(_) | Kind::Char(_)) || from.is_number() => {
                self.permit(Moment::parse_as(format, value), NOT_IN_FORMAT)?
            }
            (_, Some(moment)) => moment,
            (_, None) if ["infinity", "-infinity"].contains(&value) => return Ok(Some(value.to_owned())),
            (_, None) => {
                // PostgreSQL has dates before the year 1 and after 9999, which `Moment` cannot parse. Run the
                // checks with a substitute year, and pass the original text on only if nothing had to change.
                self.format_moment(time::parse_distant(value).ok_or(NOT_ISO)?, to)?;
                return if self.is_altered { Err(OUT_OF_RANGE) } else { Ok(Some(value.to_owned())) };
            }
        };
        self.format_moment(moment, to).map(Some)
    }

    /// Formats a time for a column of kind `to`. Adding or removing a UTC offset requires the cast's `zone`.
    fn format_moment(&mut self, moment: Moment, to: Kind) -> Result<String, Loss> {
        let mut zone = |reason| self.permit(self.zone.clone(), Loss::permitted_by("zone=UTC", reason));
        let nanos = match (moment.offset, to) {
            (None, Kind::TimestampTz(_)) => moment.to_utc(&zone("has no time zone")?),
            (None, _) | (Some(_), Kind::TimestampTz(_)) => moment.utc(),
            (Some(_), _) => moment.to_local(&zone("would lose its time zone")?),
        };

        let text = match to {
            Kind::DateTime(digits) => time::format_timestamp(self.fraction(nanos, digits)?),
            Kind::TimestampTz(digits) => {
                time::format_timestamp(self.fraction(nanos, digits)?).map(|text| text + "+00")
            }
            _ => {
                if nanos % time::DAY != 0 {
                    self.permit_truncation("would lose its time of day")?;
                }
                time::format_date(nanos)
            }
        };
        text.ok_or(OUT_OF_RANGE)
    }

    fn json(&self, value: &str) -> Result<String, Loss> {
        let has_duplicates = || json::Canonical::of(value).is_some_and(|json| json.has_duplicate_keys);
        if self.to.restriction == Some(Restriction::UniqueKeys) && has_duplicates() {
            return Err(Loss::invalid("has several members with the same name"));
        }
        Ok(value.to_owned())
    }

    /// Passes a value of a type that only the database can parse, such as `interval(0)` or `money`.
    fn native(&mut self, value: &str) -> Result<String, Loss> {
        match self.to.restriction {
            Some(Restriction::Range(_)) => return self.integer(value, 8),
            Some(Restriction::Bounds(kind)) => return self.range(value, kind),
            _ => {}
        }

        let has_offset =
            || Moment::parse(&format!("2000-01-01 {value}")).is_some_and(|time| time.offset.is_some());
        if self.to.type_name().contains(" with time zone") && !has_offset() {
            return Err(Loss::invalid("is not a time with an offset, such as 10:00+02"));
        }

        // The database ignores commas, so it would take `1,5` for 15.
        let is_thousands = |group: &str| group.bytes().take_while(u8::is_ascii_digit).count() == 3;
        if self.to.restriction == Some(Restriction::Money) && !value.split(',').skip(1).all(is_thousands) {
            return Err(NOT_A_NUMBER);
        }

        let scale = self.restricted_scale().and_then(|scale| usize::try_from(scale).ok());
        if scale.is_some_and(|scale| count_fraction_digits(value) > scale) {
            self.permit(self.cast.excess, LOSES_DIGITS)?;
        }

        if self.to.restriction == Some(Restriction::CoarseInterval) {
            self.permit(self.cast.excess, Loss::permitted_by("round", "may lose its smaller units"))?;
        }
        Ok(value.to_owned())
    }

    /// Checks the bounds of a range or multirange of dates or timestamps.
    fn range(&mut self, value: &str, kind: Kind) -> Result<String, Loss> {
        let bounds = value.split(['[', ']', '(', ')', '{', '}', ',', '"']).map(str::trim_ascii);
        for bound in bounds.filter(|bound| !bound.is_empty() && !bound.eq_ignore_ascii_case("empty")) {
            let loss = Loss::invalid("has a bound that is not in ISO 8601 form, or does not fit the type");
            self.timestamp(bound, Kind::Text(None), kind).map_err(|_| loss)?;
        }
        Ok(value.to_owned())
    }
}

/// Returns `true` if two database-specific types read a text alike, as `interval` and `interval(0)` do.
fn is_same_family(one: &Column, other: &Column) -> bool {
    fn family(column: &Column) -> &str {
        match &column.restriction {
            Some(Restriction::Parts(definition)) => definition,
            Some(Restriction::Bits) => "bit",
            _ => {
                let name = column.type_name().split(['(', ' ', '[']).next().unwrap_or_default();
                let unqualified = name.rsplit('.').next().unwrap_or(name);
                if unqualified == "cidr" { "inet" } else { unqualified }
            }
        }
    }

    family(one) == family(other)
}

/// Returns a rule of `cast` that has no meaning for the column's type.
fn inapplicable_rule(cast: &Cast, column: &Column) -> Option<&'static str> {
    let kind = column.element.unwrap_or(column.kind);
    let is_text = matches!(kind, Kind::Text(_) | Kind::Char(_));
    let has_date = kind.is_time() || kind == Kind::Date;
    let has_clock = kind.is_time() || matches!(kind, Kind::Time(_));
    let is_mysql_json = kind == Kind::Json && column.native_type_in("mysql").is_some();
    let rounds = kind.is_number() || has_clock || kind == Kind::Native || is_mysql_json;
    let is_exact_number = matches!(kind, Kind::Int(_) | Kind::Decimal(_));
    let truncates = is_exact_number || has_date || has_clock || is_text || kind == Kind::Bytes;

    let rules = [
        ("round", cast.excess == Some(Excess::Round) && !rounds),
        ("truncate", cast.excess == Some(Excess::Truncate) && !truncates),
        ("zone", cast.zone.is_some() && !has_date),
        ("format", cast.format.is_some() && !has_date && !has_clock),
        ("zero_date_to_null", cast.zero_date_to_null && !has_date),
        ("strip_nul", cast.strip_nul && !is_text),
        ("nonzero_is_true", cast.nonzero_is_true && kind != Kind::Bool),
    ];
    rules.into_iter().find_map(|(rule, is_inapplicable)| is_inapplicable.then_some(rule))
}

/// Counts the digits that follow the last point, without trailing zeros.
fn count_fraction_digits(value: &str) -> usize {
    let Some((_, fraction)) = value.rsplit_once('.') else { return 0 };
    let digits = fraction.split(|c: char| !c.is_ascii_digit()).next().unwrap_or_default();
    digits.trim_end_matches('0').len()
}

/// Returns the range of a two's complement integer of this size.
fn signed_range(bytes: u8) -> RangeInclusive<i128> {
    let limit = 1 << (u32::from(bytes.clamp(1, 8)) * 8 - 1);
    -limit..=limit - 1
}

/// Returns `true` for the values that PostgreSQL's numbers have besides numbers. MySQL rejects them.
fn is_non_finite(value: &str) -> bool {
    ["nan", "inf", "infinity"]
        .iter()
        .any(|word| value.trim_start_matches(['-', '+']).eq_ignore_ascii_case(word))
}

/// Returns `true` if the comma-separated `list` names some of `members` in their order.
fn is_subsequence(list: &str, members: &[String]) -> bool {
    let mut members = members.iter();
    list.is_empty() || list.split(',').all(|name| members.any(|member| member == name))
}

fn printable(c: char) -> Vec<char> {
    if c.is_control() { c.escape_default().collect() } else { vec![c] }
}

#[cfg(test)]
mod tests;
