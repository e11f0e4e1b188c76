//! The backup location, as other clients than Berth see it, and the backups that are running against it.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::process::{Child, Command, ExitStatus};
use std::sync::mpsc::sync_channel;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use nix::unistd::Pid;
use tempfile::TempDir;

use super::source::list_files;
use crate::objects::proxy::Proxy;
use crate::support::{AzureAccount, ObjectStore as _, Workspace, exit};

/// The connections to the container: directly, through the proxy, and without the permission to delete.
pub(super) const DIRECT: &str = "lake";
pub(super) const PROXIED: &str = "proxied";
pub(super) const APPEND_ONLY: &str = "restricted";

const TIMEOUT: Duration = Duration::from_secs(180);

/// The phase in which a backup is interrupted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    Upload,
    /// It has stored objects that no manifest names yet.
    Publication,
    Expiry,
    Sweep,
}

/// A directory of the workspace, or a prefix in the container `raw`.
pub(super) struct Location<'a> {
    pub(super) workspace: &'a Workspace,
    pub(super) azure: Option<(&'a AzureAccount, &'a Proxy)>,
    pub(super) name: String,
    /// The day in January 2020 that the source of a backup stands for. Without one, they have the current time.
    pub(super) day: Option<usize>,
}

impl Location<'_> {
    pub(super) fn url(&self, connection: &str) -> String {
        match self.azure {
            Some(_) => format!("az://{connection}/raw/{}/", self.name),
            None => format!("$DIR/{}/", self.name),
        }
    }

    /// Returns the command that runs a backup.
    pub(super) fn command(&self, spec: &str) -> Result<Command> {
        let mut command = self.workspace.command(spec)?;
        command.envs(self.day.map(|day| ("BERTH_TASK_DATA_DATE", format!("2020-01-{day:02}T03:00:00Z"))));
        Ok(command)
    }

    /// Returns the paths within `objects`, `generations` or `leases`.
    pub(super) fn list(&self, directory: &str) -> Result<BTreeSet<String>> {
        let prefix = format!("{}/{directory}/", self.name);
        let Some((account, _)) = self.azure else { return list_files(self.workspace, &prefix) };

        let listing = account.get(&format!("raw?restype=container&comp=list&prefix={prefix}"))?.text();
        let start = format!("<Name>{prefix}");
        let names = listing.split(start.as_str()).skip(1).filter_map(|rest| rest.split('<').next());
        Ok(names.map(str::to_owned).collect())
    }

    /// Returns the path of a generation's manifest.
    pub(super) fn manifest(&self, generation: &str) -> Result<String> {
        let file = self.list("generations")?.into_iter().find(|file| file.starts_with(generation));
        Ok(format!("generations/{}", file.context("the generation has no manifest")?))
    }

    pub(super) fn read(&self, path: &str) -> Result<Vec<u8>> {
        let path = format!("{}/{path}", self.name);
        let Some((account, _)) = self.azure else { return self.workspace.read(path) };
        Ok(account.get(&format!("raw/{path}"))?.body)
    }

    pub(super) fn write(&self, path: &str, bytes: &[u8]) -> Result<()> {
        let path = format!("{}/{path}", self.name);
        let Some((account, _)) = self.azure else { return self.workspace.write(path, bytes).map(drop) };
        account.put(&format!("raw/{path}"), &[], bytes)
    }

    pub(super) fn remove(&self, path: &str) -> Result<()> {
        let path = format!("{}/{path}", self.name);
        let Some((account, _)) = self.azure else { return Ok(fs::remove_file(self.workspace.path(path))?) };
        account.request("DELETE", &format!("raw/{path}"), &[], &[])?.ensure_success().map(drop)
    }

    /// Returns `true` if a process has a lease for a `backup` or a `sweep`.
    pub(super) fn has_lease(&self, process: &Process, purpose: &str) -> Result<bool> {
        let holder = format!(".{}.", process.child.id());
        let is_match = |name: &str| name.starts_with(purpose) && name.contains(&holder);
        if self.azure.is_some() {
            return Ok(self.list("leases")?.iter().any(|name| is_match(name)));
        }

        // A lease can be too short-lived for `find`.
        let files = fs::read_dir(self.workspace.path(&self.name).join("leases"))?;
        Ok(files.flatten().any(|file| is_match(&file.file_name().to_string_lossy())))
    }

    /// Starts a backup through the proxy, and sends it SIGKILL or SIGSTOP in a phase. Also returns whether it has
    /// reached that phase.
    pub(super) fn interrupt(&self, spec: &str, phase: Phase, signal: Signal) -> Result<(Process, bool)> {
        let Some((_, proxy)) = self.azure else { return self.interrupt_on_disk(spec, phase, signal) };
        let (method, directory) = match phase {
            Phase::Upload => ("PUT", "/objects/"),
            Phase::Publication => ("PUT", "/generations/"),
            Phase::Expiry => ("DELETE", "/generations/"),
            Phase::Sweep => ("DELETE", "/objects/"),
        };

        // The proxy holds the first request of the phase back until the signal has arrived.
        let (announce, announced) = sync_channel::<()>(1);
        let (release, released) = sync_channel::<()>(0);
        let mut gate = Some((announce, released));
        proxy.intercept(move |head| {
            let line = head.lines().next()?;
            let (announce, released) =
                gate.take_if(|_| line.starts_with(method) && line.contains(directory))?;
            announce.send(()).ok()?;
            let _ = released.recv();

            // A paused backup must not publish either. It sends its manifest again when it continues.
            (signal == Signal::SIGKILL || phase == Phase::Publication).then(String::new)
        });

        let mut process = Process::start(self, spec)?;
        let is_reached = process.signal_when(signal, |_| Ok(announced.try_recv().is_ok()))?;
        drop(release);
        proxy.reset();
        Ok((process, is_reached))
    }

    /// Watches the directory for signs of a phase, which the backup may have left when the signal arrives.
    fn interrupt_on_disk(&self, spec: &str, phase: Phase, signal: Signal) -> Result<(Process, bool)> {
        let manifests = self.workspace.path(&self.name).join("generations");
        let modified = || fs::metadata(&manifests)?.modified();
        let before = modified()?;

        let mut process = Process::start(self, spec)?;
        let is_reached = process.signal_when(signal, |process| match phase {
            Phase::Upload => self.has_lease(process, "backup"),
            Phase::Publication | Phase::Expiry => Ok(modified()? != before),
            Phase::Sweep => self.has_lease(process, "sweep"),
        })?;
        Ok((process, is_reached))
    }
}

