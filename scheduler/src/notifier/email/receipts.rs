//! Remembers who already has an email that must be sent again, so that only the others get the retry.
//!
//! This is not replicated. If it is lost, some recipients get a second copy with the same `Message-ID`.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use lettre::Address;
use tokio::time::Instant;

/// How long the remaining recipients are retried. It outlasts the usual greylisting, but is short, because the job's
/// later notifications wait.
pub(super) const RETRY_PERIOD: Duration = Duration::from_mins(15);
/// The age at which an entry is dropped, for a notification that was deleted. It exceeds the longest backoff.
const AGE_MAX: Duration = Duration::from_hours(2);
/// Further emails are not remembered, so their remaining recipients are reported instead of retried.
const EMAILS_MAX: usize = 256;

/// The partly delivered emails, by their message IDs.
#[derive(Debug, Default)]
pub(in crate::notifier) struct Receipts(Mutex<BTreeMap<String, Receipt>>);

#[derive(Debug)]
struct Receipt {
    first_delivery: Instant,
    recipients: Vec<Address>,
}

impl Receipts {
    /// Returns those of `recipients` that do not have the email.
    pub(super) fn missing(&self, id: &str, recipients: &[Address]) -> Vec<Address> {
        let mut missing = recipients.to_vec();
        if let Some(receipt) = self.lock().get(id) {
            missing.retain(|address| !receipt.recipients.contains(address));
        }
        missing
    }

    pub(super) fn add(&self, id: &str, recipients: Vec<Address>) {
        let mut receipts = self.lock();
        receipts.retain(|_, receipt| receipt.first_delivery.elapsed() < AGE_MAX);

        if let Some(receipt) = receipts.get_mut(id) {
            receipt.recipients.extend(recipients);
        } else if receipts.len() < EMAILS_MAX {
            receipts.insert(id.to_owned(), Receipt { first_delivery: Instant::now(), recipients });
        }
    }

    /// Returns whether the recipients that lack the email should get another attempt.
    pub(super) fn may_retry(&self, id: &str) -> bool {
        self.lock().get(id).is_some_and(|receipt| receipt.first_delivery.elapsed() < RETRY_PERIOD)
    }

    pub(super) fn forget(&self, id: &str) {
        self.lock().remove(id);
    }

    /// Makes all receipts older.
    #[cfg(test)]
    pub(super) fn age(&self, by: Duration) {
        for receipt in self.lock().values_mut() {
            receipt.first_delivery -= by;
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Receipt>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
