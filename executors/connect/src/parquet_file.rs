//! Apache Parquet files, through the Arrow project's library: <https://parquet.apache.org/docs/file-format/>.
//!
//! The table is a local file, or for reading a directory of files. `berth-transfer` moves them from and to stores.

mod decode;
mod durations;
mod encode;

use std::collections::{BTreeMap, HashSet};
use std::fmt::Display;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use berth_connector::{Capability, Column, Error, ErrorKind, Hello, Mode, Selection};
use parquet::arrow::arrow_reader::{
    ArrowReaderMetadata, ArrowReaderOptions, ParquetRecordBatchReaderBuilder,
};

use crate::server::{Connector, Emit, Load, Result};

/// Number of rows that are decoded at a time.
const BATCH_ROWS: usize = 512;

type Reader = ParquetRecordBatchReaderBuilder<File>;

pub(crate) struct Parquet {
    path: PathBuf,
}

impl Parquet {
    pub(crate) fn open(hello: &Hello) -> Parquet {
        Parquet { path: PathBuf::from(&hello.table) }
    }

    /// Calls `visit` for each file, in the order of their names.
    fn each_file(&self, mut visit: impl FnMut(&Path, Reader) -> Result<(), String>) -> Result<()> {
        let mut paths = Vec::new();
        find_files(&self.path, &mut paths).map_err(disk_error)?;
        paths.sort();
        paths.iter().try_for_each(|path| {
            open(File::open(path).map_err(disk_error)?)
                .map_err(damaged)
                .and_then(|reader| visit(path, reader))
                .map_err(|cause| {
                    let name = path.strip_prefix(&self.path).unwrap_or(path).display();
                    Error::new(ErrorKind::Rejected, format!("{name}: {cause}"))
                })
        })
    }
}

impl Connector for Parquet {
    fn capabilities(&self) -> Vec<Capability> {
        vec![Capability::Read, Capability::Replace]
    }

    fn check(&self) -> Result<()> {
        self.each_file(|_, _| Ok(()))
    }

    fn describe(&self) -> Result<Option<Vec<Column>>> {
        let mut all = None;
        self.each_file(|_, reader| {
            let columns = reader.schema().fields().iter().map(|field| decode::column(field));
            let columns = columns.collect::<Result<Vec<_>, _>>()?;
            if columns.iter().map(|column| &column.name).collect::<HashSet<_>>().len() < columns.len() {
                return Err("two of its columns have the same name; write the file again".to_owned());
            }
            merge_columns(all.get_or_insert_with(|| columns.clone()), columns)
        })?;
        Ok(all)
    }

    fn count(&self) -> Result<u64> {
        let mut count = 0_u64;
        self.each_file(|_, reader| {
            count = count.saturating_add(reader.metadata().file_metadata().num_rows().unsigned_abs());
            Ok(())
        })?;
        Ok(count)
    }

    fn read(&self, selection: &Selection, emit: &mut Emit<'_>) -> Result<()> {
        self.each_file(|path, reader| {
            decode::check_int96(path, &reader)?;
            let position = |column: &Column| reader.schema().index_of(&column.name).ok();
            let positions: Vec<Option<usize>> = selection.columns.iter().map(position).collect();
            for batch in reader.with_batch_size(BATCH_ROWS).build().map_err(damaged)? {
                let batch = batch.map_err(damaged)?;
                for index in 0..batch.num_rows() {
                    let mut values = decode::row(&batch, index)?;
                    emit(positions.iter().map(|at| values[(*at)?].take()).collect())
                        .map_err(|error| error.message)?;
                }
            }
            Ok(())
        })
    }

    fn map(&self, columns: Vec<Column>, _: &BTreeMap<String, String>) -> Result<Vec<Column>> {
        Ok(columns.into_iter().map(encode::map).collect())
    }

    fn write(&self, columns: Vec<Column>, _: Mode) -> Result<Box<dyn Load>> {
        Ok(Box::new(encode::Writer::create(&self.path, columns)?))
    }
}

/// The types come from the Parquet schema, whichever library wrote the file. Only durations are not part of it.
fn open(file: File) -> parquet::errors::Result<Reader> {
    let mut metadata =
        ArrowReaderMetadata::load(&file, ArrowReaderOptions::new().with_skip_arrow_metadata(true))?;
    if let Some(schema) = durations::restore(&metadata) {
        let options = ArrowReaderOptions::new().with_schema(schema.into());
        metadata = ArrowReaderMetadata::try_new(metadata.metadata().clone(), options)?;
    }
    Ok(Reader::new_with_metadata(file, metadata))
}

fn find_files(path: &Path, into: &mut Vec<PathBuf>) -> io::Result<()> {
    if path.is_dir() {
        return fs::read_dir(path)?.try_for_each(|entry| find_files(&entry?.path(), into));
    }
    into.extend(path.exists().then(|| path.to_owned()));
    Ok(())
}

/// Adds a file's columns to those of the earlier files. A column is required only if it is in all files.
fn merge_columns(known: &mut Vec<Column>, own: Vec<Column>) -> Result<(), String> {
    for column in known.iter_mut() {
        column.required &= own.iter().any(|other| other.name == column.name && other.required);
    }
    for column in own {
        match known.iter().find(|other| other.name == column.name).map(|other| other.kind) {
            None => known.push(Column { required: false, ..column }),
            Some(kind) if kind == column.kind => {}
            Some(kind) => {
                let Column { name, kind: own, .. } = column;
                return Err(format!(
                    "its column `{name}` is {own}, but {kind} in an earlier file; load them separately"
                ));
            }
        }
    }
    Ok(())
}

fn damaged(error: impl Display) -> String {
    format!("{error}; write the file again, without compression or with Snappy, gzip, LZ4 or Zstandard")
}

fn disk_error(error: impl Display) -> Error {
    Error::new(
        ErrorKind::Disk,
        format!("cannot use a temporary file: {error}; check the node's free disk space"),
    )
}
