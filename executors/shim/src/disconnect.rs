//! The disconnect timeout: how long a task may run without contact with the servers. It is enforced even when
//! no agent is running. For an `exec` task, the shim enforces it, with `watchdog` as a fallback. For Docker,
//! see [`crate::monitor`].
//!
//! The agent writes the time of its last contact to a file about once a second. During a maintenance window
//! that time is in the future, and it moves backward if the window ends early. A shim reads the file when the
//! timeout appears to have expired, and periodically while the time is in the future. A restarted agent
//! writes the same file.
//!
//! A task with a freeze limit is frozen when its timeout expires, and thawed once the file gives it a new deadline
//! (`docs/design/agent.md#freezing`).
//!
//! The timeout exists because the servers eventually start a disconnected node's tasks elsewhere, and two
//! copies must not run at once. For example, with the last contact at 100 s, a timeout of 60 s and 1 s of
//! slack, the deadline is 161 s. Without a freeze limit, the task is stopped then. With a limit of an hour,
//! it is frozen then, and killed at 3,761 s unless it has been thawed.

use std::io;
use std::time::{Duration, Instant};

use crate::cgroup::CgroupSet;
use crate::record::{Contact, DisconnectSpec, Record};
use crate::{clock, fault};

/// Extra time added to the timeout, so that a running agent stops the task first and can report the reason.
const SLACK_MS: u64 = 1_000;
/// Maximum time between checks. Kept short, because the timeout keeps running while the host is suspended,
/// but sleeps do not.
const SLEEP_MAX: Duration = Duration::from_secs(10);
/// Delay before rereading an unreadable file, which may be in the middle of a write.
const READ_RETRY_DELAY: Duration = Duration::from_millis(50);
const READ_RETRIES: u32 = 20;
/// Interval at which the contact file is read while the task is frozen.
const THAW_CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl DisconnectSpec {
    /// Returns the time until which the task may run, in milliseconds since boot.
    ///
    /// An attempt that is listed as expired keeps its old deadline even after contact resumes, because the
    /// servers may have replaced it. The agent takes it off the list once they confirm that it should run.
    pub fn deadline_ms(&self, contact: &Contact) -> u64 {
        contact.expired.get(&self.attempt).copied().unwrap_or_else(|| self.deadline_after(contact.at_ms))
    }

    fn deadline_after(&self, contact_ms: u64) -> u64 {
        contact_ms.saturating_add(self.timeout_ms).saturating_add(SLACK_MS)
    }
}

/// The disconnect timeout of a running task.
#[derive(Debug)]
pub(crate) struct DisconnectTimeout {
    spec: DisconnectSpec,
    boot_id: String,
    /// The task's cgroups. Without them, it cannot be frozen.
    pub(crate) cgroups: CgroupSet,
    is_frozen: bool,
    /// The time until which the task may run, in milliseconds since boot.
    deadline_ms: u64,
    /// True until the deadline is known, if the first read of the contact file has failed.
    is_assumed: bool,
    /// Number of consecutive failed reads.
    failed_reads: u32,
    next_check: Instant,
}

impl DisconnectTimeout {
    /// Creates a timeout that counts from the last contact with the servers, not from now, because the launch
    /// may have been queued for a long time. While the contact file is unreadable, counts from now.
    pub(crate) fn new(spec: DisconnectSpec, boot_id: String, cgroups: CgroupSet) -> DisconnectTimeout {
        let found = read_deadline(&spec, &boot_id);
        let is_assumed = found.is_err();
        let deadline_ms = found.ok().flatten().unwrap_or_else(|| spec.deadline_after(clock::boot_ms()));
        let next_check = Instant::now();
        DisconnectTimeout {
            spec,
            boot_id,
            cgroups,
            is_frozen: false,
            deadline_ms,
            is_assumed,
            failed_reads: 0,
            next_check,
        }
    }

    /// Like [`DisconnectTimeout::new`], for a task that another process may have frozen.
    pub(crate) fn take_over(spec: DisconnectSpec, boot_id: String, cgroups: CgroupSet) -> DisconnectTimeout {
        let mut timeout = DisconnectTimeout::new(spec, boot_id, cgroups);
        // Thawing a task that is not frozen does no harm.
        if fault::retry_briefly(|| timeout.cgroups.is_frozen()).unwrap_or(true) {
            timeout.is_frozen = true;
            // An unreadable contact file must not thaw the task.
            timeout.deadline_ms = clock::boot_ms();
        }
        timeout
    }

