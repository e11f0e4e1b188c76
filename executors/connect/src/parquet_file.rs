//! Apache Parquet files, through the Arrow project's library: <https://parquet.apache.org/docs/file-format/>.
//!
//! The table is a local file, or for reading a directory of files. `berth-transfer` moves them from and to stores.
//!
//! A file's columns have three origins: its schema, Hive-style directories in its path such as `country=DE/`,
//! and a pandas range index in its metadata. The files of a directory may differ. The table has the union of
//! their columns, each with a type wide enough for all files, and a column is NULL in a file that lacks it.

mod decode;
mod encode;
mod metadata;
mod partitions;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fmt::Display;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use berth_connector::{Capability, Column, Error, ErrorKind, Hello, Mode, Omission, Selection, Since, Type};
use parquet::arrow::arrow_reader::{
    ArrowReaderMetadata, ArrowReaderOptions, ParquetRecordBatchReaderBuilder,
};
use parquet::basic::Compression;
use parquet::errors::ParquetError;
use parquet::file::metadata::RowGroupMetaData;

use crate::infer;
use crate::server::{Connector, Emit, Load, Result, disk_failure};
use metadata::RangeIndex;

/// Number of rows that are decoded at a time.
const BATCH_ROWS: usize = 512;
/// The types that are stored as well-known binary or text, which is also how databases exchange them.
const SPATIAL_TYPES: [&str; 4] = ["GEOMETRY", "GEOGRAPHY", "geoarrow.wkb", "geoarrow.wkt"];

type Reader = ParquetRecordBatchReaderBuilder<File>;

pub(crate) struct Parquet {
    path: PathBuf,
}

impl Parquet {
    pub(crate) fn open(hello: &Hello) -> Parquet {
        Parquet { path: PathBuf::from(&hello.table) }
    }

    fn files(&self) -> Result<Vec<PathBuf>> {
        let mut paths = Vec::new();
        find_files(&self.path, &mut paths).map_err(disk_failure)?;
        paths.sort();
        Ok(paths)
    }

    fn relative<'p>(&self, path: &'p Path) -> &'p Path {
        path.strip_prefix(&self.path).unwrap_or(path)
    }

    /// Calls `visit` for each file, in the order of their names.
    fn each_file(&self, mut visit: impl FnMut(&Path, Reader) -> Result<(), String>) -> Result<()> {
        for path in &self.files()? {
            let rejected = |cause: String| {
                Error::new(ErrorKind::Rejected, format!("{}: {cause}", self.relative(path).display()))
            };

            let file = File::open(path).map_err(disk_failure)?;
            let reader = open(file).map_err(|error| rejected(damaged(error)))?;
            visit(path, reader).map_err(rejected)?;
        }
        Ok(())
    }

    /// Returns the names and origins of a file's columns. A stored column hides any other with its name.
    fn layout(&self, path: &Path, reader: &Reader) -> Result<Vec<(String, Origin)>, String> {
        let file = reader.metadata().file_metadata();
        let names = reader.schema().fields().iter().map(|field| field.name().clone());
        let mut layout: Vec<_> = names.zip((0..).map(Origin::Stored)).collect();

        let is_stored = |name: &str| reader.schema().fields().find(name).is_some();
        for (name, value) in partitions::parse(self.relative(path)) {
            if !is_stored(&name) {
                layout.push((name, Origin::Constant(value)));
            }
        }
        if let Some(index) = RangeIndex::of(file)
            && index.fits(file)
            && !is_stored(&index.name)
        {
            layout.push((index.name.clone(), Origin::Index(index)));
        }

        let distinct_names = layout.iter().map(|(name, _)| name).collect::<HashSet<_>>().len();
        if distinct_names < layout.len() {
            return Err("two of its columns have the same name; write the file again".to_owned());
        }
        Ok(layout)
    }
}

/// Where the values of a column come from in one file.
enum Origin {
    /// The field of the file's schema at this position.
    Stored(usize),
    /// The same in every row: a partition value from the path, or NULL if the file lacks the column.
    Constant(Option<String>),
    /// A pandas index, which is computed from the row number.
    Index(RangeIndex),
}

/// A column of one or more files.
#[derive(Clone)]
struct Found {
    column: Column,
    /// False if the column has only NULLs. Its type is then merely the writer's guess, and yields to the type
    /// in a file that has values.
    has_values: bool,
}

impl Connector for Parquet {
    fn capabilities(&self) -> Vec<Capability> {
        vec![Capability::Read, Capability::Replace]
    }

    fn check(&self) -> Result<()> {
        self.each_file(|_, _| Ok(()))
    }

    fn describe(&self, _: Option<&Since>) -> Result<Option<Vec<Column>>> {
        let partition_types = partitions::types(self.files()?.iter().map(|path| self.relative(path)));

        let mut all = None;
        self.each_file(|path, reader| {
            let populated = populated_fields(&reader);
            let mut own = Vec::new();
            for (name, origin) in self.layout(path, &reader)? {
                own.push(match origin {
                    Origin::Stored(at) => Found {
                        column: decode::column(reader.schema().field(at))?,
                        has_values: populated.contains(&at),
                    },
                    Origin::Constant(value) => {
                        let kind = partition_types.get(&name).copied().unwrap_or(Type::Text);
                        Found { column: Column::new(&name, kind), has_values: value.is_some() }
                    }
                    Origin::Index(_) => Found { column: Column::new(&name, Type::Int64), has_values: true },
                });
            }

            merge_columns(all.get_or_insert_with(|| own.clone()), own)
        })?;

        Ok(all.map(|all| all.into_iter().map(|found| found.column).collect()))
    }

