//! The configuration of a server.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use berth_raft::config::Settings;
use berth_raft::membership::MemberId;
use berth_types::id::ClusterId;

use crate::raft_log::rate_limit::Pace;
use crate::{leader, logs};

#[derive(Debug, Clone)]
pub struct Config {
    /// Only one process may use the directory at a time.
    pub data_dir: PathBuf,
    /// The address for clients and agents. Port 0 takes any free port.
    pub listen: SocketAddr,
    /// Where users of this machine come in without tokens, if they are root or the server's own user.
    pub socket: Option<PathBuf>,
    /// The address that clients and agents should use instead of `listen`, as `host:port`.
    pub advertise: Option<String>,
    /// The address for peers. Port 0 takes any free port.
    pub peer_listen: SocketAddr,
    /// Lets everyone do everything, and allows addresses that other machines can reach.
    pub insecure: bool,
    /// Makes the keys of a cluster that was begun without any.
    pub make_keys: bool,
    /// How a new data directory becomes a member's directory. An existing directory is used as it is, if it
    /// belongs to the member with this id.
    pub birth: Birth,
    /// Leases and heartbeats of agents.
    pub leader: leader::Config,
    /// Timings and limits of the log.
    pub raft: Settings,
    /// How fast each tenant may submit.
    pub pace: Pace,
    /// The file that says where messages to people go. Without it, none can be delivered.
    pub channels: Option<PathBuf>,
    /// The file that says what adds and removes the machines of pools.
    pub providers: Option<PathBuf>,
    /// The address of the page, such as `https://berth.example.org`. With it, messages to people have links.
    pub page_url: Option<String>,
    /// How much of the output of tasks the server keeps.
    pub logs: logs::Config,
}

/// How a new data directory becomes a member's directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Birth {
    /// The only member of a new cluster.
    Alone {
        /// The name of the cluster, which must differ from those of other clusters.
        cluster: String,
    },
    /// One of the first members of a new cluster. All of them are started with the same list.
    Together {
        cluster: String,
        /// The id of this member in the list.
        id: MemberId,
        /// All first members, with their addresses for peers.
        members: Vec<(MemberId, String)>,
    },
    /// A member that was added to an existing cluster with `berth operator add`.
    Join {
        /// The id that `berth operator add` returned.
        id: MemberId,
        cluster: ClusterId,
        /// Existing members, with their addresses for peers.
        members: Vec<(MemberId, String)>,
    },
}

/// Why a configuration is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// Other sizes add members without surviving more failures.
    #[error("a cluster has 1, 3 or 5 first members, not {0}")]
    Size(usize),
    #[error("member {0} is not in the list of members")]
    NotListed(MemberId),
    #[error("`{0}` occurs twice in the list of members")]
    Twice(String),
    #[error("member ids are counted from 1")]
    Zero,
    /// A first member's address has no fixed port, so its peers could not find it.
    #[error("the first members have to know each other's ports; member {0} has none")]
    NoPort(MemberId),
    /// A shorter lease declares nodes lost that still work.
    #[error("a lease is at least three heartbeats long")]
    ShortLease,
}

impl Config {
    /// Checks everything that can be checked before a file or port opens.
    ///
    /// # Errors
    /// The first mistake.
    pub fn validate(&self) -> Result<(), Error> {
        if self.leader.lease.0 < 3 * self.leader.heartbeat.0 {
            return Err(Error::ShortLease);
        }
        match &self.birth {
            Birth::Alone { .. } => Ok(()),
            Birth::Together { id, members, .. } => {
                if !matches!(members.len(), 1 | 3 | 5) {
                    return Err(Error::Size(members.len()));
                }
                if !members.iter().any(|(listed, _)| listed == id) {
                    return Err(Error::NotListed(*id));
                }
                distinct(members)
            }
            Birth::Join { members, .. } => distinct(members),
        }
    }
}

fn distinct(members: &[(MemberId, String)]) -> Result<(), Error> {
    for (at, (id, address)) in members.iter().enumerate() {
        if *id == 0 {
            return Err(Error::Zero);
        }
        if address.ends_with(":0") {
            return Err(Error::NoPort(*id));
        }
        if members[..at].iter().any(|(other, _)| other == id) {
            return Err(Error::Twice(id.to_string()));
        }
        if members[..at].iter().any(|(_, other)| other == address) {
            return Err(Error::Twice(address.clone()));
        }
    }
    Ok(())
}

/// How long a stopping server waits for its tasks.
pub const STOP_DEADLINE: Duration = Duration::from_secs(10);
/// The directory of the server's keys, in its data directory.
pub const KEYS: &str = "keys";

#[cfg(test)]
mod tests {
    use super::*;

    /// See `docs/adr/0056`.
    #[test]
    fn a_deposed_leader_steps_down_well_within_a_node_lease() {
        let config = leader::Config::default();
        let latest_contact = berth_raft::config::QUORUM_TIMEOUT_MAX + Duration::from(config.heartbeat);
        assert!(latest_contact < Duration::from(config.lease));
    }
}
