//! A subset of strftime formats: `%Y`, `%m`, `%d`, `%H`, `%M`, and `%%` for a literal percent sign.
//!
//! A job that partitions its data into time *windows* describes their paths with such a format. `render`
//! turns a time into a path, and `read` finds the time that a path refers to. With `/raw/%Y/%m/%d`, the path
//! `/raw/2026/03/01/a.json` means the day 2026-03-01, and `/raw/2026/03` means the whole month.
//!
//! Times here are local wall-clock times, in milliseconds since 1970-01-01. The caller applies the time zone.

use super::{DAY, HOUR, MINUTE, Size};
use crate::time::{civil_from_days, days_from_civil};

struct Specifier {
    letter: char,
    digits: usize,
    /// The window size of a format in which this is the finest specifier.
    size: Size,
}

/// The supported format specifiers, from the coarsest to the finest.
const PARTS: [Specifier; 5] = [
    Specifier { letter: 'Y', digits: 4, size: Size::Month },
    Specifier { letter: 'm', digits: 2, size: Size::Month },
    Specifier { letter: 'd', digits: 2, size: Size::Day },
    Specifier { letter: 'H', digits: 2, size: Size::Hour },
    Specifier { letter: 'M', digits: 2, size: Size::Minute },
];

/// The value of each of [`PARTS`] at the Unix epoch, which it keeps if a text omits it.
const EPOCH: [u64; 5] = [1970, 1, 1, 0, 0];

enum Item {
    Plain(char),
    /// An index into [`PARTS`].
    Part(usize),
    Unknown,
}

fn items(format: &str) -> impl Iterator<Item = Item> {
    let mut chars = format.chars();
    std::iter::from_fn(move || match chars.next()? {
        '%' => Some(match chars.next() {
            Some('%') => Item::Plain('%'),
            letter => {
                PARTS.iter().position(|part| Some(part.letter) == letter).map_or(Item::Unknown, Item::Part)
            }
        }),
        plain => Some(Item::Plain(plain)),
    })
}

fn parts(format: &str) -> impl Iterator<Item = usize> {
    items(format).filter_map(|item| if let Item::Part(part) = item { Some(part) } else { None })
}

pub fn is_valid(format: &str) -> bool {
    size(format).is_some() && !items(format).any(|item| matches!(item, Item::Unknown))
}

/// Returns the window size of the format's finest specifier, or `None` if it has no specifier.
pub fn size(format: &str) -> Option<Size> {
    parts(format).max().map(|part| PARTS[part].size)
}

/// Returns a specifier that the format lacks even though it has a finer one, such as `m` in `%Y/%d`.
pub fn missing_specifier(format: &str) -> Option<char> {
    (0..parts(format).max()?)
        .find(|larger| parts(format).all(|part| part != *larger))
        .map(|part| PARTS[part].letter)
}

/// Converts a format to the URI syntax of specs, such as `/raw/${window:%Y/%m/%d}/*.json`.
pub fn to_template(format: &str) -> String {
    let items: Vec<Item> = items(format).collect();
    let is_part = |item: &Item| matches!(item, Item::Part(_));
    let first = items.iter().position(is_part);
    let last = items.iter().rposition(is_part);

    let mut text = String::new();
    for (at, item) in items.iter().enumerate() {
        if Some(at) == first {
            text.push_str("${window:");
        }
        match item {
            Item::Plain(plain) => text.push(*plain),
            Item::Part(part) => text.extend(['%', PARTS[*part].letter]),
            Item::Unknown => {}
        }
        if Some(at) == last {
            text.push('}');
        }
    }
    text
}

pub(super) fn render(format: &str, local: u64) -> String {
    let (year, month, day) = civil_from_days(local / DAY);
    let values = [year, month, day, local % DAY / HOUR, local % HOUR / MINUTE];

    let mut text = String::new();
    for item in items(format) {
        match item {
            Item::Plain(plain) => text.push(plain),
            Item::Part(part) => text.push_str(&format!("{:01$}", values[part], PARTS[part].digits)),
            Item::Unknown => {}
        }
    }
    text
}

/// The remaining input, the parsed fields, and the index of the finest field parsed so far.
type ParseState<'a> = (&'a str, [u64; 5], usize);

/// Matches a wildcard-free piece of a format against the start of the remaining input.
fn read_piece<'a>(piece: &str, state: ParseState<'a>) -> Option<ParseState<'a>> {
    let (mut rest, mut values, mut smallest) = state;
    for item in items(piece) {
        match item {
            // The text names a parent directory, so the remaining fields keep their defaults.
            Item::Plain('/') if rest.is_empty() => break,
            Item::Plain(plain) => rest = rest.strip_prefix(plain)?,
            Item::Part(part) => {
                let (digits, after) = rest.split_at_checked(PARTS[part].digits)?;
                values[part] = digits.parse().ok()?;
                rest = after;
                smallest = smallest.max(part);
            }
            Item::Unknown => return None,
        }
    }
    Some((rest, values, smallest))
}

/// Parses `text` according to `format`, and returns the local time and its precision. The text may stop at
/// any `/` in the format, or continue with further path components. `*` matches lazily within one component.
pub(super) fn read(format: &str, text: &str) -> Option<(u64, Size)> {
    let is_at_end = |rest: &str| rest.is_empty() || rest.starts_with('/');
    let mut pieces = format.split('*').peekable();
    let mut state = read_piece(pieces.next()?, (text.trim_end_matches('/'), EPOCH, 0))?;
    while let Some(piece) = pieces.next() {
        let (rest, values, smallest) = state;
        if rest.is_empty() {
            break;
        }

        // Let `*` skip as few characters as possible, and never a slash. The last piece must also end at the
        // end of a path component.
        let is_last = pieces.peek().is_none();
        let mut candidates = (0..=rest.find('/').unwrap_or(rest.len()))
            .filter_map(|skipped| read_piece(piece, (rest.get(skipped..)?, values, smallest)));
        state = candidates.find(|(rest, ..)| !is_last || is_at_end(rest))?;
    }

    let (rest, values, smallest) = state;
    let [year, month, day, hour, minute] = values;

    // Index 0 is the year, which alone identifies no window.
    let is_whole = smallest > 0 && is_at_end(rest);
    if !is_whole || year < 1970 || month == 0 || day == 0 || hour > 23 || minute > 59 {
        return None;
    }

    // A day that does not exist, such as February 30, does not survive the round trip.
    let days = days_from_civil(year, month, day);
    if civil_from_days(days) != (year, month, day) {
        return None;
    }
    Some((days * DAY + hour * HOUR + minute * MINUTE, PARTS[smallest].size))
}
