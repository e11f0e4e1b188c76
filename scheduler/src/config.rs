//! The configuration of a server.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use berth_raft::config::Settings;
use berth_raft::membership::MemberId;
use berth_tls::CertificateFiles;
use berth_types::id::ClusterId;

pub use crate::auth::KEYS;
use crate::auth::sso;
use crate::raft_log::rate_limit::RateLimit;
use crate::recovery::scheduled_backups;
use crate::{formation, leader, logs};

/// The ID of the server that founds or restores a cluster.
pub const FIRST_MEMBER: MemberId = 1;
const HEARTBEATS_PER_LEASE_MIN: u64 = 3;

#[derive(Debug, Clone)]
pub struct Config {
    /// The data directory. Only one process may use it at a time.
    pub data_dir: PathBuf,
    /// The address for clients and agents. Port 0 selects a free port.
    pub listen: SocketAddr,
    /// Path of the Unix socket, on which root and the server's own user need no token.
    pub socket: Option<PathBuf>,
    /// The address that clients and agents should use instead of `listen`, as `host:port`.
    pub advertise: Option<String>,
    /// The address for peers. Port 0 selects a free port.
    pub peer_listen: SocketAddr,
    /// The address that peers should use instead of `peer_listen`, as `host:port`.
    pub peer_advertise: Option<String>,
    /// The list of servers, and the secrets that were generated in advance.
    pub formation: formation::Config,
    /// Disables authentication, and allows listening on non-loopback addresses.
    pub insecure: bool,
    /// Generates a CA and certificates for a cluster that was started without TLS.
    pub init_tls: bool,
    /// The operator's certificate for the client port, presented to clients that request one of its names.
    pub grpc_certificate: Option<CertificateFiles>,
    /// Determines how an empty data directory is initialized. An existing directory is reused if it belongs
    /// to the configured member ID.
    pub bootstrap: Bootstrap,
    /// Agent lease and heartbeat settings.
    pub leader: leader::Config,
    /// Raft timeouts and limits.
    pub raft: Settings,
    /// The per-tenant rate limit for writes.
    pub rate_limit: RateLimit,
    /// Path of the notification channels file. If unset, the channels defined there cannot be used.
    pub channels: Option<PathBuf>,
    /// Path of the file that defines the autoscaling providers of pools.
    pub providers: Option<PathBuf>,
    /// The URL of the web UI, such as `https://berth.example.org`. If set, notifications include links.
    pub ui_url: Option<String>,
    /// Enables scheduled backups.
    pub backup: Option<scheduled_backups::Config>,
    /// Enables single sign-on.
    pub sso: Option<sso::Config>,
    /// Retention and rate limits for task logs.
    pub logs: logs::Config,
}

/// Determines how an empty data directory is initialized.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Bootstrap {
    /// The only member of a new cluster.
    Standalone {
        /// The name of the cluster, which must differ from those of other clusters.
        cluster: String,
    },
    /// The first server of [`formation::Config::peers`], which [`formation::wait`] has allowed to found a cluster.
    Found { cluster: ClusterId },
    /// A member that was added to an existing cluster by its leader.
    Join {
        /// The ID that the leader has assigned.
        id: MemberId,
        cluster: ClusterId,
        /// Existing members, with their peer addresses.
        members: Vec<(MemberId, String)>,
    },
}

impl Bootstrap {
    /// Returns the ID of this member.
    pub fn member(&self) -> MemberId {
        match self {
            Bootstrap::Standalone { .. } | Bootstrap::Found { .. } => FIRST_MEMBER,
            Bootstrap::Join { id, .. } => *id,
        }
    }
}

/// An invalid configuration.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("duplicate `{0}` in the list of servers")]
    Duplicate(String),
    #[error("server IDs start at 1")]
    ZeroId,
    /// A member's address has no fixed port, so its peers could not connect to it.
    #[error("the servers of a cluster need a fixed port, but server {0} has none")]
    NoPort(MemberId),
    /// The node lease is so short that healthy nodes would be declared lost.
    #[error("the node lease must last at least three heartbeat intervals")]
    ShortLease,
}

impl Config {
    /// Validates everything that can be checked without opening the log or a port.
    ///
    /// # Errors
    /// Returns the first problem found.
    pub fn validate(&self) -> Result<(), Error> {
        if self.leader.lease.0 < HEARTBEATS_PER_LEASE_MIN * self.leader.heartbeat.0 {
            return Err(Error::ShortLease);
        }

        match &self.bootstrap {
            Bootstrap::Standalone { .. } | Bootstrap::Found { .. } => Ok(()),
            Bootstrap::Join { members, .. } => check_distinct(members),
        }
    }
}

fn check_distinct(members: &[(MemberId, String)]) -> Result<(), Error> {
    for (at, (id, address)) in members.iter().enumerate() {
        if *id == 0 {
            return Err(Error::ZeroId);
        }
        if address.ends_with(":0") {
            return Err(Error::NoPort(*id));
        }
        if members[..at].iter().any(|(other, _)| other == id) {
            return Err(Error::Duplicate(id.to_string()));
        }
        if members[..at].iter().any(|(_, other)| other == address) {
            return Err(Error::Duplicate(address.clone()));
        }
    }
    Ok(())
}

/// Maximum time to wait for tasks during shutdown.
pub const STOP_DEADLINE: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use super::*;

    /// A leader that has lost its quorum must step down before node leases can expire (`docs/design/replication.md#node-leases`).
    #[test]
    fn deposed_leader_steps_down_within_node_lease() {
        let config = leader::Config::default();
        let latest_contact = berth_raft::config::QUORUM_TIMEOUT_MAX + Duration::from(config.heartbeat);
        assert!(latest_contact < Duration::from(config.lease));
    }
}
