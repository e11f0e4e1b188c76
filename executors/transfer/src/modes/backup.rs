//! Backups in generations: each transfer writes a new directory, and the oldest ones are deleted.
//!
//! ```text
//! backup/2026-12-22T02-00-00Z/...            the files of one generation
//! backup/generations/2026-12-22T02-00-00Z    `complete`, or `begun`
//! ```
//! An interrupted backup is never mistaken for a complete one.

use std::collections::BTreeMap;

use crate::copy::Summary;
use crate::error::{Error, Kind};
use crate::spec::TransferSpec;
use crate::spec::location;
use crate::spec::options::Options;
use crate::store::{Entry, Prune, Sink, WriteOutcome};

/// Directory of the marker files that record whether each backup generation is complete.
const MARKER_DIR: &str = "generations/";
const COMPLETE: &[u8] = b"complete\n";
const BEGUN: &[u8] = b"begun\n";
/// Age after which an incomplete backup generation is considered abandoned.
const ABANDONED_AFTER: jiff::SignedDuration = jiff::SignedDuration::from_hours(24);
/// Environment variable with the run's logical date.
const LOGICAL_DATE: &str = "BERTH_LOGICAL_DATE";

/// The generations of a backup by name, each with its completion status and its marker.
type Generations = BTreeMap<String, (bool, Entry)>;

fn list(spec: &TransferSpec, dir: &str) -> Result<Generations, Error> {
    let source = location::source(&TransferSpec { from: format!("{dir}{MARKER_DIR}"), ..spec.clone() })?;
    let mut generations = BTreeMap::new();
    for entry in source.list(Prune::default()) {
        match entry {
            // The directory may also contain unrelated files.
            Ok(entry) if !is_generation_name(&entry.path) => {}
            Ok(entry) => {
                generations.insert(entry.path.clone(), (entry.size == COMPLETE.len() as u64, entry));
            }
            Err(error) if error.kind == Kind::NotFound => break,
            Err(error) => return Err(error),
        }
    }
    Ok(generations)
}

fn require_dir(location: &str) -> Result<&str, Error> {
    let invalid = || {
        Error::invalid(format!("backup generations require a directory; add a trailing slash to {location}"))
    };
    location.ends_with('/').then_some(location).ok_or_else(invalid)
}

/// Returns the name of the generation to write, which is derived from the run's logical date. An interactive
/// transfer has no logical date, so it resumes the last generation if that is incomplete, and otherwise uses
/// the current time.
fn name(generations: &Generations) -> String {
    let last = generations.iter().next_back().filter(|(_, (is_complete, _))| !is_complete);
    match (std::env::var(LOGICAL_DATE), last) {
        (Ok(timestamp), _) => name_of(&timestamp),
        (Err(_), Some((begun, _))) => begun.clone(),
        (Err(_), None) => name_of(&jiff::Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string()),
    }
}

/// Write access to the generation markers at the destination.
struct Markers<'a> {
    spec: &'a TransferSpec,
    to: &'a str,
    sink: Box<dyn Sink>,
}

impl Markers<'_> {
    /// Writes a generation's marker. `existing` is the marker that it replaces.
    fn set(&self, name: &str, text: &[u8], existing: Option<&Entry>) -> Result<WriteOutcome, Error> {
        let version = if text == BEGUN { "begun" } else { "complete" };
        let (size, modified) = (text.len() as u64, Some(jiff::Timestamp::now()));
        let (path, version) = (name.to_owned(), version.to_owned());
        self.sink.put(&Entry { path, size, version, modified, ..Entry::default() }, text, existing)
    }

    /// Deletes a generation. It is marked incomplete first, and its marker is removed last.
    fn delete(&self, name: &str, is_complete: bool, marker: &Entry) -> Result<u64, Error> {
        if is_complete {
            self.set(name, BEGUN, Some(marker))?;
        }
        let location = format!("{}{name}/", self.to);
        let ends =
            location::open(&TransferSpec { from: location.clone(), to: location, ..self.spec.clone() })?;
        let mut deleted = 0;
        for entry in ends.sink.list(Prune::default()).filter(|entry| !entry.as_ref().is_ok_and(Entry::is_dir))
        {
            ends.sink.remove(&entry?)?;
            deleted += 1;
        }
        if let Some((_, marker)) = list(self.spec, self.to)?.get(name) {
            self.sink.remove(marker)?;
        }
        Ok(deleted)
    }
}

