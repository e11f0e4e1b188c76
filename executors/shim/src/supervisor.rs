//! Supervises a task. This module is the event loop that copies its output, serves requests and detects its exit.
//!
//! [`fork_server`] starts shims. `lifecycle` takes a shim from its launch spec to its exit record. [`control`] is the socket for
//! the agent's requests, and `termination` stops the task.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::AsFd;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};

use crate::disconnect::DisconnectTimeout;
use crate::disconnect::watchdog::Watchdog;
use crate::launch::Task;
use crate::log::{Stream, Writer};
use crate::process::{Pidfd, Process};
use crate::progress::socket::ProgressSocket;
use crate::record::{LaunchSpec, LogEnds, Outcome};
use crate::sandbox::init;
use crate::sys::{self, Ended};
use control::Server;
use termination::Termination;

pub mod control;
pub mod fork_server;
pub(crate) mod lifecycle;
pub(crate) mod termination;

/// How long output is still read after the task's end, in case something holds the pipe open.
const DRAIN: Duration = Duration::from_secs(2);
/// How long killing may take before the end is recorded all the same. A process that is stuck in the kernel
/// must not prevent the record.
const KILL_PATIENCE: Duration = Duration::from_secs(10);
/// Grace of a task whose `end_with` process is gone.
const ORPHAN_GRACE: Duration = Duration::from_secs(2);
/// How often processes that cannot be killed are killed again.
const KILL_AGAIN_AFTER: Duration = Duration::from_millis(500);
/// How often the supervisor checks for kills at the limit of memory, and tries again to listen.
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// How long to sleep when the kernel cannot report events.
const WITHOUT_POLL: Duration = Duration::from_millis(50);
/// How many bytes are read from a pipe at a time, until a task writes as much at once.
const FIRST_PUMP_BYTES: usize = 4 << 10;
/// How many are read from then on; the size of a pipe.
const PUMP_BYTES: usize = 64 << 10;

/// What the supervisor saw of the task.
#[derive(Debug)]
pub(crate) struct Seen {
    pub(crate) outcome: Outcome,
    /// Bytes of output that the disk did not take.
    pub(crate) log_lost: u64,
    /// Something of the task may still be there.
    pub(crate) leftover: bool,
    /// It ended after it was told to stop.
    pub(crate) stopped: bool,
    pub(crate) log_ends: LogEnds,
}

/// Opens a descriptor that reports ended children. All signals must be blocked.
pub(crate) fn news_of_children() -> io::Result<SignalFd> {
    let mut signals = SigSet::empty();
    signals.add(Signal::SIGCHLD);
    Ok(SignalFd::with_flags(&signals, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?)
}

#[derive(Debug)]
pub(crate) struct Supervisor<'a> {
    order: &'a LaunchSpec,
    stopping: Termination,
    status: Option<File>,
    outputs: [Output; 2],
    control: Server,
    progress: ProgressSocket,
    signals: &'a SignalFd,
    end_with: Option<Pidfd>,
    leash: Option<DisconnectTimeout>,
    /// Ends a task on a leash if this process waits for a disk. It is there from the first output on, because its thread takes 120 KiB.
    guard: Option<Watchdog>,
    /// When to call [`Supervisor::look`]; `None` if there is no need.
    look_at: Option<Instant>,
    /// The task ended because its leash was over.
    disconnected: bool,
    /// How the shim's child ended.
    ended: Option<Ended>,
    buffer: Vec<u8>,
}

fn leash_of(order: &LaunchSpec) -> Option<DisconnectTimeout> {
    order.leash.clone().map(|leash| DisconnectTimeout::new(leash, order.boot_id.clone()))
}

/// One stream between its pipe and its log. The pipe is `None` once it is closed.
#[derive(Debug)]
struct Output {
    stream: Stream,
    pipe: Option<File>,
    log: Writer,
}

