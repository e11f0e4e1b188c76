//! Files of rows. CSV is read and written by PostgreSQL, which tells NULL from an empty string, and Parquet by pyarrow.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use serde_json::{Value, json};

use super::databases::select_rows;
use super::python::Python;
use super::{Store, elements, parse_lines};
use crate::matrix::rows::{Change, Row};
use crate::table_stores::TableStores;

pub(super) enum Format {
    Csv,
    Ndjson,
    Parquet(Python),
}

/// A table is a directory with the file `part.EXTENSION`, or with the numbered files of a stream.
pub(super) struct Files<'a> {
    pub(super) tables: &'a TableStores,
    pub(super) format: Format,
}

impl Files<'_> {
    fn extension(&self) -> &'static str {
        match self.format {
            Format::Csv => ".csv",
            Format::Ndjson => ".ndjson",
            Format::Parquet(_) => ".parquet",
        }
    }

    fn path(&self, table: &str) -> PathBuf {
        self.tables.workspace.path(format!("{table}/part{}", self.extension()))
    }

    fn read_file(&self, path: &Path) -> Result<Vec<Value>> {
        match &self.format {
            Format::Csv => {
                let content = fs::read_to_string(path)?;
                let header = content.lines().next().context("the file has no header")?;
                let columns: Vec<String> =
                    header.split(',').map(|name| format!("\"{}\" text", name.trim_matches('"'))).collect();
                parse_lines(&self.tables.psql(&format!(
                    "CREATE TEMP TABLE t ({});\n\\copy t FROM '{}' (FORMAT csv, HEADER)\nSELECT to_json(t) FROM t",
                    columns.join(", "), path.display()
                ))?)
            }
            Format::Ndjson => parse_lines(&fs::read_to_string(path)?),
            Format::Parquet(python) => elements(&python.call(&json!(["read_parquet", path]))?),
        }
    }

    fn write_file(&self, path: &Path, rows: &[Row]) -> Result<()> {
        let content: String = match &self.format {
            Format::Csv => {
                self.tables.psql(&format!("COPY ({}) TO STDOUT (FORMAT csv, HEADER)", select_rows(rows)))?
            }
            Format::Ndjson => rows.iter().map(|row| json!(row).to_string() + "\n").collect(),
            Format::Parquet(python) => return python.call(&json!(["write_parquet", path, rows])).map(drop),
        };
        Ok(fs::write(path, content)?)
    }
}

impl Store for Files<'_> {
    fn location(&self, table: &str) -> String {
        self.path(table).display().to_string()
    }

    fn create(&self, table: &str) -> Result<()> {
        Ok(fs::create_dir(self.tables.workspace.path(table))?)
    }

    fn apply(&self, table: &str, change: &Change) -> Result<()> {
        let is_untyped = matches!(self.format, Format::Csv);
        let rows = self.read(table)?.into_iter().map(|record| Row::parse(record, "id", is_untyped));
        self.write_file(&self.path(table), &change.applied_to(rows.collect::<Result<_>>()?))
    }

    fn read(&self, table: &str) -> Result<Vec<Value>> {
        let mut records = Vec::new();
        for entry in fs::read_dir(self.tables.workspace.path(table))? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if name.starts_with("part") && name.ends_with(self.extension()) {
                records.extend(self.read_file(&entry.path())?);
            }
        }
        Ok(records)
    }
}
