//! Detects the test host's capabilities and installs Debian packages on it.

use std::cell::Cell;
use std::io::{self, IsTerminal as _};
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};
use std::{fmt, fs, thread};

use anyhow::Result;

use crate::command::{command, find, program, quiet};
use crate::workspace;

/// How long to wait for another process, such as unattended-upgrades, to release the apt and dpkg locks.
const LOCK_TIMEOUT: Duration = Duration::from_secs(15 * 60);
const LOCK_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The default of `DPkg::Path` in apt.conf(5).
const DPKG_PATH: &str = "/usr/sbin:/usr/bin:/sbin:/bin";

/// A prerequisite that is missing and cannot be installed automatically. Steps that need it are skipped.
#[derive(Clone, Debug)]
pub(crate) struct Missing {
    pub(crate) what: String,
    /// A command or instruction that installs the missing prerequisite.
    pub(crate) remedy: String,
}

impl fmt::Display for Missing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "needs {}: {}", self.what, self.remedy)
    }
}

impl std::error::Error for Missing {}

#[derive(Debug)]
pub(crate) struct Host {
    pub(crate) is_root: bool,
    /// True if the user has asked for system packages to be installed.
    pub(crate) may_install: bool,
    has_package_lists: Cell<bool>,
}

impl Host {
    pub(crate) fn detect(may_install: bool) -> Self {
        let is_root = rustix::process::geteuid().is_root();
        Self { is_root, may_install, has_package_lists: Cell::new(false) }
    }

    /// Takes `(executable, Debian package)` pairs and installs the packages for any missing executables.
    ///
    /// # Errors
    /// Returns [`Missing`] if an executable is missing and installing is not allowed.
    pub(crate) fn require(&self, programs: &[(&str, &str)]) -> Result<()> {
        let absent = programs.iter().copied().filter(|(program, _)| find(program).is_none());
        let (programs, mut packages): (Vec<&str>, Vec<&str>) = absent.unzip();
        packages.dedup();
        if programs.is_empty() { Ok(()) } else { self.install(&programs.join(", "), &packages) }
    }

    /// Installs the packages that provide `what`.
    ///
    /// # Errors
    /// Returns [`Missing`] if installing is not allowed.
    pub(crate) fn install(&self, what: &str, packages: &[&str]) -> Result<()> {
        self.update_package_lists(what, packages)?;
        println!("installing {}", packages.join(" "));

        // A package's scripts enable and start its services through a few commands, which this directory replaces. Unlike
        // policy-rc.d(8), that also prevents enabling, and leaves nothing to undo if this process is killed.
        let replacements = workspace::root().join("xtask/src/host/no-services");
        quiet(&mut program(&replacements.join("invoke-rc.d")))?;
        let path = format!("DPkg::Path={}:{DPKG_PATH}", replacements.display());

        let install = ["install", "-y", "-qq", "--no-install-recommends", "-o", &path];
        self.apt_get(&[&install, packages].concat())
    }

    /// Runs `apt-get update` once, so that the packages that provide `what` can be installed or downloaded.
    ///
    /// # Errors
    /// Returns [`Missing`] if installing is not allowed.
    pub(crate) fn update_package_lists(&self, what: &str, packages: &[&str]) -> Result<()> {
        if !self.may_install || find("apt-get").is_none() {
            let packages = packages.join(" ");
            let remedy = match find("apt-get") {
                Some(_) => format!("pass --install, or install {packages}"),
                None => format!("install your distribution's equivalent of Debian's {packages}"),
            };
            return Err(Missing { what: what.to_owned(), remedy }.into());
        }

        if !self.has_package_lists.get() {
            self.apt_get(&["update", "-qq"])?;
            self.has_package_lists.set(true);
        }
        Ok(())
    }

    fn apt_get(&self, arguments: &[&str]) -> Result<()> {
        let sudo: &[&str] = if self.is_root {
            &[]
        } else if io::stdin().is_terminal() {
            &["sudo"]
        } else {
            &["sudo", "--non-interactive"]
        };

        let apt_get = ["env", "DEBIAN_FRONTEND=noninteractive", "LC_ALL=C", "apt-get"];
        let words = [sudo, &apt_get, arguments].concat();
        retry_while_locked(&mut command(words[0], &words[1..]), LOCK_TIMEOUT)
    }
}

/// Returns the mount points in this process's namespace, parents first.
pub(crate) fn mount_points() -> Vec<PathBuf> {
    let table = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    let points = table.lines().filter_map(|line| line.split(' ').nth(1));
    points.map(|point| point.replace("\\040", " ").into()).collect()
}

/// Runs `apt-get`, retrying while apt is locked. Apt's own `DPkg::Lock::Timeout` does not cover the locks on
/// the package lists and the download cache.
fn retry_while_locked(apt_get: &mut Command, timeout: Duration) -> Result<()> {
    let started = Instant::now();
    let mut is_waiting = false;
    loop {
        let Err(error) = quiet(apt_get) else { return Ok(()) };

        // apt-get exits with 100 for every error, so only its output reveals a held lock.
        let output = error.to_string();
        let Some(line) = output.lines().find(|line| line.contains("Could not get lock")) else {
            return Err(error);
        };
        if started.elapsed() >= timeout {
            return Err(error.context(format!("apt is still locked after {} s", timeout.as_secs())));
        }

        if !is_waiting {
            println!("waiting for another package manager to finish ({line})");
            is_waiting = true;
        }
        thread::sleep(LOCK_POLL_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use std::env;

    use super::*;

    const LOCKED: &str = "echo 'E: Could not get lock /var/lib/dpkg/lock-frontend.' >&2; exit 100";

    #[test]
    fn retries_apt_until_lock_is_released() {
        let marker = env::temp_dir().join(format!("xtask-lock-{}", std::process::id()));
        let script = format!("rmdir \"$0\" && exit; mkdir \"$0\"; {LOCKED}");
        retry_while_locked(command("sh", &["-c", &script]).arg(&marker), LOCK_TIMEOUT).unwrap();
        assert!(!marker.exists());
    }

    #[test]
    fn fails_on_other_errors_and_lock_timeout() {
        retry_while_locked(&mut command("false", &[]), LOCK_TIMEOUT).unwrap_err();
        let error = retry_while_locked(&mut command("sh", &["-c", LOCKED]), Duration::ZERO).unwrap_err();
        assert!(error.to_string().contains("still locked"), "{error}");
    }

    #[test]
    fn missing_error_names_the_package() {
        let host = Host::detect(false);
        let error = host.require(&[("sh", "dash"), ("no-such-program", "some-package")]).unwrap_err();
        let missing = error.downcast::<Missing>().unwrap();
        assert_eq!(missing.what, "no-such-program");
        assert!(missing.remedy.contains("some-package") && !missing.remedy.contains("dash"), "{missing}");
    }
}
