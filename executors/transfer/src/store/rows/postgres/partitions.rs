//! A partitioned table and its partitions share rows, but each has its own checkpoint.

use super::{Postgres, literal};
use crate::error::Error;
use crate::table::CHECKPOINTS_TABLE;
use crate::table::checkpoint::{Entry as _, Masked, Overwrite, Watermark};

/// The tables above and below `$1` in its partition tree, each with the table named `$2` in its schema, if the account
/// can maintain that. The order keeps concurrent loads from deadlocking.
const RELATIVES: &str = "SELECT relative.relname::text, records.oid::regclass::text
    FROM (
        SELECT relid::oid FROM pg_partition_ancestors(to_regclass($1))
        UNION SELECT relid::oid FROM pg_partition_tree(to_regclass($1))
    ) AS tree (id)
    JOIN pg_class AS relative ON relative.oid = id
    JOIN pg_class AS records ON records.relnamespace = relative.relnamespace AND records.relname = $2::text::name
    WHERE id <> to_regclass($1)::oid
        AND has_schema_privilege(records.relnamespace, 'USAGE')
        AND has_table_privilege(records.oid, 'SELECT') AND has_table_privilege(records.oid, 'INSERT')
        AND has_table_privilege(records.oid, 'UPDATE') AND has_table_privilege(records.oid, 'DELETE')
    ORDER BY id";

/// Makes the next loads of the tables that share rows with this one compare those rows, and look for clear text.
pub(super) fn announce_load(table: &mut Postgres) -> Result<(), Error> {
    let relatives = table.client.query(RELATIVES, &[&table.name, &CHECKPOINTS_TABLE]);
    let relatives = relatives.map_err(|error| table.failed(&error))?;

    let entry = literal(&format!("{}{}", Overwrite::PREFIX, Overwrite::ID));
    let value = literal(&serde_json::json!(Overwrite::unique()).to_string());
    let watermarks = literal(Watermark::PREFIX);
    let masked = literal(Masked::PREFIX);

    let mut statements = Vec::new();
    for relative in &relatives {
        let name = literal(relative.get::<_, &str>(0));
        let records: &str = relative.get(1);
        statements.push(format!(
            "INSERT INTO {records} SELECT {name}, {entry}, {value} \
             WHERE EXISTS (SELECT FROM {records} WHERE destination = {name} AND starts_with(name, {watermarks})) \
             ON CONFLICT (destination, name) DO UPDATE SET value = excluded.value; \
             DELETE FROM {records} WHERE destination = {name} AND starts_with(name, {masked})"
        ));
    }

    if statements.is_empty() {
        return Ok(());
    }
    table.execute(&statements.join("; "))
}
