//! Copies to a blob service, beside rclone, and from table to table, beside `pg_dump` and `psql`.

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

const ROUNDS: usize = 3;
/// The least parts of the speed of the others.
const OF_RCLONE_LARGE: f64 = 0.9;
const OF_RCLONE_SMALL: f64 = 1.5;
const OF_PSQL: f64 = 1.1;
const READY_WITHIN: Duration = Duration::from_secs(60);

const ACCOUNT: &str = "devstoreaccount1";
/// The key that all installations of the emulator have.
const KEY: &str = "Eby8vdM02xNOcqFlqUwJPLlmEtlCDXJ1OUzFT50uSRZ6IFsuFq2UVErCz4I6tq/K1SZFPTOtr/KBHBeksoGMGw==";

/// A server that ends with the measurement.
struct Server {
    child: Child,
    port: u16,
}

impl Drop for Server {
    fn drop(&mut self) {
        // PostgreSQL ends its other processes when it is asked, and not when it is killed.
        let _ = Command::new("kill").arg(self.child.id().to_string()).status();
        let _ = self.child.wait();
    }
}

impl Server {
    fn start(command: impl FnOnce(u16) -> Command) -> Result<Server> {
        let port = TcpListener::bind("127.0.0.1:0")?.local_addr()?.port();
        let child = command(port).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        let (server, began) = (Server { child, port }, Instant::now());
        while TcpStream::connect(("127.0.0.1", port)).is_err() {
            ensure!(began.elapsed() < READY_WITHIN, "a store does not start");
            std::thread::sleep(Duration::from_millis(50));
        }
        Ok(server)
    }
}

/// The program that a variable names, as `cargo xtask bench` sets it.
fn named(variable: &str, report: &mut Report) -> Option<PathBuf> {
    let found = std::env::var_os(variable).map(PathBuf::from);
    if found.is_none() {
        report.tell("left out", &format!("{variable} names nothing"));
    }
    found
}

/// Copies a folder to a blob service, and each time to a new place.
pub(super) fn blobs(
    report: &mut Report,
    home: &Path,
    source: &Path,
    name: &str,
    is_large: bool,
) -> Result<()> {
    report.section("the same to a blob service, beside rclone");
    let Some(program) = named("BERTH_TEST_AZURITE", report) else { return Ok(()) };
    if Command::new("rclone").arg("version").output().is_err() {
        report.tell("left out", "there is no rclone");
        return Ok(());
    }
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
    let (mut ours, mut theirs) = (Vec::new(), Vec::new());
    for round in 0..ROUNDS {
        ours.push(copy(home, &source.display().to_string(), &format!("az://lake/ours/{round}"))?);
        let mut rclone = Command::new("rclone");
        rclone.env("RCLONE_CONFIG_AZ_TYPE", "azureblob").env("RCLONE_CONFIG_AZ_USE_EMULATOR", "true");
        rclone.env("RCLONE_CONFIG_AZ_ENDPOINT", &endpoint).env("RCLONE_CONFIG", home.join("rclone.conf"));
        rclone.args(["copy", "--transfers", "16"]).arg(source).arg(format!("az:theirs/{round}"));
        theirs.push(timed(&mut rclone)?);
    }
    let (ours, theirs) = (median(ours), median(theirs));
    let part = if is_large { OF_RCLONE_LARGE } else { OF_RCLONE_SMALL };
    let row = Row::time(&format!("{name} to a blob service"), ours, &Baseline::took("rclone", theirs));
    report.limit(row, theirs / part);
    Ok(())
}

/// Copies a table from one database to another.
pub(super) fn tables(report: &mut Report, home: &Path, size: Size) -> Result<()> {
    let rows = size.pick(1_000_000, 200_000);
    report.section(&format!("a table with {rows} rows, the median of {ROUNDS}"));
    let Some(programs) = named("BERTH_TEST_POSTGRES", report) else { return Ok(()) };
    let data = home.join("database");
    fs::create_dir(&data)?;
    // The server refuses to be root.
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
    let server = Server::start(|port| {
        let mut command = program("postgres");
        command.args(["-c", "listen_addresses=127.0.0.1", "-c", "unix_socket_directories="]);
        command.args(["-p", &port.to_string(), "-D"]).arg(&data).current_dir(&data);
        command
    })?;
    let port = server.port;
    let url = |database: &str| format!("postgresql://postgres@127.0.0.1:{port}/{database}");
    let sql = |database: &str, text: &str| {
        timed(Command::new(programs.join("psql")).args(["-v", "ON_ERROR_STOP=1", "-c", text, &url(database)]))
    };
    let began = Instant::now();
    while sql("postgres", "SELECT 1").is_err() && began.elapsed() < READY_WITHIN {}
    for database in ["crm", "dwh"] {
        sql("postgres", &format!("CREATE DATABASE {database}"))?;
        sql(
            database,
            "CREATE TABLE orders (id bigint PRIMARY KEY, name text, price numeric(10,2), at timestamptz)",
        )?;
        let connection = format!("kind=pg\naccount=postgres\nendpoint=127.0.0.1:{port}/{database}\n\nx\n");
        fs::write(home.join(format!("order/{database}.connection")), connection)?;
    }
    let made =
        format!("SELECT n, 'customer ' || n, n * 1.5 % 100000, now() FROM generate_series(1, {rows}) n");
    sql("crm", &format!("INSERT INTO orders {made}"))?;
    let (mut ours, mut theirs) = (Vec::new(), Vec::new());
    for _ in 0..ROUNDS {
        sql("dwh", "TRUNCATE orders")?;
        ours.push(copy(home, "pg://crm/orders", "pg://dwh/orders")?);
        sql("dwh", "TRUNCATE orders")?;
        let script =
            "set -e; \"$1/pg_dump\" --data-only -t orders \"$2\" | \"$1/psql\" -q -v ON_ERROR_STOP=1 \"$3\"";
        let mut piped = Command::new("sh");
        theirs.push(timed(piped.args(["-c", script, "sh"]).arg(&programs).args([url("crm"), url("dwh")]))?);
    }
    let (ours, theirs) = (median(ours), median(theirs));
    let row = Row::time("a table, in one transaction", ours, &Baseline::took("pg_dump and psql", theirs));
    report.limit(row, theirs / OF_PSQL);
    Ok(())
}