/// Copies into a new generation or resumes an incomplete one, then deletes all but the newest `retain`
/// generations.
///
/// # Errors
/// Returns an error if the source is empty, or the copy failed. All older generations are left in place.
pub(crate) fn run(
    spec: &TransferSpec,
    retain: u64,
    copy: impl FnOnce(&TransferSpec) -> Result<Summary, Error>,
) -> Result<Summary, Error> {
    let to = require_dir(&spec.to)?;
    let plain = TransferSpec { options: Options::default(), ..spec.clone() };
    // Reject an empty source before writing anything. Otherwise a rerun would delete the files of the
    // generation that it wrote earlier.
    reject_empty(
        spec,
        crate::spec::filter::all_files(&*location::source(spec)?).next().transpose()?.is_none(),
    )?;
    let at = format!("{to}{MARKER_DIR}");
    let sink = location::open(&TransferSpec { from: at.clone(), to: at, ..plain.clone() })?.sink;
    let markers = Markers { spec: &plain, to, sink };
    let generations = list(&plain, to)?;
    let name = name(&generations);
    match generations.get(&name) {
        Some((false, _)) => {}
        // Mark the generation incomplete until it matches the source again.
        Some((true, marker)) => drop(markers.set(&name, BEGUN, Some(marker))?),
        None => drop(markers.set(&name, BEGUN, None)?),
    }
    // Enable mirroring, because an earlier attempt may have left files that are no longer in the source.
    let options = Options { mirror: Some(100), ..spec.options.clone() };
    let mut summary = copy(&TransferSpec { to: format!("{to}{name}/"), options, ..spec.clone() })?;
    reject_empty(spec, summary.files == 0)?;
    let gone =
        || Error::new(Kind::Conflict, format!("{to}{name}/ was deleted or modified during the backup"));
    let (is_complete, marker) = list(&plain, to)?.remove(&name).ok_or_else(gone)?;
    if !is_complete && markers.set(&name, COMPLETE, Some(&marker))? == WriteOutcome::Changed {
        return Err(gone());
    }
    let generations = list(&plain, to)?;
    let mut complete = generations.iter().rev().filter(|(_, (is_complete, _))| *is_complete);
    let oldest = complete.nth(usize::try_from(retain - 1).unwrap_or(usize::MAX));
    let oldest = oldest.map(|(name, _)| name.clone()).unwrap_or_default();
    for (old, (is_complete, marker)) in generations.range(..oldest).filter(|(old, _)| **old != name) {
        // A recent incomplete generation may still be in progress.
        if *is_complete
            || jiff::Timestamp::now().duration_since(marker.modified.unwrap_or_default()) > ABANDONED_AFTER
        {
            summary.deleted += markers.delete(old, *is_complete, marker)?;
        }
    }
    markers.sink.sync()?;
    Ok(summary)
}

/// Rejects an empty source, because empty backup generations would eventually cause the good ones to be
/// deleted.
fn reject_empty(spec: &TransferSpec, is_empty: bool) -> Result<(), Error> {
    if !is_empty || spec.options.mirror == Some(100) {
        return Ok(());
    }
    let help = "check that it is mounted, or set `mirror: 100` (`--mirror 100`) to allow an empty generation";
    Err(Error::new(
        Kind::NotFound,
        format!("{} has no files to back up, so the older generations were kept; {help}", spec.from),
    ))
}

/// Returns the generation directory that a spec has written or would write.
pub(crate) fn generation_dir(spec: &TransferSpec) -> Result<String, Error> {
    let to = require_dir(&spec.to)?;
    let plain = TransferSpec { options: Options::default(), ..spec.clone() };
    let generations = list(&plain, to)?;
    let complete =
        generations.iter().rfind(|(_, (is_complete, _))| *is_complete).map(|(name, _)| name.clone());
    let name = match std::env::var(LOGICAL_DATE) {
        Ok(timestamp) => name_of(&timestamp),
        Err(_) => complete.unwrap_or_else(|| name(&generations)),
    };
    Ok(format!("{to}{name}/"))
}

/// Returns `true` if `name` has the form of a generation name.
fn is_generation_name(name: &str) -> bool {
    let form = name.bytes().take(19).map(|byte| if byte.is_ascii_digit() { b'0' } else { byte });
    name.ends_with('Z') && form.eq(*b"0000-00-00T00-00-00")
}

