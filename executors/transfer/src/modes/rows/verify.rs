//! Compares the values of all rows of the source with those in a table or an exported file, in any order and
//! in bounded memory.
//!
//! Each row is reduced to the digest of its values in canonical form. The digests of both sides are partitioned
//! into temporary files, and matched one file at a time.
//!
//! Equal digests go to the same file, and duplicates are counted. If the source has the rows A, A, B and the
//! destination has A, C, then one row matches, two are *missing*, and one is *surplus*. The sum of the
//! destination's digests is its *data version*, with which a later verification can detect changes without
//! comparing the source's rows.
//!
//! A search index is not scanned. Instead, each of the source's rows is looked up in it.

use std::fs::File;
use std::io::{self, BufWriter, Read, Seek, Write};

use super::load::{Draft, Load};
use super::mapping::{self, Purpose};
use super::source::{self, RowSource};
use super::{open_destination, stream};
use crate::copy::digest::DigestSum;
use crate::error::{Error, Kind};
use crate::format::ExportedRows;
use crate::format::json::nulls;
use crate::spec::TransferSpec;
use crate::spec::options::{NewColumns, RowsMode};
use crate::table::column::{Column, Field};
use crate::table::rejected::RejectedRows;
use crate::table::rows::{self, Reader};
use crate::table::{Destination, Difference, Export, Import, Layout, ReadBack, value};

/// Number of temporary files. Matching takes 32 bytes of memory per row, divided by this number.
const PARTITIONS: usize = 128;
/// The size of the source's rows that are normalized at a time.
const BATCH_BYTES: usize = 256 << 10;
/// Number of bytes of a row's digest that are compared.
const DIGEST_BYTES: usize = 15;
/// The size of an entry in a temporary file: a digest, and a byte for its [`Side`].
const ENTRY_BYTES: usize = DIGEST_BYTES + 1;

/// Fails if more than `tolerated` rows are missing or, with `rows.mode: replace`, if the destination has other rows.
pub(super) fn ensure_match(
    spec: &TransferSpec,
    difference: &Difference,
    tolerated: u64,
) -> Result<(), Error> {
    let Difference { missing, surplus, example, .. } = difference;
    if *missing <= tolerated && (*surplus == 0 || spec.options.rows != RowsMode::Replace) {
        return Ok(());
    }

    let example = example.as_ref().map(|reason| format!("; {reason}")).unwrap_or_default();
    let counts =
        format!("{missing} rows are missing or have other values, and {surplus} are only in the destination");
    Err(mismatch(spec, &(counts + &example)))
}

fn mismatch(spec: &TransferSpec, cause: &str) -> Error {
    Error::new(Kind::Rejected, format!("{} does not match the copied rows: {cause}", spec.to))
}

/// Verifies an earlier transfer, regardless of its watermark, and returns the number of matching rows. If the
/// spec has that transfer's data version, the destination is compared with it instead of with the source.
///
/// # Errors
/// Returns an error if the rows differ.
pub(crate) fn verify(spec: &TransferSpec) -> Result<u64, Error> {
    let files = source::file_source(spec)?;
    let destination = &mut *open_destination(spec)?;
    let draft = Draft::open(spec, files.as_deref(), destination, &mut None, None)?;
    if draft.layout == Layout::Missing {
        return Err(Error::new(Kind::NotFound, format!("{} does not exist", spec.to)));
    }

    if let Layout::Fixed(existing) = &draft.layout
        && spec.options.new_columns != NewColumns::Ignore
    {
        let mut needed = draft.source.columns().iter().filter(|column| column.field != Some(Field::Absent));
        if let Some(column) =
            needed.find(|column| mapping::find(destination, existing, &column.name).is_none())
        {
            return Err(mismatch(spec, &format!("it has no column `{}`", column.name)));
        }
    }

    let mut load = draft.prepare(destination)?;
    if let Some(expected) = &spec.options.data_version {
        let mut count = 0;
        let columns = stored_columns(&load, destination)?;
        let found = read_digests(destination, &columns, |_| {
            count += 1;
            Ok(())
        })?;
        if found != *expected {
            return Err(mismatch(spec, "it has changed since the transfer"));
        }
        return Ok(count);
    }

    let difference = compare(&mut load, destination, &[])?;
    ensure_match(spec, &difference, spec.options.bad_rows)?;
    let Difference { matching, missing, .. } = difference;
    spec.report.skipped_many(
        missing,
        format_args!("{missing} rows"),
        "they differ, and `bad_rows` permits it",
    );
    load.mapping.report(&spec.report);
    Ok(matching)
}

