//! Authentication and authorization. One middleware in front of all public services identifies the [`Caller`] of each
//! request and looks up the method's [`Action`] in [`METHODS`]. The handler adds the [`Resource`], and [`authorize`]
//! decides. A client's command enters the Raft log only through [`Grant::write`].
//!
//! ```text
//!   listener ──> epoch ──> middleware ── Access ──> leader_proxy ──> handler ──> authorize ── Grant ──> raft_log
//!                          identify; role check                                  role and scope check
//! ```
//!
//! Callers are identified by their token or certificate, and on the Unix socket by their user ID ([`Bearers`]). With
//! `--insecure`, everyone who reaches the listener may do everything. Peers use another listener, which this module does
//! not protect. [`vault`] encrypts the secrets of tenants.

mod epoch;
mod grant;
mod identify;
pub mod known_agents;
mod leader_proxy;
pub(crate) mod listener;
mod methods;
mod middleware;
mod relayed;
pub mod vault;

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_state::State;
use berth_types::command::Origin;
use berth_types::id::{TenantHandle, TokenHash};

pub use berth_tls::Who;
pub use berth_types::model::Role;
pub use epoch::{EpochLayer, EpochService};
pub(crate) use grant::check_role;
pub use grant::{Grant, authorize};
pub use identify::{Bearers, Everyone, Identify, Stranger};
pub use leader_proxy::{LeaderProxy, LeaderProxyLayer};
pub use listener::Peer;
pub use methods::METHODS;
pub(crate) use methods::{Entry, entry};
pub use middleware::{Access, AccessLayer, AccessService};

/// The sender of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Caller {
    /// The name under which the caller is recorded.
    pub subject: String,
    /// The tenants that the caller sees.
    pub scope: Scope,
    /// What the caller may do with them.
    pub role: Role,
    /// Whose certificate the caller has shown.
    pub certificate: Option<Who>,
    /// True if the caller has shown nothing, and is let in because everybody is.
    pub stranger: bool,
    pub origin: Origin,
    /// The address from which the request came, or `local`; empty if it is not known.
    pub from: String,
    pub way: Way,
    /// The token that the caller has shown.
    pub token: Option<TokenHash>,
}

impl Caller {
    /// A client that has shown nothing, and came on an open way.
    pub fn new(subject: String, scope: Scope, role: Role) -> Caller {
        let (origin, from, way) = (Origin::Client, String::new(), Way::Open);
        Caller { subject, scope, role, certificate: None, stranger: false, origin, from, way, token: None }
    }
}

/// How a request came.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Way {
    /// Over the socket of this machine.
    Socket,
    /// Nobody could listen on the way.
    Private,
    /// In plain text over a network.
    Open,
}

/// The tenants that a caller sees, or that an answer may include.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Scope {
    /// All tenants, and the cluster itself.
    Everything,
    /// The tenant with this name.
    Tenant(String),
    /// The tenant with this name, and the tenants below it.
    Tree(String, Arc<BTreeSet<String>>),
}

impl Scope {
    /// What a token of this tenant sees, or one of no tenant.
    pub(crate) fn of(state: &State, tenant: Option<TenantHandle>) -> Scope {
        let Some(tenant) = tenant else { return Scope::Everything };
        let name = |tenant| state.tenant(tenant).name.clone();
        let below: BTreeSet<String> = state.index().ledger.subtree(tenant).skip(1).map(name).collect();
        if below.is_empty() {
            Scope::Tenant(name(tenant))
        } else {
            Scope::Tree(name(tenant), Arc::new(below))
        }
    }

    /// The name of its top tenant; `None` if the scope is everything.
    pub(crate) fn top(&self) -> Option<&str> {
        self.names().next()
    }

    /// The names of its tenants, the top one first. There is none if the scope is everything.
    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        let (top, below) = match self {
            Scope::Everything => (None, None),
            Scope::Tenant(top) => (Some(top), None),
            Scope::Tree(top, below) => (Some(top), Some(below.iter())),
        };
        top.into_iter().chain(below.into_iter().flatten()).map(String::as_str)
    }

    /// Whether the scope includes the tenant with this name.
    pub fn sees(&self, tenant: &str) -> bool {
        match self {
            Scope::Everything => true,
            Scope::Tenant(own) => own == tenant,
            Scope::Tree(top, below) => top == tenant || below.contains(tenant),
        }
    }
}

