//! Measures the disk usage of tasks. A task can create an arbitrarily large directory tree, so memory use
//! must not grow with the size of the tree.
//!
//! The agent's periodic cleanup uses these sizes to enforce tasks' disk limits and tenants' quotas. Tasks are
//! untrusted, so the measurements also cover ways to hide usage: files that are deleted but still open, trees
//! too deep to walk, and masses of empty files. A walk ends early, with a partial result, once `stop` returns
//! true.

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use berth_executors::docker::engine_dirs;
use berth_shim::record::EXIT_FILE;
use berth_shim::{TASK_DIR, TMP_DIR, WRITABLE_LAYER_DIR};
use berth_types::id::AttemptHandle;

/// Maximum walk depth. A walk holds one open directory per level.
const DEPTH_MAX: usize = 256;
/// The unit of `st_blocks`, whatever the block size of the file system; see stat(2).
const BLOCK_BYTES: u64 = 512;

/// Returns the disk usage in bytes of each live attempt, given its directory. `per_file` is the minimum
/// number of bytes charged per file; see [`charged_bytes`].
pub(crate) fn attempt_usage(
    attempts: &[(AttemptHandle, PathBuf)],
    per_file: u64,
    stop: &impl Fn() -> bool,
) -> BTreeMap<AttemptHandle, u64> {
    let deleted = deleted_and_open(attempts);
    let measure = |(attempt, dir): &(AttemptHandle, PathBuf)| {
        let open: u64 = deleted.range((*attempt, 0)..=(*attempt, u64::MAX)).map(|(_, bytes)| bytes).sum();
        let dirs = engine_dirs(dir).into_iter().chain([dir.join(TASK_DIR), dir.join(WRITABLE_LAYER_DIR)]);
        (*attempt, dirs.map(|dir| charged_bytes(&dir, per_file, stop)).fold(open, u64::saturating_add))
    };
    attempts.iter().map(measure).collect()
}

/// Returns the bytes that an attempt's directory counts against a quota in addition to [`attempt_usage`]: its
/// logs and records.
pub(crate) fn log_usage(dir: &Path, per_file: u64, stop: &impl Fn() -> bool) -> u64 {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    // While a container runs, `attempt_usage` counts its writable layer. A layer that still exists after the
    // exit was left by a killed shim (the task's supervising process). It is deleted with the logs, so it
    // counts here.
    let is_live_layer = |entry: &fs::DirEntry| entry.file_name() == WRITABLE_LAYER_DIR && may_be_running(dir);
    let own = entries.filter(|entry| entry.file_name() != TASK_DIR && !is_live_layer(entry));
    own.map(|entry| charged_bytes(&entry.path(), per_file, stop)).fold(per_file, u64::saturating_add)
}

/// Returns false only if the attempt in `dir` is known to have exited.
pub(crate) fn may_be_running(dir: &Path) -> bool {
    !matches!(berth_durable::exists(dir.join(EXIT_FILE)), Ok(true))
}

/// Returns the total size of a directory tree in bytes.
pub(crate) fn bytes_in(path: &Path, stop: &impl Fn() -> bool) -> u64 {
    let mut bytes = 0;
    walk(path, stop, |metadata| bytes += allocated_bytes(metadata));
    bytes
}

/// Returns the bytes that a directory tree counts against a quota. Unlike in [`bytes_in`], a tree too deep to
/// measure counts as `u64::MAX`, so that a task cannot hide files in it.
///
/// Empty files can exhaust inodes, so the result is at least `per_file` bytes per file.
pub(crate) fn charged_bytes(path: &Path, per_file: u64, stop: &impl Fn() -> bool) -> u64 {
    let mut bytes = 0;
    let mut files = 0u64;
    let errors = walk(path, stop, |metadata| {
        bytes += allocated_bytes(metadata);
        files += 1;
    });
    if errors.too_deep { u64::MAX } else { bytes.max(files.saturating_mul(per_file)) }
}

/// Returns true if nothing in the tree was modified within `min_age`. Ignores mtimes in the future, which
/// extracted archives can have.
pub(crate) fn is_idle(path: &Path, min_age: Duration, stop: &impl Fn() -> bool) -> bool {
    let mut idle = true;
    let age = |metadata: &Metadata| metadata.modified().ok()?.elapsed().ok();
    let errors = walk(path, stop, |metadata| idle &= age(metadata).is_none_or(|age| age >= min_age));
    idle && !errors.unreadable && !stop()
}

