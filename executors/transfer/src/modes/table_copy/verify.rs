//! Verifies a table transfer by comparing a checksum of the rows sent with one of the rows read back.

use std::io::{self, BufRead, BufReader, Read};

use super::{columns_of, learn, pour, stream};
use crate::copy::digest::Sum;
use crate::error::{Error, Kind};
use crate::spec::TransferSpec;
use crate::spec::location;
use crate::table::column::{self, Column};
use crate::table::rows::{self, Made, Reader, Row};
use crate::table::{Export, Table};

/// How many rows there are, and the sum of a digest for each. The same rows have the same sum in any order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Rows {
    names: Vec<String>,
    count: u64,
    sum: Sum,
}

impl Rows {
    /// Adds a row whose values have the order of the names.
    fn add(&mut self, row: &Row) {
        let mut text = Vec::new();
        rows::write(&mut text, row.iter().map(Option::as_deref));
        self.sum.add(&blake3::hash(&text));
        self.count += 1;
    }
}

/// The same rows, which are added up when they are read.
pub(super) fn adding<'a>(from: impl BufRead + 'a, sum: &'a mut Rows) -> impl Read + 'a {
    let (mut from, mut is_first) = (Reader::new(from), true);
    Made::new(move |text: &mut Vec<u8>| {
        if std::mem::take(&mut is_first) {
            sum.names = from.names()?;
            rows::write(text, sum.names.iter().map(|name| Some(name.as_str())));
            return Ok(true);
        }
        let Some(row) = from.full()? else { return Ok(false) };
        sum.add(&row);
        rows::write(text, row.iter().map(Option::as_deref));
        Ok(true)
    })
}

/// Reads the table and compares it with what has come. Returns the seal of its rows, if they were compared by their values. Where
/// types differ, the same value can have another text, and only the number of rows is compared.
pub(super) fn check(
    table: &mut dyn Table,
    place: &str,
    (wanted, columns): (&Rows, &[Column]),
) -> Result<Option<String>, Error> {
    let there = table.columns()?.unwrap_or_default();
    let find = |columns: &[Column], name: &str| columns.iter().find(|column| column.name == name).cloned();
    let is_same = |name: &String| match (find(&there, name), find(columns, name)) {
        (Some(there), Some(came)) => match (&there.own, &came.own) {
            // One service sets a column itself.
            (Some((database, _)), Some(_)) => there.own == came.own && *database != "aztable",
            // What was masked or looked up is text, and stays as it is in a column of text.
            (_, None) => matches!((there.kind, came.kind), (column::Kind::Text(_), column::Kind::Text(_))),
            (None, Some(_)) => false,
        },
        _ => false,
    };
    let found = stream::export(table, &Export::default(), |from| {
        let mut from = Reader::new(from);
        let names = from.names().map_err(Error::of_read)?;
        let places: Vec<Option<usize>> =
            wanted.names.iter().map(|name| names.iter().position(|known| known == name)).collect();
        let mut found = Rows { names: wanted.names.clone(), ..Rows::default() };
        while let Some(row) = from.full().map_err(Error::of_read)? {
            found.add(&places.iter().map(|at| row.get((*at)?).cloned().flatten()).collect());
        }
        Ok(found)
    })?;
    let by_value = wanted.names.iter().all(is_same);
    if found.count != wanted.count || (by_value && found.sum != wanted.sum) {
        let (count, wanted) = (found.count, wanted.count);
        let text = format!(
            "{place} has not the rows that came: {count} are there, and {wanted} came; somebody else may have changed them"
        );
        return Err(Error::new(Kind::Refused, text));
    }
    Ok(by_value.then(|| found.sum.to_string()))
}

/// Reads both sides of an order and compares their rows. Returns how many there are, and whether their values were compared, too.
///
/// # Errors
/// They differ.
pub(crate) fn verify(spec: &TransferSpec) -> Result<(u64, bool), Error> {
    let TransferSpec { from, to, options, dir } = spec;
    let (Some(mut table), Some(mut into)) =
        (location::table(dir, from, options.query.as_deref())?, location::table(dir, to, None)?)
    else {
        return Err(Error::invalid("only a copy from table to table can be verified later"));
    };
    let known = learn(spec)?;
    let columns = options.changes.columns(&columns_of(&mut *table, from)?)?;
    let mut sum = Rows::default();
    stream::export(&mut *table, &Export::default(), |rows| {
        let changed = options.changes.apply(rows, &known)?;
        pour(adding(BufReader::new(changed), &mut sum), &mut io::sink())
    })?;
    let seal = check(&mut *into, to, (&sum, &columns))?;
    Ok((into.count()?, seal.is_some()))
}
