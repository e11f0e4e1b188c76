//! Table transfers: to another table, to a file, or from files. All rows are written in one transaction.
//!
//! ```text
//! table ──export──> csv ──> changes ──> csv ──import──> table
//! files ──────────>                         ──────────> file, search index
//! ```
//! A database needs no more than a [`Table`] of its own.

use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::path::Path;
use std::time::Duration;

use crate::copy::{self, Summary};
use crate::error::{Error, Kind};
use crate::modes::compression;
use crate::spec::TransferSpec;
use crate::spec::filter::Filter;
use crate::spec::location;
use crate::spec::options::{Changes, Options, RowsMode, Verify};
use crate::store::{Entry, Source};
use crate::table::column::{self, Column};
use crate::table::rejected::Bad;
use crate::table::{Export, Import, Table};
use crate::task::progress::{self, Counts};
use crate::task::shutdown;
pub(crate) use file::{is_json, reader};
use lookup::learn;
use stream::Told;
use transform::Known;
pub(crate) use verify::verify;

mod transform;
mod file;
mod lookup;
mod verify;
mod stream;

/// How often a table is looked at that another copy writes to.
const LOCK_TRIED_EVERY: Duration = Duration::from_secs(1);

/// Whether one of the ends is a table.
pub(crate) fn is_meant(spec: &TransferSpec) -> bool {
    location::is_table(&spec.from) || location::is_table(&spec.to)
}

/// The columns of a table that must be there.
fn columns_of(table: &mut dyn Table, place: &str) -> Result<Vec<Column>, Error> {
    table.columns()?.ok_or_else(|| Error::new(Kind::Absent, format!("{place} does not exist")))
}

/// Copies the rows.
///
/// # Errors
/// Why nothing has changed at the destination.
pub(crate) fn copy(spec: &TransferSpec) -> Result<Summary, Error> {
    let TransferSpec { from, to, options, dir } = spec;
    // What is wrong with it is said before anything is made.
    let known = learn(spec)?;
    let mut into = location::table(dir, to, None)?;
    // A slow copy must not bring older rows after those of a newer one, so it reads nothing before it has the table.
    while let Some(into) = &mut into
        && !into.lock()?
    {
        progress::note(&format!("another copy writes to {to}"));
        shutdown::pause(LOCK_TRIED_EVERY)?;
    }
    match (location::table(dir, from, options.query.as_deref())?, into) {
        (Some(mut table), Some(mut into)) => {
            let columns = options.changes.columns(&columns_of(&mut *table, from)?)?;
            if into.taken()?.is_none() {
                into.make(&columns)?;
            }
            let newest = newest(options, &mut *into)?;
            let since = options.newer_by.as_deref().zip(newest.as_deref());
            let as_kept = is_taken_as_kept(options, (&*table, &columns), &mut *into)?;
            stream::export(&mut *table, &Export { since, as_kept, ..Export::default() }, |rows| {
                fill((spec, &known), (rows, None), (columns, as_kept), &mut *into)
            })
        }
        (None, Some(mut into)) => {
            let Some(columns) = into.taken()? else {
                let why = format!(
                    "{to} does not exist: a file does not say which types its columns have, so make the table first"
                );
                return Err(Error::new(Kind::Absent, why));
            };
            let source = location::source(spec)?;
            let entries = file::entries(Filter::new(options)?.of(&*source))?;
            let (files, bytes) = (entries.len() as u64, entries.iter().map(|entry| entry.size).sum());
            let is_plain = entries.iter().all(|entry| compression::inner_name(&entry.path).is_none());
            let expected = options.changes.sources(&columns);
            let mut rows = BufReader::new(file::rows(&*source, entries, &expected));
            fill((spec, &known), (&mut rows, is_plain.then_some(bytes)), (columns, false), &mut *into)
                .map(|summary| Summary { files, ..summary })
        }
        (Some(_), None) if options.newer_by.is_some() => {
            Err(Error::invalid("`newer_by` needs a table as the destination, which says how far it is"))
        }
        (Some(_), None) if !has_form_of_rows(to) => Err(Error::invalid(format!(
            "a table becomes csv or ndjson: end the name of {to} with .csv or .ndjson"
        ))),
        (Some(mut table), None) => {
            in_file((spec, &known), &mut *table, to, |spec| copy::files(spec, &Counts::default()))
        }
        (None, None) => Err(Error::invalid("none of the places is a table")),
    }
}

/// Whether rows can go over without becoming text: nobody looks at them, and both tables are of the same kind and have the same types.
fn is_taken_as_kept(
    options: &Options,
    (from, columns): (&dyn Table, &[Column]),
    into: &mut dyn Table,
) -> Result<bool, Error> {
    let is_seen = !options.changes.is_empty() || options.bad_rows > 0 || options.verify == Verify::ReadBack;
    if is_seen || from.own_form().is_none() || from.own_form() != into.own_form() {
        return Ok(false);
    }
    let there = into.columns()?.unwrap_or_default();
    let is_there = |column: &Column| there.iter().any(|one| one.name == column.name && one.own == column.own);
    // Types of a database's own have other numbers elsewhere.
    Ok(columns.iter().all(|column| column.kind != column::Kind::Own && is_there(column)))
}

/// Whether the name of a file is one for rows. A folder and a name without an ending are for csv.
fn has_form_of_rows(place: &str) -> bool {
    let name = place.rsplit('/').next().unwrap_or_default();
    let name = compression::inner_name(name).unwrap_or(name);
    !name.contains('.') || name.ends_with(".csv") || is_json(name)
}

