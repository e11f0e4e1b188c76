//! Authentication: identifies a caller by bearer token, client certificate or Unix user.
//!
//! The auth middleware calls this for every request. A token takes precedence over the connection's
//! credentials. Its hash is looked up in this server's copy of the replicated state, which can be behind in
//! two ways:
//!
//! - A follower may not have a new token yet, so it reports an unknown one as `StaleState` rather than
//!   invalid.
//! - A partitioned server may have missed a revocation, so it refuses all tokens with `CutOff` unless a
//!   leader has recently confirmed its state.
//!
//! In both cases, the middleware tries to catch up with the leader and then asks again.

use std::fmt;
use std::time::Duration;

use berth_proto::bearer;
use berth_proto::convert::status::detail;
use berth_proto::v1::{ErrorCode, ErrorDetail};
use berth_state::State;
use berth_tls::PeerInfo;
use berth_types::id::TokenHash;
use berth_types::model::{Role, Token};
use berth_types::time::Millis;
use futures_util::future::BoxFuture;
use http::HeaderMap;
use tokio::time::sleep;

use super::certificates::Revocable;
use super::{Caller, Identity, Peer, Scope};
use crate::raft_log::Log;

/// Header in which a caller declares its own name, which is recorded but not verified. Clients set it when
/// authentication is disabled, and servers set it when they proxy a local user's request.
pub(super) const ACTOR_HEADER: &str = "berth-actor";
/// Maximum length of a self-declared name. Longer names are ignored.
const NAME_BYTES_MAX: usize = 128;
/// A server accepts no tokens while its state may be older than this, because they may have been revoked since. It is
/// longer than an election takes.
const STATE_AGE_MAX: Millis = Millis::from_secs(10);
/// How often a server confirms that its state is current, if no request does.
const CONFIRM_INTERVAL: Millis = Millis::from_secs(2);

/// Authenticates callers. All requests are authenticated through this trait.
pub trait Identify: fmt::Debug + Send + Sync {
    /// Identifies the caller from the request headers and the connection.
    ///
    /// # Errors
    /// Fails if the credentials are missing or invalid.
    fn identify(&self, headers: &HeaderMap, from: Peer) -> Result<Caller, AuthError>;

    /// Waits until the local state has caught up with the leader, and returns whether that succeeded. Called
    /// after [`AuthError::StaleState`] and [`AuthError::CutOff`].
    fn catch_up(&self) -> BoxFuture<'static, bool> {
        Box::pin(std::future::ready(false))
    }
}

/// The reason why authentication failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AuthError {
    #[error(
        "the request has no token. Ask an operator to run `berth token create NAME --role \
         submitter`, and save the token with `berth login`. Agents join with a token from `berth \
         operator join-token agent`"
    )]
    NoToken,
    /// An unprivileged user on the Unix socket.
    #[error(
        "user ID {0} has no access. Run `berth token create NAME --role submitter` as root, and \
         save the token with `berth login`"
    )]
    LocalUser(u32),
    #[error(
        "invalid token: it has expired, was revoked, or belongs to a different cluster; get a new one, or sign in again"
    )]
    InvalidToken,
    #[error("the `authorization` header must have the prefix `Bearer `, followed by the token")]
    NotBearer,
    /// The token crossed a network unencrypted, so it may have been intercepted.
    #[error(
        "the token was sent in plaintext, which this server accepts only from localhost. Run `berth \
         token create` on a server with TLS certificates to get a token that enables TLS"
    )]
    Plaintext,
    #[error("this server was removed from the cluster")]
    Removed,
    #[error(
        "this node was removed or its certificate was revoked; reinstate it with `berth node admit NAME`, or \
         restart its agent with a token from `berth operator join-token agent --node NAME`"
    )]
    Revoked,
    #[error(
        "this node has left the cluster, which revoked its certificate; reinstate it with `berth node admit NAME`, or \
         restart its agent with a token from `berth operator join-token agent --node NAME`"
    )]
    Left,
    #[error(
        "another host has a newer certificate for this node name; choose a different --name, or restart the agent \
         with a token from `berth operator join-token agent --node NAME`"
    )]
    Superseded,
    #[error(
        "this node's certificate has expired; restart its agent with a new join token from `berth operator \
         join-token agent`"
    )]
    Expired,
    #[error(
        "the cluster has no record of this node's certificate; restart its agent with a token from `berth operator \
         join-token agent`"
    )]
    UnknownCertificate,
    /// The token may be too new to have been replicated to this server.
    #[error("this server does not know the token yet; try the leader")]
    StaleState,
    #[error(
        "this server accepts no tokens, because it has not heard from a leader for {STATE_AGE_MAX}; try another server, \
         or run the command as root on the server's host"
    )]
    CutOff,
}

