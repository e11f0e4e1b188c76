//! Texts with `%Y`, `%m`, `%d`, `%H` and `%M` for the parts of a time, and `%%` for a percent sign.

use super::{DAY, HOUR, MINUTE, Size};
use crate::time::{civil, days_until};

/// The letter of each part, its digits, and the size of window that it tells apart.
const PARTS: [(char, usize, Size); 5] = [
    ('Y', 4, Size::Month),
    ('m', 2, Size::Month),
    ('d', 2, Size::Day),
    ('H', 2, Size::Hour),
    ('M', 2, Size::Minute),
];

enum Item {
    Plain(char),
    /// A position in [`PARTS`].
    Part(usize),
    Unknown,
}

fn items(format: &str) -> impl Iterator<Item = Item> {
    let mut chars = format.chars();
    std::iter::from_fn(move || match chars.next()? {
        '%' => Some(match chars.next() {
            Some('%') => Item::Plain('%'),
            letter => PARTS.iter().position(|part| Some(part.0) == letter).map_or(Item::Unknown, Item::Part),
        }),
        plain => Some(Item::Plain(plain)),
    })
}

fn parts(format: &str) -> impl Iterator<Item = usize> {
    items(format).filter_map(|item| if let Item::Part(part) = item { Some(part) } else { None })
}

pub fn is_legal(format: &str) -> bool {
    size(format).is_some() && !items(format).any(|item| matches!(item, Item::Unknown))
}

/// The smallest windows that the format tells apart. `None` if it has no part of a time.
pub fn size(format: &str) -> Option<Size> {
    parts(format).max().map(|part| PARTS[part].2)
}

/// The letter of a part that the format lacks although it has a smaller one.
pub fn gap(format: &str) -> Option<char> {
    (0..parts(format).max()?)
        .find(|larger| parts(format).all(|part| part != *larger))
        .map(|part| PARTS[part].0)
}

/// The format as people write it in a URI: `/raw/{window:%Y/%m/%d}/*.json`.
pub fn shown(format: &str) -> String {
    let items: Vec<Item> = items(format).collect();
    let is_part = |item: &Item| matches!(item, Item::Part(_));
    let (first, last) = (items.iter().position(is_part), items.iter().rposition(is_part));
    let mut text = String::new();
    for (at, item) in items.iter().enumerate() {
        text.push_str(if Some(at) == first { "{window:" } else { "" });
        match item {
            Item::Plain(plain) => text.push(*plain),
            Item::Part(part) => text.extend(['%', PARTS[*part].0]),
            Item::Unknown => {}
        }
        text.push_str(if Some(at) == last { "}" } else { "" });
    }
    text
}

pub(super) fn render(format: &str, local: u64) -> String {
    let (year, month, day) = civil(local / DAY);
    let values = [year, month, day, local % DAY / HOUR, local % HOUR / MINUTE];
    let mut text = String::new();
    for item in items(format) {
        match item {
            Item::Plain(plain) => text.push(plain),
            Item::Part(part) => text.push_str(&format!("{:01$}", values[part], PARTS[part].1)),
            Item::Unknown => {}
        }
    }
    text
}

/// What is left of a text, the parts of a time that it has had, and the smallest of these.
type Reading<'a> = (&'a str, [u64; 5], usize);

/// Reads a piece of a format that has no `*`. `None` if the text does not begin with it.
fn read_piece<'a>(piece: &str, (mut rest, mut values, mut smallest): Reading<'a>) -> Option<Reading<'a>> {
    for item in items(piece) {
        match item {
            Item::Plain('/') if rest.is_empty() => break,
            Item::Plain(plain) => rest = rest.strip_prefix(plain)?,
            Item::Part(part) => {
                let (digits, after) = rest.split_at_checked(PARTS[part].1)?;
                (values[part], rest, smallest) = (digits.parse().ok()?, after, smallest.max(part));
            }
            Item::Unknown => return None,
        }
    }
    Some((rest, values, smallest))
}

/// Reads a time, and how exact it is. The text may end at a slash of the format, or go on after a slash. A `*` stands for the
/// shortest part of a name after which the format fits again.
pub(super) fn read(format: &str, text: &str) -> Option<(u64, Size)> {
    let is_at_end = |rest: &str| rest.is_empty() || rest.starts_with('/');
    let mut pieces = format.split('*').peekable();
    let mut reading = read_piece(pieces.next()?, (text.trim_end_matches('/'), [1970, 1, 1, 0, 0], 0))?;
    while let Some(piece) = pieces.next().filter(|_| !reading.0.is_empty()) {
        let ((rest, values, smallest), is_last) = (reading, pieces.peek().is_none());
        let mut tries = (0..=rest.find('/').unwrap_or(rest.len()))
            .filter_map(|skipped| read_piece(piece, (rest.get(skipped..)?, values, smallest)));
        reading = tries.find(|(rest, ..)| !is_last || is_at_end(rest))?;
    }
    let (rest, values, smallest) = reading;
    let [year, month, day, hour, minute] = values;
    let is_whole = smallest > 0 && is_at_end(rest);
    if !is_whole || year < 1970 || month == 0 || day == 0 || hour > 23 || minute > 59 {
        return None;
    }
    let days = days_until(year, month, day);
    (civil(days) == (year, month, day))
        .then_some((days * DAY + hour * HOUR + minute * MINUTE, PARTS[smallest].2))
}
