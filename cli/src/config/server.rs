//! The `[server]` section.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use berth_logstore::index;
use berth_logstore::limits::Limits;
use berth_raft::config::{ELECTION_TIMEOUTS, Settings};
use berth_scheduler::config::KEYS;
use berth_scheduler::{formation, logs};
use berth_types::resources::MEMORY;
use serde::{Deserialize, Serialize};

use super::backup::Backup;
use super::sso::Sso;
use crate::args::duration::DurationArg;
use crate::failure::Failure;
use crate::host::host_name;
use crate::join::MEMBER;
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
    /// Address (host:port) to advertise to clients instead of `listen`. If `peer_listen` is a wildcard, the
    /// other servers use this host too.
    pub(crate) advertise: Option<String>,
    /// Directory for the Raft log and snapshots.
    pub(crate) data_dir: PathBuf,
    /// Cluster name. The cluster ID is derived from it when the cluster first starts.
    pub(crate) cluster: String,
    /// Peer addresses (HOST:PORT) of all servers, in the same order on each. New servers form a cluster or join it.
    /// Empty for a single server.
    pub(crate) peers: Vec<String>,
    /// The servers' secret from `berth operator init`. Without it, `peers` forms a cluster without TLS.
    pub(crate) secret_file: Option<PathBuf>,
    /// The agents' token from `berth operator init`. It is read into the cluster only when that is founded.
    pub(crate) agent_token_file: Option<PathBuf>,
    /// The first operator's token from `berth operator init`. Servers with a secret found a cluster only while they
    /// have this file.
    pub(crate) operator_token_file: Option<PathBuf>,
    /// Join token from `berth operator join-token`, used when the server first joins a cluster.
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
        let gets_certificates = self.peers.is_empty() || self.secret_file.is_some() || self.join.is_some();
        self.init_tls || gets_certificates || self.may_have_file(KEYS)
    }

    /// Returns false only if the data directory is known to lack a file. A configuration is not refused on a
    /// guess, and the server reads the directory again when it starts.
    pub(crate) fn may_have_file(&self, name: impl AsRef<Path>) -> bool {
        berth_durable::exists(self.data_dir.join(name)).unwrap_or(true)
    }

    /// Returns true if the server has joined a cluster, or may do so at startup.
    pub(crate) fn joins(&self) -> bool {
        self.join.is_some() || !self.peers.is_empty() || self.may_have_file(MEMBER)
    }

    /// Returns the problem with `peers`, if it has one.
    pub(crate) fn peers_problem(&self) -> Option<String> {
        for (at, name) in self.peers.iter().enumerate() {
            if name.contains('=') || !formation::is_address(name) {
                return Some(format!(
                    "invalid server `{name}`: expected HOST:PORT, such as berth-1.example.org:7071"
                ));
            }
            if self.peers[..at].contains(name) {
                return Some(format!("`{name}` is listed twice"));
            }
        }
        None
    }

    /// Returns the addresses to advertise, which are never wildcards. `admitted_as` is the name at which the cluster has
    /// admitted this server, if it has.
    pub(crate) fn advertised(&self, admitted_as: Option<&str>) -> Result<Advertised, Failure> {
        let own_host = match &self.advertise {
            Some(address) => host_of(address).to_owned(),
            None => host_name()?,
        };

        // After a restore or a move, the server has to recognize its name in the list.
        let port = format!(":{}", self.peer_listen.port());
        let looks_like_own = |name: &&String| {
            let host = host_of(name);
            let is_own_host = host == own_host || host.split('.').next() == Some(own_host.as_str());
            **name == self.peer_listen.to_string() || (is_own_host && name.ends_with(&port))
        };
        let admitted = self.peers.iter().find(|name| Some(name.as_str()) == admitted_as);
        let listed = admitted.or_else(|| self.peers.iter().find(looks_like_own));

        let host = listed.map_or(own_host.as_str(), |name| host_of(name));
        let instead_of_wildcard = |address: SocketAddr| {
            let is_wildcard = address.ip().is_unspecified() && address.port() != 0;
            is_wildcard.then(|| format!("{host}:{}", address.port()))
        };
        Ok(Advertised {
            for_clients: self.advertise.clone().or_else(|| instead_of_wildcard(self.listen)),
            for_peers: listed.cloned().or_else(|| instead_of_wildcard(self.peer_listen)),
        })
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
            peers: Vec::new(),
            secret_file: None,
            agent_token_file: None,
            operator_token_file: None,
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

/// The addresses at which others reach a server. `None` stands for the address that it listens on.
#[derive(Debug)]
pub(crate) struct Advertised {
    pub(crate) for_clients: Option<String>,
    pub(crate) for_peers: Option<String>,
}

fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcards_are_never_advertised() {
        let advertised = |advertise: Option<&str>, peers: &[&str], admitted_as| {
            let server = Server {
                listen: "0.0.0.0:7070".parse().unwrap(),
                peer_listen: "[::]:7071".parse().unwrap(),
                advertise: advertise.map(str::to_owned),
                peers: peers.iter().map(|name| (*name).to_owned()).collect(),
                ..Server::default()
            };
            let Advertised { for_clients, for_peers } = server.advertised(admitted_as).unwrap();
            format!("{} {}", for_clients.unwrap(), for_peers.unwrap())
        };
        let host = host_name().unwrap();
        let listed = format!("{host}.example.org:7071");

        assert_eq!(advertised(Some("a:80"), &[], None), "a:80 a:7071");
        assert_eq!(advertised(None, &[], None), format!("{host}:7070 {host}:7071"));
        assert_eq!(advertised(None, &["a:1", "b:2"], Some("b:2")), "b:7070 b:2");
        assert_eq!(
            advertised(None, &["a:1", &listed], Some("old:1")),
            format!("{host}.example.org:7070 {listed}")
        );

        let Advertised { for_clients, for_peers } = Server::default().advertised(None).unwrap();
        assert_eq!((for_clients, for_peers), (None, None));
    }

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
