//! Enforces the disconnect timeouts of containers: `berth __shim --leashes DIR SOCKET`. One process per node stops expired
//! containers, even if no agent runs. A standby process takes over if the first is killed.
//!
//! An `exec` task has its own shim for this. The container engine knows nothing of leashes, and a process for
//! each container would do nothing else.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;

use crate::SHIM;
use crate::disconnect::DisconnectTimeout;
use crate::process::{Process, boot_id};
use crate::record::{ContainerTimeout, Record};

/// Stands in place of an attempt's directory. The next argument is the directory of the leashes, and the one
/// after that is the socket of the container engine.
pub const LEASHES: &str = "--leashes";
/// The process that keeps the leashes of a directory holds a lock on this file.
const LOCK_FILE: &str = "lock";
/// The process that stands by holds a lock on this file.
const STANDBY_FILE: &str = "standby";
/// The file extension of a leash.
const SUFFIX: &str = "leash";
/// Marks an attempt whose container is stopped for want of contact. The file is made before the stop.
pub const DISCONNECTED_FILE: &str = "disconnected";
/// How often new leashes are looked for.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// When there was no leash for this long, the process ends. The agent starts another one when there is a
/// leash again.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// How long the engine may take to stop a container, beyond its grace.
const ENGINE_PATIENCE: Duration = Duration::from_secs(30);
/// How long after its grace a container is killed without the engine.
const KILL_AFTER: Duration = Duration::from_secs(1);
/// How long a disk may take to note that a container is stopped. Then the container is stopped without a note.
const DISK_PATIENCE: Duration = Duration::from_secs(1);

/// The file of a container's leash.
pub fn file_of(dir: &Path, container: &str) -> PathBuf {
    dir.join(format!("{container}.{SUFFIX}"))
}

/// Returns true when a process keeps the leashes of this directory.
pub fn are_kept(dir: &Path) -> bool {
    lock(dir, LOCK_FILE).is_ok_and(|lock| lock.is_none())
}

/// Takes the lock; `None` when another process holds it.
fn lock(dir: &Path, name: &str) -> io::Result<Option<File>> {
    let file = File::create(dir.join(name))?;
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(fs::TryLockError::WouldBlock) => Ok(None),
        Err(fs::TryLockError::Error(error)) => Err(error),
    }
}

/// Keeps all leashes in a directory until there has been none for a while. If another process does that, this one waits
/// for its end, unless a third one does so already.
pub(crate) fn keep(dir: &Path, socket: &Path) -> io::Result<()> {
    let _lock = match lock(dir, LOCK_FILE)? {
        Some(lock) => lock,
        None => {
            let Some(_standby) = lock(dir, STANDBY_FILE)? else { return Ok(()) };
            let lock = File::create(dir.join(LOCK_FILE))?;
            lock.lock()?;
            lock
        }
    };
    let (boot_id, mut standby) = (boot_id()?, Standby::default());
    let mut kept: BTreeMap<PathBuf, Kept> = BTreeMap::new();
    let mut busy = Instant::now();
    while busy.elapsed() < IDLE_MAX {
        let files: Vec<PathBuf> = fs::read_dir(dir)?
            .flatten()
            .map(|entry| entry.path())
            .filter(|path| path.extension().is_some_and(|end| end == SUFFIX))
            .collect();
        kept.retain(|path, _| files.contains(path));
        if !files.is_empty() {
            standby.ensure(dir, socket);
        }
        for path in files {
            busy = Instant::now();
            if let Some(kept) = kept.get_mut(&path) {
                if kept.leash.init.is_none()
                    && let Ok(Some(now)) = ContainerTimeout::read(&path)
                {
                    kept.leash.init = now.init;
                }
                if kept.is_done(socket) {
                    let _ = fs::remove_file(&path);
                }
            } else if let Ok(Some(leash)) = ContainerTimeout::read(&path) {
                let counted = DisconnectTimeout::new(leash.order.clone(), boot_id.clone());
                kept.insert(path, Kept { leash, counted, over: false, stop: None });
            }
        }
        thread::sleep(LOOK_EVERY);
    }
    Ok(())
}

/// The process that stands by, if this one has started it. It is reaped when it ends.
#[derive(Debug, Default)]
struct Standby(Option<Child>);

impl Standby {
    fn ensure(&mut self, dir: &Path, socket: &Path) {
        let Standby(child) = self;
        child.take_if(|child| !matches!(child.try_wait(), Ok(None)));
        if child.is_none() && lock(dir, STANDBY_FILE).is_ok_and(|lock| lock.is_some()) {
            let mut command = Command::new("/proc/self/exe");
            command.args([SHIM, LEASHES]).args([dir, socket]).env_clear();
            // Without one it is tried again at the next look.
            *child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().ok();
        }
    }
}

/// A container and its leash.
struct Kept {
    leash: ContainerTimeout,
    counted: DisconnectTimeout,
    over: bool,
    /// The stop that is under way. It takes as long as the container's grace, and other containers must not
    /// wait for it. It returns true when the container does not run any more.
    stop: Option<JoinHandle<bool>>,
}

