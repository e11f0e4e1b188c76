//! Databases, reached with `psql`, `mariadb`, pymongo, Cassandra's Python driver and `curl`.

use anyhow::{Context as _, Result};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};

use super::python::Python;
use super::{Store, elements, parse_lines};
use crate::connectors::Fixture;
use crate::connectors::cassandra::server::Cassandra;
use crate::matrix::rows::{Change, Row};
use crate::support::{ObjectStore as _, Reply};
use crate::table_stores::{ODATA_JSON, TableStores};

const POSTGRES_COLUMNS: &str = "id text, version int, big bigint, ratio float8, zip text, note text";

/// Returns a PostgreSQL query whose result is these rows.
pub(super) fn select_rows(rows: &[Row]) -> String {
    format!("SELECT * FROM json_to_recordset($json${}$json$) AS given ({POSTGRES_COLUMNS})", json!(rows))
}

/// Returns a statement for each deleted row, which is valid in SQL and CQL.
fn deletions(table: &str, change: &Change) -> Vec<String> {
    change.deleted_ids.iter().map(|id| format!("DELETE FROM {table} WHERE id = '{id}'")).collect()
}

pub(super) struct Postgres<'a>(pub(super) &'a TableStores);

impl Store for Postgres<'_> {
    fn location(&self, table: &str) -> String {
        format!("pg://crm/{table}")
    }

    fn create(&self, table: &str) -> Result<()> {
        self.0.psql(&format!("CREATE TABLE {table} ({POSTGRES_COLUMNS}, PRIMARY KEY (id))")).map(drop)
    }

    fn apply(&self, table: &str, change: &Change) -> Result<()> {
        let mut statements = deletions(table, change);
        statements.push(format!("CREATE TEMP TABLE upserts AS {}", select_rows(&change.upserts)));
        statements.push(format!("DELETE FROM {table} WHERE id IN (SELECT id FROM upserts)"));
        statements.push(format!("INSERT INTO {table} TABLE upserts"));
        self.0.psql(&statements.join(";\n")).map(drop)
    }

    fn read(&self, table: &str) -> Result<Vec<Value>> {
        parse_lines(&self.0.psql(&format!("SELECT to_json(t) FROM {table} t"))?)
    }
}

pub(super) struct MariaDb<'a>(pub(super) &'a TableStores);

impl Store for MariaDb<'_> {
    fn location(&self, table: &str) -> String {
        format!("mysql://shop/{table}")
    }

    fn create(&self, table: &str) -> Result<()> {
        let columns =
            "id varchar(64) PRIMARY KEY, version int, big bigint, ratio double, zip text, note text";
        self.0.mariadb(&format!("CREATE TABLE {table} ({columns}) CHARSET utf8mb4")).map(drop)
    }

    fn apply(&self, table: &str, change: &Change) -> Result<()> {
        let mut statements = deletions(table, change);
        for row in &change.upserts {
            // MariaDB's literals have the same syntax and escapes as these JSON values.
            let values = json!([row.id, row.version, row.big, row.ratio, row.zip, row.note]).to_string();
            statements.push(format!("REPLACE INTO {table} VALUES ({})", values.trim_matches(['[', ']'])));
        }
        statements.iter().try_for_each(|statement| self.0.mariadb(statement).map(drop))
    }

    fn read(&self, table: &str) -> Result<Vec<Value>> {
        // The cast removes the trailing zeros of a decimal column.
        let fields = "'id', id, 'version', version, 'big', big, 'ratio', CAST(ratio AS double), 'zip', zip, 'note', note";
        parse_lines(&self.0.mariadb(&format!("SELECT JSON_OBJECT({fields}) FROM {table}"))?)
    }
}

pub(super) struct MongoDb(Python);

impl MongoDb {
    pub(super) fn connect(fixture: &Fixture) -> Result<MongoDb> {
        let port = fixture.mongod.as_ref().context("MongoDB is not running")?.port;
        let python = Python::start(fixture)?;
        python.call(&json!(["connect", port]))?;
        Ok(MongoDb(python))
    }
}

