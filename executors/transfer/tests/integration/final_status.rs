//! The last message that the program sends to its socket. It is shown with the task's result.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::Command;
use std::thread;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

/// Runs the program in a directory with what it is to do. Returns its code and the last message.
fn run(dir: &Path) -> Result<(i32, Value)> {
    let place = tempfile::tempdir()?;
    let address = place.path().join("sock");
    let socket = UnixDatagram::bind(&address)?;
    socket.set_nonblocking(true)?;
    let mut program = Command::new(env!("CARGO_BIN_EXE_berth-transfer"));
    program.arg(dir).current_dir(place.path()).env("BERTH_SOCK", &address);
    // The tests use a directory several times: no variable may make the program delete it.
    program.env("BERTH_CP", "1").env_remove("BERTH_OUTPUT");
    let ended = program.output()?.status;
    let (mut buffer, mut last) = ([0; 8192], None);
    while let Ok(length) = socket.recv(&mut buffer) {
        last = Some(serde_json::from_slice(&buffer[..length])?);
    }
    Ok((ended.code().context("it was killed")?, last.context("it has said nothing")?))
}

#[test]
fn a_copy_says_at_last_what_a_person_wants_to_know() -> Result<()> {
    let home = tempfile::tempdir()?;
    let (dir, shown) = (home.path().join("order"), home.path().display());
    fs::create_dir_all(home.path().join("in"))?;
    fs::create_dir(&dir)?;
    let says = |order: &str, code: i32, wanted: &str| -> Result<()> {
        fs::write(dir.join("order"), order)?;
        let (ended, said) = run(&dir)?;
        let note = said["note"].as_str().unwrap_or_default();
        ensure!(ended == code && note.contains(wanted) && !note.contains('\n'), "{ended}, {said}: {order}");
        ensure!(said.get("done").is_none() && said.get("total").is_none(), "the figures stay: {said}");
        Ok(())
    };
    let order = format!("from {shown}/in/\nto {shown}/out/\n");
    says(&order, 0, "there was nothing to copy")?;
    fs::write(home.path().join("in/a"), "1")?;
    says(&order, 0, "1 file")?;
    says(&order, 0, "nothing was new")?;
    fs::write(home.path().join("in/b"), "1")?;
    says(&order, 0, "1 of 2 files were new")?;
    says(&format!("from {shown}/none\nto {shown}/out/\n"), 66, "cannot read")?;
    fs::remove_file(home.path().join("in/a"))?;
    says(&format!("{order}mirror 10\n"), 73, "1 of the 2 files at the destination")?;
    says(&format!("{order}mirror 10\nonly plan\n"), 73, "the copy would fail")?;
    says(&format!("{order}mirror 50\n"), 0, "1 deleted")
}

#[test]
fn a_wait_says_at_last_how_it_has_ended() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("file");
    let says = |more: &str, code: i32, wanted: &str| -> Result<()> {
        fs::write(dir.path().join("wait"), format!("until 1\n{more}exists {}\n", file.display()))?;
        let (ended, said) = run(dir.path())?;
        ensure!(ended == code && said["note"].as_str().is_some_and(|note| note.contains(wanted)), "{said}");
        Ok(())
    };
    says("", 80, "is not there yet")?;
    says("on_timeout run\n", 0, "goes on anyway")?;
    fs::write(&file, "")?;
    says("", 0, "all conditions hold")
}

#[test]
fn a_job_elsewhere_is_shown_with_its_last_state() -> Result<()> {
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
    let settings = dir.path().join("remote");
    fs::create_dir(&settings)?;
    let url = format!("http://{address}/");
    for (name, text) in
        [("keys", "k"), ("submit", &url), ("status", &url), ("succeeded", "DONE"), ("failed", "KILLED")]
    {
        fs::write(settings.join(name), text)?;
    }
    let (ended, said) = run(dir.path())?;
    ensure!(ended == 1 && said["note"] == "the job 7 has ended: KILLED", "{ended}, {said}");
    Ok(())
}
