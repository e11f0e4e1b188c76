//! Change detection with the little that SFTP offers: a size, and two times in whole seconds.
//!
//! An uploaded file gets the source's modification time, and a stamp as its access time. The stamp is a hash
//! of the source's version, expressed as a time between 2033 and 2038. With the usual `relatime` mount option,
//! reading a file does not reset an access time that lies in the future.

use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use jiff::{SignedDuration, Timestamp};

use super::session::Attributes;
use crate::store::{Comparison, Entry};

/// The earliest stamp. The latest is the last time that fits in a signed 32-bit number.
const FIRST_STAMP: u32 = 0x7800_0000;
const STAMP_COUNT: u32 = 0x0800_0000;
/// One second, and a margin for the server's clock tick.
const SETTLE_TIME: Duration = Duration::from_millis(1050);
/// Files modified this long ago count as recent, because the server's clock or time zone may be wrong.
const MAX_CLOCK_SKEW: SignedDuration = SignedDuration::from_hours(24);

/// Returns the times that a copy of `source` is given.
pub(super) fn times_for(source: &Entry) -> Attributes {
    let [a, b, c, d, ..] = *blake3::hash(source.fingerprint().as_bytes()).as_bytes();
    let accessed = FIRST_STAMP + u32::from_le_bytes([a, b, c, d]) % STAMP_COUNT;
    Attributes { accessed, modified: seconds(source), ..Attributes::default() }
}

/// Returns the stamp of a remote file for [`Entry::copied_from`], or an empty string if it has none.
pub(super) fn stamp(found: &Attributes) -> String {
    let is_stamp = (FIRST_STAMP..FIRST_STAMP + STAMP_COUNT).contains(&found.accessed);
    if is_stamp { found.accessed.to_string() } else { String::new() }
}

pub(super) fn compare(existing: &Entry, source: &Entry) -> Comparison {
    if existing.copied_from.is_empty() {
        return Comparison::Unknown;
    }
    Comparison::from(TimeSupport::Both.is_copy(existing, source))
}

fn seconds(entry: &Entry) -> u32 {
    u32::try_from(entry.modified.unwrap_or_default().as_second().max(0)).unwrap_or(u32::MAX)
}

/// Which of the times that a client sets the server keeps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TimeSupport {
    Both,
    ModifiedOnly,
    Neither,
}

impl TimeSupport {
    /// Arbitrary times to try on a server. The modification time is even, because FAT rounds odd ones.
    pub(super) const PROBE: Attributes = Attributes {
        size: 0,
        mode: None,
        accessed: FIRST_STAMP + 1,
        modified: 1_000_000_000,
        is_incomplete: false,
    };

    /// Interprets the attributes of a file that was given the times of [`TimeSupport::PROBE`].
    pub(super) fn from_probe(found: &Attributes) -> TimeSupport {
        if found.modified != TimeSupport::PROBE.modified {
            TimeSupport::Neither
        } else if found.accessed == TimeSupport::PROBE.accessed {
            TimeSupport::Both
        } else {
            TimeSupport::ModifiedOnly
        }
    }

    /// Compares two files of the same size as exactly as such a server allows.
    pub(super) fn is_copy(self, existing: &Entry, source: &Entry) -> bool {
        let has_same_time = seconds(existing) == seconds(source);
        match self {
            TimeSupport::Both => has_same_time && existing.copied_from == stamp(&times_for(source)),
            TimeSupport::ModifiedOnly => has_same_time,
            TimeSupport::Neither => seconds(existing) >= seconds(source),
        }
    }
}

/// Delays reads until a file's modification time identifies its content.
///
/// A file can change again within the second of its modification time. One second after it was listed, that
/// second has passed by the server's clock too, so any later change gives the file another time.
#[derive(Debug, Default)]
pub(super) struct Settling {
    /// When a recently modified file was last listed.
    listed: Mutex<Option<Instant>>,
}

impl Settling {
    pub(super) fn record(&self, listed: &Entry) {
        if listed.is_file() && is_recent(listed) {
            *self.listed.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
        }
    }

    pub(super) fn wait(&self, entry: &Entry) {
        let listed = *self.listed.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(listed) = listed
            && is_recent(entry)
        {
            thread::sleep(SETTLE_TIME.saturating_sub(listed.elapsed()));
        }
    }
}

fn is_recent(entry: &Entry) -> bool {
    entry.modified.is_some_and(|modified| Timestamp::now().duration_since(modified) < MAX_CLOCK_SKEW)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compares_as_exactly_as_the_server_allows() {
        let modified = Timestamp::from_second(100).ok();
        let [old, new] =
            ["1", "2"].map(|version| Entry { version: version.into(), modified, ..Entry::default() });
        let copy = Entry { copied_from: stamp(&times_for(&old)), modified, ..Entry::default() };
        assert_eq!((compare(&copy, &old), compare(&copy, &new)), (Comparison::Same, Comparison::Different));
        let unstamped = Entry { copied_from: stamp(&Attributes::default()), ..copy };
        assert_eq!(compare(&unstamped, &old), Comparison::Unknown);
        assert!(!TimeSupport::Both.is_copy(&unstamped, &old));
        assert!(TimeSupport::ModifiedOnly.is_copy(&unstamped, &old));
    }
}
