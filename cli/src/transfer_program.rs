//! Locates the `berth-transfer` binary, and passes this user's local connections to it.

use std::fs;
use std::path::{Path, PathBuf};

use berth_transfer_spec::Store;

use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::session::contexts;

/// The path of `berth-transfer`, if it is installed next to this binary.
pub(crate) fn locate() -> Option<PathBuf> {
    let path = std::env::current_exe().ok()?.with_file_name("berth-transfer");
    path.is_file().then_some(path)
}

pub(crate) fn require() -> Result<PathBuf, Failure> {
    locate().ok_or_else(|| {
        Failure::new(Exit::NotFound, None, "cannot find berth-transfer next to the berth binary")
            .help("run `cargo build --bin berth-transfer` with the same profile as berth")
    })
}

/// The directory of this user's local connections, one per file.
pub(crate) fn local_dir() -> Result<PathBuf, Failure> {
    let no_home = || Failure::other("cannot store connections without a home directory; set HOME");
    Ok(contexts::path().ok_or_else(no_home)?.with_file_name("connections"))
}

/// Symlinks the local connections that `locations` refer to into `dir`. They are linked instead of copied, so
/// that a killed transfer leaves no credentials behind.
pub(crate) fn link_connections(locations: &[&str], dir: &Path) -> Result<(), Failure> {
    let mut connections = locations.iter().copied().filter_map(connection_of);
    connections.try_for_each(|(scheme, name)| link_connection(name, Some(scheme), dir))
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
    if !link.exists() {
        std::os::unix::fs::symlink(target, link)?;
    }
    Ok(())
}
