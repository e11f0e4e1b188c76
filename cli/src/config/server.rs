//! The `[server]` section.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use berth_logstore::index;
use berth_logstore::limits::Limits;
use berth_raft::config::{ELECTION_TIMEOUTS, Settings};
use berth_raft::node::INITIALIZED_MARKER;
use berth_scheduler::config::KEYS;
use berth_scheduler::logs;
use berth_types::resources::MEMORY;
use serde::{Deserialize, Serialize};

use super::backup::Backup;
use super::sso::Sso;
use crate::args::duration::DurationArg;
use crate::join::MEMBER;
use crate::join_token::JoinToken;
use crate::output::units;
use crate::session::local_socket;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Server {
    /// Address to listen on for clients and agents.
    pub(crate) listen: SocketAddr,
    /// Unix socket for local users. Root and the server's own user need no token on it.
    pub(crate) socket: PathBuf,
    /// Address to listen on for other servers.
    pub(crate) peer_listen: SocketAddr,
    /// Address to serve `/metrics` on.
    pub(crate) metrics_listen: SocketAddr,
    /// Allows `metrics_listen` to be a non-loopback address.
    pub(crate) metrics_public: bool,
    /// Address (host:port) to advertise to clients instead of `listen`.
    pub(crate) advertise: Option<String>,
    /// Directory for the Raft log and snapshots.
    pub(crate) data_dir: PathBuf,
    /// Cluster name. The cluster ID is derived from it when the cluster first starts.
    pub(crate) cluster: String,
    /// ID of this server.
    pub(crate) id: u64,
    /// Initial servers, as `ID=HOST:PORT` with their peer addresses. Empty for a single-server cluster. On
    /// later starts, the addresses to try for servers that do not respond at their recorded ones.
    pub(crate) members: Vec<String>,
    /// Join token from `berth operator join-token`, used when the server first joins a cluster. For a cluster
    /// without TLS, the cluster ID printed by `berth operator add`.
    pub(crate) join: Option<String>,
    /// Joins the standby site. Like `join`, it applies only to the first start.
    pub(crate) standby: bool,
    /// Raft election timeout, from 250ms to 3s. It increases automatically while elections keep failing. Use
    /// the same value on all servers.
    pub(crate) election_timeout: DurationArg,
    /// Disables authentication and allows listening on non-loopback addresses.
    pub(crate) insecure: bool,
    /// Generates a CA and TLS certificates for a cluster that was started without them. Set it on one server
    /// only.
    pub(crate) init_tls: bool,
    /// Notification channels file. It contains secrets and must be readable only by the server.
    pub(crate) channels: Option<PathBuf>,
    /// File that defines the autoscaling providers of node pools.
    pub(crate) providers: Option<PathBuf>,
    /// Address to serve the web UI and REST API on. If `None`, uses 127.0.0.1:7080, if available.
    pub(crate) ui_listen: Option<SocketAddr>,
    /// External URL of the web UI, also used for links in notifications, such as `https://berth.example.org`.
    pub(crate) ui_url: Option<String>,
    /// Serves the web UI without TLS on any address, because a proxy terminates TLS for `ui_url`.
    pub(crate) ui_behind_proxy: bool,
    /// TLS certificate chain for the web UI (PEM).
    pub(crate) ui_certificate: Option<PathBuf>,
    /// Private key for `ui_certificate` (PEM).
    pub(crate) ui_key: Option<PathBuf>,
    /// Certificate chain (PEM) for gRPC clients that connect to one of its DNS names. It is reread every minute.
    /// Agents and all other clients get a certificate from the cluster's CA.
    pub(crate) grpc_certificate: Option<PathBuf>,
    /// Private key for `grpc_certificate` (PEM).
    pub(crate) grpc_key: Option<PathBuf>,
    /// Retention period for task output, events and audit events on the server.
    pub(crate) log_retention: DurationArg,
    /// Maximum uncompressed size of all task output, events and audit events, capped at a quarter of the
    /// disk.
    pub(crate) max_log_size: String,
    /// Maximum size of one tenant's task output. The oldest output is deleted first.
    pub(crate) tenant_log_quota: String,
    /// Per-tenant limit on log ingestion, in bytes per second. Excess output is buffered on the nodes.
    pub(crate) tenant_log_rate: String,
    pub(crate) backup: Backup,
    pub(crate) sso: Sso,
}

impl Server {
    /// Returns true if the server has TLS certificates or will obtain them at startup.
    pub(crate) fn uses_tls(&self) -> bool {
        // Listing the members, or joining by the cluster's ID, forms a cluster without TLS.
        let joins_by_id = self.join.as_deref().is_some_and(|join| JoinToken::parse(join).is_none());
        let gets_certificates = self.members.is_empty() && !joins_by_id;
        self.init_tls || gets_certificates || self.may_have_file(KEYS)
    }

    /// Returns false only if the data directory is known to lack a file. A configuration is not refused on a
    /// guess, and the server reads the directory again when it starts.
    pub(crate) fn may_have_file(&self, name: impl AsRef<Path>) -> bool {
        berth_durable::exists(self.data_dir.join(name)).unwrap_or(true)
    }