/// How many rows a copy would read.
///
/// # Errors
/// The source is no table, or is not there.
pub(crate) fn plan(spec: &TransferSpec) -> Result<u64, Error> {
    let TransferSpec { from, options, dir, .. } = spec;
    let mut table = location::table(dir, from, options.query.as_deref())?.ok_or_else(|| {
        Error::invalid("only copies from a table can be planned, and not those of files to a table")
    })?;
    columns_of(&mut *table, from)?;
    table.count()
}

/// How far the destination is, if only newer rows are to come.
fn newest(options: &Options, into: &mut dyn Table) -> Result<Option<String>, Error> {
    let Some(column) = &options.newer_by else { return Ok(None) };
    if options.rows != RowsMode::Merge {
        return Err(Error::invalid(
            "`newer_by` needs `rows: merge`: some rows come again, and would be there twice",
        ));
    }
    into.greatest(options.changes.renamed(column))
}

/// Changes the rows and puts them into a table.
fn fill(
    (spec, known): (&TransferSpec, &[Known]),
    (from, total): (&mut dyn BufRead, Option<u64>),
    (columns, as_kept): (Vec<Column>, bool),
    into: &mut dyn Table,
) -> Result<Summary, Error> {
    let options = &spec.options;
    let mut told = Told::new(from, total, options.rate);
    let variable = |name: &str| std::env::var(name).ok();
    let receipt = variable("BERTH_RUN_ID").map(|run| {
        let task = variable("BERTH_TASK").unwrap_or_default();
        format!("{run}/{task}/{}", variable("BERTH_TASK_INDEX").unwrap_or_default())
    });
    let bad = Bad::new(options.bad_rows, Path::new(""));
    let mut how = Import { rows: options.rows, columns, as_kept, receipt, is_repeated: false, bad };
    let mut sum = verify::Rows::default();
    let mut changed = options.changes.apply(BufReader::new(&mut told), known)?;
    let is_proved = options.verify == Verify::ReadBack;
    if is_proved && (options.rows != RowsMode::Replace || options.bad_rows > 0) {
        return Err(Error::invalid(
            "`verify: read_back` of a table needs `rows: replace` and no `bad_rows`: else other rows are there, too",
        ));
    }
    if is_proved {
        changed = Box::new(verify::adding(BufReader::new(changed), &mut sum));
    }
    let count = into.import(&mut *changed, &mut how)?;
    drop(changed);
    let seal = match is_proved {
        true => {
            // The text of files need not be that of the database.
            let known = if location::is_table(&spec.from) { &how.columns[..] } else { &[] };
            verify::check(into, &spec.to, (&sum, known))?
        }
        false => None,
    };
    let (copied, rows, bad) = (u64::from(count > 0), Some(count), how.bad.count);
    let (bytes, is_repeated) = (told.done, how.is_repeated);
    Ok(Summary { files: 1, bytes, copied, rows, is_repeated, bad, is_proved, seal, ..Summary::default() })
}

/// Gives `take` each selected file of the source. A table becomes one file with a line of JSON for each row.
pub(crate) fn each_file(
    spec: &TransferSpec,
    mut take: impl FnMut(&dyn Source, &Entry) -> Result<(), Error>,
) -> Result<Summary, Error> {
    let mut each = |spec: &TransferSpec| {
        let (source, mut files, mut bytes) = (location::source(spec)?, 0, 0);
        for entry in Filter::new(&spec.options)?.of(&*source) {
            let entry = entry?;
            (files, bytes) = (files + 1, bytes + entry.size);
            take(&*source, &entry)?;
        }
        Ok(Summary { files, bytes, copied: files, ..Summary::default() })
    };
    match location::table(&spec.dir, &spec.from, spec.options.query.as_deref())? {
        Some(mut from) => in_file((spec, &learn(spec)?), &mut *from, ".ndjson", each),
        None => each(spec),
    }
}

/// Writes the rows to a file here first, so that the copy of the file can go on where it stopped. The end of `name`
/// says their form.
fn in_file<T>(
    (spec, known): (&TransferSpec, &[Known]),
    from: &mut dyn Table,
    name: &str,
    next: impl FnOnce(&TransferSpec) -> Result<T, Error>,
) -> Result<T, Error> {
    let json = is_json(compression::inner_name(name).unwrap_or(name));
    let table = spec.from.trim_end_matches('/').rsplit(['/', '.']).next().unwrap_or("table");
    let failed = |error: io::Error| Error::of_disk("keep the rows for now", &error);
    // Nobody else can read what is in it.
    let dir = tempfile::Builder::new().prefix("berth-export-").tempdir().map_err(failed)?;
    let path = dir.path().join(format!("{table}.{}", if json { "ndjson" } else { "csv" }));
    let mut file = BufWriter::new(File::create(&path).map_err(failed)?);
    let changes = &spec.options.changes;
    let columns = changes.columns(&columns_of(from, &spec.from)?)?;
    stream::export(from, &Export { json, ..Export::default() }, |rows| {
        let rows = BufReader::new(Told::new(rows, None, spec.options.rate));
        let changed = changes.apply(rows, known)?;
        let text = if json { Box::new(file::to_json(BufReader::new(changed), &columns)) } else { changed };
        pour(compression::bytes(name, text).map_err(failed)?, &mut file)
    })?;
    file.flush().map_err(failed)?;
    let options = Options { changes: Changes::default(), ..spec.options.clone() };
    next(&TransferSpec { from: path.display().to_string(), options, ..spec.clone() })
}

/// Writes all that can be read.
fn pour(mut from: impl Read, to: &mut dyn Write) -> Result<(), Error> {
    let mut piece = vec![0; 64 << 10];
    loop {
        let count = from.read(&mut piece).map_err(Error::of_read)?;
        if count == 0 {
            return Ok(());
        }
        to.write_all(&piece[..count]).map_err(|error| Error::of_disk("write the rows", &error))?;
    }
}
