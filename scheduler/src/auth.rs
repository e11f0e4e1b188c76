//! Authentication and authorization. One middleware in front of all public services identifies the [`Caller`] of each
//! request and looks up the method's [`Action`] in [`METHODS`]. The handler adds the [`Resource`], and [`authorize`]
//! decides. A client's command enters the Raft log only through [`Grant::write`].
//!
//! ```text
//!   listener ──> epoch ──> middleware ── Access ──> leader_proxy ──> handler ──> authorize ── Grant ──> raft_log
//!                          identify; role check                                  role and scope check
//! ```
//!
//! Callers are identified by token or client certificate, and on the Unix socket by user ID
//! ([`Authenticator`]). With `--insecure`, anyone who can reach the listener has full access. Peers use a
//! separate listener, which this module does not protect. [`Rejections`] records the requests that are turned away.
//! [`vault`] encrypts tenant secrets.

pub(crate) mod certificates;
mod epoch;
mod grant;
mod identify;
pub mod known_agents;
mod leader_proxy;
pub(crate) mod listener;
mod methods;
mod middleware;
mod rejections;
mod relayed;
pub(crate) mod rotation;
pub mod sso;
mod tenant_tree;
mod token_use;
pub mod vault;

use std::sync::Arc;

use berth_state::State;
use berth_types::command::Origin;
use berth_types::id::{TenantHandle, TokenHash};

pub use berth_tls::Identity;
pub use berth_types::model::Role;
pub use epoch::{EpochLayer, EpochService};
pub(crate) use grant::check_role;
pub use grant::{Grant, authorize};
pub use identify::{AllowAll, AuthError, Authenticator, Identify};
pub(crate) use identify::{check_token, keep_state_fresh};
pub use leader_proxy::{LeaderProxy, LeaderProxyLayer};
pub use listener::Peer;
pub use methods::METHODS;
pub(crate) use methods::{AccessRule, access_rule};
pub use middleware::{Access, AccessLayer, AccessService};
pub(crate) use middleware::{PUBLIC_MESSAGE_BYTES_MAX, PublicCaller};
pub use rejections::Rejections;
pub(crate) use relayed::Source;
pub use tenant_tree::TenantTree;
pub use token_use::TokenUse;

/// The subdirectory of the data directory that holds TLS certificates and keys.
pub const KEYS: &str = "keys";

/// The sender of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Caller {
    /// The name recorded in the audit log.
    pub subject: String,
    /// The tenants visible to the caller.
    pub scope: Scope,
    /// The caller's role in those tenants.
    pub role: Role,
    /// The subject of the caller's client certificate.
    pub certificate: Option<Identity>,
    /// Whether the caller was admitted only because authentication is disabled.
    pub anonymous: bool,
    pub origin: Origin,
    /// The client's address, `local` for the Unix socket, or empty if unknown.
    pub from: String,
    pub security: ConnectionSecurity,
    /// The hash of the caller's token.
    pub token: Option<TokenHash>,
}

impl Caller {
    /// Creates a caller with no credentials, on a plaintext connection.
    pub fn new(subject: String, scope: Scope, role: Role) -> Caller {
        let origin = Origin::Client;
        let from = String::new();
        let security = ConnectionSecurity::Plaintext;
        Caller {
            subject,
            scope,
            role,
            certificate: None,
            anonymous: false,
            origin,
            from,
            security,
            token: None,
        }
    }

    /// Returns this caller with no more rights than a token of `tenant` can have (`docs/design/interfaces.md`).
    pub(crate) fn confine_to(self, tenant: &str, state: &State) -> Result<Caller, Denied> {
        if tenant.is_empty() || !self.scope.includes(tenant) {
            return Err(Denied::Tenant { subject: self.subject, tenant: tenant.to_owned() });
        }

        let scope = match state.tenant_named(tenant) {
            Some(handle) => Scope::of(state, Some(handle)),
            None => Scope::Tenant(tenant.to_owned()),
        };
        // An operator may change any tenant, whatever its scope.
        let role = if self.role == Role::Operator { Role::Admin } else { self.role };
        Ok(Caller { scope, role, ..self })
    }
}

/// The confidentiality of a request's connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectionSecurity {
    /// The local Unix socket.
    Socket,
    /// A connection that cannot be eavesdropped on: TLS or loopback.
    Private,
    /// Plaintext over a network.
    Plaintext,
}

/// The set of tenants that a caller can see, or that a response may include.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Scope {
    /// All tenants, and the cluster itself.
    Everything,
    /// A single tenant.
    Tenant(String),
    /// A tenant and its descendants.
    Tree(String, Arc<TenantTree>),
}

impl Scope {
    /// Returns the scope of a token that belongs to this tenant, or of a cluster-wide token for `None`.
    pub(crate) fn of(state: &State, tenant: Option<TenantHandle>) -> Scope {
        let Some(tenant) = tenant else { return Scope::Everything };
        let name = state.tenant(tenant).name.clone();
        if state.index().quotas.children(tenant).next().is_none() {
            Scope::Tenant(name)
        } else {
            Scope::Tree(name, Arc::new(TenantTree::of(state)))
        }
    }

    /// Returns the name of the topmost tenant in the scope, or `None` for [`Scope::Everything`].
    pub(crate) fn top(&self) -> Option<&str> {
        match self {
            Scope::Everything => None,
            Scope::Tenant(top) | Scope::Tree(top, _) => Some(top.as_str()),
        }
    }

