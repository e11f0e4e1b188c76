//! Loads from PostgreSQL.
//!
//! `workspace.run(spec)` runs a transfer that is given as `NAME VALUE` lines. `.expect(code, text)` checks
//! the exit code and that stderr contains `text`. `server.count(index, query)` counts documents, and
//! `server.sum(index, field)` adds up a field.
//!
//! With `newer_by COLUMN`, a load stores the highest value that it has read, the watermark. The next load
//! starts at the watermark minus the `lookback`, inclusive, so it reads the newest row again. A time in the
//! future never becomes the watermark.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use berth_test_support::require_variable;
use serde_json::{Value, json};

use super::server::SearchServer;
use crate::databases::servers::start_postgres;
use crate::support::{Server, Workspace, exit, stdout_of, wait_for};

pub(super) struct Postgres {
    psql: PathBuf,
    server: Server,
}

impl Postgres {
    pub(super) fn sql(&self, text: &str) -> Result<String> {
        let url = format!("postgresql://postgres@127.0.0.1:{}", self.server.port);
        stdout_of(Command::new(&self.psql).args(["--no-psqlrc", "--command", text, &url]))
    }
}

/// A database, and a workspace in which it is the connection `crm`.
pub(super) struct Source {
    pub(super) workspace: Workspace,
    pub(super) database: Postgres,
}

impl Source {
    pub(super) fn start(workspace: Workspace, sql: &str) -> Result<Source> {
        let programs = require_variable("BERTH_TEST_POSTGRES").context("PostgreSQL is not installed")?;
        let database =
            Postgres { psql: programs.join("psql"), server: start_postgres(&programs, workspace.dir())? };
        wait_for("PostgreSQL", || database.sql("SELECT 1").ok())?;
        database.sql(sql)?;
        let port = database.server.port;
        workspace
            .connect("crm", &format!("kind=pg\nendpoint=127.0.0.1:{port}/postgres\naccount=postgres\n\n"))?;
        Ok(Source { workspace, database })
    }
}

pub(super) fn mapping_follows_column_types(server: &SearchServer) -> Result<()> {
    let Source { workspace, database } = Source::start(
        server.workspace()?,
        r#"CREATE TABLE goods (id bigint PRIMARY KEY, price numeric, code text, sold boolean, at timestamptz, born date,
               data bytea, tags int[], extra json, token uuid);
           INSERT INTO goods VALUES (9007199254740993, 10, '12', true, '2026-01-31 23:59:59.999999+00', '1901-02-03',
               '\x00ff', '{1,2}', E'{"a":\n1.5}', NULL), (2, 1, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL)"#,
    )?;
    let spec = "from pg://crm/goods\nto es://search/goods\nverify read_back\n";
    workspace.run(&format!("{spec}exact true\n"))?.expect(exit::OK, "2 rows")?;
    server.expect_types(
        "goods",
        &[("id", "long"), ("price", "double"), ("code", "text"), ("sold", "boolean")],
    )?;
    server.expect_types(
        "goods",
        &[("at", "date_nanos"), ("born", "date"), ("tags", "long"), ("token", "keyword")],
    )?;

    // The ID is 2^53 + 1, which a double would round. `AP8=` is the bytes 00 ff in Base64.
    ensure!(server.get("/goods/_source/9007199254740993")?["data"] == "AP8=");
    ensure!(
        server.count("goods", "tags:2 AND extra.a:1.5 AND at:{\"2026-01-31T23:59:59.999000Z\" TO *}")? == 1
    );

    workspace.write("ids.csv", "id\n9007199254740993\n")?;
    let lookup = "lookup pg://crm/goods\nby id\ntake sold\ntake tags\n";
    workspace.run(&format!("from ids.csv\nto es://search/joined\n{lookup}"))?.expect(exit::OK, "")?;
    server.expect_types("joined", &[("sold", "boolean"), ("tags", "long")])?;

    database.sql("UPDATE goods SET price = 0.5 WHERE id = 2")?;
    workspace.run(&format!("{spec}rows merge\n"))?.expect(exit::OK, "2 rows")?;
    ensure!(server.count("goods", "*")? == 2 && server.sum("goods", "price")? == 10.5);

    // NaN is a bad row, which leaves the old index in place unless it may be skipped. The long fraction
    // counts as altered, because it is indexed as a double.
    database.sql("DELETE FROM goods WHERE id = 2; INSERT INTO goods (id, price) VALUES (3, 'NaN'), (4, 0.12345678901234567890123)")?;
    workspace.run(spec)?.expect(exit::REJECTED, "`price` cannot hold \"NaN\"")?;
    ensure!(server.count("goods", "id:2")? == 1 && server.indexes("goods")? == 1);
    workspace.run(&format!("{spec}bad_rows 1\n"))?.expect_output("rows", 2)?.expect_output("altered", 1)?;
    ensure!(
        server.count("goods", "id:2")? == 0
            && server.source("goods", "4")?.contains("0.12345678901234567890123")
    );
    Ok(())
}

