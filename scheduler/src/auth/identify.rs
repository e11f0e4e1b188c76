//! Authentication: identifies a caller by bearer token, client certificate or Unix user.

use std::fmt;
use std::sync::Arc;

use berth_proto::bearer;
use berth_proto::convert::status::detail;
use berth_proto::v1::{ErrorCode, ErrorDetail};
use berth_state::State;
use berth_tls::Newcomer;
use berth_types::model::{Role, Token};
use berth_types::time::Timestamp;
use futures_util::future::BoxFuture;
use http::HeaderMap;

use super::{Caller, Peer, Scope, Who};
use crate::raft_log::Log;

/// The header in which a client may give its name where no tokens are needed, and a server that of its machine's user. The name
/// is recorded and not verified.
pub(super) const ACTOR_HEADER: &str = "berth-actor";
/// The greatest length of a name. A longer name is ignored.
const NAME_BYTES_MAX: usize = 128;

/// Identifies callers. Nothing else does.
pub trait Identify: fmt::Debug + Send + Sync {
    /// The caller who sent these headers over this connection.
    ///
    /// # Errors
    /// Nobody knows who the caller is.
    fn identify(&self, headers: &HeaderMap, from: Peer) -> Result<Caller, Stranger>;

    /// Learns all that was known in the cluster when this was called. Returns whether that was possible.
    /// [`Stranger::AskLeader`] asks for it.
    fn catch_up(&self) -> BoxFuture<'static, bool> {
        Box::pin(std::future::ready(false))
    }
}

/// Why a caller is not known.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Stranger {
    #[error(
        "no token came with the request. An operator makes one with `berth token create NAME --role submitter`; `berth login` \
         keeps it for you. Agents come in with what `berth operator join-token agent` prints"
    )]
    NoToken,
    /// On the socket of this machine.
    #[error(
        "the user with the number {0} has no access yet. Root makes a token with `berth token create NAME --role submitter`; \
         `berth login` keeps it for you"
    )]
    LocalUser(u32),
    #[error("the token is not valid here: it has expired, was revoked, or belongs to another cluster")]
    Token,
    /// It came over a network as it is, so others may have seen it.
    #[error(
        "the token was sent in plain text, and this server takes that only from its own machine. Make a new one: `berth token create` \
         on a server with keys gives tokens with which clients encrypt"
    )]
    Plain,
    #[error("this server was removed from the cluster")]
    Removed,
    /// The token may be so new that this server has not heard of it.
    #[error("this server does not know the token; the leader may")]
    AskLeader,
}

impl Stranger {
    pub(super) fn detail(self) -> ErrorDetail {
        let code = match self {
            Stranger::NoToken
            | Stranger::LocalUser(_)
            | Stranger::Token
            | Stranger::Plain
            | Stranger::Removed => ErrorCode::Token,
            Stranger::AskLeader => ErrorCode::NotLeader,
        };
        detail(code, self.to_string())
    }
}

/// Lets everyone do everything, under a name of their choice: for networks in which every machine may control the cluster.
#[derive(Debug, Clone, Copy, Default)]
pub struct Everyone;

impl Identify for Everyone {
    fn identify(&self, headers: &HeaderMap, from: Peer) -> Result<Caller, Stranger> {
        let anonymous = || match &from {
            Peer::Remote(Newcomer { address, .. }) => {
                format!("anonymous@{}", address.map_or_else(String::new, |address| address.ip().to_string()))
            }
            Peer::Local { user } => name_of(*user),
        };
        let caller = operator(named(headers).map_or_else(anonymous, str::to_owned));
        Ok(Caller { stranger: true, ..caller })
    }
}

/// Knows callers by their tokens. On the socket of this machine, root and the server's own user need none.
#[derive(Debug, Clone)]
pub struct Bearers {
    log: Log,
    own_user: u32,
    insecure: bool,
}

impl Bearers {
    /// With `insecure`, everyone may do everything until an operator closes the cluster.
    pub fn new(log: Log, insecure: bool) -> Bearers {
        Bearers { log, own_user: nix::unistd::geteuid().as_raw(), insecure }
    }
}