    /// Returns when to call [`DisconnectTimeout::enforce`] next.
    pub(crate) fn next_check(&self) -> Instant {
        self.next_check
    }

    pub(crate) fn is_frozen(&self) -> bool {
        self.is_frozen
    }

    /// Returns the grace period between the stop signal and SIGKILL. A frozen task gets none, because it must not run.
    pub(crate) fn grace(&self) -> Duration {
        if self.is_frozen { Duration::ZERO } else { Duration::from_millis(self.spec.grace_ms) }
    }

    /// Freezes or thaws the task if that is due. Returns true if the caller must stop it.
    pub(crate) fn enforce(&mut self) -> bool {
        let now = Instant::now();
        if now < self.next_check {
            return false;
        }
        match self.enforce_at(clock::boot_ms()) {
            Some(delay) => {
                self.next_check = now + delay;
                false
            }
            None => true,
        }
    }

    /// Returns the delay until the next check, or `None` if the task must be stopped.
    fn enforce_at(&mut self, now_ms: u64) -> Option<Duration> {
        // The deadline is more than a whole timeout away only if the contact time is in the future. Only then
        // can it move backward, so otherwise the file need not be read before the deadline.
        let is_in_maintenance = self.deadline_ms > self.spec.deadline_after(now_ms);
        if self.deadline_ms <= now_ms || is_in_maintenance || self.is_assumed {
            match read_deadline(&self.spec, &self.boot_id) {
                Ok(Some(deadline_ms)) => {
                    self.deadline_ms = deadline_ms;
                    self.is_assumed = false;
                    self.failed_reads = 0;
                }
                Ok(None) | Err(_) if self.failed_reads < READ_RETRIES => {
                    self.failed_reads += 1;
                    return Some(READ_RETRY_DELAY);
                }
                // Contact that cannot be shown does not count.
                Ok(None) | Err(_) => {}
            }
        } else if self.deadline_ms - now_ms < self.spec.deadline_after(0) / 2
            && let Ok(Some(deadline_ms)) = read_deadline(&self.spec, &self.boot_id)
        {
            // Reading it early as well means that a passing error at the deadline does not stop the task.
            self.deadline_ms = self.deadline_ms.max(deadline_ms);
        }

        if now_ms < self.deadline_ms {
            match self.set_frozen(false) {
                Err(error) if fault::is_node_error(&error) => return Some(THAW_CHECK_INTERVAL),
                thawed => thawed.ok()?,
            }
            return Some(Duration::from_millis(self.deadline_ms - now_ms).min(SLEEP_MAX));
        }

        // The deadline has passed. The task must stop if it has no freeze limit, cannot be frozen, or has
        // reached that limit.
        let freeze_limit_ms = self.spec.freeze_limit_ms?;
        self.set_frozen(true).ok()?;
        (now_ms - self.deadline_ms < freeze_limit_ms).then_some(THAW_CHECK_INTERVAL)
    }

    fn set_frozen(&mut self, is_frozen: bool) -> io::Result<()> {
        // Freezing is repeated, in case a container engine has thawed the cgroup.
        if is_frozen || self.is_frozen {
            fault::retry_briefly(|| self.cgroups.freeze(is_frozen))?;
            self.is_frozen = is_frozen;
        }
        Ok(())
    }
}

/// Returns `None` if the contact file is missing, incomplete or from another boot.
fn read_deadline(spec: &DisconnectSpec, boot_id: &str) -> io::Result<Option<u64>> {
    let contact = Contact::find(&spec.contact)?.filter(|contact| contact.boot_id == boot_id);
    Ok(contact.map(|contact| spec.deadline_ms(&contact)))
}

