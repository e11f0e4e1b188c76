//! The file poller, which finds the files in a directory that a job has not seen yet. The servers track which
//! files the job has seen, so detection does not depend on timestamps.

use std::collections::BTreeSet;
use std::path::Path;

use super::each_file;
use crate::error::{Error, Kind};

/// Maximum number of files in the watched directory. Deleted files are reported only when the set of files
/// already seen by the job grows beyond this limit.
const MAX_FILES: usize = 10_000;
/// Maximum size of the list of new files that one poll reports, because a task's output is limited to 64 KiB.
/// The next poll reports the rest.
const MAX_REPORT_BYTES: usize = 30_000;
/// Maximum number of deleted files that one poll reports.
const MAX_DELETED: usize = 1_500;
const MAX_URI_BYTES: usize = 4096;

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Listing {
    location: String,
    /// Hashes of the files (URI and version) that have already been reported to the job.
    known: BTreeSet<u64>,
    /// Hashes of the files that the last poll observed.
    seen: BTreeSet<u64>,
    report: String,
}

impl Listing {
    pub(super) fn new(location: String, known: Vec<u64>) -> Listing {
        Listing { location, known: BTreeSet::from_iter(known), ..Listing::default() }
    }

    pub(super) fn report(&self) -> &str {
        &self.report
    }

    /// Polls the directory. Returns `None` if there are new files to report, or else the reason to keep
    /// waiting. A file is reported only once two consecutive polls have seen it unchanged.
    pub(super) fn poll(&mut self, dir: &Path) -> Result<Option<String>, Error> {
        let mut seen = BTreeSet::new();
        let mut report = String::new();
        let location = &self.location;
        let listed = each_file(dir, location, |dir, entry| {
            let uri = format!("{dir}{}", entry.path);
            if uri.len() > MAX_URI_BYTES || uri.contains(char::is_control) {
                return Ok(());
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
            Ok(())
        });

        match listed {
            Err(Error { kind: Kind::NotFound, .. }) => {
                return Ok(Some(format!("{location} does not exist or is not visible to tasks")));
            }
            other => other?,
        }

        let changing = seen.difference(&self.known).count();
        self.seen = seen;
        if report.is_empty() {
            return Ok(Some(format!(
                "{location} has {} files; {changing} are new and may still change",
                self.seen.len()
            )));
        }

        // A directory can appear empty temporarily, so report files as deleted only when the set of known
        // files has grown too large.
        let surplus = self.known.len().saturating_sub(MAX_FILES).min(MAX_DELETED);
        report.extend(self.known.difference(&self.seen).take(surplus).map(|hash| format!("gone={hash:x}\n")));
        self.report = report;
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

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