impl Identify for Bearers {
    fn identify(&self, headers: &HeaderMap, from: Peer) -> Result<Caller, Stranger> {
        match self.known(headers, from.clone()) {
            Err(_) if self.insecure && !self.log.latest().state.tables().header.closed => {
                Everyone.identify(headers, from)
            }
            known => known,
        }
    }

    fn catch_up(&self) -> BoxFuture<'static, bool> {
        let log = self.log.clone();
        Box::pin(async move { log.read(false).await.is_ok() })
    }
}

impl Bearers {
    fn known(&self, headers: &HeaderMap, from: Peer) -> Result<Caller, Stranger> {
        let Some(header) = headers.get(bearer::HEADER) else {
            return match from {
                // The page never lends the rights of its server.
                _ if headers.contains_key(bearer::RELAYED_HEADER) => Err(Stranger::NoToken),
                Peer::Local { user } if user == 0 || user == self.own_user => Ok(operator(name_of(user))),
                Peer::Local { user } => Err(Stranger::LocalUser(user)),
                Peer::Remote(Newcomer { who: Some(who), .. }) => {
                    let members = Arc::clone(&self.log.node().status().borrow().membership);
                    match who {
                        Who::Server(member) if members.was_removed(member) => Err(Stranger::Removed),
                        who => Ok(of_certificate(who, headers)),
                    }
                }
                Peer::Remote(_) => Err(Stranger::NoToken),
            };
        };
        if matches!(&from, Peer::Remote(caller) if !caller.is_private()) {
            return Err(Stranger::Plain);
        }
        let hash = header.to_str().ok().and_then(bearer::hash_of).ok_or(Stranger::Token)?;
        let view = self.log.latest();
        match view.state.tables().tokens.get(&hash) {
            Some(token) => {
                let caller = of_token(&view.state, token, self.log.time().time)?;
                Ok(Caller { token: Some(hash), ..caller })
            }
            None if self.log.leads() => Err(Stranger::Token),
            None => Err(Stranger::AskLeader),
        }
    }
}

fn of_certificate(who: Who, headers: &HeaderMap) -> Caller {
    let (subject, role) = match &who {
        // It may ask in the name of a user of its machine.
        Who::Server(_) => (named(headers).unwrap_or("a server").to_owned(), Role::Operator),
        Who::Node(name) => (format!("node {name}"), Role::Node),
    };
    Caller { role, certificate: Some(who), ..operator(subject) }
}

fn of_token(state: &State, token: &Token, now: Timestamp) -> Result<Caller, Stranger> {
    if token.expires.is_some_and(|at| at <= now) {
        return Err(Stranger::Token);
    }
    Ok(Caller::new(state.token_name(token.tenant, &token.name), Scope::of(state, token.tenant), token.role))
}

fn operator(subject: String) -> Caller {
    Caller::new(subject, Scope::Everything, Role::Operator)
}

/// The name that the caller gives itself.
fn named(headers: &HeaderMap) -> Option<&str> {
    let named = headers.get(ACTOR_HEADER)?.to_str().ok()?;
    (!named.is_empty() && named.len() <= NAME_BYTES_MAX).then_some(named)
}

pub(super) fn name_of(user: u32) -> String {
    if user == 0 { "root".to_owned() } else { format!("user {user}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn everyone_is_known_by_a_name_of_its_own_or_its_address() {
        let subject = |name: &str| {
            let headers = [(http::HeaderName::from_static(ACTOR_HEADER), name.parse().unwrap())];
            let headers = headers.into_iter().collect();
            let address = Some("10.0.0.1:7".parse().unwrap());
            let from = Peer::Remote(Newcomer { address, who: None, encrypted: false });
            Everyone.identify(&headers, from).unwrap().subject
        };
        assert_eq!(subject("ann"), "ann");
        assert_eq!(subject(""), "anonymous@10.0.0.1");
        assert_eq!(subject(&"a".repeat(NAME_BYTES_MAX + 1)), "anonymous@10.0.0.1");
    }
}
