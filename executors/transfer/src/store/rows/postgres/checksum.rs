//! PostgreSQL's part in the [checksum](crate::table::checksum) of an incremental load, on either side.

use super::{Postgres, key_condition, name_list, quoted, since_condition};
use crate::error::Error;
use crate::table::KeyLookup;
use crate::table::checksum::{self, TERM_DIGITS, Terms};
use crate::table::column::Column;
use crate::table::rows::{Reader, Row};

/// Returns an expression for a number or a time in whole millionths.
fn millionths(column: &Column) -> String {
    let name = quoted(&column.name);
    if column.kind.is_number() {
        // A direct cast would keep only 15 digits of a floating-point number.
        return format!("trunc(nullif({name}::text, '-Infinity')::numeric * 1000000)");
    }

    // Without an offset, an instant would be in the session's zone. The other types ignore it.
    format!(
        "CASE WHEN {name} >= '0001-01-01 00:00:00+00' AND isfinite({name}) \
         THEN (extract(epoch FROM {name}) * 1000000)::bigint END"
    )
}

pub(super) fn below(table: &mut Postgres, terms: &Terms, bound: &str) -> Result<u64, Error> {
    // The collations of two columns can conflict, and have no effect here.
    let key_text = |column: &Column| match column.collation {
        Some(_) => format!("{} COLLATE \"C\"", quoted(&column.name)),
        None if checksum::has_date(column) => millionths(column),
        None => quoted(&column.name),
    };
    let parts: Vec<String> = terms.key.iter().map(key_text).chain([millionths(&terms.value)]).collect();
    let hash = format!("encode(sha256(convert_to(concat_ws('/', {}), 'UTF8')), 'hex')", parts.join(", "));
    let sum = table.query_text(&format!(
        "SELECT coalesce(sum(('x' || left({hash}, {TERM_DIGITS}))::bit({})::bigint), 0)::text FROM {} WHERE NOT ({})",
        4 * TERM_DIGITS,
        table.relation(),
        since_condition(&terms.value.name, bound)
    ))?;
    checksum::from_sum(&table.display_name, &sum)
}

impl KeyLookup for Postgres {
    fn find_by_key(&mut self, key: &[Column], keys: &[Row], column: &Column) -> Result<Vec<Row>, Error> {
        let list = name_list(key.iter().chain([column]));
        let query = format!("SELECT {list} FROM {} WHERE {}", self.own_rows, key_condition(key, keys));
        let mut text = Vec::new();
        self.copy_out(&format!("COPY ({query}) TO STDOUT (FORMAT csv, HEADER)"), &mut text)?;

        let mut reader = Reader::new(&text[..]);
        reader.read_header().map_err(Error::from_read)?;
        std::iter::from_fn(|| reader.next_checked().map_err(Error::from_read).transpose()).collect()
    }
}
