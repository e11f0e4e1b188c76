//! `cargo xtask test-cloud`: runs the object store tests in the account that the environment describes.

use anyhow::{Result, bail};

use crate::command::{self, cargo};
use crate::host::Host;
use crate::setup::{Environment, Lifetime, Prerequisite};

pub(crate) fn run(arguments: &[&str], host: Host) -> Result<()> {
    let [target] = arguments else {
        bail!("`cargo xtask test-cloud` takes one of az, s3://BUCKET and gs://BUCKET");
    };

    let mut environment = Environment::new(host, Lifetime::Scoped);
    environment.host.require(&[("curl", "curl")])?;
    environment.provide(Prerequisite::Rclone)?;

    let mut test = cargo(&["test", "--workspace", "--test", "integration", "objects::cloud::own_account"]);
    test.args(["--", "--ignored", "--nocapture"]).env("BERTH_TEST_CLOUD", target);
    command::run(test.envs(environment.variables))
}