    fn omissions(&self) -> Result<Vec<Omission>> {
        let mut found = BTreeSet::new();
        self.each_file(|_, reader| {
            let file = reader.metadata().file_metadata();
            for (name, kind) in metadata::opaque_columns(file) {
                let reason = "only its internal representation is read; write it as a plain type";
                let omission = Omission::of_column(&name, &format!("the type {kind}"), reason);
                found
                    .insert(Omission { changes_values: !SPATIAL_TYPES.contains(&kind.as_str()), ..omission });
            }

            if let Some(RangeIndex { name, .. }) = RangeIndex::of(file).filter(|index| !index.fits(file))
                && reader.schema().fields().find(&name).is_none()
            {
                let reason = "its range does not match the file's rows; write it with `index=True`";
                found.insert(Omission::data(format!("the pandas index `{name}`"), reason));
            }
            Ok(())
        })?;
        Ok(found.into_iter().collect())
    }

    /// Adds up the numbers in the footers, whereas a read decodes the pages.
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
            check_codecs(&reader)?;
            decode::check_int96(path, &reader)?;

            let mut layout = BTreeMap::from_iter(self.layout(path, &reader)?);
            let origin = |column: &Column| layout.remove(&column.name).unwrap_or(Origin::Constant(None));
            let origins: Vec<Origin> = selection.columns.iter().map(origin).collect();

            let mut row_numbers = 0..;
            for batch in reader.with_batch_size(BATCH_ROWS).build().map_err(damaged)? {
                let batch = batch.map_err(damaged)?;
                for (index, number) in (0..batch.num_rows()).zip(&mut row_numbers) {
                    let values =
                        origins.iter().zip(&selection.columns).map(|(origin, column)| match origin {
                            Origin::Stored(at) => decode::value(
                                batch.schema_ref().field(*at),
                                batch.column(*at),
                                index,
                                column.kind,
                            ),
                            Origin::Constant(value) => Ok(value.clone()),
                            Origin::Index(range) => Ok(range.get(number).map(|value| value.to_string())),
                        });
                    emit(values.collect::<Result<_, _>>()?).map_err(|error| error.message)?;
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

/// Opens a file for reading.
///
/// The Arrow schema that some writers embed is ignored, so that the types do not depend on which library
/// wrote the file. Only durations are restored, because the Parquet schema cannot express them.
fn open(file: File) -> parquet::errors::Result<Reader> {
    let mut metadata =
        ArrowReaderMetadata::load(&file, ArrowReaderOptions::new().with_skip_arrow_metadata(true))?;

    // The library trusts the footer, and reads nothing if that says 0.
    let declared = metadata.metadata().file_metadata().num_rows();
    let rows: i128 = metadata.metadata().row_groups().iter().map(|group| i128::from(group.num_rows())).sum();
    if rows != i128::from(declared) {
        return Err(ParquetError::General(format!(
            "the footer counts {declared} rows, but the row groups {rows}"
        )));
    }

    if let Some(schema) = metadata::restore_durations(&metadata) {
        let options = ArrowReaderOptions::new().with_schema(schema.into());
        metadata = ArrowReaderMetadata::try_new(metadata.metadata().clone(), options)?;
    }
    Ok(Reader::new_with_metadata(file, metadata))
}

fn find_files(path: &Path, into: &mut Vec<PathBuf>) -> io::Result<()> {
    let found = match fs::metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        found => found?,
    };
    if found.is_dir() {
        return fs::read_dir(path)?.try_for_each(|entry| find_files(&entry?.path(), into));
    }

    into.push(path.to_owned());
    Ok(())
}

/// Returns the positions of the fields that may have a value, according to their types and statistics.
fn populated_fields(reader: &Reader) -> HashSet<usize> {
    let mut populated = HashSet::new();
    for group in reader.metadata().row_groups() {
        for (leaf, chunk) in group.columns().iter().enumerate() {
            let position = reader.parquet_schema().get_column_root_idx(leaf);
            let Some(field) = reader.schema().fields().get(position) else { continue };

            let nulls = chunk.statistics().and_then(|statistics| statistics.null_count_opt()).unwrap_or(0);
            let is_all_null = field.data_type().is_null() || nulls == chunk.num_values().unsigned_abs();
            // A nested value, such as an empty list, can exist although all its leaves are null.
            if field.data_type().is_nested() || !is_all_null {
                populated.insert(position);
            }
        }
    }
    populated
}

/// Adds a file's columns to those of the earlier files. A column is required only if it is in all files.
fn merge_columns(all: &mut Vec<Found>, own: Vec<Found>) -> Result<(), String> {
    for Found { column, .. } in all.iter_mut() {
        column.required &= own.iter().any(|other| other.column.name == column.name && other.column.required);
    }

    for Found { column, has_values } in own {
        let Some(known) = all.iter_mut().find(|known| known.column.name == column.name) else {
            all.push(Found { column: Column { required: false, ..column }, has_values });
            continue;
        };
        if !has_values {
            continue;
        }

        let Column { name, kind, .. } = column;
        let earlier = if known.has_values { known.column.kind } else { kind };
        known.has_values = true;
        known.column.kind = infer::widen(earlier, kind).ok_or_else(|| {
            format!("its column `{name}` is {kind}, but {earlier} in an earlier file; load them separately")
        })?;
    }
    Ok(())
}

fn check_codecs(reader: &Reader) -> Result<(), String> {
    let mut chunks = reader.metadata().row_groups().iter().flat_map(RowGroupMetaData::columns);
    if chunks.any(|chunk| matches!(chunk.compression(), Compression::BROTLI(_) | Compression::LZO)) {
        return Err(
            "Brotli and LZO are not supported; write it with Snappy, gzip, LZ4 or Zstandard".to_owned()
        );
    }
    Ok(())
}

fn damaged(error: impl Display) -> String {
    format!("{error}; the file may be damaged, so restore it or write it again")
}
