//! Timeouts that grow for a server that has missed them (`docs/design/replication.md#deadlines`).

use std::collections::BTreeMap;

use berth_types::time::Millis;

/// A server's timeouts grow to at most this multiple of their initial values.
const FACTOR_MAX: u64 = 8;
/// A heartbeat is acknowledged promptly if that takes at most this long.
const PROMPT: Millis = Millis(1_000);
/// After this many prompt acknowledgments in a row, all timeouts return to their initial values.
const PROMPT_ACKS: u32 = 10;

/// Doubles a server's timeouts whenever one of them expires. An overloaded server would otherwise spend its time on
/// handshakes that the agents have already given up on.
#[derive(Debug, Default)]
pub(super) struct Timeouts {
    /// The address of the server that was dialed last.
    server: String,
    factors: BTreeMap<String, u64>,
    prompt_acks: u32,
}

impl Timeouts {
    /// Returns what a duration has grown to for the server that was dialed last.
    pub(super) fn scale(&self, initial: Millis) -> Millis {
        Millis(initial.0.saturating_mul(self.factor()))
    }

    pub(super) fn on_dial(&mut self, address: &str) {
        address.clone_into(&mut self.server);
        self.prompt_acks = 0;
    }

    pub(super) fn on_timeout(&mut self) {
        let doubled = (2 * self.factor()).min(FACTOR_MAX);
        self.factors.insert(self.server.clone(), doubled);
    }

    /// Handles a rejection, which may name the leader. The other servers may be switched off, and waiting longer for them
    /// would only delay a failover.
    pub(super) fn on_rejection(&mut self, leader: Option<&str>) {
        self.factors.retain(|address, _| *address == self.server || Some(address.as_str()) == leader);
    }

    pub(super) fn on_heartbeat_ack(&mut self, round_trip: Millis) {
        if round_trip > PROMPT {
            self.prompt_acks = 0;
            return;
        }

        self.prompt_acks = self.prompt_acks.saturating_add(1);
        if self.prompt_acks >= PROMPT_ACKS {
            self.factors.clear();
        }
    }

    fn factor(&self) -> u64 {
        self.factors.get(&self.server).copied().unwrap_or(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_responding_server_ends_the_patience_with_all_but_the_leader() {
        let mut timeouts = Timeouts::default();
        let servers = ["dead", "leader", "follower"];
        for server in servers {
            timeouts.on_dial(server);
            timeouts.on_timeout();
        }

        timeouts.on_rejection(Some("leader"));
        let factors = servers.map(|server| {
            timeouts.on_dial(server);
            timeouts.factor()
        });
        assert_eq!(factors, [1, 2, 2]);
    }
}