impl AuthError {
    pub(crate) fn detail(self) -> ErrorDetail {
        let code = match self {
            AuthError::NoToken
            | AuthError::LocalUser(_)
            | AuthError::InvalidToken
            | AuthError::NotBearer
            | AuthError::Plaintext
            | AuthError::Removed
            | AuthError::Expired
            | AuthError::UnknownCertificate => ErrorCode::Token,
            AuthError::Revoked | AuthError::Superseded => ErrorCode::Revoked,
            AuthError::Left => ErrorCode::NodeLeft,
            AuthError::StaleState => ErrorCode::NotLeader,
            AuthError::CutOff => ErrorCode::NoLeader,
        };
        detail(code, self.to_string())
    }
}

/// Grants full access to every caller, under a self-declared name. Only for fully trusted networks.
#[derive(Debug, Clone, Copy, Default)]
pub struct AllowAll;

impl Identify for AllowAll {
    fn identify(&self, headers: &HeaderMap, from: Peer) -> Result<Caller, AuthError> {
        let anonymous = || match &from {
            Peer::Remote(PeerInfo { address, .. }) => {
                format!("anonymous@{}", address.map_or_else(String::new, |address| address.ip().to_string()))
            }
            Peer::Local { user } => user_name(*user),
        };
        let caller = operator(declared_name(headers).map_or_else(anonymous, str::to_owned));
        Ok(Caller { anonymous: true, ..caller })
    }
}

/// Authenticates callers by token or certificate. On the Unix socket, root and the server's own user need
/// neither.
#[derive(Debug, Clone)]
pub struct Authenticator {
    log: Log,
    insecure: bool,
}

impl Authenticator {
    /// Creates the authenticator. If `insecure` is set, every caller has full access until an operator runs
    /// `berth operator require-auth`.
    pub fn new(log: Log, insecure: bool) -> Authenticator {
        Authenticator { log, insecure }
    }
}

impl Identify for Authenticator {
    fn identify(&self, headers: &HeaderMap, from: Peer) -> Result<Caller, AuthError> {
        match self.authenticate(headers, from.clone()) {
            Err(_) if self.insecure && !self.log.latest().state.tables().header.auth_required => {
                AllowAll.identify(headers, from)
            }
            result => result,
        }
    }

    fn catch_up(&self) -> BoxFuture<'static, bool> {
        let log = self.log.clone();
        Box::pin(async move { log.read(false).await.is_ok() })
    }
}

impl Authenticator {
    fn authenticate(&self, headers: &HeaderMap, from: Peer) -> Result<Caller, AuthError> {
        let Some(header) = headers.get(bearer::HEADER) else {
            return match from {
                // Requests relayed by the web UI or a follower never inherit the server's privileges.
                _ if headers.contains_key(bearer::RELAYED_HEADER) => Err(AuthError::NoToken),
                Peer::Local { user } if is_privileged(user) => Ok(operator(user_name(user))),
                Peer::Local { user } => Err(AuthError::LocalUser(user)),
                Peer::Remote(PeerInfo { certificate: Some(certificate), .. }) => {
                    Revocable::of(&certificate)?.check(&self.log)?;
                    Ok(caller_from_certificate(certificate.identity, headers))
                }
                Peer::Remote(_) => Err(AuthError::NoToken),
            };
        };
        if matches!(&from, Peer::Remote(caller) if !caller.is_private()) {
            return Err(AuthError::Plaintext);
        }
        let hash = header.to_str().ok().and_then(bearer::hash_from_header).ok_or(AuthError::NotBearer)?;
        check_token(&self.log, hash)
    }
}

