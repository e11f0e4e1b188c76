//! Backups in generations: each transfer writes a new directory, and the oldest ones are deleted.
//!
//! ```text
//! backup/2026-12-22T02-00-00Z/...            what was copied then
//! backup/generations/2026-12-22T02-00-00Z    `complete`, or `begun`
//! ```
//! A copy that was cut off is never taken for a whole one.

use std::collections::BTreeMap;

use crate::copy::Summary;
use crate::error::{Error, Kind};
use crate::spec::TransferSpec;
use crate::spec::location;
use crate::spec::options::Options;
use crate::store::{Entry, Sink, Written, now_ns};

/// The folder that says which generations there are.
const LIST: &str = "generations/";
const COMPLETE: &[u8] = b"complete\n";
const BEGUN: &[u8] = b"begun\n";
/// After this time, nobody goes on with a generation that was begun.
const GIVEN_UP_NS: u64 = 86_400_000_000_000;
/// The instant for which a task runs.
const NOMINAL: &str = "BERTH_NOMINAL";

/// The generations below a folder by their names: whether they are complete, and what says so.
type Generations = BTreeMap<String, (bool, Entry)>;

fn list(spec: &TransferSpec, folder: &str) -> Result<Generations, Error> {
    let source = location::source(&TransferSpec { from: format!("{folder}{LIST}"), ..spec.clone() })?;
    let mut generations = BTreeMap::new();
    for entry in source.list() {
        match entry {
            // Somebody may have files of his own in a folder of this name.
            Ok(entry) if !is_instant(&entry.path) => {}
            Ok(entry) => {
                generations.insert(entry.path.clone(), (entry.size == COMPLETE.len() as u64, entry));
            }
            Err(fault) if fault.kind == Kind::Absent => break,
            Err(fault) => return Err(fault),
        }
    }
    Ok(generations)
}

fn folder(place: &str) -> Result<&str, Error> {
    let wrong = || Error::invalid(format!("generations need a folder: end {place} with a slash"));
    place.ends_with('/').then_some(place).ok_or_else(wrong)
}

/// The name of the generation that a copy makes: that of the instant for which its task runs. A person goes on with one that was begun.
fn name(generations: &Generations) -> String {
    let last = generations.iter().next_back().filter(|(_, (is_complete, _))| !is_complete);
    match (std::env::var(NOMINAL), last) {
        (Ok(instant), _) => name_of(&instant),
        (Err(_), Some((begun, _))) => begun.clone(),
        (Err(_), None) => name_of(&jiff::Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string()),
    }
}

/// The list of generations at the destination, to change it.
struct Marks<'a> {
    spec: &'a TransferSpec,
    to: &'a str,
    sink: Box<dyn Sink>,
}

impl Marks<'_> {
    /// Says how a generation is. `there` is what was said before.
    fn set(&self, name: &str, text: &[u8], there: Option<&Entry>) -> Result<Written, Error> {
        let version = if text == BEGUN { "begun" } else { "complete" };
        let (size, modified_ns) = (text.len() as u64, now_ns());
        let (path, version) = (name.to_owned(), version.to_owned());
        self.sink.put(&Entry { path, size, version, modified_ns, ..Entry::default() }, text, there)
    }

    /// Deletes a generation. It is not complete from the beginning on, and on the list until the end.
    fn delete(&self, name: &str, is_complete: bool, mark: &Entry) -> Result<u64, Error> {
        if is_complete {
            self.set(name, BEGUN, Some(mark))?;
        }
        let place = format!("{}{name}/", self.to);
        let ends = location::open(&TransferSpec { from: place.clone(), to: place, ..self.spec.clone() })?;
        let mut deleted = 0;
        for entry in ends.sink.list() {
            ends.sink.remove(&entry?)?;
            deleted += 1;
        }
        if let Some((_, mark)) = list(self.spec, self.to)?.get(name) {
            self.sink.remove(mark)?;
        }
        Ok(deleted)
    }
}

