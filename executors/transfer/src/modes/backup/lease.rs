//! Leases that keep the deletion of unreferenced objects apart from running backups (ADR 69).
//!
//! A running backup relies on objects that no manifest names yet, which a concurrent *sweep* would delete as
//! garbage. So each of them announces itself with a file in the backup location. A process writes its own
//! lease and then lists the others, so of two processes at least one sees the other. A backup then waits for
//! the sweep, whereas a sweep is skipped.
//!
//! ```text
//! leases/backup.HOST.PID.ID         never changes; another process breaks the lease by deleting it
//! leases/backup.HOST.PID.ID.alive   rewritten while the process works
//! ```
//!
//! A lease may be broken if its holder has exited, or has not renewed it for five minutes. Renewals go to the
//! second file, so a holder that was only paused cannot recreate a broken lease, and finds out that it has
//! lost it.

use std::fs;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};

use super::repository::{Directory, Repository};
use crate::error::{Error, Kind};
use crate::store::Entry;
use crate::task::{progress, shutdown};

const HEARTBEAT_SUFFIX: &str = ".alive";
const RENEWAL_INTERVAL: Duration = Duration::from_secs(30);
/// Time after the last renewal at which others may break a lease.
const EXPIRY: SignedDuration = SignedDuration::from_mins(5);
/// Time after the last renewal at which a sweep stops deleting. The margin until `EXPIRY` lets its requests
/// in flight finish before anyone can break the lease.
const VALIDITY: SignedDuration = SignedDuration::from_mins(2);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// Relies on objects that no manifest names yet.
    Backup,
    /// Deletes the objects that no manifest names.
    Sweep,
}

impl Purpose {
    fn prefix(self) -> &'static str {
        match self {
            Purpose::Backup => "backup.",
            Purpose::Sweep => "sweep.",
        }
    }
}

/// A lease, which is released on drop.
#[derive(Debug)]
pub(super) struct Lease {
    directory: Directory,
    name: String,
    /// When the lease was taken or last renewed. This is wall-clock time, because the monotonic clock stops
    /// while the machine is suspended.
    renewed: Mutex<Timestamp>,
}

impl Lease {
    /// Takes a lease and renews it while `operation` runs.
    pub(super) fn hold<T>(
        repository: &Repository,
        purpose: Purpose,
        operation: impl FnOnce(&Lease) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let name = format!("{}{}.{}.{}", purpose.prefix(), host(), std::process::id(), super::random_id());
        let lease = &Lease { directory: repository.leases(), name, renewed: Mutex::new(Timestamp::now()) };
        lease.directory.touch(&lease.name, None)?;

        let (stop, stopped) = sync_channel::<()>(0);
        thread::scope(|scope| {
            // Dropping the sender ends the renewals, before the scope waits for their thread.
            let _stop = stop;
            scope.spawn(move || {
                while stopped.recv_timeout(RENEWAL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    // A failed renewal is not fatal here. The holder calls `ensure_unbroken` or
                    // `ensure_fresh` before it relies on the lease.
                    if let Err(error) = lease.renew() {
                        tracing::debug!(kind = ?error.kind, "cannot renew the backup's lease");
                    }
                }
            });
            operation(lease)
        })
    }

    fn files(&self) -> Result<Vec<Entry>, Error> {
        self.directory.files().collect()
    }

    fn renew(&self) -> Result<(), Error> {
        let now = Timestamp::now();
        let heartbeat = format!("{}{HEARTBEAT_SUFFIX}", self.name);
        let existing = self.files()?.into_iter().find(|file| file.path == heartbeat);
        self.directory.touch(&heartbeat, existing.as_ref())?;

        self.ensure_unbroken()?;
        *self.renewed.lock().unwrap_or_else(PoisonError::into_inner) = now;
        Ok(())
    }

    /// Asks the store whether the lease has been held without interruption.
    pub(super) fn ensure_unbroken(&self) -> Result<(), Error> {
        let exists = self.files()?.iter().any(|file| file.path == self.name);
        if exists { Ok(()) } else { Err(lost()) }
    }

    /// Checks, without a request, that nobody may break the lease for some time yet.
    pub(super) fn ensure_fresh(&self) -> Result<(), Error> {
        let renewed = *self.renewed.lock().unwrap_or_else(PoisonError::into_inner);
        if Timestamp::now().duration_since(renewed) < VALIDITY { Ok(()) } else { Err(lost()) }
    }

    /// Returns `true` if another process holds a lease for `purpose`. Breaks the abandoned ones.
    pub(super) fn has_other_holder(&self, purpose: Purpose) -> Result<bool, Error> {
        let files = self.files()?;
        let renewed = |name: &str| {
            files.iter().filter(|file| lease_of(file) == name).filter_map(|file| file.modified).max()
        };

        // Use the modification time of this process's own lease as the current time. All times then come from
        // the store's clock, so the holders' clocks need not agree.
        let now = renewed(&self.name).ok_or_else(lost)?;

        let mut has_other_holder = false;
        for file in files.iter().filter(|file| file.path.starts_with(purpose.prefix())) {
            let name = lease_of(file);
            let has_expired = || renewed(name).is_some_and(|time| now.duration_since(time) > EXPIRY);
            if has_exited(name) || has_expired() {
                self.directory.remove(file)?;
            } else {
                has_other_holder = true;
            }
        }
        Ok(has_other_holder)
    }

    /// Waits until no other process deletes objects.
    pub(super) fn wait_for_sweeps(&self) -> Result<(), Error> {
        while self.has_other_holder(Purpose::Sweep)? {
            progress::note("waiting for another backup to delete unreferenced objects");
            shutdown::sleep(POLL_INTERVAL)?;
        }
        Ok(())
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        // A lease that cannot be deleted expires.
        let files = self.files().unwrap_or_else(|error| {
            tracing::debug!(kind = ?error.kind, "cannot list the backup's leases");
            Vec::new()
        });

        for file in files.iter().filter(|file| lease_of(file) == self.name) {
            if let Err(error) = self.directory.remove(file) {
                tracing::debug!(kind = ?error.kind, "cannot delete the backup's lease");
            }
        }
    }
}

fn lease_of(file: &Entry) -> &str {
    file.path.strip_suffix(HEARTBEAT_SUFFIX).unwrap_or(&file.path)
}

fn lost() -> Error {
    let cause = "its lease has expired, so objects may have been deleted; run it again to resume";
    Error::new(Kind::Unavailable, format!("cannot complete the backup: {cause}"))
}

/// Identifies the scope of process IDs: this boot and this PID namespace. It is random if they are unknown.
fn host() -> String {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok();
    match boot.zip(fs::read_link("/proc/self/ns/pid").ok()) {
        Some((boot, namespace)) => super::short_hash(&format!("{boot}{}", namespace.display())),
        None => super::random_id(),
    }
}

/// Returns `true` if the holder of a lease ran on this host and is gone, so there is no need to wait.
fn has_exited(name: &str) -> bool {
    let mut fields = name.split('.').skip(1);
    let is_local = fields.next() == Some(&host());
    let pid = fields.next().and_then(|pid| pid.parse().ok()).filter(|pid| *pid > 0).and_then(Pid::from_raw);
    is_local && pid.is_some_and(|pid| test_kill_process(pid) == Err(Errno::SRCH))
}
