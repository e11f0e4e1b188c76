//! Verifies a table transfer by comparing the checksum of the rows sent with the checksum of the rows read
//! back.

use std::io::{self, BufRead, BufReader, Read};

use super::transform::Transformer;
use super::{columns_of, copy_stream, load_lookups, stream};
use crate::copy::digest::DigestSum;
use crate::error::{Error, Kind};
use crate::spec::TransferSpec;
use crate::spec::location;
use crate::table::column::{self, Column};
use crate::table::rows::{self, GeneratedReader, Reader, Row};
use crate::table::{Export, Table};

/// A row count and an order-independent sum of row digests.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct RowChecksum {
    names: Vec<String>,
    count: u64,
    sum: DigestSum,
}

impl RowChecksum {
    /// Adds a row whose values are in the order of `names`.
    fn add(&mut self, row: &Row) {
        let mut text = Vec::new();
        rows::write(&mut text, row.iter().map(Option::as_deref));
        self.sum.add(&blake3::hash(&text));
        self.count += 1;
    }
}

/// Passes rows through while adding them to `sum`.
pub(super) fn with_checksum<'a>(from: impl BufRead + 'a, sum: &'a mut RowChecksum) -> impl Read + 'a {
    let (mut from, mut is_first) = (Reader::new(from), true);
    GeneratedReader::new(move |text: &mut Vec<u8>| {
        if std::mem::take(&mut is_first) {
            sum.names = from.read_header()?;
            rows::write(text, sum.names.iter().map(|name| Some(name.as_str())));
            return Ok(true);
        }
        let Some(row) = from.next_checked()? else { return Ok(false) };
        sum.add(&row);
        rows::write(text, row.iter().map(Option::as_deref));
        Ok(true)
    })
}

/// Reads back the table and compares it with the rows that were sent. Returns the rows' data version (content
/// digest) if the values were compared. If the column types differ, equal values can be formatted
/// differently, so only the row count is compared.
pub(super) fn check(
    table: &mut dyn Table,
    location: &str,
    expected: &RowChecksum,
    columns: &[Column],
) -> Result<Option<String>, Error> {
    let actual = table.columns()?.unwrap_or_default();
    let find = |columns: &[Column], name: &str| columns.iter().find(|column| column.name == name).cloned();
    let is_same = |name: &String| match (find(&actual, name), find(columns, name)) {
        (Some(actual), Some(sent)) => match (&actual.native_type, &sent.native_type) {
            // Azure Table Storage values are never compared, because the service sets one column itself.
            (Some((database, _)), Some(_)) => {
                actual.native_type == sent.native_type && *database != "aztable"
            }
            // Masked and looked-up values are text, which a text column stores unchanged.
            (_, None) => matches!((actual.kind, sent.kind), (column::Kind::Text(_), column::Kind::Text(_))),
            (None, Some(_)) => false,
        },
        _ => false,
    };
    let found = stream::export(table, &Export::default(), |from| {
        let mut from = Reader::new(from);
        let names = from.read_header().map_err(Error::from_read)?;
        let indexes: Vec<Option<usize>> =
            expected.names.iter().map(|name| names.iter().position(|known| known == name)).collect();
        let mut found = RowChecksum { names: expected.names.clone(), ..RowChecksum::default() };
        while let Some(row) = from.next_checked().map_err(Error::from_read)? {
            found.add(&indexes.iter().map(|at| row.get((*at)?).cloned().flatten()).collect());
        }
        Ok(found)
    })?;
    let by_value = expected.names.iter().all(is_same);
    if found.count != expected.count || (by_value && found.sum != expected.sum) {
        let (count, expected) = (found.count, expected.count);
        let text = format!(
            "{location} does not match the copied rows ({count} found, {expected} copied); another \
             writer may have changed them"
        );
        return Err(Error::new(Kind::Rejected, text));
    }
    Ok(by_value.then(|| found.sum.to_string()))
}

/// Reads both sides of a transfer and compares their rows. Returns the row count, and whether the values were
/// also compared.
///
/// # Errors
/// Returns an error if the rows differ.
pub(crate) fn verify(spec: &TransferSpec) -> Result<(u64, bool), Error> {
    let TransferSpec { from, to, options, dir, .. } = spec;
    let (Some(mut table), Some(mut into)) =
        (location::table(dir, from, options.query.as_deref())?, location::table(dir, to, None)?)
    else {
        return Err(Error::invalid("only table-to-table transfers can be verified after they have finished"));
    };
    let known = load_lookups(spec)?;
    let columns = Transformer(&options.transforms).columns(&columns_of(&mut *table, from)?)?;
    let mut sum = RowChecksum::default();
    stream::export(&mut *table, &Export::default(), |rows| {
        let changed = Transformer(&options.transforms).apply(rows, &known)?;
        copy_stream(with_checksum(BufReader::new(changed), &mut sum), &mut io::sink())
    })?;
    let data_version = check(&mut *into, to, &sum, &columns)?;
    Ok((into.count()?, data_version.is_some()))
}
