//! A connector that misbehaves fails the transfer.
//!
//! A connector is a child process that exchanges frames with the transfer: a tag (`C` for control, `R` for
//! rows, `E` for an error), a four-byte length, and JSON. A read must end with the count of the rows sent.
//! `.expect(code, text)` checks the exit code and that stderr contains `text`.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;

use anyhow::{Result, ensure};

use super::Fixture;
use crate::support::exit;

/// Answers up to a read, sends one row, and then runs the statement in the connection's secret.
const FAULTY: &str = r#"#!/usr/bin/env python3
import json, os, struct, sys
def send(tag, body):
    data = json.dumps(body).encode()
    os.write(1, tag + struct.pack(">I", len(data)) + data)
while header := sys.stdin.buffer.read(5):
    request = json.loads(sys.stdin.buffer.read(struct.unpack(">xI", header)[0]))
    if request["request"] == "hello":
        fault = request["connection"]["secret"]
        send(b"C", {"reply": "hello", "version": 1, "capabilities": ["read", "teleport"]})
    elif request["request"] == "describe":
        send(b"C", {"reply": "columns", "columns": [{"name": "id", "type": "int32"}]})
    elif request["request"] == "omissions":
        send(b"C", {"reply": "omissions", "omissions": []})
    elif request["request"] == "count":
        send(b"C", {"reply": "count", "rows": 1})
    else:
        send(b"R", [["1"]])
        exec(fault)
"#;

#[test]
fn incomplete_or_malformed_stream_is_never_published() -> Result<()> {
    let Some(fixture) = Fixture::start()? else { return Ok(()) };
    fs::set_permissions(
        fixture.workspace.write("berth-connect-faulty", FAULTY)?,
        Permissions::from_mode(0o755),
    )?;
    let copy = |program: &str, fault: &str, options| {
        fixture.workspace.connect("own", &format!("kind=connector\nprogram={program}\n\n{fault}"))?;
        fixture.copy("connector://own/t", "$DIR/out.csv", options)
    };
    for (fault, code, message) in [
        ("sys.exit(0)", exit::UNAVAILABLE, "ended without a reply"),
        // The connector dies after two of the nine bytes that it has announced.
        (r"os.write(1, b'R\0\0\0\x09[['); os.kill(os.getpid(), 9)", exit::UNAVAILABLE, "SIGKILL"),
        ("send(b'C', {'reply': 'count', 'rows': 2})", exit::INVALID, "it sent 1 of 2 rows"),
        ("send(b'R', [['1', '2']])", exit::INVALID, "wrong number of values"),
        ("os.write(1, b'done')", exit::INVALID, "unknown frame type"),
        (
            "send(b'E', {'kind': 'access_denied', 'message': 'no'})",
            exit::ACCESS_DENIED,
            "cannot read connector://own/t: no",
        ),
    ] {
        copy("faulty", fault, "")?.expect(code, message)?;
    }
    let complete = "send(b'C', {'reply': 'count', 'rows': 1})";
    copy("faulty", complete, "query x")?.expect(exit::INVALID, "does not support `query`")?;
    copy("absent", complete, "")?.expect(exit::INVALID, "cannot start berth-connect-absent")?;
    ensure!(!fixture.workspace.path("out.csv").exists());
    copy("faulty", complete, "")?.expect(exit::OK, "")?;
    ensure!(fixture.workspace.read("out.csv")? == b"id\n1\n");
    Ok(())
}

#[test]
fn count_may_differ_only_while_the_source_changes() -> Result<()> {
    let Some(fixture) = Fixture::start()? else { return Ok(()) };
    fs::set_permissions(
        fixture.workspace.write("berth-connect-faulty", FAULTY)?,
        Permissions::from_mode(0o755),
    )?;
    // The source counts one row, but each read also returns one with this ID.
    let copy = |id: &str, options: &str| {
        let fault = format!("send(b'R', [[str({id})]]); send(b'C', {{'reply': 'count', 'rows': 2}})");
        fixture.workspace.connect("own", &format!("kind=connector\nprogram=faulty\n\n{fault}"))?;
        fixture.copy("connector://own/t", "$DIR/out.csv", options)
    };
    let changing = "reads := globals().get('reads', 1) + 1";

    copy("2", "")?.expect(exit::REJECTED, "2 rows were read, but it counts 1")?;
    copy(changing, "exact true")?.expect(exit::REJECTED, "has changed while it was read")?;
    ensure!(!fixture.workspace.path("out.csv").exists());

    copy(changing, "")?.expect(exit::OK, "")?;
    ensure!(fixture.workspace.read("out.csv")? == b"id\n1\n2\n");
    Ok(())
}
