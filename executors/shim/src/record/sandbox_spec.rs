//! The sandbox section of the launch spec.

use std::io;
use std::path::PathBuf;

use super::{ContainerSpec, Error, Fields};

/// The sandbox settings of a task: the files that it can see, its user and its privileges.
#[derive(Debug, Clone, PartialEq, Eq)]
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
    /// The directory of the upload's compiled Python modules.
    pub bytecode: Option<PathBuf>,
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
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeSpec {
    /// The host directory. It is created if necessary.
    pub source: PathBuf,
    /// The mount point in the sandbox.
    pub target: PathBuf,
    pub read_only: bool,
}

impl VolumeSpec {
    /// Names the volume in an error, whose kind `InvalidInput` tells it from other failures to plan a sandbox.
    pub(crate) fn mount_error(&self, cause: &io::Error) -> io::Error {
        let message = format!("cannot mount a volume at {}: {cause}", self.target.display());
        io::Error::new(io::ErrorKind::InvalidInput, message)
    }
}

impl SandboxSpec {
    pub(super) fn write_fields(&self, fields: &mut Fields) {
        fields.put("root", self.root.display());
        if let Some(container) = &self.container {
            fields.put("container", serde_json::to_string(container).expect("the paths are valid UTF-8"));
        }
        fields.put("shares_files", self.shares_files);
        fields.put("minimal_root", self.minimal_root);
        for path in &self.read_only_paths {
            fields.put("shows", path.display());
        }
        for path in &self.writable_paths {
            fields.put("shares", path.display());
        }
        fields.put_optional("shares_owner", self.writable_paths_owner);
        fields.put_optional("user", self.user);
        fields.put("no_network", self.no_network);
        fields.put_optional("network", self.network.as_ref().map(|path| path.display()));
        fields.put_optional("name_servers", self.resolv_conf.as_ref().map(|path| path.display()));
        fields.put_optional("hosts", self.hosts.as_ref().map(|path| path.display()));
        fields.put_optional("hostname", self.hostname.as_ref());
        fields.put_optional("upload", self.upload.as_ref().map(|path| path.display()));
        fields.put_optional("venv", self.venv.as_ref().map(|path| path.display()));
        fields.put_optional("bytecode", self.bytecode.as_ref().map(|path| path.display()));
        fields.put_optional("owner", self.owner);
        for group in &self.groups {
            fields.put("group", group);
        }
        for capability in &self.capabilities {
            fields.put("capability", capability);
        }
        for device in &self.devices {
            fields.put("device", device.display());
        }
        fields.put("disable_seccomp", self.disable_seccomp);
        for volume in &self.volumes {
            fields.put("volume_from", volume.source.display());
            fields.put("volume_at", volume.target.display());
            fields.put("volume_read_only", volume.read_only);
        }
    }

    pub(super) fn from_fields(fields: &Fields) -> Result<Option<SandboxSpec>, Error> {
        let Some(root) = fields.get("root")? else { return Ok(None) };
        let paths = |name| fields.all(name).map(PathBuf::from).collect();
        let volumes =
            fields.all("volume_from").zip(fields.all("volume_at")).zip(fields.all("volume_read_only"));
        let volumes = volumes.map(|((source, target), read_only)| VolumeSpec {
            source: source.into(),
            target: target.into(),
            read_only: read_only == "true",
        });
        let container = fields.all("container").next().map(serde_json::from_str).transpose();
        Ok(Some(SandboxSpec {
            root,
            container: container.map_err(|_| Error::Field("container"))?,
            shares_files: fields.require("shares_files")?,
            minimal_root: fields.get("minimal_root")?.unwrap_or_default(),
            read_only_paths: paths("shows"),
            writable_paths: paths("shares"),
            writable_paths_owner: fields.get("shares_owner")?,
            user: fields.get("user")?,
            no_network: fields.require("no_network")?,
            network: fields.get("network")?,
            resolv_conf: fields.get("name_servers")?,
            hosts: fields.get("hosts")?,
            hostname: fields.get("hostname")?,
            volumes: volumes.collect(),
            upload: fields.get("upload")?,
            venv: fields.get("venv")?,
            bytecode: fields.get("bytecode")?,
            owner: fields.get("owner")?,
            groups: fields.all("group").filter_map(|number| number.parse().ok()).collect(),
            capabilities: fields.all("capability").filter_map(|number| number.parse().ok()).collect(),
            devices: paths("device"),
            disable_seccomp: fields.get("disable_seccomp")?.unwrap_or_default(),
        }))
    }
}
