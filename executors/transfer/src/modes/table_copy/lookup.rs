//! Reads the tables and files in which columns are looked up.

use std::io::{BufRead, BufReader};

use super::transform::Known;
use super::{columns_of, file, stream};
use crate::error::Error;
use crate::spec::TransferSpec;
use crate::spec::location;
use crate::spec::options::Lookup;
use crate::table::Export;
use crate::table::rows::Reader;

/// Reads what is to be looked up.
pub(super) fn learn(spec: &TransferSpec) -> Result<Vec<Known>, Error> {
    let max = spec.options.memory / 4;
    let learn = |lookup: &Lookup| {
        let mut known = Known::new();
        let mut bytes = 0;
        read(spec, &lookup.place, |rows| {
            let mut rows = Reader::new(rows);
            let names = rows.names().map_err(Error::of_read)?;
            let find = |name: &String| {
                let missing = || Error::invalid(format!("{} has no column `{name}`", lookup.place));
                names.iter().position(|known| known == name).ok_or_else(missing)
            };
            let by = find(&lookup.by)?;
            let take = lookup.take.iter().map(find).collect::<Result<Vec<usize>, Error>>()?;
            while let Some(mut row) = rows.next().map_err(Error::of_read)? {
                row.resize(names.len(), None);
                let Some(key) = row[by].clone() else { continue };
                let values: Vec<Option<String>> = take.iter().map(|at| row[*at].clone()).collect();
                bytes +=
                    100 + key.len() + values.iter().flatten().map(|value| 24 + value.len()).sum::<usize>();
                if bytes as u64 > max {
                    let why =
                        format!("{} is too large to be looked up: give the task more memory", lookup.place);
                    return Err(Error::invalid(why));
                }
                known.insert(key, values);
            }
            Ok(())
        })?;
        Ok(known)
    };
    spec.options.changes.lookups.iter().map(learn).collect()
}

/// Gives `take` the rows of a table or of csv files.
fn read<T>(
    spec: &TransferSpec,
    place: &str,
    take: impl FnOnce(&mut dyn BufRead) -> Result<T, Error>,
) -> Result<T, Error> {
    if let Some(mut table) = location::table(&spec.dir, place, None)? {
        columns_of(&mut *table, place)?;
        return stream::export(&mut *table, &Export::default(), take);
    }
    let source = location::source(&TransferSpec { from: place.to_owned(), ..spec.clone() })?;
    let entries = file::entries(source.list())?;
    take(&mut BufReader::new(file::rows(&*source, entries, &[])))
}
