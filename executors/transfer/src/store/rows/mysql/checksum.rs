//! MySQL's part in the [checksum](crate::table::checksum) of an incremental load, on either side.

use mysql::prelude::Queryable;

use super::values::{self, Timestamps};
use super::{Mysql, import, quoted, since_condition};
use crate::error::{Error, Kind};
use crate::table::KeyLookup;
use crate::table::checksum::{self, TERM_DIGITS, Terms};
use crate::table::column::{self, Column};
use crate::table::rows::Row;

/// Returns an expression for a number or a time in whole millionths.
fn millionths(column: &Column, timestamps: Timestamps) -> String {
    let name = quoted(&column.name);
    let micros =
        |time: &str| format!("if(year({name}) = 0, NULL, timestampdiff(MICROSECOND, '1970-01-01', {time}))");
    match column.kind {
        kind if kind.is_number() => format!("truncate(cast({name} + 0 AS decimal(58, 30)) * 1000000, 0)"),
        column::Kind::TimestampTz(_) if timestamps != Timestamps::Utc => {
            micros(&values::latest_instant(&name, timestamps))
        }
        _ => micros(&name),
    }
}

/// Returns an expression for a column of the key, which matches what [`values::read`] makes of it.
fn key_text(column: &Column, timestamps: Timestamps) -> String {
    let name = quoted(&column.name);
    let text = match column.kind {
        _ if checksum::has_date(column) => millionths(column, timestamps),
        column::Kind::Bool => format!("CASE {name} + 0 WHEN 1 THEN 't' WHEN 0 THEN 'f' ELSE {name} + 0 END"),
        column::Kind::Bytes => format!(r"concat('\\x', lower(hex({name})))"),
        column::Kind::Time(_) => {
            format!(
                "if(locate('.', {name}), trim(TRAILING '.' FROM trim(TRAILING '0' FROM {name})), concat({name}))"
            )
        }
        column::Kind::Int(_) => format!("{name} + 0"),
        _ if column.bit_field_width().is_some() => format!("{name} + 0"),
        _ => name,
    };
    format!("convert({text} USING utf8mb4)")
}

pub(super) fn below(table: &mut Mysql, terms: &Terms, bound: &str) -> Result<u64, Error> {
    let timestamps = table.timestamps()?;
    let key = terms.key.iter().map(|column| key_text(column, timestamps));
    let parts: Vec<String> = key.chain([millionths(&terms.value, timestamps)]).collect();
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
        let condition = import::key_condition(key, keys)?;
        let query = format!("SELECT {} FROM {} WHERE {condition}", list.join(", "), self.name());

        let found: Vec<mysql::Row> =
            self.in_zone_of(key, |table| table.conn.query(query).map_err(|error| table.failed(&error)))?;
        found.into_iter().map(|row| values::convert_row(&columns, row).map_err(rejected)).collect()
    }
}
