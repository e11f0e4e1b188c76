//! Enforces the disconnect timeouts of containers. One process per node freezes or stops expired containers,
//! even when no agent is running. A standby process takes over if the first one is killed.
//!
//! An `exec` task's timeout is enforced by its shim, but the container engine has no such feature. One shared
//! process is used because a process per container would have nothing else to do.
//!
//! A disconnect timeout limits how long a task may run while its node cannot reach the servers, which may
//! start it elsewhere. The agent writes a timeout record for each container into a directory, which the
//! monitor polls. Two lock files there assign the roles: the active monitor holds `lock`, and the standby
//! holds `standby` while it blocks on `lock`.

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
use crate::fault;
use crate::fence::try_lock;
use crate::process::{Process, boot_id};
use crate::record::{ContainerTimeout, Record};

/// Runs the shim as the container disconnect monitor. Passed instead of the usual attempt directory argument,
/// and followed by the directory of timeout records and the container engine's socket.
pub const MONITOR_FLAG: &str = "--disconnect-monitor";
/// Lock file held by the active monitor process.
const LOCK_FILE: &str = "lock";
/// Lock file held by the standby monitor process.
const STANDBY_FILE: &str = "standby";
/// File extension of timeout records.
const SUFFIX: &str = "disconnect";
/// Marker file for an attempt whose container was stopped by its disconnect timeout. It is created before the
/// stop.
pub const DISCONNECTED_FILE: &str = "disconnected";
/// Interval between scans for new timeout records.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time without any timeout records after which the monitor exits. The agent starts a new one when needed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time allowed for the engine to stop a container, in addition to the grace period.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay after the grace period before the container is killed directly, bypassing the engine.
const KILL_AFTER: Duration = Duration::from_secs(1);
/// Time allowed for creating the marker file. After that, the container is stopped without it.
const DISK_TIMEOUT: Duration = Duration::from_secs(1);

const HTTP_NO_CONTENT: u16 = 204;
const HTTP_NOT_MODIFIED: u16 = 304;
const HTTP_NOT_FOUND: u16 = 404;

/// Returns the path of a container's timeout record.
pub fn timeout_file(dir: &Path, container: &str) -> PathBuf {
    dir.join(format!("{container}.{SUFFIX}"))
}

/// Returns true if a monitor is running for this directory.
pub fn is_monitored(dir: &Path) -> bool {
    lock(dir, LOCK_FILE).is_ok_and(|lock| lock.is_none())
}

/// Tries to take a lock. Returns `None` if another process holds it.
fn lock(dir: &Path, name: &str) -> io::Result<Option<File>> {
    try_lock(File::create(dir.join(name))?)
}

