//! Forms a cluster from a list of names that is the same on every server (`docs/design/replication.md#forming-a-cluster`).
//!
//! A server without state [`wait`]s on its peer port until it either may found a cluster or is invited into one. The
//! leader's `Admitter` dials the listed names and invites those that wait. Both only carry out what `rules` decides.

mod admission;
mod conversation;
mod rules;
#[cfg(test)]
mod simulation;
mod waiting;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use berth_state::State;
use berth_state::apply::apply;
use berth_tls::ServersSecret;
use berth_types::command::reply::Reply;
use berth_types::command::{Command, Origin, TokenSpec};
use berth_types::id::{EntryId, TokenHash};
use berth_types::model::{JoinTerms, Role};
use berth_types::time::Timestamp;

use crate::raft_log::{Log, Request};

pub(crate) use admission::Admitter;
pub use conversation::Invitation;
pub use waiting::{Outcome, wait};

const READ_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// How a server finds the others. The default, an empty list, disables this module.
#[derive(Debug, Clone, Default)]
pub struct Config {
    /// The peer addresses of all servers, as `host:port`.
    pub peers: Vec<String>,
    /// Without a secret, a new cluster has no TLS.
    pub secret: Option<Arc<ServersSecret>>,
    /// Whether the operator trusts every host on the network. Only then may servers get keys without a secret.
    pub insecure: bool,
    pub tokens: Vec<FirstToken>,
}

/// A token that was generated in advance, and that the founder puts in the initial state (`docs/design/security.md`).
#[derive(Debug, Clone)]
pub struct FirstToken {
    pub name: &'static str,
    pub role: Role,
    pub hash: TokenHash,
}

/// Returns whether `text` is a `host:port` that can be dialed from another host.
pub fn is_address(text: &str) -> bool {
    // A URI's authority may start with a user name, but an address may not.
    if text.contains('@') {
        return false;
    }
    if text.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_unspecified()) {
        return false;
    }

    let Ok(address) = text.parse::<http::uri::Authority>() else { return false };
    !address.host().is_empty() && address.port_u16().is_some_and(|port| port > 0)
}

/// Returns the state with which a cluster is founded, or the name of a token that it has rejected.
pub(crate) fn initial_state(tokens: &[FirstToken], now: Timestamp) -> Result<State, &'static str> {
    let mut state = State::new();
    for token in tokens {
        let spec = TokenSpec {
            tenant: String::new(),
            name: token.name.to_owned(),
            role: token.role,
            hash: token.hash,
            lifetime: None,
            join: JoinTerms::default(),
            parent: None,
            user: None,
        };
        let request =
            Request { origin: Origin::Operator, ..Request::from_leader(Command::CreateToken(spec)) };

        // Term 0 precedes every leader's, so the first leader still recognizes the cluster as new.
        let envelope = request.into_envelope(&state, 0, now);
        if let Reply::Rejected(_) = apply(&mut state, EntryId { term: 0, index: 0 }, envelope).reply {
            return Err(token.name);
        }
    }
    Ok(state)
}

/// Warns about the configured tokens that the cluster does not know, because editing their files has no effect.
pub(crate) async fn report_ignored_tokens(log: Log, tokens: Vec<FirstToken>) {
    for token in tokens {
        let view = loop {
            match log.read(false).await {
                Ok(view) => break view,
                Err(_) => tokio::time::sleep(READ_RETRY_INTERVAL).await,
            }
        };

        if view.state.tables().tokens().get(&token.hash).is_none() {
            tracing::warn!(
                token = token.name,
                "ignoring a token file: its token was revoked, or was added after the cluster was founded; remove its \
                 setting, and manage tokens with `berth token`"
            );
        }
    }
}

/// Returns the names of the tokens that are used in another role than the cluster gives them: those in this server's
/// token files, and those with which agents have joined.
pub(crate) fn misplaced_tokens(state: &State, configured: &[FirstToken]) -> BTreeSet<String> {
    let in_files = configured.iter().map(|token| (token.hash, token.role));
    let joins = state.tables().identities().iter().filter_map(|(_, identity)| identity.token);

    let uses = in_files.chain(joins.map(|hash| (hash, Role::Node)));
    let misplaced =
        uses.filter_map(|(hash, role)| state.tables().tokens().get(&hash).filter(|token| token.role != role));
    misplaced.map(|token| token.name.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn initial_state_has_the_tokens_and_no_term() {
        let token = |name, role, secret| FirstToken { name, role, hash: TokenHash::of(secret) };
        let tokens = [token("one", Role::Operator, "berth_a"), token("two", Role::Node, "berth_b")];

        let state = initial_state(&tokens, Timestamp(1_000)).unwrap();
        assert_eq!(state.tables().header.term, 0);
        for expected in &tokens {
            let found = state.tables().tokens().get(&expected.hash).unwrap();
            assert_eq!((found.role, found.expires), (expected.role, None));
        }

        let same = [token("one", Role::Operator, "berth_a"), token("two", Role::Node, "berth_a")];
        assert_eq!(initial_state(&same, Timestamp(1_000)).err(), Some("two"));
    }

    #[test]
    fn address_needs_a_host_and_a_port_that_others_can_dial() {
        for valid in ["a:1", "berth-0.berth.svc.:7071", "10.0.0.1:7071", "[::1]:7071"] {
            assert!(is_address(valid), "{valid}");
        }
        for invalid in
            ["", "a", "a:", "a:0", ":1", "a b:1", "http://a:1", "me@a:1", "0.0.0.0:7071", "[::]:7071"]
        {
            assert!(!is_address(invalid), "{invalid}");
        }
    }
}
