//! PostgreSQL as the source and the destination of a split load.

use std::collections::BTreeMap;

use super::{Postgres, import, literal, name_list, quoted};
use crate::error::Error;
use crate::table::column::{Column, Kind};
use crate::table::split::{self, Range, RangeSource, Splittable, Staging};
use crate::table::{CHECKPOINTS_TABLE, Import, sql};

/// The key of an advisory lock, from the names of the table and the lock.
const LOCK_KEY: &str = "hashtextextended('berth ' || $1 || $2, 0)";

impl Splittable for Postgres {
    fn plan(&mut self, count: u32) -> Result<Option<Vec<String>>, Error> {
        split::plan_ranges(self, count)
    }

    fn select_split(&mut self, split: Option<&str>) -> Result<(), Error> {
        self.split = split.map(Range::parse).transpose()?.as_ref().map(condition);
        Ok(())
    }

    /// Exports the snapshot. Others can import it for as long as this transaction is open.
    fn share(&mut self) -> Result<String, Error> {
        self.query_text("SELECT pg_export_snapshot()")
    }

    fn join(&mut self, shared: &str) -> Result<(), Error> {
        self.shared_snapshot = Some(shared.to_owned());
        Ok(())
    }

    fn snapshot_id(&mut self) -> Result<Option<String>, Error> {
        self.query_text("SELECT txid_current_snapshot()::text").map(Some)
    }

    fn checksum(&mut self, columns: &[Column]) -> Result<Option<String>, Error> {
        let hash = format!("hashtextextended(ROW({})::text, 0)", name_list(columns));
        let rows = self.rows();
        self.query_text(&format!("SELECT concat(count(*), '/', sum({hash})) FROM {rows}")).map(Some)
    }
}

fn condition(range: &Range) -> String {
    range.condition(&quoted(&range.column), literal)
}

impl RangeSource for Postgres {
    fn can_split_by(&self, column: &Column) -> bool {
        !matches!(column.kind, Kind::Bool | Kind::Json | Kind::Array | Kind::Native)
    }

    fn value_at(&mut self, column: &Column, range: &Range, offset: u64) -> Result<Option<String>, Error> {
        let name = quoted(&column.name);
        let table = self.relation();
        let condition = condition(range);
        let query = format!(
            "SELECT {name}::text \
             FROM (SELECT {name} FROM {table} \
                   WHERE {condition} \
                   ORDER BY 1 \
                   LIMIT 1 OFFSET {offset}) AS bound"
        );
        let row = self.client.query_opt(&query, &[]).map_err(|error| self.failed(&error))?;
        Ok(row.map(|row| row.get(0)))
    }
}

impl Postgres {
    /// Calls a function of advisory locks.
    fn call_lock(&mut self, function: &str, name: &str) -> Result<bool, Error> {
        let query = format!("SELECT {function}({LOCK_KEY})");
        let row = self.client.query_one(&query, &[&self.name, &name]);
        row.map(|row| row.get(0)).map_err(|error| self.failed(&error))
    }

    /// Lets all accounts see which tables have which kinds of record, if this one owns `records`. The values stay private.
    fn publish_record_names(&mut self, records: &str) -> Result<(), Error> {
        let query = format!(
            "SELECT count(*) FROM pg_class \
             WHERE oid = to_regclass({0}) AND pg_has_role(relowner, 'USAGE') \
             AND NOT has_column_privilege('public', to_regclass({0}), 'name', 'SELECT')",
            literal(records)
        );
        if self.query_count(&query)? > 0 {
            // This fails if another task is granting the same. In any case, the next load tries again.
            let _ = self.execute(&format!("GRANT SELECT (destination, name) ON {records} TO PUBLIC"));
        }
        Ok(())
    }

    /// Returns what follows `FROM` in a statement on the records of `table` whose names start with `prefix`.
    fn records_of(&self, table: &str, prefix: &str) -> String {
        let records = self.qualified(CHECKPOINTS_TABLE);
        let table = literal(table);
        let prefix = literal(prefix);
        format!("{records} WHERE destination = {table} AND starts_with(name, {prefix})")
    }
}

impl Staging for Postgres {
    fn try_lock(&mut self, name: &str) -> Result<bool, Error> {
        self.call_lock("pg_try_advisory_lock", name)
    }

