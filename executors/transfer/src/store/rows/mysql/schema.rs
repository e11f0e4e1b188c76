//! Reads and recreates the indexes and foreign keys of a MySQL database.
//!
//! This is used when a whole database is copied. At the destination, that is a reload: the rows of all tables
//! are replaced in one transaction. `begin_reload` turns foreign key checks off, so that tables can be loaded
//! in any order. Turning them on again would not check existing rows, so `commit_reload` looks for orphans
//! itself.
//!
//! A definition is native (`is_native`) if the source is the same kind of database, so that its SQL can be
//! reused.

use mysql::prelude::{FromRow, Queryable};

use super::{Mysql, import, quoted, types};
use crate::error::{Error, Kind};
use crate::table::Table;
use crate::table::column::Column;
use crate::table::schema::{self, Definition, ForeignKey, Index, IndexColumn, Object, Reload, Schema};

/// Queries for the objects of a database.
const OBJECTS: [&str; 3] = [
    "SELECT TABLE_NAME, if(TABLE_TYPE IN ('VIEW', 'SEQUENCE'), lower(TABLE_TYPE), 'table') \
     FROM information_schema.TABLES \
     WHERE TABLE_SCHEMA = ?",
    "SELECT ROUTINE_NAME, 'routine' FROM information_schema.ROUTINES WHERE ROUTINE_SCHEMA = ?",
    "SELECT EVENT_NAME, 'event' FROM information_schema.EVENTS WHERE EVENT_SCHEMA = ?",
];
/// A query for each [`IndexPart`] of a table.
const INDEX_PARTS: &str = "SELECT INDEX_NAME, \
        CASE WHEN INDEX_TYPE IN ('FULLTEXT', 'SPATIAL', 'VECTOR') THEN INDEX_TYPE \
             WHEN NON_UNIQUE THEN 'INDEX' ELSE 'UNIQUE' END, \
        COLUMN_NAME, if(INDEX_TYPE = 'SPATIAL', NULL, SUB_PART), COLLATION <=> 'D' \
    FROM information_schema.STATISTICS \
    WHERE TABLE_SCHEMA = ? AND TABLE_NAME = ? AND INDEX_NAME <> 'PRIMARY' \
    ORDER BY INDEX_NAME, SEQ_IN_INDEX";
/// A query for each column of a table's foreign keys: the key's name, the column, and the referenced database,
/// table and column.
const KEY_PARTS: &str = "SELECT CONSTRAINT_NAME, COLUMN_NAME, \
    REFERENCED_TABLE_SCHEMA, REFERENCED_TABLE_NAME, REFERENCED_COLUMN_NAME \
    FROM information_schema.KEY_COLUMN_USAGE \
    WHERE TABLE_SCHEMA = ? AND TABLE_NAME = ? AND REFERENCED_TABLE_NAME IS NOT NULL \
    ORDER BY CONSTRAINT_NAME, ORDINAL_POSITION";
/// A query for each foreign key of a table: its name, and its actions on delete and on update.
const KEY_ACTIONS: &str = "SELECT CONSTRAINT_NAME, DELETE_RULE, UPDATE_RULE \
    FROM information_schema.REFERENTIAL_CONSTRAINTS \
    WHERE CONSTRAINT_SCHEMA = ? AND TABLE_NAME = ?";
/// A query for the tables with foreign keys that start or end in a database.
const CHILD_TABLES: &str = "SELECT DISTINCT CONSTRAINT_SCHEMA, TABLE_NAME \
    FROM information_schema.REFERENTIAL_CONSTRAINTS \
    WHERE CONSTRAINT_SCHEMA = ? OR UNIQUE_CONSTRAINT_SCHEMA = ?";
