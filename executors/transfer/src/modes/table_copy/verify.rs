//! Compares the values of all rows of the source with those in a table or an exported file, in any order and
//! in bounded memory.
//!
//! Each row is reduced to the digest of its values in canonical form. The digests of both sides are partitioned
//! into temporary files, and matched one file at a time.

use std::fs::File;
use std::io::{self, BufWriter, Read, Seek, Write};
use std::mem;

use super::mapping::{self, Mapping};
use super::source::{self, RowSource, TableSource};
use super::{columns_of, stream};
use crate::copy::digest::DigestSum;
use crate::error::{Error, Kind};
use crate::format::{ExportedRows, edm};
use crate::spec::options::{NewColumns, RowsMode};
use crate::spec::{TransferSpec, location};
use crate::table::column::Column;
use crate::table::rows::Reader;
use crate::table::{Export, Table, value};

/// Number of temporary files. Matching takes 32 bytes of memory per row, divided by this number.
const PARTITIONS: usize = 128;
/// The size of the source's rows that are normalized at a time.
const BATCH_BYTES: usize = 256 << 10;
/// The property that Azure Table Storage sets itself.
const SERVICE_TIMESTAMP: &str = "Timestamp";

/// How a table differs from the source.
#[derive(Debug, Default)]
pub(super) struct Difference {
    /// Number of rows that both sides have.
    matching: u64,
    /// Number of the source's rows that the table lacks, or has with other values.
    missing: u64,
    /// Number of the table's rows that equal no row of the source.
    surplus: u64,
    /// Why the first row that the table cannot hold does not fit.
    first_failure: Option<String>,
    /// A digest of the table's content.
    pub(super) data_version: String,
}

impl Difference {
    /// Fails if more than `tolerated` rows are missing or, with `rows: replace`, if the table has other rows.
    pub(super) fn ensure_match(&self, spec: &TransferSpec, tolerated: u64) -> Result<(), Error> {
        let Difference { missing, surplus, first_failure, .. } = self;
        if *missing <= tolerated && (*surplus == 0 || spec.options.rows != RowsMode::Replace) {
            return Ok(());
        }
        let example = first_failure.as_ref().map(|reason| format!("; {reason}")).unwrap_or_default();
        let counts = format!(
            "{missing} rows are missing or have other values, and {surplus} are only in the destination"
        );
        Err(mismatch(spec, &(counts + &example)))
    }
}

fn mismatch(spec: &TransferSpec, cause: &str) -> Error {
    Error::new(Kind::Rejected, format!("{} does not match the copied rows: {cause}", spec.to))
}

/// Verifies an earlier transfer, regardless of its watermark, and returns the number of matching rows. If the
/// spec has that transfer's data version, the destination is compared with it instead of with the source.
///
/// # Errors
/// Returns an error if the rows differ.
pub(super) fn verify(spec: &TransferSpec) -> Result<u64, Error> {
    let table = location::table(&spec.dir, &spec.to, None)?;
    let mut table =
        table.ok_or_else(|| Error::invalid("cannot verify the destination: it is not a table"))?;
    let (files, existing) = (source::file_source(spec)?, columns_of(&mut *table, &spec.to)?);
    let fixed = table.import_columns()?.unwrap_or_default();
    let (mut source, definitions) = mapping::open_source(spec, files.as_deref(), &mut *table, Some(&fixed))?;
    let mut mapping = match table.as_sql() {
        None => Mapping::negotiate(spec, &mut *table, source.columns(), &definitions, &fixed)?
            .unwrap_or_else(|| schemaless_mapping(source.columns(), &existing)),
        Some(table) => {
            let absent = source
                .columns()
                .iter()
                .find(|column| mapping::find(table, &existing, &column.name).is_none());
            if let Some(column) = absent.filter(|_| spec.options.new_columns != NewColumns::Ignore) {
                return Err(mismatch(spec, &format!("it has no column `{}`", column.name)));
            }
            Mapping::new(spec, table, source.columns(), &existing)?
        }
    };
    if let Some(expected) = &spec.options.data_version {
        let mut count = 0;
        let found = read_digests(&mut *table, &mapping.columns(), |_| {
            count += 1;
            Ok(())
        })?;
        return if found == *expected {
            Ok(count)
        } else {
            Err(mismatch(spec, "it has changed since the transfer"))
        };
    }
    let difference = compare(&mut source, &mut mapping, &mut *table)?;
    difference.ensure_match(spec, spec.options.bad_rows)?;
    let Difference { matching, missing, .. } = difference;
    spec.report.skipped_many(
        missing,
        format_args!("{missing} rows"),
        "they differ, and `bad_rows` permits it",
    );
    mapping.report(&spec.report);
    Ok(matching)
}

/// Returns the mapping under which the values of a store without a schema are compared.
pub(super) fn schemaless_mapping(source: &[Column], existing: &[Column]) -> Mapping {
    Mapping::schemaless(source, existing, |name| name != SERVICE_TIMESTAMP && edm::annotated(name).is_none())
}

