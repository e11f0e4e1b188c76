//! Supervises a task. This module is the event loop that copies its output, serves requests and detects its exit.
//!
//! [`fork_server`] starts shims. `lifecycle` takes a shim from its launch spec to its exit record.
//! `start` clones the process that builds a sandbox, and `slot` reuses one. `termination` stops the task, and
//! [`shutdown`] detects the host's shutdown.
//!
//! The loop runs in the shim, a process that outlives the agent, and ends in one of two ways:
//!
//! - The sandbox's init (PID 1) reports a clean exit: the task has left nothing behind. The init stays alive,
//!   so that the next task can reuse the sandbox and its cgroups, which together are called a slot.
//! - The shim's child exits, which is the init or, without namespaces, the task itself. All remaining
//!   processes are then killed.
//!
//! The loop also enforces the disconnect timeout, which freezes or stops a task whose node has been out of
//! contact with the servers for too long. If the task's Python environment has to be built first, the same
//! loop supervises that build, called the preparation, and then continues with the task.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use berth_mask::Matcher;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use crate::control::Server;
use crate::disconnect::DisconnectTimeout;
use crate::fault;
use crate::init::Report;
use crate::launch;
use crate::log::{Stream, Writer};
use crate::port_relay::RelayHandle;
use crate::process::Pidfd;
use crate::progress::socket::ProgressSocket;
use crate::project::{Project, SPARE_COPIES_DIR, SpareCopy};
use crate::record::{LaunchSpec, LogEnds, Outcome};
use crate::sandbox::container::Reservation;
use crate::sys::{self, Exit, ExitStatus};
use init_handle::Init;
use shutdown::Signals;
use start::Task;
use termination::{TaskProcesses, Termination};
use watchdog::Watchdog;

mod foreign_files;
pub mod fork_server;
mod init_handle;
pub(crate) mod lifecycle;
pub mod shutdown;
mod slot;
mod start;
mod termination;
mod watchdog;

/// How long to keep reading output after the task exits, in case another process holds the pipe open.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time to wait for killed processes to exit. After that, the result is recorded anyway, so that a
/// process stuck in the kernel cannot hold it up.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
/// Grace period for a task that is stopped because the process named by its `stop_with` setting has exited.
const ORPHAN_GRACE: Duration = Duration::from_secs(2);
/// Interval for re-sending SIGKILL to processes that survived it.
const KILL_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Interval for checking for OOM kills and for retrying to bind the control socket.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Interval for checking whether the processes that outlive the main process of a stopped task have exited.
const EXIT_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Delay after a poll(2) error.
const POLL_ERROR_DELAY: Duration = Duration::from_millis(50);
/// Initial size of the read buffer. It grows the first time that a read fills it.
const INITIAL_BUFFER_BYTES: usize = 4 << 10;
/// Full size of the read buffer: the default pipe capacity.
const BUFFER_BYTES: usize = 64 << 10;

/// How a task ended, as observed by the supervisor.
#[derive(Debug)]
pub(crate) struct TaskResult {
    pub(crate) outcome: Outcome,
    /// Bytes of output that could not be written to disk.
    pub(crate) log_lost: u64,
    /// Some of the task's processes may still exist.
    pub(crate) has_survivors: bool,
    /// The task exited after being asked to stop.
    pub(crate) stopped: bool,
    pub(crate) log_ends: LogEnds,
    /// The exit of the main process, if an init has reported it.
    pub(crate) exit: Option<Exit>,
}