/// Queries for the parts of a table's definition that are never copied.
const EXTRAS: [&str; 3] = [
    "SELECT concat('trigger `', TRIGGER_NAME, '`') \
     FROM information_schema.TRIGGERS \
     WHERE EVENT_OBJECT_SCHEMA = ? AND EVENT_OBJECT_TABLE = ?",
    "SELECT DISTINCT 'the partitioning' \
     FROM information_schema.PARTITIONS \
     WHERE TABLE_SCHEMA = ? AND TABLE_NAME = ? AND PARTITION_NAME IS NOT NULL",
    "SELECT concat('the defaults or expressions for `', group_concat(COLUMN_NAME ORDER BY ORDINAL_POSITION SEPARATOR '`, `'), '`') \
     FROM information_schema.COLUMNS \
     WHERE TABLE_SCHEMA = ? AND TABLE_NAME = ? AND (COLUMN_DEFAULT <> 'NULL' OR EXTRA <> '') \
     HAVING count(*) > 0",
];
const MYSQL_CHECKS: &str = "SELECT concat('check constraint `', CONSTRAINT_NAME, '`') \
    FROM information_schema.TABLE_CONSTRAINTS \
    WHERE TABLE_SCHEMA = ? AND TABLE_NAME = ? AND CONSTRAINT_TYPE = 'CHECK'";
/// Leaves out the constraints that make a column JSON.
const MARIADB_CHECKS: &str = "SELECT concat('check constraint `', CONSTRAINT_NAME, '`') \
    FROM information_schema.CHECK_CONSTRAINTS \
    WHERE CONSTRAINT_SCHEMA = ? AND TABLE_NAME = ? AND CHECK_CLAUSE <> concat('json_valid(`', CONSTRAINT_NAME, '`)')";
/// The error for an index whose key is too long.
const KEY_TOO_LONG: u16 = 1071;

/// A column of an index: the index's name and kind, the column unless it is an expression, the length of its prefix,
/// and whether it descends.
type IndexPart = (String, String, Option<String>, Option<u32>, bool);

impl Mysql {
    /// Runs a query whose parameters are the table's database and name.
    fn query_catalog<T: FromRow>(&mut self, query: &str) -> Result<Vec<T>, Error> {
        self.conn.exec(query, (&self.schema, &self.table)).map_err(|error| self.failed(&error))
    }

    fn foreign_keys(&mut self, schema: &str, table: &str) -> Result<Vec<ForeignKey>, Error> {
        let parts: Vec<(String, String, String, String, String)> =
            self.conn.exec(KEY_PARTS, (schema, table)).map_err(|error| self.failed(&error))?;

        let key = |(name, on_delete, on_update)| {
            let parts: Vec<_> = parts.iter().filter(|(key, ..)| *key == name).collect();
            let (_, _, parent_schema, parent, _) = parts.first()?;
            Some(ForeignKey {
                name,
                columns: parts.iter().map(|(_, column, ..)| column.clone()).collect(),
                parent_schema: (parent_schema != schema).then(|| parent_schema.clone()),
                parent: parent.clone(),
                parent_columns: parts.iter().map(|(.., column)| column.clone()).collect(),
                on_delete,
                on_update,
                is_match_full: false,
                attributes: String::new(),
            })
        };

        let actions: Vec<(String, String, String)> =
            self.conn.exec(KEY_ACTIONS, (schema, table)).map_err(|error| self.failed(&error))?;
        Ok(actions.into_iter().filter_map(key).collect())
    }

    /// Adds an index or a foreign key, and reports it as skipped if the database cannot define it. Rows that violate
    /// it are an error.
    fn try_add(&mut self, sql: &str, subject: &str, reload: &Reload<'_>) -> Result<(), Error> {
        let Err(cause) = self.conn.query_drop(format!("ALTER TABLE {} ADD {sql}", self.name())) else {
            return Ok(());
        };

        let error = self.failed(&cause);
        let is_too_long = matches!(cause, mysql::Error::MySqlError(cause) if cause.code == KEY_TOO_LONG);
        if error.kind != Kind::Invalid && !is_too_long {
            return Err(error);
        }

        reload.report.skipped(subject, error);
        Ok(())
    }

