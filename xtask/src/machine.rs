//! What this machine is, and how to install packages on it.

use std::env;

use anyhow::Result;

use crate::command::{command, find, quiet};

/// Something that a step needs and the machine does not have.
#[derive(Clone, Debug)]
pub(crate) struct Missing {
    pub(crate) what: String,
    /// The command that installs it.
    pub(crate) install: String,
}

impl From<Missing> for anyhow::Error {
    fn from(Missing { what, install }: Missing) -> Self {
        anyhow::anyhow!("this machine lacks {what}; to have it: {install}")
    }
}

/// The machine, as far as it decides what can be installed and started.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Machine {
    /// `CI=true`: install what is missing, and count a skip as a failure.
    pub(crate) ci: bool,
    /// Whether this process is root.
    pub(crate) root: bool,
    /// Whether apt installs packages.
    apt: bool,
}

impl Machine {
    pub(crate) fn here() -> Self {
        let root = quiet(&mut command("id", &["-u"])).is_ok_and(|id| id.trim() == "0");
        let ci = env::var("CI").is_ok_and(|value| value == "true" || value == "1");
        Self { ci, root, apt: find("apt-get").is_some() }
    }

    /// The command with which a person installs packages.
    pub(crate) fn install_command(self, packages: &[&str]) -> String {
        let sudo = if self.root { "" } else { "sudo " };
        let packages = packages.join(" ");
        if self.apt {
            format!("{sudo}apt-get update && {sudo}apt-get install -y --no-install-recommends {packages}")
        } else {
            format!("install what Debian calls {packages}, with this system's own package manager")
        }
    }

    /// Looks for programs, each given with its Debian package. With `CI=true` it installs those that are not there.
    pub(crate) fn provide(self, programs: &[(&str, &str)]) -> Result<Result<(), Missing>> {
        let lacking = programs.iter().copied().filter(|(program, _)| find(program).is_none());
        let (programs, packages): (Vec<&str>, Vec<&str>) = lacking.unzip();
        if programs.is_empty() { Ok(Ok(())) } else { self.lacks(&programs.join(", "), &packages) }
    }

    /// Installs what is missing with `CI=true`. Otherwise says how a person does that.
    pub(crate) fn lacks(self, what: &str, packages: &[&str]) -> Result<Result<(), Missing>> {
        match self.ci {
            true => self.install(packages).map(Ok),
            false => Ok(Err(Missing { what: what.to_owned(), install: self.install_command(packages) })),
        }
    }

    /// Installs packages. Shows the output only when that fails.
    pub(crate) fn install(self, packages: &[&str]) -> Result<()> {
        anyhow::ensure!(self.apt, "this system has no apt-get: {}", self.install_command(packages));
        println!("installing {}", packages.join(" "));
        self.update()?;
        let install = ["install", "-y", "-qq", "--no-install-recommends"];
        quiet(&mut self.apt_get(&[&install, packages].concat()))?;
        Ok(())
    }

    /// Reads the lists of packages.
    pub(crate) fn update(self) -> Result<()> {
        quiet(&mut self.apt_get(&["update", "-qq"])).map(drop)
    }

    fn apt_get(self, arguments: &[&str]) -> std::process::Command {
        let environment = "DEBIAN_FRONTEND=noninteractive";
        if self.root {
            command("env", &[&[environment, "apt-get"], arguments].concat())
        } else {
            // -n: no person is there to type a password.
            command("sudo", &[&["-n", "env", environment, "apt-get"], arguments].concat())
        }
    }
}
