//! On-disk records used to enforce disconnect timeouts. One holds the agent's last contact with the servers,
//! and the other holds a container's timeout.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::{DisconnectSpec, Record};
use crate::cgroup::CgroupSet;
use crate::process::Process;

/// A node's last contact with the servers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contact {
    /// Time of the last contact, in milliseconds on the boot clock. May be in the future, because a
    /// maintenance window counts as contact until it ends.
    #[serde(rename = "at_ms")]
    pub at_ms: u64,
    /// ID of the host boot during which `at_ms` was measured.
    #[serde(rename = "boot_id")]
    pub boot_id: String,
    /// The attempts whose disconnect timeout has expired, with the time at which it did. Later contact does not count
    /// for them, because the servers may have replaced them. The agent removes those that a leader confirms.
    #[serde(rename = "expired")]
    pub expired: BTreeMap<u64, u64>,
}

impl Contact {
    /// Creates a record of a contact that counts for all attempts.
    pub fn new(at_ms: u64, boot_id: String) -> Contact {
        Contact { at_ms, boot_id, expired: BTreeMap::new() }
    }
}

impl Record for Contact {
    const KIND: &'static str = "contact";
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerTimeout {
    /// The container's name in the Docker engine.
    #[serde(rename = "container")]
    pub container: String,
    /// The attempt's directory.
    #[serde(rename = "dir")]
    pub dir: PathBuf,
    /// The container's PID 1, which is killed if the engine fails to stop the container. `None` until known.
    #[serde(rename = "init")]
    pub init: Option<Process>,
    /// The cgroups through which the container is frozen. Empty until they are known.
    #[serde(rename = "cgroups")]
    pub cgroups: CgroupSet,
    #[serde(rename = "spec")]
    pub spec: DisconnectSpec,
}

impl Record for ContainerTimeout {
    const KIND: &'static str = "disconnect";
}