/// Reads the source and the destination, and compares all columns but the `ignored` ones.
pub(super) fn compare(
    load: &mut Load<'_>,
    destination: &mut dyn Destination,
    ignored: &[String],
) -> Result<Difference, Error> {
    let rejected = RejectedRows::unlimited();
    let mut difference = if let ReadBack::Lookup(index) = destination.read_back() {
        let mut import = Import { rejected: rejected.clone(), ..load.import() };
        // Convert the rows exactly as for writing. A document's ID may be a digest of its text, so any other
        // spelling of a value would look up the wrong document.
        load.with_rows(Purpose::Write, rejected.clone(), |next| index.compare(next, &mut import, ignored))?
    } else {
        let mut columns = stored_columns(load, destination)?;
        for column in &mut columns {
            column.take_if(|column| ignored.contains(&column.name));
        }
        let prepared = load.mapping.columns();
        let spec = load.spec;
        let mut digests = Digests::new()?;

        load.with_rows(Purpose::Compare, rejected.clone(), |next| {
            loop {
                let batch = rows::next_batch(next, usize::MAX, BATCH_BYTES)?;
                if batch.is_empty() {
                    return Ok(());
                }
                for row in destination.normalize(&prepared, batch, &spec.report)? {
                    digests.add(&digest(&columns, row.iter().map(Option::as_deref)), Side::Source)?;
                }
            }
        })?;

        let data_version =
            read_digests(destination, &columns, |digest| digests.add(digest, Side::Destination))?;
        Difference { data_version: Some(data_version), ..digests.count().map_err(spool_error)? }
    };

    difference.missing += rejected.total();
    difference.example = difference.example.or(rejected.first_reason());
    Ok(difference)
}

/// Returns the type in which each value of a row is compared, or `None` for a value that the destination does not keep.
fn stored_columns(load: &Load<'_>, destination: &mut dyn Destination) -> Result<Vec<Option<Column>>, Error> {
    load.mapping.columns().iter().map(|column| destination.stored_as(column)).collect()
}

/// Reads the source again, and compares it with the file that it was exported to.
pub(super) fn compare_export(
    source: &mut RowSource<'_>,
    mut file: ExportedRows<'_>,
) -> Result<Difference, Error> {
    let indexes = file.indexes();
    let mut digests = Digests::new()?;
    let columns: Vec<_> = indexes.iter().map(|index| source.columns().get(*index).cloned()).collect();

    // An export writes a JSON column that is NULL in every row as `null`, which would be read back as a JSON
    // value. Track which columns have no values, to undo that below.
    let mut unused: Vec<usize> = (0..indexes.len()).collect();
    source.with_rows(RejectedRows::default(), |next| {
        while let Some(row) = next()? {
            unused.retain(|position| row[indexes[*position]].is_none());
            digests
                .add(&digest(&columns, indexes.iter().map(|index| row[*index].as_deref())), Side::Source)?;
        }
        Ok(())
    })?;

    let mut meter = stream::Meter::new(None, 0);
    while let Some(mut row) = file.next()? {
        for position in &unused {
            row[*position].take_if(|value| *value == nulls::NULL);
        }
        meter.add(row.iter().flatten().map(String::len).sum())?;
        digests.add(&digest(&columns, row.iter().map(Option::as_deref)), Side::Destination)?;
    }
    digests.count().map_err(spool_error)
}

