//! Table transfers: to another table, to a file, or from files. All rows are written in one transaction.
//!
//! ```text
//! table ──export──> csv ──> changes ──> csv ──import──> table
//! files ──────────>                         ──────────> file, search index
//! ```
//! Supporting a database only requires implementing [`Table`].

use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::path::Path;
use std::time::Duration;

use crate::copy::{self, Summary};
use crate::error::{Error, Kind};
use crate::format::{self, FileRows, Format};
use crate::modes::compression;
use crate::spec::TransferSpec;
use crate::spec::filter::Filter;
use crate::spec::location;
use crate::spec::options::{Options, RowsMode, Transforms, Verify};
use crate::store::{Entry, Source};
use crate::table::column::{self, Column};
use crate::table::rejected::RejectedRows;
use crate::table::{Export, Import, Table};
use crate::task::progress::{self, Counts};
use crate::task::shutdown;
pub(crate) use file::reader;
use lookup::load_lookups;
use stream::ProgressReader;
use transform::{LookupTable, Transformer};
pub(crate) use verify::verify;

mod transform;
mod file;
mod lookup;
mod verify;
mod stream;

/// Retry interval while another transfer holds the table's lock.
const LOCK_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Returns `true` if the source or the destination is a table.
pub(crate) fn applies_to(spec: &TransferSpec) -> bool {
    location::is_table(&spec.from) || location::is_table(&spec.to)
}

/// Returns the columns of a table, failing if it does not exist.
fn columns_of(table: &mut dyn Table, location: &str) -> Result<Vec<Column>, Error> {
    table.columns()?.ok_or_else(|| Error::new(Kind::NotFound, format!("{location} does not exist")))
}

/// Copies the rows.
///
/// # Errors
/// If this fails, the destination's rows are unchanged.
pub(crate) fn copy(spec: &TransferSpec) -> Result<Summary, Error> {
    let TransferSpec { from, to, options, dir, .. } = spec;
    // Load the lookup tables first, so that any errors surface before anything is created.
    let lookups = load_lookups(spec)?;
    let mut into = location::table(dir, to, None)?;
    // Lock the destination before reading, so that a slow transfer cannot overwrite newer rows with older
    // ones.
    while let Some(into) = &mut into
        && !into.lock()?
    {
        progress::note(&format!("waiting for another transfer that is writing to {to}"));
        shutdown::sleep(LOCK_RETRY_INTERVAL)?;
    }
    match (location::table(dir, from, options.query.as_deref())?, into) {
        (Some(mut table), Some(mut into)) => {
            let columns = Transformer(&options.transforms).columns(&columns_of(&mut *table, from)?)?;
            if into.import_columns()?.is_none() {
                into.create(&columns)?;
            }
            let high_water_mark = high_water_mark(options, &mut *into)?;
            let since = options.newer_by.as_deref().zip(high_water_mark.as_deref());
            let binary = can_use_binary(options, &*table, &columns, &mut *into)?;
            stream::export(&mut *table, &Export { since, binary }, |rows| {
                import_rows(spec, &lookups, rows, None, columns, binary, &mut *into)
            })
        }
        (None, Some(mut into)) => {
            let Some(columns) = into.import_columns()? else {
                let why = format!(
                    "{to} does not exist, and column types cannot be inferred from a file; create \
                     the table first"
                );
                return Err(Error::new(Kind::NotFound, why));
            };
            let source = location::source(spec)?;
            let entries = file::entries(Filter::new(options)?.list(&*source, &spec.report))?;
            let (files, bytes) = (entries.len() as u64, entries.iter().map(|entry| entry.size).sum());
            let is_plain = entries.iter().all(|entry| compression::inner_name(&entry.path).is_none());
            let expected = Transformer(&options.transforms).sources(&columns);
            let rows = FileRows::open(spec, &*source, entries, &expected)?;
            let mut rows = BufReader::new(rows.into_stream(|_, error| Err(error)));
            import_rows(spec, &lookups, &mut rows, is_plain.then_some(bytes), columns, false, &mut *into)
                .map(|summary| Summary { files, ..summary })
        }
        (Some(_), None) if options.newer_by.is_some() => Err(Error::invalid(
            "`newer_by` requires a table as the destination, to find the newest row already copied",
        )),
        (Some(_), None) if !is_row_format(to) => Err(Error::invalid(format!(
            "tables can only be exported as CSV or JSON, so {to} must end in .csv, .tsv, .ndjson or .json"
        ))),
        (Some(mut table), None) => {
            export_to_file(spec, &lookups, &mut *table, to, |spec| copy::files(spec, &Counts::default()))
        }
        (None, None) => Err(Error::invalid("neither the source nor the destination is a table")),
    }
}