/// Returns the caller that has the token with this hash. Requests and open streams are both checked here.
pub(crate) fn check_token(log: &Log, hash: TokenHash) -> Result<Caller, AuthError> {
    if !log.is_fresher_than(STATE_AGE_MAX) {
        return Err(AuthError::CutOff);
    }

    // An erasure may take several log entries to remove its tenant's tokens.
    let state = &log.latest().state;
    let is_orphaned = |token: &Token| token.tenant.is_some_and(|tenant| state.tenant(tenant).is_deleted());
    let caller = match state.tables().tokens().get(&hash) {
        Some(token) if is_orphaned(token) || log.is_token_expired(state, token) => {
            return Err(AuthError::InvalidToken);
        }
        Some(token) => Some(caller_from_token(state, token)),
        None => caller_from_task_token(state, hash),
    };

    match caller {
        Some(caller) => Ok(Caller { token: Some(hash), ..caller }),
        None if log.is_leader() => Err(AuthError::InvalidToken),
        None => Err(AuthError::StaleState),
    }
}

/// Keeps confirming that this server's state is current, so that [`check_token`] can rely on it. Never returns.
pub(crate) async fn keep_state_fresh(log: Log) {
    loop {
        if !log.is_fresher_than(CONFIRM_INTERVAL) {
            // A successful linearizable read is the confirmation. A failure can be ignored here: if it
            // persists, `check_token` starts to return `CutOff`.
            let _ = log.read(false).await;
        }
        sleep(Duration::from(CONFIRM_INTERVAL) / 4).await;
    }
}

fn caller_from_certificate(identity: Identity, headers: &HeaderMap) -> Caller {
    let (subject, role) = match &identity {
        // A server may act on behalf of one of its local users.
        Identity::Server(_) => (declared_name(headers).unwrap_or("a server").to_owned(), Role::Operator),
        Identity::Node(name) => (format!("node {name}"), Role::Node),
    };
    Caller { role, certificate: Some(identity), ..operator(subject) }
}

fn caller_from_token(state: &State, token: &Token) -> Caller {
    let subject = token.user.clone().unwrap_or_else(|| state.token_name(token.tenant, &token.name));
    Caller::new(subject, Scope::of(state, token.tenant), token.role)
}

/// Returns the live attempt that has this token. Its rights depend on its task alone, not on who applied the job.
fn caller_from_task_token(state: &State, hash: TokenHash) -> Option<Caller> {
    let (step, role) = state.task_with_token(hash)?;
    let subject = format!("task {} of run {}", state.task_spec(step).name, state.run(step.run).id);
    Some(Caller::new(subject, Scope::of(state, Some(state.tenant_of_step(step))), role))
}

fn operator(subject: String) -> Caller {
    Caller::new(subject, Scope::Everything, Role::Operator)
}

/// Returns the caller's self-declared name.
fn declared_name(headers: &HeaderMap) -> Option<&str> {
    let name = headers.get(ACTOR_HEADER)?.to_str().ok()?;
    (!name.is_empty() && name.len() <= NAME_BYTES_MAX).then_some(name)
}

/// Returns whether a local user is an operator on the Unix socket.
pub(super) fn is_privileged(user: u32) -> bool {
    user == 0 || user == nix::unistd::geteuid().as_raw()
}

pub(super) fn user_name(user: u32) -> String {
    if user == 0 { "root".to_owned() } else { format!("user {user}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn anonymous_caller_uses_declared_name_or_address() {
        let subject = |name: &str| {
            let headers = [(http::HeaderName::from_static(ACTOR_HEADER), name.parse().unwrap())];
            let headers = headers.into_iter().collect();
            let address = Some("10.0.0.1:7".parse().unwrap());
            let from = Peer::Remote(PeerInfo { address, certificate: None, encrypted: false });
            AllowAll.identify(&headers, from).unwrap().subject
        };
        assert_eq!(subject("ann"), "ann");
        assert_eq!(subject(""), "anonymous@10.0.0.1");
        assert_eq!(subject(&"a".repeat(NAME_BYTES_MAX + 1)), "anonymous@10.0.0.1");
    }
}
