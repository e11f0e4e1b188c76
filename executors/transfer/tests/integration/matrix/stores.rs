//! The stores of the matrix, each reached with a client that shares no code with Berth.

use anyhow::{Context as _, Result};
use serde_json::Value;

use super::routes::Kind;
use super::rows::Change;
use crate::connectors::Fixture;
use crate::connectors::cassandra::server::Cassandra;
use crate::connectors::kafka::broker::Broker;
use crate::search::server::{Product, SearchServer};
use crate::search::solr::server::SolrServer;
use crate::support::Workspace;
use crate::table_stores::TableStores;
use databases::{AzureTables, MariaDb, MongoDb, Postgres};
use files::{Files, Format};
use python::Python;

mod databases;
mod files;
mod indexes;
mod kafka;
mod python;

/// A store of tables. A collection, a topic, an index and a directory of files are tables too.
pub(super) trait Store {
    /// Returns the location of a table in a spec.
    fn location(&self, table: &str) -> String;

    /// Creates an empty table with the columns of a row.
    fn create(&self, table: &str) -> Result<()>;

    /// Creates what a transfer cannot create itself.
    fn prepare(&self, _table: &str) -> Result<()> {
        Ok(())
    }

    fn apply(&self, table: &str, change: &Change) -> Result<()>;

    /// Returns the committed rows as JSON objects.
    fn read(&self, table: &str) -> Result<Vec<Value>>;

    /// Like [`Store::read`], but a log returns only the latest record with each key.
    fn read_compacted(&self, table: &str) -> Result<Vec<Value>> {
        self.read(table)
    }

    /// Counts the rows during a load, including unpublished ones if the store reveals them.
    fn count_written(&self, table: &str) -> Result<u64> {
        Ok(self.read(table)?.len() as u64)
    }
}

/// Starts a store, and connects the workspace of `tables` to it. Returns `None` if it is not installed.
pub(super) fn start<'a>(
    kind: Kind,
    tables: &'a TableStores,
    fixture: &'a Fixture,
) -> Result<Option<Box<dyn Store + 'a>>> {
    let workspace = &tables.workspace;
    let store: Box<dyn Store + 'a> = match kind {
        Kind::Postgres => Box::new(Postgres(tables)),
        Kind::MariaDb => Box::new(MariaDb(tables)),
        Kind::Azure => Box::new(AzureTables(tables)),
        Kind::Csv => Box::new(Files { tables, format: Format::Csv }),
        Kind::Ndjson => Box::new(Files { tables, format: Format::Ndjson }),
        Kind::Parquet => Box::new(Files { tables, format: Format::Parquet(Python::start(fixture)?) }),
        Kind::MongoDb => {
            copy_connection("docs", &fixture.workspace, workspace)?;
            Box::new(MongoDb::connect(fixture)?)
        }
        Kind::Cassandra => {
            let Some(server) = Cassandra::start(fixture)? else { return Ok(None) };
            copy_connection("wide", &fixture.workspace, workspace)?;
            Box::new(server)
        }
        Kind::Kafka => {
            let Some(broker) = Broker::start()? else { return Ok(None) };
            broker.connect(workspace)?;
            Box::new(broker)
        }
        Kind::OpenSearch => {
            let Some(server) = SearchServer::start(Product::OpenSearch)? else { return Ok(None) };
            workspace.connect("search", &server.connection(""))?;
            Box::new(server)
        }
        Kind::Solr => {
            let Some(server) = SolrServer::start()? else { return Ok(None) };
            copy_connection("solr", &server.workspace(&[])?, workspace)?;
            Box::new(server)
        }
    };

    Ok(Some(store))
}

fn copy_connection(name: &str, from: &Workspace, to: &Workspace) -> Result<()> {
    let path = format!("spec/{name}.connection");
    to.write(&path, from.read(&path)?).map(drop)
}

fn parse_lines(text: &str) -> Result<Vec<Value>> {
    text.lines().map(|line| serde_json::from_str::<Value>(line).with_context(|| line.to_owned())).collect()
}

fn elements(array: &Value) -> Result<Vec<Value>> {
    array.as_array().cloned().with_context(|| format!("{array} is not an array"))
}
