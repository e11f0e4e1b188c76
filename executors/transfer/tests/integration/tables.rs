//! Tables keep their values: conversions, row identity, incremental loads and verification. The results are
//! checked with `psql` and `mariadb`. See [`crate::databases`] for the environment variables.
//!
//! Each test starts the servers once, and runs a group of cases against them.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use berth_test_support::require_variable;

use crate::databases::servers::Databases;
use crate::support::{Run, stdout_of};

mod absent_fields;
mod conversions;
mod everyday_files;
mod exports;
mod incremental;
mod omissions;
mod on_mysql;
mod other_loads;
mod partitions;
mod preservation;
mod rows;
mod schemas;
mod settings;
mod splits;
mod surroundings;

/// The servers, with the connections `a` and `b` to two PostgreSQL databases, `reader` to `a` as an ordinary
/// role, and `shop` to MariaDB or MySQL.
struct Servers(Databases);

type Case = fn(&Servers) -> Result<()>;

fn run_cases(cases: &[Case]) -> Result<()> {
    let Some(databases) = Databases::start()? else { return Ok(()) };
    run_cases_on(databases, cases)
}

/// Runs all cases, and reports every one that fails.
fn run_cases_on(databases: Databases, cases: &[Case]) -> Result<()> {
    for statement in ["CREATE DATABASE a", "CREATE DATABASE b", "CREATE ROLE reader LOGIN"] {
        databases.pg(statement)?;
    }
    let servers = Servers(databases);
    for (name, database, account) in
        [("a", "a", "postgres"), ("b", "b", "postgres"), ("reader", "a", "reader")]
    {
        let endpoint = format!("127.0.0.1:{}/{database}", servers.0.postgres.port);
        servers.write(
            &format!("order/{name}.connection"),
            &format!("kind=pg\nendpoint={endpoint}\naccount={account}\n\n"),
        )?;
    }
    let failures: Vec<String> =
        cases.iter().filter_map(|case| Some(format!("{:#}", case(&servers).err()?))).collect();
    ensure!(failures.is_empty(), "{}", failures.join("\n\n"));
    Ok(())
}

impl Servers {
    fn is_mysql(&self) -> bool {
        self.0.mysql_client.is_some()
    }

    /// Returns a relation whose column `seq` has the numbers from 1 to `count`.
    fn numbers(&self, connection: &str, count: u32) -> String {
        match connection {
            "shop" if self.is_mysql() => format!(
                "(WITH RECURSIVE s (seq) AS (SELECT 1 UNION ALL SELECT seq + 1 FROM s WHERE seq < {count}) \
                 SELECT seq FROM s) AS numbers"
            ),
            "shop" => format!("seq_1_to_{count}"),
            _ => format!("generate_series(1, {count}) AS seq"),
        }
    }

    /// Runs SQL with the client of a connection. Returns the rows separated by `;`, and their values by `|`.
    fn sql(&self, connection: &str, text: &str) -> Result<String> {
        let mut client;
        if connection == "shop" {
            client = Command::new(self.0.mysql_client.as_deref().unwrap_or(Path::new("mariadb")));
            client.args([
                "--no-defaults",
                "-h127.0.0.1",
                &format!("-P{}", self.0.mariadb.port),
                "-uroot",
                "-NBr",
            ]);
            client.args([
                "--default-character-set=utf8mb4",
                "shop",
                "-e",
                &format!("SET time_zone = '+00:00'; {text}"),
            ]);
        } else {
            client =
                Command::new(require_variable("BERTH_TEST_POSTGRES").context("no PostgreSQL")?.join("psql"));
            client.args([
                "-XAtq",
                "-h127.0.0.1",
                &format!("-p{}", self.0.postgres.port),
                "-Upostgres",
                "-Pnull=NULL",
            ]);
            client.args(["-d", connection, "-c", text]).env("PGTZ", "UTC");
        }
        Ok(stdout_of(&mut client)?.trim_end_matches('\n').replace('\n', ";").replace('\t', "|"))
    }

    fn expect(&self, connection: &str, query: &str, expected: &str) -> Result<()> {
        let found = self.sql(connection, query)?;
        ensure!(found == expected, "{query}: expected {expected}, found {found}");
        Ok(())
    }

    /// Runs a transfer, and checks its exit code and messages. `options` are separated by `; `.
    fn copy(&self, from_to: &str, options: &str, code: i32, text: &str) -> Result<Run> {
        let (from, to) = from_to.split_once(" -> ").context("no arrow")?;
        let options: String = options.split_terminator("; ").flat_map(|option| [option, "\n"]).collect();
        let spec = format!("from {from}\nto {to}\n{options}");
        Run::of(&mut self.0.command(&spec)?)?.expect(code, text).context(spec)
    }

    fn write(&self, name: &str, content: &str) -> Result<()> {
        let path = self.0.home.path().join(name);
        fs::create_dir_all(path.parent().context("the path has no parent")?)?;
        Ok(fs::write(path, content)?)
    }

    fn read(&self, name: &str) -> Result<String> {
        Ok(fs::read_to_string(self.0.home.path().join(name))?)
    }
}
