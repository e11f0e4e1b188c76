//! Reads and recreates the indexes and foreign keys of a PostgreSQL schema.
//!
//! This is used when a whole schema is copied. At the destination, that is a reload: the rows of all tables
//! are replaced in one transaction. `begin_reload` drops the foreign keys that reference them, so that they
//! can be loaded in any order. `commit_reload` adds the source's missing indexes and foreign keys, and
//! restores the dropped ones, which makes the server validate all rows.

use postgres::Row;

use super::{Postgres, catalog, import, literal, quoted};
use crate::error::{Error, Kind};
use crate::table::schema::{self, Definition, ForeignKey, Index, IndexColumn, Object, Reload, Schema};

/// The names and kinds of a schema's objects. What belongs to an extension or a column is left out, and so are partitions.
const OBJECTS: &str = "SELECT name::text, kind FROM ( \
        SELECT tableoid, oid, relnamespace, relname, \
            CASE relkind \
                WHEN 'v' THEN 'view' \
                WHEN 'm' THEN 'materialized view' \
                WHEN 'f' THEN 'foreign table' \
                WHEN 'S' THEN 'sequence' \
                ELSE 'table' \
            END \
        FROM pg_class \
        WHERE relkind IN ('r', 'p', 'v', 'm', 'f', 'S') AND NOT relispartition \
        UNION ALL SELECT tableoid, oid, pronamespace, proname, 'routine' \
        FROM pg_proc \
        UNION ALL SELECT tableoid, oid, typnamespace, typname, 'type' \
        FROM pg_type \
        WHERE typtype IN ('e', 'd') \
    ) AS object (catalog, id, namespace, name, kind) \
    WHERE namespace = to_regnamespace($1) \
        AND NOT EXISTS (SELECT FROM pg_depend \
            WHERE classid = catalog AND objid = id \
                AND (deptype = 'e' OR kind = 'sequence' AND deptype IN ('a', 'i')))";

/// The indexes of a table: name, uniqueness, SQL, whether it is ordinary, its columns, and which of them descend.
///
/// An ordinary index is a B-tree on plain columns, which another kind of database can build too. The SQL is
/// the definition of the index's constraint if it has one, and otherwise its own from `USING` on.
const INDEXES: &str = "SELECT relname::text, \
        indisunique, \
        coalesce(pg_get_constraintdef(k.oid), substr(sql, strpos(sql, ' USING ' || quote_ident(amname) || ' (') + 1)), \
        amname = 'btree' AND indexprs IS NULL AND indpred IS NULL AND NOT indisexclusion \
            AND sql !~ ' NULLS NOT DISTINCT| COLLATE ', \
        ARRAY(SELECT attname::text \
            FROM unnest(indkey::int2[]) WITH ORDINALITY AS key (number, place) \
            JOIN pg_attribute ON attrelid = indrelid AND attnum = number \
            WHERE place <= indnkeyatts \
            ORDER BY place), \
        ARRAY(SELECT flags & 1 = 1 FROM unnest(indoption::int2[]) AS flags) \
    FROM pg_index \
    JOIN pg_class ON pg_class.oid = indexrelid \
    JOIN pg_am ON pg_am.oid = relam \
    LEFT JOIN pg_constraint AS k ON conindid = indexrelid AND contype IN ('u', 'x'), \
        pg_get_indexdef(indexrelid) AS sql \
    WHERE indrelid = to_regclass($1) AND indisvalid AND NOT indisprimary \
    ORDER BY 1";

/// The foreign keys of a table, in the order of the fields of [`ForeignKey`].
const FOREIGN_KEYS: &str = "SELECT conname::text, \
        ARRAY(SELECT attname::text \
            FROM pg_attribute \
            WHERE attrelid = conrelid AND attnum = ANY (conkey) \
            ORDER BY array_position(conkey, attnum)), \
        CASE WHEN relnamespace <> connamespace THEN relnamespace::regnamespace::text END, \
        relname::text, \
        ARRAY(SELECT attname::text \
            FROM pg_attribute \
            WHERE attrelid = confrelid AND attnum = ANY (confkey) \
            ORDER BY array_position(confkey, attnum)), \
        coalesce(substring(sql FROM ' ON DELETE (CASCADE|RESTRICT|SET [A-Z]+(?: [(].*[)])?)'), 'NO ACTION'), \
        coalesce(substring(sql FROM ' ON UPDATE (CASCADE|RESTRICT|SET [A-Z]+)'), 'NO ACTION'), \
        confmatchtype = 'f', \
        concat_ws(' ', \
            CASE WHEN condeferrable THEN 'DEFERRABLE' END, \
            CASE WHEN condeferred THEN 'INITIALLY DEFERRED' END, \
            CASE WHEN NOT convalidated THEN 'NOT VALID' END) \
    FROM pg_constraint AS k \
    JOIN pg_class ON pg_class.oid = confrelid, \
        pg_get_constraintdef(k.oid) AS sql \
    WHERE conrelid = to_regclass($1) AND contype = 'f' AND conparentid = 0 \
    ORDER BY 1";

