//! Loads that meet faults, which a proxy in front of the real server injects.
//!
//! `workspace.run(spec)` runs a transfer that is given as `NAME VALUE` lines. `.expect(code, text)` checks
//! the exit code and that stderr contains `text`.
//!
//! `server.count(index, query)` counts documents, `server.sum(index, field)` adds up a field, and
//! `server.indexes(prefix)` counts indexes. The default mode, `replace`, fills a new index and then moves an
//! alias to it, so a count of one index shows that nothing was left behind.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::Stdio;
use std::thread;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;

use super::server::SearchServer;
use crate::support::{Run, Workspace, exit, wait_for};

/// What the proxy does with a request.
pub(crate) enum Action {
    Forward,
    /// Forwards the request, and closes the connection instead of responding.
    LoseResponse,
    /// Responds with a status and a body, without forwarding the request.
    Reply(u16, String),
}

/// Answers a bulk request with the same status for each document.
fn reply_to_each(operation: &str, documents: usize, status: u16) -> Action {
    let item = json!({ operation: { "status": status, "error": { "reason": "injected" } } });
    Action::Reply(200, json!({ "items": vec![item; documents] }).to_string())
}

/// Runs `client` while the connection `proxy` leads to the server through `decide`, which receives the path.
pub(crate) fn with_proxy<T: Send>(
    server: &SearchServer,
    workspace: &Workspace,
    mut decide: impl FnMut(&str) -> Result<Action>,
    client: impl FnOnce() -> Result<T> + Send,
) -> Result<T> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    workspace.connect("proxy", &format!("kind=es\nendpoint=http://{address}\n\n"))?;
    thread::scope(|scope| {
        let client = scope.spawn(move || {
            let result = client();
            // A connection without a request stops the proxy.
            TcpStream::connect(address)?;
            result
        });
        let mut failure = None;
        loop {
            match relay(server, listener.accept()?.0, &mut decide) {
                Ok(true) => {}
                Ok(false) => break,
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        failure.map_or(Ok(()), Err)?;
        client.join().ok().context("the client panicked")?
    })
}

/// Handles the request on a connection. Returns `false` if there is none.
fn relay(
    server: &SearchServer,
    stream: TcpStream,
    decide: &mut impl FnMut(&str) -> Result<Action>,
) -> Result<bool> {
    let mut reader = BufReader::new(stream);
    let head: Vec<String> =
        reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    let Some([method, path, _]) =
        head.first().and_then(|line| <[&str; 3]>::try_from(Vec::from_iter(line.split(' '))).ok())
    else {
        return Ok(false);
    };
    let length =
        head.iter().find_map(|line| line.to_lowercase().strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    reader.read_exact(&mut body)?;
    let (status, text) = match decide(path)? {
        Action::Forward => server.request(method, path, &body)?,
        Action::LoseResponse => return server.request(method, path, &body).map(|_| true),
        Action::Reply(status, text) => (status, text),
    };
    let response =
        format!("HTTP/1.1 {status} -\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{text}", text.len());
    // The client may have been killed.
    let _ = reader.get_mut().write_all(response.as_bytes());
    Ok(true)
}

pub(super) fn throttling_and_lost_responses_are_retried(server: &SearchServer) -> Result<()> {
    let workspace = server.workspace()?;
    workspace.write("a.csv", "id\n1\n2\n")?;
    for (rows, operation) in [("append", "create"), ("replace", "index")] {
        // The faults are taken from the end: the whole request is throttled, then each of the two documents,
        // and then a response is lost.
        let mut bulk =
            vec![Action::LoseResponse, reply_to_each(operation, 2, 429), Action::Reply(429, String::new())];
        let mut swap = vec![Action::LoseResponse];
        let decide = |path: &str| {
            let action =
                if path.contains("/_bulk") { bulk.pop() } else { swap.pop_if(|_| path == "/_aliases") };
            Ok(action.unwrap_or(Action::Forward))
        };
        let spec = format!("from a.csv\nto es://proxy/busy\nid id\nrows {rows}\n");
        with_proxy(server, &workspace, decide, || workspace.run(&spec))?.expect(exit::OK, "2 rows")?;
        ensure!(bulk.is_empty() && server.count("busy", "*")? == 2 && server.indexes("busy")? == 1);
    }
    Ok(())
}

/// The server accepts requests of up to 1 MiB.
pub(super) fn oversized_requests_are_split(server: &SearchServer) -> Result<()> {
    let workspace = server.workspace()?;
    let line = |kib: usize| json!({ "text": "-".repeat(kib << 10) }).to_string() + "\n";
    workspace.write("a.ndjson", line(400).repeat(3) + &line(1100))?;
    let run = workspace.run("from a.ndjson\nto es://search/large\nbad_rows 1\n")?;
    run.expect_output("rows", 3)?.expect_output("bad", 1)?;
    ensure!(server.count("large", "*")? == 3);
    ensure!(String::from_utf8(workspace.read("bad-rows.csv")?)?.contains("request size limit"));
    Ok(())
}

pub(super) fn killed_replace_leaves_the_index_unchanged(server: &SearchServer) -> Result<()> {
    let workspace = server.workspace()?;
    workspace.write("old.csv", "n\n1\n")?;
    workspace.write("new.csv", "n\n2\n3\n")?;
    workspace.run("from old.csv\nto es://search/killed\n")?.expect(exit::OK, "complete")?;

    // Refuse the alias swap, so that the load can be killed with its new index filled but unpublished.
    let (reached, wait) = std::sync::mpsc::sync_channel(1);
    let decide = |path: &str| {
        if path != "/_aliases" {
            return Ok(Action::Forward);
        }
        let _ = reached.try_send(());
        Ok(Action::Reply(503, String::new()))
    };
    let mut command = workspace.command("from new.csv\nto es://proxy/killed\n")?;
    with_proxy(server, &workspace, decide, move || {
        let mut child = command.stderr(Stdio::null()).spawn()?;
        let waited = wait_for("the alias swap", || wait.try_recv().ok());
        child.kill().and_then(|()| child.wait())?;
        waited
    })?;

    // Readers see the old row. The next load publishes 2 + 3, and removes the abandoned index.
    ensure!(server.sum("killed", "n")? == 1.0 && server.indexes("killed")? == 2);
    workspace.run("from new.csv\nto es://search/killed\n")?.expect(exit::OK, "complete")?;
    ensure!(server.sum("killed", "n")? == 5.0 && server.indexes("killed")? == 1);
    Ok(())
}

pub(super) fn overtaken_replace_is_not_published(server: &SearchServer) -> Result<()> {
    let slow = server.workspace()?;
    let fast = server.workspace()?;
    slow.write("a.csv", "n\n1\n")?;
    fast.write("a.csv", "n\n2\n")?;

    // While the proxy holds this request of the slow load, the fast load runs from start to end.
    for moment in ["/_bulk", "/_aliases"] {
        let mut overtaking: Option<Run> = None;
        let decide = |path: &str| {
            if path.contains(moment) && overtaking.is_none() {
                overtaking =
                    Some(fast.run("from a.csv\nto es://search/raced\n")?.expect(exit::OK, "complete")?);
            }
            Ok(Action::Forward)
        };
        with_proxy(server, &slow, decide, || slow.run("from a.csv\nto es://proxy/raced\n"))?
            .expect(exit::CONFLICT, "another transfer")?;
        ensure!(server.sum("raced", "n")? == 2.0 && server.indexes("raced")? == 1);
    }
    Ok(())
}

pub(super) fn read_back_detects_a_lost_write(server: &SearchServer) -> Result<()> {
    let workspace = server.workspace()?;
    workspace.write("a.csv", "id,n\n1,1\n")?;
    workspace.run("from a.csv\nto es://search/lost\nid id\n")?.expect(exit::OK, "complete")?;
    workspace.write("a.csv", "id,n\n1,2\n")?;

    // The proxy acknowledges the write without forwarding it.
    for (options, expected) in
        [("rows merge\nverify read_back\n", "`1` differs"), ("", "the new index has 0")]
    {
        let decide = |path: &str| {
            Ok(if path.contains("/_bulk") { reply_to_each("index", 1, 200) } else { Action::Forward })
        };
        let spec = format!("from a.csv\nto es://proxy/lost\nid id\n{options}");
        with_proxy(server, &workspace, decide, || workspace.run(&spec))?.expect(exit::REJECTED, expected)?;
    }
    ensure!(server.sum("lost", "n")? == 1.0 && server.indexes("lost")? == 1);
    Ok(())
}

pub(super) fn credentials_and_certificate_are_checked(server: &SearchServer) -> Result<()> {
    if server.ca.is_none() {
        return Ok(());
    }
    let workspace = Workspace::new()?;
    workspace.write("a.csv", "n\n1\n")?;
    workspace.connect("search", &server.connection("wrong-password"))?;
    let run = workspace.run("from a.csv\nto es://search/denied\n")?.expect(exit::ACCESS_DENIED, "401")?;
    ensure!(!run.stderr.contains("wrong-password"));
    workspace.connect("search", &format!("kind=es\nendpoint={}\n\n", server.url))?;
    let run = workspace.run("from a.csv\nto es://search/denied\n")?;
    ensure!(run.code != exit::OK && run.stderr.contains("certificate"), "{run:?}");
    Ok(())
}
