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
use crate::store::{self, Entry, Prune};
use crate::table::Table;
use crate::table::column::{self, Column};

/// The name of each table format, the directory of its log, and how the name of a file in there ends.
const TABLE_FORMATS: [(&str, &str, &str); 5] = [
    ("Delta Lake", "_delta_log", ""),
    ("Apache Hudi", ".hoodie", ""),
    ("Apache Iceberg", "metadata", ".metadata.json"),
    ("Apache Paimon", "snapshot", "LATEST"),
    (SPARK_SINK, "_spark_metadata", ""),
];
/// Its files are only ever added, so reading all of them is usually right.
const SPARK_SINK: &str = "Spark Structured Streaming";
/// Number of subdirectories that are searched for such a log, from the top down.
const MAX_TABLE_ROOTS: usize = 100;

/// Returns `true` if the source is a selection of Parquet files.
pub(super) fn is_source(spec: &TransferSpec) -> bool {
    !location::is_table(&spec.from) && parquet::is_source(&spec.from, &spec.options.include)
}

/// Downloads the source's files, and opens them as one table. `expected` are the destination's columns.
pub(super) fn open(spec: &TransferSpec, expected: &[Column]) -> Result<Box<dyn Table>, Error> {
    let source = location::source(spec)?;
    let dir = export::temp_dir()?;
    let entries = file::list_files(spec, &*source)?;
    refuse_table_formats(spec, &entries)?;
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

/// Fails if the files belong to a table format, in which only a log tells which files and rows are current.
fn refuse_table_formats(spec: &TransferSpec, entries: &[Entry]) -> Result<(), Error> {
    if location::name_of(&spec.from).is_some() {
        return Ok(());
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

    for root in above.map(str::to_owned).chain(below) {
        for (format, dir, suffix) in TABLE_FORMATS {
            if !has_file(spec, format!("{root}/{dir}/"), suffix)? {
                continue;
            }

            if format != SPARK_SINK {
                return Err(Error::invalid(format!(
                    "cannot read {root} as Parquet: it is a table of {format}, whose files include deleted rows and old \
                     versions; export it with a tool that reads that format, such as DuckDB"
                )));
            }
            spec.report.warn(format_args!(
                "{root}/{dir} is not read, so files that a failed batch has left may duplicate rows"
            ));
        }
    }
    Ok(())
}

/// Returns `true` if a directory has an entry whose name ends with `suffix`. A directory that is missing, or that the
/// account may not list, has none.
fn has_file(spec: &TransferSpec, dir: String, suffix: &str) -> Result<bool, Error> {
    let Ok(source) = location::source(&TransferSpec { from: dir, ..spec.clone() }) else { return Ok(false) };

    for entry in source.list(Prune::default()) {
        match entry {
            Ok(entry) if entry.path.ends_with(suffix) => return Ok(true),
            Ok(_) => {}
            Err(error) if matches!(error.kind, Kind::Unavailable | Kind::Stopped) => return Err(error),
            Err(_) => return Ok(false),
        }
    }
    Ok(false)
}

/// Opens the Parquet files at the location of a `lookup`, to which the transfer's filters do not apply.
pub(super) fn open_lookup(spec: &TransferSpec, location: &str) -> Result<Box<dyn Table>, Error> {
    open(&TransferSpec { from: location.to_owned(), options: Options::default(), ..spec.clone() }, &[])
}

/// Writes the rows of the source to a local file, and reads them back if the spec asks for it.
pub(super) fn write(spec: &TransferSpec, path: &Path) -> Result<Summary, Error> {
    load::run(spec, &mut Connector::parquet_file(path, &spec.to))
}
