//! The shim's handle to the init of its sandbox. See [`crate::init`].

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::signal::Signal;
use nix::unistd::Pid;

use super::start::{Task, output_pipe};
use crate::init::{Failure, Report, Request};
use crate::launch::{Command, Error, ExecArgs, ScriptFailure, View, resolve_program};
use crate::process::Pidfd;
use crate::project::ChangeTime;
use crate::record::LaunchSpec;
use crate::sys;

/// How long to wait for a killed init, so that a process that is stuck in the kernel cannot block the shim.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// A running init. Dropping this value kills it, along with its namespace.
#[derive(Debug)]
pub(crate) struct Init {
    pid: Pid,
    pub(crate) process: Pidfd,
    pub(crate) channel: OwnedFd,
    /// The host paths that its tasks can see; `None` without a sandbox.
    pub(crate) visible: Option<Vec<PathBuf>>,
    /// The time just before its current task started.
    pub(crate) task_start: ChangeTime,
}

impl Init {
    /// `pid` is a child that has not been reaped.
    pub(super) fn new(pid: Pid, channel: OwnedFd, visible: Option<Vec<PathBuf>>) -> io::Result<Init> {
        Ok(Init {
            pid,
            process: Pidfd::of_child(pid.as_raw())?,
            channel,
            visible,
            task_start: ChangeTime::now(),
        })
    }

    /// Starts the task of the attempt in `dir`, whose directories must be mounted, and waits until it has called exec.
    pub(crate) fn start(mut self, spec: &LaunchSpec, dir: &Path) -> Result<Task, Error> {
        let work_dir = spec.work_dir(dir);
        let view = self.visible.as_deref().map(|visible| View { visible, dir });
        let command = Command::new(spec, resolve_program(spec, &work_dir, view)?, work_dir);
        // The init could not name the string that contains a NUL character.
        ExecArgs::new(&command)?;

        let preloader = spec.preloader.clone().map(|arguments| Command {
            arguments,
            environment: spec.preloader_environment(),
            ..command.clone()
        });
        let request = Request { command, preloader, stop: spec.stop, may_continue: spec.may_reuse_slot };

        let (stdout, stdout_end) = output_pipe(spec)?;
        let (stderr, stderr_end) = output_pipe(spec)?;
        self.task_start = ChangeTime::now();
        match request.send(self.channel.as_fd(), &[stdout_end, stderr_end]) {
            // The init has been killed, for example by a tiny memory limit. The supervisor reports that.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {}
            sent => sent.map_err(Error::prepare("send the task to its sandbox"))?,
        }

        if let Some(Report::Failed(failure)) = Report::receive(self.channel.as_fd()) {
            return Err(Error::from_init(failure, spec));
        }
        Ok(Task { child: self.pid, stdout, stderr, init: Some(self), reservation: None, relay: None })
    }
}

impl Drop for Init {
    fn drop(&mut self) {
        // Signaling fails if the supervisor has already reaped the process.
        if self.process.signal(Signal::SIGKILL as i32).is_ok() && self.process.exits_within(EXIT_TIMEOUT) {
            sys::reap();
        }
    }
}

impl Error {
    pub(crate) fn from_init(failure: Failure, spec: &LaunchSpec) -> Error {
        match failure {
            Failure::Setup { step, errno } => Error::at_step(step, Errno::from_raw(errno), spec),
            Failure::Preload(text) => Error::Preload(ScriptFailure::parse(&text)),
        }
    }
}