impl Store for MongoDb {
    fn location(&self, table: &str) -> String {
        format!("mongodb://docs/{table}")
    }

    fn create(&self, table: &str) -> Result<()> {
        self.0.call(&json!(["create_collection", table])).map(drop)
    }

    fn apply(&self, table: &str, change: &Change) -> Result<()> {
        self.0.call(&json!(["change_collection", table, change.upserts, change.deleted_ids])).map(drop)
    }

    fn read(&self, table: &str) -> Result<Vec<Value>> {
        elements(&self.0.call(&json!(["read_collection", table]))?)
    }
}

impl Store for Cassandra<'_> {
    fn location(&self, table: &str) -> String {
        format!("cassandra://wide/{table}")
    }

    fn create(&self, table: &str) -> Result<()> {
        let columns = "id text PRIMARY KEY, version int, big bigint, ratio double, zip text, note text";
        self.cql(&format!("CREATE TABLE {table} ({columns})")).map(drop)
    }

    fn apply(&self, table: &str, change: &Change) -> Result<()> {
        let mut statements = deletions(table, change);
        for row in &change.upserts {
            statements
                .push(format!("INSERT INTO {table} JSON '{}'", json!(row).to_string().replace('\'', "''")));
        }
        statements.iter().try_for_each(|statement| self.cql(statement).map(drop))
    }

    fn read(&self, table: &str) -> Result<Vec<Value>> {
        parse_lines(&self.cql(&format!("SELECT JSON * FROM {table}"))?)
    }
}

pub(super) struct AzureTables<'a>(pub(super) &'a TableStores);

impl AzureTables<'_> {
    fn request(&self, method: &str, path: &str, body: &str) -> Result<Reply> {
        let mut headers = ODATA_JSON.to_vec();
        if method == "DELETE" {
            headers.push("If-Match: *");
        }
        self.0.azurite.account().request(method, path, &headers, body.as_bytes())?.ensure_success()
    }
}

impl Store for AzureTables<'_> {
    fn location(&self, table: &str) -> String {
        format!("aztable://lake/{table}")
    }

    fn create(&self, table: &str) -> Result<()> {
        self.0.create_entities(table, &[])
    }

    fn apply(&self, table: &str, change: &Change) -> Result<()> {
        let path = |id: &str| format!("{table}(PartitionKey='all',RowKey='{id}')");
        for id in &change.deleted_ids {
            self.request("DELETE", &path(id), "")?;
        }
        for row in &change.upserts {
            let mut entity = json!(row);
            entity.as_object_mut().context("a row is an object")?.remove("id");
            entity["PartitionKey"] = json!("all");
            entity["RowKey"] = json!(row.id);
            if let Some(big) = row.big {
                entity["big"] = json!(big.to_string());
                entity["big@odata.type"] = json!("Edm.Int64");
            }
            if row.ratio.is_some() {
                entity["ratio@odata.type"] = json!("Edm.Double");
            }
            self.request("PUT", &path(&row.id), &entity.to_string())?;
        }
        Ok(())
    }

    fn read(&self, table: &str) -> Result<Vec<Value>> {
        let mut entities = Vec::new();
        let mut path = format!("{table}()");
        loop {
            let reply = self.request("GET", &path, "")?;
            let page: Value = serde_json::from_slice(&reply.body)?;
            entities.extend(elements(&page["value"])?);
            let token = |name: &str| utf8_percent_encode(reply.header(name), NON_ALPHANUMERIC).to_string();
            let partition = token("x-ms-continuation-nextpartitionkey");
            let row = token("x-ms-continuation-nextrowkey");
            if partition.is_empty() {
                return Ok(entities);
            }
            path = format!("{table}()?NextPartitionKey={partition}&NextRowKey={row}");
        }
    }
}
