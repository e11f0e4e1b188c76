//! Kills the holder of a service's leader lock before its session can expire (`docs/design/services.md#fencing`).
//!
//! A task holds the lock through a session, which must be renewed with the servers. If renewals stop, as in a
//! network partition, the servers give the lock to another instance. The old leader must be dead by then, or
//! the service would have two. A fence is the deadline at which its own node kills it.
//!
//! The node's service proxy records the deadline on the boot clock, and extends it with each renewal, through
//! `Fence::try_lock` and `FenceGuard::set`. A watchdog process and a thread of the proxy both poll the
//! record, so either can fail. They kill the task's init, which makes the kernel kill its PID namespace
//! (pid_namespaces(7)). That involves neither the agent, nor the shim, nor the container engine.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::sync_channel;
use std::time::Duration;
use std::{io, thread};

use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};

use crate::process::{Pidfd, Process, boot_id};
use crate::record::Record;
use crate::{SHIM, clock, fault};

/// Runs the shim as a watchdog. Followed by the directory of a fence.
pub(crate) const WATCHDOG_FLAG: &str = "--fence";
/// Created in the attempt's directory before its task is killed.
const FENCED_FILE: &str = "fenced";
/// Takes the place of [`FENCED_FILE`] if the disk is full or hangs. It is on tmpfs, and mirrors the paths of such attempts.
const FENCED_FALLBACK_DIR: &str = "/run/berth-fenced";
/// Has a directory for each running task that has held a lock. It is on tmpfs, so a hung disk delays nothing.
const ROOT: &str = "/run/berth-fences";
const RECORD_FILE: &str = "fence.rec";
/// Locked for as long as a watchdog process runs.
const WATCHDOG_FILE: &str = "watchdog";
/// The number of fences that a tenant may have on a host. Each has a process and a thread outside the tenant's quota.
const FENCES_PER_TENANT_MAX: usize = 64;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long [`FENCED_FILE`] may delay the kill.
const DISK_TIMEOUT: Duration = Duration::from_millis(100);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deadline {
    /// The session that holds the lock.
    #[serde(rename = "session")]
    pub session: u64,
    /// When the task is killed, in milliseconds since boot.
    #[serde(rename = "at_ms")]
    pub at_ms: u64,
}

/// The fence of one task. Its state is in files, which successive proxies share.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Fence {
    #[serde(rename = "tenant")]
    tenant: String,
    #[serde(rename = "init")]
    init: Process,
    #[serde(rename = "boot_id")]
    boot_id: String,
    #[serde(rename = "attempt_dir")]
    attempt_dir: PathBuf,
}

/// Exclusive access to a fence that is being enforced.
#[derive(Debug)]
pub struct FenceGuard {
    record: FenceRecord,
    _lock: File,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct FenceRecord {
    #[serde(rename = "fence")]
    fence: Fence,
    #[serde(rename = "deadline")]
    deadline: Option<Deadline>,
}

impl Fence {
    /// Returns the fence of a tenant's task whose PID 1 is `init`, or an error if that process has exited.
    pub fn of(tenant: String, init: Process, attempt_dir: PathBuf) -> io::Result<Fence> {
        init.open()?;
        Ok(Fence { tenant, init, boot_id: boot_id()?, attempt_dir })
    }

    /// Returns false if the fence was never locked, and so has no deadline.
    pub fn exists(&self) -> io::Result<bool> {
        berth_durable::exists(self.dir())
    }

    /// Starts the watchdog unless it is running. Returns `None` if someone else has the guard.
    pub fn try_lock(&self) -> io::Result<Option<FenceGuard>> {
        let dir = self.dir();
        let init = self.init.open()?;
        self.check_share()?;

        DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
        let Some(lock) = try_lock(File::open(&dir)?)? else { return Ok(None) };
        if !dir.join(RECORD_FILE).try_exists()? {
            FenceRecord { fence: self.clone(), deadline: None }.save()?;
        }

        let record = FenceRecord::load(&dir)?;
        if let Some(watchdog) = record.spawn_watchdog()? {
            record.spawn_thread(init, Some(watchdog))?;
        }
        Ok(Some(FenceGuard { record, _lock: lock }))
    }

