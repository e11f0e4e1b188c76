//! The file poller, which finds the files in a directory that a job has not seen yet. The servers track which
//! files the job has seen, so detection does not depend on timestamps.

use std::collections::BTreeSet;
use std::path::Path;

use super::pattern::Pattern;
use super::skipped::Skipped;
use crate::error::{Error, Kind};
use crate::store::Entry;

/// Maximum number of files in the watched directory. Deleted files are reported only when the set of files
/// already seen by the job grows beyond this limit.
const MAX_FILES: usize = 10_000;
/// Maximum size of the list of new files that one poll reports, because a task's output is limited to 64 KiB.
/// The next poll reports the rest.
const MAX_REPORT_BYTES: usize = 30_000;
/// Maximum number of deleted files that one poll reports.
const MAX_DELETED: usize = 1_500;
/// The limit on an event's data.
const MAX_URI_BYTES: usize = 4096;

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Listing {
    location: String,
    /// Hashes of the files (URI and version) that have already been reported to the job.
    known: BTreeSet<u64>,
    /// Hashes of the files that the last poll observed.
    seen: BTreeSet<u64>,
    /// The matches that caused no event in the last poll.
    skipped: Skipped,
    report: String,
}

impl Listing {
    pub(super) fn new(location: String, known: Vec<u64>) -> Listing {
        Listing { location, known: BTreeSet::from_iter(known), ..Listing::default() }
    }

    pub(super) fn report(&self) -> &str {
        &self.report
    }

    /// Returns the status after a poll that has found new files.
    pub(super) fn summary(&self) -> String {
        self.skipped.append_to("found new files")
    }

    /// Polls the directory. Returns `None` if there are new files to report, or else the reason to keep
    /// waiting. A file is reported only once two consecutive polls have seen it unchanged.
    pub(super) fn poll(&mut self, dir: &Path) -> Result<Option<String>, Error> {
        let location = &self.location;
        let pattern = Pattern::new(location)?;
        let mut skipped = Skipped::default();
        let files = match pattern.list(dir, &mut skipped) {
            Err(Error { kind: Kind::NotFound, .. }) => {
                return Ok(Some(format!("{location} does not exist or is not visible to tasks")));
            }
            listed => listed?,
        };

        let mut seen = BTreeSet::new();
        let mut report = String::new();
        for entry in files {
            let entry = entry?;
            let uri = format!("{}{}", pattern.base, entry.path);
            if let Some(reason) = obstacle(&entry, &uri) {
                skipped.add(&entry.path, reason);
                continue;
            }

            let digest = blake3::hash(format!("{uri} {}", entry.fingerprint()).as_bytes());
            let hash = u64::from_le_bytes(std::array::from_fn(|at| digest.as_bytes()[at]));
            let is_stable = self.seen.contains(&hash);
            let is_new = !self.known.contains(&hash);
            let has_room = report.len() + uri.len() < MAX_REPORT_BYTES;
            if is_stable && is_new && has_room {
                report.push_str(&format!("file={hash:x} {uri}\n"));
            }

            seen.insert(hash);
            if seen.len() > MAX_FILES {
                return Err(Error::invalid(format!(
                    "{location} has more than {MAX_FILES} files; move old ones elsewhere, or configure \
                     the store to send events"
                )));
            }
        }
        self.skipped.update(skipped);

        let changing = seen.difference(&self.known).count();
        self.seen = seen;
        if report.is_empty() {
            let status =
                format!("{location} has {} files; {changing} are new and may still change", self.seen.len());
            return Ok(Some(self.skipped.append_to(&status)));
        }

        // A directory can appear empty temporarily, so report files as deleted only when the set of known
        // files has grown too large.
        let surplus = self.known.len().saturating_sub(MAX_FILES).min(MAX_DELETED);
        report.extend(self.known.difference(&self.seen).take(surplus).map(|hash| format!("gone={hash:x}\n")));
        self.report = report;
        Ok(None)
    }
}

/// Returns why a file cannot cause an event. The event's data is one line of text, which must work as the source of a
/// transfer.
fn obstacle(file: &Entry, uri: &str) -> Option<&'static str> {
    if file.raw_path.is_some() {
        return Some("name is not UTF-8");
    }
    if uri.contains(char::is_control) {
        return Some("control character in name");
    }
    if uri.len() > MAX_URI_BYTES {
        return Some("path is too long");
    }

    // Only an object can have such a name.
    if file.path.ends_with('/') || file.path.split('/').any(|segment| segment == "..") {
        return Some("name has `..` or a trailing slash");
    }
    None
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn object_that_no_transfer_can_name_causes_no_event() {
        let is_usable =
            |path: &str| obstacle(&Entry::at(path.into()), &format!("s3://lake/in/{path}")).is_none();

        assert!(is_usable("a..b/..c") && is_usable(r"caf\xe9"));
        assert!(!is_usable("a/") && !is_usable("../a") && !is_usable(&"a".repeat(MAX_URI_BYTES)));
    }

    #[test]
    fn reports_file_once_stable_and_again_after_change() {
        let home = tempfile::tempdir().unwrap();
        let file = home.path().join("a.csv");
        let mut listing = Listing::new(format!("{}/*.csv", home.path().display()), Vec::new());
        let finds = |listing: &mut Listing| listing.poll(home.path()).unwrap().is_none();
        fs::write(home.path().join("other.txt"), "").unwrap();

        for text in ["1", "12"] {
            fs::write(&file, text).unwrap();
            assert!(!finds(&mut listing), "the file is still being written");
        }
        assert!(finds(&mut listing));

        let report = listing.report().to_owned();
        let (hash, uri) = report.trim().strip_prefix("file=").unwrap().split_once(' ').unwrap();
        assert_eq!(Path::new(uri), file);

        listing.known.insert(u64::from_str_radix(hash, 16).unwrap());
        assert!(!finds(&mut listing));

        fs::write(&file, "123").unwrap();
        assert!(!finds(&mut listing) && finds(&mut listing));
        assert!(!listing.report().contains("gone="));

        listing.known.extend(0..=MAX_FILES as u64);
        assert!(finds(&mut listing));
        // The old version of the file, and one of the added hashes.
        let beyond_limit = 2;
        assert_eq!(listing.report().matches("gone=").count(), beyond_limit);
    }
}
