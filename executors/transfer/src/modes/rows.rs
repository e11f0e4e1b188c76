//! Transfers of rows (`docs/design/row-transfers.md`).
//!
//! ```text
//! table ─┐                         ┌─> mapping ──> load ──> table, search index, Parquet
//!        ├─> source ──> transform ─┤
//! files ─┘                         └─> export ──> CSV, JSON
//! ```
//! A store is read through [`Table`], and loaded through [`Destination`].

use berth_transfer_spec::Store;

use crate::copy::Summary;
use crate::error::{Error, Kind};
use crate::format::Format;
use crate::format::compression;
use crate::spec::TransferSpec;
use crate::spec::filter::Filter;
use crate::spec::location;
use crate::spec::options::Mode;
use crate::store::rows::search::index;
use crate::store::{Entry, Source};
use crate::table::column::Column;
use crate::table::{Destination, Layout, SqlTable, Table, WritableTable};

pub(crate) use file::refuse_unconverted;
use source::RowSource;
pub(crate) use verify::verify;

pub(crate) mod load;
pub(crate) mod source;

mod canonical;
mod clear_text;
mod deletions;
mod export;
mod fields;
mod file;
mod incremental;
mod lookup;
mod mapping;
mod overlap;
mod parquet;
pub(crate) mod schema;
pub(crate) mod split;
mod stream;
mod tally;
pub(crate) mod transform;
mod verify;

/// Returns the columns of a table, failing if it does not exist.
fn columns_of(table: &mut dyn Table, location: &str) -> Result<Vec<Column>, Error> {
    table.columns()?.ok_or_else(|| Error::new(Kind::NotFound, format!("{location} does not exist")))
}

/// Opens the table or search index that receives the rows. A load locks an SQL table before it reads the source, so
/// that a slow transfer cannot overwrite newer rows with older ones.
pub(crate) fn open_destination(spec: &TransferSpec) -> Result<Box<dyn Destination + '_>, Error> {
    if Store::of(&spec.to).is_some_and(Store::is_index) {
        return index::open(spec);
    }

    let mut table = destination_table(spec)?;
    if spec.options.mode == Mode::Copy
        && let Some(sql_table) = table.as_sql()
    {
        split::lock(sql_table)?;
    }
    Ok(table)
}

fn destination_table(spec: &TransferSpec) -> Result<Box<dyn WritableTable>, Error> {
    location::table(&spec.dir, &spec.to, None)?
        .ok_or_else(|| Error::invalid("the destination is not a table"))
}

fn sql(table: &mut dyn Table) -> Result<&mut dyn SqlTable, Error> {
    table.as_sql().ok_or_else(|| Error::invalid("only PostgreSQL and MySQL can be loaded in this way"))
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

/// Counts the rows of the source, and changes nothing.
///
/// # Errors
/// Returns an error if the source does not exist, or lacks a column that the spec names.
pub(crate) fn plan(spec: &TransferSpec) -> Result<u64, Error> {
    let files = source::file_source(spec)?;
    if Store::of(&spec.to).is_some_and(Store::has_files) {
        let input = source::Input::open(spec, files.as_deref(), &[], false, None)?;
        return RowSource::new(spec, input, &[])?.count();
    }

    let mut destination = open_destination(spec)?;
    let mut draft = load::Draft::open(spec, files.as_deref(), &mut *destination, &mut None, None)?;
    if draft.layout == Layout::Missing {
        let describe = |column: &Column| format!("{} {}", column.name, column.type_name());
        let columns: Vec<String> = draft.wanted.iter().map(describe).collect();
        spec.report.notice_unless_exact(format_args!(
            "{} does not exist, and would be created from: {}",
            spec.to,
            columns.join(", ")
        ))?;
    }

    draft.source.count()
}

/// Calls `visit` for each selected source file. A table is presented as one NDJSON file.
pub(crate) fn each_file(
    spec: &TransferSpec,
    mut visit: impl FnMut(&dyn Source, &Entry) -> Result<(), Error>,
) -> Result<Summary, Error> {
    let mut each = |spec: &TransferSpec| {
        let source = location::source(spec)?;
        let mut files = 0;
        let mut bytes = 0;
        for entry in Filter::new(&spec.options)?.source_files(&*source, spec) {
            let entry = entry?;
            files += 1;
            bytes += entry.size;
            visit(&*source, &entry)?;
        }
        Ok(Summary { files, bytes, copied: files, ..Summary::default() })
    };

    if location::is_table(&spec.from) { export::to_file(spec, ".ndjson", each) } else { each(spec) }
}
