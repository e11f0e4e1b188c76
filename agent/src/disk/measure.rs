//! Measures what tasks have left on the disk. Tasks decide how much that is, so memory here does not depend on it.

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use berth_shim::{OWN_DIR, TMP_DIR};
use berth_types::id::AttemptHandle;

/// The most directories that a walk has open, one for each level.
const DEPTH_MAX: usize = 256;

/// The bytes that each of these live attempts has on the disk, by its directory. See [`weigh`] for `per_file`.
pub(crate) fn of_live(
    attempts: &[(AttemptHandle, PathBuf)],
    per_file: u64,
    stop: &impl Fn() -> bool,
) -> BTreeMap<AttemptHandle, u64> {
    let deleted = deleted_and_open(attempts);
    let measure = |(attempt, dir): &(AttemptHandle, PathBuf)| {
        let open = deleted.range((*attempt, 0)..=(*attempt, u64::MAX)).map(|(_, bytes)| bytes).sum();
        (*attempt, weigh(&dir.join(OWN_DIR), per_file, stop).saturating_add(open))
    };
    attempts.iter().map(measure).collect()
}

/// The bytes of a directory and of what is below it.
pub(crate) fn bytes_in(path: &Path, stop: &impl Fn() -> bool) -> u64 {
    let mut bytes = 0;
    walk(path, stop, |found| bytes += space(found));
    bytes
}

/// As [`bytes_in`], but what is too deep to be measured counts as more than any limit, so that a task cannot hide files there.
///
/// Empty files can use up a disk too, so the result is at least `per_file` bytes for each file.
pub(crate) fn weigh(path: &Path, per_file: u64, stop: &impl Fn() -> bool) -> u64 {
    let (mut bytes, mut files) = (0, 0u64);
    let missed = walk(path, stop, |found| (bytes, files) = (bytes + space(found), files + 1));
    if missed.too_deep { u64::MAX } else { bytes.max(files.saturating_mul(per_file)) }
}

/// True if nothing in a directory has changed for so long. Dates in the future, as archives bring them, do not count.
pub(crate) fn is_idle(path: &Path, span: Duration, stop: &impl Fn() -> bool) -> bool {
    let mut idle = true;
    let age = |found: &Metadata| found.modified().ok()?.elapsed().ok();
    let missed = walk(path, stop, |found| idle &= age(found).is_none_or(|age| age >= span));
    idle && !missed.unreadable && !stop()
}

/// The bytes of files without a name that tasks have open, by attempt and inode. In sandboxes and in containers, a
/// process belongs to the attempt whose `/tmp` it sees.
fn deleted_and_open(attempts: &[(AttemptHandle, PathBuf)]) -> BTreeMap<(AttemptHandle, u64), u64> {
    let identity = |path: PathBuf| fs::symlink_metadata(path).ok().map(|found| (found.dev(), found.ino()));
    let by_tmp = attempts.iter().filter_map(|(attempt, dir)| Some((identity(dir.join(TMP_DIR))?, *attempt)));
    let by_tmp: BTreeMap<_, _> = by_tmp.collect();
    let list = |dir: &Path| fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    // The link tells this without a question to the file's own mount, which may hang.
    let is_deleted =
        |open: &PathBuf| fs::read_link(open).is_ok_and(|to| to.to_string_lossy().ends_with(" (deleted)"));
    let mut files = BTreeMap::new();
    for process in list(Path::new("/proc")).take_while(|_| !by_tmp.is_empty()) {
        let owner = identity(process.join("root/tmp")).and_then(|tmp| by_tmp.get_key_value(&tmp));
        let Some(((disk, _), attempt)) = owner else { continue };
        let open = list(&process.join("fd")).filter(is_deleted).flat_map(fs::metadata);
        let own = open.filter(|file| file.nlink() == 0 && file.dev() == *disk);
        files.extend(own.map(|file| ((*attempt, file.ino()), space(&file))));
    }
    files
}

/// A file can have holes, which take no space, and several names, which share it.
fn space(found: &Metadata) -> u64 {
    found.blocks() * 512 / if found.is_dir() { 1 } else { found.nlink().max(1) }
}

/// What a walk has not seen.
#[derive(Default)]
struct Missed {
    too_deep: bool,
    /// The disk or the mount has failed.
    unreadable: bool,
}

impl Missed {
    fn note<T>(&mut self, result: io::Result<T>) -> Option<T> {
        match result.as_ref().map_err(io::Error::kind) {
            // A task can remove and close its own directories.
            Ok(_) | Err(ErrorKind::NotFound | ErrorKind::PermissionDenied) => {}
            Err(ErrorKind::InvalidFilename) => self.too_deep = true,
            Err(_) => self.unreadable = true,
        }
        result.ok()
    }
}

/// Calls `show` for a directory and for everything below it, and follows no links.
fn walk(path: &Path, stop: &impl Fn() -> bool, mut show: impl FnMut(&Metadata)) -> Missed {
    let (mut missed, mut open) = (Missed::default(), Vec::new());
    if missed.note(fs::symlink_metadata(path)).inspect(&mut show).is_some_and(|top| top.is_dir()) {
        open.extend(missed.note(fs::read_dir(path)));
    }
    while let Some(dir) = open.last_mut().filter(|_| !stop()) {
        let Some(entry) = dir.next().and_then(|entry| missed.note(entry)) else {
            open.pop();
            continue;
        };
        if missed.note(entry.metadata()).inspect(&mut show).is_some_and(|found| found.is_dir()) {
            match open.len() < DEPTH_MAX {
                true => open.extend(missed.note(fs::read_dir(entry.path()))),
                false => missed.too_deep = true,
            }
        }
    }
    missed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_cannot_hide_files_in_deep_directories() {
        for (name, levels, is_measured) in
            [("d", 100, true), ("d", 300, false), (&"d".repeat(200), 30, false)]
        {
            let home = tempfile::tempdir().unwrap();
            let (own, outer) = (home.path().join(OWN_DIR), home.path().join("outer"));
            fs::create_dir(&own).unwrap();
            fs::write(own.join("file"), vec![1; 1 << 20]).unwrap();
            std::os::unix::fs::symlink("/usr", own.join("link")).unwrap();
            for _ in 0..levels {
                fs::create_dir(&outer).unwrap();
                fs::rename(&own, outer.join(name)).unwrap();
                fs::rename(&outer, &own).unwrap();
            }
            let bytes =
                of_live(&[(AttemptHandle(1), home.path().to_owned())], 0, &|| false)[&AttemptHandle(1)];
            let expected = if is_measured { 1 << 20..=2 << 20 } else { u64::MAX..=u64::MAX };
            assert!(expected.contains(&bytes), "{levels} levels: {bytes}");
        }
    }
}