/// Reads the source and the table, and compares them.
pub(super) fn compare(
    source: &mut RowSource<'_>,
    mapping: &mut Mapping,
    table: &mut dyn Table,
) -> Result<Difference, Error> {
    let (columns, mut digests) = (mapping.columns(), Digests::new()?);
    let (mut difference, mut malformed) = (Difference::default(), 0);
    let mut count_malformed = |_: &_, _| {
        malformed += 1;
        Ok(())
    };
    mapping.reset();
    let mut add = |batch| {
        table.normalize(batch)?.iter().try_for_each(|row| {
            digests.add(&digest(&columns, row.iter().map(Option::as_deref)), Side::Source)
        })
    };
    source.with_rows(&mut count_malformed, |next| {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while let Some(row) = next()? {
            match mapping.convert(row) {
                Ok(row) => {
                    bytes += size_of_val(&row[..]) + row.iter().flatten().map(String::len).sum::<usize>();
                    batch.push(row);
                }
                Err(failure) => {
                    difference.missing += 1;
                    difference.first_failure.get_or_insert(failure.reason);
                }
            }
            if bytes >= BATCH_BYTES {
                add(mem::take(&mut batch))?;
                bytes = 0;
            }
        }
        add(batch)
    })?;
    difference.missing += malformed;
    difference.data_version = read_digests(table, &columns, |digest| digests.add(digest, Side::Destination))?;
    digests.count(&mut difference).map_err(spool_error)?;
    Ok(difference)
}

/// Reads the source again, and compares it with the file that it was exported to.
pub(super) fn compare_export(
    source: &mut TableSource<'_>,
    mut file: ExportedRows<'_>,
) -> Result<Difference, Error> {
    let (indexes, mut digests) = (file.indexes(), Digests::new()?);
    let columns: Vec<Column> = indexes.iter().map(|index| source.columns()[*index].clone()).collect();
    source.with_rows(|next| {
        while let Some(row) = next()? {
            digests
                .add(&digest(&columns, indexes.iter().map(|index| row[*index].as_deref())), Side::Source)?;
        }
        Ok(())
    })?;
    let mut meter = stream::Meter::new(None, 0);
    while let Some(row) = file.next()? {
        meter.add(row.iter().flatten().map(String::len).sum())?;
        digests.add(&digest(&columns, row.iter().map(Option::as_deref)), Side::Destination)?;
    }
    let mut difference = Difference::default();
    digests.count(&mut difference).map_err(spool_error)?;
    Ok(difference)
}

/// Calls `visit` with the digest of each of the table's rows, and returns their sum.
fn read_digests(
    table: &mut dyn Table,
    columns: &[Column],
    mut visit: impl FnMut(&blake3::Hash) -> Result<(), Error>,
) -> Result<String, Error> {
    stream::pipe(
        |to| table.export(&Export::default(), to),
        |from| {
            let mut meter = stream::Meter::new(None, 0);
            let (mut from, mut sum) = (Reader::new(meter.reader(from)), DigestSum::default());
            let names = from.read_header().map_err(Error::from_read)?;
            let indexes: Vec<Option<usize>> =
                columns.iter().map(|column| names.iter().position(|name| *name == column.name)).collect();
            while let Some(row) = from.next_checked().map_err(Error::from_read)? {
                let digest = digest(columns, indexes.iter().map(|index| row[(*index)?].as_deref()));
                sum.add(&digest);
                visit(&digest)?;
            }
            Ok(sum.to_string())
        },
    )
}

fn digest<'v>(columns: &[Column], values: impl Iterator<Item = Option<&'v str>>) -> blake3::Hash {
    let mut hasher = blake3::Hasher::new();
    for (column, value) in columns.iter().zip(values) {
        let value = value.map(|value| value::canonical(column, value));
        hasher.update(&value.as_ref().map_or(u64::MAX, |value| value.len() as u64).to_le_bytes());
        hasher.update(value.unwrap_or_default().as_bytes());
    }
    hasher.finalize()
}

#[derive(Clone, Copy)]
enum Side {
    Source,
    Destination,
}

/// The digests of both sides. Each entry has 15 bytes of a digest, and a byte for its [`Side`].
struct Digests {
    partitions: Vec<BufWriter<File>>,
}

impl Digests {
    fn new() -> Result<Digests, Error> {
        let files = (0..PARTITIONS).map(|_| tempfile::tempfile().map(BufWriter::new));
        Ok(Digests { partitions: files.collect::<io::Result<_>>().map_err(spool_error)? })
    }

    fn add(&mut self, digest: &blake3::Hash, side: Side) -> Result<(), Error> {
        let mut bytes = *digest.as_bytes();
        bytes[15] = side as u8;
        self.partitions[usize::from(bytes[31]) % PARTITIONS].write_all(&bytes[..16]).map_err(spool_error)
    }

    /// Adds the numbers of matching and unmatched rows to `difference`.
    fn count(self, difference: &mut Difference) -> io::Result<()> {
        for partition in self.partitions {
            let (mut file, mut bytes) = (partition.into_inner()?, Vec::new());
            file.rewind()?;
            file.read_to_end(&mut bytes)?;
            let (entries, _) = bytes.as_chunks_mut::<16>();
            entries.sort_unstable();
            for equal in entries.chunk_by(|one, other| one[..15] == other[..15]) {
                let source = equal.partition_point(|entry| entry[15] == Side::Source as u8) as u64;
                let destination = equal.len() as u64 - source;
                difference.matching += source.min(destination);
                difference.missing += source.saturating_sub(destination);
                difference.surplus += destination.saturating_sub(source);
            }
        }
        Ok(())
    }
}

fn spool_error(error: io::Error) -> Error {
    Error::from_disk("keep row digests in a temporary file", &error)
}