/// The parts of a table's definition that are never copied.
const EXTRAS: &str = "WITH own (id) AS (SELECT to_regclass($1)) \
    SELECT format('trigger `%s`', tgname) \
        FROM pg_trigger, own \
        WHERE tgrelid = id AND NOT tgisinternal \
    UNION ALL SELECT format('check constraint `%s`', conname) \
        FROM pg_constraint, own \
        WHERE conrelid = id AND contype = 'c' \
    UNION ALL SELECT format('policy `%s`', polname) \
        FROM pg_policy, own \
        WHERE polrelid = id \
    UNION ALL SELECT format('rule `%s`', rulename) \
        FROM pg_rewrite, own \
        WHERE ev_class = id \
    UNION ALL SELECT 'the partitioning' \
        FROM pg_partitioned_table, own \
        WHERE partrelid = id \
    UNION ALL SELECT DISTINCT 'the inheritance' \
        FROM pg_inherits, own \
        WHERE inhrelid = id \
    UNION ALL SELECT 'the defaults or expressions for ' || string_agg(format('`%s`', attname), ', ' ORDER BY attnum) \
        FROM pg_attribute, own \
        WHERE attrelid = id AND NOT attisdropped AND (atthasdef OR attidentity <> '') \
        HAVING count(*) > 0";

/// The statements that drop and restore each foreign key that references a table.
const REFERENCES: &str = "SELECT format('ALTER TABLE %s DROP CONSTRAINT %I', conrelid::regclass, conname), \
        format('ALTER TABLE %s ADD CONSTRAINT %I %s', conrelid::regclass, conname, pg_get_constraintdef(oid)) \
    FROM pg_constraint \
    WHERE confrelid = to_regclass($1) AND contype = 'f' AND conparentid = 0";

/// Stands for the table in error messages while statements concern the whole schema.
const ALL_TABLES: &str = "*";

impl Postgres {
    fn query_catalog(&mut self, query: &str, name: &str) -> Result<Vec<Row>, Error> {
        self.client.query(query, &[&name]).map_err(|error| self.failed(&error))
    }

    /// Adds an index or a foreign key, and reports it as skipped if the database cannot define it. Rows that violate
    /// it are an error.
    fn try_add(&mut self, statement: &str, subject: &str, reload: &Reload<'_>) -> Result<(), Error> {
        self.execute("SAVEPOINT berth")?;
        match self.execute(statement) {
            Err(error) if matches!(error.kind, Kind::Invalid | Kind::NotFound) => {
                reload.report.skipped(subject, error);
                self.execute("ROLLBACK TO berth; RELEASE berth")
            }
            Err(error) => Err(error),
            Ok(()) => self.execute("RELEASE berth"),
        }
    }

    /// Returns the statement that creates an index. `is_native` means that the source is PostgreSQL too, so
    /// that the index keeps its name and SQL. Otherwise it is rebuilt from its columns.
    fn index_statement(&self, index: &Index, is_native: bool) -> String {
        let table = &self.name;
        let name = quoted(&index.name);
        let sql = &index.sql;
        let unique = if index.is_unique { "UNIQUE " } else { "" };

        if !is_native {
            let columns = index.columns.iter().map(|column| quoted(&column.name) + column.order());
            format!("CREATE {unique}INDEX ON {table} ({})", columns.collect::<Vec<_>>().join(", "))
        } else if sql.starts_with("USING ") {
            format!("CREATE {unique}INDEX {name} ON {table} {sql}")
        } else {
            format!("ALTER TABLE {table} ADD CONSTRAINT {name} {sql}")
        }
    }
}

impl Schema for Postgres {
    fn table_name(&self) -> &str {
        &self.table
    }

