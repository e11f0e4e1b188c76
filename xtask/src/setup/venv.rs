//! Python virtual environments under the target directory.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Result, bail};

use crate::command::{command, quiet};
use crate::host::{Host, Missing};
use crate::workspace;

#[derive(Debug)]
pub(crate) struct Venv(PathBuf);

impl Venv {
    pub(crate) fn require(host: &Host) -> Result<()> {
        match quiet(&mut command("python3", &["-c", "import ensurepip, tomllib"])) {
            Ok(_) => Ok(()),
            Err(_) => host.install("Python 3.11 or later with venv", &["python3", "python3-venv"]),
        }
    }

    /// Fails unless pip can reach its package index.
    pub(crate) fn require_index() -> Result<()> {
        let mut list = Venv::named("test")?.command("pip", &["index", "versions", "--retries=1", "pip"]);
        if quiet(&mut list).is_err() {
            bail!(Missing {
                what: "Python's package index".to_owned(),
                remedy: "check the network".to_owned()
            });
        }
        Ok(())
    }

    /// Returns the named environment, creating it if necessary.
    pub(crate) fn named(name: &str) -> Result<Venv> {
        let venv = Venv(workspace::target().join("python").join(name));
        if quiet(&mut venv.command("pip", &["--version"])).is_err() {
            quiet(command("python3", &["-m", "venv", "--clear"]).arg(&venv.0))?;
        }
        Ok(venv)
    }

    /// Returns the environment's `bin` directory.
    pub(crate) fn bin_dir(&self) -> PathBuf {
        self.0.join("bin")
    }

    pub(crate) fn command(&self, program: &str, arguments: &[&str]) -> Command {
        command(&self.bin_dir().join(program).to_string_lossy(), arguments)
    }

    pub(crate) fn install(&self, arguments: &[&str]) -> Result<()> {
        quiet(self.command("pip", &["install", "--no-compile"]).args(arguments)).map(drop)
    }
}
