//! Locates and runs the `berth-transfer` binary, and passes this user's local connections to it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};

use berth_durable::write_private_file;
use berth_transfer_spec::Store;
use berth_transfer_spec::azure::SasUrl;
use berth_transfer_spec::document::{Document, ENCRYPTION_KEY_FILE, Mode, Transfer, Value as OptionValue};
use berth_transfer_spec::{provenance, secrets};
use serde_json::Value;
use tempfile::TempDir;

use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::session::contexts;

/// The path of `berth-transfer`, if it is installed next to this binary.
pub(crate) fn locate() -> Option<PathBuf> {
    let program = std::env::current_exe().ok()?;
    // On macOS, the path may be a symlink. On Linux, it no longer exists after an upgrade has replaced the binary.
    let path = fs::canonicalize(&program).unwrap_or(program).with_file_name("berth-transfer");
    // If it is unknown whether the file exists, running it reports why.
    berth_durable::is_file(&path).unwrap_or(true).then_some(path)
}

/// Returns true if `berth-transfer` is installed without `berth-connect` next to it.
#[cfg(feature = "daemons")]
pub(crate) fn lacks_connectors() -> bool {
    let is_missing = |path: PathBuf| berth_durable::is_file(&path).is_ok_and(|exists| !exists);
    locate().is_some_and(|program| is_missing(program.with_file_name("berth-connect")))
}

pub(crate) fn require() -> Result<PathBuf, Failure> {
    let help = if cfg!(feature = "daemons") {
        "run `cargo build --bin berth-transfer` with the same profile as berth"
    } else {
        "the client does not include it; run this command on a Linux host with the full installation"
    };
    locate().ok_or_else(|| {
        Failure::new(Exit::NotFound, None, "cannot find berth-transfer next to the berth binary").help(help)
    })
}

/// Maps the exit status of `berth-transfer` to ours. It has already printed its own error message.
pub(crate) fn map_exit_status(status: ExitStatus) -> Result<Exit, Failure> {
    // The codes are those of sysexits.h.
    let exit = match status.code() {
        Some(0) => return Ok(Exit::Ok),
        Some(64) => Exit::Usage,
        Some(66) => Exit::NotFound,
        Some(69) => Exit::Unavailable,
        Some(73) => Exit::QuotaOrConflict,
        Some(75) => Exit::Interrupted,
        Some(77) => Exit::Auth,
        _ => Exit::Other,
    };
    Err(Failure::silent(exit))
}

/// Creates a private temporary directory with the transfer spec, the connections that `locations` refer to, and the
/// key of a backup.
pub(crate) fn create_spec_dir(
    mut transfer: Transfer,
    locations: &[&str],
    key_file: Option<&Path>,
) -> Result<TempDir, Failure> {
    let dir = tempfile::Builder::new().prefix("berth-cp-").tempdir()?;
    if let Some(path) = key_file {
        let name = OptionValue::Text(ENCRYPTION_KEY_FILE.to_owned());
        transfer.options.merge("backup", OptionValue::entry("encryption_key", name));

        // The message omits the argument, which may be the key itself by mistake.
        let unreadable =
            |error| Failure::usage(format!("cannot read the file that --key-file names: {error}"));
        let target = fs::canonicalize(path).map_err(unreadable)?;
        std::os::unix::fs::symlink(target, dir.path().join(ENCRYPTION_KEY_FILE))?;
    }

    write_private_file(&dir.path().join(Document::FILE), Document::Transfer(transfer).to_json().as_bytes())?;
    link_connections(locations, dir.path())?;
    Ok(dir)
}

/// Builds the `berth-transfer` command for an interactive transfer of the spec in `dir`.
pub(crate) fn transfer_command(dir: &TempDir) -> Result<Command, Failure> {
    let mut command = Command::new(require()?);
    command.arg(dir.path()).arg("--delete-spec").env_remove("BERTH_OUTPUT");
    // Remove the run ID and the logical date that `berth cp` inherits when it runs inside a task. They would
    // make separate transfers look like the same one.
    command.env_remove("BERTH_RUN_ID").env_remove("BERTH_LOGICAL_DATE");
    command.env_remove(provenance::DATA_DATE).env_remove(provenance::GENERATIONS);
    command.envs(std::env::var_os("BERTH_RUN_ID").map(|run| (provenance::CALLER_RUN, run)));
    Ok(command)
}