    /// Returns true if the server has joined its cluster with a token, or will do so at startup.
    pub(crate) fn joins_with_token(&self) -> bool {
        self.join.as_deref().and_then(JoinToken::parse).is_some()
            || self.may_have_file(Path::new(KEYS).join(MEMBER))
    }

    /// The Raft settings. Fails if `election_timeout` is out of range.
    pub(crate) fn raft(&self) -> Result<Settings, String> {
        let timeout = self.election_timeout;
        if !ELECTION_TIMEOUTS.contains(&timeout.get()) {
            let min = DurationArg::from(*ELECTION_TIMEOUTS.start());
            let max = DurationArg::from(*ELECTION_TIMEOUTS.end());
            return Err(format!("{timeout} is out of range; use a value from {min} to {max}"));
        }
        Ok(Settings::default().with_election_timeout(timeout.get()))
    }

    /// The log store settings. On failure, returns the invalid key and the reason.
    pub(crate) fn logs(&self) -> Result<logs::Config, (&'static str, String)> {
        let bytes = |key, text: &str| {
            berth_spec::parse_amount(MEMORY, text).map_err(|error| (key, error.to_string()))
        };

        Ok(logs::Config {
            limits: Limits {
                retention_ms: self.log_retention.millis().0,
                per_group: bytes("server.tenant_log_quota", &self.tenant_log_quota)?,
                total: bytes("server.max_log_size", &self.max_log_size)?,
            },
            rate: bytes("server.tenant_log_rate", &self.tenant_log_rate)?,
            search_binary: std::env::current_exe().ok().map(|exe| exe.with_file_name(index::PROGRAM)),
        })
    }
}

impl Default for Server {
    fn default() -> Server {
        let logs = logs::Config::default();
        Server {
            listen: (Ipv4Addr::LOCALHOST, 7070).into(),
            socket: local_socket::own_socket(),
            peer_listen: (Ipv4Addr::LOCALHOST, 7071).into(),
            metrics_listen: (Ipv4Addr::LOCALHOST, 7072).into(),
            metrics_public: false,
            advertise: None,
            data_dir: "/var/lib/berth/server".into(),
            cluster: "berth".to_owned(),
            id: 1,
            members: Vec::new(),
            join: None,
            standby: false,
            election_timeout: Settings::default().election_timeout().into(),
            insecure: false,
            init_tls: false,
            channels: None,
            providers: None,
            ui_listen: None,
            ui_url: None,
            ui_behind_proxy: false,
            ui_certificate: None,
            ui_key: None,
            grpc_certificate: None,
            grpc_key: None,
            log_retention: DurationArg::from_secs(logs.limits.retention_ms / 1000),
            max_log_size: units::exact(MEMORY, logs.limits.total),
            tenant_log_quota: units::exact(MEMORY, logs.limits.per_group),
            tenant_log_rate: units::exact(MEMORY, logs.rate),
            backup: Backup::default(),
            sso: Sso::default(),
        }
    }
}

/// The initial members and their peer addresses.
pub(crate) fn members(server: &Server) -> Result<Vec<(u64, String)>, String> {
    if server.members.is_empty() {
        return Ok(vec![(server.id, server.peer_listen.to_string())]);
    }

    let members = listed_members(server)?;
    if server.may_have_file(INITIALIZED_MARKER) || server.join.is_some() {
        return Ok(members);
    }

    // The remaining rules apply only to the first start of a new cluster.
    if ![1, 3, 5].contains(&members.len()) {
        return Err(format!("a cluster must start with 1, 3 or 5 servers, not {}", members.len()));
    }
    if !members.iter().any(|(id, _)| *id == server.id) {
        return Err(format!("this server's ID, {}, is not in the list", server.id));
    }
    Ok(members)
}

/// Parses `server.members`.
pub(crate) fn listed_members(server: &Server) -> Result<Vec<(u64, String)>, String> {
    let mut members = Vec::new();
    for text in &server.members {
        let invalid = || format!("invalid server `{text}`: expected ID=HOST:PORT, such as 1=10.0.0.1:7071");
        let (id, address) = text.split_once('=').ok_or_else(invalid)?;
        let id: u64 = id.trim().parse().map_err(|_| invalid())?;
        let (host, port) = address.rsplit_once(':').ok_or_else(invalid)?;
        if id == 0 || host.is_empty() || port.parse::<u16>().is_err() {
            return Err(invalid());
        }

        if members.iter().any(|(other, existing): &(u64, String)| *other == id || existing == address) {
            return Err(format!("duplicate ID or address in `{text}`"));
        }
        members.push((id, address.to_owned()));
    }
    Ok(members)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn election_timeout_is_validated_and_rounded_up_to_ticks() {
        let ticks = |text: &str| {
            let server = Server { election_timeout: text.parse().unwrap(), ..Server::default() };
            server.raft().map(|settings| settings.election_ticks)
        };
        assert_eq!(Server::default().raft(), Ok(Settings::default()));
        assert_eq!([ticks("250ms"), ticks("1010ms"), ticks("3s")], [Ok(5), Ok(21), Ok(60)]);
        assert_eq!(ticks("4s").unwrap_err(), "4s is out of range; use a value from 250ms to 3s");
        assert!(ticks("249ms").is_err());
    }
}
