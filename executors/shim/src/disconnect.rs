//! The disconnect timeout: how long a task may run without contact with the servers. It is enforced even when
//! no agent is running. For an `exec` task, the shim enforces it, with `watchdog` as a fallback. For Docker,
//! see [`containers`].
//!
//! The agent writes the time of its last contact to a file about once a second. During a maintenance window
//! that time is in the future, and it moves backward if the window ends early. A shim reads the file when the
//! timeout appears to have expired, and periodically while the time is in the future. A restarted agent
//! writes the same file.

use std::time::{Duration, Instant};

use crate::clock;
use crate::record::{Contact, DisconnectSpec, Record};

pub mod containers;
pub(crate) mod watchdog;

/// Extra time added to the timeout, so that a running agent stops the task first and can report the reason.
const SLACK_MS: u64 = 1_000;
/// Maximum time between checks. Kept short, because the timeout keeps running while the host is suspended,
/// but sleeps do not.
const SLEEP_MAX: Duration = Duration::from_secs(10);
/// Delay before rereading an unreadable file, which may be in the middle of a write.
const READ_RETRY_DELAY: Duration = Duration::from_millis(50);
const READ_RETRIES: u32 = 20;

/// The disconnect timeout of a running task.
#[derive(Debug)]
pub(crate) struct DisconnectTimeout {
    spec: DisconnectSpec,
    boot_id: String,
    /// Time of the last known contact with the servers, in milliseconds since boot.
    contact_ms: u64,
    /// Number of consecutive failed reads.
    failed_reads: u32,
    next_check: Instant,
}

impl DisconnectTimeout {
    /// Creates a timeout that counts from the last contact with the servers, not from now, because the launch
    /// may have been queued for a long time. If the contact file is unreadable, counts from now.
    pub(crate) fn new(spec: DisconnectSpec, boot_id: String) -> DisconnectTimeout {
        let mut timeout =
            DisconnectTimeout { spec, boot_id, contact_ms: 0, failed_reads: 0, next_check: Instant::now() };
        timeout.contact_ms = timeout.read_contact().unwrap_or_else(clock::boot_ms);
        timeout
    }

    /// Reads the time of the last server contact during the current boot.
    fn read_contact(&self) -> Option<u64> {
        let contact = Contact::read(&self.spec.contact).ok().flatten()?;
        (contact.boot_id == self.boot_id).then_some(contact.at_ms)
    }

    /// Returns when to call [`DisconnectTimeout::has_expired`] next.
    pub(crate) fn next_check(&self) -> Instant {
        self.next_check
    }

    /// Returns the grace period between the stop signal and SIGKILL after the timeout expires.
    pub(crate) fn grace(&self) -> Duration {
        Duration::from_millis(self.spec.grace_ms)
    }

    pub(crate) fn has_expired(&mut self) -> bool {
        let now = Instant::now();
        if now < self.next_check {
            return false;
        }
        match self.time_to_next_check(clock::boot_ms()) {
            Some(delay) => {
                self.next_check = now + delay;
                false
            }
            None => true,
        }
    }

    /// Returns the delay until the next check, or `None` if the timeout has expired.
    fn time_to_next_check(&mut self, now_ms: u64) -> Option<Duration> {
        if self.deadline_ms() <= now_ms || self.contact_ms > now_ms {
            match self.read_contact() {
                Some(contact_ms) => {
                    self.contact_ms = contact_ms;
                    self.failed_reads = 0;
                }
                None if self.failed_reads < READ_RETRIES => {
                    self.failed_reads += 1;
                    return Some(READ_RETRY_DELAY);
                }
                None => {}
            }
        }
        let remaining = self.deadline_ms().checked_sub(now_ms).filter(|remaining| *remaining > 0)?;
        Some(Duration::from_millis(remaining).min(SLEEP_MAX))
    }

    fn deadline_ms(&self) -> u64 {
        self.contact_ms.saturating_add(self.spec.timeout_ms).saturating_add(SLACK_MS)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const BOOT: &str = "this boot";

    fn contact(at_ms: u64, boot_id: &str) -> Vec<u8> {
        Contact { at_ms, boot_id: boot_id.to_owned() }.encode()
    }

    #[test]
    fn expires_relative_to_latest_contact() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("contact");
        let spec = DisconnectSpec { timeout_ms: 5_000, grace_ms: 0, contact: file.clone() };
        let mut timeout =
            DisconnectTimeout { contact_ms: 1_000, ..DisconnectTimeout::new(spec, BOOT.to_owned()) };
        fs::write(&file, contact(1_000, BOOT)).unwrap();
        assert_eq!(timeout.time_to_next_check(1_000), Some(Duration::from_secs(6)));
        fs::write(&file, contact(6_800, BOOT)).unwrap();
        assert_eq!(timeout.time_to_next_check(7_000), Some(Duration::from_millis(5_800)));
        assert_eq!(timeout.time_to_next_check(12_799), Some(Duration::from_millis(1)));
        assert_eq!(timeout.time_to_next_check(12_800), None);
    }

    #[test]
    fn maintenance_window_ending_early_shortens_deadline() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("contact");
        fs::write(&file, contact(7_200_000, BOOT)).unwrap();
        let spec = DisconnectSpec { timeout_ms: 5_000, grace_ms: 0, contact: file.clone() };
        let mut timeout = DisconnectTimeout::new(spec, BOOT.to_owned());
        assert_eq!(
            timeout.time_to_next_check(1_000),
            Some(SLEEP_MAX),
            "the maintenance window lasts two hours"
        );
        fs::write(&file, contact(2_000, BOOT)).unwrap();
        assert_eq!(timeout.time_to_next_check(7_999), Some(Duration::from_millis(1)));
        assert_eq!(timeout.time_to_next_check(8_000), None);
    }

    #[test]
    fn retries_torn_read_but_expires_if_file_stays_unreadable() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("contact");
        let spec = DisconnectSpec { timeout_ms: 5_000, grace_ms: 0, contact: file.clone() };
        let mut timeout =
            DisconnectTimeout { contact_ms: 0, ..DisconnectTimeout::new(spec, BOOT.to_owned()) };
        fs::write(&file, &contact(5_500, BOOT)[..30]).unwrap();
        assert_eq!(timeout.time_to_next_check(6_000), Some(READ_RETRY_DELAY));
        fs::write(&file, contact(5_500, BOOT)).unwrap();
        assert_eq!(timeout.time_to_next_check(6_050), Some(Duration::from_millis(5_450)));
        fs::write(&file, contact(11_000, "another boot")).unwrap();
        let retries =
            (0..100).take_while(|retry| timeout.time_to_next_check(12_000 + retry).is_some()).count();
        assert_eq!(retries, 20);
    }
}
