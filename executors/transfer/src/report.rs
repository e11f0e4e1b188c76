//! Everything that a transfer skipped or altered without failing.
//!
//! Exit code 0 means that the destination matches the source, except for what is recorded here. The report
//! reaches the summary line, the task's outputs and the web UI. With `exact`, any entry but a notice fails the
//! transfer.

use std::collections::HashSet;
use std::fmt::Display;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use berth_transfer_spec::secrets;
use serde::{Deserialize, Serialize};

use crate::error::{Error, Kind};

/// Maximum number of messages that are kept for the log. Later ones are only counted.
const MAX_MESSAGES: usize = 100;
/// Maximum length of a message, in characters.
const MAX_MESSAGE_CHARS: usize = 400;
/// Maximum number of entries that are remembered for deduplication, at 16 bytes each. Beyond it, an entry
/// that is reported in several passes is counted several times.
const MAX_REMEMBERED: usize = 1 << 20;

/// A handle to the report of one transfer. Clones share the same report.
#[derive(Debug, Clone, Default)]
pub struct Report {
    is_exact: bool,
    entries: Arc<Mutex<Entries>>,
}

#[derive(Debug, Default)]
struct Entries {
    totals: Totals,
    /// Hashes of the messages so far. A transfer lists its source more than once.
    seen: HashSet<u128>,
    /// The messages that do not concern the copied data.
    notices: Vec<String>,
}

/// The content of a report.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Totals {
    /// Number of files or rows that are in the source but not at the destination.
    #[serde(rename = "skipped")]
    pub skipped: u64,
    /// Number of files, properties or values that differ at the destination.
    #[serde(rename = "altered")]
    pub altered: u64,
    /// The first messages, each on one line.
    #[serde(rename = "messages")]
    pub messages: Vec<String>,
    /// Number of messages, including those that were not kept.
    #[serde(rename = "warnings")]
    pub warnings: u64,
}

impl Report {
    /// Creates an empty report. `is_exact` is the spec's `exact` option.
    pub fn new(is_exact: bool) -> Report {
        Report { is_exact, entries: Arc::default() }
    }

    /// Records a file or row that was not copied.
    pub fn skipped(&self, subject: impl Display, reason: impl Display) {
        self.skipped_many(1, subject, reason);
    }

    /// Records `count` files or rows that were not copied. `subject` names them all, as in `3 rows`.
    pub fn skipped_many(&self, count: u64, subject: impl Display, reason: impl Display) {
        if count > 0 {
            self.add(&format!("skipped {subject}: {reason}"), |totals| totals.skipped += count);
        }
    }

    /// Records a file or value that was copied with a change or without some property.
    pub fn altered(&self, subject: impl Display, reason: impl Display) {
        self.altered_many(1, subject, reason);
    }

    /// Records `count` files or values that were changed. `subject` names them all.
    pub fn altered_many(&self, count: u64, subject: impl Display, reason: impl Display) {
        if count > 0 {
            self.add(&format!("altered {subject}: {reason}"), |totals| totals.altered += count);
        }
    }

    /// Records information that does not concern the copied data, and therefore does not fail an `exact` transfer.
    pub fn notice(&self, text: impl Display) {
        self.entries().notices.push(printable(&text.to_string()));
    }

    /// Records, once, a notice that an `exact` transfer does not accept, such as that an ingest pipeline may change
    /// documents. A result that may be wrong for a reason that the transfer could check is an error instead.
    ///
    /// # Errors
    /// Returns an error instead if the spec is `exact`.
    pub fn notice_unless_exact(&self, text: impl Display) -> Result<(), Error> {
        let text = printable(&text.to_string());
        if self.is_exact {
            return Err(Error::new(Kind::Rejected, format!("cannot make an exact copy: {text}")));
        }

        let is_new = !self.entries().notices.contains(&text);
        if is_new {
            self.notice(text);
        }
        Ok(())
    }

    /// Adds the content of another report, with a prefix before each message.
    pub fn include(&self, prefix: &str, other: &Totals) {
        // These are all notices, which must not become entries that fail an `exact` transfer.
        if other.skipped == 0 && other.altered == 0 {
            other.messages.iter().for_each(|message| self.notice(format_args!("{prefix}{message}")));
            return;
        }

        let totals = &mut self.entries().totals;
        let messages = other.messages.iter().take(MAX_MESSAGES - totals.messages.len());
        totals.messages.extend(messages.map(|message| printable(&format!("{prefix}{message}"))));

        totals.skipped += other.skipped;
        totals.altered += other.altered;
        totals.warnings += other.warnings;
    }

