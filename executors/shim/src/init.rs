//! The init: PID 1 of a slot's PID namespace. It starts one task after another, forwards signals and reaps orphans.
//! When it exits, the kernel kills the rest of the namespace. See pid_namespaces(7).
//!
//! SIGTERM is the request to stop. The init sends the task's stop signal, and from then on exits only after the
//! last process has. If the task itself were PID 1, it would ignore every signal for which it has no handler.
//!
//! `channel` has the messages between the shim and the init. `preloader` forks Python tasks, and `leftovers` finds
//! what a task has left for its successor.
//!
//! A slot is a sandbox that the tasks of one run reuse, and the shim is its supervisor on the host. For each
//! task, the shim sends a `Request`, and the init reports `Started` and then `Exited`, or else `Failed`. It
//! accepts another request only after a clean exit, which has left nothing that the next task could notice.
//!
//! The preloader is a Python process that imports modules once, and then forks each task. Such a task is the
//! preloader's child, so its exit status arrives as a message instead of through wait(2).

use std::cell::Cell;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use nix::unistd::{Pid, dup2_stderr, dup2_stdin, dup2_stdout};

use crate::launch::{self, Command, EXIT_NOT_STARTED, ExecArgs};
use crate::sandbox::{self, SecurityContext, Step};
use crate::sys::{self, Exit, ExitStatus};
pub(crate) use channel::{Failure, Report, Request};
use leftovers::Leftovers;
pub use leftovers::has_carried_packets;
use preloader::{Message, Preloader};

mod channel;
mod leftovers;
mod preloader;

/// What an init knows about its sandbox.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Settings<'a> {
    pub(crate) security: Option<&'a SecurityContext>,
    pub(crate) has_own_network: bool,
}

/// Serves the requests on `channel` until it is closed, or a task leaves something behind. All signals must be blocked,
/// because the kernel would otherwise not deliver them to PID 1.
pub(crate) fn run(channel: BorrowedFd<'_>, settings: Settings<'_>) {
    // Only the shim may keep its lock and its sockets open, and no task may find a way to the host in `/proc/self/fd`.
    sys::close_others(3, Some(channel));
    let mut init = Init::new(settings);

    while let Some(received) = Request::receive(channel).transpose() {
        let served = match (&mut init, received) {
            (Ok(init), Ok((request, output))) => init.serve(&request, output, channel),
            (Ok(_), Err(error)) => Err((Step::Session, launch::errno(&error)).into()),
            (Err(failure), _) => Err(failure.clone()),
        };
        let report = served.unwrap_or_else(Report::Failed);
        report.send(channel);

        if !matches!(report, Report::Exited { is_clean: true, .. }) {
            return;
        }
    }
}

struct Init<'a> {
    security: Option<&'a SecurityContext>,
    signals: SignalFd,
    leftovers: Leftovers,
    preloader: Option<Preloader>,
    /// False once a preloader has declined, after which each task gets a new interpreter.
    may_preload: bool,
}

/// The task that the init currently runs.
struct Task<'a> {
    request: &'a Request,
    /// The main process, or the preloader during its imports.
    pid: Pid,
    /// The task's stdout and stderr, while the preloader imports its modules.
    pending_output: Option<[OwnedFd; 2]>,
    is_stopping: bool,
    exit: Option<Exit>,
}

