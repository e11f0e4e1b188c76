//! The cases that need no proxy, and so run in any account: in an emulator, or with `cargo xtask test-cloud` in a
//! real one. They are `PORTABLE` in each module.

use anyhow::{Result, bail, ensure};

use super::proxy::Proxy;
use super::{Case, Fixture, PORTABLE, azure, s3};
use crate::support::{Azurite, FakeGcs, ObjectStore, Scratch, SeaweedFs, Variables, Workspace};

#[test]
#[ignore = "needs a cloud account; run it with `cargo xtask test-cloud`"]
fn own_account() -> Result<()> {
    let variables = Variables(std::env::vars().collect());
    let scratch = Scratch::new(variables.require("BERTH_TEST_CLOUD")?, &variables)?;
    println!("testing in {}, which is deleted afterwards", scratch.root);
    check(&scratch)
}

fn check(scratch: &Scratch) -> Result<()> {
    let own: &[(&str, Case)] = match scratch.scheme {
        "az" => azure::PORTABLE,
        "s3" => s3::PORTABLE,
        _ => &[],
    };
    let workspace = Workspace::new()?;
    // The connection holds a real key, and the workspace is open to other users.
    workspace.sh("chmod 700 spec")?;
    workspace.connect("lake", &scratch.connection())?;

    // No connection leads to this proxy, because it cannot forward TLS.
    let proxy = Proxy::start(0)?;
    let fixture = Fixture { store: scratch, scheme: scratch.scheme, root: &scratch.root, workspace, proxy };
    scratch.run(|| fixture.check(&[PORTABLE, own].concat()))
}

fn variables(pairs: &[(&str, &str)]) -> Variables {
    Variables(pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect())
}

/// Runs the cases beside an object that they must leave alone.
fn check_emulator(store: &dyn ObjectStore, scratch: &Scratch) -> Result<()> {
    store.put("raw/other", &[], b"1")?;
    let list = || store.rclone(&["lsf", "--recursive", "--files-only", "--format=pst", "store:raw"]);
    let before = list()?;
    check(scratch)?;

    let after = list()?;
    ensure!(before.contains("other") && after == before, "{after}");
    Ok(())
}

#[test]
fn azurite() -> Result<()> {
    let Some(azurite) = Azurite::start()? else { return Ok(()) };
    let account = azurite.account();
    let key = account.key();
    let variables = variables(&[
        ("AZURE_STORAGE_ACCOUNT", account.name.as_str()),
        ("AZURE_STORAGE_KEY", key.as_str()),
        ("AZURE_STORAGE_SERVICE_ENDPOINT", account.endpoint.as_str()),
    ]);
    account.create("raw")?;
    check_emulator(account, &Scratch::new("az", &variables)?)?;

    // A failed test also deletes its container, and its output can be posted.
    let failed = Scratch::new("az", &variables)?.run(|| bail!("cannot use {key}"));
    ensure!(failed.is_err_and(|error| error.to_string() == "cannot use ***"));
    ensure!(account.rclone(&["lsf", "store:"])? == "raw/\n");
    Ok(())
}

#[test]
fn seaweedfs() -> Result<()> {
    let Some(store) = SeaweedFs::start()? else { return Ok(()) };
    let variables = variables(&[
        ("AWS_ACCESS_KEY_ID", SeaweedFs::ACCESS_KEY),
        ("AWS_SECRET_ACCESS_KEY", SeaweedFs::SECRET_KEY),
        ("AWS_ENDPOINT_URL", store.endpoint.as_str()),
    ]);
    check_emulator(&store, &Scratch::new("s3://raw", &variables)?)
}

#[test]
fn fake_gcs_server() -> Result<()> {
    let Some(store) = FakeGcs::start()? else { return Ok(()) };
    let variables = variables(&[("STORAGE_EMULATOR_HOST", store.endpoint.as_str())]);
    check_emulator(&store, &Scratch::new("gs://raw", &variables)?)
}
