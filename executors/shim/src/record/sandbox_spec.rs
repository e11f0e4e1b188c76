//! The sandbox section of the launch spec.

use std::path::PathBuf;

use super::{Error, Fields};

/// What a task sees and who it is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SandboxSpec {
    /// An empty directory. Each task has its root directory there, unseen by others.
    pub root: PathBuf,
    /// The root file system that the task sees in place of the programs and settings of the machine.
    pub image: Option<PathBuf>,
    /// Files and directories of the machine that the task sees beside the usual ones. It cannot change them.
    pub shows: Vec<PathBuf>,
    /// Directories of the machine that the task sees, and can change as far as their permissions let its user.
    pub shares: Vec<PathBuf>,
    /// To whom the files in `shares` belong on the disk that the task sees as its own; `None` for the task's user.
    pub shares_owner: Option<u32>,
    /// The number of the task's user and of its group; `None` if it is the agent's user, which is not root.
    pub user: Option<u32>,
    /// The task reaches nothing through the network but itself.
    pub no_network: bool,
    /// The network that the task uses, as a file; `None` for that of the machine.
    pub network: Option<PathBuf>,
    /// What the task sees in place of the machine's `/etc/resolv.conf`.
    pub name_servers: Option<PathBuf>,
    pub volumes: Vec<VolumeSpec>,
    /// The folder that came along with the spec.
    pub upload: Option<PathBuf>,
    /// The user of the run, to whom its directory belongs; `None` as for `user`.
    pub owner: Option<u32>,
    /// More groups of the task.
    pub groups: Vec<u32>,
    /// The numbers of the capabilities that the task has.
    pub capabilities: Vec<u8>,
    /// Devices of the machine that it can use, beside the usual ones.
    pub devices: Vec<PathBuf>,
    /// No system call is denied.
    pub all_system_calls: bool,
}

/// A directory that outlives the task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeSpec {
    /// Where it is on the machine. It is made if it does not exist.
    pub from: PathBuf,
    /// Where the task sees it.
    pub at: PathBuf,
    pub read_only: bool,
}

impl SandboxSpec {
    pub(super) fn put(&self, fields: &mut Fields) {
        fields.put("root", self.root.display());
        fields.put_some("image", self.image.as_ref().map(|path| path.display()));
        for path in &self.shows {
            fields.put("shows", path.display());
        }
        for path in &self.shares {
            fields.put("shares", path.display());
        }
        fields.put_some("shares_owner", self.shares_owner);
        fields.put_some("user", self.user);
        fields.put("no_network", self.no_network);
        fields.put_some("network", self.network.as_ref().map(|path| path.display()));
        fields.put_some("name_servers", self.name_servers.as_ref().map(|path| path.display()));
        fields.put_some("upload", self.upload.as_ref().map(|path| path.display()));
        fields.put_some("owner", self.owner);
        for group in &self.groups {
            fields.put("group", group);
        }
        for capability in &self.capabilities {
            fields.put("capability", capability);
        }
        for device in &self.devices {
            fields.put("device", device.display());
        }
        fields.put("all_system_calls", self.all_system_calls);
        for volume in &self.volumes {
            fields.put("volume_from", volume.from.display());
            fields.put("volume_at", volume.at.display());
            fields.put("volume_read_only", volume.read_only);
        }
    }

    pub(super) fn take(fields: &Fields) -> Result<Option<SandboxSpec>, Error> {
        let Some(root) = fields.get("root")? else { return Ok(None) };
        let paths = |name| fields.all(name).map(PathBuf::from).collect();
        let volumes =
            fields.all("volume_from").zip(fields.all("volume_at")).zip(fields.all("volume_read_only"));
        let volumes = volumes.map(|((from, at), read_only)| VolumeSpec {
            from: from.into(),
            at: at.into(),
            read_only: read_only == "true",
        });
        Ok(Some(SandboxSpec {
            root,
            image: fields.get("image")?,
            shows: paths("shows"),
            shares: paths("shares"),
            shares_owner: fields.get("shares_owner")?,
            user: fields.get("user")?,
            no_network: fields.need("no_network")?,
            network: fields.get("network")?,
            name_servers: fields.get("name_servers")?,
            volumes: volumes.collect(),
            upload: fields.get("upload")?,
            owner: fields.get("owner")?,
            groups: fields.all("group").filter_map(|number| number.parse().ok()).collect(),
            capabilities: fields.all("capability").filter_map(|number| number.parse().ok()).collect(),
            devices: paths("device"),
            all_system_calls: fields.get("all_system_calls")?.unwrap_or_default(),
        }))
    }
}
