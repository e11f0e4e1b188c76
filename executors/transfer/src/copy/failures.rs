//! Failures of single entries, which do not stop the others.

use std::collections::BTreeSet;

use crate::error::{Error, Kind, Origin, Rejections};

/// Maximum number of paths that are remembered.
const MAX_PATHS: usize = 1000;

/// Returns `true` if other entries may succeed after this error. An outage or a full disk affects them all.
pub(super) fn concerns_one_entry(error: &Error) -> bool {
    if error.origin == Origin::Account {
        return false;
    }

    match error.kind {
        Kind::Rejected | Kind::AccessDenied | Kind::Conflict | Kind::Invalid | Kind::NotFound => true,
        Kind::Failed | Kind::Unavailable | Kind::Disk | Kind::Stopped | Kind::TimedOut => false,
    }
}

/// What has failed for some entries.
#[derive(Debug, Clone, Copy)]
pub(super) enum Operation {
    Copy,
    Delete,
}

#[derive(Debug, Default)]
pub(super) struct Failures {
    reasons: Rejections,
    /// The paths that have a reason.
    paths: BTreeSet<String>,
    /// The kind that all failures have in common, or else [`Kind::Rejected`].
    kind: Option<Kind>,
    /// The origin of the first failure.
    origin: Option<Origin>,
    /// The first paths that could not be written.
    pub(super) unwritten: Vec<Vec<u8>>,
    /// True if the listings are incomplete, so that nothing may be deleted.
    pub(super) has_unreadable: bool,
}

impl Failures {
    /// Records the failure of the entry at `path`. The parts of a file fail alike, and count once.
    pub(super) fn add(&mut self, path: &str, error: &Error) {
        let is_same_kind = self.kind.is_none_or(|kind| kind == error.kind);
        self.kind = Some(if is_same_kind { error.kind } else { Kind::Rejected });
        self.origin.get_or_insert(error.origin);

        if self.reasons.has_overflowed() || !self.paths.insert(path.to_owned()) {
            return;
        }

        let names_entry = mentions_path(&error.message, path);
        let reason = if names_entry { error.message.clone() } else { format!("{path}: {error}") };
        self.reasons.add(reason);
    }

    pub(super) fn add_unwritten(&mut self, path: &[u8]) {
        if self.unwritten.len() < MAX_PATHS {
            self.unwritten.push(path.to_vec());
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.reasons.is_empty()
    }

    /// Returns `true` if so many entries have failed alike that the cause is unlikely to be in the entries.
    pub(super) fn is_systematic(&self) -> bool {
        self.reasons.has_overflowed() && self.kind != Some(Kind::Rejected)
    }

    /// Returns the error that names the entries. If every entry failed in the same way, as with wrong
    /// credentials, it has their kind. So has a conflict with another writer, which a retry can resolve.
    pub(super) fn to_error(&self, operation: Operation, has_successes: bool) -> Error {
        let (verb, others) = match operation {
            Operation::Copy => ("copy", " (all others were copied)"),
            Operation::Delete => ("delete", " (all others were deleted)"),
        };
        let kind = match self.kind {
            Some(Kind::Conflict) => Kind::Conflict,
            Some(common) if !has_successes => common,
            _ => Kind::Rejected,
        };

        let count = self.reasons.count();
        let named = self.reasons.examples();
        let others = if has_successes { others } else { "" };
        let message = match count.as_str() {
            "1" => format!("{named}{others}"),
            _ => format!("cannot {verb} {count} files{others}:\n  {named}"),
        };
        Error::new(kind, message).with_origin(self.origin.unwrap_or(Origin::Other))
    }
}

/// Returns `true` if a message contains `path` between delimiters, and not just as part of a longer name.
fn mentions_path(message: &str, path: &str) -> bool {
    message.match_indices(path).any(|(start, _)| {
        let before = &message[..start];
        let after = &message[start + path.len()..];
        before.ends_with([' ', '/', '`']) && after.starts_with([':', '`'])
    })
}
