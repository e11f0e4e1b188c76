//! The thread that watches all shims, holds what is known of their attempts, and sends every event.

use std::collections::{HashMap, HashSet};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, TryRecvError, sync_channel};
use std::time::{Duration, Instant};

use berth_shim::record::Fault;
use berth_shim::supervisor::fork_server::ShimMessage;
use berth_types::id::AttemptHandle;
use berth_types::reason::EndReason;
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};
use nix::sys::eventfd::{EfdFlags, EventFd};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;

use super::request::{Request, Spawned, WatcherHandle};
use super::straggler::{Straggler, Stragglers};
use super::{Machine, lost, recovery};
use crate::cgroups::Cgroups;
use crate::executor::{Event, EventSink, Kind, exit};
use attempt::{Said, Stage, Watched};

pub(super) mod attempt;

/// The most requests that wait for the watcher. When the queue is full, senders wait.
const REQUESTS_QUEUED: usize = 4096;
/// The most events that are taken from epoll at a time.
const EVENTS_AT_ONCE: usize = 256;
/// How often the watcher checks what has no descriptor to wait for.
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// The epoll token of the wake-up descriptor.
const WAKE: u64 = 0;

/// The descriptor that an epoll token stands for.
#[derive(Debug, Clone, Copy)]
enum Source {
    Said(AttemptHandle),
    Shim(AttemptHandle),
    ShimChannel(AttemptHandle),
}

#[derive(Debug)]
pub(super) struct Watcher {
    machine: Arc<Machine>,
    sink: EventSink,
    requests: Receiver<Request>,
    wake: Arc<EventFd>,
    epoll: Epoll,
    sources: HashMap<u64, Source>,
    next_token: u64,
    attempts: HashMap<AttemptHandle, Watched>,
    /// Attempts that are over and still have processes.
    stragglers: Stragglers,
    /// Groups that were still in use when they were to be removed.
    lingering: Vec<String>,
    /// Attempts whose groups have gone with their ends, until they are removed themselves.
    cleared: HashSet<String>,
    /// Shims of attempts that are over, not yet waited for.
    unburied: Vec<i32>,
    /// True when some attempts may need checks at intervals.
    looking: bool,
}

/// Nothing receives events any more, because the agent is ending.
struct Unheard;

