//! Runs the scripts in `tests/deploy`: the `deploy` suite with images of debug binaries, and the `rehearsal` suite with
//! the release packages.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use anyhow::{Context as _, Result};

use super::archive::write;
use super::binaries::{self, MAIN};
use super::images::{self, DEBIAN_GLIBC_MINOR, NOTICES};
use super::tree::VERSION;
use crate::command::{cargo, command, quiet, run};
use crate::setup::Venv;
use crate::workspace;

/// The variable that names the directory with the programs of Kubernetes, Helm and Compose.
pub(crate) const TOOLS_VARIABLE: &str = "BERTH_TEST_KUBERNETES";

/// What the rehearsal's jobs install: the dependencies of `examples/sales`, and the default release of DuckDB.
const PYTHON_PACKAGES: [&str; 3] = ["pandas", "pyarrow", "duckdb==2.0.1"];
/// The version of Python in the agent's image.
const AGENT_PYTHON: &str = "3.11";

pub(crate) fn test() -> Result<()> {
    let images = build_images()?;
    let test_on = |platform: &str| {
        run(isolate(platform)?.arg(format!("tests/deploy/{platform}")).arg(VERSION).arg(&images))
    };

    // A failure on one platform must not hide the result of the other.
    let [compose, kubernetes] = ["compose", "kubernetes"].map(test_on);
    compose.and(kubernetes)
}

/// Rehearses production for `BERTH_TEST_MINUTES`. Builds the packages, unless `BERTH_TEST_PACKAGES` names their directory.
pub(crate) fn rehearse() -> Result<()> {
    let minutes = env::var("BERTH_TEST_MINUTES").unwrap_or_else(|_| "60".to_owned());
    let packages = match env::var("BERTH_TEST_PACKAGES") {
        Ok(dir) => fs::canonicalize(&dir).with_context(|| format!("cannot find {dir}"))?,
        Err(_) => super::build_packages(&binaries::build_all("release")?)?,
    };
    let wheels = download_wheels(&packages)?;

    // The machine starts with an empty environment, and the script needs the paths of the stores.
    let variables = env::vars().filter(|(name, _)| name.starts_with("BERTH_TEST_"));
    let mut machine = isolate("rehearsal")?;
    machine.arg("env").args(variables.map(|(name, value)| format!("{name}={value}")));
    run(machine.args(["tests/deploy/rehearsal", VERSION]).args([packages, wheels]).arg(minutes))
}

/// Returns a command that runs its arguments in a machine, whose daemons leave their logs in `target/deploy/NAME/log`.
fn isolate(name: &str) -> Result<Command> {
    let tools = env::var(TOOLS_VARIABLE).with_context(|| format!("{TOOLS_VARIABLE} is not set"))?;
    let work = workspace::fresh_dir(&format!("deploy/{name}"))?;

    let mut isolate = command("bash", &["tests/deploy/isolate"]);
    isolate.arg(work).env("PATH", format!("{tools}:{}:/usr/sbin:/sbin", env::var("PATH")?));
    Ok(isolate)
}

/// Collects the packaged SDK and everything that the rehearsal installs, because its machine has no network.
fn download_wheels(packages: &Path) -> Result<PathBuf> {
    let wheels = workspace::fresh_dir("deploy/wheels")?;
    let sdk = packages.join(format!("berth_scheduler-{VERSION}-py3-none-any.whl"));

    let options = ["download", "--only-binary=:all:", "--python-version", AGENT_PYTHON, "--dest"];
    let mut download = Venv::named("dist")?.command("pip", &options);
    // Jobs are resolved for all platforms, and pandas needs `tzdata` on some.
    quiet(download.args([&wheels, &sdk]).args(PYTHON_PACKAGES).arg("tzdata"))?;
    Ok(wheels)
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
