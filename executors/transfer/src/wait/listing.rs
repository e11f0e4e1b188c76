//! Finds the files of a folder that a job has not had. The servers remember which it has had, so no clock has a say.

use std::collections::BTreeSet;
use std::path::Path;

use super::each_file;
use crate::error::{Error, Kind};

/// The most files that a folder may have. Above this number of known files, those that are gone are reported.
const FILES_MAX: usize = 10_000;
/// The most bytes of one report. The output of a task has 64 KiB, and the next listing reports the rest.
const NEW_BYTES_MAX: usize = 30_000;
const GONE_MAX: usize = 1_500;
const URI_BYTES_MAX: usize = 4096;

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Listing {
    place: String,
    /// Hashes of URIs with their versions.
    known: BTreeSet<u64>,
    /// What the last look has seen.
    seen: BTreeSet<u64>,
    report: String,
}

impl Listing {
    pub(super) fn new(place: &str) -> Listing {
        Listing { place: place.to_owned(), ..Listing::default() }
    }

    pub(super) fn know(&mut self, hashes: &str) {
        self.known.extend(hashes.split(' ').filter_map(|hash| u64::from_str_radix(hash, 16).ok()));
    }

    pub(super) fn report(&self) -> &str {
        &self.report
    }

    /// Why there is nothing to report; `None` if there is. A file counts when two looks have seen it unchanged.
    pub(super) fn missing(&mut self, dir: &Path) -> Result<Option<String>, Error> {
        let (mut seen, mut report, place) = (BTreeSet::new(), String::new(), &self.place);
        let listed = each_file(dir, place, |folder, entry| {
            let uri = format!("{folder}{}", entry.path);
            if uri.len() > URI_BYTES_MAX || uri.contains(char::is_control) {
                return Ok(());
            }
            let digest = blake3::hash(format!("{uri} {}", entry.origin()).as_bytes());
            let hash = u64::from_le_bytes(std::array::from_fn(|at| digest.as_bytes()[at]));
            if self.seen.contains(&hash)
                && !self.known.contains(&hash)
                && report.len() + uri.len() < NEW_BYTES_MAX
            {
                report.push_str(&format!("file={hash:x} {uri}\n"));
            }
            seen.insert(hash);
            match seen.len() > FILES_MAX {
                true => Err(Error::invalid(format!(
                    "{place} has more than {FILES_MAX} files; move old ones away, or let the store send events"
                ))),
                false => Ok(()),
            }
        });
        match listed {
            Err(Error { kind: Kind::Absent, .. }) => {
                return Ok(Some(format!("{place} is not there, or tasks do not see it")));
            }
            other => other?,
        }
        let changing = seen.difference(&self.known).count();
        self.seen = seen;
        if report.is_empty() {
            return Ok(Some(format!(
                "{place} has {} files; {changing} are new and may still change",
                self.seen.len()
            )));
        }
        // A folder can seem empty for a while. So files are forgotten only when there are too many.
        let surplus = self.known.len().saturating_sub(FILES_MAX).min(GONE_MAX);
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
    fn a_file_is_reported_once_it_rests_and_again_only_when_it_changes() {
        let home = tempfile::tempdir().unwrap();
        let file = home.path().join("a.csv");
        let mut listing = Listing::new(&format!("{}/*.csv", home.path().display()));
        let finds = |listing: &mut Listing| listing.missing(home.path()).unwrap().is_none();
        fs::write(home.path().join("other.txt"), "").unwrap();
        for text in ["1", "12"] {
            fs::write(&file, text).unwrap();
            assert!(!finds(&mut listing), "somebody still writes it");
        }
        assert!(finds(&mut listing));
        let report = listing.report().to_owned();
        let (hash, uri) = report.trim().strip_prefix("file=").unwrap().split_once(' ').unwrap();
        assert_eq!(Path::new(uri), file);
        listing.know(hash);
        assert!(!finds(&mut listing));
        fs::write(&file, "123").unwrap();
        assert!(!finds(&mut listing) && finds(&mut listing));
        assert!(!listing.report().contains("gone="));

        (0..=FILES_MAX).for_each(|number| listing.know(&format!("{number:x}")));
        assert!(finds(&mut listing));
        assert_eq!(listing.report().matches("gone=").count(), 2);
    }
}
