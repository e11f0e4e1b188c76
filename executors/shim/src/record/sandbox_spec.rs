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
    #[serde(rename = "root")]
    pub root: PathBuf,
    /// The image to run instead of the host's system directories.
    #[serde(rename = "container")]
    pub container: Option<Box<ContainerSpec>>,
    /// If true, only shared libraries and the files needed for DNS and TLS are mounted from the host's system
    /// directories. For a task that can bypass file permissions.
    #[serde(rename = "minimal_root")]
    pub minimal_root: bool,
    /// Additional host files and directories to mount read-only.
    #[serde(rename = "read_only_paths")]
    pub read_only_paths: Vec<PathBuf>,
    /// Host files that the task must not read, even if they are below a path that it sees.
    #[serde(rename = "private_files", default, skip_serializing_if = "Vec::is_empty")]
    pub private_files: Vec<PathBuf>,
    /// If true, the files of each read-only path's owner appear to belong to the task's user, where the file system
    /// supports ID-mapped mounts.
    #[serde(rename = "reads_as_owner")]
    pub reads_as_owner: bool,
    /// Host directories to mount writable, subject to their permissions.
    #[serde(rename = "writable_paths")]
    pub writable_paths: Vec<PathBuf>,
    /// The UID that owns the files in `writable_paths` on disk. Inside the sandbox, these files appear to
    /// belong to the task's user. `None` disables this ID mapping.
    #[serde(rename = "writable_paths_owner")]
    pub writable_paths_owner: Option<u32>,
    /// If true, other tenants can see one of the `writable_paths`, so new files must not be world-readable.
    #[serde(rename = "shares_files")]
    pub shares_files: bool,
    /// The task's UID, which is also its GID. `None` if the agent is not root, in which case the task runs as
    /// the agent's user.
    #[serde(rename = "user")]
    pub user: Option<u32>,
    /// If true, the task has only a loopback interface.
    #[serde(rename = "no_network")]
    pub no_network: bool,
    /// Path of the network namespace to join; `None` for the host network.
    #[serde(rename = "network")]
    pub network: Option<PathBuf>,
    /// A file to mount over `/etc/resolv.conf`.
    #[serde(rename = "resolv_conf")]
    pub resolv_conf: Option<PathBuf>,
    /// A file to mount over `/etc/hosts`.
    #[serde(rename = "hosts")]
    pub hosts: Option<PathBuf>,
    /// The task's hostname; `None` for the host's.
    #[serde(rename = "hostname")]
    pub hostname: Option<String>,
    #[serde(rename = "volumes")]
    pub volumes: Vec<VolumeSpec>,
    /// The directory of the files that were uploaded with the job spec. If the task has a copy of them, that is mounted
    /// over it.
    #[serde(rename = "upload")]
    pub upload: Option<PathBuf>,
    /// The directory of the task's Python environment.
    #[serde(rename = "venv")]
    pub venv: Option<PathBuf>,
    /// The run's UID, which owns the run's directory. `None` if the agent is not root, in which case the
    /// agent's user owns it.
    #[serde(rename = "owner")]
    pub owner: Option<u32>,
    /// Supplementary groups.
    #[serde(rename = "groups")]
    pub groups: Vec<u32>,
    /// The Linux capabilities granted to the task, by number; see capabilities(7).
    #[serde(rename = "capabilities")]
    pub capabilities: Vec<u8>,
    /// Host devices to expose in addition to the default ones.
    #[serde(rename = "devices")]
    pub devices: Vec<PathBuf>,
    /// If true, no seccomp filter is installed.
    #[serde(rename = "disable_seccomp")]
    pub disable_seccomp: bool,
}

/// A volume: a directory that is mounted in the sandbox and outlives the task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeSpec {
    /// The host directory. It is created if necessary.
    #[serde(rename = "source")]
    pub source: PathBuf,
    /// The mount point in the sandbox.
    #[serde(rename = "target")]
    pub target: PathBuf,
    #[serde(rename = "read_only")]
    pub read_only: bool,
}

impl VolumeSpec {
    /// Names the volume in an error, whose kind `InvalidInput` tells it from other failures to plan a sandbox.
    pub(crate) fn mount_error(&self, cause: io::Error) -> io::Error {
        let context = format!("cannot mount a volume at {}", self.target.display());
        io::Error::new(io::ErrorKind::InvalidInput, with_context(context, cause))
    }
}