impl Watcher {
    pub(super) fn new(machine: Arc<Machine>, sink: EventSink) -> (Watcher, WatcherHandle) {
        let (sender, requests) = sync_channel(REQUESTS_QUEUED);
        let flags = EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK;
        let wake = Arc::new(EventFd::from_flags(flags).expect("descriptors are free at start-up"));
        let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC).expect("descriptors are free at start-up");
        epoll.add(&*wake, EpollEvent::new(EpollFlags::EPOLLIN, WAKE)).expect("both were just made");
        let handle = WatcherHandle { requests: Some(sender), wake: Arc::clone(&wake) };
        let watcher = Watcher {
            machine,
            sink,
            requests,
            wake,
            epoll,
            sources: HashMap::new(),
            next_token: WAKE + 1,
            attempts: HashMap::new(),
            stragglers: Stragglers::default(),
            lingering: Vec::new(),
            cleared: HashSet::new(),
            unburied: Vec::new(),
            looking: false,
        };
        (watcher, handle)
    }

    /// Runs until every handle is gone, or nothing receives the events.
    pub(super) fn run(mut self) {
        let mut ready = [EpollEvent::empty(); EVENTS_AT_ONCE];
        let mut look_at = Instant::now();
        loop {
            let timeout = if self.must_look() { LOOK_EVERY } else { Duration::from_secs(3600) };
            let timeout = EpollTimeout::try_from(timeout).unwrap_or(EpollTimeout::NONE);
            let count = self.epoll.wait(&mut ready, timeout).unwrap_or(0);
            for event in &ready[..count] {
                let source = self.sources.get(&event.data()).copied();
                let result = match source {
                    Some(Source::Said(attempt)) => self.hear(event.data(), attempt),
                    Some(Source::Shim(attempt)) => self.reap(event.data(), attempt),
                    Some(Source::ShimChannel(attempt)) => self.hear_line(event.data(), attempt),
                    None => Ok(()),
                };
                if result.is_err() {
                    return;
                }
            }
            let _ = self.wake.read();
            loop {
                match self.requests.try_recv() {
                    Ok(request) => match self.obey(request) {
                        Ok(()) => {}
                        Err(Unheard) => return,
                    },
                    Err(TryRecvError::Empty) => break,
                    Err(TryRecvError::Disconnected) => return,
                }
            }
            if self.must_look() && Instant::now() >= look_at {
                look_at = Instant::now() + LOOK_EVERY;
                if self.look().is_err() {
                    return;
                }
            }
        }
    }

    fn obey(&mut self, request: Request) -> Result<(), Unheard> {
        match request {
            Request::Expect { attempt, name, dir, stopped } => {
                self.attempts.insert(attempt, Watched::new(name, dir, Stage::Queued { stopped }));
            }
            Request::Spawned { attempt, spawned: Spawned { pid, shim, said, stay } } => {
                let heard = match &stay {
                    Some(stay) => self.watch(&stay.line, Source::ShimChannel(attempt)),
                    None => {
                        self.watch(&said, Source::Said(attempt)) && self.watch(&shim, Source::Shim(attempt))
                    }
                };
                self.looking |= !heard;
                if let Some(watched) = self.attempts.get_mut(&attempt) {
                    (watched.child, watched.stay) = (pid, stay.filter(|_| heard));
                    let supervised = Stage::Supervised { shim, said: Some(said) };
                    watched.stage = if heard { supervised } else { Stage::Unheard };
                }
            }
            Request::NotStarted { attempt, reason, fault, leaves_group } => {
                let end = exit::not_started(reason, fault);
                return match self.attempts.remove(&attempt).filter(|_| leaves_group) {
                    Some(watched) => self.finish(Straggler::new(attempt, watched.name, None, end)),
                    None => self.emit(Event::Ended { attempt, end }),
                };
            }
            Request::RefuseTwice { attempt } => {
                let reason = EndReason::StartFailed("it was started once already".into());
                return self.emit(Event::Ended { attempt, end: exit::not_started(reason, Fault::Task) });
            }
            Request::Adopt { attempt, name, dir, started, shim } => {
                let heard = self.watch(&shim, Source::Shim(attempt));
                self.looking |= !heard;
                let supervised = Stage::Supervised { shim, said: None };
                let mut watched = Watched::new(name, dir, if heard { supervised } else { Stage::Unheard });
                watched.started = Some(started);
                self.attempts.insert(attempt, watched);
            }
            Request::AdoptUnheard { attempt, name, dir } => {
                self.looking = true;
                self.attempts.insert(attempt, Watched::new(name, dir, Stage::Unheard));
            }
            Request::Straggle(over) => return self.finish(*over),
            Request::Stop { attempt, grace } => {
                if let Some(watched) = self.attempts.get_mut(&attempt) {
                    watched.stop(grace);
                    self.looking = true;
                }
            }
            Request::Remove { name } if self.cleared.remove(&name) => {}
            Request::Remove { name } => _ = self.remove_group(&name),
        }
        Ok(())
    }

    /// Handles what a shim has written to its pipe, or the closing of the pipe.
    fn hear(&mut self, token: u64, attempt: AttemptHandle) -> Result<(), Unheard> {
        // `listen` takes the pipe and closes it, which also removes its descriptor from epoll.
        self.sources.remove(&token);
        self.tell_start(attempt)
    }

    /// Reads the pipe of a shim, which must have written to it or closed it.
    fn tell_start(&mut self, attempt: AttemptHandle) -> Result<(), Unheard> {
        let Some(watched) = self.attempts.get_mut(&attempt) else { return Ok(()) };
        match watched.listen() {
            Said::Started(at) if watched.started.is_none() => {
                watched.started = Some(at);
                watched.pass_stop_on();
                self.emit(Event::Started { attempt, at, ports: Vec::new() })
            }
            Said::Started(_) | Said::Nothing => Ok(()),
        }
    }

    /// Handles a word on the line of a shim, or the closing of the line.
    fn hear_line(&mut self, token: u64, attempt: AttemptHandle) -> Result<(), Unheard> {
        let stay = self.attempts.get(&attempt).and_then(|watched| watched.stay.as_ref());
        let is_free = match stay.map(|stay| stay.line.hear()) {
            Some(ShimMessage::Running) => return self.tell_start(attempt),
            Some(ShimMessage::Free) => true,
            Some(ShimMessage::Closed) | None => false,
        };
        self.sources.remove(&token);
        let Some(mut watched) = self.attempts.remove(&attempt) else { return Ok(()) };
        let Some(stay) = watched.stay.take() else { return Ok(()) };
        let _ = self.epoll.delete(&stay.line);
        match std::mem::replace(&mut watched.stage, Stage::Unheard) {
            Stage::Supervised { shim, .. } if is_free => self.machine.free_shims.add(shim, stay),
            Stage::Supervised { shim, said } if self.watch(&shim, Source::Shim(attempt)) => {
                watched.stage = Stage::Supervised { shim, said };
            }
            Stage::Supervised { .. } | Stage::Queued { .. } | Stage::Unheard => self.looking = true,
        }
        self.attempts.insert(attempt, watched);
        is_free.then(|| self.read_end(attempt)).flatten().map_or(Ok(()), |over| self.tell_end(over))
    }

    /// Handles the end of a shim.
    fn reap(&mut self, token: u64, attempt: AttemptHandle) -> Result<(), Unheard> {
        self.sources.remove(&token);
        self.end(attempt)
    }

    /// Reads the end of an attempt whose shim is gone, and reports it when nothing of the attempt is left.
    fn end(&mut self, attempt: AttemptHandle) -> Result<(), Unheard> {
        self.read_end(attempt).map_or(Ok(()), |over| self.finish(over))
    }

    /// Stops watching an attempt whose shim is gone or free.
    fn read_end(&mut self, attempt: AttemptHandle) -> Option<Straggler> {
        let mut watched = self.attempts.remove(&attempt)?;
        // The child has ended or is about to. Shims that an earlier agent process started are not children of
        // this one.
        self.unburied.extend(watched.child);
        self.reap_children();
        let end = exit::recorded(&watched.dir).unwrap_or_else(|| {
            // The news of the shim's death can come before its last line.
            let heard = match watched.listen() {
                Said::Started(at) => Some(at),
                Said::Nothing => None,
            };
            let (boot_id, said) = (&self.machine.boot_id, watched.failed.as_deref());
            lost::lost(&watched.dir, boot_id, said, watched.started.or(heard), Fault::Node)
        });
        Some(Straggler::new(attempt, watched.name, watched.started, end))
    }

    /// Reports the end of an attempt, now or when nothing of it is left.
    fn finish(&mut self, over: Straggler) -> Result<(), Unheard> {
        match self.stragglers.admit(&self.machine, over) {
            Some(over) => self.tell_end(over),
            None => Ok(()),
        }
    }

    fn reap_children(&mut self) {
        let nothing_yet = |pid: &i32| {
            matches!(waitpid(Pid::from_raw(*pid), Some(WaitPidFlag::WNOHANG)), Ok(WaitStatus::StillAlive))
        };
        self.unburied.retain(nothing_yet);
    }

    fn tell_end(&mut self, over: Straggler) -> Result<(), Unheard> {
        let Straggler { attempt, name, told, end, .. } = over;
        self.machine.config.devices.give_back(attempt);
        self.machine.config.secrets.remove(Kind::Exec, &name);
        let is_kept = self.machine.cgroups().is_some_and(|cgroups| cgroups.keep(&name, &end));
        if is_kept {
            self.machine.give_network_back(&name);
        }
        if is_kept || self.remove_group(&name) {
            self.cleared.insert(name);
        }
        // A short task can end before its start was reported.
        if let (None, Some(at)) = (told, end.started) {
            self.emit(Event::Started { attempt, at, ports: Vec::new() })?;
        }
        self.emit(Event::Ended { attempt, end })
    }

    fn emit(&self, event: Event) -> Result<(), Unheard> {
        self.sink.send(event).map_err(|_| Unheard)
    }

    /// Adds a descriptor to epoll. Returns false when that fails.
    fn watch(&mut self, fd: impl AsFd, source: Source) -> bool {
        let token = self.next_token;
        self.next_token += 1;
        // This fails only when the kernel has no memory, or when the operator allows almost no epoll watches.
        match self.epoll.add(fd, EpollEvent::new(EpollFlags::EPOLLIN, token)) {
            Ok(()) => {
                self.sources.insert(token, source);
                true
            }
            Err(error) => {
                tracing::error!(%error, ?source, "a shim cannot be waited on; its directory is looked at instead");
                false
            }
        }
    }

    /// Returns true when the group is gone.
    fn remove_group(&mut self, name: &str) -> bool {
        let removed = self.machine.cgroups().map_or(Ok(true), |cgroups| cgroups.remove(name));
        match &removed {
            Ok(true) => self.machine.give_network_back(name),
            Ok(false) => self.lingering.push(name.to_owned()),
            Err(error) => tracing::error!(name, %error, "a control group cannot be removed"),
        }
        matches!(removed, Ok(true))
    }

    /// Returns true when something needs checks at intervals.
    fn must_look(&self) -> bool {
        let idle = self.lingering.is_empty() && self.stragglers.is_empty() && self.unburied.is_empty();
        let has_spares = self.machine.cgroups().is_some_and(Cgroups::has_spares);
        self.looking || !idle || has_spares || !self.machine.free_shims.is_empty()
    }

    /// Checks what has no descriptor to wait for.
    fn look(&mut self) -> Result<(), Unheard> {
        for name in std::mem::take(&mut self.lingering) {
            self.remove_group(&name);
        }
        self.reap_children();
        let now = Instant::now();
        self.machine.free_shims.end_old(now);
        self.machine.cgroups().inspect(|cgroups| cgroups.remove_old_spares(now));
        for over in self.stragglers.gone(&self.machine, now) {
            self.tell_end(over)?;
        }
        for watched in self.attempts.values_mut() {
            let groups = self.machine.cgroups().map(|cgroups| cgroups.groups(&watched.name));
            watched.pass_stop_on();
            watched.force(groups, now);
        }
        let unheard: Vec<AttemptHandle> = self
            .attempts
            .iter()
            .filter(|(_, watched)| matches!(watched.stage, Stage::Unheard))
            .map(|(attempt, _)| *attempt)
            .collect();
        for attempt in unheard {
            let Some(watched) = self.attempts.get_mut(&attempt) else { continue };
            match recovery::look(&watched.dir) {
                recovery::ShimState::Unheard => {}
                recovery::ShimState::Running { shim, started } => {
                    let told = watched.started.replace(started).is_some();
                    if self.watch(&shim, Source::Shim(attempt))
                        && let Some(watched) = self.attempts.get_mut(&attempt)
                    {
                        watched.stage = Stage::Supervised { shim, said: None };
                    }
                    if !told {
                        self.emit(Event::Started { attempt, at: started, ports: Vec::new() })?;
                    }
                }
                recovery::ShimState::Recorded(_)
                | recovery::ShimState::Gone
                | recovery::ShimState::Nothing => {
                    self.end(attempt)?;
                }
            }
        }
        self.looking = self.attempts.values().any(Watched::needs_a_look);
        Ok(())
    }
}

#[cfg(test)]
mod tests;