/// A backup in the background, which is killed on drop.
pub(super) struct Process {
    child: Child,
    /// Has the files `log` and `outputs`.
    home: TempDir,
}

impl Process {
    pub(super) fn start(location: &Location<'_>, spec: &str) -> Result<Process> {
        let home = tempfile::tempdir()?;
        let outputs = home.path().join("outputs");
        fs::write(&outputs, "")?;

        let log = File::create(home.path().join("log"))?;
        let child = location.command(spec)?.env("BERTH_OUTPUT", outputs).stderr(log).spawn()?;
        Ok(Process { child, home })
    }

    /// Polls a condition. Returns `false` if the process exits first.
    pub(super) fn wait_until(&mut self, mut condition: impl FnMut(&Process) -> Result<bool>) -> Result<bool> {
        let started = Instant::now();
        while self.child.try_wait()?.is_none() {
            if condition(self)? {
                return Ok(true);
            }
            ensure!(started.elapsed() < TIMEOUT, "the backup hangs: {}", self.log()?);
            thread::sleep(Duration::from_micros(200));
        }
        Ok(false)
    }

    /// Stops or kills the process once a condition holds. Returns `false` if it exits first.
    fn signal_when(
        &mut self,
        signal: Signal,
        condition: impl FnMut(&Process) -> Result<bool>,
    ) -> Result<bool> {
        if !self.wait_until(condition)? {
            return Ok(false);
        }

        kill(self.pid()?, signal)?;
        waitid(Id::Pid(self.pid()?), WaitPidFlag::WSTOPPED | WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT)?;
        Ok(true)
    }

    /// Lets the process continue if it is stopped, and waits for its end.
    pub(super) fn wait(&mut self) -> Result<ExitStatus> {
        if self.child.try_wait()?.is_none() {
            kill(self.pid()?, Signal::SIGCONT)?;
        }
        self.wait_until(|_| Ok(false))?;
        Ok(self.child.wait()?)
    }

    /// Requires the backup to succeed, and returns the name of its generation.
    pub(super) fn finish(&mut self) -> Result<String> {
        let status = self.wait()?;
        ensure!(status.code() == Some(exit::OK), "the backup ended with {status}: {}", self.log()?);

        let outputs = fs::read_to_string(self.home.path().join("outputs"))?;
        let name = outputs.lines().find_map(|line| line.strip_prefix("generation="));
        Ok(name.context("the backup has not named its generation")?.to_owned())
    }

    pub(super) fn log(&self) -> Result<String> {
        Ok(fs::read_to_string(self.home.path().join("log"))?)
    }

    fn pid(&self) -> Result<Pid> {
        Ok(Pid::from_raw(i32::try_from(self.child.id())?))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
