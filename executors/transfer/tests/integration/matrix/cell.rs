//! One transfer of the matrix: running it, killing it, and checking its destination.

use std::os::unix::net::UnixDatagram;
use std::process::Command;

use anyhow::{Result, ensure};
use serde_json::Value;

use super::Matrix;
use super::routes::{Kind, Route};
use super::rows::{self, Row};
use super::stores::Store;
use crate::connectors::kill_when;
use crate::support::{Run, Workspace};

/// More writes than a retry causes by cleaning up, such as Kafka's abort markers.
const MIN_WRITES: u64 = 10;

pub(super) struct Cell<'a> {
    pub(super) route: Route,
    pub(super) destination: &'a dyn Store,
    /// The name of the destination's table.
    pub(super) table: String,
    workspace: &'a Workspace,
    spec: String,
}

impl<'a> Cell<'a> {
    pub(super) fn new(matrix: &'a Matrix<'_>, route: Route, source_table: &str) -> Cell<'a> {
        let destination = &*matrix.stores[&route.to];
        let table = format!("{source_table}to{:?}", route.to).to_lowercase();
        let from = matrix.stores[&route.from].location(source_table);
        let spec = format!("from {from}\nto {}\n{}", destination.location(&table), route.options());
        Cell { route, destination, table, workspace: matrix.workspace, spec }
    }

    fn command(&self, run_id: u32, options: &str) -> Result<Command> {
        let mut command = self.workspace.command(&format!("{}{options}", self.spec))?;
        command.env("BERTH_RUN_ID", run_id.to_string());
        Ok(command)
    }

    /// Runs one attempt with further options, and checks its exit code.
    pub(super) fn attempt(&self, run_id: u32, options: &str, code: i32) -> Result<Run> {
        let run = Run::of(&mut self.command(run_id, options)?)?;
        ensure!(
            run.code == code,
            "run {run_id} exited with {} instead of {code}: {}\n  spec: {}",
            run.code,
            run.stderr.trim_end(),
            format!("{}{options}", self.spec).replace('\n', "; ")
        );
        Ok(run)
    }

    /// Kills a throttled attempt when it first reports progress.
    pub(super) fn kill_in_mid_load(&self, run_id: u32) -> Result<()> {
        let directory = tempfile::tempdir()?;
        let path = directory.path().join("progress");
        let socket = UnixDatagram::bind(&path)?;
        socket.set_nonblocking(true)?;

        let mut command = self.command(run_id, "max_rate 150000\nat_once 1\n")?;
        let mut has_progress = false;
        kill_when(command.env("BERTH_SOCK", &path), || {
            let mut datagram = [0; 4096];
            let length = socket.recv(&mut datagram).unwrap_or(0);
            let report: Value = serde_json::from_slice(&datagram[..length]).unwrap_or_default();
            has_progress = report["done"].as_u64().is_some_and(|done| done > 0);
            has_progress
        })?;

        ensure!(has_progress, "the throttled attempt reported no progress, so it was not killed in mid-load");
        Ok(())
    }

    /// Kills an attempt when the destination first shows its rows. An atomic load has committed by then, and may
    /// have ended.
    pub(super) fn kill_at_first_writes(&self, run_id: u32) -> Result<()> {
        let before = self.destination.count_written(&self.table)?;
        kill_when(&mut self.command(run_id, "at_once 1\n")?, || {
            self.destination.count_written(&self.table).is_ok_and(|count| count > before + MIN_WRITES)
        })
    }

    /// Checks that the destination has exactly these rows.
    pub(super) fn expect_rows(&self, mut expected: Vec<Row>) -> Result<()> {
        let route = self.route;
        if route.from == Kind::Solr || route.to == Kind::Solr {
            // Solr's default update chain removes empty strings.
            for row in &mut expected {
                row.note = row.note.take().filter(|note| !note.is_empty());
            }
        }
        let records = if route.only_adds() {
            self.destination.read(&self.table)?
        } else {
            self.destination.read_compacted(&self.table)?
        };
        let found =
            records.into_iter().map(|record| Row::parse(record, route.to.key(), route.has_untyped_numbers()));
        rows::ensure_same(found.collect::<Result<_>>()?, expected)
    }
}