impl<'a> Supervisor<'a> {
    /// Takes over a task. If the task has ended already, `signals` reports it.
    pub(crate) fn new(
        order: &'a LaunchSpec,
        task: Task,
        (control, progress): (Server, ProgressSocket),
        signals: &'a SignalFd,
    ) -> Supervisor<'a> {
        let output = |pipe, stream| Output {
            stream,
            pipe: Some(pipe),
            log: Writer::new(Path::new("."), stream, order.log),
        };
        let mut supervisor = Supervisor {
            order,
            stopping: Termination::new(task.child),
            status: task.status,
            outputs: [output(task.stdout, Stream::Stdout), output(task.stderr, Stream::Stderr)],
            control,
            progress,
            signals,
            end_with: None,
            leash: None,
            guard: None,
            look_at: None,
            disconnected: false,
            ended: None,
            buffer: vec![0; FIRST_PUMP_BYTES],
        };
        match order.end_with.map(Process::open) {
            Some(Ok(process)) => supervisor.end_with = Some(process),
            Some(Err(_)) => supervisor.stopping.stop(ORPHAN_GRACE),
            None => {}
        }
        supervisor
    }

    /// Supervises the task for a moment, in which its leash is not looked at. True if it has ended, and this process has waited for it.
    pub(crate) fn ends_within(&mut self, span: Duration) -> bool {
        self.watch(Some(Instant::now() + span));
        self.ended.is_some()
    }

    /// Takes requests from now on. If it cannot listen, it tries again later.
    pub(crate) fn look(&mut self) -> io::Result<()> {
        // At the limit of memory, cgroup v2 kills the whole task. v1 kills one process, and the task would go on without it.
        let is_v1 = !self.order.groups.v1.is_empty();
        if is_v1 && self.order.groups.oom_kills() > 0 {
            self.kill_all();
        }
        let listens = self.control.listen();
        self.look_at = (is_v1 || listens.is_err()).then(|| Instant::now() + LOOK_EVERY);
        listens
    }

    fn watch(&mut self, until: Option<Instant>) {
        while self.ended.is_none() && until.is_none_or(|until| Instant::now() < until) {
            let next_check = self.leash.as_ref().map(DisconnectTimeout::next_check);
            let next_save = self.progress.due_in_ms().map(|ms| Instant::now() + Duration::from_millis(ms));
            let times = [self.stopping.kill_at(), next_check, next_save, self.look_at, until];
            let owner_gone = self.wait(times.into_iter().flatten().min());
            self.reap();
            self.pump();
            self.progress.listen();
            self.progress.save(false);
            if self.ended.is_some() {
                // The child is reaped, so its pid may belong to another process and must not be signalled any
                // more.
                break;
            }
            self.control.serve(|request| self.stopping.handle(request));
            if owner_gone {
                self.end_with = None;
                self.stopping.stop(ORPHAN_GRACE);
            }
            if let Some(leash) = self.leash.take_if(DisconnectTimeout::is_over) {
                self.guard.iter().for_each(Watchdog::supervisor_acts);
                self.disconnected = !self.stopping.is_stopping();
                self.stopping.stop(leash.grace());
            }
            if self.look_at.is_some_and(|at| Instant::now() >= at) {
                let _ = self.look();
            }
            if self.stopping.kill_is_due() {
                self.kill_all();
            }
        }
    }

    /// Runs until the task is over, nothing of it runs, and its output is in the log.
    pub(crate) fn run(&mut self) -> Seen {
        self.leash = self.ended.is_none().then(|| leash_of(self.order)).flatten();
        self.watch(None);
        // What the task left behind is killed before the rest of its output is read, so that no process can
        // keep the pipes open for long.
        let leftover = !self.kill_rest();
        let deadline = Instant::now() + DRAIN;
        while self.outputs.iter().any(|output| output.pipe.is_some()) && Instant::now() < deadline {
            self.wait(Some(deadline));
            self.pump();
        }
        self.reap();
        self.progress.listen();
        self.progress.save(true);
        let log_lost = self.outputs.iter().map(|output| output.log.lost()).sum();
        let [stdout, stderr] = self.outputs.each_ref().map(|output| Some(output.log.offset()));
        let stopped = self.stopping.is_stopping();
        Seen { outcome: self.outcome(), log_lost, leftover, stopped, log_ends: LogEnds { stdout, stderr } }
    }

    /// True if a visitor may still start a program in the namespaces of the task.
    pub(crate) fn was_visited(&self) -> bool {
        self.stopping.was_visited()
    }

    /// Stays until nothing of the task is left, where only this process can tell. Without control groups the
    /// kernel hands orphans to this process, and to an unrelated one once this process is gone.
    pub(crate) fn outlast(mut self) {
        while self.order.groups.is_empty() && !self.order.namespaces && self.stopping.kill_descendants() {
            self.reap();
            thread::sleep(KILL_AGAIN_AFTER);
        }
    }

    /// Sleeps until something happens or the deadline is reached. Returns true when the process is gone with
    /// which the task must end.
    fn wait(&self, deadline: Option<Instant>) -> bool {
        let timeout = match deadline {
            // One millisecond more than the rest, so that the loop does not wake too early and spin.
            Some(at) => {
                let rest = at.saturating_duration_since(Instant::now()) + Duration::from_millis(1);
                PollTimeout::try_from(rest).unwrap_or(PollTimeout::MAX)
            }
            None => PollTimeout::NONE,
        };
        let mut fds: Vec<PollFd<'_>> = Vec::with_capacity(16);
        fds.extend(self.end_with.iter().map(|owner| PollFd::new(owner.as_fd(), PollFlags::POLLIN)));
        fds.push(PollFd::new(self.signals.as_fd(), PollFlags::POLLIN));
        fds.push(PollFd::new(self.progress.descriptor(), PollFlags::POLLIN));
        fds.extend(self.control.descriptors().map(|fd| PollFd::new(fd, PollFlags::POLLIN)));
        let pipes = self.outputs.iter().filter_map(|output| output.pipe.as_ref());
        fds.extend(pipes.map(|pipe| PollFd::new(pipe.as_fd(), PollFlags::POLLIN)));
        match poll(&mut fds, timeout) {
            Ok(_) => self.end_with.is_some() && fds[0].any().unwrap_or(false),
            Err(Errno::EINTR) => false,
            // A kernel that is short of memory is no reason to leave the task. The loop then checks
            // everything after a short sleep.
            Err(_) => {
                thread::sleep(WITHOUT_POLL);
                false
            }
        }
    }

    /// Reaps the child, and the orphans that this process has adopted.
    fn reap(&mut self) {
        while let Ok(Some(_)) = self.signals.read_signal() {}
        while let Some((pid, ended)) = sys::reap() {
            if pid == self.stopping.child() {
                self.ended = Some(ended);
            }
        }
    }

    /// Moves output from the pipes to the log, at most the content of one pipe for each stream.
    fn pump(&mut self) {
        for output in &mut self.outputs {
            let Some(pipe) = &mut output.pipe else { continue };
            match pipe.read(&mut self.buffer) {
                Ok(0) => output.pipe = None,
                Ok(count) => {
                    if self.guard.is_none() && self.ended.is_none() {
                        let (child, groups) = (self.stopping.child(), &self.order.groups);
                        self.guard =
                            leash_of(self.order).map(|leash| Watchdog::start(leash, child, groups.clone()));
                    }
                    output.log.write(&self.buffer[..count]);
                    if output.stream == Stream::Stdout {
                        self.progress.scan_output(&self.buffer[..count]);
                    }
                    if count == self.buffer.len() {
                        self.buffer.resize(PUMP_BYTES, 0);
                    }
                }
                Err(error)
                    if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {}
                Err(_) => output.pipe = None,
            }
        }
    }

    /// Kills the whole task.
    fn kill_all(&mut self) {
        self.stopping.kill_child();
        self.kill_rest();
    }

    /// Kills what is left of the task. Returns false when something may still be there. Without control groups,
    /// nothing is left in a pid namespace once its init is dead.
    fn kill_rest(&mut self) -> bool {
        if !self.order.groups.is_empty() {
            return self.order.groups.kill(KILL_PATIENCE).unwrap_or(false);
        }
        if !self.order.namespaces {
            let deadline = Instant::now() + KILL_PATIENCE;
            while self.stopping.kill_descendants() {
                if Instant::now() >= deadline {
                    return false;
                }
                self.reap();
                thread::sleep(Duration::from_millis(1));
            }
        }
        true
    }

    /// How the program ended, as the init reported it. If the init died without a report, how the init ended.
    fn outcome(&mut self) -> Outcome {
        if self.disconnected || self.guard.as_ref().is_some_and(Watchdog::has_acted) {
            return Outcome::Disconnected;
        }
        let mut told = [0; 5];
        let told = match &mut self.status {
            Some(status) => status.read_exact(&mut told).ok().and_then(|()| init::decode(told)),
            None => None,
        };
        match told.or(self.ended) {
            Some(Ended::Exited(code)) => Outcome::Exited(code),
            Some(Ended::Signalled(signal)) => Outcome::Signalled(signal),
            None => Outcome::Signalled(libc::SIGKILL),
        }
    }
}
