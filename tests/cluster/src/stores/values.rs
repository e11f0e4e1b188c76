//! The trials of `crate::values` for queries and statements. Values reach the tables, and leave them, in hexadecimal.

use std::process::Command;

use anyhow::{Result, ensure};
use berth_test_support::require_variable;
use serde_json::json;

use super::transfers::StoreServer;
use crate::harness::cluster::with_cluster;
use crate::harness::waiting::eventually;
use crate::values::trials::{Case, Lab, Place};

/// A server with the connection `db`.
struct Database<'a> {
    /// The scheme of its locations.
    scheme: &'static str,
    /// Its client, which takes SQL as the next argument.
    client: &'a dyn Fn() -> Command,
    /// The expression that turns the digits `HEX` into text.
    from_hex: &'static str,
    /// The expression that turns the column `name` into lowercase digits.
    to_hex: &'static str,
}

#[test]
fn values_arrive_in_postgres_as_sent() {
    let Some(programs) = require_variable("BERTH_TEST_POSTGRES") else { return };
    with_cluster(0, async |cluster| {
        let server = StoreServer::postgres(&programs, cluster.path()).await?;
        let client = || {
            let mut psql = Command::new(programs.join("psql"));
            psql.args([&format!("postgresql://postgres@{}/postgres", server.address), "-XAtqc"]);
            psql
        };
        let database = Database {
            scheme: "pg",
            client: &client,
            from_hex: "convert_from(decode('HEX', 'hex'), 'UTF8')",
            to_hex: "encode(convert_to(name, 'UTF8'), 'hex')",
        };

        eventually("PostgreSQL", || database.query("SELECT 1").map(|_| true)).await?;
        database.try_values(&Lab::start(cluster).await?, &format!("{}/postgres", server.address), "postgres")
    });
}

#[test]
fn values_arrive_in_mariadb_as_sent() {
    with_cluster(0, async |cluster| {
        let Some(server) = StoreServer::mariadb(cluster.path()).await? else { return Ok(()) };
        let client_of = |database: &str| {
            let mut mariadb = Command::new("mariadb");
            mariadb.args(["-h127.0.0.1", "-uroot", &format!("-P{}", server.address.port())]);
            mariadb.args([database, "-BNe"]);
            mariadb
        };
        let create = "CREATE DATABASE shop COLLATE utf8mb4_nopad_bin";
        eventually("MariaDB", || Ok(client_of("information_schema").arg(create).output()?.status.success()))
            .await?;

        let database = Database {
            scheme: "mysql",
            client: &|| client_of("shop"),
            from_hex: "convert(unhex('HEX') USING utf8mb4)",
            to_hex: "lower(hex(name))",
        };
        database.try_values(&Lab::start(cluster).await?, &format!("{}/shop", server.address), "root")
    });
}

impl Database<'_> {
    fn query(&self, text: &str) -> Result<String> {
        let output = (self.client)().arg(text).output()?;
        ensure!(output.status.success(), "{text}: {output:?}");
        Ok(String::from_utf8(output.stdout)?)
    }

    fn try_values(&self, lab: &Lab, endpoint: &str, account: &str) -> Result<()> {
        let settings = ["--kind", self.scheme, "--endpoint", endpoint, "--account", account];
        lab.berth(&[&["connection", "set", "db", "--auth", "anonymous"], &settings[..]].concat())?;
        self.query(
            "CREATE TABLE orders (test text, id int, name text); CREATE TABLE got (test text, name text)",
        )?;

        // Of a case's two orders, only the first has the value.
        let insert_orders = |case: &Case<'_>| {
            let (test, name) = (&case.id, self.from_hex.replace("HEX", &hex(case.value)));
            self.query(&format!("INSERT INTO orders VALUES ('{test}', 1, {name}), ('{test}', 2, 'other')"))
                .map(drop)
        };
        let is_selected = |case: &Case<'_>| {
            let exported = case.read("got.csv")?;
            ensure!(exported.lines().eq(["id", "1"]), "it exported {exported:?}");
            Ok(())
        };
        let is_inserted = |case: &Case<'_>| {
            let stored =
                self.query(&format!("SELECT {} FROM got WHERE test = '{}'", self.to_hex, case.id))?;
            ensure!(stored.lines().eq([hex(case.value)]), "it stored {stored:?}");
            Ok(())
        };

        let source = format!("{}://db/", self.scheme);
        let select = |name, condition: &str| {
            let query = format!("SELECT id FROM orders WHERE test = 'CASE' AND {condition}");
            let task =
                json!({ "transfer": { "from": source, "to": "DIR/got.csv", "rows": { "query": query } } });
            Place::new(name, task, &is_selected).prepared_by(&insert_orders)
        };

        let statement =
            json!({ "sql": { "connection": "db", "run": ["insert into got values ('CASE', VALUE)"] } });
        let added = json!({ "transfer": {
            "from": source, "to": format!("{source}got"),
            "rows": { "query": "SELECT 'CASE' AS test", "add": { "name": "VALUE" }, "mode": "append" },
        } });
        let own_string = if self.scheme == "pg" {
            select("escape-string", "name = E'VALUE'")
        } else {
            // The server's `sql_mode` decides whether a backslash escapes in these quotes.
            select("double-quoted", r#"name = "VALUE""#).refusing(|value| value.contains('\\'))
        };

        lab.try_values(&[
            select("quoted", "name = 'VALUE'"),
            select("part-of-string", "concat('<', name, '>') = '<VALUE>'"),
            own_string,
            select("in-list", "name IN (VALUE) -- VALUE\n"),
            // Without quotes, a name could also be meant as a column.
            select("unquoted", "name = VALUE").refusing(|value| value.chars().all(char::is_alphabetic)),
            Place::new("statement", statement, &is_inserted),
            Place::new("added-column", added, &is_inserted),
        ])
    }
}

fn hex(text: &str) -> String {
    Vec::from_iter(text.bytes().map(|byte| format!("{byte:02x}"))).concat()
}
