//! How a container differs from what its image says.

use crate::encoding::canonical::canonical;

/// The most ports, and the most directories in memory, of one container.
pub const PORTS_MAX: usize = 32;

/// What the spec of a task adds to the image of its container.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Container {
    /// Runs in place of the image's entrypoint. Empty for that of the image.
    pub entrypoint: Vec<String>,
    /// `None` for that of the image, or else the task's own directory.
    pub work_dir: Option<String>,
    /// Directories in memory. They are empty at the start, and count as memory of the task.
    pub tmpfs: Vec<String>,
    /// The bytes of `/dev/shm`. `None` for what the engine gives.
    pub shared_memory: Option<u64>,
    /// True if the container can change its own copy of the image.
    pub writable: bool,
    /// Ports that others reach through the node.
    pub ports: Vec<Port>,
}

canonical!(Container { 1: entrypoint, 2: work_dir, 3: tmpfs, 4: shared_memory, 5: writable, 6: ports });

/// A port on which a container listens.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Port {
    pub name: String,
    pub container: u16,
    /// The port of the node that leads to it. `None` for any free one.
    pub node: Option<u16>,
    pub udp: bool,
}

canonical!(Port { 1: name, 2: container, 3: node, 4: udp });
