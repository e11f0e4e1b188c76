//! Server selection and reconnect backoff.

use berth_types::time::Millis;

use crate::jitter::Jitter;

/// The first wait after every server was tried.
const FIRST: Millis = Millis(50);

/// Chooses the next server: first the address that was named as the leader's, then the configured servers in
/// turn. After a lost session, the agent tries each server once without a wait. After that the longest wait
/// doubles each time, and the actual wait is a random part of it, so that the agents of a cluster do not all
/// return at the same moment.
#[derive(Debug)]
pub struct Dialing {
    /// The configured servers, then those that servers have named.
    servers: Vec<String>,
    configured: usize,
    next: usize,
    hint: Option<String>,
    failures: u32,
    jitter: Jitter,
}

impl Dialing {
    /// Begins with the first server. The list must not be empty.
    pub fn new(servers: Vec<String>, seed: u64) -> Dialing {
        let configured = servers.len();
        Dialing { servers, configured, next: 0, hint: None, failures: 0, jitter: Jitter::new(seed) }
    }

    /// Replaces the servers that the cluster named before by those that it names now.
    pub fn learn(&mut self, named: Vec<String>) {
        // The server of this machine knows the agent by its user, and the others would not.
        let is_local = self.servers[..self.configured].iter().all(|server| server.starts_with("unix:"));
        if named.is_empty() || is_local {
            return;
        }
        self.servers.truncate(self.configured);
        for server in named {
            if !self.servers.contains(&server) {
                self.servers.push(server);
            }
        }
        self.next %= self.servers.len().max(1);
    }

    /// Returns the address to dial now.
    pub fn address(&mut self) -> String {
        if let Some(hint) = self.hint.take() {
            return hint;
        }
        let address = self.servers.get(self.next).cloned().unwrap_or_default();
        self.next = (self.next + 1) % self.servers.len().max(1);
        address
    }

    /// Notes that the server at that address has welcomed a session.
    pub fn succeeded(&mut self, address: &str) {
        self.failures = 0;
        // When the session is lost, the other servers are tried first.
        if let Some(at) = self.servers.iter().position(|server| server == address) {
            self.next = (at + 1) % self.servers.len();
        }
    }

    /// Notes that a try or a session has ended; returns the wait before the next try, which is at most
    /// `longest`.
    pub fn failed(&mut self, hint: Option<String>, longest: Millis) -> Millis {
        self.hint = hint;
        self.failures = self.failures.saturating_add(1);
        // The first round tries every server once and follows one hint.
        let round = self.failures / u32::try_from(self.servers.len() + 1).unwrap_or(u32::MAX);
        if round == 0 {
            return Millis(0);
        }
        let wait = FIRST.0.saturating_mul(1 << (round - 1).min(20)).min(longest.0);
        Millis(self.jitter.below(wait + 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dialing() -> Dialing {
        Dialing::new(vec!["a".into(), "b".into(), "c".into()], 1)
    }

    #[test]
    fn the_hint_goes_first_and_the_servers_take_turns() {
        let mut dialing = dialing();
        assert_eq!(dialing.address(), "a");
        dialing.failed(Some("leader".into()), Millis(1000));
        let order: Vec<String> = (0..4).map(|_| dialing.address()).collect();
        assert_eq!(order, ["leader", "b", "c", "a"]);
    }

    #[test]
    fn after_a_lost_session_every_server_is_asked_at_once_beginning_with_the_others() {
        let mut dialing = dialing();
        dialing.succeeded("b");
        for expected in ["c", "a", "b"] {
            assert_eq!(dialing.failed(None, Millis(1000)), Millis(0));
            assert_eq!(dialing.address(), expected);
        }
    }

    #[test]
    fn an_agent_that_was_given_one_server_learns_of_the_others() {
        let mut dialing = Dialing::new(vec!["a".into()], 1);
        dialing.learn(vec!["b".into(), "a".into()]);
        dialing.learn(vec!["c".into(), "a".into()]);
        dialing.learn(Vec::new());
        let order: Vec<String> = (0..3).map(|_| dialing.address()).collect();
        assert_eq!(order, ["a", "c", "a"]);
    }

    #[test]
    fn waits_grow_up_to_the_longest() {
        let mut dialing = dialing();
        let waits: Vec<u64> = (0..200).map(|_| dialing.failed(None, Millis(2_500)).0).collect();
        assert!(waits[..3].iter().all(|wait| *wait == 0), "{waits:?}");
        assert!(waits[3..7].iter().all(|wait| *wait <= 50), "{waits:?}");
        assert!(waits.iter().all(|wait| *wait <= 2_500));
        assert!(waits[100..].iter().max() > Some(&1_500));
    }
}
