//! The errors of setting up the tasks' networks and firewall rules.

use std::io;
use std::path::PathBuf;

/// An error from changing or testing the host's network. Its message is written for operators, and includes the cause.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("no free IP addresses for task networks")]
    NoAddresses,
    #[error("cannot reuse the network of {slot}: the agent has restarted")]
    RecoveredSlot { slot: String },
    #[error("cannot reuse the network of {slot}: it belongs to another tenant")]
    OtherTenant { slot: String },

    #[error("cannot create the network namespace {name}: {source}")]
    CreateNamespace { name: String, source: io::Error },
    #[error("cannot mount the network namespace of process {pid}: {source}")]
    MountNamespace { pid: i32, source: io::Error },
    #[error("cannot set up the network namespace {path}: {source}")]
    SetUpNamespace { path: PathBuf, source: io::Error },
    #[error("cannot update the network namespace {name}: {source}")]
    UpdateNamespace { name: String, source: io::Error },
    #[error("invalid namespace name")]
    InvalidNamespace,
    #[error("cannot assign a virtual IP address: {0}")]
    VirtualIp(#[source] io::Error),
    #[error("the container has exited")]
    ContainerExited,

    /// The kernel rejected a request. The inner error names the operation.
    #[error("{0}")]
    Netlink(#[source] io::Error),
    #[error("cannot configure IP forwarding on {interface}: {source}")]
    Forwarding { interface: String, source: io::Error },
    #[error("cannot announce this agent to the others on the host: {0}")]
    Announce(#[source] io::Error),
    /// A probe could not be carried out, or could not reach the service proxy.
    #[error(transparent)]
    Probe(io::Error),
    #[error("cannot {verb} {path}: {source}")]
    File { verb: &'static str, path: &'static str, source: io::Error },

    #[error("cannot run `{program}`: {source}; install iptables")]
    RunTool { program: String, source: io::Error },
    #[error("`{program}` timed out")]
    ToolTimedOut { program: String },
    #[error("`{program}` failed: {stderr}")]
    ToolFailed { program: String, stderr: String },
}