impl<'a> Init<'a> {
    fn new(settings: Settings<'a>) -> Result<Init<'a>, Failure> {
        let signals = SignalFd::with_flags(&SigSet::all(), SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)
            .map_err(|errno| (Step::Session, errno))?;
        let message_queues = if settings.security.is_some() { sys::fsmount(c"mqueue").ok() } else { None };

        if let Some(security) = settings.security {
            security.confine_init()?;
        }

        let leftovers = Leftovers::new(message_queues, settings);
        Ok(Init { security: settings.security, signals, leftovers, preloader: None, may_preload: true })
    }

    /// Runs one task to its end.
    fn serve(
        &mut self,
        request: &Request,
        output: [OwnedFd; 2],
        channel: BorrowedFd<'_>,
    ) -> Result<Report, Failure> {
        // The previous task may have sent signals to PID 1.
        while let Ok(Some(_)) = self.signals.read_signal() {}

        // The shim blocks until it gets `Started`. An existing preloader runs the tenant's code and may never
        // answer, so in that case send the report before asking for the fork.
        let mut task = if self.preloader.is_some() {
            Report::Started.send(channel);
            self.start(request, output)?
        } else {
            let task = self.start(request, output)?;
            Report::Started.send(channel);
            task
        };
        let exit = self.wait(&mut task)?;

        let is_clean =
            request.may_continue && !task.is_stopping && self.leftovers.are_absent(self.preloader.as_ref());
        if !is_clean {
            self.leftovers.remove_message_queues();
        }
        Ok(Report::Exited { exit, is_clean, was_signaled: task.is_stopping })
    }

    /// Starts the task. If it needs a new preloader, starts only that, and the task follows once the imports are done.
    fn start<'r>(&mut self, request: &'r Request, output: [OwnedFd; 2]) -> Result<Task<'r>, Failure> {
        let task =
            |pid, pending_output| Task { request, pid, pending_output, is_stopping: false, exit: None };
        let command = match &request.preloader {
            Some(command) if self.may_preload && self.preloader.is_none() => command,
            Some(_) | None => return Ok(task(self.fork_or_spawn(request, &output)?, None)),
        };

