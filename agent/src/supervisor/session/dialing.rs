//! Server selection and reconnect backoff.
//!
//! Only the Raft leader accepts an agent's session, so the agent dials servers until it finds that one. A
//! server that rejects it may name the leader, which is the *hint*. A cluster can also have *standbys*:
//! non-voting servers at a second site, which can lead only after that site has been promoted.

use berth_types::time::Millis;

use crate::clock::jitter::Jitter;
use crate::protocol::ServerAddress;

/// Initial backoff, once every server has been tried.
const INITIAL_BACKOFF: Millis = Millis(50);

/// Selects the next server: the leader hint if there is one, otherwise round-robin. After losing a session,
/// the agent tries each server once without backoff. It then uses exponential backoff with full jitter, so that
/// a cluster's agents do not all reconnect at the same time.
///
/// While the active site responds, a round includes only one standby. Otherwise, the connection timeouts of an
/// unreachable standby site would add up to more than a lease during an election.
#[derive(Debug)]
pub struct ServerSelector {
    /// The configured servers, followed by the advertised ones.
    servers: Vec<String>,
    /// The number of entries at the start of `servers` that come from the configuration.
    configured: usize,
    /// Those of `servers` that the cluster advertises. Only these are saved, so that removed servers are forgotten.
    advertised: Vec<String>,
    /// Where clients reach the servers, even if this agent uses a Unix socket.
    client_addresses: Vec<String>,
    /// Those of `servers` that belong to the standby site.
    standbys: Vec<String>,
    next: usize,
    /// The number of passes over `servers`, which selects the standby that a pass includes.
    round: usize,
    /// The number of servers of the active site that were dialed since one of them responded.
    unanswered: usize,
    hint: Option<String>,
    failures: u32,
    jitter: Jitter,
}

impl ServerSelector {
    /// Starts with the first server. `servers` must not be empty.
    pub fn new(servers: Vec<String>, seed: u64) -> ServerSelector {
        let configured = servers.len();
        ServerSelector {
            client_addresses: servers.iter().filter(|server| !is_local(server)).cloned().collect(),
            servers,
            configured,
            advertised: Vec::new(),
            standbys: Vec::new(),
            next: 0,
            round: 0,
            unanswered: 0,
            hint: None,
            failures: 0,
            jitter: Jitter::new(seed),
        }
    }

    /// Replaces the list of server addresses that the cluster advertises.
    pub fn update(&mut self, advertised: Vec<ServerAddress>) {
        if advertised.is_empty() {
            return;
        }

        let site = |standby| advertised.iter().filter(move |server| server.standby == standby);
        self.client_addresses = site(false).chain(site(true)).map(|server| server.address.clone()).collect();

        // An agent that only uses Unix sockets is authenticated by its Unix user, so it cannot use remote
        // servers.
        if self.servers[..self.configured].iter().all(|server| is_local(server)) {
            return;
        }

        self.servers.truncate(self.configured);
        self.standbys.clear();
        self.advertised = advertised.iter().map(|server| server.address.clone()).collect();
        for ServerAddress { address, standby } in advertised {
            if standby {
                self.standbys.push(address.clone());
            }
            if !self.servers.contains(&address) {
                self.servers.push(address);
            }
        }

        self.advertised.sort_by_key(|address| self.standbys.contains(address));
        self.next %= self.servers.len().max(1);
    }

    /// Returns the addresses that the cluster last advertised, with the standbys last.
    pub fn advertised(&self) -> &[String] {
        &self.advertised
    }

    /// Returns the TCP addresses at which clients reach the servers, with the standbys last.
    pub fn client_addresses(&self) -> &[String] {
        &self.client_addresses
    }

    /// Returns all servers, with the standbys last.
    pub fn addresses(&self) -> Vec<String> {
        let mut addresses = self.servers.clone();
        addresses.sort_by_key(|address| self.standbys.contains(address));
        addresses
    }

    pub fn next_address(&mut self) -> String {
        if let Some(hint) = self.hint.take() {
            return hint;
        }

        // The active site counts as down after as many unanswered tries as it has servers. Until then, skip
        // all standbys but one, which changes with each round.
        let is_site_down = self.unanswered + self.standbys.len() >= self.servers.len();
        loop {
            let address = self.servers.get(self.next).cloned().unwrap_or_default();
            if self.next == 0 {
                self.round += 1;
            }
            self.next = (self.next + 1) % self.servers.len().max(1);

            if !self.standbys.contains(&address) {
                self.unanswered += 1;
                return address;
            }

            let standby_of_round = &self.standbys[self.round % self.standbys.len()];
            if is_site_down || *standby_of_round == address {
                return address;
            }
        }
    }

