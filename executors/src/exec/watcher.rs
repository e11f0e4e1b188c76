//! The watcher thread: an epoll loop that monitors all shims, owns the state of their attempts and sends
//! every event.
//!
//! A *shim* is the process that supervises a task. Launcher threads and recovery pass shims to the watcher as
//! `Request`s, and the watcher tells the agent when each attempt has `Started` and `Ended`. It learns that in
//! one of three ways:
//!
//! - A single-use shim reports the start on a status pipe. Its exit, seen through a pidfd, marks the end.
//! - A reusable shim outlives its task, and sends `Running` and `Idle` on a channel. Its *slot* (the shim
//!   with its cgroups and network) can then take another task.
//! - If there is no file descriptor to wait on, the watcher polls the attempt's directory.
//!
//! In each case, the result is read from the attempt's directory. It is held back as a *straggler* while the
//! attempt has processes left, so that the servers do not retry the task alongside them.

use std::collections::HashMap;
use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, TryRecvError, sync_channel};
use std::time::{Duration, Instant};

use berth_shim::cgroup::CgroupSet;
use berth_shim::fault;
use berth_shim::process::Pidfd;
use berth_shim::record::{FailureSource, RUN_FILE, Record, RunRecord};
use berth_shim::supervisor::fork_server::ShimMessage;
use berth_types::id::AttemptHandle;
use berth_types::reason::EndReason;
use berth_types::time::Timestamp;
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};
use nix::sys::eventfd::{EfdFlags, EventFd};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;

use super::recovery::{self, ShimState};
use super::request::{Request, Spawned, WatcherHandle};
use super::slots::ReusableShim;
use super::straggler::{Straggler, Stragglers};
use super::{Host, lost};
use crate::executor::{AttemptResult, Event, EventSink, Kind, exit};
use attempt::{Phase, ShimStatus, WatchedAttempt};

pub(super) mod attempt;

/// Capacity of the request queue. Senders block when it is full.
const REQUEST_QUEUE_CAPACITY: usize = 4096;
const EPOLL_BATCH_SIZE: usize = 256;
/// Poll interval for state that has no file descriptor to wait on.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long one wait lasts while nothing needs polling.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3600);
/// The epoll token of the eventfd that wakes the watcher.
const WAKE: u64 = 0;

/// The event source that an epoll token refers to.
#[derive(Debug, Clone, Copy)]
enum Source {
    StatusPipe(AttemptHandle),
    Shim(AttemptHandle),
    ShimChannel(AttemptHandle),
}

#[derive(Debug)]
pub(super) struct Watcher {
    host: Arc<Host>,
    sink: EventSink,
    requests: Receiver<Request>,
    wake: Arc<EventFd>,
    epoll: Epoll,
    sources: HashMap<u64, Source>,
    next_token: u64,
    attempts: HashMap<AttemptHandle, WatchedAttempt>,
    /// Finished attempts that still have processes.
    stragglers: Stragglers,
    /// Shims of finished attempts that have not been reaped yet.
    unreaped: Vec<i32>,
    /// Set if some attempts may need polling.
    polling: bool,
}

/// The event receiver was dropped because the agent is shutting down.
struct SinkClosed;

impl Watcher {
    pub(super) fn new(host: Arc<Host>, sink: EventSink) -> (Watcher, WatcherHandle) {
        let (sender, requests) = sync_channel(REQUEST_QUEUE_CAPACITY);
        let flags = EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK;
        let wake = Arc::new(EventFd::from_flags(flags).expect("cannot create an eventfd"));
        let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC).expect("cannot create an epoll instance");
        epoll
            .add(&*wake, EpollEvent::new(EpollFlags::EPOLLIN, WAKE))
            .expect("cannot register the eventfd with epoll");

