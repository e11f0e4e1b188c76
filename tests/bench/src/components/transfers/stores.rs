//! Benchmarks transfers to blob storage against rclone, and transfers between tables against `pg_dump` and
//! `psql`.

use std::fs;
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::{copy, median, timed};
use crate::baseline::Baseline;
use crate::report::row::Row;
use crate::report::{Report, Size};

pub(super) const ROUNDS: usize = 3;
/// Minimum throughput for files, relative to rclone's.
const RCLONE_RATIO_MIN: f64 = 1.0;
/// Minimum throughput for tables, relative to `pg_dump` and `psql`.
const PSQL_RATIO_MIN: f64 = 1.0;
const START_TIMEOUT: Duration = Duration::from_secs(60);

const ACCOUNT: &str = "devstoreaccount1";
/// Azurite's well-known account key.
const KEY: &str = "Eby8vdM02xNOcqFlqUwJPLlmEtlCDXJ1OUzFT50uSRZ6IFsuFq2UVErCz4I6tq/K1SZFPTOtr/KBHBeksoGMGw==";

/// A server process that is stopped on drop.
pub(super) struct Server {
    child: Child,
    pub(super) port: u16,
}

impl Drop for Server {
    fn drop(&mut self) {
        // Use SIGTERM, because PostgreSQL does not stop its child processes on SIGKILL.
        let _ = Command::new("kill").arg(self.child.id().to_string()).status();
        let _ = self.child.wait();
    }
}

impl Server {
    pub(super) fn start(command: impl FnOnce(u16) -> Command) -> Result<Server> {
        let port = TcpListener::bind("127.0.0.1:0")?.local_addr()?.port();
        let child = command(port).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        let server = Server { child, port };

        let started = Instant::now();
        while TcpStream::connect(("127.0.0.1", port)).is_err() {
            ensure!(started.elapsed() < START_TIMEOUT, "timed out waiting for the store to start");
            std::thread::sleep(Duration::from_millis(50));
        }
        Ok(server)
    }
}

/// Returns the path in an environment variable set by `cargo xtask bench`, or reports the benchmark as
/// skipped.
pub(super) fn path_from_env(variable: &str, report: &mut Report) -> Option<PathBuf> {
    let found = std::env::var_os(variable).map(PathBuf::from);
    if found.is_none() {
        report.note("skipped", &format!("{variable} is not set"));
    }
    found
}

/// Transfers a directory to blob storage, using a new destination for each run.
pub(super) fn blobs(report: &mut Report, home: &Path, source: &Path, name: &str) -> Result<()> {
    report.section("the same files to blob storage, compared with rclone");
    let Some(program) = path_from_env("BERTH_TEST_AZURITE", report) else { return Ok(()) };
    let Some(rclone) = path_from_env("BERTH_TEST_RCLONE", report) else { return Ok(()) };

    let data = home.join("blobs");
    let server = Server::start(|port| {
        let mut command = Command::new(program);
        command.args(["--silent", "--skipApiVersionCheck", "--disableTelemetry", "--blobHost", "127.0.0.1"]);
        command.args(["--blobPort", &port.to_string(), "--location"]).arg(&data);
        command
    })?;

    let endpoint = format!("http://127.0.0.1:{}/{ACCOUNT}", server.port);
    fs::write(
        home.join("order/lake.connection"),
        format!("kind=az\naccount={ACCOUNT}\nendpoint={endpoint}\n\n{KEY}\n"),
    )?;

    let mut ours = Vec::new();
    let mut theirs = Vec::new();
    for round in 0..ROUNDS {
        ours.push(copy(home, &source.display().to_string(), &format!("az://lake/ours/{round}"))?);

        let mut rclone = Command::new(&rclone);
        rclone.env("RCLONE_CONFIG_AZ_TYPE", "azureblob").env("RCLONE_CONFIG_AZ_USE_EMULATOR", "true");
        rclone.env("RCLONE_CONFIG_AZ_ENDPOINT", &endpoint).env("RCLONE_CONFIG", home.join("rclone.conf"));
        rclone.args(["copy", "--transfers", "16"]).arg(source).arg(format!("az:theirs/{round}"));
        theirs.push(timed(&mut rclone)?);
    }

    let ours = median(ours);
    let theirs = median(theirs);
    let row = Row::time(&format!("{name} to blob storage"), ours, &Baseline::from_seconds("rclone", theirs));
    report.limit(row, theirs / RCLONE_RATIO_MIN);
    Ok(())
}