pub(super) fn composite_keys_stay_distinct(server: &SearchServer) -> Result<()> {
    let Source { workspace, database: _database } = Source::start(
        server.workspace()?,
        r#"CREATE TABLE pairs (a text, b text, PRIMARY KEY (a, b));
           INSERT INTO pairs VALUES ('x,y', 'z'), ('x', 'y,z'), ('x","y', 'z'), ('x', 'y","z'), ('', ''), (repeat('l', 600), '')"#,
    )?;
    for rows in ["replace", "merge"] {
        workspace
            .run(&format!("from pg://crm/pairs\nto es://search/pairs\nrows {rows}\n"))?
            .expect(exit::OK, "6 rows")?;
        ensure!(server.count("pairs", "*")? == 6);
    }

    // The document ID is the key as a JSON array, here `["x","y,z"]`.
    ensure!(server.get("/pairs/_source/%5B%22x%22%2C%22y%2Cz%22%5D")? == json!({ "a": "x", "b": "y,z" }));
    workspace
        .run("from pg://crm/pairs\nto es://search/pairs\nid a\n")?
        .expect(exit::REJECTED, "the same document ID `x`")?;
    Ok(())
}

pub(super) fn incremental_load_has_a_watermark_per_source(server: &SearchServer) -> Result<()> {
    let Source { workspace, database } = Source::start(
        server.workspace()?,
        "CREATE TABLE east (id int PRIMARY KEY, at timestamptz); CREATE TABLE west (LIKE east INCLUDING ALL);
         INSERT INTO east VALUES (1, '2001-01-01'), (2, '2062-01-01'); INSERT INTO west VALUES (10, '2000-01-01')",
    )?;
    let load = |table: &str| {
        workspace.run(&format!("from pg://crm/{table}\nto es://search/changes\nrows merge\nnewer_by at\n"))
    };
    load("east")?.expect_output("rows", 2)?;
    load("west")?.expect_output("rows", 1)?;
    // The newest past row and the one from 2062 are copied again, and do not hide the new one.
    database.sql("INSERT INTO east VALUES (3, now())")?;
    load("east")?.expect_output("rows", 3)?;
    load("east")?.expect_output("rows", 2)?;

    // This row is below the watermark. The checksum reveals it, and all four rows are read again.
    database.sql("INSERT INTO east VALUES (4, '2002-01-01')")?;
    load("east")?.expect_output("rows", 4)?;
    ensure!(server.count("changes", "*")? == 5);

    // A deleted document voids the watermarks of all sources.
    server.call("DELETE", "/changes/_doc/1", &Value::Null)?;
    load("west")?.expect_output("rows", 1)?;
    load("east")?.expect_output("rows", 4)?;
    ensure!(server.count("changes", "*")? == 5);

    // Without `_source`, the index cannot show which versions of the rows it has.
    server.put("/unsourced", &json!({ "mappings": { "_source": { "enabled": false } } }))?;
    let spec = "from pg://crm/east\nto es://search/unsourced\nrows merge\nnewer_by at\n";
    workspace.run(spec)?.expect_output("rows", 4)?;
    workspace.run(spec)?.expect(exit::OK, "cannot see a change")?.expect_output("rows", 2)?;

    // A rejected row is reported by every load, until it is stored.
    database.sql(
        "CREATE TABLE odd (id int PRIMARY KEY, at date, price numeric);
         INSERT INTO odd VALUES (1, '2001-01-01', 'NaN'), (2, '2002-01-01', 1)",
    )?;
    let spec = "from pg://crm/odd\nto es://search/odd\nrows merge\nnewer_by at\nbad_rows 1\n";
    for _ in 0..2 {
        workspace.run(spec)?.expect_output("skipped", 1)?;
    }
    database.sql("UPDATE odd SET price = 1")?;
    workspace.run(spec)?.expect_output("rows", 2)?;
    Ok(())
}

pub(super) fn incremental_load_notices_other_loads(server: &SearchServer) -> Result<()> {
    let Source { workspace, database } = Source::start(
        server.workspace()?,
        "CREATE TABLE people (id int PRIMARY KEY, mail text, at int);
         INSERT INTO people SELECT n, 'clear', n FROM generate_series(1, 50) n",
    )?;
    workspace.write("spec/mask_key", "secret")?;
    let merge = |options: &str| {
        workspace.run(&format!("from pg://crm/people\nto es://search/people\nrows merge\n{options}"))
    };
    let masked = |day: u32| {
        let run_values = r#"run_values {"day": "${run.date}"}"#;
        merge(&format!("newer_by at\nlookback 0\nmask mail\nmask_key key\nadd day={day}\n{run_values}\n"))
    };

    masked(1)?.expect(exit::OK, "")?;
    merge("id id\nquery SELECT * FROM people WHERE id = 7\n")?.expect(exit::OK, "")?;
    masked(2)?.expect(exit::OK, "")?;
    ensure!(server.count("people", "mail:clear")? == 0);

    // A merge that writes the same values causes no full load.
    merge("mask mail\nmask_key key\nadd day=3\n")?.expect(exit::OK, "")?;
    masked(4)?.expect_output("rows", 1)?;

    merge("")?.expect(exit::OK, "")?;
    database.sql("DELETE FROM people WHERE id = 1")?;
    masked(5)?.expect(exit::REJECTED, "1 rows that this merge does not write")?;
    server.call("DELETE", "/people/_doc/1?refresh", &Value::Null)?;
    masked(6)?.expect(exit::OK, "")?;
    ensure!(server.count("people", "mail:clear")? == 0);
    Ok(())
}