    /// Fails if a row of a table violates its foreign key.
    fn check_foreign_key(&mut self, schema: &str, table: &str, key: &ForeignKey) -> Result<(), Error> {
        let child = format!("{}.{}", quoted(schema), quoted(table));
        let parent =
            format!("{}.{}", quoted(key.parent_schema.as_deref().unwrap_or(schema)), quoted(&key.parent));
        let own: Vec<String> = key.columns.iter().map(|name| format!("c.{}", quoted(name))).collect();
        let equal =
            own.iter().zip(&key.parent_columns).map(|(own, name)| format!("p.{} = {own}", quoted(name)));

        // Selects the key of one child row that has no parent. A key that contains NULL needs none.
        let query = format!(
            "SELECT concat_ws(', ', {}) \
             FROM {child} AS c \
             WHERE {} IS NOT NULL \
             AND NOT EXISTS (SELECT 1 FROM {parent} AS p WHERE {}) \
             LIMIT 1 LOCK IN SHARE MODE",
            own.join(", "),
            own.join(" IS NOT NULL AND "),
            equal.collect::<Vec<_>>().join(" AND ")
        );

        let orphan: Option<Vec<u8>> = self.conn.query_first(query).map_err(|error| self.failed(&error))?;
        let Some(orphan) = orphan else { return Ok(()) };

        let name = &key.name;
        let orphan = String::from_utf8_lossy(&orphan);
        let cause = format!("{parent} has no row for `{orphan}`; correct the rows, or exclude a table");
        Err(Error::new(Kind::Rejected, format!("{child} would violate its foreign key `{name}`: {cause}")))
    }
}

/// Builds an index from its parts. One on an expression has no SQL.
fn index(parts: &[IndexPart]) -> Option<Index> {
    let (name, kind, ..) = parts.first()?;
    let mut columns = Vec::new();
    let mut list = Vec::new();
    for (_, _, column, prefix, is_descending) in parts {
        let Some(name) = column.clone() else { continue };
        let column = IndexColumn { name, is_descending: *is_descending };
        list.push(key_part(&column, *prefix));
        columns.push(column);
    }

    let sql = if list.len() == parts.len() { format!("{kind} ({})", list.join(", ")) } else { String::new() };
    let is_unique = kind == "UNIQUE";

    // `columns` is what another kind of database rebuilds the index from, so it is left empty if that would
    // change the meaning. For example, `UNIQUE (name(10))` rejects more rows than `UNIQUE (name)`.
    let has_prefix = parts.iter().any(|(_, _, _, prefix, _)| prefix.is_some());
    let is_ordinary = kind == "INDEX" || (is_unique && !has_prefix);
    if !is_ordinary || sql.is_empty() {
        columns.clear();
    }
    Some(Index { name: name.clone(), is_unique, columns, sql })
}

fn key_part(column: &IndexColumn, prefix: Option<u32>) -> String {
    let prefix = prefix.map(|length| format!("({length})")).unwrap_or_default();
    format!("{}{prefix}{}", quoted(&column.name), column.order())
}

/// Formats an index for `ALTER TABLE ... ADD`. `columns` are those of the table.
fn index_sql(index: &Index, columns: &[Column], is_native: bool) -> String {
    if is_native && let Some((kind, list)) = index.sql.split_once(' ') {
        return format!("{kind} {} {list}", quoted(&index.name));
    }

    let part = |part: &IndexColumn| {
        let column = columns.iter().find(|column| column.name == part.name);
        // A unique index on a prefix would reject values that differ only after it.
        let prefix = if index.is_unique { None } else { column.and_then(types::index_prefix) };
        key_part(part, prefix)
    };

    let kind = if index.is_unique { "UNIQUE" } else { "INDEX" };
    format!("{kind} ({})", index.columns.iter().map(part).collect::<Vec<_>>().join(", "))
}

impl Schema for Mysql {
    fn table_name(&self) -> &str {
        &self.table
    }

    fn switch_to(&mut self, table: &str) -> Result<(), Error> {
        let prefix = self.display_name.strip_suffix(&self.table).unwrap_or_default();
        self.display_name = format!("{prefix}{table}");
        table.clone_into(&mut self.table);
        Ok(())
    }

