//! Detects the delimiter of a CSV file, and whether it has a header, from its first records (`docs/design/row-transfers.md`).
//!
//! To detect a header, each cell is classified as missing, text or *typed* (a number, a time or a boolean),
//! and the first record is compared with the columns below it. Numbers can be names too, so years and column
//! positions get special treatment:
//!
//! ```text
//! first record       a later record    verdict
//! name,age           Ann,31            Names: it has only text
//! Bob,45             Ann,31            Values: it resembles the other records
//! land,2020,2021     Peru,33,34        Names: close years, above values that are not years
//! 0,1,2              7,3,9             Names: the column positions that pandas writes
//! size,10,20,30      small,7,3,9       Doubtful: a label and an evenly spaced series
//! ```

use std::ops::RangeInclusive;

use berth_transfer_spec::csv::Csv;

use super::csv::{Dialect, Parser};
use super::{Format, infer};
use crate::table::value::number::Decimal;

/// Number of bytes at the start of a file that are inspected.
pub(super) const SAMPLE_BYTES: usize = 64 << 10;
const SAMPLE_RECORDS: usize = 100;
const DELIMITERS: [u8; 4] = *b",;\t|";
const MISSING_MARKERS: [&str; 8] = ["", "?", "-", "NA", "N/A", "NaN", "NULL", "\\N"];
const YEARS: RangeInclusive<i64> = 1700..=2200;
/// The plausible distances between the years that name adjacent columns.
const YEAR_STEPS: RangeInclusive<u64> = 1..=10;
/// Fewer numbers than this often form a series by chance.
const MIN_SERIES: usize = 3;

/// What the first record of a file holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FirstRecord {
    Names,
    /// Names that resemble the values below them, or such values.
    Doubtful,
    Values {
        fields: usize,
    },
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Class {
    Missing,
    Text,
    Number { is_quoted: bool },
    Time,
    Bool,
}

struct Cell {
    class: Class,
    integer: Option<i64>,
}

impl Cell {
    fn new(text: &str, is_quoted: bool) -> Cell {
        let class = if MISSING_MARKERS.iter().any(|marker| marker.eq_ignore_ascii_case(text)) {
            Class::Missing
        } else if Decimal::parse(text).is_some() {
            Class::Number { is_quoted }
        } else if infer::time(text).is_some() {
            Class::Time
        } else if infer::boolean(text).is_some() {
            Class::Bool
        } else {
            Class::Text
        };
        Cell { class, integer: text.parse().ok() }
    }

    fn is_typed(&self) -> bool {
        !matches!(self.class, Class::Missing | Class::Text)
    }

    fn is_year(&self) -> bool {
        self.integer.is_some_and(|number| YEARS.contains(&number))
    }
}

/// Returns the dialect of the file that begins with `start`. If the default delimiter does not split the first record,
/// and exactly one other splits all records alike, the dialect has that one.
pub(super) fn dialect(start: &[u8], settings: &Csv, format: Format) -> Dialect {
    let default = Dialect::new(settings, format);
    // The values of a single column may contain any character.
    let may_be_one_column =
        settings.columns.len() == 1 || (settings.columns.is_empty() && settings.header == Some(false));
    let is_split = sample(start, &default).next().is_some_and(|first| first.len() > 1);
    if settings.delimiter.is_some() || may_be_one_column || is_split {
        return default;
    }

    let mut candidates = DELIMITERS
        .into_iter()
        .filter(|byte| ![settings.quote, settings.escape].contains(&Some(*byte)))
        .map(|byte| Dialect::new(&Csv { delimiter: Some(byte), ..settings.clone() }, format))
        .filter(|candidate| splits_evenly(start, candidate));
    match (candidates.next(), candidates.next()) {
        (Some(only), None) => only,
        _ => default,
    }
}

fn splits_evenly(start: &[u8], dialect: &Dialect) -> bool {
    let mut records = sample(start, dialect);
    let Some(first) = records.next() else { return false };
    first.len() > 1 && records.all(|record| record.len() == first.len())
}

/// Compares the first record with those below it. A record that has only text is always a header.
pub(super) fn first_record(start: &[u8], dialect: &Dialect) -> FirstRecord {
    let mut records = sample(start, dialect);
    let first = records.next().unwrap_or_default();
    if !first.iter().any(Cell::is_typed) {
        return FirstRecord::Names;
    }

    let rest: Vec<Vec<Cell>> = records.filter(|record| record.len() == first.len()).collect();
    // `resembles_values`: some typed cell of the first record fits the column below it. `names_years`: all of
    // its typed cells are years, and none of them is above a column that holds only years.
    let mut resembles_values = false;
    let mut names_years = true;
    for (index, cell) in first.iter().enumerate().filter(|(_, cell)| cell.class != Class::Missing) {
        let below: Vec<&Cell> =
            rest.iter().map(|record| &record[index]).filter(|other| other.class != Class::Missing).collect();
        let is_alike = below.is_empty() || below.iter().any(|other| other.class == cell.class);
        // A cell that does not fit a fully typed column, such as text above numbers, must be a name.
        if !is_alike && below.iter().copied().all(Cell::is_typed) {
            return FirstRecord::Names;
        }

        if cell.is_typed() {
            let holds_years = !below.is_empty() && below.iter().copied().all(Cell::is_year);
            resembles_values |= is_alike;
            names_years &= cell.is_year() && !holds_years;
        }
    }

    if resembles_values { numbered_record(&first, names_years) } else { FirstRecord::Names }
}