    fn unlock(&mut self, name: &str) -> Result<(), Error> {
        self.call_lock("pg_advisory_unlock", name).map(drop)
    }

    fn disconnect_holder(&mut self, name: &str) -> Result<(), Error> {
        // `pg_locks` marks a 64-bit key with `objsubid = 1`, and shows its halves as `classid` and `objid`.
        let query = format!(
            "SELECT pg_terminate_backend(pid) \
             FROM pg_locks \
             WHERE locktype = 'advisory' AND granted AND objsubid = 1 \
             AND database = (SELECT oid FROM pg_database WHERE datname = current_database()) \
             AND ((classid::int8 << 32) | objid::int8) = {LOCK_KEY}"
        );
        self.client.execute(&query, &[&self.name, &name]).map(drop).map_err(|error| self.failed(&error))
    }

    fn records(&mut self, table: &str, prefix: &str) -> Result<BTreeMap<String, String>, Error> {
        if !self.can_maintain(&self.qualified(CHECKPOINTS_TABLE))? {
            return Ok(BTreeMap::new());
        }

        let query = format!("SELECT name, value FROM {}", self.records_of(table, prefix));
        let record = |row: &postgres::Row| Ok((row.try_get(0)?, row.try_get(1)?));
        let rows = self.client.query(&query, &[]);
        rows.and_then(|rows| rows.iter().map(record).collect()).map_err(|error| self.failed(&error))
    }

    fn read_only_records(&mut self, table: &str) -> Result<Vec<String>, Error> {
        let records = self.qualified(CHECKPOINTS_TABLE);
        let oid = format!("to_regclass({})", literal(&records));
        let can = |privilege| format!("has_table_privilege({oid}, '{privilege}')");
        let can_change = ["SELECT", "INSERT", "UPDATE", "DELETE"].map(can).join(" AND ");
        let can_see = format!("has_column_privilege({oid}, 'name', 'SELECT')");
        if self.query_count(&format!("SELECT count(*) WHERE {can_see} AND NOT ({can_change})"))? == 0 {
            return Ok(Vec::new());
        }

        let rows = self.client.query(&format!("SELECT name FROM {}", self.records_of(table, "")), &[]);
        rows.and_then(|rows| rows.iter().map(|row| row.try_get(0)).collect())
            .map_err(|error| self.failed(&error))
    }

    fn create_records(&mut self) -> Result<(), Error> {
        let records = self.qualified(CHECKPOINTS_TABLE);
        let columns = "destination text, name text, value text NOT NULL, PRIMARY KEY (destination, name)";
        self.ensure_table(&records, columns)?;
        self.publish_record_names(&records)?;
        self.execute(&sql::privilege_checks(&records).join("; "))
    }

    fn put_record(&mut self, table: &str, name: &str, value: &str) -> Result<(), Error> {
        let records = self.qualified(CHECKPOINTS_TABLE);
        let statement = format!(
            "INSERT INTO {records} VALUES ($1, $2, $3) \
             ON CONFLICT (destination, name) DO UPDATE SET value = $3"
        );
        self.client
            .execute(&statement, &[&table, &name, &value])
            .map(drop)
            .map_err(|error| self.failed(&error))
    }

    fn delete_records(&mut self, table: &str, prefix: &str) -> Result<(), Error> {
        if !self.can_maintain(&self.qualified(CHECKPOINTS_TABLE))? {
            return Ok(());
        }
        self.execute(&format!("DELETE FROM {}", self.records_of(table, prefix)))
    }

    fn create_staging(&mut self, name: &str, columns: &[Column]) -> Result<(), Error> {
        let staging = self.qualified(name);
        let list = name_list(columns);
        // Without a replica identity, a publication of all tables would forbid deleting the rows.
        self.execute(&format!(
            "CREATE TABLE IF NOT EXISTS {staging} AS SELECT {list} FROM {} WITH NO DATA; \
             ALTER TABLE {staging} REPLICA IDENTITY FULL",
            self.name
        ))
    }

    fn drop_staging(&mut self, name: &str) -> Result<(), Error> {
        self.execute(&format!("DROP TABLE IF EXISTS {}", self.qualified(name)))
    }

    fn import_staged(&mut self, names: &[String], options: &mut Import) -> Result<u64, Error> {
        import::import_staged(self, names, options)
    }
}
