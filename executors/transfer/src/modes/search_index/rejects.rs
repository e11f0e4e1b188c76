//! Records rejected documents as rows of `bad-rows.csv`.

use std::path::Path;

use super::json::Json;
use crate::error::Error;
use crate::spec::TransferSpec;
use crate::table::rejected::RejectedRows;

/// The only column of `bad-rows.csv` if the documents have no common columns.
const DOCUMENT_COLUMN: &str = "document";

pub(super) struct Rejects<'a> {
    spec: &'a TransferSpec,
    rows: RejectedRows,
    /// The columns of a table or of the first CSV file.
    columns: Option<Vec<String>>,
}

impl<'a> Rejects<'a> {
    pub(super) fn new(spec: &'a TransferSpec) -> Rejects<'a> {
        let mut rows = RejectedRows::new(spec.options.bad_rows, Path::new(""));
        rows.set_columns(&[DOCUMENT_COLUMN.to_owned()]);
        Rejects { spec, rows, columns: None }
    }

    /// Sets the columns of the file, unless it has been started.
    pub(super) fn set_columns(&mut self, names: &[String]) {
        if self.columns.is_none() && self.count() == 0 {
            self.rows.set_columns(names);
            self.columns = Some(names.to_vec());
        }
    }

    /// Notes that from now on, a failure leaves rows at the destination.
    pub(super) fn start_visible_writes(&mut self) {
        self.rows.is_non_atomic = true;
    }

    /// Skips a document. `origin` is its place in the source.
    ///
    /// # Errors
    /// Returns an error if this exceeds `bad_rows`.
    pub(super) fn document(&mut self, origin: &str, document: &Json, reason: &str) -> Result<(), Error> {
        let reason = format!("cannot index {origin}: {reason}");
        match (&self.columns, document) {
            (Some(columns), Json::Object(members))
                if members.iter().all(|(name, _)| columns.contains(name)) =>
            {
                let row = columns.iter().map(|name| document.get(name)?.to_cell()).collect();
                self.rows.skip(&row, &reason)
            }
            _ => self.text(document.to_string(), &reason),
        }
    }

    /// Skips a record that does not fit the columns. Its text goes into the first one.
    pub(super) fn text(&mut self, text: String, reason: &str) -> Result<(), Error> {
        let mut row = vec![Some(text)];
        row.resize(self.columns.as_ref().map_or(1, Vec::len), None);
        self.rows.skip(&row, reason)
    }

    pub(super) fn count(&self) -> u64 {
        self.rows.count
    }

    /// Fails if the spec is `exact`, and a row has been rejected or anything has been reported.
    pub(super) fn ensure_exact(&self) -> Result<(), Error> {
        if self.spec.options.exact {
            self.report();
        }
        self.spec.report.ensure_exact()
    }

    /// Adds the number of rejected rows to the transfer's report.
    pub(super) fn report(&self) {
        let count = self.count();
        self.spec.report.skipped_many(count, format_args!("{count} rows"), "see bad-rows.csv");
    }
}
