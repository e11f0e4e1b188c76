//! The final status that `berth-transfer` sends to its progress socket. It is shown with the task's result.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::Command;
use std::thread;

use anyhow::{Context, Result, ensure};
use berth_transfer_spec::document::{Document, Subject, Wait};
use serde_json::{Value, json};

use crate::support::{Run, Workspace, documents, exit};

/// Runs the binary on a spec directory. Returns its exit code and last progress message.
fn run(dir: &Path) -> Result<(i32, Value)> {
    let scratch = tempfile::tempdir()?;
    let address = scratch.path().join("sock");
    let socket = UnixDatagram::bind(&address)?;
    socket.set_nonblocking(true)?;
    let mut command = Command::new(env!("CARGO_BIN_EXE_berth-transfer"));
    command.arg(dir).current_dir(scratch.path()).env("BERTH_SOCK", &address);
    // Check that an inherited environment variable cannot make the program delete its spec directory. Only a
    // command-line flag may do that.
    command.env("BERTH_CP", "1").env_remove("BERTH_OUTPUT");
    let status = command.output()?.status;
    let mut buffer = [0; 8192];
    let mut last = None;
    while let Ok(length) = socket.recv(&mut buffer) {
        last = Some(serde_json::from_slice(&buffer[..length])?);
    }
    Ok((status.code().context("the process was killed")?, last.context("no progress message was sent")?))
}

#[test]
fn transfer_reports_summary() -> Result<()> {
    let home = tempfile::tempdir()?;
    let dir = home.path().join("order");
    let shown = home.path().display();
    fs::create_dir_all(home.path().join("in"))?;
    fs::create_dir(&dir)?;

    let expect_status = |spec: &str, code: i32, expected: &str| -> Result<()> {
        documents::write(&dir, &documents::transfer(spec)?)?;
        let (status, message) = run(&dir)?;
        let note = message["note"].as_str().unwrap_or_default();
        ensure!(
            status == code && note.contains(expected) && !note.contains('\n'),
            "{status}, {message}: {spec}"
        );
        ensure!(
            message.get("done").is_none() && message.get("total").is_none(),
            "the final status must not overwrite the counters: {message}"
        );
        Ok(())
    };

    let spec = format!("from {shown}/in/\nto {shown}/out/\n");
    expect_status(&spec, exit::NOT_FOUND, "allow_empty")?;
    expect_status(&format!("{spec}allow_empty true\n"), exit::OK, "nothing to copy")?;

    fs::write(home.path().join("in/a"), "1")?;
    expect_status(&spec, exit::OK, "1 file")?;
    expect_status(&spec, exit::OK, "already up to date")?;

    fs::write(home.path().join("in/b"), "1")?;
    expect_status(&spec, exit::OK, "1 of 2 files were new")?;

    expect_status(&format!("from {shown}/none\nto {shown}/out/\n"), exit::NOT_FOUND, "cannot read")?;

    // Mirroring now deletes one of two files, which exceeds a limit of 10 percent but not one of 50.
    fs::remove_file(home.path().join("in/a"))?;
    expect_status(&format!("{spec}mirror 10\n"), exit::CONFLICT, "1 of the 2 files at the destination")?;
    expect_status(&format!("{spec}mirror 10\nonly plan\n"), exit::CONFLICT, "the transfer would fail")?;
    expect_status(&format!("{spec}mirror 50\n"), exit::OK, "1 deleted")
}

#[test]
fn wait_reports_outcome() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("file");

    // Checks once whether the file exists. With `runs_anyway`, the wait succeeds even if it does not.
    let expect_status = |runs_anyway: bool, code: i32, expected: &str| -> Result<()> {
        let wait = Wait { runs_anyway, ..Wait::once(Subject::Exists(file.display().to_string())) };
        documents::write(dir.path(), &Document::Wait(wait))?;
        let (status, message) = run(dir.path())?;
        ensure!(
            status == code && message["note"].as_str().is_some_and(|note| note.contains(expected)),
            "{message}"
        );
        Ok(())
    };
    expect_status(false, exit::TIMED_OUT, "does not exist yet")?;
    expect_status(true, exit::OK, "continuing anyway")?;
    fs::write(&file, "")?;
    expect_status(false, exit::OK, "all conditions are met")
}

#[test]
fn remote_job_reports_final_state() -> Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = BufReader::new(stream.unwrap());
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") && stream.read_line(&mut head).unwrap() > 0 {}

            let text = r#"{"id":7,"state":"KILLED"}"#;
            let head =
                format!("HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {}\r\n\r\n", text.len());
            stream.get_mut().write_all((head + text).as_bytes()).unwrap();
        }
    });

    let dir = tempfile::tempdir()?;
    let url = format!("http://{address}/");
    let options = json!({ "submit": url, "status": url, "succeeded": ["DONE"], "failed": ["KILLED"] });
    let document = json!({ "remote": { "options": options, "attempt": { "key": "k" } } });
    fs::write(dir.path().join(Document::FILE), document.to_string())?;

    let (status, message) = run(dir.path())?;
    ensure!(status == 1 && message["note"] == "job 7 finished: KILLED", "{status}, {message}");
    Ok(())
}

#[test]
fn hints_about_the_sandbox_do_not_depend_on_the_wording_of_an_error() -> Result<()> {
    let workspace = Workspace::new()?;
    let run_as_task =
        |document: Document| Run::of(workspace.command_for(&document)?.env("BERTH_TASK", "copy"));

    // The source is a missing local file whose name looks like an HTTP error.
    run_as_task(documents::transfer("from log: HTTP 403\nto out/\n")?)?
        .expect(exit::NOT_FOUND, "`host_paths`")?;
    let wait = Wait::once(Subject::Tcp("127.0.0.1:1".to_owned()));
    run_as_task(Document::Wait(wait))?.expect(exit::TIMED_OUT, "`network: host`")?;
    Ok(())
}