    /// Returns an error of the kind `QuotaExceeded` if the fence needs a watchdog, and its tenant may have no more.
    pub fn check_share(&self) -> io::Result<()> {
        if self.exists()? {
            return Ok(());
        }

        let fences: Vec<String> =
            list_fences()?.iter().map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
        let owners = fences.iter().map(String::as_str).map(berth_shares::name_in);
        if berth_shares::has_room(berth_shares::name_in(&self.tenant), owners, FENCES_PER_TENANT_MAX) {
            return Ok(());
        }

        Err(io::Error::new(
            io::ErrorKind::QuotaExceeded,
            format!(
                "its tenant has used its part of {FENCES_PER_TENANT_MAX} leaders on this node, which is the limit; spread the \
             services over more nodes"
            ),
        ))
    }

    fn dir(&self) -> PathBuf {
        let Fence { tenant, init, boot_id, .. } = self;
        Path::new(ROOT).join(format!("{tenant}@{}.{}.{boot_id}", init.pid, init.start_ticks))
    }

    /// Opens the task's init. If that has exited, removes the fence and returns `NotFound`.
    fn open(&self) -> io::Result<Pidfd> {
        let init =
            if self.boot_id == boot_id()? { self.init.open() } else { Err(io::ErrorKind::NotFound.into()) };
        if init.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
            let _ = fs::remove_dir_all(self.dir());
        }
        init
    }
}

impl FenceGuard {
    pub fn deadline(&self) -> Option<Deadline> {
        self.record.deadline
    }

    /// Arms the fence, or disarms it with `None`.
    pub fn set(mut self, deadline: Option<Deadline>) -> io::Result<()> {
        self.record.deadline = deadline;
        self.record.save()
    }
}

/// Enforces the fences that earlier proxies have left, and restarts their watchdogs if necessary.
pub fn recover() -> io::Result<()> {
    let mut result = Ok(());
    let adopt = |record: FenceRecord| {
        let init = record.fence.open()?;
        let watchdog = record.spawn_watchdog()?;
        record.spawn_thread(init, watchdog)
    };

    // One failure must not leave the other fences unenforced.
    for entry in fault::retry_briefly(list_fences)? {
        if let Err(error) = fault::retry_briefly(|| FenceRecord::load(&entry.path()).and_then(adopt))
            && error.kind() != io::ErrorKind::NotFound
        {
            result = Err(error);
        }
    }
    result
}

fn list_fences() -> io::Result<Vec<fs::DirEntry>> {
    fault::if_visible(fs::read_dir(ROOT))?.into_iter().flatten().collect()
}

pub(crate) fn run_watchdog(dir: &Path) -> io::Result<()> {
    let record = fault::retry(|| FenceRecord::load(dir))?;
    record.enforce(&fault::retry(|| record.fence.open())?);
    Ok(())
}

impl FenceRecord {
    fn load(dir: &Path) -> io::Result<FenceRecord> {
        FenceRecord::decode(&fs::read(dir.join(RECORD_FILE))?).map_err(io::Error::other)
    }

    /// Replaces the file without fsync, because no task survives a reboot.
    fn save(&self) -> io::Result<()> {
        let path = self.fence.dir().join(RECORD_FILE);
        let temporary = path.with_extension("tmp");
        fs::write(&temporary, self.encode())?;
        fs::rename(temporary, path)
    }

    /// Returns `None` if a watchdog is already running.
    fn spawn_watchdog(&self) -> io::Result<Option<Child>> {
        let dir = self.fence.dir();
        let Some(lock) = try_lock(File::create(dir.join(WATCHDOG_FILE))?)? else { return Ok(None) };

        // The watchdog inherits the lock as its stdin, and so holds it until it exits.
        let mut command = Command::new("/proc/self/exe");
        command.arg0("berth").args([SHIM, WATCHDOG_FLAG]).arg(dir).env_clear().process_group(0);
        command.stdin(lock).stdout(Stdio::null()).stderr(Stdio::null()).spawn().map(Some)
    }

    /// Enforces the deadline in this process too, and then reaps the watchdog.
    fn spawn_thread(&self, init: Pidfd, watchdog: Option<Child>) -> io::Result<()> {
        let record = self.clone();
        let enforce = move || {
            record.enforce(&init);
            watchdog.map(|mut watchdog| watchdog.wait())
        };
        thread::Builder::new().name("fence".to_owned()).spawn(enforce).map(drop)
    }

