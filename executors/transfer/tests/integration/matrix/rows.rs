//! The rows that travel through the matrix.

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The smallest positive integer that a double cannot hold.
pub(super) const BEYOND_DOUBLE: i64 = (1 << 53) + 1;
/// The `version` of the rows that are written after the first load.
pub(super) const LATER_VERSION: i32 = 20;

/// A row. In a document, NULL is an absent field.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Row {
    pub(super) id: String,
    pub(super) version: i32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) big: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) ratio: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) zip: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) note: Option<String>,
}

impl Row {
    /// Returns a row whose other values are NULL.
    pub(super) fn new(id: &str, version: i32) -> Row {
        Row { id: id.to_owned(), version, ..Row::default() }
    }

    /// Parses what a store's client has returned. A number may be a string only if the record is untyped, or has a
    /// type annotation of Azure Table Storage for it.
    pub(super) fn parse(mut record: Value, key: &str, is_untyped: bool) -> Result<Row> {
        record["id"] = record[key].clone();
        for name in ["version", "big", "ratio"] {
            let may_be_text = is_untyped || record[format!("{name}@odata.type")].is_string();
            if may_be_text && let Some(text) = record[name].as_str() {
                let number: Value = serde_json::from_str(text).with_context(|| record.to_string())?;
                record[name] = number;
            }
        }
        Row::deserialize(&record).with_context(|| record.to_string())
    }
}

/// Returns a row without NULLs, each of whose values is easily damaged.
pub(super) fn full() -> Row {
    Row {
        big: Some(BEYOND_DOUBLE),
        ratio: Some(1.0 / 3.0),
        zip: Some("02134".to_owned()),
        note: Some(" it's \"quoted\", \\ and\ttab\nline\r\né 😀 ".to_owned()),
        ..Row::new("full", 10)
    }
}

/// Returns the rows of the first load. Only `full` and `deleted` have a `zip`.
pub(super) fn awkward() -> Vec<Row> {
    let text = |value: &str| Some(value.to_owned());
    vec![
        full(),
        Row::new("nulls", 11),
        Row { big: Some(i64::MIN), ratio: Some(-2.5e-7), note: text(""), ..Row::new("empty", 12) },
        Row { big: Some(0), zip: text("90210"), note: text("null"), ..Row::new("deleted", 13) },
        Row { big: Some(i64::MAX), ratio: Some(0.1), note: text("\\N"), ..Row::new("007", 14) },
    ]
}

/// Returns new rows of about 130 bytes.
pub(super) fn numbered(count: i64) -> Vec<Row> {
    let row = |number: i64| Row {
        big: Some(BEYOND_DOUBLE + number),
        ratio: Some(1.5),
        note: Some("some words ".repeat(9)),
        ..Row::new(&format!("new{number}"), LATER_VERSION)
    };
    (0..count).map(row).collect()
}

/// A change to the rows of a table.
#[derive(Default)]
pub(super) struct Change {
    /// Rows that are added, or replace the whole row with their ID.
    pub(super) upserts: Vec<Row>,
    pub(super) deleted_ids: Vec<String>,
}

impl Change {
    pub(super) fn upsert(upserts: Vec<Row>) -> Change {
        Change { upserts, deleted_ids: Vec::new() }
    }

    pub(super) fn applied_to(&self, mut rows: Vec<Row>) -> Vec<Row> {
        rows.retain(|row| {
            !self.deleted_ids.contains(&row.id) && self.upserts.iter().all(|new| new.id != row.id)
        });
        rows.extend_from_slice(&self.upserts);
        rows
    }
}

/// Checks that each expected row was found exactly once, in any order, and no other.
pub(super) fn ensure_same(mut found: Vec<Row>, mut expected: Vec<Row>) -> Result<()> {
    found.sort_by(|one, other| one.id.cmp(&other.id));
    expected.sort_by(|one, other| one.id.cmp(&other.id));
    let matching = found.iter().zip(&expected).take_while(|(one, other)| one == other).count();
    ensure!(
        found == expected,
        "found {} rows and expected {}; the first difference is\n  found    {:?}\n  expected {:?}",
        found.len(),
        expected.len(),
        found.get(matching),
        expected.get(matching)
    );
    Ok(())
}
