//! Python virtual environments under the target directory.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, bail};

use super::packages;
use crate::command::{command, program, quiet};
use crate::host::{Host, Missing};
use crate::workspace;

/// The Python for the environments whose libraries have no build for 3.15 yet: Airflow, and Cassandra's driver.
const PREVIOUS_PYTHON: &str = include_str!("../../.python-version").trim_ascii();

#[derive(Debug)]
pub(crate) struct Venv(PathBuf);

impl Venv {
    pub(crate) fn require(host: &Host) -> Result<()> {
        let check = |code| quiet(&mut command("python3", &["-c", code]));
        if check("import sys; sys.exit(sys.version_info < (3, 15))").is_err() {
            bail!(Missing {
                what: "Python 3.15 or later".to_owned(),
                remedy: "install it as the first `python3` in PATH".to_owned()
            });
        }
        if check("import ensurepip").is_err() {
            host.install("Python's venv module", &["python3-venv"])?;
        }
        Ok(())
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
        Venv::with_python(name, Path::new("python3"))
    }

    /// Like [`Venv::named`], with [`PREVIOUS_PYTHON`].
    pub(crate) fn with_previous_python(name: &str) -> Result<Venv> {
        let prefix = packages::conda_named("previous-python", &[&format!("python={PREVIOUS_PYTHON}")])?;
        Venv::with_python(name, &prefix.join("bin/python"))
    }

    fn with_python(name: &str, python: &Path) -> Result<Venv> {
        let venv = Venv(workspace::target().join("python").join(name));

        // An environment from an earlier run may be incomplete, or belong to another interpreter.
        let wanted = quiet(program(python).arg("--version"))?;
        let found = quiet(&mut venv.command("python", &["--version"]));
        let has_pip = quiet(&mut venv.command("pip", &["--version"])).is_ok();
        if !has_pip || !found.is_ok_and(|found| found == wanted) {
            quiet(program(python).args(["-m", "venv", "--clear"]).arg(&venv.0))?;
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
