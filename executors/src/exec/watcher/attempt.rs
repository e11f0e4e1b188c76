//! The watcher's state for one attempt.

use std::io::{PipeReader, Read};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use berth_shim::cgroup::CgroupSet;
use berth_shim::process::Pidfd;
use berth_shim::supervisor::control::{Client, Request};
use berth_types::time::{Millis, Timestamp};

use crate::exec::idle_shims::Stay;
use crate::exec::recovery;

/// How long after its grace a task is left to its shim. Then the agent kills the task itself.
const SHIM_PATIENCE: Duration = Duration::from_secs(5);

/// The most bytes that are read of a shim's line.
const LINE_MAX: usize = 1024;

/// What is known of an attempt that is not over.
#[derive(Debug)]
pub(crate) struct Watched {
    pub(crate) name: String,
    pub(crate) dir: PathBuf,
    pub(crate) started: Option<Timestamp>,
    pub(crate) stage: Stage,
    /// The reason, if the shim said that it failed.
    pub(crate) failed: Option<String>,
    /// The pid of a shim that this process started and must reap.
    pub(crate) child: Option<i32>,
    /// The line to a shim that may stay after this attempt.
    pub(crate) stay: Option<Stay>,
    /// A stop that the shim has not received yet.
    stop: Option<Millis>,
    /// When to kill the task without the shim's help, and by which means.
    pub(crate) force: Option<(Instant, Force)>,
}

/// How far an attempt has come.
#[derive(Debug)]
pub(crate) enum Stage {
    /// It waits for a launcher, or a launcher has it. The flag prevents its launch.
    Queued { stopped: Arc<AtomicBool> },
    /// Its shim lives, but the watcher does not hear from it: the agent was restarted before the shim said
    /// anything, or the kernel cannot wait for the shim. The watcher checks its directory instead.
    Unheard,
    /// Its shim runs. `said` is the shim's pipe, until the shim has said that the task began.
    Supervised { shim: Pidfd, said: Option<PipeReader> },
}

/// The next means when a stopped task does not end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Force {
    /// Kill the task's group.
    Group,
    /// Kill the shim; the task ends with it.
    Shim,
}

/// What a shim said.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Said {
    Started(Timestamp),
    /// The shim failed or closed the pipe. Its record says more.
    Nothing,
}

impl Watched {
    pub(crate) fn new(name: String, dir: PathBuf, stage: Stage) -> Watched {
        Watched {
            name,
            dir,
            started: None,
            stage,
            failed: None,
            child: None,
            stay: None,
            stop: None,
            force: None,
        }
    }

    /// Returns true when the watcher must check this attempt at intervals.
    pub(crate) fn needs_a_look(&self) -> bool {
        self.force.is_some() || matches!(self.stage, Stage::Unheard)
    }

    /// Asks the attempt to end. Keeps the request for later when the shim does not listen yet.
    pub(crate) fn stop(&mut self, grace: Millis) {
        if let Stage::Queued { stopped } = &self.stage {
            stopped.store(true, Ordering::Release);
        }
        let grace = self.stop.map_or(grace, |earlier| earlier.min(grace));
        self.stop = Some(grace);
        self.pass_stop_on();
        let force_at =
            Instant::now() + Duration::from(grace).min(Duration::from_secs(1 << 30)) + SHIM_PATIENCE;
        if self.force.is_none_or(|(at, _)| force_at < at) {
            self.force = Some((force_at, Force::Group));
        }
    }

    /// Passes a waiting stop on to the shim.
    pub(crate) fn pass_stop_on(&mut self) {
        let Some(Millis(grace_ms)) = self.stop else { return };
        // A shim that has not begun the task yet may fetch its files. Otherwise the request waits in its socket.
        if matches!(self.stage, Stage::Queued { .. }) {
            return;
        }
        match Client::connect(&self.dir).and_then(|mut shim| shim.tell(Request::Stop { grace_ms })) {
            Ok(()) => self.stop = None,
            // A shim that does not listen any more is ending. If it does not end, force follows later.
            Err(error) => tracing::debug!(name = self.name, %error, "a shim cannot be told to stop"),
        }
    }

    /// Reads the shim's line. The line is short and written at once, so one read gets all of it.
    pub(crate) fn listen(&mut self) -> Said {
        let Stage::Supervised { said: slot, .. } = &mut self.stage else { return Said::Nothing };
        let Some(mut pipe) = slot.take() else { return Said::Nothing };
        let mut line = [0; LINE_MAX];
        let count = pipe.read(&mut line).unwrap_or(0);
        let line = String::from_utf8_lossy(&line[..count]);
        self.failed = line.strip_prefix("failed ").map(|cause| cause.trim_end().to_owned());
        let started = line.strip_prefix("started ").and_then(|ms| ms.trim_end().parse().ok());
        started.map_or(Said::Nothing, |ms| Said::Started(Timestamp(ms)))
    }

    /// Uses force if it is due.
    pub(crate) fn force(&mut self, groups: Option<CgroupSet>, now: Instant) {
        let Some((at, force)) = self.force else { return };
        if at > now {
            return;
        }
        let later = now + SHIM_PATIENCE;
        if let Stage::Queued { .. } = self.stage {
            // The attempt is not launched any more, unless a launcher is launching it now.
            self.force = Some((later, force));
            return;
        }
        tracing::warn!(name = self.name, ?force, "a task outlived its grace and its shim's help");
        self.force = match (force, &self.stage) {
            (_, Stage::Queued { .. }) => None,
            (Force::Group, _) => {
                // This only sends the signal. The next check shows whether it worked.
                let _ = groups.map(|groups| groups.kill(Duration::ZERO));
                Some((later, Force::Shim))
            }
            (Force::Shim, Stage::Supervised { shim, .. }) => {
                let _ = shim.signal(9);
                None
            }
            (Force::Shim, Stage::Unheard) => match recovery::shim_of(&self.dir).map(|shim| shim.signal(9)) {
                Some(Ok(())) => None,
                Some(Err(_)) | None => Some((later, Force::Shim)),
            },
        };
    }
}