    /// Returns when the task has exited or has been killed.
    fn enforce(&self, init: &Pidfd) {
        let dir = self.fence.dir();
        let mut deadline = self.deadline;
        while !init.exits_within(POLL_INTERVAL) {
            // Read the clock before the record. In the other order, a long pause between the two reads could
            // kill the task for a deadline that was extended during the pause.
            let now_ms = clock::boot_ms();
            // If the record cannot be read, the last known deadline still applies.
            if let Ok(record) = FenceRecord::load(&dir) {
                deadline = record.deadline;
            }

            if deadline.is_some_and(|deadline| deadline.at_ms <= now_ms) {
                mark_as_fenced(&self.fence.attempt_dir);
                // Repeat until the signal is sent, or the task is gone anyway.
                while init.signal(Signal::SIGKILL as i32).is_err() && !init.exits_within(POLL_INTERVAL) {}
                break;
            }
        }

        let _ = fs::remove_dir_all(dir);
    }
}

/// Returns true if a fence has killed the task of the attempt in `attempt_dir`.
///
/// # Errors
/// Fails if the attempt's directory cannot be read.
pub fn was_fenced(attempt_dir: &Path) -> io::Result<bool> {
    // A user who cannot read the fallback directory cannot have written a marker there either.
    if fault::if_visible(fallback_marker(attempt_dir).metadata())?.is_some() {
        return Ok(true);
    }
    attempt_dir.join(FENCED_FILE).try_exists()
}

/// Creates the marker that `was_fenced` finds. Without it, the agent would take the kill for a crash, and
/// restart the task.
///
/// Another thread creates the file, so that a hung disk cannot hold up the kill.
fn mark_as_fenced(attempt_dir: &Path) {
    let marker = attempt_dir.join(FENCED_FILE);
    let (done, is_done) = sync_channel(1);
    let _ = thread::Builder::new().spawn(move || done.send(File::create(marker).is_ok()));

    if is_done.recv_timeout(DISK_TIMEOUT) != Ok(true) {
        // The kill must go ahead even if this fails too.
        let _ = fault::create_dir_all(fallback_marker(attempt_dir));
    }
}

fn fallback_marker(attempt_dir: &Path) -> PathBuf {
    Path::new(FENCED_FALLBACK_DIR).join(attempt_dir.strip_prefix("/").unwrap_or(attempt_dir))
}

impl Record for FenceRecord {
    const KIND: &'static str = "fence";
}

/// Takes a flock(2) lock. Returns `None` if someone else holds it.
pub(crate) fn try_lock(file: File) -> io::Result<Option<File>> {
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kill_is_marked_even_if_the_attempt_directory_cannot_be_written() {
        if !berth_test_support::Capability::OtherUsers.require() {
            return;
        }
        let parent = tempfile::tempdir().unwrap();
        let missing = parent.path().join("attempt");
        assert!(!was_fenced(&missing).unwrap());

        mark_as_fenced(&missing);
        assert!(was_fenced(&missing).unwrap());
        fs::remove_dir_all(fallback_marker(parent.path())).unwrap();
    }

    #[test]
    fn each_tenant_has_its_own_limit_on_watchdogs() {
        if !berth_test_support::Capability::OtherUsers.require() {
            return;
        }
        let tenant = format!("test-{}", std::process::id());
        let fence =
            |tenant: &str| Fence::of(tenant.to_owned(), Process::current().unwrap(), PathBuf::new()).unwrap();
        let dirs =
            Vec::from_iter((0..FENCES_PER_TENANT_MAX).map(|number| format!("{ROOT}/{tenant}@{number}")));
        dirs.iter().try_for_each(fs::create_dir_all).unwrap();

        let refused = fence(&tenant).try_lock().map(drop);
        let of_other = fence(&format!("{tenant}-other")).check_share();
        dirs.iter().try_for_each(fs::remove_dir).unwrap();

        assert!(refused.unwrap_err().to_string().contains("which is the limit"));
        of_other.unwrap();
    }
}
