//! Table transfers: to another table, to a file, or from files (ADR 67).
//!
//! ```text
//! table ─┐                         ┌─> mapping ──> import ──> check ──> commit
//!        ├─> source ──> transform ─┤
//! files ─┘                         └─> file, search index
//! ```
//! Supporting a database only requires implementing [`Table`].

use berth_transfer_spec::rules;

use crate::copy::Summary;
use crate::error::{Error, Kind};
use crate::format::Format;
use crate::modes::compression;
use crate::spec::TransferSpec;
use crate::spec::filter::Filter;
use crate::spec::location;
use crate::spec::options::Options;
use crate::store::{Entry, Source};
use crate::table::Table;
use crate::table::column::Column;
use crate::task::progress::Counts;
pub(crate) use deletions::ensure_source_key;
pub(crate) use file::reader;
use source::RowSource;
pub(crate) use split::lock;

pub(crate) mod load;
pub(crate) mod source;
pub(crate) mod validity;
mod checkpoints;
mod deletions;
mod export;
mod file;
mod incremental;
mod lookup;
mod mapping;
mod parquet;
mod schema;
mod split;
mod stream;
mod transform;
mod verify;

/// Returns `true` if the source or the destination is a table, or files are converted to or from Parquet.
pub(crate) fn applies_to(spec: &TransferSpec) -> bool {
    let converts = berth_transfer_spec::parquet::converts(&spec.from, &spec.to, &spec.options);
    location::is_table(&spec.from) || location::is_table(&spec.to) || converts
}

/// Returns the columns of a table, failing if it does not exist.
fn columns_of(table: &mut dyn Table, location: &str) -> Result<Vec<Column>, Error> {
    table.columns()?.ok_or_else(|| Error::new(Kind::NotFound, format!("{location} does not exist")))
}

/// Copies the rows.
///
/// # Errors
/// If this fails, the rows of an SQL destination are unchanged.
pub(crate) fn copy(spec: &TransferSpec) -> Result<Summary, Error> {
    let Some(mut table) = location::table(&spec.dir, &spec.to, None)? else {
        return export(spec, |spec| super::files(spec, &Counts::default()));
    };
    let Options { shard, splits, .. } = spec.options;
    match table.as_sql() {
        Some(table) if rules::is_schema(&spec.to) => return schema::copy(spec, table),
        Some(table) if shard.is_some() || splits.is_some() => return split::run(spec, table),
        // Lock the destination before reading, so that a slow transfer cannot overwrite newer rows with older
        // ones.
        Some(table) => lock(table)?,
        None => {}
    }
    load::run(spec, &mut *table)
}

/// Writes the rows to a local file in the destination's format, and calls `publish` with the spec that copies it.
pub(crate) fn export(
    spec: &TransferSpec,
    publish: impl FnOnce(&TransferSpec) -> Result<Summary, Error>,
) -> Result<Summary, Error> {
    let to = &spec.to;
    if berth_transfer_spec::parquet::is_named(to) {
        return export::to_parquet(spec, publish);
    }
    if !is_row_format(to) {
        return Err(Error::invalid(format!(
            "tables can only be exported as CSV, JSON or Parquet, so {to} must end in .csv, .tsv, .ndjson, .json or .parquet"
        )));
    }
    export::to_file(spec, to, publish)
}

/// Returns `true` if the file name indicates a row format. A directory or a name without an extension means
/// CSV.
fn is_row_format(location: &str) -> bool {
    let name = location.rsplit('/').next().unwrap_or_default();
    let name = compression::inner_name(name).unwrap_or(name);
    !name.contains('.') || Format::of(name).is_some()
}

/// Counts the rows of the source.
///
/// # Errors
/// Returns an error if the source does not exist, or lacks a column that the spec names.
pub(crate) fn plan(spec: &TransferSpec) -> Result<u64, Error> {
    if rules::is_schema(&spec.from) { schema::sum(spec, count_rows) } else { count_rows(spec) }
}

/// Verifies an earlier transfer, and returns the number of matching rows.
pub(crate) fn verify(spec: &TransferSpec) -> Result<u64, Error> {
    if rules::is_schema(&spec.from) { schema::sum(spec, verify::verify) } else { verify::verify(spec) }
}

fn count_rows(spec: &TransferSpec) -> Result<u64, Error> {
    let files = source::file_source(spec)?;
    let Some(mut table) = location::table(&spec.dir, &spec.to, None)? else {
        return RowSource::open(spec, files.as_deref(), &[])?.count();
    };
    let existing = table.import_columns()?;
    let (mut source, definitions) =
        mapping::open_source(spec, files.as_deref(), &mut *table, existing.as_deref())?;
    if existing.is_none() && table.has_schema() {
        let describe = |column: &Column| format!("{} {}", column.name, column.type_name());
        let columns: Vec<String> = definitions.iter().map(describe).collect();
        spec.report.warn(format_args!(
            "{} does not exist, and would be created from: {}",
            spec.to,
            columns.join(", ")
        ));
    }
    source.count()
}

/// Calls `visit` for each selected source file. A table is presented as one NDJSON file.
pub(crate) fn each_file(
    spec: &TransferSpec,
    mut visit: impl FnMut(&dyn Source, &Entry) -> Result<(), Error>,
) -> Result<Summary, Error> {
    let mut each = |spec: &TransferSpec| {
        let (source, mut files, mut bytes) = (location::source(spec)?, 0, 0);
        for entry in Filter::new(&spec.options)?.source_files(&*source, spec) {
            let entry = entry?;
            (files, bytes) = (files + 1, bytes + entry.size);
            visit(&*source, &entry)?;
        }
        Ok(Summary { files, bytes, copied: files, ..Summary::default() })
    };
    if location::is_table(&spec.from) { export::to_file(spec, ".ndjson", each) } else { each(spec) }
}
