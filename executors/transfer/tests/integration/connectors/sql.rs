//! The code that the SQL Server and Oracle connectors share, run against PostgreSQL (`docs/design/row-transfers.md`).
//!
//! `connector://sql` reaches the database through that code, and `pg://crm` reaches it directly.
//! `fixture.copy(from, to, options)` runs a transfer with one `NAME VALUE` option per line.
//! `.expect(code, text)` checks the exit code and that stderr contains `text`.
//!
//! With `newer_by COLUMN`, a load stores the highest value that it has read, the watermark. The next load
//! starts at the watermark minus the `lookback`, inclusive, so it reads the newest row again.

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Result, ensure};
use berth_test_support::require_variable;
use berth_transfer_spec::document::Document;

use super::Fixture;
use crate::support::{Run, documents, exit, stdout_of, wait_for};

/// Starts PostgreSQL with a second connection, `sql`, which reaches it through the shared code.
pub(super) fn start() -> Result<Option<Fixture>> {
    Fixture::start()?.map(connect).transpose()
}

fn connect(fixture: Fixture) -> Result<Fixture> {
    let binary = Path::new(env!("CARGO_BIN_EXE_berth-transfer")).with_file_name("berth-connect");
    fixture.workspace.write("script", format!("#!/bin/sh\nexec '{}' sql-stand-in\n", binary.display()))?;
    fixture.workspace.sh("install script berth-connect-sql")?;
    let endpoint = format!("127.0.0.1:{}/postgres", fixture.postgres.port);
    let connection = format!("kind=connector\nprogram=sql\nendpoint={endpoint}\naccount=postgres\n\nunused");
    fixture.workspace.connect("sql", &connection)?;
    Ok(fixture)
}

#[test]
fn refused_and_altered_rows_are_bad_rows() -> Result<()> {
    let Some(fixture) = start()? else { return Ok(()) };

    // Six of the 5,001 rows do not fit `t`: the five updated ones, and the second row with the ID 2.
    fixture.sql(
        "CREATE TABLE source AS SELECT n AS id, 'abc' AS code, 1.5 AS price, date '2026-01-31' AS day FROM generate_series(1, 5000) n;
        CREATE TABLE expected AS SELECT * FROM source WHERE id NOT IN (1, 100, 2001, 4000, 5000);
        UPDATE source SET code = NULL WHERE id = 1;
        UPDATE source SET code = 'abcd' WHERE id = 100;
        UPDATE source SET price = 1.25 WHERE id = 2001;
        UPDATE source SET price = 1000 WHERE id = 4000;
        UPDATE source SET day = 'infinity' WHERE id = 5000;
        INSERT INTO source VALUES (2, 'new', 0, NULL);
        CREATE TABLE t (id int PRIMARY KEY, code varchar(3) NOT NULL, price numeric(3,1), day date)",
    )?;
    let copy = |options| fixture.copy("pg://crm/source", "connector://sql/t", options);

    fixture
        .copy("pg://crm", "connector://sql/t", "query SELECT 1 AS id, 'abcd' AS code")?
        .expect(exit::REJECTED, "would store `abc`")?;

    copy("bad_rows 5")?.expect(exit::REJECTED, "")?;
    ensure!(fixture.sql("SELECT count(*) FROM t")? == "0");

    copy("bad_rows 6")?.expect(exit::OK, "")?.expect_output("rows", 4995)?;
    fixture.ensure_equal("expected", "t")
}

#[test]
fn load_that_would_do_harm_changes_nothing() -> Result<()> {
    let Some(fixture) = start()? else { return Ok(()) };
    fixture.sql(
        "CREATE TABLE parent (id int PRIMARY KEY); INSERT INTO parent VALUES (1);
        CREATE TABLE child (id int REFERENCES parent ON DELETE CASCADE); INSERT INTO child VALUES (1);
        CREATE TABLE checked (id int CHECK (id < 2)); INSERT INTO checked VALUES (1);
        CREATE TABLE computed (id int GENERATED ALWAYS AS (1) STORED);
        CREATE VIEW seen AS TABLE parent;
        CREATE TABLE filtered (id int); INSERT INTO filtered VALUES (1);
        CREATE FUNCTION skip() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
        CREATE TRIGGER skip BEFORE INSERT ON filtered FOR EACH ROW EXECUTE FUNCTION skip()",
    )?;

    let copy = |table: &str, options: &str| {
        fixture.copy(
            "pg://crm",
            &format!("connector://sql/{table}"),
            &format!("query SELECT 2 AS id\n{options}"),
        )
    };

    copy("parent", "")?.expect(exit::INVALID, "would change `child`")?;
    copy("checked", "bad_rows 1")?.expect(exit::REJECTED, "as a whole")?;
    copy("checked", "rows merge")?.expect(exit::INVALID, "primary key")?;
    copy("computed", "")?.expect(exit::INVALID, "computed")?;
    copy("seen", "")?.expect(exit::INVALID, "is a view")?;
    copy("filtered", "")?.expect(exit::CONFLICT, "0 of 1 rows")?;
    for table in ["child", "checked", "filtered"] {
        fixture.ensure_equal("parent", table)?;
    }

    copy("parent", "rows merge")?.expect(exit::OK, "")?;
    ensure!(fixture.sql("SELECT sum(id) FROM parent")? == "3");
    Ok(())
}

