//! On-disk records used to enforce disconnect timeouts. One holds the agent's last contact with the servers,
//! and the other holds a container's timeout.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::{DisconnectSpec, Record};
use crate::process::Process;

/// A node's last contact with the servers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contact {
    /// Time of the last contact, in milliseconds on the boot clock. May be in the future, because a
    /// maintenance window counts as contact until it ends.
    pub at_ms: u64,
    /// ID of the host boot during which `at_ms` was measured.
    pub boot_id: String,
}

impl Record for Contact {
    const KIND: &'static str = "contact";
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerTimeout {
    /// The container's name in the Docker engine.
    pub container: String,
    /// The attempt's directory.
    pub dir: PathBuf,
    /// The container's PID 1, which is killed if the engine fails to stop the container. `None` until known.
    pub init: Option<Process>,
    pub spec: DisconnectSpec,
}

impl Record for ContainerTimeout {
    const KIND: &'static str = "disconnect";
}