    /// Returns the names of the tenants in the scope, topmost first. Empty for [`Scope::Everything`].
    pub(crate) fn names<'a>(&'a self, state: &'a State) -> impl Iterator<Item = &'a str> {
        let descendants = match self {
            Scope::Everything | Scope::Tenant(_) => Vec::new(),
            Scope::Tree(top, tree) => tree.descendants(top),
        };

        let records = descendants.into_iter().filter_map(move |tenant| state.tables().tenants().get(&tenant));
        self.top().into_iter().chain(records.map(|tenant| tenant.name.as_str()))
    }

    /// Whether the scope includes the tenant with this name.
    pub fn includes(&self, tenant: &str) -> bool {
        match self {
            Scope::Everything => true,
            Scope::Tenant(own) => own == tenant,
            Scope::Tree(top, tree) => tree.is_within(tenant, top),
        }
    }
}

/// The permission that a method requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    Read,
    /// Submit, stop or cancel work, or do anything else that can reveal a secret.
    Submit,
    /// Grant or revoke access to a tenant, or change its descendants.
    Manage,
    /// Change nodes, members or the cluster's settings.
    Operate,
    /// Act as the agent of a node.
    Serve,
    /// Join the cluster as a node.
    JoinNode,
    /// Join the cluster as a server.
    JoinServer,
}

impl Action {
    /// Returns the minimum role for this action.
    pub fn required_role(self) -> Role {
        match self {
            Action::Read => Role::Viewer,
            Action::Submit => Role::Submitter,
            Action::Manage => Role::Admin,
            Action::Operate => Role::Operator,
            Action::Serve | Action::JoinNode => Role::Node,
            Action::JoinServer => Role::Server,
        }
    }
}

/// The target of an action.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resource<'a> {
    /// An object of the tenant with this name.
    Tenant(&'a str),
    /// The objects of all tenants visible to the caller.
    Visible,
    /// An object without a tenant, such as a node.
    Cluster,
}

impl<'a> Resource<'a> {
    /// Returns the resource for an optional tenant filter. An empty name means all visible tenants.
    pub fn within(tenant: &'a str) -> Resource<'a> {
        if tenant.is_empty() { Resource::Visible } else { Resource::Tenant(tenant) }
    }
}

/// The reason why a request is not authorized.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Denied {
    /// The caller's role is insufficient.
    #[error("permission denied: {subject} needs the role {required}")]
    Role {
        subject: String,
        /// The minimum role for the action.
        required: Role,
    },
    /// The caller has the node role through a token instead of a certificate.
    #[error(
        "permission denied: {subject} is a join token, which can only join; pass it to `berth agent --join`"
    )]
    JoinToken { subject: String },
    /// The tenant is outside the caller's scope. The error is the same if the tenant does not exist.
    #[error("tenant `{tenant}` does not exist or is not visible to {subject}")]
    Tenant { subject: String, tenant: String },
    /// The action is cluster-wide, but the caller is restricted to a tenant.
    #[error(
        "permission denied for {subject}: this is a cluster-wide action, and {subject} is restricted to \
     one tenant"
    )]
    Cluster { subject: String },
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ann() -> Caller {
        Caller {
            subject: "ann".into(),
            scope: Scope::Tenant("acme".into()),
            role: Role::Submitter,
            certificate: None,
            anonymous: false,
            origin: Origin::Client,
            from: String::new(),
            security: ConnectionSecurity::Private,
            token: None,
        }
    }

    #[test]
    fn enforces_scope_and_role() {
        assert!(authorize(&ann(), Action::Submit, Resource::Tenant("acme")).is_ok());
        assert!(authorize(&ann(), Action::Read, Resource::Tenant("other")).is_err());
        assert!(authorize(&ann(), Action::Operate, Resource::Tenant("acme")).is_err());
        assert!(authorize(&ann(), Action::Read, Resource::Cluster).is_err());
        assert!(authorize(&ann(), Action::Read, Resource::Tenant("")).is_err());
    }

    #[test]
    fn grant_scope_is_request_limited_to_visible_tenants() {
        let scope =
            |caller: &Caller, resource| authorize(caller, Action::Read, resource).unwrap().scope().clone();
        let everyone = Caller { scope: Scope::Everything, ..ann() };
        assert_eq!(scope(&ann(), Resource::Visible), Scope::Tenant("acme".into()));
        assert_eq!(scope(&everyone, Resource::Visible), Scope::Everything);
        assert_eq!(scope(&everyone, Resource::Tenant("acme")), Scope::Tenant("acme".into()));
        assert_eq!(scope(&everyone, Resource::Cluster), Scope::Everything);
    }

    #[test]
    fn denial_does_not_reveal_whether_tenant_exists() {
        let denied = authorize(&ann(), Action::Read, Resource::Tenant("other")).unwrap_err();
        assert_eq!(denied.to_string(), "tenant `other` does not exist or is not visible to ann");
    }

    #[test]
    fn read_grant_does_not_allow_writes() {
        assert!(!authorize(&ann(), Action::Read, Resource::Visible).unwrap().allows_writes());
        assert!(authorize(&ann(), Action::Submit, Resource::Visible).unwrap().allows_writes());
    }
}
