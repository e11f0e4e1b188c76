//! `cargo xtask keep-release NAME`: keeps data directories that later releases must read.

use anyhow::{Result, bail};

use crate::command::{cargo, run};

pub(crate) fn keep(arguments: &[String]) -> Result<()> {
    let [name] = arguments else { bail!("give the name of the release, such as 0.2.0") };
    let test = ["test", "--workspace", "--test", "cluster", "--", "--ignored", "keep_this_release"];
    run(cargo(&test).env("BERTH_TEST_RELEASE", name))?;
    println!("commit tests/releases/{name}.tar.zst");
    Ok(())
}