    fn switch_to(&mut self, table: &str) -> Result<(), Error> {
        super::check_name(&self.schema)?;
        super::check_name(table)?;

        let prefix = self.display_name.strip_suffix(&self.table).unwrap_or_default();
        self.display_name = format!("{prefix}{table}");
        self.name = self.qualified(table);
        self.table = table.to_owned();

        // A partitioned table has no rows other than those of its partitions.
        let is_partitioned = self.query.is_none()
            && catalog::is_partitioned(&mut self.client, &self.name).map_err(|error| self.failed(&error))?;
        self.own_rows = if is_partitioned { self.name.clone() } else { format!("ONLY {}", self.name) };
        Ok(())
    }

    fn create_schema(&mut self) -> Result<(), Error> {
        // `IF NOT EXISTS` would require the privilege even if it exists.
        let schema = quoted(&self.schema);
        if self.query_count(&format!("SELECT count(to_regnamespace({}))", literal(&schema)))? > 0 {
            return Ok(());
        }

        self.execute(&format!("CREATE SCHEMA {schema}"))
    }

    fn objects(&mut self) -> Result<Vec<Object>, Error> {
        let rows = self.query_catalog(OBJECTS, &quoted(&self.schema))?;
        Ok(rows.iter().map(|row| Object { name: row.get(0), kind: row.get(1) }).collect())
    }

    fn indexes(&mut self) -> Result<Vec<Index>, Error> {
        let index = |row: &Row| {
            let is_ordinary: bool = row.get(3);
            let names: Vec<String> = if is_ordinary { row.get(4) } else { Vec::new() };
            let descending: Vec<bool> = row.get(5);
            let columns = names.into_iter().zip(descending);

            Index {
                name: row.get(0),
                is_unique: row.get(1),
                sql: row.get(2),
                columns: columns.map(|(name, is_descending)| IndexColumn { name, is_descending }).collect(),
            }
        };

        Ok(self.query_catalog(INDEXES, &self.name.clone())?.iter().map(index).collect())
    }

    fn definition(&mut self) -> Result<Definition, Error> {
        let name = self.name.clone();

        // Unlike the catalog queries, this fails if the table is missing or cannot be read.
        self.execute(&format!("SELECT FROM {name} LIMIT 0"))?;

        let foreign_key = |row: &Row| ForeignKey {
            name: row.get(0),
            columns: row.get(1),
            parent_schema: row.get(2),
            parent: row.get(3),
            parent_columns: row.get(4),
            on_delete: row.get(5),
            on_update: row.get(6),
            is_match_full: row.get(7),
            attributes: row.get(8),
        };
        Ok(Definition {
            table: self.table.clone(),
            indexes: self.indexes()?,
            foreign_keys: self.query_catalog(FOREIGN_KEYS, &name)?.iter().map(foreign_key).collect(),
            extras: self.query_catalog(EXTRAS, &name)?.iter().map(|row| row.get(0)).collect(),
            unversioned_engine: None,
        })
    }

    /// Drops the foreign keys until the commit. Adding one checks all rows with a single join.
    fn begin_reload(&mut self, reload: &Reload<'_>) -> Result<(), Error> {
        self.execute("BEGIN")?;

        let mut restore = Vec::new();
        for Definition { table, .. } in reload.tables {
            for row in self.query_catalog(REFERENCES, &self.qualified(table))? {
                self.execute(row.get(0))?;
                restore.push(row.get(1));
            }
        }

        self.after_reload = Some(restore);
        Ok(())
    }

    fn commit_reload(&mut self, reload: &Reload<'_>) -> Result<(), Error> {
        // A table with deferred checks cannot be altered.
        self.execute("SET CONSTRAINTS ALL IMMEDIATE")?;

        for Definition { table, indexes, .. } in reload.tables {
            self.switch_to(table)?;
            for index in indexes {
                let statement = self.index_statement(index, reload.is_native);
                self.try_add(&statement, &schema::subject("index", &index.name, table), reload)?;
            }
            import::advance_sequences(self)?;
        }

        // Foreign keys come second, because each needs a unique index on the table that it references.
        for Definition { table, foreign_keys, .. } in reload.tables {
            self.switch_to(table)?;
            for key in foreign_keys {
                let sql = key.sql(&self.qualified(&key.parent), quoted, reload.is_native);
                let statement = format!("ALTER TABLE {} ADD {sql}", self.name);
                self.try_add(&statement, &schema::subject("foreign key", &key.name, table), reload)?;
            }
        }

        // Restore the foreign keys that `begin_reload` dropped.
        self.switch_to(ALL_TABLES)?;
        for statement in self.after_reload.take().unwrap_or_default() {
            self.execute(&statement)?;
        }

        reload.report.ensure_exact()?;
        self.execute("COMMIT")
    }
}
