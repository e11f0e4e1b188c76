//! Reads the columns of a table or query from PostgreSQL's catalogs.
//!
//! The other database of a transfer may lack this one's user-defined types, so columns are described by their
//! base types. For example, an array of a domain over `varchar(20)` becomes `character varying(20)[]`. A
//! composite or range type is described by its parts, because its name may mean something else there.

use postgres::{Client, Error, Row};

use super::{collation, types};
use crate::table::column::{Column, Generated, Restriction};

/// The columns of a table: name, type, type modifier, whether it is required, computed or always an identity, its
/// position in the primary key, and its origin. The columns of an index after the first `indnkeyatts` are `INCLUDE`d, not keys.
const COLUMNS: &str = "SELECT attname::text, atttypid, atttypmod, attnotnull, attgenerated <> '', attidentity = 'a', \
    array_position((indkey::int2[])[0:indnkeyatts - 1], attnum), attrelid, attnum \
    FROM pg_attribute \
    LEFT JOIN pg_index ON indrelid = attrelid AND indisprimary \
    WHERE attrelid = to_regclass($1) AND attnum > 0 AND NOT attisdropped \
    ORDER BY attnum";

/// Follows domains (`typtype` d) and arrays down to a base type. For each type in `$1`, with its modifier in `$2`, the
/// deepest step of the recursion gives:
///
/// 1. The name of the base type. An enum (e) is taken for text.
/// 2. Whether the binary form is that of a built-in type. An array's binary form contains the OID of its element type.
/// 3. The OID of a user-defined composite (c), range (r) or multirange (m) type, for [`PARTS`].
///
/// OIDs below 10000, PostgreSQL's `FirstGenbkiObjectId`, are assigned by hand and are the same in every database.
const BASE_TYPES: &str = r"WITH RECURSIVE step (position, type_id, modifier, is_array, depth) AS (
        SELECT position, type_id, modifier, false, 0
        FROM unnest($1::oid[], $2::int4[]) WITH ORDINALITY AS declared (type_id, modifier, position)
    UNION ALL
        SELECT position,
            CASE typtype WHEN 'd' THEN typbasetype ELSE typelem END,
            CASE typtype WHEN 'd' THEN typtypmod ELSE modifier END,
            is_array OR typtype <> 'd',
            depth + 1
        FROM step
        JOIN pg_type ON pg_type.oid = type_id
        WHERE typtype = 'd' OR typcategory = 'A' AND typname LIKE E'\\_%' AND NOT is_array
    )
    SELECT DISTINCT ON (position)
        CASE typtype WHEN 'e' THEN 'text' ELSE format_type(type_id, modifier) END
            || CASE WHEN is_array THEN '[]' ELSE '' END,
        CASE typtype
            WHEN 'e' THEN NOT is_array
            ELSE type_id < 10000 AND typsend::oid <> 0 AND typname NOT LIKE 'reg%' AND (depth = 1 OR NOT is_array)
        END,
        CASE WHEN typtype IN ('c', 'r', 'm') AND type_id >= 10000 THEN type_id END
    FROM step
    JOIN pg_type ON pg_type.oid = type_id
    ORDER BY position, depth DESC";

/// Lists the names and base types of everything that a composite or range type contains, in order. Servers before
/// version 14 lack the column `rngmultitypid`.
const PARTS: &str = "WITH RECURSIVE part (position, path, type_id, modifier) AS (
        SELECT '{}'::int2[], '' COLLATE \"C\", $1::oid, -1
    UNION ALL
        SELECT position || number, path || step, inner_id, inner_modifier
        FROM part
        JOIN pg_type ON pg_type.oid = type_id, LATERAL (
            SELECT attnum, '.' || quote_ident(attname), atttypid, atttypmod
                FROM pg_attribute
                WHERE attrelid = typrelid AND attnum > 0 AND NOT attisdropped
            UNION ALL SELECT 0::int2, '', typbasetype, typtypmod WHERE typtype = 'd'
            UNION ALL SELECT 0::int2, '[]', typelem, modifier WHERE typtype = 'b' AND typcategory = 'A'
            UNION ALL SELECT 0::int2, ' ' || typtype::text, rngsubtype, -1
                FROM pg_range
                WHERE type_id IN (rngtypid, (to_jsonb(pg_range) ->> 'rngmultitypid')::oid)
        ) AS inside (number, step, inner_id, inner_modifier)
    )
    SELECT coalesce(string_agg(path || ' ' || CASE typtype WHEN 'e' THEN 'text' ELSE format_type(type_id, modifier) END,
        ', ' ORDER BY position), '')
    FROM part
    JOIN pg_type ON pg_type.oid = type_id
    WHERE typtype IN ('b', 'e') AND typcategory <> 'A'";

/// The tables that inherit from a table at any depth, other than partitions, in the order of the fields of [`Child`].
const CHILDREN: &str = "WITH RECURSIVE tree (id) AS (
        SELECT to_regclass($1)::oid
        UNION SELECT inhrelid FROM pg_inherits JOIN tree ON inhparent = id
    )
    SELECT id::regclass::text,
        child.relnamespace <> root.relnamespace,
        ARRAY(SELECT attname::text FROM pg_attribute WHERE attrelid = id AND NOT attisdropped
            EXCEPT SELECT attname::text FROM pg_attribute WHERE attrelid = root.oid ORDER BY 1)
    FROM tree
    JOIN pg_class AS child ON child.oid = id
    JOIN pg_class AS root ON root.oid = to_regclass($1)
    WHERE id <> root.oid AND NOT child.relispartition
    ORDER BY 1";

