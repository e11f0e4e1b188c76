//! The tables and files that `lookup` joins, held in memory.

use std::cell::Cell;
use std::collections::HashMap;

use berth_transfer_spec::csv::Csv;

use super::{columns_of, file, parquet, source, stream};
use crate::error::{self, Error};
use crate::format::FileRows;
use crate::report::Report;
use crate::spec::options::Lookup;
use crate::spec::{TransferSpec, filter, location};
use crate::table::column::{Column, Kind};
use crate::table::rows::{Reader, Row, Rows};
use crate::table::{Export, ReadSettings, value};

/// A lookup table may take this fraction of the task's memory.
const TABLES_PER_MEMORY: u64 = 4;
/// Estimated memory of a row and of a value, apart from their text.
const ROW_OVERHEAD: usize = 100;
const VALUE_OVERHEAD: usize = 24;

/// The rows of one `lookup`, by join key.
pub(super) struct LookupTable {
    lookup: Lookup,
    /// The columns that are taken.
    pub(super) columns: Vec<Column>,
    /// The type under which the keys of both sides are compared.
    key: Column,
    rows: HashMap<String, Row>,
    /// Number of rows whose key was not found.
    pub(super) unmatched: Cell<u64>,
}

impl LookupTable {
    /// Loads the table. `by` is the source's join column.
    ///
    /// # Errors
    /// Returns an error if the table is too large, lacks a column, or has different values for one key.
    pub(super) fn load(spec: &TransferSpec, lookup: &Lookup, by: &Column) -> Result<LookupTable, Error> {
        let mut table = LookupTable {
            lookup: lookup.clone(),
            columns: Vec::new(),
            key: if by.has_mixed_types() { Column::text(&by.name) } else { by.clone() },
            rows: HashMap::new(),
            unmatched: Cell::new(0),
        };

        let max_bytes = spec.options.memory / TABLES_PER_MEMORY;
        read(spec, &lookup.location, |columns, next| table.fill(columns, next, max_bytes))?;
        Ok(table)
    }

    fn fill(&mut self, columns: &[Column], next: &mut Rows<'_>, max_bytes: u64) -> Result<(), Error> {
        let Lookup { location, by, take } = &self.lookup;
        let failed =
            |kind, cause: &str| Error::new(kind, format!("cannot look up values in {location}: {cause}"));
        let find = |name: &String| {
            let missing = || failed(error::Kind::Invalid, &format!("it has no column `{name}`"));
            columns.iter().position(|column| column.name == *name).ok_or_else(missing)
        };
        let by = find(by)?;
        let take = take.iter().map(find).collect::<Result<Vec<usize>, Error>>()?;

        // As in an SQL join, plain text takes the type of the other side.
        if !matches!(columns[by].kind, Kind::Text(_)) {
            self.key = columns[by].clone();
        }
        let optional = |at: &usize| Column {
            is_required: false,
            key_position: None,
            generated: None,
            field: None,
            ..columns[*at].clone()
        };
        self.columns = take.iter().map(optional).collect();

        let mut bytes = 0;
        while let Some(row) = next()? {
            let Some(key) = &row[by] else { continue };
            let values: Row = take.iter().map(|at| row[*at].clone()).collect();
            let value_bytes: usize = values.iter().flatten().map(|value| VALUE_OVERHEAD + value.len()).sum();
            bytes += ROW_OVERHEAD + key.len() + value_bytes;
            if bytes as u64 > max_bytes {
                return Err(failed(error::Kind::Invalid, "it is too large; increase the task's memory"));
            }

            let canonical_key = value::canonical(&self.key, key).into_owned();
            let stored = self.rows.entry(canonical_key).or_insert_with(|| values.clone());
            if *stored != values {
                let cause =
                    format!("the key `{key}` has several rows with different values; remove all but one");
                return Err(failed(error::Kind::Rejected, &cause));
            }
        }
        Ok(())
    }

    /// Returns the values for a key, or counts it as unmatched.
    pub(super) fn get(&self, key: &str) -> Option<&Row> {
        let found = self.rows.get(&*value::canonical(&self.key, key));
        self.unmatched.update(|count| count + u64::from(found.is_none()));
        found
    }

    pub(super) fn report(&self, report: &Report) {
        let count = self.unmatched.get();
        let Lookup { location, by, .. } = &self.lookup;
        let reason = format!("`{by}` has no match in {location}, so the looked-up values are NULL");
        report.altered_many(count, format_args!("{count} rows"), reason);
    }
}

/// Passes the columns and rows of a table or of files to `consume`.
fn read(
    spec: &TransferSpec,
    location: &str,
    consume: impl FnOnce(&[Column], &mut Rows<'_>) -> Result<(), Error>,
) -> Result<(), Error> {
    let settings =
        ReadSettings { accepts_row_security: spec.options.row_security, ..ReadSettings::default() };
    let table = match source::open_table(spec, location, None, settings)? {
        None if berth_transfer_spec::parquet::is_named(location) => {
            Some(parquet::open_lookup(spec, location)?)
        }
        table => table,
    };

    if let Some(mut table) = table {
        let described = columns_of(&mut *table, location)?;
        return stream::pipe(
            |to| table.export(&Export::default(), to),
            |from| {
                let mut from = Reader::new(from);
                let describe = |name: &String| {
                    let known = described.iter().find(|column| column.name == *name);
                    known.cloned().unwrap_or_else(|| Column::text(name))
                };
                let columns: Vec<Column> =
                    from.read_header().map_err(Error::from_read)?.iter().map(describe).collect();
                consume(&columns, &mut || from.next_checked().map_err(Error::from_read))
            },
        );
    }

    // The `csv` settings, `extract` and the filters describe the transfer's own files.
    let mut spec = TransferSpec { from: location.to_owned(), to: String::new(), ..spec.clone() };
    spec.options.csv = Csv::default();
    spec.options.extract = None;

    let source = location::source(&spec)?;
    let entries = filter::all_files(&*source).collect::<Result<_, Error>>()?;
    let mut files = FileRows::open(&spec, &*source, file::data_files(&spec, &[], entries), &[], false)?;
    let columns: Vec<Column> = files.names().iter().map(|name| Column::text(name)).collect();
    consume(&columns, &mut || files.next(&mut |_, error| Err(error)))
}
