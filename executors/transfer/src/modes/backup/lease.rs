//! Leases that keep the deletion of unreferenced objects apart from running backups (`docs/design/transfers.md#leases`).
//!
//! A running backup relies on objects that no manifest names yet, which a concurrent *sweep* would delete as
//! garbage. So each of them announces itself with a file in the backup location. A process writes its own
//! lease and then lists the others, so of two processes at least one sees the other. A backup then waits for
//! the sweep, whereas a sweep is skipped.
//!
//! ```text
//! leases/backup.HOST.PID.ID           the lease; another process breaks it by deleting this file
//! leases/backup.HOST.PID.ID_alive-N   its Nth renewal
//! leases/backup.HOST.PID.ID_done      written by a holder that has finished, but may not delete
//! ```
//!
//! A lease may be broken if its holder is done, has exited, or has not renewed it for five minutes. Renewals go
//! to other files, so a holder that was only paused cannot recreate a broken lease, and finds out that it has
//! lost it. No file is ever overwritten, and a backup needs to delete none (`docs/design/transfers.md#retention`).

use std::collections::HashMap;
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

/// Separates the name of a lease from the suffix of its other files.
const SEPARATOR: char = '_';
const DONE_SUFFIX: &str = "_done";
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

/// The result of an operation under a lease.
#[derive(Debug)]
pub(super) struct Held<T> {
    pub(super) value: T,
    /// The result of deleting the lease afterwards.
    pub(super) released: Result<(), Error>,
}

#[derive(Debug)]
pub(super) struct Lease {
    directory: Directory,
    purpose: Purpose,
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
    ) -> Result<Held<T>, Error> {
        let name = format!("{}{}.{}.{}", purpose.prefix(), host(), std::process::id(), super::random_id());
        let lease =
            &Lease { directory: repository.leases(), purpose, name, renewed: Mutex::new(Timestamp::now()) };
        lease.directory.touch(&lease.name, None)?;

        let (stop, stopped) = sync_channel::<()>(0);
        let result = thread::scope(|scope| {
            // Dropping the sender ends the renewals, before the scope waits for their thread.
            let _stop = stop;
            scope.spawn(move || {
                let mut number = 0;
                while stopped.recv_timeout(RENEWAL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    // A failed renewal is not fatal here. The holder calls `ensure_unbroken` or
                    // `ensure_fresh` before it relies on the lease.
                    number += 1;
                    if let Err(error) = lease.renew(number) {
                        tracing::debug!(kind = ?error.kind, "cannot renew the backup's lease");
                    }
                }
            });
            operation(lease)
        });

        let released = lease.release();
        Ok(Held { value: result?, released })
    }

    fn files(&self) -> Result<Vec<Entry>, Error> {
        self.directory.files().collect()
    }

    fn renew(&self, number: u64) -> Result<(), Error> {
        let now = Timestamp::now();
        let heartbeat = format!("{}{SEPARATOR}alive-{number}", self.name);
        self.directory.touch(&heartbeat, None)?;

        let files = self.files()?;
        if files.iter().all(|file| file.path != self.name) {
            return Err(lost());
        }
        // A backup that may not delete ignores a sweep's expired lease, so a late renewal must not revive it.
        if self.purpose == Purpose::Sweep {
            self.ensure_fresh()?;
        }
        *self.renewed.lock().unwrap_or_else(PoisonError::into_inner) = now;

        let is_superseded =
            |file: &&Entry| lease_of(file) == self.name && file.path != self.name && file.path != heartbeat;
        files.iter().filter(is_superseded).try_for_each(|file| self.directory.remove(file))
    }

    /// Deletes the lease. If that fails, marks it as done, so that it holds up nobody until it expires.
    fn release(&self) -> Result<(), Error> {
        let released = self.files().and_then(|files| {
            let mut own = files.iter().filter(|file| lease_of(file) == self.name);
            own.try_for_each(|file| self.directory.remove(file))
        });

        if released.is_err()
            && let Err(error) = self.directory.touch(&format!("{}{DONE_SUFFIX}", self.name), None)
        {
            tracing::debug!(kind = ?error.kind, "cannot mark the backup's lease as done");
        }
        released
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
        let mut leases: HashMap<&str, Vec<&Entry>> = HashMap::new();
        for file in &files {
            leases.entry(lease_of(file)).or_default().push(file);
        }
        let renewed = |files: &[&Entry]| files.iter().filter_map(|file| file.modified).max();

        // Use the modification time of this process's own lease as the current time. All times then come from
        // the store's clock, so the holders' clocks need not agree.
        let now = leases.remove(self.name.as_str()).and_then(|own| renewed(&own)).ok_or_else(lost)?;

        let mut has_other_holder = false;
        for (name, files) in leases.iter().filter(|(name, _)| name.starts_with(purpose.prefix())) {
            let is_done = files.iter().any(|file| file.path.ends_with(DONE_SUFFIX));
            let has_expired = renewed(files).is_some_and(|time| now.duration_since(time) > EXPIRY);
            if !is_done && !has_expired && !has_exited(name) {
                has_other_holder = true;
                continue;
            }

            // A backup finds out that it has lost its lease only from the deletion, whereas a sweep has stopped
            // by itself, and so has a holder that is done.
            match files.iter().try_for_each(|file| self.directory.remove(file)) {
                Err(error) if is_done || purpose == Purpose::Sweep => {
                    tracing::debug!(kind = ?error.kind, "cannot delete an abandoned lease");
                }
                removed => removed?,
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

fn lease_of(file: &Entry) -> &str {
    file.path.split_once(SEPARATOR).map_or(&file.path, |(name, _)| name)
}

pub(super) fn lost() -> Error {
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