        let (ours, theirs) = sys::message_sockets().map_err(|errno| (Step::Fork, errno))?;
        let pid = self.spawn(command, Some(theirs.as_fd()), &output)?;
        self.preloader = Some(Preloader::new(pid, ours));
        Ok(task(pid, Some(output)))
    }

    /// Asks the preloader to fork the task, and falls back to a new process.
    fn fork_or_spawn(&mut self, request: &Request, output: &[OwnedFd; 2]) -> Result<Pid, Failure> {
        if let Some(preloader) = &self.preloader
            && let Some(pid) = preloader.fork(&request.command, output)
        {
            return Ok(pid);
        }

        self.end_preloader();
        self.spawn(&request.command, None, output)
    }

    /// Starts a process as the task's user, and waits until it has called exec.
    fn spawn(
        &self,
        command: &Command,
        stdin: Option<BorrowedFd<'_>>,
        output: &[OwnedFd; 2],
    ) -> Result<Pid, Failure> {
        let args = ExecArgs::new(command).map_err(|_| (Step::Exec, Errno::EINVAL))?;
        let [stdout, stderr] = output;
        let prepare = || {
            let redirected =
                stdin.map_or(Ok(()), dup2_stdin).and(dup2_stdout(stdout)).and(dup2_stderr(stderr));
            redirected.map_err(|errno| (Step::Session, errno))?;
            sandbox::enter_as_user(&args.work_dir, self.security)
        };

        // Until it calls exec, the child shares this process's memory, so it can report a failure here (vfork(2)).
        let failure = Cell::new(None);
        let child = sys::vfork(&|| {
            let failed_step = match prepare() {
                // `exec` returns only if it fails.
                Ok(()) => (Step::Exec, args.exec()),
                Err(failed_step) => failed_step,
            };
            failure.set(Some(failed_step));
            EXIT_NOT_STARTED
        });
        let pid = child.map_err(|errno| (Step::Fork, errno))?;

        if let Some(failed_step) = failure.get() {
            return Err(failed_step.into());
        }
        Ok(Pid::from_raw(pid))
    }

    /// Waits until the main process has exited. If the task is being stopped, also waits for all others.
    fn wait(&mut self, task: &mut Task<'_>) -> Result<Exit, Failure> {
        loop {
            let sources = [self.signals.as_fd()].into_iter().chain(self.preloader.as_ref().map(AsFd::as_fd));
            let mut sources: Vec<PollFd<'_>> = sources.map(|fd| PollFd::new(fd, PollFlags::POLLIN)).collect();
            let _ = poll(&mut sources, PollTimeout::NONE);

            self.forward_signals(task);
            self.handle_preloader(task)?;
            self.reap(task);

            let Some(exit) = task.exit else { continue };
            if task.pending_output.is_some() {
                return exit_during_imports(exit, task.is_stopping);
            }
            if !task.is_stopping {
                return Ok(exit);
            }

            // The preloader is no part of the task, so it must not prolong the grace period.
            self.end_preloader();
            if !has_children() {
                return Ok(exit);
            }
        }
    }

    fn forward_signals(&self, task: &mut Task<'_>) {
        let stop = task.request.stop;
        while let Ok(Some(info)) = self.signals.read_signal() {
            match Signal::try_from(info.ssi_signo.cast_signed()) {
                Ok(Signal::SIGTERM) if task.is_stopping => {}
                Ok(Signal::SIGTERM) => {
                    task.is_stopping = true;
                    // PID -1 selects every other process in the namespace.
                    let target = if stop.main_only { task.pid } else { Pid::from_raw(-1) };
                    let _ = kill(target, stop.signal);
                }
                // SIGCHLD may mean that the preloader was stopped by a signal. Resume it, or it would never
                // report the task's exit.
                Ok(Signal::SIGCHLD) => {
                    if let Some(preloader) = &self.preloader {
                        let _ = kill(preloader.pid, Signal::SIGCONT);
                    }
                }
                Ok(signal) if task.exit.is_none() => _ = kill(task.pid, signal),
                // Real-time signals are not forwarded.
                Ok(_) | Err(_) => {}
            }
        }
    }

    fn handle_preloader(&mut self, task: &mut Task<'_>) -> Result<(), Failure> {
        let Some(message) = self.preloader.as_mut().and_then(Preloader::receive) else { return Ok(()) };
        match message {
            Message::Ready => {}
            Message::Declined => {
                self.may_preload = false;
                self.end_preloader();
            }
            Message::Failed(text) => return Err(Failure::Preload(text)),
            Message::Exited(exit) => {
                task.exit = Some(exit);
                return Ok(());
            }
            // The preloader has died or broken the protocol. If it is dead, the task has become a child of
            // the init, and `reap` sees its exit.
            Message::Forked(_) | Message::Closed => {
                self.preloader = None;
                return Ok(());
            }
        }

        // The imports have finished or were declined, so the task can start, unless it was stopped meanwhile.
        if task.is_stopping {
            task.exit = Some(Exit::signaled(task.request.stop.signal));
        } else if let Some(output) = task.pending_output.take() {
            task.pid = self.fork_or_spawn(task.request, &output)?;
        }
        Ok(())
    }

    fn reap(&self, task: &mut Task<'_>) {
        while let Some((pid, exit)) = sys::reap() {
            if pid == task.pid.as_raw() {
                task.exit.get_or_insert(exit);
            }
        }

        // A preloader that is killed just after it has reaped its fork takes the exit status with it.
        if task.exit.is_none() && self.preloader.is_none() && kill(task.pid, None) == Err(Errno::ESRCH) {
            task.exit = Some(Exit::signaled(Signal::SIGKILL));
        }
    }

    fn end_preloader(&mut self) {
        if let Some(preloader) = self.preloader.take() {
            preloader.kill();
        }
    }
}

/// Returns the result of a task whose preloader ended before the task could start.
///
/// The preloader's exit code is never passed on, because it could mark a task that never ran as succeeded or
/// skipped.
fn exit_during_imports(exit: Exit, is_stopping: bool) -> Result<Exit, Failure> {
    match exit.status {
        ExitStatus::Signaled(_) => Ok(exit),
        ExitStatus::Exited(_) if is_stopping => Ok(Exit::signaled(Signal::SIGKILL)),
        ExitStatus::Exited(code) => {
            Err(Failure::Preload(format!("the interpreter exited with code {code}; see the task's log")))
        }
    }
}

fn has_children() -> bool {
    let flags = WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT | WaitPidFlag::__WALL;
    waitid(Id::All, flags) != Err(Errno::ECHILD)
}
