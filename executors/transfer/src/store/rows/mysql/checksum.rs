//! MySQL's part in the [checksum](crate::table::checksum) of an incremental load, on either side.

use mysql::prelude::Queryable;

use super::values::{self, Timestamps};
use super::{Mysql, import, quoted, since_condition};
use crate::error::{Error, Kind};
use crate::table::KeyLookup;
use crate::table::checksum::{self, TERM_DIGITS, Terms};
use crate::table::column::{self, Column};
use crate::table::rows::Row;

pub(super) fn below(table: &mut Mysql, terms: &Terms, bound: &str) -> Result<u64, Error> {
    let timestamps = table.timestamps()?;
    let name = quoted(&terms.value.name);
    let micros =
        |time: &str| format!("if(year({name}) = 0, NULL, timestampdiff(MICROSECOND, '1970-01-01', {time}))");
    let millionths = match terms.value.kind {
        kind if kind.is_number() => format!("truncate(cast({name} + 0 AS decimal(58, 30)) * 1000000, 0)"),
        column::Kind::TimestampTz(_) if timestamps != Timestamps::Utc => {
            micros(&values::latest_instant(&name, timestamps))
        }
        _ => micros(&name),
    };

    let key_text = |column: &Column| match column.kind {
        column::Kind::Int(_) => format!("{} + 0", quoted(&column.name)),
        _ => format!("convert({} USING utf8mb4)", quoted(&column.name)),
    };
    let parts: Vec<String> = terms.key.iter().map(key_text).chain([millionths]).collect();
    let hash = format!("sha2(concat_ws('/', {}), 256)", parts.join(", "));
    let query = format!(
        "SELECT coalesce(sum(cast(conv(left({hash}, {TERM_DIGITS}), 16, 10) AS unsigned)), 0) FROM {} \
         WHERE ({}) IS NOT TRUE",
        table.relation(),
        since_condition(&terms.value.name, bound, timestamps)
    );

    let sum: Option<String> = table.conn.query_first(query).map_err(|error| table.failed(&error))?;
    checksum::from_sum(&table.display_name, &sum.unwrap_or_default())
}

impl KeyLookup for Mysql {
    fn find_by_key(&mut self, key: &[Column], keys: &[Row], column: &Column) -> Result<Vec<Row>, Error> {
        let timestamps = self.timestamps()?;
        let columns: Vec<Column> = key.iter().chain([column]).cloned().collect();
        let list: Vec<String> =
            columns.iter().map(|column| values::select_expression(column, timestamps)).collect();

        let display_name = self.display_name.clone();
        let rejected = |reason| Error::new(Kind::Rejected, format!("cannot read {display_name}: {reason}"));
        let condition = import::key_condition(key, keys).map_err(rejected)?;
        let query = format!("SELECT {} FROM {} WHERE {condition}", list.join(", "), self.name());

        let found: Vec<mysql::Row> = self.conn.query(query).map_err(|error| self.failed(&error))?;
        found.into_iter().map(|row| values::convert_row(&columns, row).map_err(rejected)).collect()
    }
}