/// Returns `true` if rows can be copied in the database's binary format. That requires the same kind of
/// database and column types, and no option that inspects rows.
fn can_use_binary(
    options: &Options,
    from: &dyn Table,
    columns: &[Column],
    into: &mut dyn Table,
) -> Result<bool, Error> {
    let inspects_rows =
        !options.transforms.is_empty() || options.bad_rows > 0 || options.verify == Verify::ReadBack;
    if inspects_rows || from.binary_format().is_none() || from.binary_format() != into.binary_format() {
        return Ok(false);
    }
    let existing = into.columns()?.unwrap_or_default();
    let is_matching = |column: &Column| {
        existing.iter().any(|one| one.name == column.name && one.native_type == column.native_type)
    };
    // Custom types have different OIDs in another database.
    Ok(columns.iter().all(|column| column.kind != column::Kind::Native && is_matching(column)))
}

/// Returns `true` if the file name indicates a row format. A directory or a name without an extension means
/// CSV.
fn is_row_format(location: &str) -> bool {
    let name = location.rsplit('/').next().unwrap_or_default();
    let name = compression::inner_name(name).unwrap_or(name);
    !name.contains('.') || Format::of(name).is_some()
}

/// Counts the rows that a transfer would read.
///
/// # Errors
/// Returns an error if the source is not a table or does not exist.
pub(crate) fn plan(spec: &TransferSpec) -> Result<u64, Error> {
    let TransferSpec { from, options, dir, .. } = spec;
    let mut table = location::table(dir, from, options.query.as_deref())?
        .ok_or_else(|| Error::invalid("dry runs are not supported for transfers from files to a table"))?;
    columns_of(&mut *table, from)?;
    table.count()
}

/// Returns the newest value of the `newer_by` column in the destination table, if any.
fn high_water_mark(options: &Options, into: &mut dyn Table) -> Result<Option<String>, Error> {
    let Some(column) = &options.newer_by else { return Ok(None) };
    if options.rows != RowsMode::Merge {
        return Err(Error::invalid(
            "`newer_by` requires `rows: merge`, because some rows are copied again and would be \
             duplicated",
        ));
    }
    into.max_value(Transformer(&options.transforms).renamed(column))
}

/// Transforms the rows and imports them into a table.
fn import_rows(
    spec: &TransferSpec,
    lookups: &[LookupTable],
    from: &mut dyn BufRead,
    total: Option<u64>,
    columns: Vec<Column>,
    binary: bool,
    into: &mut dyn Table,
) -> Result<Summary, Error> {
    let options = &spec.options;
    let mut reader = ProgressReader::new(from, total, options.rate);
    let variable = |name: &str| std::env::var(name).ok();
    let receipt = variable("BERTH_RUN_ID").map(|run| {
        let task = variable("BERTH_TASK").unwrap_or_default();
        format!("{run}/{task}/{}", variable("BERTH_TASK_INDEX").unwrap_or_default())
    });
    let bad = RejectedRows::new(options.bad_rows, Path::new(""));
    let mut import = Import {
        rows: options.rows,
        columns,
        binary,
        receipt,
        is_repeated: false,
        rejected: bad,
        report: spec.report.clone(),
    };
    let mut sum = verify::RowChecksum::default();
    let mut changed = Transformer(&options.transforms).apply(BufReader::new(&mut reader), lookups)?;
    let is_verified = options.verify == Verify::ReadBack;
    if is_verified && (options.rows != RowsMode::Replace || options.bad_rows > 0) {
        return Err(Error::invalid(
            "`verify: read_back` on a table requires `rows: replace` and no `bad_rows`, so that the \
             table contains exactly the copied rows",
        ));
    }
    if is_verified {
        changed = Box::new(verify::with_checksum(BufReader::new(changed), &mut sum));
    }
    let count = into.import(&mut *changed, &mut import)?;
    drop(changed);
    let data_version = if is_verified {
        // Compare values only if the source is a table, because a file may format them differently from the
        // database.
        let lookups = if location::is_table(&spec.from) { &import.columns[..] } else { &[] };
        verify::check(into, &spec.to, &sum, lookups)?
    } else {
        None
    };
    let (copied, rows, bad) = (u64::from(count > 0), Some(count), import.rejected.count);
    spec.report.skipped_many(bad, format_args!("{bad} rows"), "see bad-rows.csv");
    let (bytes, is_repeated) = (reader.done, import.is_repeated);
    Ok(Summary {
        files: 1,
        bytes,
        copied,
        rows,
        is_repeated,
        rejected_rows: bad,
        is_verified,
        data_version,
        ..Summary::default()
    })
}

