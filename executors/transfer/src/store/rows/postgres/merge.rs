//! Merges rows into a PostgreSQL table through a temporary table, which has the same types and collations.
//!
//! `COPY` cannot upsert, so the import copies rows to this staging table and then calls `Merge::apply`, which
//! runs `INSERT ... ON CONFLICT`. Two checks come first, so that no row is silently lost:
//!
//! - A duplicate is a key that two staged rows have.
//! - A collision is a staged row that matches a stored row but may not be the same one, such as the keys
//!   `abc` and `ABC` in a destination that ignores case.

use super::{Postgres, SCHEME, literal, name_list, quoted};
use crate::error::{Error, Kind};
use crate::table::column::{Column, Generated};
use crate::table::{self, Import, STAGING_TABLE, Table};

/// The temporary table of the keys in earlier batches.
const KEYS_TABLE: &str = "berth_keys";

/// The statements of a merge.
pub(super) struct Merge {
    /// Finds two staged rows whose keys the table takes for equal.
    find_duplicate: String,
    /// Finds a staged row that would overwrite a row with another identity.
    find_collision: Option<String>,
    /// Finds a staged row whose key is in a table that inherits from this one, where an upsert does not look.
    find_in_child: Option<String>,
    upsert: String,
    /// Counts the staged rows that the table contains.
    count_present: String,
    /// Remembers the staged keys and empties the staging table, if there can be another batch.
    finish_batch: Option<String>,
}

impl Merge {
    /// Creates the temporary tables. They are dropped when the transaction ends.
    pub(super) fn prepare(
        table: &mut Postgres,
        options: &Import,
        has_children: bool,
    ) -> Result<Merge, Error> {
        let columns =
            options.destination_columns(&table.columns()?.unwrap_or_default(), &table.display_name)?;
        let (key, others): (Vec<&Column>, Vec<&Column>) =
            columns.iter().partition(|column| column.key_position.is_some());
        let name = table.name.clone();
        let own_rows = table.own_rows.clone();
        let list = name_list(&columns);
        let key_list = name_list(key.iter().copied());

        let create = |temporary: &str, list: &str| {
            format!(
                "CREATE TEMPORARY TABLE {temporary} ON COMMIT DROP AS SELECT {list} FROM {name} WITH NO DATA"
            )
        };
        table.execute(&create(STAGING_TABLE, &list))?;

        // With `bad_rows`, the rows arrive in several batches, and a key must be unique across all of them.
        let has_batches = options.rejected.limit > 0;
        if has_batches {
            table.execute(&format!(
                "{}; ALTER TABLE {KEYS_TABLE} ADD UNIQUE ({key_list})",
                create(KEYS_TABLE, &key_list)
            ))?;
        }

        // In all statements, `a` is a staged row and `t` is a row of the table.
        let join = format!("FROM {STAGING_TABLE} AS a JOIN {own_rows} AS t USING ({key_list})");
        let staged = spelling("a", &key);
        let action = conflict_action(&columns);

        Ok(Merge {
            find_duplicate: format!(
                "SELECT min({staged}), max({staged}) \
                 FROM {STAGING_TABLE} AS a \
                 GROUP BY {key_list} \
                 HAVING count(*) > 1 \
                 LIMIT 1"
            ),
            find_collision: collision_query(&key, &others, &options.columns, &join),
            find_in_child: has_children.then(|| {
                format!(
                    "SELECT {staged}, t.tableoid::regclass::text \
                     FROM {STAGING_TABLE} AS a JOIN {name} AS t USING ({key_list}) \
                     WHERE t.tableoid <> {}::regclass LIMIT 1",
                    literal(&name)
                )
            }),
            upsert: format!(
                "INSERT INTO {name} ({list}) OVERRIDING SYSTEM VALUE \
                 SELECT {list} FROM {STAGING_TABLE} \
                 ON CONFLICT ({key_list}) DO {action}"
            ),
            count_present: format!(
                "SELECT count(*) {join} WHERE ROW({})::text = ROW({})::text",
                qualified("a", &columns),
                qualified("t", &columns)
            ),
            finish_batch: has_batches.then(|| {
                format!("INSERT INTO {KEYS_TABLE} SELECT {key_list} FROM {STAGING_TABLE}; TRUNCATE {STAGING_TABLE}")
            }),
        })
    }