/// Classifies a first record that looks like values, but whose numbers may be column names: years, the
/// positions that pandas writes, or another evenly spaced series.
fn numbered_record(first: &[Cell], names_years: bool) -> FirstRecord {
    let integers: Vec<i64> = first.iter().filter_map(|cell| cell.integer).collect();
    let steps: Vec<u64> = integers.windows(2).map(|pair| pair[0].abs_diff(pair[1])).collect();
    let is_series = integers.len() >= MIN_SERIES && steps.iter().all(|step| *step > 0 && *step == steps[0]);
    let are_close = !steps.is_empty() && steps.iter().all(|step| YEAR_STEPS.contains(step));

    // pandas writes its row index as a first column with an empty name, as in `,0,1,2`.
    let has_index = first[0].class == Class::Missing;
    let mut numbered = (0_i64..).zip(&first[usize::from(has_index)..]);
    let names_positions = numbered.all(|(position, cell)| cell.integer == Some(position));

    if names_years && are_close {
        return FirstRecord::Names;
    }
    if names_positions && (is_series || has_index) {
        return FirstRecord::Names;
    }

    // Any one of these signs also occurs in a record of values.
    let is_labeled_series = is_series && first[0].class == Class::Text;
    if names_years || names_positions || has_index || is_labeled_series {
        return FirstRecord::Doubtful;
    }
    FirstRecord::Values { fields: first.len() }
}

/// Returns the first records, up to one that is malformed or that the end of the sample may have cut.
fn sample<'a>(start: &'a [u8], dialect: &Dialect) -> impl Iterator<Item = Vec<Cell>> + use<'a> {
    let mut parser = Parser::new(start, dialect.clone(), SAMPLE_BYTES);
    let mut consumed = 0;
    let records = std::iter::from_fn(move || {
        loop {
            let has_record = parser.advance().ok()?;
            consumed += parser.raw().len();
            if !has_record || consumed >= SAMPLE_BYTES {
                return None;
            }
            if !parser.is_blank() {
                break;
            }
        }

        let mut cells = Vec::new();
        for (position, value) in parser.row().ok()?.into_iter().enumerate() {
            cells.push(Cell::new(value.unwrap_or_default().trim_ascii(), parser.is_quoted(position)));
        }
        Some(cells)
    });
    records.take(SAMPLE_RECORDS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_delimiter_must_be_unambiguous() {
        let long = format!("{};b\n", "a".repeat(1000)).repeat(70);
        for (text, expected) in [
            ("a|b\n1|2,5\n", b'|'),
            ("\"a\";\"b,c\"\r\n\r\n1;\"x;y\"", b';'),
            ("a\tb\n", b'\t'),
            (&long[..SAMPLE_BYTES], b';'),
            ("a,b;c\n1,2;3\n", b','),
            ("a;b|c\n1;2|3\n", b','),
            ("a;b\n1\n", b','),
            ("tags\nx;y\n", b','),
        ] {
            assert_eq!(
                dialect(text.as_bytes(), &Csv::default(), Format::Csv).delimiter,
                expected,
                "{text:.40}"
            );
        }

        let explicit = Csv { delimiter: Some(b','), ..Csv::default() };
        assert_eq!(dialect(b"a;b\n1;2\n", &explicit, Format::Csv), Dialect::STANDARD);
    }

    #[test]
    fn tells_values_from_names() {
        let values = FirstRecord::Values { fields: 3 };
        for (text, expected) in [
            ("5.1,3.5,setosa\n4.9,3.0,setosa", values),
            ("800,NA,0.5\n799,0.1,0.2", values),
            ("1,2,3\n4,5,6", values),
            ("Ann,1990,1995\nBob,1985,2001", values),
            ("2026-01-31,a,b", values),
            ("a,b\nc,d", FirstRecord::Names),
            ("id,0.5\n1,0.7", FirstRecord::Names),
            ("country,2019,2020\nNL,17,18", FirstRecord::Names),
            ("country,2026-01-31\nNL,17", FirstRecord::Names),
            ("0,1,2\n0.5,7,8", FirstRecord::Names),
            (",0\n0,7", FirstRecord::Names),
            ("\"5\",\"9\"\n1,2", FirstRecord::Names),
            ("0,1\n0,2", FirstRecord::Doubtful),
            ("rent,2000\nfood,300", FirstRecord::Doubtful),
            ("sample,400,410,420\na,1,5,2", FirstRecord::Doubtful),
        ] {
            assert_eq!(first_record(text.as_bytes(), &Dialect::STANDARD), expected, "{text}");
        }
    }
}