#[derive(Debug)]
pub(crate) struct Supervisor<'a> {
    spec: &'a LaunchSpec,
    termination: Termination,
    _reservation: Option<Reservation>,
    relay: Option<RelayHandle>,
    init: Option<Init>,
    /// True until the init has reported the end of the task, or has exited.
    awaits_report: bool,
    report: Option<Report>,
    /// The unchanged files of the project, once the task has finished.
    spare: Option<SpareCopy>,
    outputs: [Output; 2],
    control: Server,
    progress: ProgressSocket,
    signals: &'a Signals,
    stop_with: Option<Pidfd>,
    timeout: Option<DisconnectTimeout>,
    /// Enforces the disconnect timeout even while this thread is blocked on disk I/O. It is not started until
    /// the task produces output, because its thread uses 120 KiB of memory.
    watchdog: Option<Watchdog>,
    /// True while the child prepares for the task. The shim will fork again, so it must start no thread.
    is_preparing: bool,
    /// When to call [`Supervisor::periodic_check`]; `None` if it is not needed.
    next_periodic_check: Option<Instant>,
    /// The run record, if it could not be written. Each periodic check tries again.
    pending_record: Option<lifecycle::PendingRecord>,
    /// The task was stopped because its disconnect timeout expired, or because the host is shutting down.
    disconnected: bool,
    /// When the task was frozen, if it has not been thawed since.
    frozen_since: Option<Instant>,
    /// The exit status of the shim's child.
    exit_status: Option<ExitStatus>,
    buffer: Vec<u8>,
}

fn disconnect_timeout_of(spec: &LaunchSpec) -> Option<DisconnectTimeout> {
    let timeout = spec.disconnect_timeout.clone()?;
    Some(DisconnectTimeout::new(timeout, spec.boot_id.clone(), spec.cgroups.clone()))
}

fn start_watchdog(spec: &LaunchSpec, termination: &Termination) -> Option<Watchdog> {
    Some(Watchdog::start(disconnect_timeout_of(spec)?, termination.processes().clone()))
}

fn processes_of(spec: &LaunchSpec, task: &Task) -> TaskProcesses {
    TaskProcesses {
        child: task.child,
        has_init: spec.namespaces,
        cgroups: spec.cgroups.clone(),
        stop: spec.stop,
    }
}

/// An output stream's pipe and log. The pipe is `None` once closed.
#[derive(Debug)]
struct Output {
    stream: Stream,
    pipe: Option<File>,
    log: Writer,
}

impl<'a> Supervisor<'a> {
    /// Starts supervising a task. If the task has already exited, the pending SIGCHLD in `signals` reports
    /// the exit.
    pub(crate) fn new(
        spec: &'a LaunchSpec,
        task: Task,
        control: Server,
        progress: ProgressSocket,
        matcher: &Arc<Matcher>,
        signals: &'a Signals,
    ) -> Supervisor<'a> {
        let output = |pipe, stream| {
            // A restarted service continues its log.
            let mut log = Writer::resume(Path::new("."), stream, spec.log)
                .unwrap_or_else(|_| Writer::resume_later(Path::new("."), stream, spec.log));
            log.mask(Arc::clone(matcher), spec.secrets.as_ref());
            Output { stream, pipe: Some(pipe), log }
        };
        let mut supervisor = Supervisor {
            spec,
            termination: Termination::new(processes_of(spec, &task)),
            _reservation: task.reservation,
            relay: task.relay,
            awaits_report: task.init.is_some(),
            init: task.init,
            report: None,
            spare: None,
            outputs: [output(task.stdout, Stream::Stdout), output(task.stderr, Stream::Stderr)],
            control,
            progress,
            signals,
            stop_with: None,
            timeout: None,
            watchdog: None,
            is_preparing: false,
            next_periodic_check: None,
            pending_record: None,
            disconnected: false,
            frozen_since: None,
            exit_status: None,
            buffer: vec![0; INITIAL_BUFFER_BYTES],
        };

