//! The matches that a poll could not use. The task's status names the first ones, and its log the rest.

use std::collections::BTreeMap;

use crate::task::progress;

/// Maximum number of entries that are named. Further ones are only counted.
const MAX_NAMED: usize = 1_000;
/// Maximum length of the list in a status, in characters, so that it fits into a datagram of the progress socket.
const MAX_LIST_CHARS: usize = 1_000;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Skipped {
    /// The reason for each path.
    named: BTreeMap<String, String>,
    count: u64,
    /// An entry could not be examined, so further files may match.
    pub(super) is_incomplete: bool,
}

impl Skipped {
    pub(super) fn add(&mut self, path: &str, reason: &str) {
        self.count += 1;
        if self.named.len() < MAX_NAMED {
            self.named.insert(escape(path), escape(reason));
        }
    }

    pub(super) fn add_unreadable(&mut self, path: &str, reason: &str) {
        self.is_incomplete = true;
        self.add(path, reason);
    }

    /// Takes the result of the next poll, and logs what it has newly skipped.
    pub(super) fn update(&mut self, next: Skipped) {
        for (path, reason) in &next.named {
            if self.named.get(path) != Some(reason) {
                progress::warn(&format!("warning: skipped {path} ({reason})"));
            }
        }
        *self = next;
    }

    /// Appends the skipped entries to a status. Their number comes first, because a long status is truncated.
    pub(super) fn append_to(&self, status: &str) -> String {
        if self.count == 0 {
            return status.to_owned();
        }

        let entries = Vec::from_iter(self.named.iter().map(|(path, reason)| format!("{path} ({reason})")));
        let list: String = entries.join(", ").chars().take(MAX_LIST_CHARS).collect();
        format!("{status}; skipped {}: {list}", self.count)
    }
}

/// Escapes control characters, so that a name can add no lines or terminal sequences to a message.
fn escape(text: &str) -> String {
    let mut escaped = String::new();
    for character in text.chars() {
        if character.is_control() {
            escaped.extend(character.escape_default());
        } else {
            escaped.push(character);
        }
    }
    escaped
}