/// Converts a timestamp to a directory name.
fn name_of(timestamp: &str) -> String {
    timestamp.replace(':', "-")
}

/// Returns the directory of the newest complete generation no later than `until`, which is `latest` or a
/// timestamp prefix.
pub(crate) fn restore_dir(spec: &TransferSpec, until: &str) -> Result<String, Error> {
    let from = require_dir(&spec.from)?;
    // `until` may also be just a year or a month.
    let day = until.get(..10).unwrap_or(until);
    let is_time = match day.len() {
        10 => day.parse::<jiff::civil::Date>().is_ok(),
        _ => day.bytes().all(|byte| byte.is_ascii_digit() || byte == b'-') && day.len() >= 4,
    };
    if until != "latest" && !is_time {
        return Err(Error::invalid(format!(
            "`restore: {until}` is not a valid time; use latest, or a date such as 2026-01-31"
        )));
    }
    let until = name_of(until);
    let is_early =
        |name: &str| until == "latest" || name.get(..until.len()).unwrap_or(name) <= until.as_str();
    let generations = list(spec, from)?;
    let mut complete = generations.iter().filter(|(_, (is_complete, _))| *is_complete);
    match complete.rfind(|(name, _)| is_early(name)) {
        Some((name, _)) => Ok(format!("{from}{name}/")),
        None => {
            let complete = generations.iter().filter(|(_, (is_complete, _))| *is_complete);
            let known = complete.map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(", ");
            let known = if known.is_empty() { "none".to_owned() } else { known };
            Err(Error::new(
                Kind::NotFound,
                format!(
                    "no complete backup generation in {from} matches the requested time; available: {known}"
                ),
            ))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::copy::Transfer;
    use crate::task::progress::Counts;

    #[test]
    fn ignores_incomplete_generations_and_deletes_oldest() {
        let home = tempfile::tempdir().unwrap();
        let location = |name: &str| format!("{}/{name}/", home.path().display());
        fs::create_dir(home.path().join("in")).unwrap();
        fs::write(home.path().join("in/a"), "1").unwrap();
        let spec = TransferSpec {
            from: location("in"),
            to: location("backup"),
            options: Options::default(),
            ..TransferSpec::default()
        };
        let copy = |spec: &TransferSpec| {
            let ends = location::open(spec)?;
            Transfer::new(&ends, spec, &Counts::default())?.run()
        };
        let names = || {
            let entries = fs::read_dir(home.path().join("backup/generations")).unwrap();
            let mut names: Vec<String> =
                entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
            names.sort();
            names
        };
        let cut = run(&spec, 2, |spec| copy(spec).and(Err(Error::stopped())));
        assert_eq!(cut.unwrap_err().kind, Kind::Stopped);
        let back = TransferSpec { from: location("backup"), ..spec.clone() };
        assert_eq!(
            restore_dir(&back, "latest").unwrap_err().kind,
            Kind::NotFound,
            "the generation is incomplete"
        );
        let begun = names();
        run(&spec, 2, copy).unwrap();
        assert_eq!(names(), begun, "the incomplete generation was resumed");
        // Simulate older generations.
        for old in ["2020-01-01T00-00-00Z", "2020-01-02T00-00-00Z"] {
            fs::create_dir(home.path().join("backup").join(old)).unwrap();
            fs::write(home.path().join("backup").join(old).join("a"), "0").unwrap();
            fs::write(home.path().join("backup/generations").join(old), COMPLETE).unwrap();
        }
        assert_eq!(restore_dir(&back, "2020-01-01").unwrap(), location("backup/2020-01-01T00-00-00Z"));
        assert!(restore_dir(&back, "2019").unwrap_err().message.contains("2020-01-02T00-00-00Z"));
        std::thread::sleep(std::time::Duration::from_millis(1100));
        let summary = run(&spec, 2, copy).unwrap();
        assert_eq!((summary.deleted, names().len()), (2, 2));
        assert_eq!(restore_dir(&back, "latest").unwrap(), location(&format!("backup/{}", names()[1])));
        assert!(!home.path().join("backup/2020-01-02T00-00-00Z/a").exists());
        // A later backup never deletes generations that are newer than its own.
        fs::write(home.path().join("backup/generations/2999-01-01T00-00-00Z"), COMPLETE).unwrap();
        std::thread::sleep(std::time::Duration::from_millis(1100));
        run(&spec, 1, copy).unwrap();
        assert_eq!(names().len(), 2);
    }
}
