//! `cargo xtask dist`: builds all packages in `target/packages` (`docs/design/building.md#packages`).
//!
//! ```text
//!   binaries --> tree (bin, lib, share) --> tarball, deb, images, wheels --+--> contents, bill of
//!       +-------------------------------------------------> line tables ---+    materials, checksums
//! ```

mod archive;
pub(crate) mod binaries;
mod tree;
mod deb;
pub(crate) mod deploy;
mod images;
mod manifests;

use std::env::consts::ARCH;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};

use self::tree::VERSION;
use crate::command::{command, quiet, run as run_command};
use crate::host::{Host, Missing};
use crate::setup::{Environment, Lifetime, Prerequisite, Venv};
use crate::workspace;

pub(crate) const PYTHON_SOURCE: &str = "./sdk/python";
const TOOLS: [(&str, &str); 4] =
    [("dpkg-deb", "dpkg"), ("apt-get", "apt"), ("objdump", "binutils"), ("mmdebstrap", "mmdebstrap")];
const TEST_TOOLS: [(&str, &str); 2] = [("mkfs.ext4", "e2fsprogs"), ("qemu-system-x86_64", "qemu-system-x86")];

pub(crate) fn run(arguments: &[&str], host: Host) -> Result<()> {
    let with_tests = arguments.ends_with(&["--test"]);
    let options = arguments.strip_suffix(&["--test"]).unwrap_or(arguments);

    let mut environment = Environment::new(host, Lifetime::Scoped);
    require(&environment.host, with_tests)?;

    let binaries = match options {
        [] => binaries::build_all("release")?,
        ["--profile", profile] => binaries::build_all(profile)?,
        ["--programs", dir] => fs::canonicalize(dir).with_context(|| format!("cannot find {dir}"))?,
        _ => bail!("usage: cargo xtask dist [--profile NAME | --programs DIR] [--test]"),
    };
    let packages = build_packages(&binaries)?;
    println!("packages written to {}", packages.display());

    if with_tests {
        environment.provide(Prerequisite::Docker)?;
        test(&packages, &environment.variables)?;
    }
    Ok(())
}

/// Builds and tests the release packages. `DOCKER_HOST` must point to a Docker engine.
pub(crate) fn build_and_test() -> Result<()> {
    let binaries = binaries::build_all("release")?;
    let packages = build_packages(&binaries)?;
    test(&packages, &[])
}

/// Installs the tools for building the packages and, if `with_tests` is set, for testing them.
pub(crate) fn require(host: &Host, with_tests: bool) -> Result<()> {
    if with_tests && !(host.is_root && ARCH == "x86_64") {
        bail!(Missing {
            what: "root on x86-64".to_owned(),
            remedy: "run as root on an x86-64 host".to_owned()
        });
    }

    let mut tools = TOOLS.to_vec();
    if with_tests {
        tools.extend(TEST_TOOLS);
    }
    host.require(&tools)?;
    Venv::require(host)
}

/// Builds the Python SDK's wheel, and returns its path.
pub(crate) fn build_wheel(venv: &Venv) -> Result<PathBuf> {
    let dir = workspace::fresh_dir("python/wheel")?;
    quiet(venv.command("pip", &["wheel", "--no-deps", PYTHON_SOURCE, "--wheel-dir"]).arg(&dir))?;

    let wheel = fs::read_dir(dir)?.next().context("pip did not produce a wheel")??;
    Ok(wheel.path())
}

fn build_packages(binaries: &Path) -> Result<PathBuf> {
    let packages = workspace::fresh_dir("packages")?;
    let work = workspace::fresh_dir("packing")?;

    let name = format!("berth-{VERSION}-linux-{ARCH}");
    let tree = work.join(&name);
    let debug = format!("berth-{VERSION}-debug-{ARCH}");
    tree::build(binaries, &tree, &work.join(&debug))?;

    archive::pack(&work, &[&debug], &packages.join(format!("{debug}.tar.gz")))?;
    archive::pack(&work, &[&name], &packages.join(format!("{name}.tar.gz")))?;
    deb::build(&tree, &packages)?;
    images::build(&tree, &packages)?;
    package_wheels(&tree, &packages)?;

    manifests::write(&packages)?;
    Ok(packages)
}

/// Writes the SDK's wheel, and a platform wheel that also contains the programs (`docs/design/building.md#the-wheel`).
fn package_wheels(tree: &Path, packages: &Path) -> Result<()> {
    let venv = Venv::named("dist")?;
    venv.install(&["wheel==0.48.0"])?;

    let sdk = build_wheel(&venv)?;
    fs::copy(&sdk, packages.join(sdk.file_name().context("the wheel's path has no file name")?))?;

    let platform = format!("manylinux_2_{}_{ARCH}", binaries::glibc_minor(&tree.join("bin"))?);
    let mut assemble = command("bash", &["packaging/wheel"]);
    quiet(assemble.arg(venv.bin_dir().join("python")).arg(sdk).arg(platform).args([tree, packages])).map(drop)
}

/// Tests the images in a Docker engine, and all other packages in a clean Debian VM.
fn test(packages: &Path, variables: &[(&str, OsString)]) -> Result<()> {
    run_command(
        command("bash", &["tests/packages/images", VERSION]).arg(packages).envs(variables.iter().cloned()),
    )?;

    let work = workspace::fresh_dir("packing")?;
    let pip = Venv::named("dist")?.bin_dir().join("pip");
    run_command(command("bash", &["tests/packages/machine"]).args([packages, &work, &pip]))?;
    Ok(fs::remove_dir_all(work)?)
}
