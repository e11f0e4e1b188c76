//! Passes a task's mount namespace and empty directories to the next task with `share_sandbox` (`docs/adr/0161`).
//!
//! ```text
//! attempts/<finished>/task ──> attempts/<finished>/spare ──> attempts/<next>/task
//! ```
//! Bind mounts follow a renamed directory, so the namespace stays valid, and the agent finds each running task's files
//! in the usual place. A task that leaves files keeps its directories.
//!
//! The tenant has controlled these directories, so the shim never writes into them or mounts them again.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use nix::unistd::Pid;
use rustix::fs::{CWD, Dir, IFlags, RenameFlags, flistxattr_query, ioctl_getflags, renameat_with};

use super::rootfs::{TASK_DIR, TMP_DIR};
use crate::launch::{OUTPUT_FILE, WORK_DIR, open_dir};
use crate::record::LaunchSpec;

/// Where the directories wait for the next task, relative to the attempt directory.
const SPARE_DIR: &str = "spare";
/// [`OUTPUT_FILE`] in [`SPARE_DIR`].
const SPARE_OUTPUT_FILE: &str = "spare/output";

/// Everything about a directory that a task can change, and that could affect the next task.
#[derive(Debug, Clone, PartialEq, Eq)]
struct DirState {
    inode: u64,
    mode: u32,
    /// Directories do not shrink, and they count toward a task's disk limit.
    blocks: u64,
    /// The size of the names of its extended attributes, which include ACLs.
    attribute_bytes: Option<usize>,
    flags: Option<IFlags>,
    entries: usize,
}

impl DirState {
    fn read(path: &str) -> Option<DirState> {
        let dir =
            File::options().read(true).custom_flags(libc::O_DIRECTORY | libc::O_NOFOLLOW).open(path).ok()?;
        let metadata = dir.metadata().ok()?;
        Some(DirState {
            inode: metadata.ino(),
            mode: metadata.mode(),
            blocks: metadata.blocks(),
            attribute_bytes: flistxattr_query(&dir).ok(),
            flags: ioctl_getflags(&dir).ok(),
            entries: count_entries(Dir::new(dir).ok()?)?,
        })
    }
}

/// The directories that a task's own mounts show.
#[derive(Debug)]
pub(crate) struct MountSources {
    task: [DirState; 3],
    /// The inodes of the run's directory and of the cgroup.
    run_and_cgroup: [Option<u64>; 2],
}

impl MountSources {
    /// Inspects the new directories of the attempt in the current directory, before its task can change them. Returns
    /// `None` if it cannot share them.
    pub(crate) fn inspect(spec: &LaunchSpec) -> Option<MountSources> {
        let task = can_share(spec).then(read_task_dirs)??;
        Some(MountSources { task, run_and_cgroup: identify_run_and_cgroup(spec) })
    }
}

/// The mount namespace of the latest task in a warm sandbox.
#[derive(Debug)]
pub(crate) struct SharedMounts {
    pub(super) namespace: File,
    /// The directory of the last attempt that finished in the namespace, or else of the first.
    pub(super) dir: PathBuf,
    shared_memory: File,
    sources: MountSources,
}

impl SharedMounts {
    /// Holds on to the namespace of a task that has not been reaped. Returns `None` if it has already exited.
    pub(crate) fn capture(task: Pid, dir: &Path, sources: MountSources) -> Option<SharedMounts> {
        let process = PathBuf::from(format!("/proc/{task}"));
        Some(SharedMounts {
            namespace: File::open(process.join("ns/mnt")).ok()?,
            shared_memory: open_dir(&process.join("root/dev/shm")).ok()?,
            dir: dir.to_owned(),
            sources,
        })
    }

    /// Takes the directories from the finished attempt in the current directory `dir`, if it has left nothing but its
    /// output. This must precede the exit record, after which the agent reads that output.
    pub(crate) fn release(self, dir: &Path) -> Option<SharedMounts> {
        let has_output = fs::symlink_metadata(OUTPUT_FILE).is_ok();
        let [mut task, work, tmp] = self.sources.task.clone();
        task.entries += usize::from(has_output);
        let is_clean = read_task_dirs()? == [task, work, tmp]
            && count_entries(Dir::read_from(&self.shared_memory).ok()?)? == 0;
        (is_clean && set_aside(has_output).is_ok()).then(|| SharedMounts { dir: dir.to_owned(), ..self })
    }

    /// Moves the released directories to the attempt in the current directory. Returns false if it needs new ones.
    pub(super) fn hand_over(&self, spec: &LaunchSpec) -> bool {
        can_share(spec)
            && identify_run_and_cgroup(spec) == self.sources.run_and_cgroup
            && fs::rename(self.dir.join(SPARE_DIR), TASK_DIR).is_ok()
    }
}

/// Returns true if the task has opted in, and the shim has nothing to write or build for it.
fn can_share(spec: &LaunchSpec) -> bool {
    spec.share_sandbox
        && spec.files.is_empty()
        && spec.project.is_none()
        && spec.venv.is_none()
        && spec.preload.is_none()
}

/// Renames the task's directory to [`SPARE_DIR`]. Its output stays at [`OUTPUT_FILE`], whichever step fails.
fn set_aside(has_output: bool) -> io::Result<()> {
    if !has_output {
        return fs::rename(TASK_DIR, SPARE_DIR);
    }
    fs::create_dir(SPARE_DIR)?;
    fs::hard_link(OUTPUT_FILE, SPARE_OUTPUT_FILE)?;
    renameat_with(CWD, TASK_DIR, CWD, SPARE_DIR, RenameFlags::EXCHANGE)?;
    fs::remove_file(SPARE_OUTPUT_FILE)
}

/// Counts the entries of a directory, but stops at more than a clean one can have.
fn count_entries(dir: Dir) -> Option<usize> {
    let entries = dir.take(6).collect::<Result<Vec<_>, _>>().ok()?;
    Some(entries.iter().filter(|entry| ![c".", c".."].contains(&entry.file_name())).count())
}

fn read_task_dirs() -> Option<[DirState; 3]> {
    Some([DirState::read(TASK_DIR)?, DirState::read(WORK_DIR)?, DirState::read(TMP_DIR)?])
}

fn identify_run_and_cgroup(spec: &LaunchSpec) -> [Option<u64>; 2] {
    [spec.run_dir.as_deref(), spec.cgroups.unified.as_deref()]
        .map(|path| Some(fs::metadata(path?).ok()?.ino()))
}
