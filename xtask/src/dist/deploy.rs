//! The `deploy` suite: builds the images from debug binaries, and runs the scripts in `tests/deploy` with them.

use std::path::{Path, PathBuf};
use std::{env, fs};

use anyhow::{Context as _, Result};

use super::archive::write;
use super::binaries::{self, MAIN};
use super::images::{self, DEBIAN_GLIBC_MINOR, NOTICES};
use super::tree::VERSION;
use crate::command::{cargo, command, run};
use crate::workspace;

/// The variable that names the directory with the programs of Kubernetes, Helm and Compose.
pub(crate) const TOOLS_VARIABLE: &str = "BERTH_TEST_KUBERNETES";

pub(crate) fn test() -> Result<()> {
    let images = build_images()?;
    let tools = env::var(TOOLS_VARIABLE).with_context(|| format!("{TOOLS_VARIABLE} is not set"))?;
    let search_path = format!("{tools}:{}:/usr/sbin:/sbin", env::var("PATH")?);

    // A failure on one platform must not hide the result of the other.
    let [compose, kubernetes] = ["compose", "kubernetes"].map(|name| test_on(name, &images, &search_path));
    compose.and(kubernetes)
}

/// Runs the script of a platform, whose daemons leave their logs in `target/deploy/PLATFORM/log`.
fn test_on(platform: &str, images: &Path, search_path: &str) -> Result<()> {
    let work = workspace::fresh_dir(&format!("deploy/{platform}"))?;
    let mut isolate = command("bash", &["tests/deploy/isolate"]);
    isolate.arg(work).arg(format!("tests/deploy/{platform}")).arg(VERSION).arg(images);
    run(isolate.env("PATH", search_path))
}

/// Builds the images without `berth-connect`, and returns their directory.
fn build_images() -> Result<PathBuf> {
    run(&mut cargo(&["build", "--quiet", "--workspace", "--bins"]))?;
    let mut built = workspace::target().join("debug");
    if binaries::glibc_minor_of(&built, &MAIN)? > DEBIAN_GLIBC_MINOR {
        built = binaries::build("dev", &MAIN)?;
    }

    let tree = workspace::fresh_dir("deploy/tree")?;
    let bin = tree.join("bin");
    fs::create_dir(&bin)?;
    for name in MAIN {
        binaries::split(name, &built, &bin, &tree)?;
    }
    for notice in NOTICES {
        write(&tree.join(notice), "This image is only for tests.\n")?;
    }

    let images = workspace::fresh_dir("deploy/images")?;
    images::build(&tree, &images)?;
    fs::remove_dir_all(tree)?;
    Ok(images)
}
