//! Parquet files as tables. A connector parses and writes them, in a temporary directory.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Component, Path};

use berth_transfer_spec::parquet;

use super::stream::Meter;
use super::{export, file, load};
use crate::copy::Summary;
use crate::error::Error;
use crate::spec::options::Options;
use crate::spec::{TransferSpec, location};
use crate::store::connector::Connector;
use crate::table::Table;

/// Returns `true` if the source is a selection of Parquet files.
pub(super) fn is_source(spec: &TransferSpec) -> bool {
    !location::is_table(&spec.from) && parquet::is_source(&spec.from, &spec.options.include)
}

/// Downloads the source's files, and opens them as one table.
pub(super) fn open(spec: &TransferSpec) -> Result<Box<dyn Table>, Error> {
    let (source, dir) = (location::source(spec)?, export::temp_dir()?);
    let entries = file::list_files(spec, &*source)?;
    let mut meter = Meter::new(Some(entries.iter().map(|entry| entry.size).sum()), spec.options.rate);
    let mut partitions = BTreeSet::new();
    for entry in entries {
        partitions
            .extend(entry.path.rsplit('/').skip(1).filter_map(|dir| Some(dir.split_once('=')?.0.to_owned())));
        // An object's name can contain `..`.
        if !Path::new(&entry.path).components().all(|part| matches!(part, Component::Normal(_))) {
            return Err(Error::invalid(format!(
                "cannot read `{}`: it is not a path; exclude it",
                entry.path
            )));
        }
        let path = dir.path().join(&entry.path);
        let created =
            fs::create_dir_all(path.parent().unwrap_or(dir.path())).and_then(|()| File::create_new(&path));
        export::copy_stream(
            meter.reader(file::reader(&*source, entry)),
            &mut created.map_err(export::temp_error)?,
        )?;
    }
    let mut table = Connector::parquet_files(dir, &location::masked(&spec.from));
    let columns = table.columns()?.unwrap_or_default();
    for name in partitions.iter().filter(|name| columns.iter().all(|column| column.name != **name)) {
        let reason = "it exists only in the names of directories; load them one by one, with `add`";
        spec.report.skipped(format_args!("column `{name}`"), reason);
    }
    Ok(Box::new(table))
}

/// Opens the Parquet files at the location of a `lookup`, to which the transfer's filters do not apply.
pub(super) fn open_lookup(spec: &TransferSpec, location: &str) -> Result<Box<dyn Table>, Error> {
    open(&TransferSpec { from: location.to_owned(), options: Options::default(), ..spec.clone() })
}

/// Writes the rows of the source to a local file, and reads them back if the spec asks for it.
pub(super) fn write(spec: &TransferSpec, path: &Path) -> Result<Summary, Error> {
    load::run(spec, &mut Connector::parquet_file(path, &spec.to))
}
