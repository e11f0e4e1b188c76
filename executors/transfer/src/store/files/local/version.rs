//! Change detection on a local disk (`docs/design/transfers.md#change-detection`).
//!
//! The version of a file includes its inode number and change time, which no program can set back. A copy
//! records the fingerprint of its source in an extended attribute. On a file system without extended
//! attributes, times are compared instead.

use std::fs::{File, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::thread;

use jiff::{SignedDuration, Timestamp};
use rustix::fs::XattrFlags;
use rustix::io::Errno;

use crate::canonical::Canonical as _;
use crate::store::Entry;
use crate::store::acl::Acl;
use crate::store::attributes::Class;

/// The extended attribute with the source's fingerprint and the copy's own mtime, which reveals later edits.
pub(super) const ATTRIBUTE: &str = "user.berth";
/// Maximum length of the value of [`ATTRIBUTE`].
const MAX_RECORD_BYTES: usize = 64;
/// Stands for the fingerprint of a file that could have a valid record but does not.
const NOT_A_COPY: &str = "none";
/// Timestamp granularities of file systems, from FAT's two seconds down to a nanosecond.
const GRANULARITIES_NS: [i128; 7] = [2_000_000_000, 1_000_000_000, 10_000_000, 1_000_000, 1_000, 100, 1];
/// The longest tick of the clock from which Linux takes file times.
const CLOCK_TICK: SignedDuration = SignedDuration::from_millis(10);

pub(super) fn of(found: &Metadata) -> String {
    let modified = mtime_text(found);
    let changed = found.ctime();
    format!("{modified} {changed}.{} {}", found.ctime_nsec(), found.ino())
}

/// Returns `true` if `found` is the file that was listed as `entry`, whether or not it has changed since.
pub(super) fn has_inode(entry: &Entry, found: &Metadata) -> bool {
    entry.version.ends_with(&format!(" {}", found.ino()))
}

fn mtime_text(found: &Metadata) -> String {
    format!("{}.{}", found.mtime(), found.mtime_nsec())
}

pub(super) fn modified(found: &Metadata) -> Option<Timestamp> {
    Timestamp::new(found.mtime(), found.mtime_nsec().try_into().ok()?).ok()
}

pub(super) fn changed(found: &Metadata) -> Option<Timestamp> {
    Timestamp::new(found.ctime(), found.ctime_nsec().try_into().ok()?).ok()
}

/// Waits until a further write to a file would change its version. Two writes within one clock tick get the
/// same change time.
pub(super) fn settle(entry: &Entry) {
    let age = entry.changed.map_or(CLOCK_TICK, |changed| Timestamp::now().duration_since(changed));
    if age.abs() < CLOCK_TICK {
        thread::sleep((CLOCK_TICK - age).unsigned_abs());
    }
}

/// Returns the fingerprint that a restored file records: that of `source`, combined with the mode, owner and
/// attributes of `copy`. A later restore thus replaces a file whose attributes have been changed, but keeps one that
/// got all that this user could set.
pub(super) fn seal(copy: &Entry, source: &Entry) -> String {
    let user = rustix::process::geteuid().as_raw();
    let mode = copy.mode.canonical();
    let owner = copy.owner.map(|owner| (owner.uid, owner.gid)).canonical();
    let mut hasher = blake3::Hasher::new();
    hasher.update(format!("{} {user} {mode} {owner}", source.fingerprint()).as_bytes());

    for (name, mut value) in copy.attributes.extended().filter(|(name, _)| Class::of(name) != Class::Label) {
        // The owner's rights are set after the record, and are covered by the mode.
        if Class::of(&name) == Class::Acl
            && let Some(mut acl) = Acl::parse(&value)
        {
            acl.open_to_owner();
            value = acl.to_bytes();
        }
        hasher.update(blake3::hash(&name).as_bytes()).update(blake3::hash(&value).as_bytes());
    }
    hasher.finalize().to_hex()[..16].to_owned()
}

/// Records in `file`, whose metadata is `found`, that it is a copy of the source with this fingerprint.
pub(super) fn record(file: &File, found: &Metadata, fingerprint: &str) {
    let value = format!("{fingerprint} {}", mtime_text(found));
    // Without the record, the next transfer compares times or copies the file again.
    let _ = rustix::fs::fsetxattr(file, ATTRIBUTE, value.as_bytes(), XattrFlags::empty());
}

/// Returns the value of [`Entry::copied_from`], which is empty only if the file system keeps no records.
pub(super) fn recorded(path: &Path, found: &Metadata) -> String {
    let mut value = [0; MAX_RECORD_BYTES];
    let length = match rustix::fs::lgetxattr(path, ATTRIBUTE, &mut value[..]) {
        Err(Errno::NOTSUP) => return String::new(),
        length => length.unwrap_or(0),
    };

    let record = str::from_utf8(&value[..length]).ok().and_then(|value| value.split_once(' '));
    match record {
        Some((fingerprint, mtime)) if !fingerprint.is_empty() && mtime == mtime_text(found) => {
            fingerprint.to_owned()
        }
        _ => NOT_A_COPY.to_owned(),
    }
}

/// Returns `true` if `existing` is a copy of the current version of `source`, for which it would have recorded
/// `fingerprint`.
pub(super) fn is_copy(existing: &Entry, source: &Entry, fingerprint: &str) -> bool {
    if existing.copied_from.is_empty() {
        times_match(existing, source).unwrap_or(false)
    } else {
        existing.copied_from == fingerprint
    }
}

/// Compares times: the copy must have the source's mtime, and must have been written after the source last
/// changed. Returns `None` if a time is unknown.
fn times_match(existing: &Entry, source: &Entry) -> Option<bool> {
    let modified = existing.modified?.as_nanosecond();
    let written = existing.changed?.as_nanosecond();

    // The file system set the change time itself, so that time shows its real granularity.
    let step = GRANULARITIES_NS.into_iter().find(|step| written % step == 0 && modified % step == 0)?;
    let expected = source.file_time()?.as_nanosecond();
    let has_same_mtime = modified == expected - expected.rem_euclid(step);

    // Other stores report whole seconds, so the source may have changed until the end of that second.
    let end_of_second_ns = source.modified?.as_nanosecond() + 1_000_000_000;
    let source_changed = source.changed.map_or(end_of_second_ns, Timestamp::as_nanosecond);

    // FAT has no change time, and reports the mtime instead.
    let is_later = written == modified || written > source_changed;
    Some(has_same_mtime && is_later)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_copy(existing: &Entry, source: &Entry) -> bool {
        super::is_copy(existing, source, &source.fingerprint())
    }

    fn file(modified_ms: i64, changed_ns: Option<i128>) -> Entry {
        let changed = changed_ns.map(|nanos| Timestamp::from_nanosecond(nanos).unwrap());
        Entry { modified: Timestamp::from_millisecond(modified_ms).ok(), changed, ..Entry::default() }
    }

    #[test]
    fn tolerates_only_the_real_granularity_without_a_record() {
        let source = file(101_500, Some(101_500_000_000));
        assert!(is_copy(&file(101_500, Some(200_123_456_789)), &source));
        assert!(!is_copy(&file(100_000, Some(200_123_456_789)), &source), "nanoseconds");
        assert!(is_copy(&file(100_000, Some(200_000_000_000)), &source), "two seconds");
    }

    #[test]
    fn distrusts_copy_older_than_last_change_without_a_record() {
        let copy = file(100_000, Some(100_400_000_001));
        assert!(!is_copy(&copy, &file(100_000, None)), "the object may have changed in the same second");
        assert!(!is_copy(&copy, &file(100_000, Some(300_000_000_000))), "the mtime was set back");
        assert!(is_copy(&file(100_000, Some(101_400_000_001)), &file(100_000, None)));
    }
}
