//! Gives a created column the collation of its source, which decides the order of its values and which are equal.
//!
//! A name can mean something else in another database, so collations are matched by their definitions.

use std::collections::HashMap;

use postgres::Client;

use super::{Postgres, quoted};
use crate::error::Error;
use crate::table::column::{Collation, Column};

/// The collations for the database's encoding other than its default, with the options of `CREATE COLLATION`. The
/// columns of `pg_collation` differ between versions, so they are read as JSON.
const COLLATIONS: &str = "(SELECT c.oid AS id, collname::text AS name, collnamespace AS namespace, \
        concat_ws(', ', \
            'provider = ' || CASE collprovider WHEN 'i' THEN 'icu' WHEN 'b' THEN 'builtin' ELSE 'libc' END, \
            CASE collprovider \
                WHEN 'c' THEN format('lc_collate = %L, lc_ctype = %L', collcollate, collctype) \
                ELSE format('locale = %L', coalesce(j ->> 'colllocale', j ->> 'colliculocale', j ->> 'collcollate')) \
            END, \
            'rules = ' || quote_literal(j ->> 'collicurules'), \
            CASE j ->> 'collisdeterministic' WHEN 'false' THEN 'deterministic = false' END) AS definition, \
        coalesce(j ->> 'collisdeterministic', 'true') = 'true' AS is_deterministic \
    FROM pg_collation AS c, to_jsonb(c) AS j \
    WHERE collprovider <> 'd' AND collencoding IN (-1, pg_char_to_encoding(getdatabaseencoding()))) AS collations";

/// Returns the collations of those columns that have one. A column is a table's OID and a number.
pub(super) fn of_columns(
    client: &mut Client,
    columns: impl Iterator<Item = (u32, i16)>,
) -> Result<HashMap<(u32, i16), Collation>, postgres::Error> {
    let (tables, numbers): (Vec<u32>, Vec<i16>) = columns.unzip();
    let query = format!(
        "SELECT attrelid, attnum, name, definition, is_deterministic \
         FROM pg_attribute, LATERAL (SELECT * FROM {COLLATIONS} WHERE id = attcollation OFFSET 0) AS own \
         WHERE (attrelid, attnum) IN (SELECT * FROM unnest($1::oid[], $2::int2[]))"
    );

    let entry = |row: &postgres::Row| {
        let collation = Collation { name: row.get(2), definition: row.get(3), is_deterministic: row.get(4) };
        ((row.get(0), row.get(1)), collation)
    };
    Ok(client.query(&query, &[&tables, &numbers])?.iter().map(entry).collect())
}

/// Returns the `COLLATE` clause of a new column, if it needs one. A missing collation is created in the table's schema.
pub(super) fn clause(table: &mut Postgres, column: &Column) -> Result<String, Error> {
    let Some(Collation { name, definition, .. }) = &column.collation else { return Ok(String::new()) };

    let query = format!(
        "SELECT format('%s.%I', namespace::regnamespace, name) FROM {COLLATIONS} \
         WHERE definition = $2 AND has_schema_privilege(namespace, 'USAGE') \
         AND namespace IN ('pg_catalog'::regnamespace, to_regnamespace('public'), to_regnamespace($3)) \
         ORDER BY name <> $1, 1 LIMIT 1"
    );
    let existing = table.client.query_opt(&query, &[name, definition, &quoted(&table.schema)]);
    if let Some(row) = existing.map_err(|error| table.failed(&error))? {
        return Ok(format!(" COLLATE {}", row.get::<_, &str>(0)));
    }

    let created = table.qualified(name);
    table.execute(&format!("CREATE COLLATION {created} ({definition})")).map_err(|error| {
        let remedy = "create the collation or the table first, or choose a type without it in `types`";
        Error::new(error.kind, format!("cannot keep the collation of `{}`: {error}; {remedy}", column.name))
    })?;
    Ok(format!(" COLLATE {created}"))
}