#[test]
fn reads_the_newer_rows_of_a_query() -> Result<()> {
    let Some(fixture) = start()? else { return Ok(()) };
    fixture.sql(
        "CREATE TABLE source AS SELECT n AS id, timestamptz '2026-01-31 00:00+00' + n * interval '1 day' AS at
            FROM generate_series(1, 20) n;
        CREATE TABLE t (id int PRIMARY KEY, at timestamptz)",
    )?;
    let options = "query SELECT * FROM source WHERE id > 0;\nrows merge\nnewer_by at\nlookback 0";
    fixture
        .copy("connector://sql", "pg://crm/t", options)?
        .expect(exit::OK, "")?
        .expect_output("rows", 20)?;

    // Three rows are read: row 20 at the watermark, the newer row, and the one without a time.
    fixture.sql("INSERT INTO source VALUES (21, '2026-06-01'), (22, NULL)")?;
    fixture.copy("connector://sql", "pg://crm/t", options)?.expect(exit::OK, "")?.expect_output("rows", 3)?;
    fixture.ensure_equal("source", "t")
}

#[test]
fn every_row_is_in_exactly_one_split() -> Result<()> {
    let Some(fixture) = start()? else { return Ok(()) };
    for (name, value, rows, key) in [
        ("repeated", "n / 150", 400, "PRIMARY KEY (k, n)"),
        ("words", "chr(65 + n % 60) || n", 400, "PRIMARY KEY (k)"),
        ("times", "timestamptz '2026-01-31 00:00+00' + n * interval '1.5 ms'", 400, "PRIMARY KEY (k)"),
        ("few", "n", 3, "PRIMARY KEY (k)"),
        ("keyless", "NULLIF(n, 7)", 400, "UNIQUE (k)"),
    ] {
        fixture.sql(&format!(
            "CREATE TABLE {name} AS SELECT {value} AS k, n FROM generate_series(1, {rows}) n;
            ALTER TABLE {name} ADD {key}; CREATE TABLE {name}_copy (LIKE {name})"
        ))?;
        let run =
            fixture.copy(&format!("connector://sql/{name}"), &format!("pg://crm/{name}_copy"), "splits 8")?;
        ensure!(run.expect(exit::OK, "")?.stderr.contains("read whole") == (name == "keyless"));
        fixture.ensure_equal(name, &format!("{name}_copy"))?;
    }
    Ok(())
}

