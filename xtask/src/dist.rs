//! `cargo xtask dist`: makes all packages in `target/packages` (`docs/adr/0038`).
//!
//! ```text
//!   programs --> tree (bin, lib, share) --> tarball, deb, images --+--> CONTENTS, SHA256SUMS
//!                                                         wheel ---+
//! ```

mod archive;
mod programs;
mod tree;
mod deb;
mod images;
mod lists;

use std::env::consts::ARCH;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};

use self::tree::VERSION;
use crate::command::{command, run as run_command};
use crate::docker::Life;
use crate::machine::{Machine, Missing};
use crate::venv::Venv;
use crate::{python, setup, workspace};

const TOOLS: [(&str, &str); 3] = [("dpkg-deb", "dpkg"), ("apt-get", "apt"), ("objdump", "binutils")];
const TEST_TOOLS: [(&str, &str); 3] =
    [("mmdebstrap", "mmdebstrap"), ("mkfs.ext4", "e2fsprogs"), ("qemu-system-x86_64", "qemu-system-x86")];

pub(crate) fn run(arguments: &[String]) -> Result<()> {
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let (options, tests) =
        arguments.strip_suffix(&["--test"]).map_or((&arguments[..], false), |rest| (rest, true));
    let machine = Machine::here();
    ready(machine, tests)??;
    let programs = match options {
        [] => programs::build("release")?,
        ["--profile", profile] => programs::build(profile)?,
        ["--programs", folder] => fs::canonicalize(folder).with_context(|| format!("no folder {folder}"))?,
        _ => bail!("usage: cargo xtask dist [--profile NAME | --programs DIR] [--test]"),
    };
    let packages = pack(&programs)?;
    println!("the packages are in {}", packages.display());
    if tests { test(machine, &packages) } else { Ok(()) }
}

pub(crate) fn ready(machine: Machine, tests: bool) -> Result<Result<(), Missing>> {
    if tests && !(machine.root && ARCH == "x86_64") {
        let (what, install) = ("root on x86-64".to_owned(), "run it as root on such a machine".to_owned());
        return Ok(Err(Missing { what, install }));
    }
    let tools = [&TOOLS[..], if tests { &TEST_TOOLS } else { &[] }].concat();
    Ok(machine.provide(&tools)?.and(Venv::ready(machine)?))
}

fn pack(programs: &Path) -> Result<PathBuf> {
    let (packages, work) = (workspace::fresh("packages")?, workspace::fresh("packing")?);
    let name = format!("berth-{VERSION}-linux-{ARCH}");
    let tree = work.join(&name);
    tree::make(programs, &tree)?;
    archive::pack(&work, &[&name], &packages.join(format!("{name}.tar.gz")))?;
    deb::make(&tree, &packages)?;
    images::make(&tree, &packages)?;
    let wheel = python::wheel(&Venv::named("dist")?)?;
    fs::copy(&wheel, packages.join(wheel.file_name().context("the wheel has no name")?))?;
    lists::write(&packages)?;
    Ok(packages)
}

/// Uses the images in a Docker engine, and all other packages on a clean Debian in a virtual machine.
fn test(machine: Machine, packages: &Path) -> Result<()> {
    let engine = setup::docker(machine, Life::Bound)??;
    run_command(
        command("bash", &["tests/packages/images", VERSION]).arg(packages).env("DOCKER_HOST", engine.host()),
    )?;
    let (work, pip) = (workspace::fresh("packing")?, Venv::named("dist")?.programs().join("pip"));
    run_command(command("bash", &["tests/packages/machine"]).args([packages, &work, &pip]))?;
    Ok(fs::remove_dir_all(work)?)
}