/// Transfers a table between two databases.
pub(super) fn tables(report: &mut Report, home: &Path, size: Size) -> Result<()> {
    let rows = size.pick(1_000_000, 200_000);
    report.section(&format!("a table with {rows} rows, median of {ROUNDS} runs"));
    let Some(programs) = path_from_env("BERTH_TEST_POSTGRES", report) else { return Ok(()) };

    let server = start_postgres(&programs, home)?;
    let port = server.port;
    let url = |database: &str| format!("postgresql://postgres@127.0.0.1:{port}/{database}");
    let sql = |database: &str, text: &str| {
        timed(Command::new(programs.join("psql")).args(["-v", "ON_ERROR_STOP=1", "-c", text, &url(database)]))
    };

    // PostgreSQL opens its port before it accepts queries.
    let started = Instant::now();
    while sql("postgres", "SELECT 1").is_err() && started.elapsed() < START_TIMEOUT {}

    for database in ["crm", "dwh"] {
        sql("postgres", &format!("CREATE DATABASE {database}"))?;
        sql(
            database,
            "CREATE TABLE orders (id bigint PRIMARY KEY, name text, price numeric(10,2), at timestamptz)",
        )?;
        let connection = format!("kind=pg\naccount=postgres\nendpoint=127.0.0.1:{port}/{database}\n\nx\n");
        fs::write(home.join(format!("order/{database}.connection")), connection)?;
    }

    let select =
        format!("SELECT n, 'customer ' || n, n * 1.5 % 100000, now() FROM generate_series(1, {rows}) n");
    sql("crm", &format!("INSERT INTO orders {select}"))?;

    let mut ours = Vec::new();
    let mut theirs = Vec::new();
    for _ in 0..ROUNDS {
        sql("dwh", "TRUNCATE orders")?;
        ours.push(copy(home, "pg://crm/orders", "pg://dwh/orders")?);
        sql("dwh", "TRUNCATE orders")?;
        let script =
            "set -e; \"$1/pg_dump\" --data-only -t orders \"$2\" | \"$1/psql\" -q -v ON_ERROR_STOP=1 \"$3\"";
        let mut piped = Command::new("sh");
        theirs.push(timed(piped.args(["-c", script, "sh"]).arg(&programs).args([url("crm"), url("dwh")]))?);
    }

    let ours = median(ours);
    let theirs = median(theirs);
    let row =
        Row::time("table in one transaction", ours, &Baseline::from_seconds("pg_dump and psql", theirs));
    report.limit(row, theirs / PSQL_RATIO_MIN);
    Ok(())
}

/// Initializes a database cluster under `home`, and starts its server.
fn start_postgres(programs: &Path, home: &Path) -> Result<Server> {
    let data = home.join("database");
    fs::create_dir(&data)?;

    // PostgreSQL refuses to run as root.
    let is_root = fs::metadata("/proc/self").is_ok_and(|own| std::os::unix::fs::MetadataExt::uid(&own) == 0);
    let program = |name: &str| {
        let program = programs.join(name);
        if !is_root {
            return Command::new(program);
        }
        let mut command = Command::new("setpriv");
        command.args(["--reuid", "postgres", "--regid", "postgres", "--clear-groups"]).arg(program);
        command
    };
    if is_root {
        timed(Command::new("chmod").arg("755").arg(home))?;
        timed(Command::new("chown").arg("postgres").arg(&data))?;
    }

    timed(program("initdb").args(["-A", "trust", "-U", "postgres", "-D"]).arg(&data).current_dir(&data))?;
    Server::start(|port| {
        let mut command = program("postgres");
        command.args(["-c", "listen_addresses=127.0.0.1", "-c", "unix_socket_directories="]);
        command.args(["-p", &port.to_string(), "-D"]).arg(&data).current_dir(&data);
        command
    })
}
