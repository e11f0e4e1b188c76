//! Reads the tables and files in which columns are looked up.

use std::io::{BufRead, BufReader};

use super::change::Known;
use super::{columns_of, file, stream};
use crate::fault::Fault;
use crate::options::Lookup;
use crate::order::Order;
use crate::place;
use crate::table::Export;
use crate::table::rows::Reader;

/// Reads what is to be looked up.
pub(super) fn learn(order: &Order) -> Result<Vec<Known>, Fault> {
    let max = order.options.memory / 4;
    let learn = |lookup: &Lookup| {
        let mut known = Known::new();
        let mut bytes = 0;
        read(order, &lookup.place, |rows| {
            let mut rows = Reader::new(rows);
            let names = rows.names().map_err(Fault::of_read)?;
            let find = |name: &String| {
                let missing = || Fault::order(format!("{} has no column `{name}`", lookup.place));
                names.iter().position(|known| known == name).ok_or_else(missing)
            };
            let by = find(&lookup.by)?;
            let take = lookup.take.iter().map(find).collect::<Result<Vec<usize>, Fault>>()?;
            while let Some(mut row) = rows.next().map_err(Fault::of_read)? {
                row.resize(names.len(), None);
                let Some(key) = row[by].clone() else { continue };
                let values: Vec<Option<String>> = take.iter().map(|at| row[*at].clone()).collect();
                bytes +=
                    100 + key.len() + values.iter().flatten().map(|value| 24 + value.len()).sum::<usize>();
                if bytes as u64 > max {
                    let why =
                        format!("{} is too large to be looked up: give the task more memory", lookup.place);
                    return Err(Fault::order(why));
                }
                known.insert(key, values);
            }
            Ok(())
        })?;
        Ok(known)
    };
    order.options.changes.lookups.iter().map(learn).collect()
}

/// Gives `take` the rows of a table or of csv files.
fn read<T>(
    order: &Order,
    place: &str,
    take: impl FnOnce(&mut dyn BufRead) -> Result<T, Fault>,
) -> Result<T, Fault> {
    if let Some(mut table) = place::table(&order.dir, place, None)? {
        columns_of(&mut *table, place)?;
        return stream::export(&mut *table, &Export::default(), take);
    }
    let source = place::source(&Order { from: place.to_owned(), ..order.clone() })?;
    let entries = file::entries(source.list())?;
    take(&mut BufReader::new(file::rows(&*source, entries, &[])))
}