/// A table that inherits from another.
pub(super) struct Child {
    pub(super) name: String,
    pub(super) is_in_other_schema: bool,
    /// The columns that the parent lacks.
    pub(super) own_columns: Vec<String>,
}

/// The columns of a table or query.
pub(super) struct Description {
    pub(super) columns: Vec<Column>,
    /// The binary form of each column's values is the same in every database.
    pub(super) is_portable: bool,
}

/// A column whose type has not been resolved.
struct Declared<'a> {
    name: &'a str,
    type_id: u32,
    modifier: i32,
    /// The OID of the table and the number of the column, unless it is an expression.
    origin: Option<(u32, i16)>,
}

pub(super) fn exists(client: &mut Client, table: &str) -> Result<bool, Error> {
    client.query_one("SELECT to_regclass($1) IS NOT NULL", &[&table])?.try_get(0)
}

pub(super) fn is_partitioned(client: &mut Client, table: &str) -> Result<bool, Error> {
    let row =
        client.query_opt("SELECT FROM pg_class WHERE oid = to_regclass($1) AND relkind = 'p'", &[&table])?;
    Ok(row.is_some())
}

pub(super) fn children(client: &mut Client, table: &str) -> Result<Vec<Child>, Error> {
    let child =
        |row: &Row| Child { name: row.get(0), is_in_other_schema: row.get(1), own_columns: row.get(2) };
    Ok(client.query(CHILDREN, &[&table])?.iter().map(child).collect())
}

/// Describes a table, or returns `None` if it does not exist.
pub(super) fn describe_table(client: &mut Client, table: &str) -> Result<Option<Description>, Error> {
    let rows = client.query(COLUMNS, &[&table])?;
    if rows.is_empty() && !exists(client, table)? {
        return Ok(None);
    }

    let declared = rows.iter().map(|row| Declared {
        name: row.get(0),
        type_id: row.get(1),
        modifier: row.get(2),
        origin: Some((row.get(7), row.get(8))),
    });
    let mut description = resolve(client, &declared.collect::<Vec<_>>())?;

    for (column, row) in description.columns.iter_mut().zip(&rows) {
        column.is_required = row.get(3);
        column.generated = generated(row);

        // Positions in SQL arrays start at 1.
        let key_position: Option<i32> = row.get(6);
        column.key_position = key_position.and_then(|position| u16::try_from(position - 1).ok());
    }
    Ok(Some(description))
}

fn generated(row: &Row) -> Option<Generated> {
    let is_computed: bool = row.get(4);
    let is_identity: bool = row.get(5);
    if is_computed { Some(Generated::Computed) } else { is_identity.then_some(Generated::Identity) }
}

pub(super) fn describe_query(client: &mut Client, query: &str) -> Result<Description, Error> {
    let statement = client.prepare(&format!("SELECT * FROM ({query}) AS query"))?;
    let declared = statement.columns().iter().map(|column| Declared {
        name: column.name(),
        type_id: column.type_().oid(),
        modifier: column.type_modifier(),
        origin: column.table_oid().zip(column.column_id()),
    });
    resolve(client, &declared.collect::<Vec<_>>())
}

/// Resolves each column to its base type. `BASE_TYPES` returns one row per column, in the same order.
fn resolve(client: &mut Client, declared: &[Declared<'_>]) -> Result<Description, Error> {
    let (type_ids, modifiers): (Vec<u32>, Vec<i32>) =
        declared.iter().map(|column| (column.type_id, column.modifier)).unzip();
    let rows = client.query(BASE_TYPES, &[&type_ids, &modifiers])?;

    let collations = collation::of_columns(client, declared.iter().filter_map(|column| column.origin))?;

    let mut columns = Vec::new();
    for (declared, row) in declared.iter().zip(&rows) {
        let mut column = types::column(declared.name, row.get(0));
        column.collation = declared.origin.and_then(|origin| collations.get(&origin).cloned());
        if let Some(type_id) = row.get::<_, Option<u32>>(2) {
            let parts = client.query_one(PARTS, &[&type_id])?.try_get(0)?;
            column.restriction = Some(Restriction::Parts(parts));
        }
        columns.push(column);
    }

    let is_portable = rows.iter().all(|row| row.get(1));
    Ok(Description { columns, is_portable })
}

/// Creates a table for Berth's own records, unless it exists. That requires no privilege if it does.
pub(super) fn ensure_table(client: &mut Client, name: &str, columns: &str) -> Result<(), Error> {
    if exists(client, name)? {
        return Ok(());
    }

    match client.batch_execute(&format!("CREATE TABLE {name} ({columns})")) {
        // Another task has just created it: `unique_violation`, `duplicate_table` or `duplicate_object`.
        Err(error) if error.code().is_some_and(|code| matches!(code.code(), "23505" | "42P07" | "42710")) => {
            Ok(())
        }
        result => result,
    }
}
