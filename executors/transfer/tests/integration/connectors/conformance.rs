//! What every connector must do. To test your own, put it on `PATH` and set `BERTH_TEST_CONNECTION` to its
//! connection file. The test overwrites the table `conformance`.
//!
//! `fixture.copy(from, to, options)` runs a transfer, with one option per line, and `expect(code, text)`
//! checks its exit code and that stderr contains `text`. `fixture.sql` returns the first value of a query on
//! `pg://crm`.

use std::{env, fs};

use anyhow::Result;
use berth_test_support::skip;

use super::Fixture;
use crate::support::exit;

const SOURCE: &str = r#"
    CREATE TABLE source (id bigint PRIMARY KEY, flag boolean, small smallint, amount numeric(30,10), ratio float8,
        note text, data bytea, day date, at timestamptz(3), token uuid, doc jsonb);
    INSERT INTO source VALUES
        (9223372036854775807, true, -32768, 12345678901234567890.0123456789, 0.1, E'a,"b"\n\\ é 😀', '\x00ff',
            '0001-01-01', '1969-12-31 23:59:59.999+00', '00000000-0000-4000-8000-0000000000ff', '{"a": [1, null, 2.5]}'),
        (-1, false, 0, -0.0000000001, '-Infinity', '', '', '9999-12-31', '9999-12-31 23:59:59+00', NULL, 'null'),
        (0, NULL, NULL, NULL, 1e300, NULL, NULL, NULL, NULL, NULL, NULL);
    INSERT INTO source (id, note) SELECT n, repeat('x', 200) FROM generate_series(1, 5000) n;
    CREATE TABLE expected AS TABLE source;
    CREATE TABLE returned (LIKE source)"#;

/// Loads the table `source` into the store in several ways. After each phase, the store's rows are copied
/// back to `returned`, which must equal `expected`.
pub(super) fn check(fixture: &Fixture, scheme: &str, connection: &str) -> Result<()> {
    let table = &format!("{scheme}://{connection}/conformance");
    let ensure_expected = || {
        // A store may add a column of its own, and return dates as timestamps.
        fixture
            .copy(table, "pg://crm/returned", "new_columns ignore\ncast day=zone=UTC")?
            .expect(exit::OK, "")?;
        fixture.ensure_equal("expected", "returned")
    };
    // These stores cannot hold some of the values, and reject their rows.
    fixture.sql(&match scheme {
        "mssql" => SOURCE.replace("'-Infinity'", "-1e-300"),
        "oracle" => SOURCE.replace("'', ''", "' ', '\\x00'"),
        _ => SOURCE.to_owned(),
    })?;
    fixture
        .copy(&format!("{table}_absent"), "pg://crm/returned", "")?
        .expect(exit::NOT_FOUND, "does not exist")?;

    // Values survive a round trip. A store that cannot replace its rows must say so.
    let can_replace = !fixture.copy("pg://crm/source", table, "")?.stderr.contains("use `rows.mode: merge`");
    let mode = if can_replace { "" } else { "rows merge\n" };
    let load = |options: &str| fixture.copy("pg://crm/source", table, &format!("{mode}{options}"));

    // Three rows with extreme values, and 5,000 generated ones.
    load("verify read_back")?.expect(exit::OK, "")?.expect_output("rows", 5003)?;
    ensure_expected()?;

    // A replacement removes the other rows, and a merge keeps them.
    if can_replace {
        fixture.sql("DELETE FROM source WHERE id = 7; DELETE FROM expected WHERE id = 7")?;
        load("")?.expect(exit::OK, "")?;
    }
    fixture
        .sql("UPDATE source SET note = 'new' WHERE id = 8; UPDATE expected SET note = 'new' WHERE id = 8")?;
    fixture.sql("DELETE FROM source WHERE id = 9")?;
    fixture
        .copy("pg://crm/source", table, "rows merge\nonly verify")?
        .expect(exit::REJECTED, "1 rows are missing")?;
    fixture.copy("pg://crm/source", table, "rows merge\nverify read_back")?.expect(exit::OK, "")?;
    ensure_expected()?;

    // A load that is abandoned changes nothing: first after several frames, and then without any rows.
    fixture.sql("UPDATE source SET note = 'lost'")?;
    fixture.workspace.write("notes.csv", "id,extra\n1,x\n")?;

    // The lookup matches only one row, which `exact` turns into a failure of the whole load.
    let unmatched = "lookup $DIR/notes.csv\nby id\ntake extra\ndrop extra\nexact true";
    load(unmatched)?.expect(exit::REJECTED, "exact")?;
    fixture.sql("TRUNCATE source")?;
    if can_replace {
        load("")?.expect(exit::REJECTED, "allow_empty")
    } else {
        load("")?.expect(exit::OK, "")
    }?;
    ensure_expected()
}

#[test]
fn mongodb() -> Result<()> {
    Fixture::with_mongodb()?.map_or(Ok(()), |fixture| check(&fixture, "mongodb", "docs"))
}

#[test]
fn custom() -> Result<()> {
    let Some(fixture) = Fixture::start()? else { return Ok(()) };
    let example = || Ok("kind=connector\nprogram=sqlite\nauth=anonymous\nendpoint=test.db\n\n".to_owned());
    fixture
        .workspace
        .connect("own", &env::var_os("BERTH_TEST_CONNECTION").map_or_else(example, fs::read_to_string)?)?;
    check(&fixture, "connector", "own")
}

#[test]
fn sql_stand_in() -> Result<()> {
    super::sql::start()?.map_or(Ok(()), |fixture| check(&fixture, "connector", "sql"))
}

#[test]
fn sql_server() -> Result<()> {
    check_own_server("mssql", "BERTH_TEST_MSSQL")
}

#[test]
fn oracle() -> Result<()> {
    check_own_server("oracle", "BERTH_TEST_ORACLE")
}

/// Tests a server that the suite cannot install, if `variable` names its connection file.
fn check_own_server(scheme: &str, variable: &str) -> Result<()> {
    let Some(file) = env::var_os(variable) else {
        skip(format!("needs a server for {scheme}://, with its connection file in {variable}"));
        return Ok(());
    };
    let Some(fixture) = Fixture::start()? else { return Ok(()) };
    fixture.workspace.connect("own", &fs::read_to_string(file)?)?;
    check(&fixture, scheme, "own")
}
