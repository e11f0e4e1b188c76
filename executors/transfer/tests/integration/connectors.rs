//! Connectors, with results checked by pymongo, pyarrow and PostgreSQL.
//!
//! These tests need `berth-connect` next to `berth-transfer`, and `BERTH_TEST_MONGODB`, `BERTH_TEST_POSTGRES` and
//! `BERTH_TEST_CLIENTS`, a Python interpreter with both libraries. `cargo xtask test mongodb connectors` provides them.
//!
//! A *connector* is a child process through which `berth-transfer` reads and writes the rows of a store. This
//! file has the fixture of the submodules. Its constructors return `None` if the test must be skipped.

mod absent_fields;
pub(crate) mod cassandra;
pub(crate) mod changes;
mod conformance;
mod extract;
pub(crate) mod kafka;
mod mongodb;
mod mssql;
mod oracle;
mod parquet;
mod preservation;
mod protocol;
mod splits;
mod sql;

use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use anyhow::{Context as _, Result, ensure};
use berth_test_support::{free_port, require_variable};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::databases::servers::start_postgres;
use crate::support::{Run, Server, Workspace, stdout_of, wait_for};

/// Kills a transfer and its connectors, as the loss of its node would.
fn kill_with_connectors(mut transfer: Child) -> Result<()> {
    let connectors = Command::new("pgrep").args(["-P", &transfer.id().to_string()]).output()?.stdout;
    transfer.kill()?;
    for pid in String::from_utf8(connectors)?.split_whitespace() {
        // It may have exited at the end of its input.
        let _ = kill(Pid::from_raw(pid.parse()?), Signal::SIGKILL);
    }
    Ok(transfer.wait().map(drop)?)
}

/// Starts a transfer, and kills it as soon as a condition holds. It may also succeed before that.
pub(crate) fn kill_when(command: &mut Command, mut condition: impl FnMut() -> bool) -> Result<()> {
    let mut child = command.stderr(Stdio::null()).spawn()?;
    let started = Instant::now();
    // The moments of interest are shorter than the interval of `wait_for`.
    while child.try_wait()?.is_none() && !condition() && started.elapsed() < Duration::from_secs(180) {
        thread::sleep(Duration::from_millis(10));
    }
    let Some(status) = child.try_wait()? else { return kill_with_connectors(child) };
    ensure!(status.success(), "{command:?} ended with {status}");
    Ok(())
}

/// A workspace with the connection `crm` to PostgreSQL, and optionally `docs` to MongoDB.
pub(crate) struct Fixture {
    postgres: Server,
    pub(crate) mongod: Option<Server>,
    pub(crate) python: PathBuf,
    /// Last, so that the servers stop before their files are deleted.
    pub(crate) workspace: Workspace,
}

impl Fixture {
    fn start() -> Result<Option<Fixture>> {
        let (Some(postgres), Some(python)) =
            (require_variable("BERTH_TEST_POSTGRES"), require_variable("BERTH_TEST_CLIENTS"))
        else {
            return Ok(None);
        };
        let workspace = Workspace::new()?;
        let postgres = start_postgres(&postgres, workspace.dir())?;
        let endpoint = format!("127.0.0.1:{}/postgres", postgres.port);
        workspace.connect("crm", &format!("kind=pg\nendpoint={endpoint}\naccount=postgres\n\n"))?;
        let fixture = Fixture { postgres, mongod: None, python, workspace };
        wait_for("PostgreSQL", || fixture.sql("SELECT 1").ok())?;
        Ok(Some(fixture))
    }

    fn with_mongodb() -> Result<Option<Fixture>> {
        Fixture::start()?.map_or(Ok(None), |fixture| fixture.start_mongodb(&[]))
    }

    fn start_mongodb(self, arguments: &[String]) -> Result<Option<Fixture>> {
        let Some(program) = require_variable("BERTH_TEST_MONGODB") else { return Ok(None) };
        let port = free_port();
        let data = self.workspace.path("mongodb");
        fs::create_dir(&data)?;
        let mut command = Command::new(program);
        command.args(["--bind_ip=127.0.0.1", "--nounixsocket", "--setParameter=enableTestCommands=1"]);
        command.arg(format!("--port={port}")).arg("--dbpath").arg(data).args(arguments);
        let mongod = Server::start(&mut command, port, &self.workspace.path("mongod.log"), Signal::SIGKILL)?;
        self.workspace
            .connect("docs", &format!("kind=mongodb\nauth=anonymous\nendpoint=127.0.0.1:{port}/shop\n\n"))?;
        Ok(Some(Fixture { mongod: Some(mongod), ..self }))
    }

    /// Runs a transfer to its end. `options` has one `name value` pair per line.
    fn copy(&self, from: &str, to: &str, options: &str) -> Result<Run> {
        Run::of(&mut self.command(from, to, options)?)
    }

    /// Prepares a transfer. Connectors in the workspace and the example are on its `PATH`.
    fn command(&self, from: &str, to: &str, options: &str) -> Result<Command> {
        self.with_connectors(self.workspace.command(&format!("from {from}\nto {to}\n{options}"))?)
    }

    /// Puts the custom connectors on a command's `PATH`.
    fn with_connectors(&self, mut command: Command) -> Result<Command> {
        let example = concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples/connector");
        let path = format!("{}:{example}:{}", self.workspace.dir().display(), env::var("PATH")?);
        command.env("PATH", path);
        Ok(command)
    }

    /// Runs SQL, and returns the first value of the first row.
    fn sql(&self, text: &str) -> Result<String> {
        let config = format!("host=127.0.0.1 port={} user=postgres", self.postgres.port);
        let messages = postgres::Client::connect(&config, postgres::NoTls)?.simple_query(text);
        let messages = messages.with_context(|| text.to_owned())?;
        let value = messages.iter().find_map(|message| match message {
            postgres::SimpleQueryMessage::Row(row) => row.get(0),
            _ => None,
        });
        Ok(value.unwrap_or_default().to_owned())
    }

    /// Checks that two PostgreSQL tables have the same rows.
    fn ensure_equal(&self, one: &str, other: &str) -> Result<()> {
        let difference = format!(
            "(TABLE {one} EXCEPT ALL TABLE {other}) UNION ALL (TABLE {other} EXCEPT ALL TABLE {one})"
        );
        let rows = self.sql(&format!("SELECT string_agg(d::text, ' ') FROM ({difference}) d"))?;
        ensure!(rows.is_empty(), "{one} and {other} differ: {rows}");
        Ok(())
    }

    /// Runs Python code, indented by eight spaces after its first line, in the workspace.
    /// `db` is the database of the connection `docs`.
    fn python(&self, code: &str) -> Result<String> {
        let client = self.mongod.as_ref().map_or_else(
            || "import pyarrow as pa, pyarrow.parquet as pq".to_owned(),
            |mongod| {
                format!(
                    "import pymongo; from bson import *; db = pymongo.MongoClient(port={}, directConnection=True).shop",
                    mongod.port
                )
            },
        );
        let imports =
            "from datetime import date, datetime, time, timezone; from decimal import Decimal; import uuid";

        // `if True:` opens a block, so that the code can keep the indentation that it has in the Rust source.
        let script = format!("{client}\n{imports}\nif True:\n        {code}");
        stdout_of(Command::new(&self.python).args(["-c", &script]).current_dir(self.workspace.dir()))
    }
}
