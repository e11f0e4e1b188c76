//! Parquet files as tables. A connector parses and writes them, in a temporary directory.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::iter;
use std::path::{Component, Path};

use berth_transfer_spec::parquet;

use super::stream::Meter;
use super::{export, file, load};
use crate::copy::Summary;
use crate::error::{Error, Kind};
use crate::format::hive;
use crate::spec::options::Options;
use crate::spec::{TransferSpec, location};
use crate::store::rows::connector::Connector;
use crate::store::{self, Entry, Prune, Source};
use crate::table::column::{self, Column};
use crate::table::{Omission, Table};

mod spark;

/// The name of each table format, the directory of its log, and how the name of a file in there ends.
const TABLE_FORMATS: [(&str, &str, &str); 4] = [
    ("Delta Lake", "_delta_log", ""),
    ("Apache Hudi", ".hoodie", ""),
    ("Apache Iceberg", "metadata", ".metadata.json"),
    ("Apache Paimon", "snapshot", "LATEST"),
];
/// Number of subdirectories that are searched for such a log, from the top down.
const MAX_TABLE_ROOTS: usize = 100;

/// Returns `true` if the source is a selection of Parquet files.
pub(super) fn is_source(spec: &TransferSpec) -> bool {
    !location::is_table(&spec.from) && parquet::is_source(&spec.from, &spec.options.include)
}

/// Opens the source's files as one table. `expected` are the destination's columns.
pub(super) fn open(spec: &TransferSpec, expected: &[Column]) -> Result<Box<dyn Table>, Error> {
    let mut table = download(spec, expected)?;
    refuse_changed_values(spec, &mut *table, |name| {
        spec.options.transforms.name_after(name).map(str::to_owned)
    })?;
    Ok(table)
}

/// Fails if the values of a column would be read as others, unless `types` or `cast` says what they are to become.
/// `written_name` returns the name under which a column is written, if it is.
fn refuse_changed_values(
    spec: &TransferSpec,
    table: &mut dyn Table,
    written_name: impl Fn(&str) -> Option<String>,
) -> Result<(), Error> {
    for Omission { subject, reason, column, changes_values, .. } in table.omissions()? {
        let Some(name) = column.as_deref().and_then(&written_name) else { continue };
        let is_typed = spec.options.types.iter().any(|(typed, _)| *typed == name);
        if changes_values && !is_typed && spec.options.cast(&name).is_none() {
            let remedy = "`drop` it, or name it in `types` to accept that";
            return Err(Error::new(Kind::Rejected, format!("cannot read {subject}: {reason}, {remedy}")));
        }
    }
    Ok(())
}

fn download(spec: &TransferSpec, expected: &[Column]) -> Result<Box<dyn Table>, Error> {
    let source = location::source(spec)?;
    let dir = export::temp_dir()?;
    let mut entries = file::list_files(spec, &*source)?;
    for root in table_roots(spec, &entries) {
        refuse_table_formats(spec, &root)?;
        spark::keep_committed(spec, &root, &mut entries)?;
    }
    let mut meter = Meter::new(Some(entries.iter().map(|entry| entry.size).sum()), spec.options.rate);

    for entry in entries {
        // An object's name can contain `..`.
        if !Path::new(&entry.path).components().all(|part| matches!(part, Component::Normal(_))) {
            return Err(Error::invalid(format!(
                "cannot read `{}`: it is not a path; exclude it",
                entry.path
            )));
        }

        let unpadded = |part: &str| {
            let (name, value) = part.split_once('=')?;
            Some(format!("{name}={}", hive::unpadded(value, column::find(expected, name, false)?)))
        };
        let mut path = dir.path().to_owned();
        path.extend(entry.path.split('/').map(|part| unpadded(part).unwrap_or_else(|| part.to_owned())));

        let created =
            fs::create_dir_all(path.parent().unwrap_or(dir.path())).and_then(|()| File::create_new(&path));
        export::copy_stream(
            meter.reader(store::reader(&*source, entry)),
            &mut created.map_err(export::temp_error)?,
        )?;
    }
    Ok(Box::new(Connector::parquet_files(dir, &location::masked(&spec.from))))
}

/// Returns the directories that may have a log of which files and rows are current.
fn table_roots(spec: &TransferSpec, entries: &[Entry]) -> Vec<String> {
    if location::name_of(&spec.from).is_some() {
        return Vec::new();
    }

    let source = spec.from.trim_end_matches('/');
    // The source may be a partition of the table, or Iceberg's directory of data files.
    let above = iter::successors(Some(source), |dir| {
        let (parent, name) = dir.rsplit_once('/')?;
        (name.contains('=') || name == "data").then_some(parent)
    });

    let below = entries
        .iter()
        .flat_map(|Entry { path, .. }| path.match_indices('/').map(|(slash, _)| &path[..slash]));
    let below: BTreeSet<_> =
        below.filter(|dir| !dir.contains('=')).map(|dir| (dir.matches('/').count(), dir)).collect();
    let below = below.iter().take(MAX_TABLE_ROOTS).map(|(_, dir)| format!("{source}/{dir}"));
    above.map(str::to_owned).chain(below).collect()
}

/// Fails if a directory holds a table in a format whose log cannot be read.
fn refuse_table_formats(spec: &TransferSpec, root: &str) -> Result<(), Error> {
    for (format, dir, suffix) in TABLE_FORMATS {
        let Some(log) = open_log(spec, root, dir) else { continue };
        for entry in log_entries(&*log) {
            if entry?.path.ends_with(suffix) {
                return Err(Error::invalid(format!(
                    "cannot read {root} as Parquet: it is a table of {format}, whose files include deleted rows and old \
                     versions; export it with a tool that reads that format, such as DuckDB"
                )));
            }
        }
    }
    Ok(())
}

fn open_log(spec: &TransferSpec, root: &str, dir: &str) -> Option<Box<dyn Source>> {
    location::source(&TransferSpec { from: format!("{root}/{dir}/"), ..spec.clone() }).ok()
}

/// Lists the directory of a log. One that is missing, or that the account may not list, has no entries.
fn log_entries(log: &dyn Source) -> impl Iterator<Item = Result<Entry, Error>> {
    log.list(Prune::default()).take_while(|entry| match entry {
        Ok(_) => true,
        Err(error) => matches!(error.kind, Kind::Unavailable | Kind::Stopped),
    })
}

/// Opens the Parquet files at the location of a `lookup`, to which the transfer's filters do not apply.
pub(super) fn open_lookup(spec: &TransferSpec, location: &str) -> Result<Box<dyn Table>, Error> {
    let files = TransferSpec { from: location.to_owned(), options: Options::default(), ..spec.clone() };
    let mut table = download(&files, &[])?;

    let transforms = &spec.options.transforms;
    let written_name = |name: &str| {
        let is_taken = transforms.lookups.iter().flat_map(|lookup| &lookup.take).any(|taken| taken == name);
        transforms.name_after(name).filter(|_| is_taken).map(str::to_owned)
    };
    refuse_changed_values(spec, &mut *table, written_name)?;
    Ok(table)
}

/// Writes the rows of the source to a local file, and reads them back if the spec asks for it.
pub(super) fn write(spec: &TransferSpec, path: &Path) -> Result<Summary, Error> {
    load::run(spec, &mut Connector::parquet_file(path, &spec.to))
}
