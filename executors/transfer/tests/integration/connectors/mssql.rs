//! The SQL Server connector against Microsoft's mock server, which accepts any password and has canned responses.
//!
//! The mock's `responses` map a part of a statement to the rows or the error to return. `workspace.run(spec)`
//! runs a transfer that is given as `NAME VALUE` lines. `.expect(code, text)` checks the exit code and that
//! stderr contains `text`.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use berth_test_support::{free_port, require_variable};
use berth_transfer_spec::document::Document;
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::support::{PrivateCa, Server, Workspace, documents, exit};

/// Parts of the statements that look up a table, list its columns, describe a query, and count and read rows.
///
/// A row for `TABLE` has the name, an ID, and 1 for a table or 0 for a view. A row for `DESCRIBE` has a
/// column's name, type, collation and NOT NULL flag, and then an error's number and message.
const TABLE: &str = "IN ('U', 'V')";
const COLUMNS: &str = "CONCAT('(', ";
const DESCRIBE: &str = "(@P1, NULL, 0)";
const COUNT: &str = "SELECT COUNT_BIG(*)";
const READ: &str = "LEVEL SNAPSHOT; SELECT";

fn start_mock(program: &Path, workspace: &Workspace, mut settings: Value) -> Result<Server> {
    let port = free_port();
    settings["port"] = port.into();
    let log = workspace.path(format!("mock-{port}.log"));
    Server::start(Command::new(program).arg(settings.to_string()), port, &log, Signal::SIGKILL)
}

fn connect(workspace: &Workspace, port: u16, settings: &str) -> Result<()> {
    workspace.connect(
        "erp",
        &format!("kind=mssql\nendpoint=127.0.0.1:{port}/erp\naccount=ann\n{settings}\nsecret"),
    )
}

#[test]
fn verifies_the_server_and_never_falls_back_to_plaintext() -> Result<()> {
    let Some(program) = require_variable("BERTH_TEST_MOCK_MSSQL") else { return Ok(()) };
    let workspace = Workspace::new()?;
    let ca = PrivateCa::new()?;
    let files = ca.write_server_files(workspace.dir())?;
    let secure = start_mock(&program, &workspace, json!({"tls": [files.certificate, files.key]}))?;
    let plain = start_mock(&program, &workspace, json!({}))?;

    // The mock has no tables, so `NOT_FOUND` shows that the login has succeeded.
    for (port, settings, code, text) in [
        (secure.port, ca.setting().as_str(), exit::NOT_FOUND, "does not exist"),
        (secure.port, &PrivateCa::new()?.setting(), exit::UNAVAILABLE, "certificate"),
        (secure.port, "tls=verify\n", exit::UNAVAILABLE, "certificate"),
        (secure.port, "tls=require\n", exit::NOT_FOUND, "does not exist"),
        (plain.port, "tls=require\n", exit::UNAVAILABLE, "encryption"),
        (plain.port, "", exit::NOT_FOUND, "does not exist"),
        (free_port(), "", exit::UNAVAILABLE, "refused"),
    ] {
        connect(&workspace, port, settings)?;
        workspace.run("from mssql://erp/dbo.t\nto $DIR/t.csv\n")?.expect(code, text)?;
    }
    connect(&workspace, secure.port, &ca.setting())?;
    workspace.test_connection("erp")?.expect(exit::OK, "the mssql connector is a preview").map(drop)
}

