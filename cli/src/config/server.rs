//! The section `[server]`.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use berth_logstore::index;
use berth_logstore::limits::Limits;
use berth_raft::config::{ELECTION_TIMEOUTS, Settings};
use berth_scheduler::config::KEYS;
use berth_scheduler::logs;
use berth_types::resources::MEMORY;
use serde::{Deserialize, Serialize};

use crate::args::duration::Span;
use crate::daemons::join::JoinToken;
use crate::output::units;
use crate::session::local_socket;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Server {
    /// The address for clients and agents.
    pub(crate) listen: SocketAddr,
    /// The socket for the users of this machine. There, root and the server's own user need no token.
    pub(crate) socket: PathBuf,
    /// The address for peers.
    pub(crate) peer_listen: SocketAddr,
    /// The address of `/metrics`.
    pub(crate) metrics_listen: SocketAddr,
    /// Allows `metrics_listen` to be an address that other machines can reach.
    pub(crate) metrics_public: bool,
    /// The address that clients should use instead of `listen`, as host:port.
    pub(crate) advertise: Option<String>,
    /// Holds the log and the snapshots.
    pub(crate) data_dir: PathBuf,
    /// The name of the cluster. The cluster's id is computed from the name when the cluster starts for the
    /// first time.
    pub(crate) cluster: String,
    /// The id of this member.
    pub(crate) id: u64,
    /// The first members, as `ID=HOST:PORT` of their addresses for peers. Empty for a cluster with only this
    /// member.
    pub(crate) members: Vec<String>,
    /// How this new server joins a cluster: what `berth operator join-token` has printed. For a cluster without keys, its id, as
    /// printed by `berth operator add`.
    pub(crate) join: Option<String>,
    /// The time without a leader after which a server starts an election, from 250ms to 3s. It backs off automatically while
    /// elections fail. Use the same value on all servers.
    pub(crate) election_timeout: Span,
    /// Lets everyone who reaches the server do everything, and allows addresses that other machines can reach.
    pub(crate) insecure: bool,
    /// Makes keys for a cluster that was begun without any. One of its servers does that.
    pub(crate) make_keys: bool,
    /// The file that says where messages to people go. It has secrets, and only the server may read it.
    pub(crate) channels: Option<PathBuf>,
    /// The file that says what adds and removes the machines of pools.
    pub(crate) providers: Option<PathBuf>,
    /// The address of the page and of REST; `None` for 127.0.0.1:7080, if that is free.
    pub(crate) page_listen: Option<SocketAddr>,
    /// The address of the page in browsers and in the links of messages, such as `https://berth.example.org`.
    pub(crate) page_url: Option<String>,
    /// The PEM file with a certificate for the page that browsers trust.
    pub(crate) page_certificate: Option<PathBuf>,
    /// The PEM file with the key of `page_certificate`.
    pub(crate) page_key: Option<PathBuf>,
    /// How long the server keeps the output of tasks, events and deeds for readers and searches.
    pub(crate) keep_logs: Span,
    /// How much output, events and deeds the server keeps in all, before compression; never more than a quarter of the disk.
    pub(crate) log_space: String,
    /// How much output the server keeps for one tenant. The oldest goes first.
    pub(crate) tenant_log_space: String,
    /// How much output one tenant may add in a second. The rest waits on the nodes.
    pub(crate) tenant_log_rate: String,
}

impl Server {
    /// Whether the server has keys, or gets some at its start.
    pub(crate) fn encrypts(&self) -> bool {
        let joins = self.join.as_deref().is_none_or(|join| JoinToken::parse(join).is_some());
        self.make_keys || (self.members.is_empty() && joins) || self.data_dir.join(KEYS).exists()
    }

    /// The Raft settings, or why `election_timeout` is invalid.
    pub(crate) fn raft(&self) -> Result<Settings, String> {
        let timeout = self.election_timeout;
        if !ELECTION_TIMEOUTS.contains(&timeout.get()) {
            let (min, max) = (Span::from(*ELECTION_TIMEOUTS.start()), Span::from(*ELECTION_TIMEOUTS.end()));
            return Err(format!("{timeout} is out of range; use a value from {min} to {max}"));
        }
        Ok(Settings::default().with_election_timeout(timeout.get()))
    }

    /// The settings of the log store, or the key that is wrong and why.
    pub(crate) fn logs(&self) -> Result<logs::Config, (&'static str, String)> {
        let bytes = |key, text: &str| {
            berth_spec::parse_amount(MEMORY, text).map_err(|error| (key, error.to_string()))
        };
        Ok(logs::Config {
            limits: Limits {
                keep_ms: self.keep_logs.millis().0,
                shelf: bytes("server.tenant_log_space", &self.tenant_log_space)?,
                total: bytes("server.log_space", &self.log_space)?,
            },
            rate: bytes("server.tenant_log_rate", &self.tenant_log_rate)?,
            search_program: std::env::current_exe().ok().map(|own| own.with_file_name(index::PROGRAM)),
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
            election_timeout: Settings::default().election_timeout().into(),
            insecure: false,
            make_keys: false,
            channels: None,
            providers: None,
            page_listen: None,
            page_url: None,
            page_certificate: None,
            page_key: None,
            keep_logs: Span::from_secs(logs.limits.keep_ms / 1000),
            log_space: units::exact(MEMORY, logs.limits.total),
            tenant_log_space: units::exact(MEMORY, logs.limits.shelf),
            tenant_log_rate: units::exact(MEMORY, logs.rate),
        }
    }
}

/// The first members with their addresses for peers.
pub(crate) fn members(server: &Server) -> Result<Vec<(u64, String)>, String> {
    if server.members.is_empty() {
        return Ok(vec![(server.id, server.peer_listen.to_string())]);
    }
    let mut members = Vec::new();
    for text in &server.members {
        let wrong = || format!("`{text}` is not ID=HOST:PORT, such as 1=10.0.0.1:7071");
        let (id, address) = text.split_once('=').ok_or_else(wrong)?;
        let id: u64 = id.trim().parse().ok().filter(|&id| id > 0).ok_or_else(wrong)?;
        let (host, port) = address.rsplit_once(':').ok_or_else(wrong)?;
        if host.is_empty() || port.parse::<u16>().is_err() {
            return Err(wrong());
        }
        if members.iter().any(|(other, known): &(u64, String)| *other == id || known == address) {
            return Err(format!("`{text}` repeats an id or an address"));
        }
        members.push((id, address.to_owned()));
    }
    if ![1, 3, 5].contains(&members.len()) && server.join.is_none() {
        return Err(format!("a cluster begins with 1, 3 or 5 members, not {}", members.len()));
    }
    if server.join.is_none() && !members.iter().any(|(id, _)| *id == server.id) {
        return Err(format!("this member, {}, is not among them", server.id));
    }
    Ok(members)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_election_timeout_is_validated_and_rounded_up_to_ticks() {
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
