//! Writes rows as JSON objects.

use serde_json::Value;

use crate::report::Report;
use crate::table::column::{Column, Kind};
use crate::table::value::array_to_json;

/// Writes the rows of one table as JSON objects, each on one line.
pub(crate) struct ObjectWriter {
    members: Vec<Member>,
}

struct Member {
    column: Column,
    /// The quoted name and the colon.
    prefix: String,
    /// Number of JSON values whose line breaks were replaced.
    reformatted: u64,
}

impl ObjectWriter {
    pub(crate) fn new(columns: &[Column]) -> ObjectWriter {
        let member = |column: &Column| {
            let prefix = format!("{}:", Value::from(column.name.as_str()));
            Member { column: column.clone(), prefix, reformatted: 0 }
        };
        ObjectWriter { members: columns.iter().map(member).collect() }
    }

    /// Appends a row of the common row format, without a line break. NULL becomes `null`, except in a JSON
    /// column, where `null` is a value and NULL is omitted.
    pub(crate) fn write(&mut self, row: &[Option<String>], into: &mut Vec<u8>) {
        into.push(b'{');
        let start = into.len();
        for (Member { column, prefix, reformatted }, value) in self.members.iter_mut().zip(row) {
            if value.is_none() && column.kind == Kind::Json {
                continue;
            }

            if into.len() > start {
                into.push(b',');
            }
            into.extend_from_slice(prefix.as_bytes());

            let Some(value) = value else {
                into.extend_from_slice(b"null");
                continue;
            };
            if column.kind == Kind::Json && value.contains(['\n', '\r']) {
                *reformatted += 1;
            }
            write_value(column, value, into);
        }
        into.push(b'}');
    }

    /// Reports the values that were changed to fit on one line.
    pub(crate) fn report(&self, report: &Report) {
        for Member { column, reformatted, .. } in &self.members {
            let subject = format!("{reformatted} values of `{}`", column.name);
            report.altered_many(*reformatted, subject, "line breaks between JSON tokens became spaces");
        }
    }
}

/// Appends a value of the common row format as JSON.
fn write_value(column: &Column, value: &str, into: &mut Vec<u8>) {
    match column.element.and_then(|element| array_to_json(value, element)) {
        Some(json) => into.extend_from_slice(json.as_bytes()),
        None => column.kind.to_json(value, into),
    }
}

/// Returns a value of the common row format as JSON.
pub(crate) fn to_json(column: &Column, value: &str) -> String {
    let mut json = Vec::new();
    write_value(column, value, &mut json);
    String::from_utf8_lossy(&json).into_owned()
}
