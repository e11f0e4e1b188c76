//! Finds or installs the servers that the transfer tests run against. The tests start the servers themselves.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use anyhow::{Context as _, Result};

use super::{Venv, packages};
use crate::command::{cargo, command, find, quiet};
use crate::connect;
use crate::host::Host;

/// The Azure Storage emulator.
const AZURITE: &str = "azurite@3.38.0";
/// The Node.js that runs it. Debian's is too old.
const AZURITE_NODE: u32 = 26;
/// An S3-compatible object store.
const SEAWEEDFS: &str = "seaweedfs=4.18";
/// The Google Cloud Storage emulator, as a Go module.
const FAKE_GCS: &str = "github.com/fsouza/fake-gcs-server@v1.56.1";
/// The independent client with which tests inspect object stores.
const RCLONE: &str = "rclone=1.73.3";
/// The baseline of the benchmark of backups.
const RESTIC: &str = "restic=0.18.1";
const MONGODB: &str = "mongodb=8.0";
const MYSQL: [&str; 2] = ["mysql-server=8.4", "mysql-client=8.4"];
const KAFKA: &str = "org.apache.kafka:kafka_2.13:4.1.1";
const CASSANDRA: &str = "org.apache.cassandra:cassandra-all:5.0.5";
/// The independent clients with which tests inspect the stores of connectors, and a parser of SQL.
const CONNECTOR_CLIENTS: [&str; 4] = ["cqlsh~=6.2.2", "pymongo~=4.21", "pyarrow>=27", "sqlfluff~=4.6"];
/// The libraries with which a test restores backups without Berth.
const BACKUP_LIBRARIES: [&str; 2] = ["cryptography>=51", "zstandard>=0.26"];

pub(super) fn sshd(host: &Host) -> Result<PathBuf> {
    host.require(&[("sshd", "openssh-server")])?;
    find("sshd").context("cannot find sshd")
}

/// Returns the directory that contains `initdb` and `postgres`.
pub(super) fn postgres(host: &Host) -> Result<PathBuf> {
    if find_postgres().is_none() {
        host.install("PostgreSQL", &["postgresql"])?;
    }
    find_postgres().context("cannot find initdb")
}

/// Finds the directory with PostgreSQL's binaries. Debian has one per major version, and none of them is on
/// `PATH`.
fn find_postgres() -> Option<PathBuf> {
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let on_path = find("initdb").and_then(|program| Some(program.parent()?.to_owned()));
    versions.map(|version| version.path().join("bin")).chain(on_path).find(|dir| dir.join("initdb").exists())
}

/// Installs MariaDB if necessary and returns the path of `mariadbd`. Uses the `-core` packages, which do not
/// start a system-wide server.
pub(super) fn mariadb(host: &Host) -> Result<PathBuf> {
    host.require(&[
        ("mariadbd", "mariadb-server-core"),
        ("mariadb-install-db", "mariadb-server-core"),
        ("my_print_defaults", "mariadb-client-core"),
    ])?;
    find("mariadbd").context("cannot find mariadbd")
}

/// Returns the directory that contains `mysqld` and `mysql`.
pub(super) fn mysql(host: &Host) -> Result<PathBuf> {
    Ok(packages::conda(host, &MYSQL)?.join("bin"))
}

/// Builds the program that serves canned responses with Microsoft's mock of SQL Server.
pub(super) fn mock_mssql(host: &Host) -> Result<PathBuf> {
    connect::require(host)?;
    let dir = packages::cache().join("mock-mssql");
    let manifest = "--manifest-path=executors/connect/tests/mock-mssql/Cargo.toml";
    quiet(cargo(&["build", "--locked", manifest, "--target-dir"]).arg(&dir))?;
    Ok(dir.join("debug/mock-mssql"))
}

pub(super) fn mongodb(host: &Host) -> Result<PathBuf> {
    Ok(packages::conda(host, &[MONGODB])?.join("bin/mongod"))
}

/// Returns the directory with Cassandra's JAR files.
pub(super) fn cassandra(host: &Host) -> Result<PathBuf> {
    packages::maven(host, "cassandra", &[CASSANDRA])
}

/// Returns the directory with the JAR files of the broker and of its Java client.
pub(super) fn kafka(host: &Host) -> Result<PathBuf> {
    host.require(&[("javac", "default-jdk-headless")])?;
    packages::maven(host, "kafka", &[KAFKA])
}

/// Returns a Python interpreter that has the clients.
pub(super) fn connector_clients(host: &Host) -> Result<PathBuf> {
    host.require(&[("pgrep", "procps")])?;
    let venv = Venv::with_previous_python("connectors")?;
    venv.install(&CONNECTOR_CLIENTS)?;
    Ok(venv.bin_dir().join("python"))
}

/// Returns a Python interpreter that has the libraries for restoring a backup.
pub(super) fn backup_python(host: &Host) -> Result<PathBuf> {
    Venv::require(host)?;
    let venv = Venv::named("backups")?;
    venv.install(&BACKUP_LIBRARIES)?;
    Ok(venv.bin_dir().join("python"))
}

pub(super) fn seaweedfs(host: &Host) -> Result<PathBuf> {
    Ok(packages::conda(host, &[SEAWEEDFS])?.join("bin/weed"))
}

pub(super) fn fake_gcs(host: &Host) -> Result<PathBuf> {
    let dir = packages::cached("fake-gcs-server", FAKE_GCS, |dir| {
        host.require(&[("go", "golang-go")])?;
        // It has many dependencies, which compile faster without optimizations and debug information.
        let mut go =
            command("go", &["install", "-gcflags=all=-N -l -dwarf=false", "-ldflags=-s -w", FAKE_GCS]);
        quiet(go.env("GOBIN", dir).env("CGO_ENABLED", "0")).map(drop)
    })?;
    Ok(dir.join("fake-gcs-server"))
}

pub(super) fn rclone(host: &Host) -> Result<PathBuf> {
    Ok(packages::conda(host, &[RCLONE])?.join("bin/rclone"))
}

pub(super) fn restic(host: &Host) -> Result<PathBuf> {
    Ok(packages::conda(host, &[RESTIC])?.join("bin/restic"))
}

/// Installs Azurite, with a script for each service that starts it with a suitable Node.js.
pub(super) fn azurite(host: &Host) -> Result<PathBuf> {
    host.require(&[("npm", "npm")])?;
    let node = azurite_node(host)?;
    let dir = packages::cached("azurite", &format!("{AZURITE} for {}", node.display()), |dir| {
        fs::create_dir(dir)?;
        quiet(command("npm", &["install", "--no-audit", "--no-fund", AZURITE, "--prefix"]).arg(dir))?;

        for name in ["azurite-blob", "azurite-queue", "azurite-table"] {
            let main = dir.join("node_modules/.bin").join(name);
            let script = dir.join(name);
            fs::write(
                &script,
                format!("#!/bin/sh\nexec '{}' '{}' \"$@\"\n", node.display(), main.display()),
            )?;
            fs::set_permissions(&script, fs::Permissions::from_mode(0o755))?;
        }
        Ok(())
    })?;
    Ok(dir.join("azurite-blob"))
}

fn azurite_node(host: &Host) -> Result<PathBuf> {
    let major = quiet(&mut command("node", &["--print", "process.versions.node.split('.')[0]"]))?;
    if major.trim().parse::<u32>()? >= AZURITE_NODE {
        return find("node").context("cannot find node");
    }
    Ok(packages::conda(host, &[&format!("nodejs={AZURITE_NODE}")])?.join("bin/node"))
}