/// Lists a location, as one JSON object per item. `mode` selects files or backup generations, or checks a backup and
/// lists nothing. With `generation`, the files are those of that generation of a backup.
pub(crate) fn list(
    location: &str,
    mode: Mode,
    generation: Option<&str>,
    key_file: Option<&Path>,
) -> Result<Vec<Value>, Failure> {
    // A missing program is reported first, because creating a missing connection would not help.
    require()?;

    let mut transfer = Transfer::new(&resolve_location(location), "");
    transfer.attempt.mode = mode;
    if let Some(generation) = generation {
        transfer
            .options
            .merge("backup", OptionValue::entry("restore", OptionValue::Text(generation.to_owned())));
    }

    let dir = create_spec_dir(transfer, &[location], key_file)?;
    let output = transfer_command(&dir)?.env_remove("BERTH_SOCK").stderr(Stdio::inherit()).output()?;
    map_exit_status(output.status)?;

    let lines = serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Value>();
    lines
        .collect::<Result<_, _>>()
        .map_err(|error| Failure::other(format!("cannot parse the listing from berth-transfer: {error}")))
}

/// The directory of this user's local connections, one per file.
pub(crate) fn local_dir() -> Result<PathBuf, Failure> {
    let no_home = || Failure::other("cannot store connections without a home directory; set HOME");
    Ok(contexts::path().ok_or_else(no_home)?.with_file_name("connections"))
}

/// Returns a location as it appears in the transfer spec, where a SAS URL refers to a connection of its own.
pub(crate) fn resolve_location(location: &str) -> String {
    SasUrl::parse(location).map_or_else(|| location.to_owned(), |url| url.location())
}

/// Symlinks the local connections that `locations` refer to into `dir`. They are linked instead of copied, so
/// that a killed transfer leaves no stored credentials behind. The connection of a SAS URL exists only in `dir`.
fn link_connections(locations: &[&str], dir: &Path) -> Result<(), Failure> {
    for location in locations {
        if let Some(url) = SasUrl::parse(location) {
            let text = url.connection_text().map_err(|error| Failure::usage(error.message))?;
            write_private_file(&dir.join(format!("{}.connection", url.connection_name())), text.as_bytes())?;
        } else if let Some((scheme, name)) = connection_of(location) {
            secrets::check_connection_name(name).map_err(|error| Failure::usage(error.message))?;
            link_connection(name, Some(scheme), dir)?;
        }
    }
    Ok(())
}

/// Returns the scheme and the connection name of a location, if it has a connection.
pub(crate) fn connection_of(location: &str) -> Option<(&str, &str)> {
    let (scheme, rest) = location.split_once("://")?;
    let name = rest.split('/').next()?;
    (Store::from_scheme(scheme).is_some() && !name.is_empty()).then_some((scheme, name))
}

/// The flags of `berth connection set` that a connection for URLs with this scheme needs.
fn connection_flags(scheme: Option<&str>) -> String {
    let Some(scheme) = scheme else { return "--kind KIND --account ACCOUNT".to_owned() };
    let settings = match scheme {
        "s3" => "--account ACCESS_KEY_ID",
        "sftp" => "--endpoint HOST:PORT --account USER --host-key FINGERPRINT",
        "oracle" => "--endpoint HOST:PORT/SERVICE --account USER",
        "pg" | "mysql" | "mssql" | "mongodb" => "--endpoint HOST:PORT/DATABASE --account USER",
        "es" | "hdfs" | "solr" => "--endpoint URL --account USER",
        "cassandra" => "--endpoint HOST:PORT/KEYSPACE --account USER",
        "kafka" => "--endpoint HOST:PORT --account USER",
        "connector" => "--program NAME",
        "gs" => "< SERVICE_ACCOUNT.json",
        _ => "--account ACCOUNT",
    };
    format!("--kind {scheme} {settings}")
}

/// Symlinks one local connection into `dir`. `scheme` is that of the URL that refers to it, if any.
pub(crate) fn link_connection(name: &str, scheme: Option<&str>, dir: &Path) -> Result<(), Failure> {
    let missing = |_| {
        let message = format!("local connection `{name}` not found");
        let help =
            format!("create it with `berth connection set {name} --local {}`", connection_flags(scheme));
        Failure::new(Exit::NotFound, None, message).help(help)
    };
    let target = fs::canonicalize(local_dir()?.join(name)).map_err(missing)?;

    let link = dir.join(format!("{name}.connection"));
    if !berth_durable::exists(&link)? {
        std::os::unix::fs::symlink(target, link)?;
    }
    Ok(())
}