/// Copies into a new generation, or goes on with the one that was begun, and deletes those that are older than the newest `keep`.
///
/// # Errors
/// The source is empty, or the copy has failed. All older generations are there then.
pub(crate) fn keep(
    spec: &TransferSpec,
    keep: u64,
    copy: impl FnOnce(&TransferSpec) -> Result<Summary, Error>,
) -> Result<Summary, Error> {
    let to = folder(&spec.to)?;
    let plain = TransferSpec { options: Options::default(), ..spec.clone() };
    // Before anything is written: a run that is repeated would empty its own generation.
    refuse_empty(spec, location::source(spec)?.list().next().transpose()?.is_none())?;
    let at = format!("{to}{LIST}");
    let sink = location::open(&TransferSpec { from: at.clone(), to: at, ..plain.clone() })?.sink;
    let marks = Marks { spec: &plain, to, sink };
    let generations = list(&plain, to)?;
    let name = name(&generations);
    match generations.get(&name) {
        Some((false, _)) => {}
        // Until it has all of the source again, it is not complete.
        Some((true, mark)) => drop(marks.set(&name, BEGUN, Some(mark))?),
        None => drop(marks.set(&name, BEGUN, None)?),
    }
    // An earlier try may have left what the source does not have any more.
    let options = Options { mirror: Some(100), ..spec.options.clone() };
    let mut summary = copy(&TransferSpec { to: format!("{to}{name}/"), options, ..spec.clone() })?;
    refuse_empty(spec, summary.files == 0)?;
    let gone = || {
        Error::new(Kind::Conflict, format!("{to}{name}/ was deleted or changed by somebody else meanwhile"))
    };
    let (is_complete, mark) = list(&plain, to)?.remove(&name).ok_or_else(gone)?;
    if !is_complete && marks.set(&name, COMPLETE, Some(&mark))? == Written::Changed {
        return Err(gone());
    }
    let generations = list(&plain, to)?;
    let mut complete = generations.iter().rev().filter(|(_, (is_complete, _))| *is_complete);
    let oldest = complete.nth(usize::try_from(keep - 1).unwrap_or(usize::MAX));
    let oldest = oldest.map(|(name, _)| name.clone()).unwrap_or_default();
    for (old, (is_complete, mark)) in generations.range(..oldest).filter(|(old, _)| **old != name) {
        // One that was begun lately may still be written.
        if *is_complete || now_ns().saturating_sub(mark.modified_ns) > GIVEN_UP_NS {
            summary.deleted += marks.delete(old, *is_complete, mark)?;
        }
    }
    marks.sink.settle()?;
    Ok(summary)
}

/// Empty generations would take the places of the good ones.
fn refuse_empty(spec: &TransferSpec, is_empty: bool) -> Result<(), Error> {
    if !is_empty || spec.options.mirror == Some(100) {
        return Ok(());
    }
    let help = "is it mounted? `mirror: 100` (`--mirror 100`) allows an empty generation";
    Err(Error::new(
        Kind::Absent,
        format!("{} has no files to back up, so the older generations stay: {help}", spec.from),
    ))
}

/// The folder that an order has copied to, or would copy to.
pub(crate) fn made(spec: &TransferSpec) -> Result<String, Error> {
    let to = folder(&spec.to)?;
    let plain = TransferSpec { options: Options::default(), ..spec.clone() };
    let generations = list(&plain, to)?;
    let complete =
        generations.iter().rfind(|(_, (is_complete, _))| *is_complete).map(|(name, _)| name.clone());
    let name = match std::env::var(NOMINAL) {
        Ok(instant) => name_of(&instant),
        Err(_) => complete.unwrap_or_else(|| name(&generations)),
    };
    Ok(format!("{to}{name}/"))
}

