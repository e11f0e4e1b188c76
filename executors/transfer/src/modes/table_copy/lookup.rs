//! Loads the tables and files used by `lookup` into memory.

use std::io::{BufRead, BufReader};

use berth_transfer_spec::csv::Csv;

use super::transform::LookupTable;
use super::{columns_of, file, stream};
use crate::error::Error;
use crate::format::FileRows;
use crate::spec::TransferSpec;
use crate::spec::location;
use crate::spec::options::Lookup;
use crate::table::Export;
use crate::table::rows::Reader;

/// Loads one in-memory table for each `lookup` in the spec.
pub(super) fn load_lookups(spec: &TransferSpec) -> Result<Vec<LookupTable>, Error> {
    let max = spec.options.memory / 4;
    let load = |lookup: &Lookup| {
        let mut table = LookupTable::new();
        let mut bytes = 0;
        read(spec, &lookup.location, |rows| {
            let mut rows = Reader::new(rows);
            let names = rows.read_header().map_err(Error::from_read)?;
            let find = |name: &String| {
                let missing = || Error::invalid(format!("{} has no column `{name}`", lookup.location));
                names.iter().position(|known| known == name).ok_or_else(missing)
            };
            let by = find(&lookup.by)?;
            let take = lookup.take.iter().map(find).collect::<Result<Vec<usize>, Error>>()?;
            while let Some(mut row) = rows.next().map_err(Error::from_read)? {
                row.resize(names.len(), None);
                let Some(key) = row[by].clone() else { continue };
                let values: Vec<Option<String>> = take.iter().map(|at| row[*at].clone()).collect();
                bytes +=
                    100 + key.len() + values.iter().flatten().map(|value| 24 + value.len()).sum::<usize>();
                if bytes as u64 > max {
                    let why =
                        format!("lookup table {} is too large; increase the task's memory", lookup.location);
                    return Err(Error::invalid(why));
                }
                table.insert(key, values);
            }
            Ok(())
        })?;
        Ok(table)
    };
    spec.options.transforms.lookups.iter().map(load).collect()
}

/// Passes the rows of a table or of CSV files to `consume`.
fn read<T>(
    spec: &TransferSpec,
    location: &str,
    consume: impl FnOnce(&mut dyn BufRead) -> Result<T, Error>,
) -> Result<T, Error> {
    if let Some(mut table) = location::table(&spec.dir, location, None)? {
        columns_of(&mut *table, location)?;
        return stream::export(&mut *table, &Export::default(), consume);
    }
    // The `csv` settings describe the transfer's own files.
    let mut spec = TransferSpec { from: location.to_owned(), ..spec.clone() };
    spec.options.csv = Csv::default();
    let source = location::source(&spec)?;
    let entries = file::entries(crate::spec::filter::all_files(&*source))?;
    let files = FileRows::open(&spec, &*source, entries, &[])?;
    consume(&mut BufReader::new(files.into_stream(|_, error| Err(error))))
}
