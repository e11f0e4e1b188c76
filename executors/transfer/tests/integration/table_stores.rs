//! A workspace that is connected to every kind of table store, and the stores' own clients.

use std::process::Command;

use anyhow::Result;
use serde_json::Value;

use crate::databases::servers::Databases;
use crate::support::{Azurite, ObjectStore as _, Run, Workspace, stdout_of};

pub(crate) const ODATA_JSON: [&str; 2] =
    ["Accept: application/json;odata=minimalmetadata", "Content-Type: application/json"];

/// The connection `crm` is PostgreSQL, `shop` is MariaDB, and `lake` is Azure Table Storage.
pub(crate) struct TableStores {
    pub(crate) workspace: Workspace,
    databases: Databases,
    pub(crate) azurite: Azurite,
}

impl TableStores {
    /// Returns `None` if a server is not installed.
    pub(crate) fn start() -> Result<Option<TableStores>> {
        let (Some(databases), Some(azurite)) = (Databases::start()?, Azurite::start_tables()?) else {
            return Ok(None);
        };
        let workspace = Workspace::new()?;
        let postgres = databases.postgres.port;
        let mariadb = databases.mariadb.port;
        workspace.connect(
            "crm",
            &format!("kind=pg\nendpoint=127.0.0.1:{postgres}/postgres\naccount=postgres\n\n"),
        )?;
        workspace
            .connect("shop", &format!("kind=mysql\nendpoint=127.0.0.1:{mariadb}/shop\naccount=root\n\n"))?;
        workspace.connect("lake", &azurite.account().connection())?;
        Ok(Some(TableStores { workspace, databases, azurite }))
    }

    /// Runs a transfer. A location without a scheme is a file in the workspace.
    pub(crate) fn copy(&self, from: &str, to: &str, options: &str) -> Result<Run> {
        let [from, to] = [from, to]
            .map(|name| if name.contains("://") { name.to_owned() } else { format!("$DIR/{name}") });
        self.workspace.run(&format!("from {from}\nto {to}\n{options}"))
    }

    /// Runs SQL with `psql`, and returns the rows as lines of values that are separated by `|`.
    pub(crate) fn psql(&self, sql: &str) -> Result<String> {
        let mut psql = Command::new("psql");
        psql.args(["-XAtq", "-h127.0.0.1", "-Upostgres", &format!("-p{}", self.databases.postgres.port)]);
        psql.args(["-vON_ERROR_STOP=1", "-Pnull=NULL", "-f"]).arg(self.workspace.write("script.sql", sql)?);
        stdout_of(psql.env("PGCLIENTENCODING", "UTF8").env("PGTZ", "UTC"))
    }

    /// Like [`TableStores::psql`], with `mariadb`.
    pub(crate) fn mariadb(&self, sql: &str) -> Result<String> {
        let mut mariadb = Command::new("mariadb");
        mariadb.args(["--no-defaults", "-NBr", "-h127.0.0.1", "-uroot", "--default-character-set=utf8mb4"]);
        mariadb.args([&format!("-P{}", self.databases.mariadb.port), "shop", "-e", sql]);
        Ok(stdout_of(&mut mariadb)?.replace('\t', "|"))
    }

    /// Creates an Azure table with these entities.
    pub(crate) fn create_entities(&self, table: &str, entities: &[Value]) -> Result<()> {
        let post = |path: &str, body: String| {
            self.azurite
                .account()
                .request("POST", path, &ODATA_JSON, body.as_bytes())?
                .ensure_success()
                .map(drop)
        };
        post("Tables", format!(r#"{{"TableName":"{table}"}}"#))?;
        entities.iter().try_for_each(|entity| post(table, entity.to_string()))
    }

    /// Returns the entities of an Azure table, without what the service sets itself.
    pub(crate) fn entities(&self, table: &str) -> Result<Vec<Value>> {
        let reply = self.azurite.account().request("GET", &format!("{table}()"), &ODATA_JSON, &[])?;
        let mut page: Value = serde_json::from_slice(&reply.ensure_success()?.body)?;
        let mut entities: Vec<Value> = serde_json::from_value(page["value"].take())?;
        for entity in entities.iter_mut().filter_map(Value::as_object_mut) {
            entity.retain(|name, _| !name.starts_with("odata.") && !name.starts_with("Timestamp"));
        }
        Ok(entities)
    }
}