/// Enforces all timeouts in `dir` until it has been empty for a while. If another monitor is already active,
/// waits to take over from it. Returns immediately if a standby is already waiting.
pub(crate) fn monitor(dir: &Path, socket: &Path) -> io::Result<()> {
    let Some(_lock) = fault::retry(|| become_active(dir))? else { return Ok(()) };

    let boot_id = fault::retry(boot_id)?;
    let mut standby = Standby::default();
    let mut monitored: BTreeMap<PathBuf, MonitoredContainer> = BTreeMap::new();
    let mut last_active = Instant::now();
    while last_active.elapsed() < IDLE_TIMEOUT {
        let files = match timeout_files(dir) {
            // The containers that are known must still be stopped in time.
            Err(error) if fault::is_node_error(&error) => {
                last_active = Instant::now();
                monitored.keys().cloned().collect()
            }
            files => files?,
        };
        monitored.retain(|path, _| files.contains(path));
        if !files.is_empty() {
            standby.ensure(dir, socket);
        }

        for path in files {
            last_active = Instant::now();
            if let Some(monitored) = monitored.get_mut(&path) {
                monitored.update_record(&path);
                if monitored.poll(socket) {
                    let _ = fs::remove_file(&path);
                }
            } else if let Ok(Some(record)) = ContainerTimeout::read(&path) {
                let timeout = DisconnectTimeout::take_over(
                    record.spec.clone(),
                    boot_id.clone(),
                    record.cgroups.clone(),
                );
                monitored.insert(path, MonitoredContainer { record, timeout, expired: false, stop: None });
            }
        }
        thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Takes the active monitor's lock, after waiting as the standby if necessary. Returns `None` if there is a standby already.
fn become_active(dir: &Path) -> io::Result<Option<File>> {
    if let Some(active) = lock(dir, LOCK_FILE)? {
        return Ok(Some(active));
    }

    let Some(_standby) = lock(dir, STANDBY_FILE)? else { return Ok(None) };
    let active = File::create(dir.join(LOCK_FILE))?;
    active.lock()?;
    Ok(Some(active))
}

fn timeout_files(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let paths = fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    Ok(paths
        .into_iter()
        .filter(|path| path.extension().is_some_and(|extension| extension == SUFFIX))
        .collect())
}

/// The standby process, if this monitor spawned it. It is reaped when it exits.
#[derive(Debug, Default)]
struct Standby(Option<Child>);

impl Standby {
    fn ensure(&mut self, dir: &Path, socket: &Path) {
        let Standby(child) = self;
        child.take_if(|child| !matches!(child.try_wait(), Ok(None)));
        if child.is_none() && lock(dir, STANDBY_FILE).is_ok_and(|lock| lock.is_some()) {
            let mut command = Command::new("/proc/self/exe");
            command.args([SHIM, MONITOR_FLAG]).args([dir, socket]).env_clear();
            // A failed spawn is retried on the next poll.
            *child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().ok();
        }
    }
}

struct MonitoredContainer {
    record: ContainerTimeout,
    timeout: DisconnectTimeout,
    expired: bool,
    /// The thread that is stopping the container, which can take the whole grace period. It returns true once
    /// the container has stopped.
    stop: Option<JoinHandle<bool>>,
}

impl MonitoredContainer {
    /// Rereads a record that has no init process yet. The agent adds that and the cgroups once the container has started.
    fn update_record(&mut self, path: &Path) {
        if self.record.init.is_none()
            && let Ok(Some(record)) = ContainerTimeout::read(path)
        {
            self.timeout.cgroups.clone_from(&record.cgroups);
            self.record = record;
        }
    }

    /// Enforces the container's timeout. Returns true once the engine confirms that it is not
    /// running.
    fn poll(&mut self, socket: &Path) -> bool {
        self.expired = self.expired || self.timeout.enforce();
        if let Some(finished) = self.stop.take_if(|stop| stop.is_finished()) {
            return finished.join().unwrap_or(false);
        }
        if !self.expired || self.stop.is_some() {
            return false;
        }

        let socket = socket.to_owned();
        let record = self.record.clone();
        let grace = self.timeout.grace();
        let stopping = move || stop_and_mark(socket, record, grace);
        // A failed spawn is retried on the next poll.
        self.stop = thread::Builder::new().spawn(stopping).ok();
        false
    }
}

/// Creates the attempt's disconnect marker file and stops its container. Returns true if the engine confirms
/// that the container is not running. If the engine is slow, kills the container directly, because the task
/// may soon be restarted on another node.
fn stop_and_mark(socket: PathBuf, record: ContainerTimeout, grace: Duration) -> bool {
    let ContainerTimeout { container, dir, init, cgroups, .. } = record;
    let marker = dir.join(DISCONNECTED_FILE);

    // Create the marker first, so that it exists by the time an agent sees the container exit.
    let (marked, is_marked) = mpsc::sync_channel(1);
    let file = marker.clone();
    let _ = thread::Builder::new().spawn(move || marked.send(File::create(file).is_ok()));
    let _ = is_marked.recv_timeout(DISK_TIMEOUT);

    // A frozen container must not run again, but the engine might thaw it to deliver the stop signal. Kill it
    // through its cgroups instead.
    if fault::retry_briefly(|| cgroups.is_frozen()).unwrap_or(true) {
        return cgroups.kill(KILL_AFTER).unwrap_or(false);
    }

    // If the thread cannot start, the channel closes, and the container is killed directly.
    let (sender, response) = mpsc::sync_channel(1);
    let _ = thread::Builder::new().spawn(move || sender.send(stop(&socket, &container, grace)));
    match response.recv_timeout(grace + KILL_AFTER) {
        Ok(Ok(HTTP_NO_CONTENT)) => true,
        // The container had already exited.
        Ok(Ok(HTTP_NOT_MODIFIED | HTTP_NOT_FOUND)) => {
            let _ = fs::remove_file(marker);
            true
        }
        Ok(Ok(_) | Err(_)) | Err(_) => {
            // Killing PID 1 makes the kernel kill the rest of the container's PID namespace.
            if let Some(Ok(init)) = init.map(Process::open) {
                let _ = init.signal(Signal::SIGKILL as i32);
            }
            false
        }
    }
}

/// Asks the engine to stop a container, and returns the HTTP status code.
fn stop(socket: &Path, container: &str, grace: Duration) -> io::Result<u16> {
    let mut engine = UnixStream::connect(socket)?;
    engine.set_read_timeout(Some(grace + ENGINE_TIMEOUT))?;
    engine.set_write_timeout(Some(ENGINE_TIMEOUT))?;

    let seconds = grace.as_secs_f64().ceil();
    write!(
        engine,
        "POST /containers/{container}/stop?t={seconds} HTTP/1.1\r\nHost: docker\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
    )?;

    // Only the status line matters, such as `HTTP/1.1 204 No Content`.
    let mut response = [0; 64];
    let count = engine.read(&mut response)?;
    let line = String::from_utf8_lossy(&response[..count]);
    let status = line.split(' ').nth(1).and_then(|status| status.parse().ok());
    status.ok_or_else(|| {
        io::Error::new(io::ErrorKind::InvalidData, "invalid HTTP response from the container engine")
    })
}

#[cfg(test)]
mod tests {
    use std::io::BufRead;
    use std::os::unix::net::UnixListener;

    use super::*;
    use crate::cgroup::CgroupSet;
    use crate::clock;
    use crate::disconnect::tests::stopping_spec;
    use crate::record::Contact;

    #[test]
    fn stops_and_marks_disconnected_container() {
        let home = tempfile::tempdir().unwrap();
        let timeouts = home.path().join("disconnect-timeouts");
        let attempt = home.path().join("attempt");
        fs::create_dir(&timeouts).unwrap();
        fs::create_dir(&attempt).unwrap();

        let contact = home.path().join("contact");
        let last_contact = Contact::new(clock::boot_ms(), boot_id().unwrap());
        fs::write(&contact, last_contact.encode()).unwrap();
        let spec = stopping_spec(500, 2_000, &contact);
        let record = ContainerTimeout {
            container: "c1".to_owned(),
            dir: attempt.clone(),
            init: None,
            cgroups: CgroupSet::default(),
            spec,
        };
        record.write_atomically(&timeout_file(&timeouts, "c1")).unwrap();

        let socket = home.path().join("engine.sock");
        let engine = UnixListener::bind(&socket).unwrap();
        let dir = timeouts.clone();
        let monitor_thread = thread::spawn(move || monitor(&dir, &socket));

        let (mut stream, _) = engine.accept().unwrap();
        let mut line = String::new();
        io::BufReader::new(&stream).read_line(&mut line).unwrap();
        assert_eq!(line, "POST /containers/c1/stop?t=2 HTTP/1.1\r\n");
        assert!(is_monitored(&timeouts), "the monitor holds the lock");
        assert!(attempt.join(DISCONNECTED_FILE).exists());

        stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").unwrap();
        let deadline = Instant::now() + Duration::from_secs(20);
        while timeout_file(&timeouts, "c1").exists() {
            assert!(Instant::now() < deadline, "the stopped container's timeout record was not removed");
            thread::sleep(Duration::from_millis(10));
        }
        assert!(attempt.join(DISCONNECTED_FILE).exists());

        // The monitor exits after its idle timeout, which the test does not wait for.
        drop(monitor_thread);
    }
}
