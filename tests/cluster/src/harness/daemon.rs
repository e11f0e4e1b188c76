//! A background process that never outlives its test.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use berth_shim::process::{Pidfd, Process};
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;

use crate::harness::waiting::until;

/// Number of log lines printed when a test fails.
const LINES_SHOWN: usize = 25;
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);

/// A child process that is killed on drop.
#[derive(Debug)]
pub(crate) struct Daemon {
    name: String,
    child: Child,
    log: PathBuf,
}

impl Daemon {
    /// Starts a process and appends its stderr to `log`. Stdout is left as configured on `command`.
    pub(crate) fn start(name: &str, command: &mut Command, log: &Path) -> Result<Daemon> {
        let stderr = File::options().create(true).append(true).open(log)?;
        let child = command.stdin(Stdio::null()).stderr(stderr).spawn();
        let child = child.with_context(|| format!("cannot start {name}"))?;
        Ok(Daemon { name: name.to_owned(), child, log: log.to_owned() })
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    pub(crate) fn child(&mut self) -> &mut Child {
        &mut self.child
    }

    /// Kills the process with SIGKILL and waits for it to exit.
    pub(crate) fn kill(&mut self) -> Result<()> {
        self.child.kill()?;
        self.child.wait()?;
        Ok(())
    }

    /// Like [`Daemon::kill`], but also kills the child processes, as a service manager would.
    ///
    /// A server's indexer and backup transfer otherwise outlive it briefly, and still write to its data directory.
    pub(crate) fn kill_with_children(&mut self) -> Result<()> {
        if self.child.try_wait()?.is_some() {
            return Ok(());
        }

        // A stopped process starts no further children.
        signal(self.pid(), Signal::SIGSTOP)?;
        let children = self.children()?;
        self.kill()?;

        for child in children {
            // This fails if the child has exited by itself.
            let _ = child.signal(Signal::SIGKILL as i32);
            ensure!(child.exits_within(EXIT_TIMEOUT), "a child of {} has not exited", self.name);
        }
        Ok(())
    }

    fn children(&self) -> Result<Vec<Pidfd>> {
        let mut children = Vec::new();
        for thread in fs::read_dir(format!("/proc/{}/task", self.pid()))? {
            // Threads and children can exit at any time.
            let pids = fs::read_to_string(thread?.path().join("children")).unwrap_or_default();
            for pid in pids.split_whitespace() {
                children.extend(Process::from_pid(pid.parse()?).and_then(Process::open).ok());
            }
        }
        Ok(children)
    }

    /// Sends SIGSTOP and waits until all threads of the process have stopped.
    pub(crate) fn suspend(&self) -> Result<()> {
        signal(self.pid(), Signal::SIGSTOP)?;
        let status = waitpid(Pid::from_raw(i32::try_from(self.pid())?), Some(WaitPidFlag::WUNTRACED))?;
        ensure!(matches!(status, WaitStatus::Stopped(..)), "cannot suspend {}: {status:?}", self.name);
        Ok(())
    }

    /// Resumes a suspended process.
    pub(crate) fn resume(&self) -> Result<()> {
        signal(self.pid(), Signal::SIGCONT)
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub(crate) async fn stop(&mut self) -> Result<ExitStatus> {
        signal(self.pid(), Signal::SIGTERM)?;
        self.wait_for_exit(EXIT_TIMEOUT).await
    }

    /// Waits for the process to exit on its own.
    pub(crate) async fn wait_for_exit(&mut self, timeout: Duration) -> Result<ExitStatus> {
        let what = format!("{} to exit", self.name);
        until(&what, timeout, async || Ok(self.child.try_wait()?)).await
    }

    /// The log so far.
    pub(crate) fn log(&self) -> Result<String> {
        Ok(String::from_utf8_lossy(&fs::read(&self.log)?).into_owned())
    }

    /// Prints the tail of the log, to diagnose a failed test.
    pub(crate) fn print_log_tail(&self) {
        let log = self.log().unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        let last = &lines[lines.len().saturating_sub(LINES_SHOWN)..];
        println!("--- {} ({} lines)\n{}", self.name, lines.len(), last.join("\n"));
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        let _ = self.kill();
    }
}

/// Sends a signal to a process that the test started.
pub(crate) fn signal(pid: u32, signal: Signal) -> Result<()> {
    let pid = i32::try_from(pid).context("PID out of range")?;
    kill(Pid::from_raw(pid), signal).with_context(|| format!("cannot signal process {pid}"))
}