/// The kind of a method.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    Read,
    /// Submit, stop or cancel work.
    Submit,
    /// Give others access to a tenant, or take it back.
    Manage,
    /// Change tenants, nodes or members.
    Operate,
    /// Act as the agent of a node.
    Serve,
    /// Become a server of the cluster.
    Join,
}

impl Action {
    /// The lowest role that may do this.
    pub fn needs(self) -> Role {
        match self {
            Action::Read => Role::Viewer,
            Action::Submit => Role::Submitter,
            Action::Manage => Role::Admin,
            Action::Operate => Role::Operator,
            Action::Serve => Role::Node,
            Action::Join => Role::Server,
        }
    }
}

/// The object of an action.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resource<'a> {
    /// An object of the tenant with this name.
    Tenant(&'a str),
    /// The objects of all tenants that the caller sees.
    Visible,
    /// An object without a tenant, such as a node.
    Cluster,
}

impl<'a> Resource<'a> {
    /// The resource of a request with an optional tenant. An empty name means all tenants that the caller
    /// sees.
    pub fn within(tenant: &'a str) -> Resource<'a> {
        if tenant.is_empty() { Resource::Visible } else { Resource::Tenant(tenant) }
    }
}

/// Why a caller may not do something.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Denied {
    /// The caller's role is too low.
    #[error("{subject} may not do this: it takes the role {needed}")]
    Role {
        subject: String,
        /// The lowest role that may do this.
        needed: Role,
    },
    /// The tenant is outside the caller's scope. The error is the same if the tenant does not exist.
    #[error("tenant `{tenant}` is not found or not visible to {subject}")]
    Tenant { subject: String, tenant: String },
    /// The caller sees only one tenant, but the action concerns the whole cluster.
    #[error("{subject} may not do this: it is about the whole cluster, and {subject} sees one tenant alone")]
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
            stranger: false,
            origin: Origin::Client,
            from: String::new(),
            way: Way::Private,
            token: None,
        }
    }

    #[test]
    fn a_caller_acts_only_within_its_scope_and_role() {
        assert!(authorize(&ann(), Action::Submit, Resource::Tenant("acme")).is_ok());
        assert!(authorize(&ann(), Action::Read, Resource::Tenant("other")).is_err());
        assert!(authorize(&ann(), Action::Operate, Resource::Tenant("acme")).is_err());
        assert!(authorize(&ann(), Action::Read, Resource::Cluster).is_err());
        assert!(authorize(&ann(), Action::Read, Resource::Tenant("")).is_err());
    }

    #[test]
    fn what_is_granted_is_what_was_asked_for_as_far_as_the_caller_sees_it() {
        let scope =
            |caller: &Caller, resource| authorize(caller, Action::Read, resource).unwrap().scope().clone();
        let everyone = Caller { scope: Scope::Everything, ..ann() };
        assert_eq!(scope(&ann(), Resource::Visible), Scope::Tenant("acme".into()));
        assert_eq!(scope(&everyone, Resource::Visible), Scope::Everything);
        assert_eq!(scope(&everyone, Resource::Tenant("acme")), Scope::Tenant("acme".into()));
        assert_eq!(scope(&everyone, Resource::Cluster), Scope::Everything);
    }

    #[test]
    fn a_refusal_does_not_tell_whether_there_is_such_a_tenant() {
        let denied = authorize(&ann(), Action::Read, Resource::Tenant("other")).unwrap_err();
        assert_eq!(denied.to_string(), "tenant `other` is not found or not visible to ann");
    }

    #[test]
    fn what_was_granted_for_looking_writes_nothing() {
        assert!(!authorize(&ann(), Action::Read, Resource::Visible).unwrap().writes());
        assert!(authorize(&ann(), Action::Submit, Resource::Visible).unwrap().writes());
    }
}
