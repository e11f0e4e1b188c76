//! Finds the numbers that MySQL's `json` type changes. MariaDB stores the text of a document, and changes none.
//!
//! MySQL stores a number as a double unless it is a 64-bit integer. Its parser does not always choose the nearest
//! double, so only the server can tell what a number becomes.
//!
//! The import calls `find_changes` to refuse such rounding unless a cast permits it, and verification calls it to learn which values
//! to expect. A cheap scan picks the documents with long numbers. Only those are sent to the server in
//! `SELECT cast(... AS json)`, and compared with the result.

use mysql::Value;
use mysql::prelude::Queryable;

use super::{Mysql, values};
use crate::error::{Error, Kind};
use crate::report::Report;
use crate::table::column::{self, Column};
use crate::table::rows::Row;
use crate::table::value::json::is_equivalent;

/// The most documents and bytes in one query, unless a single document is larger.
const QUERY_DOCUMENTS: usize = 500;
const QUERY_BYTES: usize = 1 << 20;
const ROUNDED: &str = "MySQL's `json` type rounds some of its numbers to doubles";

/// A document that the server does not store as it is.
pub(super) struct Change {
    pub(super) row: usize,
    pub(super) column: usize,
    pub(super) stored: String,
}

/// Reports that a cast has let the server round numbers in this column.
pub(super) fn report(column: &Column, report: &Report) {
    report.altered(format_args!("column `{}`", column.name), ROUNDED);
}

/// Returns the reason for rejecting a row with a change in this column.
pub(super) fn refusal(column: &Column) -> String {
    let name = &column.name;
    format!(
        "column `{name}`: {ROUNDED}; make it `longtext` to keep all digits, or add `cast: {{{name}: round}}`"
    )
}

/// Returns the documents that the server changes.
pub(super) fn find_changes(
    table: &mut Mysql,
    columns: &[Column],
    rows: &[Row],
) -> Result<Vec<Change>, Error> {
    let mut changes = Vec::new();
    if table.is_mariadb {
        return Ok(changes);
    }

    for (index, _) in columns.iter().enumerate().filter(|(_, column)| column.kind == column::Kind::Json) {
        let present =
            rows.iter().enumerate().filter_map(|(number, row)| Some((number, row[index].as_deref()?)));
        let (numbers, documents): (Vec<usize>, Vec<&str>) =
            present.filter(|(_, document)| may_change(document)).unzip();
        if documents.is_empty() {
            continue;
        }

        for (position, stored) in parse(table, &documents)?.into_iter().enumerate() {
            if !is_equivalent(documents[position], &stored) {
                changes.push(Change { row: numbers[position], column: index, stored });
            }
        }
    }

    Ok(changes)
}

/// Returns `false` if all numbers in a document are integers, or so short that any parser keeps them.
fn may_change(document: &str) -> bool {
    document.split([',', ':', '[', ']', '}']).map(str::trim_ascii).any(|token| {
        let is_short = token.len() <= f64::DIGITS as usize && !token.contains(['e', 'E']);
        !is_short && token.parse::<i64>().is_err() && token.parse::<f64>().is_ok()
    })
}

/// Returns each document as the server would store it. One that the server rejects is returned unchanged.
fn parse(table: &mut Mysql, documents: &[&str]) -> Result<Vec<String>, Error> {
    let bytes: usize = documents.iter().map(|document| document.len()).sum();
    if documents.len() == 1 || documents.len() <= QUERY_DOCUMENTS && bytes <= QUERY_BYTES {
        match select(table, documents) {
            Err(error) if error.kind == Kind::Rejected => {}
            result => return result,
        }
    }
    if let [rejected] = documents {
        return Ok(vec![(*rejected).to_owned()]);
    }

    // The query is too large, or one invalid document has failed all of it. Try each half on its own.
    let (first, second) = documents.split_at(documents.len() / 2);
    let mut stored = parse(table, first)?;
    stored.extend(parse(table, second)?);
    Ok(stored)
}

fn select(table: &mut Mysql, documents: &[&str]) -> Result<Vec<String>, Error> {
    let mut query = "SELECT ".to_owned();
    for document in documents {
        query.push_str("cast(");
        values::quote(document, &mut query);
        query.push_str(" AS json) AS document,");
    }

    let row: Option<mysql::Row> =
        table.conn.query_first(query.trim_end_matches(',')).map_err(|error| table.failed(&error))?;
    let text = |index: usize| match row.as_ref().and_then(|row| row.as_ref(index)) {
        Some(Value::Bytes(bytes)) => String::from_utf8_lossy(bytes).into_owned(),
        _ => String::new(),
    };
    Ok((0..documents.len()).map(text).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unusual_numbers_need_the_server() {
        for document in [r#"{"a": 12345678901234567.89}"#, "[1,[1e-400]]", "123456789012345678901234"] {
            assert!(may_change(document), "{document}");
        }
        for document in [r#"{"a": 19.90, "b": true}"#, "[9223372036854775807]", r#"["1e5"]"#] {
            assert!(!may_change(document), "{document}");
        }
    }
}