/// Calls `visit` for each selected source file. A table is presented as one NDJSON file.
pub(crate) fn each_file(
    spec: &TransferSpec,
    mut visit: impl FnMut(&dyn Source, &Entry) -> Result<(), Error>,
) -> Result<Summary, Error> {
    let mut each = |spec: &TransferSpec| {
        let (source, mut files, mut bytes) = (location::source(spec)?, 0, 0);
        for entry in Filter::new(&spec.options)?.list(&*source, &spec.report) {
            let entry = entry?;
            (files, bytes) = (files + 1, bytes + entry.size);
            visit(&*source, &entry)?;
        }
        Ok(Summary { files, bytes, copied: files, ..Summary::default() })
    };
    match location::table(&spec.dir, &spec.from, spec.options.query.as_deref())? {
        Some(mut from) => export_to_file(spec, &load_lookups(spec)?, &mut *from, ".ndjson", each),
        None => each(spec),
    }
}

/// Exports the rows to a local temporary file first, so that copying it is resumable. The extension of `name`
/// selects the format.
fn export_to_file<T>(
    spec: &TransferSpec,
    lookups: &[LookupTable],
    from: &mut dyn Table,
    name: &str,
    next: impl FnOnce(&TransferSpec) -> Result<T, Error>,
) -> Result<T, Error> {
    let format = Format::of(name).unwrap_or(Format::Csv);
    let table = spec.from.trim_end_matches('/').rsplit(['/', '.']).next().unwrap_or("table");
    let failed = |error: io::Error| Error::from_disk("write rows to a temporary file", &error);
    // The directory is private to this user.
    let dir = tempfile::Builder::new().prefix("berth-export-").tempdir().map_err(failed)?;
    let path = dir.path().join(format!("{table}.{}", format.extension()));
    let mut file = BufWriter::new(File::create(&path).map_err(failed)?);
    let changes = Transformer(&spec.options.transforms);
    let columns = changes.columns(&columns_of(from, &spec.from)?)?;
    stream::export(from, &Export::default(), |rows| {
        let rows = BufReader::new(ProgressReader::new(rows, None, spec.options.rate));
        let changed = changes.apply(rows, lookups)?;
        let text = format::export(spec, format, &columns, BufReader::new(changed))?;
        copy_stream(compression::compress(name, text).map_err(Error::from_read)?, &mut file)
    })?;
    file.flush().map_err(failed)?;
    let options = Options { transforms: Transforms::default(), ..spec.options.clone() };
    next(&TransferSpec { from: path.display().to_string(), options, ..spec.clone() })
}

/// Copies `from` to `to`, distinguishing read errors from write errors.
fn copy_stream(mut from: impl Read, to: &mut dyn Write) -> Result<(), Error> {
    let mut buffer = vec![0; 64 << 10];
    loop {
        let count = from.read(&mut buffer).map_err(Error::from_read)?;
        if count == 0 {
            return Ok(());
        }
        to.write_all(&buffer[..count]).map_err(|error| Error::from_disk("write the rows", &error))?;
    }
}
