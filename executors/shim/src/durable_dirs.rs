//! Makes what a task has written durable before its result is recorded (`docs/design/agent.md#durable-results`). See syncfs(2).
//!
//! Later tasks read its run directory and its writable volumes. The task decides how many files those have, so
//! each of their file systems is synced as a whole.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::unistd::syncfs;
use rustix::fs::Dir;

use crate::fault::{self, with_context};
use crate::launch::open_dir;
use crate::record::{ExitRecord, Outcome, fsync};

/// The directories in which a task's files outlast it.
///
/// They are opened before the task starts. The kernel then reports a write that it loses in the background to this
/// task, even if it has already reported that to another.
#[derive(Debug, Default)]
pub struct DurableDirs(Vec<DurableDir>);

#[derive(Debug)]
struct DurableDir {
    path: PathBuf,
    file: File,
    device: u64,
    /// Many tasks get a run directory and leave it empty. An empty volume may be the result of a task's work.
    is_skipped_if_empty: bool,
}

impl DurableDirs {
    /// Opens a task's run directory and its writable volumes. Can block on an unresponsive mount.
    ///
    /// # Errors
    /// Fails if one of them cannot be opened.
    pub fn open<'a>(
        run_dir: Option<&'a Path>,
        volumes: impl IntoIterator<Item = &'a Path>,
    ) -> io::Result<DurableDirs> {
        let run_dir = run_dir.map(|path| DurableDir::open(path, true));
        let volumes = volumes.into_iter().map(|path| DurableDir::open(path, false));
        run_dir.into_iter().chain(volumes).collect::<io::Result<_>>().map(DurableDirs)
    }

    /// Syncs these directories and the output of the attempt in `dir`, and fails `record` if that is impossible.
    pub fn sync_before(&self, record: &mut ExitRecord, dir: &Path) {
        if may_be_success(record)
            && let Err(error) = self.sync().and_then(|()| sync_output(dir))
        {
            DurableDirs::fail(record, &error);
        }
    }

    /// Fails an attempt whose files cannot be synced, unless it has failed anyway.
    pub fn fail(record: &mut ExitRecord, error: &io::Error) {
        if may_be_success(record) {
            record.outcome =
                Outcome::Failed { cause: format!("the task's files may be incomplete: {error}") };
        }
    }

    fn sync(&self) -> io::Result<()> {
        let mut synced = BTreeSet::new();
        for dir in self.0.iter().filter(|dir| !(dir.is_skipped_if_empty && dir.is_known_empty())) {
            if synced.insert(dir.device) {
                syncfs(&dir.file).map_err(|errno| {
                    with_context(format!("cannot sync {}", dir.path.display()), errno.into())
                })?;
            }
        }
        Ok(())
    }
}

impl DurableDir {
    fn open(path: &Path, is_skipped_if_empty: bool) -> io::Result<DurableDir> {
        let opened = match (open_dir(path), path.parent()) {
            // A task can lock out an agent that is not root. The parent is on the same file system, and is not empty.
            (Err(error), Some(parent)) if error.kind() == io::ErrorKind::PermissionDenied => open_dir(parent),
            (opened, _) => opened,
        };

        let failed = |error| with_context(format!("cannot open {}", path.display()), error);
        let file = opened.map_err(failed)?;
        let device = file.metadata().map_err(failed)?.dev();
        Ok(DurableDir { path: path.to_owned(), file, device, is_skipped_if_empty })
    }

    fn is_known_empty(&self) -> bool {
        // A directory that was deleted lists nothing at all, and another may have taken its place.
        let Ok(entries) = Dir::read_from(&self.file) else { return false };
        let first: Result<Vec<_>, _> = entries.take(3).collect();
        first.is_ok_and(|first| {
            first.len() == 2 && first.iter().all(|entry| matches!(entry.file_name().to_bytes(), b"." | b".."))
        })
    }
}

/// A spec can declare any exit code a success, but not the end of a task that was killed or stopped.
fn may_be_success(record: &ExitRecord) -> bool {
    matches!(record.outcome, Outcome::Exited(_)) && !record.stopped && !record.oom
}

fn sync_output(dir: &Path) -> io::Result<()> {
    let failed = |error| with_context("cannot sync BERTH_OUTPUT", error);
    let open = || -> io::Result<Option<File>> {
        let Some(file) = fsync::open_output(dir)? else { return Ok(None) };
        // An oversized output fails its task anyway, and syncing it could take arbitrarily long.
        Ok((file.metadata()?.len() <= fsync::OUTPUT_MAX).then_some(file))
    };

    let file = match fault::retry(open) {
        Ok(Some(file)) => file,
        Err(error) if fault::is_node_error(&error) => return Err(failed(error)),
        // The task has made its output unreadable, which the agent reports when it reads the result.
        Ok(None) | Err(_) => return Ok(()),
    };
    fsync::sync_new(&file, &dir.join(crate::OUTPUT_FILE)).map_err(failed)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// Opens a run directory whose sync fails, as that of any descriptor with `O_PATH` does.
    fn unsyncable(path: &Path, is_skipped_if_empty: bool) -> DurableDirs {
        let file =
            rustix::fs::open(path, rustix::fs::OFlags::PATH, rustix::fs::Mode::empty()).unwrap().into();
        DurableDirs(vec![DurableDir { path: path.to_owned(), file, device: 0, is_skipped_if_empty }])
    }

    #[test]
    fn failed_sync_fails_every_exit_that_could_be_a_success() {
        let dir = tempfile::tempdir().unwrap();
        let outcome_after = |outcome| {
            let mut record = ExitRecord::new(outcome, 0);
            unsyncable(dir.path(), false).sync_before(&mut record, dir.path());
            record.outcome
        };

        for code in [0, 3] {
            let outcome = outcome_after(Outcome::Exited(code));
            assert!(
                matches!(&outcome, Outcome::Failed { cause } if cause.contains("cannot sync")),
                "{outcome:?}"
            );
        }
        assert_eq!(outcome_after(Outcome::Signaled(9)), Outcome::Signaled(9));
    }

    #[test]
    fn run_directory_is_skipped_only_while_it_is_empty() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("run");
        fs::create_dir(&path).unwrap();
        let dir = DurableDir::open(&path, true).unwrap();
        assert!(dir.is_known_empty());

        fs::write(path.join("rows"), "1").unwrap();
        assert!(!dir.is_known_empty());

        fs::remove_dir_all(&path).unwrap();
        assert!(!dir.is_known_empty(), "the task may have replaced it");
    }
}