#[test]
fn reads_a_table_behind_a_gateway() -> Result<()> {
    let Some(program) = require_variable("BERTH_TEST_MOCK_MSSQL") else { return Ok(()) };
    let workspace = Workspace::new()?;
    let responses = json!({
        TABLE: [["orders", "7", 1]],
        COUNT: [[2]],
        COLUMNS: [
            ["id", "bigint"], ["note", "nvarchar(max)"], ["code", "char(3)"], ["data", "varbinary(max)"], ["paid", "bit"],
            ["price", "money"], ["at", "datetimeoffset(7)"], ["token", "uniqueidentifier"],
        ],
        READ: [
            [i64::MAX, "é 😀", "DE ", [0, 255], 1, ".5000", "2026-01-31 02:00:00.1234560", "00000000-0000-4000-8000-0000000000FF"],
            [-1, "", null, [], 0, null, null, null],
        ],
    });
    let node = start_mock(&program, &workspace, json!({"responses": responses}))?;
    let gateway = start_mock(&program, &workspace, json!({"redirect": node.port}))?;
    connect(&workspace, gateway.port, "")?;
    workspace
        .run("from mssql://erp/dbo.orders\nto $DIR/orders.json\n")?
        .expect(exit::OK, "never run against")?;
    let rows: Value = serde_json::from_slice(&workspace.read("orders.json")?)?;
    let expected = r#"[
        {"id": 9223372036854775807, "note": "é 😀", "code": "DE", "data": "\\x00ff", "paid": true, "price": 0.5000,
            "at": "2026-01-31T02:00:00.123456+00:00", "token": "00000000-0000-4000-8000-0000000000ff"},
        {"id": -1, "note": "", "code": null, "data": "\\x", "paid": false, "price": null, "at": null, "token": null}]"#;
    ensure!(rows == serde_json::from_str::<Value>(expected)?, "{rows}");
    Ok(())
}

#[test]
fn statement_returns_outputs() -> Result<()> {
    let Some(program) = require_variable("BERTH_TEST_MOCK_MSSQL") else { return Ok(()) };
    let workspace = Workspace::new()?;
    let responses = json!({"WHERE A = @P1": [[1], [2]], "SELECT ROWCOUNT_BIG()": [[7]]});
    let server = start_mock(&program, &workspace, json!({"responses": responses}))?;
    connect(&workspace, server.port, "")?;

    // Runs a statement outside a transaction. `«1»` is a bound variable with the value 1.
    let run =
        |statement: &str| workspace.run_document(&Document::Sql(documents::sql("erp", false, &[statement])));
    run("SELECT A FROM T WHERE A = «1»")?.expect(exit::OK, "")?.expect_output("rows", 2)?;
    run("DELETE FROM T")?.expect(exit::OK, "")?.expect_output("rows", 7)?;
    run("SELECT '«1»'")?.expect(exit::INVALID, "inside quotes").map(drop)
}

#[test]
fn errors_are_classified_and_nothing_is_exported() -> Result<()> {
    let Some(program) = require_variable("BERTH_TEST_MOCK_MSSQL") else { return Ok(()) };
    let workspace = Workspace::new()?;
    let table = |native: &str, rows: Value| json!({TABLE: [["t", "7", 1]], COLUMNS: [["a", native]], COUNT: [[1]], READ: rows});
    let failing = |number: u32| table("int", json!({"number": number, "message": "No."}));

    // SQL Server's error 229 is a denied permission, 1205 a deadlock, and 207 an unknown column.
    for (responses, options, code, text) in [
        (json!({}), "", exit::NOT_FOUND, "does not exist"),
        (failing(229), "", exit::ACCESS_DENIED, "No (error 229); check the connection's user"),
        (failing(1205), "", exit::UNAVAILABLE, "run it again"),
        (table("geography", json!([])), "", exit::INVALID, "unsupported type geography"),
        (table("date", json!([["Jan 31 2026"]])), "", exit::REJECTED, "cannot read `Jan 31 2026`"),
        (
            json!({DESCRIBE: [[null, null, null, 0, 207, "No."]]}),
            "query SELECT b FROM t\n",
            exit::INVALID,
            "error 207",
        ),
    ] {
        let server = start_mock(&program, &workspace, json!({"responses": responses}))?;
        connect(&workspace, server.port, "")?;
        workspace.run(&format!("from mssql://erp/dbo.t\nto $DIR/t.csv\n{options}"))?.expect(code, text)?;
        ensure!(!workspace.path("t.csv").exists());
    }
    Ok(())
}