    fn create_schema(&mut self) -> Result<(), Error> {
        // `IF NOT EXISTS` would require the privilege even if it exists.
        let query = "SELECT 1 FROM information_schema.SCHEMATA WHERE SCHEMA_NAME = ?";
        match self.conn.exec_first::<u8, _, _>(query, (&self.schema,)).map_err(|error| self.failed(&error))? {
            Some(_) => Ok(()),
            None => self.execute(&format!("CREATE DATABASE {}", quoted(&self.schema))),
        }
    }

    fn objects(&mut self) -> Result<Vec<Object>, Error> {
        let mut objects = Vec::new();
        for query in OBJECTS {
            let found = self.conn.exec_map(query, (&self.schema,), |(name, kind)| Object { name, kind });
            objects.extend(found.map_err(|error| self.failed(&error))?);
        }
        Ok(objects)
    }

    fn indexes(&mut self) -> Result<Vec<Index>, Error> {
        let parts: Vec<IndexPart> = self.query_catalog(INDEX_PARTS)?;
        Ok(parts.chunk_by(|(one, ..), (other, ..)| one == other).filter_map(index).collect())
    }

    fn definition(&mut self) -> Result<Definition, Error> {
        self.ensure_readable()?;
        let mut extras = Vec::new();
        let checks = if self.is_mariadb { MARIADB_CHECKS } else { MYSQL_CHECKS };
        for query in EXTRAS.into_iter().chain([checks]) {
            extras.extend(self.query_catalog::<String>(query)?);
        }

        Ok(Definition {
            table: self.table.clone(),
            indexes: self.indexes()?,
            foreign_keys: self.foreign_keys(&self.schema.clone(), &self.table.clone())?,
            extras,
            unversioned_engine: self.query_catalog(import::NON_TRANSACTIONAL_ENGINE)?.pop(),
        })
    }

    fn key_column(&self, column: Column) -> Column {
        let sql_type = types::to_sql(&Column { key_position: Some(0), ..column.clone() }, self.has_uuid);
        if sql_type == types::to_sql(&column, self.has_uuid) {
            return column;
        }
        Column { is_required: column.is_required, ..types::column(&column.name, &sql_type) }
    }

    /// Adds the indexes and foreign keys, and then opens the transaction. They cannot be added after the
    /// rows, because `ALTER TABLE` implicitly commits an open transaction.
    fn begin_reload(&mut self, reload: &Reload<'_>) -> Result<(), Error> {
        self.execute("SET foreign_key_checks = 0")?;

        for Definition { table, indexes, .. } in reload.tables {
            self.switch_to(table)?;
            let columns = self.columns()?.unwrap_or_default();
            for index in indexes {
                let sql = index_sql(index, &columns, reload.is_native);
                self.try_add(&sql, &schema::subject("index", &index.name, table), reload)?;
            }
        }

        for Definition { table, foreign_keys, .. } in reload.tables {
            self.switch_to(table)?;
            for key in foreign_keys {
                let sql = key.sql(&self.qualified(&key.parent), quoted, reload.is_native);
                self.try_add(&sql, &schema::subject("foreign key", &key.name, table), reload)?;
            }
        }

        self.is_reloading = true;
        self.begin_transaction()
    }

    /// Checks the foreign keys itself before it commits, because the database has not checked them during the load.
    fn commit_reload(&mut self, reload: &Reload<'_>) -> Result<(), Error> {
        let own = self.schema.clone();
        let children: Vec<(String, String)> =
            self.conn.exec(CHILD_TABLES, (&own, &own)).map_err(|error| self.failed(&error))?;

        let is_reloaded = |schema: &str, table: &str| schema == own && reload.includes(table);
        for (schema, table) in &children {
            for key in self.foreign_keys(schema, table)? {
                let parent_schema = key.parent_schema.as_ref().unwrap_or(schema);
                if is_reloaded(schema, table) || is_reloaded(parent_schema, &key.parent) {
                    self.check_foreign_key(schema, table, &key)?;
                }
            }
        }

        reload.report.ensure_exact()?;
        self.is_reloading = false;
        self.execute("COMMIT")
    }
}