/// Returns the sizes of unlinked files that tasks still have open, by attempt and inode. In both sandboxes
/// and containers, a process is attributed to the attempt whose `/tmp` it has mounted.
fn deleted_and_open(attempts: &[(AttemptHandle, PathBuf)]) -> BTreeMap<(AttemptHandle, u64), u64> {
    let identity =
        |path: PathBuf| fs::symlink_metadata(path).ok().map(|metadata| (metadata.dev(), metadata.ino()));
    let by_tmp = attempts.iter().filter_map(|(attempt, dir)| Some((identity(dir.join(TMP_DIR))?, *attempt)));
    let by_tmp: BTreeMap<_, _> = by_tmp.collect();
    if by_tmp.is_empty() {
        return BTreeMap::new();
    }

    let list = |dir: &Path| fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    // Use readlink, because a stat would access the file's mount, which may hang.
    let is_deleted =
        |open: &PathBuf| fs::read_link(open).is_ok_and(|to| to.to_string_lossy().ends_with(" (deleted)"));

    // First pass: map mount namespaces to attempts. A container's process can hide its `/tmp` by changing its
    // root directory, but cannot leave its namespace, so one recognized process identifies all the others.
    let mut namespaces = BTreeMap::new();
    let mut processes = Vec::new();
    for process in list(Path::new("/proc")) {
        let Ok(namespace) = fs::read_link(process.join("ns/mnt")) else { continue };
        if let Some(((disk, _), attempt)) =
            identity(process.join("root/tmp")).and_then(|tmp| by_tmp.get_key_value(&tmp))
        {
            // The files in a container's writable layer have the device number of its root.
            let layer = identity(process.join("root/.")).map(|(device, _)| device);
            namespaces.entry(namespace.clone()).or_insert((*attempt, [Some(*disk), layer]));
        }
        processes.push((process, namespace));
    }

    // Second pass: collect each process's deleted files on the attempt's own devices. Keying them by inode
    // counts a file once, however many descriptors refer to it.
    let mut files = BTreeMap::new();
    for (process, namespace) in processes {
        let Some((attempt, devices)) = namespaces.get(&namespace) else { continue };
        let open = list(&process.join("fd")).filter(is_deleted).flat_map(fs::metadata);
        let own = open.filter(|file| file.nlink() == 0 && devices.contains(&Some(file.dev())));
        files.extend(own.map(|file| ((*attempt, file.ino()), allocated_bytes(&file))));
    }
    files
}

/// Returns the disk space that a file occupies. Holes in sparse files do not count, and the size of a
/// hard-linked file is split among its links.
fn allocated_bytes(metadata: &Metadata) -> u64 {
    let links = if metadata.is_dir() { 1 } else { metadata.nlink().max(1) };
    metadata.blocks() * BLOCK_BYTES / links
}

/// Reasons why a walk was incomplete.
#[derive(Default)]
struct WalkErrors {
    too_deep: bool,
    /// An I/O error occurred on the disk or mount.
    unreadable: bool,
}

impl WalkErrors {
    fn record<T>(&mut self, result: io::Result<T>) -> Option<T> {
        match result.as_ref().map_err(io::Error::kind) {
            // These errors are expected, because a task may delete its own directories or make them
            // unreadable.
            Ok(_) | Err(ErrorKind::NotFound | ErrorKind::PermissionDenied) => {}
            // This is `ENAMETOOLONG`: the path has grown beyond `PATH_MAX`.
            Err(ErrorKind::InvalidFilename) => self.too_deep = true,
            Err(_) => self.unreadable = true,
        }
        result.ok()
    }
}

/// Calls `visit` for every entry of a directory tree, including the root. Does not follow symlinks.
fn walk(path: &Path, stop: &impl Fn() -> bool, mut visit: impl FnMut(&Metadata)) -> WalkErrors {
    let mut errors = WalkErrors::default();
    let Some(root) = errors.record(fs::symlink_metadata(path)) else { return errors };
    visit(&root);

    // The stack of directories that are being read, with the deepest last.
    let mut open = Vec::new();
    if root.is_dir() {
        open.extend(errors.record(fs::read_dir(path)));
    }

    while let Some(dir) = open.last_mut()
        && !stop()
    {
        let Some(entry) = dir.next().and_then(|entry| errors.record(entry)) else {
            open.pop();
            continue;
        };
        let Some(metadata) = errors.record(entry.metadata()) else { continue };
        visit(&metadata);
        if !metadata.is_dir() {
            continue;
        }

        if open.len() < DEPTH_MAX {
            open.extend(errors.record(fs::read_dir(entry.path())));
        } else {
            errors.too_deep = true;
        }
    }
    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deep_directories_cannot_hide_files() {
        for (name, levels, is_measured) in
            [("d", 100, true), ("d", 300, false), (&"d".repeat(200), 30, false)]
        {
            let home = tempfile::tempdir().unwrap();
            let own = home.path().join(TASK_DIR);
            let outer = home.path().join("outer");
            fs::create_dir(&own).unwrap();
            fs::write(own.join("file"), vec![1; 1 << 20]).unwrap();
            std::os::unix::fs::symlink("/usr", own.join("link")).unwrap();
            for _ in 0..levels {
                fs::create_dir(&outer).unwrap();
                fs::rename(&own, outer.join(name)).unwrap();
                fs::rename(&outer, &own).unwrap();
            }

            let bytes =
                attempt_usage(&[(AttemptHandle(1), home.path().to_owned())], 0, &|| false)[&AttemptHandle(1)];
            let expected = if is_measured { 1 << 20..=2 << 20 } else { u64::MAX..=u64::MAX };
            assert!(expected.contains(&bytes), "{levels} levels: {bytes}");
        }
    }

    #[test]
    fn files_that_the_engine_stores_are_charged_to_the_attempt() {
        let attempt = tempfile::tempdir().unwrap();
        let engine = tempfile::tempdir().unwrap();
        fs::write(engine.path().join("data"), vec![1; 2 << 20]).unwrap();
        let usage = |list: String| {
            fs::write(attempt.path().join(berth_executors::docker::ENGINE_DIRS_FILE), list).unwrap();
            attempt_usage(&[(AttemptHandle(1), attempt.path().to_owned())], 0, &|| false)[&AttemptHandle(1)]
        };
        assert!(usage(format!("{}\n", engine.path().display())) >= 2 << 20);
        assert_eq!(usage(engine.path().display().to_string()), 0, "the line is incomplete");
    }
}