#[cfg(test)]
pub(crate) mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;

    const BOOT: &str = "this boot";

    fn contact(at_ms: u64, boot_id: &str) -> Vec<u8> {
        Contact::new(at_ms, boot_id.to_owned()).encode()
    }

    /// Returns the spec of attempt 1, which is never frozen.
    pub(crate) fn stopping_spec(timeout_ms: u64, grace_ms: u64, contact: &Path) -> DisconnectSpec {
        DisconnectSpec {
            attempt: 1,
            timeout_ms,
            freeze_limit_ms: None,
            grace_ms,
            contact: contact.to_owned(),
        }
    }

    pub(crate) fn without_cgroups(spec: DisconnectSpec) -> DisconnectTimeout {
        DisconnectTimeout::new(spec, BOOT.to_owned(), CgroupSet::default())
    }

    /// Returns a timeout that expires at 6 s, and whose freeze limit is a minute.
    fn freezing(file: &Path, cgroups: CgroupSet) -> DisconnectTimeout {
        fs::write(file, contact(0, BOOT)).unwrap();
        let spec = DisconnectSpec { freeze_limit_ms: Some(60_000), ..stopping_spec(5_000, 2_000, file) };
        DisconnectTimeout::new(spec, BOOT.to_owned(), cgroups)
    }

    #[test]
    fn freezes_until_confirmed_or_until_the_limit_on_both_cgroup_versions() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("contact");
        let v1 = CgroupSet { unified: None, v1: [("freezer".to_owned(), dir.path().into())].into() };
        let v2 = CgroupSet { unified: Some(dir.path().into()), ..CgroupSet::default() };
        for cgroups in [v1, v2] {
            let mut timeout = freezing(&file, cgroups.clone());
            let mut is_frozen_at = |now_ms| timeout.enforce_at(now_ms).map(|_| cgroups.is_frozen().unwrap());
            assert_eq!(is_frozen_at(5_999), Some(false));
            assert_eq!(is_frozen_at(6_000), Some(true));

            let unconfirmed =
                Contact { expired: [(1, 5_000)].into(), ..Contact::new(20_000, BOOT.to_owned()) };
            fs::write(&file, unconfirmed.encode()).unwrap();
            assert_eq!(is_frozen_at(20_000), Some(true));

            fs::write(&file, Contact { expired: [(2, 5_000)].into(), ..unconfirmed }.encode()).unwrap();
            assert_eq!(is_frozen_at(21_000), Some(false));

            assert_eq!(is_frozen_at(85_999), Some(true));
            assert_eq!(is_frozen_at(86_000), None);
            assert!(cgroups.is_frozen().unwrap());
            assert_eq!(timeout.grace(), Duration::ZERO);
        }
    }

    #[test]
    fn task_that_cannot_be_frozen_is_stopped_with_its_grace_period() {
        let dir = tempfile::tempdir().unwrap();
        let mut timeout = freezing(&dir.path().join("contact"), CgroupSet::default());
        assert_eq!(timeout.enforce_at(6_000), None);
        assert_eq!(timeout.grace(), Duration::from_secs(2));
    }

    #[test]
    fn expires_relative_to_latest_contact() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("contact");
        let spec = stopping_spec(5_000, 0, &file);
        let mut timeout = DisconnectTimeout { deadline_ms: 7_000, ..without_cgroups(spec) };
        fs::write(&file, contact(1_000, BOOT)).unwrap();
        assert_eq!(timeout.enforce_at(1_000), Some(Duration::from_secs(6)));
        fs::write(&file, contact(6_800, BOOT)).unwrap();
        assert_eq!(timeout.enforce_at(7_000), Some(Duration::from_millis(5_800)));
        assert_eq!(timeout.enforce_at(12_799), Some(Duration::from_millis(1)));
        assert_eq!(timeout.enforce_at(12_800), None);
    }

    #[test]
    fn maintenance_window_ending_early_shortens_deadline() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("contact");
        fs::write(&file, contact(7_200_000, BOOT)).unwrap();
        let spec = stopping_spec(5_000, 0, &file);
        let mut timeout = without_cgroups(spec);
        assert_eq!(timeout.enforce_at(1_000), Some(SLEEP_MAX), "the maintenance window lasts two hours");
        fs::write(&file, contact(2_000, BOOT)).unwrap();
        assert_eq!(timeout.enforce_at(7_999), Some(Duration::from_millis(1)));
        assert_eq!(timeout.enforce_at(8_000), None);
    }

    #[test]
    fn retries_torn_read_but_expires_if_file_stays_unreadable() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("contact");
        let spec = stopping_spec(5_000, 0, &file);
        let mut timeout = DisconnectTimeout { deadline_ms: 6_000, ..without_cgroups(spec) };

        fs::write(&file, &contact(5_500, BOOT)[..30]).unwrap();
        assert_eq!(timeout.enforce_at(6_000), Some(READ_RETRY_DELAY));

        // The new deadline is 11,500 ms: the contact at 5,500, a timeout of 5,000 and a slack of 1,000.
        fs::write(&file, contact(5_500, BOOT)).unwrap();
        assert_eq!(timeout.enforce_at(6_050), Some(Duration::from_millis(5_450)));

        // A contact from another boot counts as unreadable, so the retries run out.
        fs::write(&file, contact(11_000, "another boot")).unwrap();
        let retries = (0..100).take_while(|retry| timeout.enforce_at(12_000 + retry).is_some()).count();
        assert_eq!(retries, 20);
    }
}
