//! Passes the unchanged part of a project's copy to the next task, which is much faster than copying it
//! again.
//!
//! Each task gets a private copy of its job's uploaded files, the project, as its working directory. A slot
//! is a sandbox in which the tasks of one run follow each other. When a task ends, `take_unchanged` moves the
//! files that it has not touched into a spare directory. `hand_over` renames that to the next task's working
//! directory, so that only the missing files have to be copied.
//!
//! No change may leak to the next task. A task can restore a file's size and modification time, but not its
//! change time (inode(7)), so an entry is reused only if its change time precedes the task's start. A wholly
//! unchanged directory is moved in one piece, and the copying, which runs as root, never enters it.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File, Metadata};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use nix::sys::statfs::{TMPFS_MAGIC, fstatfs};
use nix::time::{ClockId, clock_gettime};
use rustix::fs::{CWD, renameat};

use super::{Comparison, Project, descend, entry_metadata, is_untouched};
use crate::WORK_DIR;
use crate::fault;

/// The subdirectory of the agent's data directory that holds the spare copies of all slots.
pub const SPARE_COPIES_DIR: &str = "spare-projects";

/// How far the clock may appear to go back between two readings that are not simultaneous.
const CLOCK_TOLERANCE: Duration = Duration::from_micros(100);

/// A point in time that can be compared with the change times of files.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ChangeTime {
    /// The seconds and nanoseconds of the clock from which the kernel takes those times.
    tick: (i64, i64),
    wall: SystemTime,
    monotonic: Instant,
}

impl ChangeTime {
    pub(crate) fn now() -> ChangeTime {
        let tick = clock_gettime(ClockId::CLOCK_REALTIME_COARSE).map(|time| (time.tv_sec(), time.tv_nsec()));
        ChangeTime { tick: tick.unwrap_or_default(), wall: SystemTime::now(), monotonic: Instant::now() }
    }

    /// Returns true if the file last changed strictly before this time.
    ///
    /// A change time without a fraction is not trusted: a file system that stores whole seconds could round a
    /// later change down to before this time.
    fn follows_last_change_of(self, file: &Metadata) -> bool {
        file.ctime_nsec() != 0 && (file.ctime(), file.ctime_nsec()) < self.tick
    }

    /// Returns true if every change in `dir` since this time shows as a later change time. That is not so if the clock has been
    /// set back, or on tmpfs, which does not notice a write through mmap(2).
    fn reveals_changes_in(self, dir: &File) -> bool {
        let elapsed = self.monotonic.elapsed();
        self.wall.elapsed().is_ok_and(|on_clock| on_clock + CLOCK_TOLERANCE >= elapsed)
            && fstatfs(dir).is_ok_and(|found| found.filesystem_type() != TMPFS_MAGIC)
    }
}

/// An incomplete copy of a project, which is deleted when this value is dropped.
#[derive(Debug)]
pub(crate) struct SpareCopy {
    source: PathBuf,
    dir: PathBuf,
    /// The files and the whole directories that it has.
    entries: BTreeSet<PathBuf>,
}

impl SpareCopy {
    /// Renames this copy to the working directory, unless it conflicts with the task's files. [`Project::copy`] adds the rest.
    pub(crate) fn hand_over(mut self, project: &mut Project) {
        let is_in_the_way =
            |own: &PathBuf| self.entries.iter().any(|entry| own.starts_with(entry) || entry.starts_with(own));
        if self.source != project.source || project.skipped.iter().any(is_in_the_way) {
            return;
        }
        if fs::rename(&self.dir, project.attempt_dir.join(WORK_DIR)).is_ok() {
            project.skipped.append(&mut self.entries);
        }
    }

    /// Moves the entry of `parent` whose path in the project is `path`.
    fn add(&mut self, parent: &File, path: PathBuf) -> io::Result<()> {
        let target = self.dir.join(&path);
        if let Some(target_dir) = target.parent() {
            fault::create_dir_all(target_dir)?;
        }

        renameat(parent, path.file_name().unwrap_or_default(), CWD, target)?;
        self.entries.insert(path);
        Ok(())
    }
}

impl Drop for SpareCopy {
    fn drop(&mut self) {
        // This function follows no symlinks.
        let _ = fs::remove_dir_all(&self.dir);
    }
}

impl Comparison {
    /// Moves whatever has not changed since `task_start` into a new subdirectory of `copies`.
    pub(crate) fn take_unchanged(
        &self,
        copies: &Path,
        slot: &str,
        task_start: ChangeTime,
    ) -> Option<SpareCopy> {
        let work_dir = self.work_dir.as_ref()?;
        if self.needs_copies || !task_start.reveals_changes_in(work_dir) {
            return None;
        }

        // The source is `TENANT.DIGEST/files`. Name the copy `TENANT.SLOT`, so that it is found when the
        // files of a deleted tenant are erased.
        let owner = self.project.source.parent()?.file_stem()?;
        let dir = copies.join(format!("{}.{slot}", owner.display()));
        DirBuilder::new().recursive(true).mode(0o700).create(copies).ok()?;
        fs::create_dir(&dir).ok()?;

        let mut spare = SpareCopy { source: self.project.source.clone(), dir, entries: BTreeSet::new() };
        // The working directory itself must stay, so it never counts as unchanged.
        let is_unchanged = false;
        self.take_from(work_dir, Path::new(""), is_unchanged, task_start, &mut spare).ok()?;
        Some(spare)
    }

    /// Moves the unchanged entries of `dir` to `spare`. If `dir` itself `is_unchanged` and so are all of them, moves nothing
    /// and returns true, so that the caller can move it as a whole.
    fn take_from(
        &self,
        dir: &File,
        dir_path: &Path,
        is_unchanged: bool,
        task_start: ChangeTime,
        spare: &mut SpareCopy,
    ) -> io::Result<bool> {
        let originals = self.project.originals(dir_path)?;
        let mut unchanged = Vec::new();
        for (name, original) in &originals {
            let path = dir_path.join(name);
            let Some(copy) = entry_metadata(dir, name)? else { continue };
            let is_old = task_start.follows_last_change_of(&copy) && !self.outputs.contains(&copy.ino());

            let subdir = if original.is_dir() { descend(dir, &path) } else { None };
            let is_whole = match subdir {
                Some(subdir) => self.take_from(&subdir, &path, is_old, task_start, spare)?,
                None => is_old && original.is_file() && is_untouched(&path, &copy, original),
            };
            if is_whole {
                unchanged.push(path);
            }
        }

        // A directory that holds one of the task's own `files` differs from the project's, although it has
        // not changed since the start.
        let has_task_files = self.project.skipped.iter().any(|own| own.starts_with(dir_path));
        if is_unchanged && !has_task_files && unchanged.len() == originals.len() && !originals.is_empty() {
            return Ok(true);
        }

        for path in unchanged {
            spare.add(dir, path)?;
        }
        Ok(false)
    }
}
