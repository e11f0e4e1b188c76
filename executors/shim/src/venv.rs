//! The node's cache of Python virtual environments (`docs/design/python.md`). Shims and the agent coordinate through
//! flock(2) and rename(2) alone, so any of them can be killed at any time.
//!
//! ```text
//! TENANT.HASH/     shared lock: in use; exclusive lock: being evicted; modification time: the last use
//!   build.lock     held by the one build that runs, and unlinked once `venv` exists
//!   venv/          complete and immutable
//! ```
//!
//! A builder runs in the task's sandbox and never sees the cache. Its stdin is `build.lock`. It locks that file, and
//! has nothing to do if the file has been unlinked by then. Otherwise it creates [`BUILD_DIR`] and makes it durable,
//! or writes [`ERROR_FILE`] and fails.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use crate::cache::Lease;
use crate::fault;
use crate::launch::ScriptFailure;
use crate::record::{BuildSpec, LaunchSpec, SandboxSpec, StopSpec};

/// The environment, relative to its cache entry.
pub const VENV_DIR: &str = "venv";
/// The builder's own attempt directory, relative to the task's. If it could write to the task's directories, it could
/// replace them with symlinks before they are mounted.
pub const BUILDER_DIR: &str = "task/builder";
/// The builder's result, relative to [`BUILDER_DIR`].
pub const BUILD_DIR: &str = "task/venv";
/// The builder's explanation of its failure, relative to [`BUILDER_DIR`].
pub const ERROR_FILE: &str = "task/error";
const BUILD_LOCK: &str = "build.lock";
/// The number of bytes of [`ERROR_FILE`] that fit in an attempt's result.
const ERROR_BYTES_MAX: u64 = 960;

impl Lease {
    /// Returns the build that must precede the task, or `None` if the environment exists.
    pub(crate) fn pending_build(&self) -> io::Result<Option<Build>> {
        let venv = self.entry.join(VENV_DIR);
        let lock = self.entry.join(BUILD_LOCK);
        if venv.try_exists()? {
            return Ok(None);
        }
        // The builder gets a descriptor that cannot write.
        let lock = OpenOptions::new().read(true).custom_flags(libc::O_CREAT).mode(0o400).open(lock)?;
        // Another shim may have published the environment, and unlinked the previous lock file, in between.
        Ok((!venv.try_exists()?).then(|| Build { entry: self.entry.clone(), lock }))
    }
}

/// The build of a missing environment. Its methods expect the attempt directory to be the current directory, and
/// all of the builder's processes to be gone.
#[derive(Debug)]
pub(crate) struct Build {
    entry: PathBuf,
    /// Shares the builder's lock, which thus lasts until the result is published.
    pub(crate) lock: File,
}

impl Build {
    /// Moves the builder's result into the cache, unless another build was first.
    pub(crate) fn publish(self) -> io::Result<()> {
        let venv = self.entry.join(VENV_DIR);
        if !venv.try_exists()? {
            // Check the result only once it is out of the builder's reach. A symlink would mount a host directory.
            fs::rename(Path::new(BUILDER_DIR).join(BUILD_DIR), VENV_DIR)?;
            if !fs::symlink_metadata(VENV_DIR)?.is_dir() {
                return Err(io::ErrorKind::NotADirectory.into());
            }
            fs::rename(VENV_DIR, venv)?;
        }
        let _ = fs::remove_file(self.entry.join(BUILD_LOCK));
        // The builder has a copy of the project. This function follows no symlinks.
        let _ = fs::remove_dir_all(BUILDER_DIR);
        Ok(())
    }

    /// Returns the builder's explanation of its failure.
    pub(crate) fn into_failure(self) -> ScriptFailure {
        let mut text = Vec::new();
        let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
        let file =
            OpenOptions::new().read(true).custom_flags(flags).open(Path::new(BUILDER_DIR).join(ERROR_FILE));
        match file.and_then(|file| file.take(ERROR_BYTES_MAX).read_to_end(&mut text)) {
            Ok(1..) => ScriptFailure::parse(&String::from_utf8_lossy(&text)),
            Err(error) if fault::is_node_error(&error) => {
                ScriptFailure { text: format!("cannot read why: {error}"), errno: fault::errno_of(&error) }
            }
            Ok(0) | Err(_) => ScriptFailure::parse("see the task's log"),
        }
    }
}

impl BuildSpec {
    /// Returns the launch spec of the builder. It has the user, the network and the limits of `task`.
    pub(crate) fn builder(&self, task: &LaunchSpec) -> LaunchSpec {
        let sandbox = task.sandbox.clone().map(|sandbox| SandboxSpec {
            read_only_paths: [sandbox.read_only_paths.as_slice(), self.read_only_paths.as_slice()].concat(),
            writable_paths: Vec::new(),
            volumes: Vec::new(),
            venv: None,
            ..sandbox
        });
        LaunchSpec {
            command: self.command.clone(),
            environment: Vec::new(),
            secret_environment: self.variables.clone(),
            sandbox,
            run_dir: None,
            preloader: None,
            may_reuse_slot: false,
            warning: None,
            files: Vec::new(),
            stop: StopSpec::default(),
            ..task.clone()
        }
    }
}