    pub fn is_exact(&self) -> bool {
        self.is_exact
    }

    /// Forgets all entries, because the transfer starts over.
    pub fn clear(&self) {
        *self.entries() = Entries::default();
    }

    pub fn totals(&self) -> Totals {
        let Entries { totals, notices, .. } = &*self.entries();
        let messages = totals.messages.iter().chain(notices).take(MAX_MESSAGES).cloned().collect();
        Totals { messages, warnings: totals.warnings + notices.len() as u64, ..*totals }
    }

    /// Fails if the spec is `exact` and anything but a notice has been reported. Call it before a commit.
    pub fn ensure_exact(&self) -> Result<(), Error> {
        if !self.is_exact {
            return Ok(());
        }

        let totals = &self.entries().totals;
        let Some(first) = totals.messages.first() else { return Ok(()) };
        let more =
            if totals.warnings > 1 { format!(" (and {} more)", totals.warnings - 1) } else { String::new() };
        Err(Error::new(Kind::Rejected, format!("cannot make an exact copy: {first}{more}")))
    }

    /// Records a message and lets `count` update the totals, unless the same message was recorded before.
    fn add(&self, message: &str, count: impl FnOnce(&mut Totals)) {
        let mut hash = [0; 16];
        blake3::Hasher::new().update(message.as_bytes()).finalize_xof().fill(&mut hash);
        let hash = u128::from_le_bytes(hash);

        let Entries { totals, seen, .. } = &mut *self.entries();
        if seen.contains(&hash) {
            return;
        }
        if seen.len() < MAX_REMEMBERED {
            seen.insert(hash);
        }

        count(totals);
        totals.warnings += 1;
        if totals.messages.len() < MAX_MESSAGES {
            totals.messages.push(printable(message));
        }
    }

    fn entries(&self) -> MutexGuard<'_, Entries> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Totals {
    /// Formats the counts for a summary line, as in `, 2 skipped, 1 altered`. Empty if there are none.
    pub fn counts(&self) -> String {
        let counts = [(self.skipped, "skipped"), (self.altered, "altered")];
        let counts = counts.iter().filter(|(count, _)| *count > 0);
        let text: String = counts.map(|(count, what)| format!(", {count} {what}")).collect();

        match self.warnings {
            1 if text.is_empty() => ", 1 warning".to_owned(),
            2.. if text.is_empty() => format!(", {} warnings", self.warnings),
            _ => text,
        }
    }

    /// Returns the first `count` messages, followed by the number of the others.
    pub fn first_messages(&self, count: usize) -> Vec<String> {
        let mut lines: Vec<String> = self.messages.iter().take(count).cloned().collect();
        let omitted = self.warnings - lines.len() as u64;
        if omitted > 0 {
            lines.push(format!("and {omitted} more"));
        }
        lines
    }
}

/// Masks secrets, escapes control characters and bounds the length. Messages quote untrusted names, and end up in
/// the task's `key=value` outputs, where a line break would let a name inject another output.
fn printable(message: &str) -> String {
    let mut text = String::new();
    for (index, character) in secrets::redact(message).chars().enumerate() {
        if index == MAX_MESSAGE_CHARS {
            return text + "...";
        }
        if character.is_control() {
            text.extend(character.escape_default());
        } else {
            text.push(character);
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_each_entry_once_and_escapes_names() {
        let report = Report::default();
        for _pass in 0..2 {
            report.skipped("a\nfiles=0", "it is a FIFO");
            report.altered_many(3, "3 values of `rate`", "rounded");
        }

        let totals = report.totals();
        assert_eq!(totals.counts(), ", 1 skipped, 3 altered");
        assert_eq!(totals.first_messages(1), ["skipped a\\nfiles=0: it is a FIFO", "and 1 more"]);
        report.ensure_exact().unwrap();
    }

    #[test]
    fn included_notice_does_not_fail_an_exact_transfer() {
        let part = Report::new(true);
        part.notice("retention was skipped");

        let whole = Report::new(true);
        whole.include("a: ", &part.totals());
        whole.ensure_exact().unwrap();
        assert_eq!(whole.totals().messages, ["a: retention was skipped"]);
    }

    #[test]
    fn exact_transfer_fails_on_any_entry() {
        let report = Report::new(true);
        report.skipped_many(0, "0 rows", "invalid");
        report.ensure_exact().unwrap();
        report.skipped("a", "it is a FIFO");
        assert_eq!(report.ensure_exact().unwrap_err().kind, Kind::Rejected);
    }
}
