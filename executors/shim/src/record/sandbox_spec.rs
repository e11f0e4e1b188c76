//! The sandbox section of the launch spec.

use std::io;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::ContainerSpec;
use crate::fault::with_context;

/// The sandbox settings of a task: the files that it can see, its user and its privileges.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SandboxSpec {
    /// An empty directory on which each task mounts its root file system, in its own mount namespace.
    pub root: PathBuf,
    /// The image to run instead of the host's system directories.
    pub container: Option<Box<ContainerSpec>>,
    /// If true, only shared libraries and the files needed for DNS and TLS are mounted from the host's system
    /// directories. For a task that can bypass file permissions.
    pub minimal_root: bool,
    /// Additional host files and directories to mount read-only.
    pub read_only_paths: Vec<PathBuf>,
    /// Host files that the task must not read, even if they are below a path that it sees.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub private_files: Vec<PathBuf>,
    /// If true, the files of each read-only path's owner appear to belong to the task's user, where the file system
    /// supports ID-mapped mounts.
    pub reads_as_owner: bool,
    /// Host directories to mount writable, subject to their permissions.
    pub writable_paths: Vec<PathBuf>,
    /// The UID that owns the files in `writable_paths` on disk. Inside the sandbox, these files appear to
    /// belong to the task's user. `None` disables this ID mapping.
    pub writable_paths_owner: Option<u32>,
    /// If true, other tenants can see one of the `writable_paths`, so new files must not be world-readable.
    pub shares_files: bool,
    /// The task's UID, which is also its GID. `None` if the agent is not root, in which case the task runs as
    /// the agent's user.
    pub user: Option<u32>,
    /// If true, the task has only a loopback interface.
    pub no_network: bool,
    /// Path of the network namespace to join; `None` for the host network.
    pub network: Option<PathBuf>,
    /// A file to mount over `/etc/resolv.conf`.
    pub resolv_conf: Option<PathBuf>,
    /// A file to mount over `/etc/hosts`.
    pub hosts: Option<PathBuf>,
    /// The task's hostname; `None` for the host's.
    pub hostname: Option<String>,
    pub volumes: Vec<VolumeSpec>,
    /// The directory of the files that were uploaded with the job spec. If the task has a copy of them, that is mounted
    /// over it.
    pub upload: Option<PathBuf>,
    /// The directory of the task's Python environment.
    pub venv: Option<PathBuf>,
    /// The run's UID, which owns the run's directory. `None` if the agent is not root, in which case the
    /// agent's user owns it.
    pub owner: Option<u32>,
    /// Supplementary groups.
    pub groups: Vec<u32>,
    /// The Linux capabilities granted to the task, by number; see capabilities(7).
    pub capabilities: Vec<u8>,
    /// Host devices to expose in addition to the default ones.
    pub devices: Vec<PathBuf>,
    /// If true, no seccomp filter is installed.
    pub disable_seccomp: bool,
}

/// A volume: a directory that is mounted in the sandbox and outlives the task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeSpec {
    /// The host directory. It is created if necessary.
    pub source: PathBuf,
    /// The mount point in the sandbox.
    pub target: PathBuf,
    pub read_only: bool,
}

impl VolumeSpec {
    /// Names the volume in an error, whose kind `InvalidInput` tells it from other failures to plan a sandbox.
    pub(crate) fn mount_error(&self, cause: io::Error) -> io::Error {
        let context = format!("cannot mount a volume at {}", self.target.display());
        io::Error::new(io::ErrorKind::InvalidInput, with_context(context, cause))
    }
}
