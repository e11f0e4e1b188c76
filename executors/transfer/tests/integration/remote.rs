//! Remote jobs and HDFS. Livy, YARN and HDFS are the real servers, and results are checked with `curl` and with the files
//! that the jobs write. Scripted services inject faults and stand in for other APIs.
//!
//! All attempts of a task share a key, by which they find a job that was already submitted. `task.run()` runs
//! one attempt to its end. `task.start(text)` returns a running attempt once its progress contains `text`,
//! and dropping that attempt kills it.

mod generic;
mod hdfs;
mod livy;
pub(crate) mod service;
mod yarn;

use std::cell::RefCell;
use std::fs;
use std::os::unix::net::UnixDatagram;
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};

use anyhow::{Context as _, Result, ensure};
use berth_transfer_spec::document::Document;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use crate::support::{Run, Workspace, stdout_of, wait_for};

/// Options that make a JVM start quickly.
const JVM_OPTIONS: [&str; 3] = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xmx512m"];

/// Makes the tests that start a JVM run one after the other.
fn exclusive_jvm() -> MutexGuard<'static, ()> {
    static JVM: Mutex<()> = Mutex::new(());
    JVM.lock().unwrap_or_else(PoisonError::into_inner)
}

fn get_json(url: &str) -> Result<Value> {
    let text = stdout_of(Command::new("curl").args(["-sS", "-H", "Accept: application/json", url]))?;
    serde_json::from_str(&text).with_context(|| text.clone())
}

/// A remote task, with the settings that the servers would give to its attempts.
struct Task {
    workspace: Workspace,
    remote: RefCell<Value>,
}

impl Task {
    fn new(key: &str, settings: &[(&str, &str)]) -> Result<Task> {
        let remote = json!({ "options": { "every": 100 }, "attempt": { "key": key } });
        let task = Task { workspace: Workspace::new()?, remote: RefCell::new(remote) };
        for (name, value) in settings {
            task.set(name, value)?;
        }
        Ok(task)
    }

    fn set(&self, name: &str, value: &str) -> Result<()> {
        let mut remote = self.remote.borrow_mut();
        match name {
            "submitted" | "inherited" | "cancelling" | "cancels" => {
                remote["attempt"][name] = Value::Bool(value.parse()?)
            }
            "headers" | "state" | "succeeded" | "failed" => remote["options"][name] = json!([value]),
            _ => remote["options"][name] = json!(value),
        }
        Ok(())
    }

    fn command(&self) -> Result<Command> {
        let remote = serde_json::from_value(self.remote.borrow().clone())?;
        self.workspace.command_for(&Document::Remote(remote))
    }

    /// Runs an attempt to its end.
    fn run(&self) -> Result<Run> {
        Run::of(&mut self.command()?)
    }

    /// Creates the progress socket, or replaces it.
    fn listen(&self) -> Result<UnixDatagram> {
        let address = self.workspace.path("progress");
        let _ = fs::remove_file(&address);
        let socket = UnixDatagram::bind(&address)?;
        socket.set_nonblocking(true)?;
        Ok(socket)
    }

    /// Starts an attempt, and waits until a progress update contains `text`.
    fn start(&self, text: &str) -> Result<Attempt> {
        let socket = self.listen()?;
        let mut command = self.command()?;
        command.env("BERTH_SOCK", self.workspace.path("progress"));
        let mut attempt = Attempt(command.stderr(Stdio::piped()).spawn()?);
        let is_running = wait_for(text, || {
            if has_received(&socket, text) {
                return Some(true);
            }
            attempt.0.try_wait().ok().flatten().map(|_| false)
        })?;
        ensure!(is_running, "the attempt ended before `{text}`: {:?}", attempt.result()?);
        Ok(attempt)
    }
}

/// Reads the pending progress updates until one contains `text`.
fn has_received(socket: &UnixDatagram, text: &str) -> bool {
    let mut buffer = [0; 8192];
    while let Ok(length) = socket.recv(&mut buffer) {
        if String::from_utf8_lossy(&buffer[..length]).contains(text) {
            return true;
        }
    }
    false
}

/// A running attempt, which is killed on drop.
struct Attempt(Child);

impl Attempt {
    fn signal(&self, signal: Signal) -> Result<()> {
        Ok(kill(Pid::from_raw(self.0.id().try_into()?), signal)?)
    }

    /// Waits for the end, and returns the exit code and stderr.
    fn result(&mut self) -> Result<(Option<i32>, String)> {
        let status = wait_for("the attempt to end", || self.0.try_wait().ok().flatten())?;
        Ok((status.code(), std::io::read_to_string(self.0.stderr.take().context("no stderr")?)?))
    }

    fn expect(mut self, code: i32, text: &str) -> Result<()> {
        let (actual, log) = self.result()?;
        ensure!(
            actual == Some(code) && log.contains(text),
            "expected {code} and `{text}`: {actual:?}, {log}"
        );
        Ok(())
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
