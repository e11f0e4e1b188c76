//! The disconnect timeout: how long a task may run without contact with the servers. It is enforced even if no agent runs:
//! by the shim for an `exec` task, with `watchdog` as a fallback, and by [`containers`] for Docker.
//!
//! An agent writes down its last contact about once a second. During an announced outage the contact lies in
//! the future, and goes back when the outage ends early. A shim reads that file when the leash seems to be
//! over, and at intervals while the contact lies in the future. The next agent writes the same file.

use std::time::{Duration, Instant};

use crate::clock;
use crate::record::{Contact, DisconnectSpec, Record};

pub mod containers;
pub(crate) mod watchdog;

/// This lets an agent that has lost contact act first, because it can report why it stops a task.
const SLACK_MS: u64 = 1_000;
/// The longest sleep. A sleep does not count the time in which the machine is suspended, but the leash does.
const SLEEP_MAX: Duration = Duration::from_secs(10);
/// How soon an unreadable file is read again. It may be in the middle of a write.
const AGAIN_AFTER: Duration = Duration::from_millis(50);
/// How often an unreadable file is read again.
const LOOKS_MAX: u32 = 20;

/// The leash of a running task.
#[derive(Debug)]
pub(crate) struct DisconnectTimeout {
    order: DisconnectSpec,
    boot_id: String,
    /// The last known contact, by the boot clock.
    contact_ms: u64,
    /// How many reads in a row have failed.
    unreadable: u32,
    next_check: Instant,
}

impl DisconnectTimeout {
    /// Counts from the last contact, because the order may have waited long for its turn. Without a readable
    /// file it counts from now.
    pub(crate) fn new(order: DisconnectSpec, boot_id: String) -> DisconnectTimeout {
        let mut leash =
            DisconnectTimeout { order, boot_id, contact_ms: 0, unreadable: 0, next_check: Instant::now() };
        leash.contact_ms = leash.noted().unwrap_or_else(clock::boot_ms);
        leash
    }

    /// Reads the last contact in this boot.
    fn noted(&self) -> Option<u64> {
        let contact = Contact::read(&self.order.contact).ok().flatten()?;
        (contact.boot_id == self.boot_id).then_some(contact.at_ms)
    }

    /// When to call [`DisconnectTimeout::is_over`] next.
    pub(crate) fn next_check(&self) -> Instant {
        self.next_check
    }

    /// How long the task has to end by itself when its leash is over.
    pub(crate) fn grace(&self) -> Duration {
        Duration::from_millis(self.order.grace_ms)
    }

    /// True when there was no contact for too long.
    pub(crate) fn is_over(&mut self) -> bool {
        let now = Instant::now();
        if now < self.next_check {
            return false;
        }
        match self.rest(clock::boot_ms()) {
            Some(rest) => {
                self.next_check = now + rest;
                false
            }
            None => true,
        }
    }

    /// Returns how long to wait before the next check; `None` when the leash is over.
    fn rest(&mut self, now_ms: u64) -> Option<Duration> {
        if self.over_ms() <= now_ms || self.contact_ms > now_ms {
            match self.noted() {
                Some(contact_ms) => {
                    self.contact_ms = contact_ms;
                    self.unreadable = 0;
                }
                None if self.unreadable < LOOKS_MAX => {
                    self.unreadable += 1;
                    return Some(AGAIN_AFTER);
                }
                None => {}
            }
        }
        let rest = self.over_ms().checked_sub(now_ms).filter(|rest| *rest > 0)?;
        Some(Duration::from_millis(rest).min(SLEEP_MAX))
    }

    fn over_ms(&self) -> u64 {
        self.contact_ms.saturating_add(self.order.span_ms).saturating_add(SLACK_MS)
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
    fn it_is_over_only_when_the_last_contact_that_anybody_noted_is_long_ago() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("contact");
        let order = DisconnectSpec { span_ms: 5_000, grace_ms: 0, contact: file.clone() };
        let mut leash =
            DisconnectTimeout { contact_ms: 1_000, ..DisconnectTimeout::new(order, BOOT.to_owned()) };
        fs::write(&file, contact(1_000, BOOT)).unwrap();
        assert_eq!(leash.rest(1_000), Some(Duration::from_secs(6)));
        fs::write(&file, contact(6_800, BOOT)).unwrap();
        assert_eq!(leash.rest(7_000), Some(Duration::from_millis(5_800)));
        assert_eq!(leash.rest(12_799), Some(Duration::from_millis(1)));
        assert_eq!(leash.rest(12_800), None);
    }

    #[test]
    fn an_outage_that_ends_early_no_longer_counts_as_contact() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("contact");
        fs::write(&file, contact(7_200_000, BOOT)).unwrap();
        let order = DisconnectSpec { span_ms: 5_000, grace_ms: 0, contact: file.clone() };
        let mut leash = DisconnectTimeout::new(order, BOOT.to_owned());
        assert_eq!(leash.rest(1_000), Some(SLEEP_MAX), "two hours were announced");
        fs::write(&file, contact(2_000, BOOT)).unwrap();
        assert_eq!(leash.rest(7_999), Some(Duration::from_millis(1)));
        assert_eq!(leash.rest(8_000), None);
    }

    #[test]
    fn a_file_in_the_writing_is_looked_at_again_and_a_file_that_stays_unreadable_keeps_nothing_alive() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("contact");
        let order = DisconnectSpec { span_ms: 5_000, grace_ms: 0, contact: file.clone() };
        let mut leash = DisconnectTimeout { contact_ms: 0, ..DisconnectTimeout::new(order, BOOT.to_owned()) };
        fs::write(&file, &contact(5_500, BOOT)[..30]).unwrap();
        assert_eq!(leash.rest(6_000), Some(AGAIN_AFTER));
        fs::write(&file, contact(5_500, BOOT)).unwrap();
        assert_eq!(leash.rest(6_050), Some(Duration::from_millis(5_450)));
        fs::write(&file, contact(11_000, "another boot")).unwrap();
        let looks = (0..100).take_while(|look| leash.rest(12_000 + look).is_some()).count();
        assert_eq!(looks, 20);
    }
}
