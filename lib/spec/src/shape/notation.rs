//! Rewrites a number from another notation, such as `5E-01`, `1,5` or `1_000`, as a plain decimal with the same value.
//!
//! Advice is computed from the whole number or not at all. Dropping the characters that do not fit would turn `1,5`
//! into `15` or `1`, and `-1e3` into `1000`.

use crate::reader::Reader;
use crate::syntax::source::Span;
use crate::syntax::tree::{Node, Scalar, ScalarKind};

/// No valid value is longer, or has a larger exponent.
const LENGTH_MAX: usize = 40;

/// Returns a scalar as its author wrote it. In a flow collection, YAML ends `1,5Gi` at the comma.
pub(super) fn as_typed(node: &Node, scalar: &Scalar, reader: &Reader<'_>) -> String {
    let mut typed = scalar.text.trim().to_owned();
    if !scalar.plain || !is_digits(&typed) {
        return typed;
    }

    let column = node.span.column.saturating_add(node.span.length);
    let length = u32::try_from(LENGTH_MAX).expect("the limit is small");
    let rest = reader.source.slice(Span { line: node.span.line, column, length });
    if rest.strip_prefix(',').is_some_and(|fraction| fraction.starts_with(|c: char| c.is_ascii_digit())) {
        let end = rest.find(|c: char| !c.is_alphanumeric() && c != ',').unwrap_or(rest.len());
        typed.push_str(rest[..end].trim_end_matches(','));
    }
    typed
}

/// Returns the text of a scalar, in which a YAML float such as `5E-01` or `.5` is a plain decimal.
pub(super) fn with_plain_float(scalar: &Scalar) -> String {
    let float = if scalar.kind() == ScalarKind::Number { plain(&scalar.text) } else { None };
    float.unwrap_or_else(|| scalar.text.trim().to_owned())
}

/// Splits off the letters at the end of `text`.
pub(super) fn split_unit(text: &str) -> (&str, &str) {
    let number = text.trim_end_matches(char::is_alphabetic);
    (number.trim(), &text[number.len()..])
}

/// Returns `None` if `text` is negative, is no number, or has two readings, as `1,500` does.
pub(super) fn plain(text: &str) -> Option<String> {
    if text.len() > LENGTH_MAX {
        return None;
    }

    let text = text.strip_prefix('+').unwrap_or(text);
    if let Some(digits) = ungrouped(text) {
        let could_be_decimal = text.matches(',').count() == 1;
        return (!could_be_decimal).then_some(digits);
    }

    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (whole, fraction) = mantissa.split_once(['.', ',']).unwrap_or((mantissa, ""));
    let digits = [whole, fraction].concat();
    let exponent: isize = exponent.parse().ok()?;
    if !is_digits(&digits) || exponent.unsigned_abs() > LENGTH_MAX {
        return None;
    }

    // Pad both sides with zeros, so that the exponent cannot move the point past either end.
    let zeros = "0".repeat(LENGTH_MAX + 1);
    let padded = format!("{zeros}{digits}{zeros}");
    let (whole, fraction) = padded.split_at((zeros.len() + whole.len()).checked_add_signed(exponent)?);

    let whole = whole.trim_start_matches('0');
    let whole = if whole.is_empty() { "0" } else { whole };
    let fraction = fraction.trim_end_matches('0');
    Some(if fraction.is_empty() { whole.to_owned() } else { format!("{whole}.{fraction}") })
}

/// Removes the separators from an integer that is written in groups of three digits, such as `1,000` or `1_000_000`.
pub(super) fn ungrouped(text: &str) -> Option<String> {
    let separator = text.chars().find(|c| matches!(c, '_' | ',' | '\'' | ' '))?;
    let (head, tail) = text.split_once(separator)?;

    let is_grouped = is_digits(head)
        && head.len() <= 3
        && !head.starts_with('0')
        && tail.split(separator).all(|group| group.len() == 3 && is_digits(group));
    is_grouped.then(|| text.replace(separator, ""))
}

pub(super) fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}