/// Calls `visit` with the digest of each of the table's rows, and returns their sum.
fn read_digests(
    destination: &mut dyn Destination,
    columns: &[Option<Column>],
    mut visit: impl FnMut(&blake3::Hash) -> Result<(), Error>,
) -> Result<String, Error> {
    let table = destination
        .read_back()
        .table()
        .ok_or_else(|| Error::invalid("a search index has no data version"))?;

    stream::pipe(
        |to| table.export(&Export::default(), to),
        |from| {
            let mut meter = stream::Meter::new(None, 0);
            let mut from = Reader::new(meter.reader(from));
            let mut sum = DigestSum::default();

            let names = from.read_header().map_err(Error::from_read)?;
            let indexes: Vec<Option<usize>> = columns
                .iter()
                .map(|column| {
                    column.as_ref().and_then(|column| names.iter().position(|name| *name == column.name))
                })
                .collect();

            while let Some(row) = from.next_checked().map_err(Error::from_read)? {
                let digest = digest(columns, indexes.iter().map(|index| row[(*index)?].as_deref()));
                sum.add(&digest);
                visit(&digest)?;
            }
            Ok(sum.to_string())
        },
    )
}

fn digest<'v>(columns: &[Option<Column>], values: impl Iterator<Item = Option<&'v str>>) -> blake3::Hash {
    let mut hasher = blake3::Hasher::new();
    for (column, value) in columns.iter().zip(values) {
        let Some(column) = column else { continue };
        let value = value.map(|value| value::canonical(column, value));

        // The length keeps adjacent values apart, and NULL apart from the empty string.
        let length = value.as_ref().map_or(u64::MAX, |value| value.len() as u64);
        hasher.update(&length.to_le_bytes());
        hasher.update(value.unwrap_or_default().as_bytes());
    }
    hasher.finalize()
}

#[derive(Clone, Copy)]
enum Side {
    Source,
    Destination,
}

/// The digests of both sides, in entries of [`ENTRY_BYTES`].
struct Digests {
    partitions: Vec<BufWriter<File>>,
}

impl Digests {
    fn new() -> Result<Digests, Error> {
        let files = (0..PARTITIONS).map(|_| tempfile::tempfile().map(BufWriter::new));
        Ok(Digests { partitions: files.collect::<io::Result<_>>().map_err(spool_error)? })
    }

    /// Appends an entry to the file that the digest's last byte selects. That byte is not among the stored
    /// ones.
    fn add(&mut self, digest: &blake3::Hash, side: Side) -> Result<(), Error> {
        let mut bytes = *digest.as_bytes();
        let partition = usize::from(bytes[blake3::OUT_LEN - 1]) % PARTITIONS;
        bytes[DIGEST_BYTES] = side as u8;
        self.partitions[partition].write_all(&bytes[..ENTRY_BYTES]).map_err(spool_error)
    }

    /// Counts the matching and the unmatched rows.
    fn count(self) -> io::Result<Difference> {
        let mut difference = Difference::default();
        for partition in self.partitions {
            let mut file = partition.into_inner()?;
            let mut bytes = Vec::new();
            file.rewind()?;
            file.read_to_end(&mut bytes)?;

            // Sorting brings equal rows together, with those of the source first.
            let (entries, _) = bytes.as_chunks_mut::<ENTRY_BYTES>();
            entries.sort_unstable();
            for equal in entries.chunk_by(|one, other| one[..DIGEST_BYTES] == other[..DIGEST_BYTES]) {
                let source = equal.partition_point(|entry| entry[DIGEST_BYTES] == Side::Source as u8) as u64;
                let destination = equal.len() as u64 - source;
                difference.matching += source.min(destination);
                difference.missing += source.saturating_sub(destination);
                difference.surplus += destination.saturating_sub(source);
            }
        }
        Ok(difference)
    }
}

fn spool_error(error: io::Error) -> Error {
    Error::from_disk("keep row digests in a temporary file", &error)
}
