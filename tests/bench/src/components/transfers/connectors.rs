//! Benchmarks transfers through `berth-connect` against Python scripts on pymongo and pyarrow.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::Result;

use super::stores::{ROUNDS, Server, path_from_env};
use super::{median, peak_memory, timed, write_spec};
use crate::baseline::Baseline;
use crate::report::row::Row;
use crate::report::{Report, Size};

/// The target throughput, relative to the script's.
const SCRIPT_RATIO: f64 = 2.0;

/// The scripts. The arguments are the name of one, MongoDB's port and the number of documents.
const SCRIPTS: &str = include_str!("peers.py");

/// The name, script, source and destination of each case.
const CASES: [[&str; 4]; 3] = [
    ["MongoDB to NDJSON", "to_ndjson", "mongodb://docs/orders", "ours.ndjson"],
    ["MongoDB to Parquet", "to_parquet", "mongodb://docs/orders", "ours.parquet"],
    ["Parquet to MongoDB", "from_parquet", "ours.parquet", "mongodb://docs/ours"],
];

pub(super) fn run(report: &mut Report, home: &Path, size: Size) -> Result<()> {
    let documents: u32 = size.pick(1_000_000, 200_000);
    report.section(&format!("a collection with {documents} documents, median of {ROUNDS} runs"));
    let Some(mongod) = path_from_env("BERTH_TEST_MONGODB", report) else { return Ok(()) };
    let Some(python) = path_from_env("BERTH_TEST_CLIENTS", report) else { return Ok(()) };

    let dir = home.join("mongodb");
    fs::create_dir(&dir)?;
    let server = Server::start(|port| {
        let mut command = Command::new(mongod);
        command
            .args(["--bind_ip=127.0.0.1", "--nounixsocket", &format!("--port={port}"), "--dbpath"])
            .arg(&dir);
        command
    })?;

    let port = server.port.to_string();
    let script = |name: &str| {
        timed(
            Command::new(&python)
                .args(["-c", SCRIPTS, name, &port, &documents.to_string()])
                .current_dir(home),
        )
    };
    script("create")?;

    let spec_dir = home.join("order");
    fs::create_dir_all(&spec_dir)?;
    let connection = format!("kind=mongodb\nauth=anonymous\nendpoint=127.0.0.1:{port}/shop\n\n");
    fs::write(spec_dir.join("docs.connection"), connection)?;

    let transfer = std::env::current_exe()?.with_file_name("berth-transfer");
    for [name, script_name, from, to] in CASES {
        write_spec(&spec_dir, from, to)?;
        let mut ours = Vec::new();
        let mut theirs = Vec::new();
        for _ in 0..ROUNDS {
            ours.push(timed(Command::new(&transfer).arg(&spec_dir).current_dir(home))?);
            theirs.push(script(script_name)?);
        }

        let ours = median(ours);
        let theirs = median(theirs);
        let peer = Baseline::from_seconds("Python", theirs / f64::from(documents));
        report.target(Row::rate(name, f64::from(documents) / ours, &peer), SCRIPT_RATIO);

        let bytes = peak_memory(Command::new(&transfer).arg(&spec_dir).current_dir(home))?;
        report.row(Row::size(&format!("{name}, largest process"), bytes, &Baseline::MIB));
    }
    Ok(())
}
