//! A Python interpreter that serves all cells, because importing pymongo and pyarrow takes longer than a transfer.

use std::cell::RefCell;
use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, Result, anyhow};
use serde_json::Value;

use crate::connectors::Fixture;

pub(super) struct Python(RefCell<Child>);

impl Python {
    pub(super) fn start(fixture: &Fixture) -> Result<Python> {
        let mut command = Command::new(&fixture.python);
        command.args(["-c", include_str!("client.py")]).stdin(Stdio::piped()).stdout(Stdio::piped());
        Ok(Python(RefCell::new(command.spawn()?)))
    }

    /// Calls a method in `client.py`. The request is an array of its name and its arguments.
    pub(super) fn call(&self, request: &Value) -> Result<Value> {
        let mut child = self.0.borrow_mut();
        child.stdin.as_mut().context("no stdin")?.write_all(format!("{request}\n").as_bytes())?;
        let mut reply = String::new();
        BufReader::new(child.stdout.as_mut().context("no stdout")?).read_line(&mut reply)?;
        serde_json::from_str::<Result<Value, String>>(&reply)?
            .map_err(|error| anyhow!("{}: {error}", request[0]))
    }
}

impl Drop for Python {
    fn drop(&mut self) {
        // Waiting closes its stdin, which ends it.
        let _ = self.0.get_mut().wait();
    }
}
