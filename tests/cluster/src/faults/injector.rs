//! Fails a chosen file system call of an agent or its shims, without any support from them.
//!
//! The agent runs under `trap.c`, which asks this module about each call. Calls are grouped into *sites*, such as
//! `agent open CLUSTER/agent-a-#/attempts/#/exit.rec`: the process, the kind of call, and the path without the
//! parts that vary between runs.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::os::unix::fs::FileExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use std::{fmt, mem, thread};

use anyhow::Result;
use nix::errno::Errno;

use super::workloads::TASKS;
use crate::harness::cluster::Agent;
use crate::harness::programs;

/// An idle node keeps reading this file.
const POLLED_PATH: &str = "/proc/meminfo";
/// Directories whose entries are all handled by one loop, such as a recursive removal. They count as one path.
const TREES: [&str; 10] = [
    "/layers/probe/",
    "/net/#/conf/",
    "/proc/#/net/",
    "/proc/#/task/",
    "/root/dev/",
    "/root/proc/",
    "/spare-projects/",
    "/usr/",
    "/work/inputs/",
    "/writable-layer/",
];

/// The failure of one call, or of all calls at a site for some time.
#[derive(Debug, Clone)]
pub(super) struct Fault {
    /// A site, in which one `*` may stand for any text.
    pub(super) site: String,
    /// Which of the site's calls fails first, starting at 1.
    pub(super) nth: u32,
    pub(super) error: Errno,
    /// For how long the site's calls keep failing after that.
    pub(super) duration: Duration,
}

impl Fault {
    /// Fails the first call at a site.
    pub(super) fn once(site: &str, error: Errno) -> Fault {
        Fault { site: site.to_owned(), nth: 1, error, duration: Duration::ZERO }
    }

    /// Returns the kind of call that fails, such as `open`.
    pub(super) fn call(&self) -> &str {
        self.site.split(' ').nth(1).unwrap_or_default()
    }

    fn applies_to(&self, site: &str) -> bool {
        match self.site.split_once('*') {
            Some((start, end)) => site.strip_prefix(start).is_some_and(|rest| rest.ends_with(end)),
            None => self.site == site,
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} for {:?} from call {} of `{}`", self.error, self.duration, self.nth, self.site)
    }
}

#[derive(Debug)]
pub(super) struct Injector {
    state: Arc<Mutex<State>>,
    socket: PathBuf,
    /// Names the only kind of call that the monitors ask about, if any.
    wanted_call: File,
}

#[derive(Debug, Default)]
struct State {
    fault: Option<Fault>,
    /// The number of calls to which the fault has applied.
    matches: u32,
    first_failure: Option<Instant>,
    /// The number of calls at each site.
    calls: BTreeMap<String, u32>,
    last_call: Option<Instant>,
    is_stopped: bool,
}

impl Injector {
    /// Creates an injector for the cluster in `dir`. It applies to `agent` from its next start.
    pub(super) fn attach(dir: &Path, agent: &mut Agent) -> Result<Injector> {
        let trap = dir.join("trap");
        let socket = dir.join("trap.sock");
        programs::compile_c(include_str!("trap.c"), &["-O2"], &trap)?;
        let program = mem::replace(&mut agent.program, trap);
        agent.env.push(("TRAP_PROGRAM", program.display().to_string()));
        agent.env.push(("TRAP_SOCKET", socket.display().to_string()));
        let wanted_call = dir.join("trap.call");
        agent.env.push(("TRAP_CALL", wanted_call.display().to_string()));

        let listener = UnixListener::bind(&socket)?;
        let injector = Injector { state: Arc::default(), socket, wanted_call: File::create(wanted_call)? };
        injector.disarm()?;
        let state = Arc::clone(&injector.state);
        let dir = dir.to_owned();
        thread::spawn(move || {
            // Each start of the agent has its own monitor, which lives as long as any of its shims.
            for monitor in listener.incoming().map_while(Result::ok) {
                if lock(&state).is_stopped {
                    return;
                }
                let (state, dir) = (Arc::clone(&state), dir.clone());
                thread::spawn(move || answer(&monitor, &state, &dir));
            }
        });
        Ok(injector)
    }

    /// Replaces the fault, and starts to count calls from zero. With a fault, only its kind of call is counted.
    pub(super) fn arm(&self, fault: Option<Fault>) -> io::Result<()> {
        self.watch(fault.as_ref().map_or("", Fault::call))?;
        *lock(&self.state) = State { fault, ..State::default() };
        Ok(())
    }

    /// Lets all calls pass without counting them.
    pub(super) fn disarm(&self) -> io::Result<()> {
        *lock(&self.state) = State::default();
        self.watch("none")
    }

    fn watch(&self, call: &str) -> io::Result<()> {
        self.wanted_call.write_all_at(format!("{call}\0").as_bytes(), 0)
    }

    /// Returns `true` if a call has failed since [`Injector::arm`].
    pub(super) fn has_fired(&self) -> bool {
        lock(&self.state).first_failure.is_some()
    }

    /// Returns the number of calls at each site since [`Injector::arm`].
    pub(super) fn calls(&self) -> BTreeMap<String, u32> {
        lock(&self.state).calls.clone()
    }

    /// Returns `true` if there has been no call for this long.
    pub(super) fn is_idle_for(&self, duration: Duration) -> bool {
        lock(&self.state).last_call.is_none_or(|call| call.elapsed() >= duration)
    }
}

impl Drop for Injector {
    fn drop(&mut self) {
        *lock(&self.state) = State { is_stopped: true, ..State::default() };
        // This wakes the thread that accepts connections.
        let _ = UnixStream::connect(&self.socket);
    }
}

impl State {
    /// Records a call, and returns the error with which it must fail.
    fn decide(&mut self, site: String) -> Option<Errno> {
        let now = Instant::now();
        let fault = self.fault.as_ref().filter(|fault| fault.applies_to(&site));
        if !site.ends_with(POLLED_PATH) {
            self.last_call = Some(now);
        }
        *self.calls.entry(site).or_default() += 1;

        let fault = fault?;
        self.matches += 1;
        if self.matches == fault.nth {
            self.first_failure = Some(now);
            return Some(fault.error);
        }

        let is_failing = self.first_failure.is_some_and(|first| now - first < fault.duration);
        is_failing.then_some(fault.error)
    }
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn answer(mut monitor: &UnixStream, state: &Mutex<State>, dir: &Path) -> io::Result<()> {
    for call in BufReader::new(monitor).split(b'\n') {
        let mut site = normalize(&String::from_utf8_lossy(&call?), dir);
        if let Some(end) = TREES.iter().filter_map(|tree| Some(site.find(tree)? + tree.len())).min() {
            site.truncate(end);
        }

        let error = lock(state).decide(site).map_or(0, |error| error as u8);
        monitor.write_all(&[error])?;
    }
    Ok(())
}

/// Replaces the cluster's directory with `CLUSTER`, and each task name or word that has a digit with `#`.
pub(super) fn normalize(text: &str, dir: &Path) -> String {
    let text = text.replace(&*dir.to_string_lossy(), "CLUSTER");
    let is_separator = |character: char| !character.is_ascii_alphanumeric();

    let mut normalized = String::new();
    for part in text.split_inclusive(is_separator) {
        let word = part.trim_end_matches(is_separator);
        let varies = word.contains(|character: char| character.is_ascii_digit()) || TASKS.contains(&word);
        normalized.push_str(if varies { "#" } else { word });
        normalized.push_str(&part[word.len()..]);
    }
    normalized
}