    /// Records that the server at `address` accepted or rejected a session.
    pub fn on_response(&mut self, address: &str) {
        if !self.standbys.iter().any(|standby| standby == address) {
            self.unanswered = 0;
        }
    }

    /// Records that the server at `address` accepted a session.
    pub fn on_success(&mut self, address: &str) {
        self.failures = 0;
        self.on_response(address);

        // If this session is lost, try the other servers first.
        if let Some(at) = self.servers.iter().position(|server| server == address) {
            self.next = (at + 1) % self.servers.len();
        }
    }

    /// Records a failed connection or lost session. Returns the delay before the next attempt, at most
    /// `max_backoff`.
    pub fn on_failure(&mut self, hint: Option<String>, max_backoff: Millis) -> Millis {
        self.hint = hint;
        self.failures = self.failures.saturating_add(1);

        // A round consists of one try per server plus one for a leader hint. The first round has no backoff.
        let round = self.failures / u32::try_from(self.servers.len() + 1).unwrap_or(u32::MAX);
        if round == 0 {
            return Millis(0);
        }

        let doublings = (round - 1).min(20);
        let wait = INITIAL_BACKOFF.0.saturating_mul(1 << doublings).min(max_backoff.0);
        self.random_delay(Millis(wait))
    }

    /// Returns a delay of at most `max`.
    pub fn random_delay(&mut self, max: Millis) -> Millis {
        Millis(self.jitter.below(max.0 + 1))
    }
}

/// Returns true for the address of a Unix socket.
fn is_local(address: &str) -> bool {
    address.starts_with("unix:")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dialing() -> ServerSelector {
        ServerSelector::new(vec!["a".into(), "b".into(), "c".into()], 1)
    }

    fn advertised(addresses: &[&str], standby: bool) -> Vec<ServerAddress> {
        addresses.iter().map(|address| ServerAddress { address: (*address).to_owned(), standby }).collect()
    }

    #[test]
    fn tries_one_standby_per_round_until_the_active_site_is_silent() {
        let order = |responding: &str| {
            let mut dialing = dialing();
            dialing.update(advertised(&["x", "y", "z"], true));
            let dial = |_| {
                let address = dialing.next_address();
                if address == responding {
                    dialing.on_response(&address);
                }
                address
            };
            (0..12).map(dial).collect::<String>()
        };
        assert_eq!(order("a"), "abcyabczabcx");
        assert_eq!(order("x"), "abcxyzabcxyz");
    }

    #[test]
    fn prefers_hint_then_round_robin() {
        let mut dialing = dialing();
        assert_eq!(dialing.next_address(), "a");
        dialing.on_failure(Some("leader".into()), Millis(1000));
        let order: Vec<String> = (0..4).map(|_| dialing.next_address()).collect();
        assert_eq!(order, ["leader", "b", "c", "a"]);
    }

    #[test]
    fn lost_session_tries_other_servers_first_without_delay() {
        let mut dialing = dialing();
        dialing.on_success("b");
        for expected in ["c", "a", "b"] {
            assert_eq!(dialing.on_failure(None, Millis(1000)), Millis(0));
            assert_eq!(dialing.next_address(), expected);
        }
    }

    #[test]
    fn agent_on_a_socket_learns_the_addresses_for_clients_but_does_not_dial_them() {
        let mut dialing = ServerSelector::new(vec!["unix:/s".into()], 1);
        assert!(dialing.client_addresses().is_empty());

        dialing.update([advertised(&["standby"], true), advertised(&["a"], false)].concat());
        assert_eq!(dialing.client_addresses(), ["a", "standby"]);
        assert_eq!(dialing.addresses(), ["unix:/s"]);
    }

    #[test]
    fn discovers_advertised_servers() {
        let mut dialing = ServerSelector::new(vec!["a".into()], 1);
        dialing.update(advertised(&["b", "a"], false));
        dialing.update(advertised(&["c", "a"], false));
        dialing.update(Vec::new());
        let order: Vec<String> = (0..3).map(|_| dialing.next_address()).collect();
        assert_eq!(order, ["a", "c", "a"]);
        assert_eq!(dialing.advertised(), ["c", "a"]);
    }

    #[test]
    fn backoff_grows_up_to_maximum() {
        let mut dialing = dialing();
        let waits: Vec<u64> = (0..200).map(|_| dialing.on_failure(None, Millis(2_500)).0).collect();
        assert!(waits[..3].iter().all(|wait| *wait == 0), "{waits:?}");
        assert!(waits[3..7].iter().all(|wait| *wait <= 50), "{waits:?}");
        assert!(waits.iter().all(|wait| *wait <= 2_500));
        assert!(waits[100..].iter().max() > Some(&1_500));
    }
}