        match spec.stop_with.map(|owner| fault::retry(|| owner.open())) {
            Some(Ok(process)) => supervisor.stop_with = Some(process),
            Some(Err(_)) => supervisor.termination.stop(ORPHAN_GRACE),
            None => {}
        }
        supervisor
    }

    /// Supervises the task for a short time without checking its disconnect timeout. Returns true if it
    /// exited and was reaped.
    pub(crate) fn exits_within(&mut self, duration: Duration) -> bool {
        self.event_loop(Some(Instant::now() + duration));
        self.has_finished()
    }

    /// Returns true if the init has reported a clean exit, or the shim's child has exited.
    ///
    /// In the second case, a task that is being stopped is unfinished while its other processes are using the
    /// grace period.
    fn has_finished(&self) -> bool {
        self.is_clean() || (self.exit_status.is_some() && !self.termination.awaits_other_processes())
    }

    fn is_clean(&self) -> bool {
        matches!(self.report, Some(Report::Exited { is_clean: true, .. }))
    }

    /// Returns true if the finished task lets another one follow in its slot.
    fn leaves_slot_usable(&self) -> bool {
        if !self.is_clean() || self.frozen_since.is_some() || self.termination.is_stopping() {
            return false;
        }

        // The helper of a `berth exec` session could still start a process in the namespaces.
        if self.termination.was_status_queried() {
            return false;
        }
        if self.watchdog.as_ref().is_some_and(Watchdog::has_fired) {
            return false;
        }

        // The kernel's counter cannot be reset, so the next task would be blamed for an OOM kill.
        matches!(self.spec.cgroups.oom_kills(), Ok(0))
    }

    /// Returns what the next task can use. Also joins the watchdog, because the shim must have one thread when it forks.
    pub(crate) fn finish(self) -> (Option<Init>, Option<SpareCopy>) {
        (self.init, self.spare)
    }

    /// Checks for OOM kills and binds the control socket if necessary. A failed bind is retried later.
    pub(crate) fn periodic_check(&mut self) -> io::Result<()> {
        // On OOM, cgroup v2 kills the whole task, but v1 kills only one process and would let the rest
        // continue. If the counter is unreadable, the next check reads it again.
        let is_v1 = !self.spec.cgroups.v1.is_empty();
        if is_v1 && matches!(self.spec.cgroups.oom_kills(), Ok(1..)) {
            self.kill_all();
        }

        let listening = self.control.listen();
        self.pending_record.take_if(|record| record.write().is_ok());

        let is_needed = is_v1 || listening.is_err() || self.pending_record.is_some();
        self.next_periodic_check = is_needed.then(|| Instant::now() + CHECK_INTERVAL);
        listening
    }

    /// Writes the run record now, or else at a periodic check.
    fn write_record(&mut self, record: lifecycle::PendingRecord) -> io::Result<()> {
        self.pending_record = None;
        record.write().inspect_err(|_| {
            self.pending_record = Some(record);
            self.next_periodic_check = Some(Instant::now() + CHECK_INTERVAL);
        })
    }

    fn event_loop(&mut self, until: Option<Instant>) {
        while !self.has_finished() && until.is_none_or(|until| Instant::now() < until) {
            let owner_gone = self.wait(self.next_wakeup(until));
            self.reap();
            self.read_report();
            self.copy_output();
            self.progress.receive();
            self.progress.save(false);
            if self.has_finished() {
                break;
            }

            self.control.serve(|request| self.termination.handle(request));
            if owner_gone {
                self.stop_with = None;
                self.termination.stop(ORPHAN_GRACE);
            }

            self.enforce_disconnect_timeout();
            if self.next_periodic_check.is_some_and(|at| Instant::now() >= at) {
                // After a failure, the check schedules its own retry.
                let _ = self.periodic_check();
            }
            if self.termination.kill_is_due() {
                // Report the task as killed even if its main process exited in time, as an init would.
                if let Some(status) = &mut self.exit_status {
                    *status = ExitStatus::Signaled(libc::SIGKILL);
                }
                self.kill_all();
            }
        }
    }

    /// Returns the time at which the event loop has work to do even without an event, but no later than `until`.
    fn next_wakeup(&self, until: Option<Instant>) -> Option<Instant> {
        let next_check = self.timeout.as_ref().map(DisconnectTimeout::next_check);
        let next_save = self.progress.due_in_ms().map(|ms| Instant::now() + Duration::from_millis(ms));
        let exit_check = self.exit_status.map(|_| Instant::now() + EXIT_CHECK_INTERVAL);

        let times =
            [self.termination.kill_at(), exit_check, next_check, next_save, self.next_periodic_check, until];
        times.into_iter().flatten().min()
    }

    fn enforce_disconnect_timeout(&mut self) {
        let Some(timeout) = &mut self.timeout else { return };
        // If a frozen task is being stopped for another reason, kill it now, because it cannot react to the
        // stop signal. `grace` is zero while it is frozen.
        let must_stop = timeout.enforce() || (timeout.is_frozen() && self.termination.is_stopping());
        let grace = timeout.grace();

        if timeout.is_frozen() {
            self.frozen_since.get_or_insert_with(Instant::now);
        } else if self.frozen_since.is_some() {
            // Logging the thaw may block on the disk, and the watchdog enforces the timeout in the meantime.
            if self.watchdog.is_none() && !self.is_preparing && self.exit_status.is_none() {
                self.watchdog = start_watchdog(self.spec, &self.termination);
            }
            self.record_thaw();
        }

        if must_stop {
            self.timeout = None;
            if let Some(watchdog) = &self.watchdog {
                watchdog.mark_stop_requested();
            }
            self.disconnected |= !self.termination.is_stopping();
            self.termination.stop(grace);
        }
    }

    fn record_thaw(&mut self) {
        let Some(since) = self.frozen_since.take() else { return };
        let seconds = since.elapsed().as_secs();
        self.log(&format!("the task was frozen for {seconds}s, while its node could not reach the servers"));
    }

    /// Runs until the task has exited, its processes are gone and its output is in the log.
    pub(crate) fn run(&mut self) -> TaskResult {
        self.timeout = if self.has_finished() { None } else { disconnect_timeout_of(self.spec) };
        self.event_loop(None);

        if self.frozen_since.is_some() && !self.termination.is_stopping() {
            if fault::retry(|| self.spec.cgroups.is_frozen()).unwrap_or(true) {
                // A frozen task cannot exit by itself, so it was killed from outside. Report the
                // disconnection instead of a failure of the task.
                self.disconnected = true;
            } else {
                // The watchdog has thawed the task, which has finished before this thread's next check.
                self.record_thaw();
            }
        }

        if let Some(relay) = self.relay.take() {
            relay.drain();
        }

        // Kill leftover processes before draining the output, so that they cannot hold the pipes open.
        if !self.leaves_slot_usable() {
            self.init = None;
        }
        let has_survivors = self.init.is_none() && !self.kill_remaining();
        self.drain_output();
        self.reap();
        self.progress.receive();
        self.progress.save(true);

        let outcome = self.outcome();
        if !has_survivors && !self.is_preparing {
            self.check_project(&outcome);
        }

        // Most tasks have a run directory, so it is searched only when that may explain a failure.
        if matches!(outcome, Outcome::Exited(1..))
            && let Some(warning) = foreign_files::check_run_dir(self.spec)
        {
            self.log(&warning);
        }

        for output in &mut self.outputs {
            output.log.flush();

            // Readers learn of output that was dropped at the end only from the length of the stream.
            if output.log.lost() > 0 {
                let _ = fault::retry(|| output.log.find_end());
            }
        }
        let log_lost = self.outputs.iter().map(|output| output.log.lost()).sum();
        let [stdout, stderr] = self.outputs.each_ref().map(|output| output.log.end());
        let stopped = self.termination.is_stopping();
        let exit = if let Some(Report::Exited { exit, .. }) = self.report { Some(exit) } else { None };
        TaskResult { outcome, exit, log_lost, has_survivors, stopped, log_ends: LogEnds { stdout, stderr } }
    }

    /// Copies the rest of the output, until both pipes are closed or [`DRAIN_TIMEOUT`] has passed.
    fn drain_output(&mut self) {
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        while self.outputs.iter().any(|output| output.pipe.is_some()) && Instant::now() < deadline {
            self.wait(Some(deadline));
            self.copy_output();
        }
    }

    /// Reports the files that a task has left in its copy of the project, and removes the rest of the copy.
    fn check_project(&mut self, outcome: &Outcome) {
        let here = Path::new(".");
        let Some(comparison) = self.spec.project_in(here).map(Project::compare) else { return };
        if let Some(warning) = comparison.warning() {
            self.log(&warning);
        }
        if *outcome == Outcome::Exited(0) {
            // If this fails, the log still has the warning.
            let _ = comparison.add_to_outputs(here);
        }

        if let Some((init, sandbox)) = self.init.as_ref().zip(self.spec.sandbox.as_ref()) {
            let copies = sandbox.root.with_file_name(SPARE_COPIES_DIR);
            self.spare = comparison.take_unchanged(&copies, &self.spec.slot, init.task_start);
        }
        comparison.remove_unchanged();
    }

    /// Returns true if the task ended after its init had received SIGTERM.
    fn was_init_signaled(&self) -> bool {
        matches!(self.report, Some(Report::Exited { was_signaled: true, .. }))
    }

    pub(crate) fn control(&mut self) -> &mut Server {
        &mut self.control
    }

    /// Adds a line of Berth's own to the task's stderr.
    fn log(&mut self, line: &str) {
        let [_, stderr] = &mut self.outputs;
        stderr.log.write(format!("berth: {line}\n").as_bytes());
    }

    /// Like [`Supervisor::run`], for the build that precedes the task.
    pub(crate) fn run_preparation(&mut self) -> TaskResult {
        self.is_preparing = true;
        self.run()
    }

    /// Goes on to supervise the task after its preparation, whose logs it continues.
    pub(crate) fn continue_with(&mut self, task: Task) {
        self.termination.restart(processes_of(self.spec, &task));
        self.awaits_report = task.init.is_some();
        self.init = task.init;
        self.report = None;
        self.exit_status = None;
        self.is_preparing = false;
        for (output, pipe) in self.outputs.iter_mut().zip([task.stdout, task.stderr]) {
            output.pipe = Some(pipe);
        }
    }

    /// Returns the channel on which the init has yet to report the end of the task.
    fn report_channel(&self) -> Option<BorrowedFd<'_>> {
        if !self.awaits_report {
            return None;
        }
        Some(self.init.as_ref()?.channel.as_fd())
    }

    /// Reads the init's report on the end of the task, if that has arrived.
    fn read_report(&mut self) {
        let Some(channel) = self.report_channel() else { return };
        if poll(&mut [PollFd::new(channel, PollFlags::POLLIN)], PollTimeout::ZERO) == Ok(1) {
            self.report = Report::receive(channel);
            self.awaits_report = false;
        }
    }

    /// Keeps killing the task's processes until none remain. Only needed if the task has neither a cgroup nor
    /// namespaces. In that case, its orphans can be found only as descendants of this process (a subreaper),
    /// so they must be killed before it exits.
    pub(crate) fn kill_survivors(&mut self) {
        while self.spec.cgroups.is_empty() && !self.spec.namespaces && self.termination.kill_descendants() {
            self.reap();
            thread::sleep(KILL_RETRY_INTERVAL);
        }
    }

    /// Waits for an event or the deadline. Returns true if the `stop_with` process has exited.
    fn wait(&self, deadline: Option<Instant>) -> bool {
        let timeout = match deadline {
            // Round up by a millisecond, so that the loop does not wake early and spin.
            Some(at) => {
                let remaining = at.saturating_duration_since(Instant::now()) + Duration::from_millis(1);
                PollTimeout::try_from(remaining).unwrap_or(PollTimeout::MAX)
            }
            None => PollTimeout::NONE,
        };

        // The `stop_with` process comes first, so that its result is at a known position.
        let mut fds: Vec<PollFd<'_>> = Vec::with_capacity(16);
        fds.extend(self.stop_with.iter().map(|owner| PollFd::new(owner.as_fd(), PollFlags::POLLIN)));
        fds.push(PollFd::new(self.signals.as_fd(), PollFlags::POLLIN));
        fds.push(PollFd::new(self.progress.descriptor(), PollFlags::POLLIN));
        fds.extend(self.control.descriptors().map(|fd| PollFd::new(fd, PollFlags::POLLIN)));
        let pipes = self.outputs.iter().filter_map(|output| output.pipe.as_ref());
        let report = self.report_channel();
        fds.extend(pipes.map(AsFd::as_fd).chain(report).map(|fd| PollFd::new(fd, PollFlags::POLLIN)));

        match poll(&mut fds, timeout) {
            Ok(_) => self.stop_with.is_some() && fds[0].any().unwrap_or(false),
            Err(Errno::EINTR) => false,
            // Keep supervising even if the kernel is out of memory: sleep briefly, then check everything.
            Err(_) => {
                thread::sleep(POLL_ERROR_DELAY);
                false
            }
        }
    }

    /// Reaps the child and any adopted orphans, and stops the task if the host is shutting down.
    fn reap(&mut self) {
        if self.signals.take_shutdown() {
            self.disconnected |= !self.termination.is_stopping();
            self.termination.stop(Duration::from_millis(self.spec.stop.grace_ms));
        }

        while let Some((pid, exit)) = sys::reap() {
            if self.termination.on_reaped(pid) {
                self.exit_status = Some(exit.status);
            }
        }
    }

    /// Copies output from the pipes to the log. Each call reads at most one full pipe buffer per stream.
    fn copy_output(&mut self) {
        let is_running = self.exit_status.is_none() && self.report.is_none();
        for output in &mut self.outputs {
            let Some(pipe) = &mut output.pipe else { continue };
            match pipe.read(&mut self.buffer) {
                Ok(0) => output.pipe = None,
                Ok(count) => {
                    if self.watchdog.is_none() && !self.is_preparing && is_running {
                        self.watchdog = start_watchdog(self.spec, &self.termination);
                    }
                    output.log.write(&self.buffer[..count]);
                    if output.stream == Stream::Stdout {
                        self.progress.scan_output(&self.buffer[..count]);
                    }
                    if count == self.buffer.len() {
                        self.buffer.resize(BUFFER_BYTES, 0);
                    }
                }
                Err(error)
                    if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {}
                // Closing the pipe would kill the task with SIGPIPE.
                Err(error) if fault::is_node_error(&error) => thread::sleep(POLL_ERROR_DELAY),
                Err(_) => output.pipe = None,
            }
        }
    }

    /// Kills all of the task's processes.
    fn kill_all(&mut self) {
        self.termination.kill_child();
        self.kill_remaining();
    }

    /// Kills the task's remaining processes. Returns false if some may have survived. A task that has a PID
    /// namespace but no cgroup needs no killing, because the namespace is empty once its init has died.
    fn kill_remaining(&mut self) -> bool {
        // The task will start in the same cgroup as its preparation. After a write to `cgroup.kill`, some
        // kernels also kill processes that are later cloned into the cgroup. So rely on the end of the PID
        // namespace to kill the preparation's processes.
        if self.is_preparing && self.spec.namespaces && self.frozen_since.is_none() {
            return true;
        }
        if !self.spec.cgroups.is_empty() {
            return fault::retry(|| self.spec.cgroups.kill(KILL_TIMEOUT)).unwrap_or(false);
        }

        if !self.spec.namespaces {
            let deadline = Instant::now() + KILL_TIMEOUT;
            while self.termination.kill_descendants() {
                if Instant::now() >= deadline {
                    return false;
                }
                self.reap();
                thread::sleep(Duration::from_millis(1));
            }
        }
        true
    }

    /// Returns the task's exit status as reported by the init, or else that of the shim's child.
    fn outcome(&self) -> Outcome {
        if self.disconnected || self.watchdog.as_ref().is_some_and(Watchdog::has_fired) {
            return Outcome::Disconnected;
        }

        let status = match &self.report {
            Some(Report::Exited { exit, .. }) => Some(exit.status),
            Some(Report::Failed(failure)) => {
                let error = launch::Error::from_init(failure.clone(), self.spec);
                return Outcome::NotStarted { cause: error.to_string(), source: error.failure_source() };
            }
            // The init has died, and the kernel has killed the task.
            _ if self.spec.namespaces && self.spec.container().is_none() => None,
            _ => self.exit_status,
        };

        match status {
            Some(ExitStatus::Exited(code)) if self.spec.container().is_some() => Outcome::of_container(code),
            Some(ExitStatus::Exited(code)) => Outcome::Exited(code),
            Some(ExitStatus::Signaled(signal)) => Outcome::Signaled(signal),
            None => Outcome::Signaled(libc::SIGKILL),
        }
    }
}