    /// Merges the `staged` rows, and returns how many of them the table has stored.
    pub(super) fn apply(&self, table: &mut Postgres, staged: u64) -> Result<u64, Error> {
        for query in [Some(&self.find_duplicate), self.find_collision.as_ref()].into_iter().flatten() {
            if let Some(row) = table.client.query_opt(query, &[]).map_err(|error| table.failed(&error))? {
                return Err(table::key_collision(&table.display_name, row.get(0), row.get(1)));
            }
        }

        if let Some(query) = &self.find_in_child
            && let Some(row) = table.client.query_opt(query, &[]).map_err(|error| table.failed(&error))?
        {
            let cause = format!(
                "the key `{}` is in its child table {}",
                row.get::<_, &str>(0),
                row.get::<_, &str>(1)
            );
            let remedy = "merge into that table, or delete the row there";
            return Err(Error::new(
                Kind::Rejected,
                format!("cannot merge into {}: {cause}; {remedy}", table.display_name),
            ));
        }

        let mut count = table.client.execute(&self.upsert, &[]).map_err(|error| table.failed(&error))?;
        if count < staged {
            // A trigger may skip an update that would change nothing. Such a row is not lost, so count the
            // staged rows that the table now holds with equal values.
            count = table.query_count(&self.count_present)?;
        }

        if let Some(statements) = &self.finish_batch {
            table.execute(statements)?;
        }
        Ok(count)
    }
}

/// Returns the query for [`Merge::find_collision`], or `None` if equal keys always mean the same row. `key` and
/// `others` are the destination's columns.
fn collision_query(key: &[&Column], others: &[&Column], source: &[Column], join: &str) -> Option<String> {
    // If the source ignores case too, another spelling of a key is the same row.
    let ignores_case = |column: &Column| {
        source.iter().filter(|from| from.name == column.name).any(|from| {
            let is_loose = from.collation.as_ref().is_some_and(|collation| !collation.is_deterministic);
            from.native_type_in(SCHEME) == Some("citext") || (is_loose && from.collation == column.collation)
        })
    };
    let is_ambiguous = key.iter().any(|column| column.kind.is_text() && !ignores_case(column));

    // An identity column cannot be updated, so it must match just as the key does.
    let mut identity = key.to_vec();
    identity.extend(others.iter().filter(|column| is_identity(column)));
    if !is_ambiguous && identity.len() == key.len() {
        return None;
    }

    let new = spelling("a", &identity);
    let old = spelling("t", &identity);
    Some(format!("SELECT {new}, {old} {join} WHERE {new} <> {old} LIMIT 1"))
}

/// Returns what follows `ON CONFLICT ... DO` in the upsert.
fn conflict_action(columns: &[Column]) -> String {
    let updated = columns.iter().filter(|column| !is_identity(column)).map(|column| quoted(&column.name));
    let set = updated.map(|name| format!("{name} = EXCLUDED.{name}")).collect::<Vec<_>>().join(", ");
    if set.is_empty() { "NOTHING".to_owned() } else { format!("UPDATE SET {set}") }
}

fn is_identity(column: &Column) -> bool {
    column.generated == Some(Generated::Identity)
}

fn qualified<'c>(alias: &str, columns: impl IntoIterator<Item = &'c Column>) -> String {
    columns
        .into_iter()
        .map(|column| format!("{alias}.{}", quoted(&column.name)))
        .collect::<Vec<_>>()
        .join(", ")
}

/// Returns an expression for the text of the columns, which compares byte by byte.
fn spelling(alias: &str, columns: &[&Column]) -> String {
    format!("concat_ws(', ', {}) COLLATE \"C\"", qualified(alias, columns.iter().copied()))
}