#[test]
fn columns_are_declared_and_added() -> Result<()> {
    let Some(fixture) = start()? else { return Ok(()) };
    let copy =
        |options: &str| fixture.copy("pg://crm", "connector://sql/t", &format!("query SELECT {options}"));
    copy("'a' AS code\ntypes code=money")?.expect(exit::INVALID, "unsupported type")?;
    copy("'a' AS code\ntypes code=character(3)\nverify read_back")?.expect(exit::OK, "")?;
    copy("'b' AS code\ntypes code=character(3)")?.expect(exit::OK, "")?;
    copy("'b' AS code\ntypes code=character(4)")?.expect(exit::INVALID, "exists as character(3)")?;
    copy("'c' AS code, ARRAY[1] AS list")?.expect(exit::INVALID, "new_columns")?;
    copy("'c' AS \"CODE\", ARRAY[1] AS list\nnew_columns add\nrows append")?.expect(exit::OK, "")?;
    ensure!(fixture.sql("SELECT string_agg(t::text, '' ORDER BY code) FROM t")? == r#"("b  ",)("c  ",[1])"#);
    Ok(())
}

#[test]
fn checkpoints_last_as_long_as_their_rows() -> Result<()> {
    let Some(fixture) = start()? else { return Ok(()) };
    fixture
        .sql("CREATE TABLE source (id int PRIMARY KEY); INSERT INTO source SELECT generate_series(1, 10)")?;
    let copy = |options| fixture.copy("pg://crm/source", "connector://sql/t", options)?.expect(exit::OK, "");
    let incremental = "rows merge\nnewer_by id\nlookback 0";
    copy(incremental)?.expect_output("rows", 10)?;
    copy(incremental)?.expect_output("rows", 1)?;

    // Replacing the rows discards the watermark, and so does creating the table again.
    copy("")?;
    copy(incremental)?.expect_output("rows", 10)?;
    fixture.sql("DROP TABLE t; CREATE TABLE t (id bigint PRIMARY KEY)")?;
    copy(incremental)?.expect_output("rows", 10)?;

    // A receipt records that a run has appended its rows, and is committed with them. So the failed attempt
    // leaves none, the second appends, and the third does nothing.
    fixture.sql("CREATE TABLE log (id int CONSTRAINT small CHECK (id < 10))")?;
    let append = || {
        let mut command = fixture.command("pg://crm/source", "connector://sql/log", "rows append")?;
        Run::of(command.env("BERTH_RUN_ID", "7").env("BERTH_TASK", "load"))
    };
    append()?.expect(exit::REJECTED, "small")?;
    fixture.sql("ALTER TABLE log DROP CONSTRAINT small")?;
    append()?.expect(exit::OK, "")?;
    append()?.expect(exit::OK, "")?;
    fixture.ensure_equal("source", "log")
}

#[test]
fn merge_applies_the_deletions_of_a_stream() -> Result<()> {
    let Some(fixture) = super::changes::replica_set()?.map(connect).transpose()? else { return Ok(()) };
    let copy = || {
        fixture
            .copy("mongodb://docs/a", "connector://sql/t", "rows merge\nchanges true")?
            .expect(exit::OK, "")
    };
    fixture.python("db.a.insert_many([{'_id': n, 'n': n} for n in range(3)])")?;
    copy()?;
    fixture.python("db.a.delete_many({'_id': {'$lt': 2}}); db.a.insert_one({'_id': 1, 'n': 10})")?;
    copy()?.expect_output("deleted", 1)?;
    copy()?.expect_output("rows", 0)?;
    ensure!(fixture.sql("SELECT string_agg(t::text, '' ORDER BY _id) FROM t")? == "(1,10)(2,2)");
    Ok(())
}

#[test]
fn statements_are_applied_once_or_not_at_all() -> Result<()> {
    let Some(fixture) = start()? else { return Ok(()) };
    fixture.sql("CREATE TABLE t (a text)")?;

    // Runs an insert and then `last` in one transaction, as the run `id`. `«…»` marks a bound value.
    let run = |id: &str, last: &[&str]| {
        let mut statements = vec!["INSERT INTO t VALUES («it's»)"];
        statements.extend_from_slice(last);
        let document = Document::Sql(documents::sql("sql", true, &statements));
        let mut command = fixture.with_connectors(fixture.workspace.command_for(&document)?)?;
        Run::of(command.env("BERTH_RUN_ID", id).env("BERTH_TASK", "task"))
    };
    run("1", &["SELECT 1 / 0"])?.expect(exit::REJECTED, "statement 2")?;
    run("1", &["ROLLBACK"])?.expect(exit::INVALID, "has ended the task's transaction")?;
    run("1", &["VALUES (1), (2)"])?.expect(exit::OK, "")?.expect_output("rows", 2)?;

    // Run 1 has committed, so a retry executes nothing and repeats the stored outputs.
    run("1", &[])?.expect(exit::OK, "")?.expect_output("rows", 2)?;
    ensure!(fixture.sql("SELECT string_agg(a, ' ') FROM t")? == "it's");

    // A statement that commits must not make the next attempt succeed.
    run("2", &["COMMIT", "SELECT 1 / 0"])?.expect(exit::REJECTED, "statement 3")?;
    run("2", &[])?.expect(exit::INVALID, "has ended the task's transaction").map(drop)
}

#[test]
fn killed_loads_leave_nothing_missing_or_duplicated() -> Result<()> {
    let Some(fixture) = start()? else { return Ok(()) };

    // The rows exceed one frame of 2,000. The trigger holds any insert into `t` while `gate` has a row.
    fixture.sql(
        "CREATE TABLE source AS SELECT n AS id, 0 AS version FROM generate_series(1, 2100) n;
        CREATE TABLE t AS TABLE source; CREATE TABLE expected AS TABLE source; CREATE TABLE gate (); INSERT INTO gate DEFAULT VALUES;
        CREATE FUNCTION pause() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN WHILE EXISTS (TABLE gate) LOOP PERFORM pg_sleep(0.01); END LOOP; RETURN NULL; END';
        CREATE TRIGGER pause AFTER INSERT ON t EXECUTE FUNCTION pause()",
    )?;
    let sessions = |condition: &str| {
        fixture.sql(&format!("SELECT 1 FROM pg_stat_activity WHERE pid <> pg_backend_pid() AND {condition}"))
    };
    let wait_until = |condition: &str, expected: &str| {
        wait_for(condition, || (sessions(condition).ok()? == expected).then_some(()))
    };
    for attempt in 0..20 {
        fixture.sql("UPDATE source SET version = version + 1")?;
        // Half of the attempts die while they stage rows, and the others in the transaction that publishes them.
        let (options, moment) = if attempt % 2 == 0 {
            ("max_rate 4000", "query LIKE '%BERTH_STAGING%'")
        } else {
            ("", "wait_event = 'PgSleep'")
        };
        let mut command = fixture.command("pg://crm/source", "connector://sql/t", options)?;
        let mut child = command.stderr(Stdio::null()).spawn()?;
        let reached = wait_until(moment, "1");
        let killed =
            fixture.workspace.sh(&format!("kill -KILL $(cat /proc/{0}/task/*/children) {0}", child.id()));
        child.wait()?;
        reached.and(killed)?;

        // Let the orphaned session end, close the gate again, and check that nothing was committed.
        fixture.sql("DELETE FROM gate")?;
        wait_until("query LIKE '%BERTH_STAGING%'", "")?;
        fixture.sql("INSERT INTO gate DEFAULT VALUES")?;
        fixture.ensure_equal("expected", "t")?;
    }
    fixture.sql("DELETE FROM gate")?;
    fixture.copy("pg://crm/source", "connector://sql/t", "")?.expect(exit::OK, "")?;
    fixture.ensure_equal("source", "t")
}

/// SQLFluff knows neither Oracle's numbered parameters nor its `LOCK TABLE`.
const PARSE: &str = r#"
import pathlib, re, sys
from sqlfluff.core import Linter
for prefix, dialect in [("mssql", "tsql"), ("oracle", "oracle")]:
    for name in [f"{prefix}.sql", f"{prefix}-types.sql"]:
        text = re.sub(r"(?<=[ (]):(?=\d)", ":p", pathlib.Path(sys.argv[1], name).read_text())
        for violation in Linter(dialect=dialect).parse_string(re.sub("(?m)^LOCK TABLE", "--", text)).violations:
            print(name, violation.desc())
"#;

#[test]
fn another_parser_accepts_the_golden_files() -> Result<()> {
    let Some(python) = require_variable("BERTH_TEST_CLIENTS") else { return Ok(()) };
    let dir = concat!(env!("CARGO_MANIFEST_DIR"), "/../connect/src/sql/golden");
    let violations = stdout_of(Command::new(python).args(["-c", PARSE, dir]))?;
    ensure!(violations.is_empty(), "{violations}");
    Ok(())
}

#[test]
fn indexes_and_hidden_rows_are_reported() -> Result<()> {
    let Some(fixture) = start()? else { return Ok(()) };
    let copy = |to: &str| fixture.copy("connector://sql/t", to, "exact true");
    fixture.sql("CREATE TABLE t (id int PRIMARY KEY, n int UNIQUE); INSERT INTO t VALUES (1, 1)")?;
    copy("connector://sql/u")?.expect(exit::REJECTED, "the index t_n_key")?;
    copy("pg://crm/u")?.expect(exit::REJECTED, "the index t_n_key")?;
    fixture.sql("CREATE TABLE u (LIKE t INCLUDING ALL)")?;
    copy("pg://crm/u")?.expect(exit::OK, "")?;
    fixture.ensure_equal("t", "u")?;
    fixture.sql("ALTER TABLE t ENABLE ROW LEVEL SECURITY")?;
    copy("pg://crm/u")?.expect(exit::REJECTED, "a security policy hides").map(drop)
}
