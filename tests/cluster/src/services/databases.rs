//! Runs the PostgreSQL and MariaDB examples as `docs/guides/databases.md` describes.

mod benchmark;
mod history;
mod mariadb;
mod patroni;
mod postgres;

use std::fs::{self, File};
use std::net::TcpStream;
use std::path::Path;

use anyhow::{Result, ensure};

use super::fixture::{Tenant, stdout_of};
use crate::harness::daemon::Daemon;
use crate::harness::network::address;
use crate::harness::waiting::eventually;
use crate::stores::transfers::{ACCOUNT, KEY};

/// It needs escaping in SQL, in shell scripts and in `.pgpass`.
const PASSWORD: &str = r"it's a \ $ecret:";
/// A host with neither a server nor an agent.
const SPARE_HOST: u32 = 4;

fn set_passwords(tenant: &Tenant, secrets: &[&str]) -> Result<()> {
    fs::write(tenant.dir.join("password"), PASSWORD)?;
    secrets.iter().try_for_each(|name| tenant.berth(&format!("secret set {name} --file password")).map(drop))
}

/// Replaces text in the tenant's copy of an example.
fn edit(tenant: &Tenant, file: &str, old: &str, new: &str) -> Result<()> {
    let text = fs::read_to_string(tenant.dir.join(file))?;
    ensure!(text.contains(old), "{file} does not contain `{old}`");
    Ok(fs::write(tenant.dir.join(file), text.replace(old, new))?)
}

/// Starts Azurite, and creates the connection `lake` to it.
async fn start_blob_store(tenant: &Tenant, azurite: &Path) -> Result<Daemon> {
    let mut command = tenant.site.hosts.network.command_on(SPARE_HOST, azurite);
    command.args(["--silent", "--skipApiVersionCheck", "--disableTelemetry", "--inMemoryPersistence"]);
    let store =
        Daemon::start("Azurite", command.args(["--blobHost", "0.0.0.0"]), &tenant.site.path("azurite.log"))?;
    let address = format!("{}:10000", address(SPARE_HOST));
    eventually("Azurite", || Ok(TcpStream::connect(&address).is_ok())).await?;
    fs::write(tenant.dir.join("key"), KEY)?;
    let set = format!("connection set lake --endpoint http://{address}/{ACCOUNT} --account {ACCOUNT}");
    stdout_of(tenant.command(&set).stdin(File::open(tenant.dir.join("key"))?))?;
    Ok(store)
}
