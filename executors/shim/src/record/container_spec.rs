//! The container section of the launch spec.

use std::net::Ipv4Addr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::ids::{LargeIds, Owner};

/// The settings of a sandbox that runs an image.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerSpec {
    /// The cache entries of the image's layers, from the lowest to the highest.
    #[serde(rename = "layers")]
    pub layers: Vec<PathBuf>,
    /// Includes those among `user` and `groups`.
    #[serde(rename = "large_ids")]
    pub large_ids: LargeIds,
    /// The user that the container starts as.
    #[serde(rename = "user")]
    pub user: Owner,
    /// Supplementary groups, as the container sees them.
    #[serde(rename = "groups")]
    pub groups: Vec<u32>,
    /// The first word of the task's own command. The launch spec's command starts with the init instead.
    #[serde(rename = "program")]
    pub program: String,
    #[serde(rename = "work_dir")]
    pub work_dir: PathBuf,
    /// The init's executable and the task's files.
    #[serde(rename = "files")]
    pub files: Vec<FileMount>,
    /// The image's volumes. They are plain directories, unless the task mounts something there.
    #[serde(rename = "image_volumes")]
    pub image_volumes: Vec<PathBuf>,
    #[serde(rename = "tmpfs")]
    pub tmpfs: Vec<PathBuf>,
    /// The size of `/dev/shm` in bytes. If `None`, only the task's memory limits it.
    #[serde(rename = "shared_memory")]
    pub shared_memory: Option<u64>,
    /// The address to which `ports` are forwarded, or `None` if the container has no network of its own.
    #[serde(rename = "address")]
    pub address: Option<Ipv4Addr>,
    #[serde(rename = "ports")]
    pub ports: Vec<PortForward>,
}

/// A file or directory of the host that appears in a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileMount {
    #[serde(rename = "source")]
    pub source: PathBuf,
    #[serde(rename = "target")]
    pub target: PathBuf,
    #[serde(rename = "read_only")]
    pub read_only: bool,
}

/// A port of the host that leads to a port of a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortForward {
    #[serde(rename = "name")]
    pub name: String,
    #[serde(rename = "host")]
    pub host: u16,
    #[serde(rename = "container")]
    pub container: u16,
    #[serde(rename = "udp")]
    pub udp: bool,
}

impl PortForward {
    /// Explains to a user that something else has this port of the host.
    pub fn conflict_message(port: u16) -> String {
        format!(
            "port {port} is already in use on the node; specify only the container port to be assigned a free host \
             port, or set `distinct: node` on a task array"
        )
    }
}