impl Kept {
    /// Stops the container when its leash is over. Returns true when the engine says that it does not run any
    /// more.
    fn is_done(&mut self, socket: &Path) -> bool {
        self.over |= self.counted.is_over();
        match self.stop.take_if(|stop| stop.is_finished()) {
            Some(stop) => return stop.join().unwrap_or(false),
            None if !self.over || self.stop.is_some() => return false,
            None => {}
        }
        let (socket, leash, grace) = (socket.to_owned(), self.leash.clone(), self.counted.grace());
        let stopping = move || stop_and_mark(socket, leash, grace);
        // Without a thread it is tried again at the next look.
        self.stop = thread::Builder::new().spawn(stopping).ok();
        false
    }
}

/// Stops a container, and marks its attempt. Returns true when the engine says that the container does not run any more.
/// An engine that does not do it in time is not waited for: the task may run elsewhere soon.
fn stop_and_mark(socket: PathBuf, leash: ContainerTimeout, grace: Duration) -> bool {
    let ContainerTimeout { container, dir, init, .. } = leash;
    let mark = dir.join(DISCONNECTED_FILE);
    // The mark comes before the stop, so that it is there when an agent finds the container ended.
    let (marked, is_marked) = mpsc::sync_channel(1);
    let file = mark.clone();
    let _ = thread::Builder::new().spawn(move || marked.send(File::create(file).is_ok()));
    let _ = is_marked.recv_timeout(DISK_PATIENCE);
    let (told, answer) = mpsc::sync_channel(1);
    let _ = thread::Builder::new().spawn(move || told.send(stop(&socket, &container, grace)));
    match answer.recv_timeout(grace + KILL_AFTER) {
        Ok(Ok(204)) => true,
        // The container had ended by itself.
        Ok(Ok(304 | 404)) => {
            let _ = fs::remove_file(mark);
            true
        }
        Ok(Ok(_) | Err(_)) | Err(_) => {
            // With its first process the kernel ends all others of a container.
            if let Some(Ok(init)) = init.map(Process::open) {
                let _ = init.signal(Signal::SIGKILL as i32);
            }
            false
        }
    }
}

/// Asks the engine to stop a container. Returns the HTTP status of the answer.
fn stop(socket: &Path, container: &str, grace: Duration) -> io::Result<u16> {
    let mut engine = UnixStream::connect(socket)?;
    engine.set_read_timeout(Some(grace + ENGINE_PATIENCE))?;
    engine.set_write_timeout(Some(ENGINE_PATIENCE))?;
    let seconds = grace.as_secs_f64().ceil();
    write!(
        engine,
        "POST /containers/{container}/stop?t={seconds} HTTP/1.1\r\nHost: docker\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
    )?;
    let mut answer = [0; 64];
    let count = engine.read(&mut answer)?;
    let line = String::from_utf8_lossy(&answer[..count]);
    let status = line.split(' ').nth(1).and_then(|status| status.parse().ok());
    status.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "the engine's answer makes no sense"))
}

#[cfg(test)]
mod tests {
    use std::io::BufRead;
    use std::os::unix::net::UnixListener;

    use super::*;
    use crate::clock;
    use crate::record::{Contact, DisconnectSpec};

    #[test]
    fn a_container_without_contact_is_stopped_and_its_end_is_marked() {
        let home = tempfile::tempdir().unwrap();
        let (leashes, attempt) = (home.path().join("leashes"), home.path().join("attempt"));
        fs::create_dir(&leashes).unwrap();
        fs::create_dir(&attempt).unwrap();
        let contact = home.path().join("contact");
        let noted = Contact { at_ms: clock::boot_ms(), boot_id: boot_id().unwrap() };
        fs::write(&contact, noted.encode()).unwrap();
        let order = DisconnectSpec { span_ms: 500, grace_ms: 2_000, contact };
        let leash = ContainerTimeout { container: "c1".to_owned(), dir: attempt.clone(), init: None, order };
        leash.write_atomically(&file_of(&leashes, "c1")).unwrap();
        let socket = home.path().join("engine.sock");
        let engine = UnixListener::bind(&socket).unwrap();
        let dir = leashes.clone();
        let keeper = thread::spawn(move || keep(&dir, &socket));
        let (mut call, _) = engine.accept().unwrap();
        let mut line = String::new();
        io::BufReader::new(&call).read_line(&mut line).unwrap();
        assert_eq!(line, "POST /containers/c1/stop?t=2 HTTP/1.1\r\n");
        assert!(are_kept(&leashes), "nobody else keeps them");
        assert!(attempt.join(DISCONNECTED_FILE).exists());
        call.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").unwrap();
        let deadline = Instant::now() + Duration::from_secs(20);
        while file_of(&leashes, "c1").exists() {
            assert!(Instant::now() < deadline, "the leash of a container that is gone stays");
            thread::sleep(Duration::from_millis(10));
        }
        assert!(attempt.join(DISCONNECTED_FILE).exists());
        // The keeper ends by itself later; the test does not wait for that.
        drop(keeper);
    }
}