/// Whether this is the name of a generation.
fn is_instant(name: &str) -> bool {
    let form = name.bytes().take(19).map(|byte| if byte.is_ascii_digit() { b'0' } else { byte });
    name.ends_with('Z') && form.eq(*b"0000-00-00T00-00-00")
}

/// An instant as the name of a folder.
fn name_of(instant: &str) -> String {
    instant.replace(':', "-")
}

/// The folder of the newest complete generation, not later than `until`, which is `latest` or the beginning of an instant.
pub(crate) fn restored(spec: &TransferSpec, until: &str) -> Result<String, Error> {
    let from = folder(&spec.from)?;
    // A year or a month alone are as good as a day.
    let day = until.get(..10).unwrap_or(until);
    let is_time = match day.len() {
        10 => day.parse::<jiff::civil::Date>().is_ok(),
        _ => day.bytes().all(|byte| byte.is_ascii_digit() || byte == b'-') && day.len() >= 4,
    };
    if until != "latest" && !is_time {
        return Err(Error::invalid(format!("`restore: {until}` is no time: write latest, or 2026-01-31")));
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
            let known = if known.is_empty() { "none at all".to_owned() } else { known };
            Err(Error::new(Kind::Absent, format!("{from} has no such complete generation: there is {known}")))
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
    fn a_backup_is_whole_or_none_and_the_oldest_ones_go() {
        let home = tempfile::tempdir().unwrap();
        let place = |name: &str| format!("{}/{name}/", home.path().display());
        fs::create_dir(home.path().join("in")).unwrap();
        fs::write(home.path().join("in/a"), "1").unwrap();
        let spec = TransferSpec {
            from: place("in"),
            to: place("backup"),
            options: Options::default(),
            dir: home.path().to_owned(),
        };
        let copy = |spec: &TransferSpec| {
            let ends = location::open(spec)?;
            Transfer::new(&ends, &spec.options, &Counts::default())?.run()
        };
        let names = || {
            let entries = fs::read_dir(home.path().join("backup/generations")).unwrap();
            let mut names: Vec<String> =
                entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
            names.sort();
            names
        };
        let cut = keep(&spec, 2, |spec| copy(spec).and(Err(Error::stopped())));
        assert_eq!(cut.unwrap_err().kind, Kind::Stopped);
        let back = TransferSpec { from: place("backup"), ..spec.clone() };
        assert_eq!(restored(&back, "latest").unwrap_err().kind, Kind::Absent, "it is not whole");
        let begun = names();
        keep(&spec, 2, copy).unwrap();
        assert_eq!(names(), begun, "it went on with the one that was begun");
        // Older ones, as if they had been made before.
        for old in ["2020-01-01T00-00-00Z", "2020-01-02T00-00-00Z"] {
            fs::create_dir(home.path().join("backup").join(old)).unwrap();
            fs::write(home.path().join("backup").join(old).join("a"), "0").unwrap();
            fs::write(home.path().join("backup/generations").join(old), COMPLETE).unwrap();
        }
        assert_eq!(restored(&back, "2020-01-01").unwrap(), place("backup/2020-01-01T00-00-00Z"));
        assert!(restored(&back, "2019").unwrap_err().text.contains("2020-01-02T00-00-00Z"));
        std::thread::sleep(std::time::Duration::from_millis(1100));
        let summary = keep(&spec, 2, copy).unwrap();
        assert_eq!((summary.deleted, names().len()), (2, 2));
        assert_eq!(restored(&back, "latest").unwrap(), place(&format!("backup/{}", names()[1])));
        assert!(!home.path().join("backup/2020-01-02T00-00-00Z/a").exists());
        // Newer ones stay, whatever is copied after them.
        fs::write(home.path().join("backup/generations/2999-01-01T00-00-00Z"), COMPLETE).unwrap();
        std::thread::sleep(std::time::Duration::from_millis(1100));
        keep(&spec, 1, copy).unwrap();
        assert_eq!(names().len(), 2);
    }
}