        let handle = WatcherHandle { requests: Some(sender), wake: Arc::clone(&wake) };
        let watcher = Watcher {
            host,
            sink,
            requests,
            wake,
            epoll,
            sources: HashMap::new(),
            next_token: WAKE + 1,
            attempts: HashMap::new(),
            stragglers: Stragglers::default(),
            unreaped: Vec::new(),
            polling: false,
        };
        (watcher, handle)
    }

    /// Runs until all handles or the event receiver are dropped.
    pub(super) fn run(mut self) {
        let mut ready = [EpollEvent::empty(); EPOLL_BATCH_SIZE];
        let mut poll_at = Instant::now();
        loop {
            let timeout = if self.needs_poll() { POLL_INTERVAL } else { IDLE_TIMEOUT };
            let timeout = EpollTimeout::try_from(timeout).unwrap_or(EpollTimeout::NONE);
            let count = self.epoll.wait(&mut ready, timeout).unwrap_or(0);

            for event in &ready[..count] {
                if self.handle_ready(event.data()).is_err() {
                    return;
                }
            }

            // Reset the eventfd before reading the queue, so that no wakeup is lost. The read fails if it was not set.
            let _ = self.wake.read();
            loop {
                let request = match self.requests.try_recv() {
                    Ok(request) => request,
                    Err(TryRecvError::Empty) => break,
                    Err(TryRecvError::Disconnected) => return,
                };
                if self.handle_request(request).is_err() {
                    return;
                }
            }

            if self.needs_poll() && Instant::now() >= poll_at {
                poll_at = Instant::now() + POLL_INTERVAL;
                if self.poll().is_err() {
                    return;
                }
            }
        }
    }

    /// Handles a file descriptor that epoll has reported as ready.
    fn handle_ready(&mut self, token: u64) -> Result<(), SinkClosed> {
        match self.sources.get(&token).copied() {
            Some(Source::StatusPipe(attempt)) => self.handle_status(token, attempt),
            Some(Source::Shim(attempt)) => self.handle_shim_exit(token, attempt),
            Some(Source::ShimChannel(attempt)) => self.handle_channel(token, attempt),
            None => Ok(()),
        }
    }

    fn handle_request(&mut self, request: Request) -> Result<(), SinkClosed> {
        match request {
            Request::Expect { attempt, name, dir, stopped } => {
                self.attempts.insert(attempt, WatchedAttempt::new(name, dir, Phase::Queued { stopped }));
            }
            Request::Spawned { attempt, spawned } => self.watch_spawned(attempt, spawned),
            Request::MaybeSpawned { attempt } => {
                if let Some(watched) = self.attempts.get_mut(&attempt) {
                    watched.phase = Phase::Polled;
                    self.polling = true;
                }
            }
            Request::NotStarted { attempt, reason, fault } => {
                let end = exit::not_started(reason, fault);
                // A launch that failed after acquiring a slot may have left processes and resources behind,
                // so it is cleaned up like a finished attempt.
                if let Some(watched) = self.attempts.remove(&attempt)
                    && self.host.slots.held_by(&watched.name).is_some()
                {
                    return self.finish(Straggler::new(attempt, watched.name, None, end));
                }
                return self.emit(Event::Ended { attempt, end });
            }
            Request::RejectDuplicate { attempt } => {
                let reason = EndReason::StartFailed("the attempt was already started".into());
                return self
                    .emit(Event::Ended { attempt, end: exit::not_started(reason, FailureSource::Task) });
            }
            Request::Adopt { attempt, name, dir, started, shim } => {
                let is_watched = self.watch(&shim, Source::Shim(attempt));
                self.polling |= !is_watched;

                let supervised = Phase::Supervised { shim, status: None };
                let mut watched =
                    WatchedAttempt::new(name, dir, if is_watched { supervised } else { Phase::Polled });
                watched.started = Some(started);
                self.attempts.insert(attempt, watched);
            }
            Request::AdoptUnknown { attempt, name, dir } => {
                self.polling = true;
                self.attempts.insert(attempt, WatchedAttempt::new(name, dir, Phase::Polled));
            }
            Request::AdoptStraggler(straggler) => return self.finish(*straggler),
            Request::Stop { attempt, grace } => {
                if let Some(watched) = self.attempts.get_mut(&attempt) {
                    watched.stop(grace);
                    self.polling = true;
                }
            }
            Request::EndSlot { attempt_name } => self.host.end_slot(&attempt_name),
        }
        Ok(())
    }

    /// Starts watching the shim of a launched attempt. If epoll cannot do that, its directory is polled instead.
    fn watch_spawned(&mut self, attempt: AttemptHandle, spawned: Spawned) {
        let Spawned { pid, shim, status, reusable } = spawned;
        let is_watched = match &reusable {
            Some(reusable) => self.watch(&reusable.channel, Source::ShimChannel(attempt)),
            None => {
                self.watch(&status, Source::StatusPipe(attempt)) && self.watch(&shim, Source::Shim(attempt))
            }
        };
        self.polling |= !is_watched;

        let Some(watched) = self.attempts.get_mut(&attempt) else { return };
        watched.child = pid;
        if is_watched {
            watched.reusable = reusable;
            watched.phase = Phase::Supervised { shim, status: Some(status) };
        } else {
            // Dropping the channel to a reusable shim makes it exit after this task.
            watched.reusable = None;
            watched.phase = Phase::Polled;
        }
    }

    /// Handles data or EOF on a shim's status pipe.
    fn handle_status(&mut self, token: u64, attempt: AttemptHandle) -> Result<(), SinkClosed> {
        // `read_status` closes the pipe, which also removes it from epoll.
        self.sources.remove(&token);
        self.report_start(attempt)
    }

    /// Reads a shim's status pipe, which must be readable, and reports the task's start to the agent.
    fn report_start(&mut self, attempt: AttemptHandle) -> Result<(), SinkClosed> {
        let Some(watched) = self.attempts.get_mut(&attempt) else { return Ok(()) };
        if let ShimStatus::Started(at) = watched.read_status() {
            return self.on_started(attempt, at);
        }

        watched.has_lost_status = watched.failed.is_none() && watched.started.is_none();
        self.polling |= watched.has_lost_status;
        Ok(())
    }

    /// Reports the task's start to the agent, unless that has been done.
    fn on_started(&mut self, attempt: AttemptHandle, at: Timestamp) -> Result<(), SinkClosed> {
        let Some(watched) = self.attempts.get_mut(&attempt) else { return Ok(()) };
        watched.has_lost_status = false;
        if watched.started.is_some() {
            return Ok(());
        }

        watched.started = Some(at);
        watched.forward_stop();
        self.emit(Event::Started { attempt, at, ports: self.host.published_ports(attempt) })
    }

    /// Reports the starts of the tasks whose status lines were lost. A record that is unreadable is read at the next poll.
    fn find_lost_starts(&mut self) -> Result<(), SinkClosed> {
        let lost = self.attempts.iter().filter(|(_, watched)| watched.has_lost_status);
        let starts = lost.filter_map(|(attempt, watched)| {
            let run = RunRecord::find(&watched.dir.join(RUN_FILE)).ok()??;
            Some((*attempt, Timestamp(run.started_ms)))
        });
        Vec::from_iter(starts).into_iter().try_for_each(|(attempt, at)| self.on_started(attempt, at))
    }

    /// Handles a message or EOF on a reusable shim's channel.
    fn handle_channel(&mut self, token: u64, attempt: AttemptHandle) -> Result<(), SinkClosed> {
        let reusable = self.attempts.get(&attempt).and_then(|watched| watched.reusable.as_ref());
        let is_free = match reusable.map(|reusable| reusable.channel.receive()) {
            Some(ShimMessage::Running) => return self.report_start(attempt),
            Some(ShimMessage::Idle) => true,
            Some(ShimMessage::Closed) | None => false,
        };

        // The shim has either finished the task (`is_free`) or is exiting, so stop watching its channel.
        self.sources.remove(&token);
        let Some(mut watched) = self.attempts.remove(&attempt) else { return Ok(()) };
        let Some(reusable) = watched.reusable.take() else { return Ok(()) };
        let _ = self.epoll.delete(&reusable.channel);

        let mut idle = None;
        match std::mem::replace(&mut watched.phase, Phase::Polled) {
            // Keep the slot for another task, unless a stop was in progress. The stop may have escalated to
            // killing the cgroup, which must then not be used again.
            Phase::Supervised { shim, .. } if is_free => {
                idle = watched.escalation.is_none().then_some((shim, reusable))
            }
            // The shim has closed its channel. Wait for its exit, as for a single-use shim.
            Phase::Supervised { shim, status } => {
                let is_watched = self.watch(&shim, Source::Shim(attempt));
                if is_watched {
                    watched.phase = Phase::Supervised { shim, status };
                } else {
                    self.polling = true;
                }
            }
            Phase::Queued { .. } | Phase::Polled => self.polling = true,
        }
        self.attempts.insert(attempt, watched);

        // A shim that has closed its channel is about to exit, and its result is read then.
        if !is_free {
            return Ok(());
        }
        let Some(straggler) = self.read_end(attempt) else { return Ok(()) };
        // An idle shim has confirmed that the task's processes are gone, so a slot that is kept needs no
        // check for stragglers.
        if idle.is_some() { self.report_end(straggler, idle) } else { self.finish(straggler) }
    }

    /// Handles the exit of a shim.
    fn handle_shim_exit(&mut self, token: u64, attempt: AttemptHandle) -> Result<(), SinkClosed> {
        self.sources.remove(&token);
        self.end(attempt)
    }

    /// Reads the result of an attempt whose shim has exited, and reports it once the attempt has no processes
    /// left.
    fn end(&mut self, attempt: AttemptHandle) -> Result<(), SinkClosed> {
        let Some(straggler) = self.read_end(attempt) else { return Ok(()) };
        self.finish(straggler)
    }

    /// Stops watching an attempt whose shim has exited or become idle, and reads its result. If that is unreadable,
    /// returns `None`, and polls the attempt until it can be read or has been unreadable for too long.
    fn read_end(&mut self, attempt: AttemptHandle) -> Option<Straggler> {
        let mut watched = self.attempts.remove(&attempt)?;

        // If the shim is a child of this process, it has exited or is about to, and must be reaped. Shims
        // spawned by a previous agent process are not our children.
        self.unreaped.extend(watched.child.take());
        self.reap_children();

        let error = match self.read_result(&mut watched) {
            Ok(end) => return Some(Straggler::new(attempt, watched.name, watched.started, end)),
            Err(error) => error,
        };

        self.host.unreadable.insert(&watched.dir);
        let since = *watched.unreadable_since.get_or_insert_with(|| {
            tracing::warn!(attempt = watched.name, %error, "cannot read the attempt's result; will retry");
            Instant::now()
        });
        if since.elapsed() >= fault::RETRY_PERIOD {
            let end = exit::unreadable(&error, watched.started.or(watched.late_start));
            return Some(Straggler::new(attempt, watched.name, watched.started, end));
        }

        watched.read_late_start();
        watched.phase = Phase::Polled;
        self.polling = true;
        self.attempts.insert(attempt, watched);
        None
    }

    fn read_result(&self, watched: &mut WatchedAttempt) -> io::Result<AttemptResult> {
        if let Some(end) = exit::recorded(&watched.dir)? {
            return Ok(end);
        }

        watched.read_late_start();
        let started = watched.started.or(watched.late_start);
        lost::clean_up(
            &watched.dir,
            &self.host.boot_id,
            watched.failed.as_deref(),
            started,
            FailureSource::Node,
        )
    }

    /// Reports an attempt's result, immediately or once its processes have exited.
    fn finish(&mut self, straggler: Straggler) -> Result<(), SinkClosed> {
        match self.stragglers.admit(&self.host, straggler) {
            Some(straggler) => self.report_end(straggler, None),
            None => Ok(()),
        }
    }

    fn reap_children(&mut self) {
        let is_alive = |pid: &i32| {
            matches!(waitpid(Pid::from_raw(*pid), Some(WaitPidFlag::WNOHANG)), Ok(WaitStatus::StillAlive))
        };
        self.unreaped.retain(is_alive);
    }

    /// Releases an attempt's resources, and reports its result. Its slot ends unless its shim is `idle`.
    fn report_end(
        &mut self,
        straggler: Straggler,
        idle: Option<(Pidfd, ReusableShim)>,
    ) -> Result<(), SinkClosed> {
        let Straggler { attempt, name, reported_start, end, .. } = straggler;
        self.host.config.devices.release(attempt);
        self.host.config.secrets.remove(Kind::Exec, &name);
        if let Some(registry) = &self.host.config.registry {
            registry.detach(&name);
        }
        match idle {
            Some((shim, reusable)) => self.host.slots.make_idle(&name, shim, reusable),
            None => self.host.end_slot(&name),
        }

        // A short task can end before its start was reported.
        if let (None, Some(at)) = (reported_start, end.started) {
            self.emit(Event::Started { attempt, at, ports: self.host.published_ports(attempt) })?;
        }
        self.emit(Event::Ended { attempt, end })
    }

    /// Sends an event to the agent. Either event means that the attempt is no longer starting, which lets the
    /// launch queue admit another one.
    fn emit(&self, event: Event) -> Result<(), SinkClosed> {
        let (Event::Started { attempt, .. } | Event::Ended { attempt, .. }) = &event;
        self.host.launches.finish_start(*attempt);
        self.sink.send(event).map_err(|_| SinkClosed)
    }

    /// Registers a file descriptor with epoll. Returns `false` on failure.
    fn watch(&mut self, fd: impl AsFd, source: Source) -> bool {
        let token = self.next_token;
        self.next_token += 1;

        // This fails only if the kernel is out of memory or the limit on epoll watches is very low.
        match self.epoll.add(fd, EpollEvent::new(EpollFlags::EPOLLIN, token)) {
            Ok(()) => {
                self.sources.insert(token, source);
                true
            }
            Err(error) => {
                tracing::error!(%error, ?source, "cannot register shim with epoll; polling its directory instead");
                false
            }
        }
    }

    /// Returns `true` if anything needs polling.
    fn needs_poll(&self) -> bool {
        self.polling
            || !self.stragglers.is_empty()
            || !self.unreaped.is_empty()
            || self.host.slots.has_unused()
    }

    /// Polls the state that has no file descriptor to wait on.
    fn poll(&mut self) -> Result<(), SinkClosed> {
        self.reap_children();
        let now = Instant::now();
        self.host.slots.expire(now);
        self.host.remove_ended_slots();
        for straggler in self.stragglers.take_finished(&self.host, now) {
            self.report_end(straggler, None)?;
        }
        if !self.polling {
            return Ok(());
        }

        for watched in self.attempts.values_mut().filter(|watched| watched.needs_poll()) {
            let groups = self.host.groups_of(&watched.name);
            watched.forward_stop();
            watched.escalate(groups, now);
        }

        let unknown: Vec<AttemptHandle> = self
            .attempts
            .iter()
            .filter(|(_, watched)| matches!(watched.phase, Phase::Polled))
            .map(|(attempt, _)| *attempt)
            .collect();
        for attempt in unknown {
            self.poll_shim(attempt)?;
        }

        self.find_lost_starts()?;
        self.polling = self.attempts.values().any(WatchedAttempt::needs_poll);
        Ok(())
    }

    /// Learns the state of an unwatched shim from its attempt's directory, and watches it if it is running.
    fn poll_shim(&mut self, attempt: AttemptHandle) -> Result<(), SinkClosed> {
        let Some(watched) = self.attempts.get_mut(&attempt) else { return Ok(()) };
        if watched.unreadable_since.is_some() {
            return self.end(attempt);
        }
        let state = recovery::shim_state(&watched.dir);
        if state.is_ok() {
            watched.unknown_since = None;
        }

        let (shim, started) = match state {
            Ok(ShimState::Running { shim, started }) => (shim, started),
            Ok(ShimState::Unknown) => return Ok(()),
            Ok(ShimState::Recorded(_) | ShimState::Gone | ShimState::NotLaunched) => {
                return self.end(attempt);
            }
            Err(error) => return self.on_unknown_state(attempt, &error),
        };

        if self.watch(&shim, Source::Shim(attempt))
            && let Some(watched) = self.attempts.get_mut(&attempt)
        {
            watched.phase = Phase::Supervised { shim, status: None };
        }
        self.on_started(attempt, started)
    }

    /// Handles an attempt whose directory is unreadable. Its task may be running, so it gets a result only once that
    /// has lasted for too long and its cgroups are empty.
    fn on_unknown_state(&mut self, attempt: AttemptHandle, error: &io::Error) -> Result<(), SinkClosed> {
        let Some(watched) = self.attempts.get_mut(&attempt) else { return Ok(()) };
        self.host.unreadable.insert(&watched.dir);
        let since = *watched.unknown_since.get_or_insert_with(|| {
            tracing::warn!(attempt = watched.name, %error, "cannot read the attempt's state; will retry");
            Instant::now()
        });

        let is_empty = |groups: CgroupSet| groups.pids().is_ok_and(|pids| pids.is_empty());
        if since.elapsed() < fault::RETRY_PERIOD || !self.host.groups_of(&watched.name).is_some_and(is_empty)
        {
            return Ok(());
        }

        let end = exit::unreadable(error, watched.started);
        let straggler = Straggler::new(attempt, watched.name.clone(), watched.started, end);
        self.attempts.remove(&attempt);
        self.finish(straggler)
    }
}

#[cfg(test)]
mod tests;
