//! Access control records: tokens, roles, secrets and audit events.

use std::fmt;
use std::str::FromStr;

use crate::encoding::Bytes;
use crate::encoding::canonical::canonical;
use crate::id::{TenantHandle, TenantId, TokenHash};
use crate::model::JoinTerms;
use crate::time::Timestamp;

/// A token's metadata. The servers store only a hash of its secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Token {
    /// The token's name, unique within the tenant or among cluster-wide tokens.
    pub name: String,
    pub role: Role,
    /// The tenant that the token is scoped to. `None` for a cluster-wide token.
    pub tenant: Option<TenantHandle>,
    pub created: Timestamp,
    /// When the token expires, or `None` if it never does.
    pub expires: Option<Timestamp>,
    /// The user who created the token.
    pub by: String,
    /// Applies only to a token with the node role.
    pub join: JoinTerms,
    /// The token whose revocation also revokes this one, and which does not expire earlier. That is the token that
    /// created it, if any.
    pub parent: Option<TokenHash>,
    /// When a server last reported that the token was used. It can lag by a few minutes.
    pub last_used: Option<Timestamp>,
    /// The user who got the token through single sign-on. Requests are attributed to this name.
    pub user: Option<String>,
    /// The tenants of the tokens through which it was created, and which have been revoked without it.
    pub former_issuers: Vec<TenantHandle>,
}

canonical!(Token {
    1: name,
    2: role,
    3: tenant,
    4: created,
    5: expires,
    6: by,
    7: parent,
    8: last_used,
    9: user,
    10: join,
    11: former_issuers since 2,
});

/// An RBAC role.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Read-only access.
    Viewer,
    /// Everything a viewer can do, plus submitting and cancelling runs.
    Submitter,
    /// Everything a submitter can do, plus granting access to the tenant.
    Admin,
    /// Full access.
    Operator,
    /// With a token, can only join as a node. With a certificate, can only act as that node's agent.
    Node,
    /// Can only join as a server.
    Server,
}

canonical!(enum Role { 1: Viewer, 2: Submitter, 3: Admin, 4: Operator, 5: Node, 6: Server });

impl Role {
    pub const ALL: [Role; 6] =
        [Role::Viewer, Role::Submitter, Role::Admin, Role::Operator, Role::Node, Role::Server];

    pub fn as_str(self) -> &'static str {
        match self {
            Role::Viewer => "viewer",
            Role::Submitter => "submitter",
            Role::Admin => "admin",
            Role::Operator => "operator",
            Role::Node => "node",
            Role::Server => "server",
        }
    }

    /// Checks whether a token can have this role with a tenant, or without one.
    ///
    /// # Errors
    /// Returns the reason why it cannot.
    pub fn check_scope(self, has_tenant: bool) -> Result<(), String> {
        match self {
            Role::Operator | Role::Node | Role::Server if has_tenant => {
                Err(format!("the {self} role is cluster-wide and cannot be scoped to a tenant"))
            }
            Role::Admin if !has_tenant => {
                Err("the admin role requires a tenant; use the operator role for cluster-wide access".into())
            }
            _ => Ok(()),
        }
    }

    /// Returns whether this role has all the permissions of `other`.
    pub fn includes(self, other: Role) -> bool {
        // The node and server roles are outside the hierarchy of user roles, and neither includes the other.
        let rank = |role| match role {
            Role::Viewer => Some(1),
            Role::Submitter => Some(2),
            Role::Admin => Some(3),
            Role::Operator => Some(4),
            Role::Node | Role::Server => None,
        };
        match (rank(self), rank(other)) {
            (Some(own), Some(other)) => own >= other,
            (Some(_), None) => self == Role::Operator,
            (None, _) => self == other,
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// The error returned when parsing an unknown role.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("unknown role; expected viewer, submitter, admin, operator, node or server")]
pub struct ParseRoleError;

impl FromStr for Role {
    type Err = ParseRoleError;

    fn from_str(text: &str) -> Result<Role, ParseRoleError> {
        Role::ALL.into_iter().find(|role| role.as_str() == text).ok_or(ParseRoleError)
    }
}

/// A tenant's secret. The servers encrypt the value before it enters the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Secret {
    pub ciphertext: Bytes,
    /// Incremented each time the secret is set.
    pub version: u64,
    pub changed: Timestamp,
    /// The user who last set the secret.
    pub by: String,
    /// Previous values, newest first. They are retained so that they can be masked in old task logs.
    pub previous: Vec<Bytes>,
    /// Whether the secret holds a connection to a database.
    pub is_database: bool,
    /// Whether the tenant's descendants may use this connection or channel, without being able to read it.
    pub shared: bool,
    /// Where a node fetches the value, or a connection's credential, such as `vault://CONNECTION/PATH#FIELD`.
    pub source: Option<String>,
}

canonical!(Secret { 1: ciphertext, 2: version, 3: changed, 4: by, 5: previous, 6: is_database, 7: shared since 2, 8: source since 2 });

/// The maximum number of previous values retained per secret.
pub const PREVIOUS_VALUES_MAX: usize = 4;

/// A value of a [`Secret`] that has been replaced, or the last values of one that has been deleted. They are only masked,
/// and are kept while a run that may have used them exists.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RetiredValues {
    pub ciphertexts: Vec<Bytes>,
    /// When they were retired.
    pub at: Timestamp,
    /// No task has had them before this time.
    pub since: Timestamp,
}

canonical!(RetiredValues { 1: ciphertexts, 2: at, 3: since });

/// A secret's tenant and name, and the index of the log entry that has retired some of its values.
pub type RetiredKey = ((TenantHandle, String), u64);

/// A human-readable description of a command, for the audit log. The leader creates it, because the leader
/// can still see the state from before the command is applied.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AuditEvent {
    /// The affected tenant. Empty for cluster-wide actions.
    pub tenant: String,
    /// The action that was performed, such as `set secret`.
    pub action: String,
    /// The target of the action, such as a job name.
    pub object: String,
    /// The changes, one per line.
    pub diff: Vec<String>,
    pub kind: AuditEventKind,
    /// What the command means to other tenants than `tenant`.
    pub parts: Vec<AuditPart>,
}

canonical!(AuditEvent { 1: tenant, 2: action, 3: object, 4: diff, 5: kind, 6: parts since 2 });

/// An [`AuditEvent`] as one tenant's audit log shows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuditPart {
    pub tenant: String,
    /// The tenant that held the name. It is set when the event is recorded.
    pub tenant_id: Option<TenantId>,
    pub action: String,
    pub object: String,
    pub diff: Vec<String>,
}

canonical!(AuditPart { 1: tenant, 2: tenant_id, 3: action, 4: object, 5: diff });

/// The retention class of an audit event. Each class has its own limit, so frequent events cannot evict rare
/// ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum AuditEventKind {
    /// Operator and admin actions on access, tenants, nodes and servers.
    #[default]
    Rule,
    /// Changes to jobs and secrets, and inspections of running tasks.
    Work,
    /// Starting, cancelling and retrying runs.
    Run,
    /// Requests that failed authentication or were denied.
    Rejection,
}

canonical!(enum AuditEventKind { 1: Rule, 2: Work, 3: Run, 4: Rejection });

/// An audit event with its time and actor.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuditRecord {
    pub at: Timestamp,
    pub by: String,
    /// The client's address, or `local`. Empty if unknown.
    pub from: String,
    pub audit_event: AuditEvent,
    /// The tenant that held the name in `audit_event` at the time.
    pub tenant_id: Option<TenantId>,
    /// The tenant whose share of the audit log holds the record, or `None` for the operators' share.
    pub payer: Option<TenantHandle>,
}

canonical!(AuditRecord { 1: at, 2: by, 3: from, 4: audit_event, 5: payer, 6: tenant_id });

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_roles_are_ordered_and_host_roles_are_separate() {
        for (at, role) in Role::ALL[..4].iter().enumerate() {
            for (below, other) in Role::ALL[..4].iter().enumerate() {
                assert_eq!(role.includes(*other), at >= below, "{role} {other}");
            }
            for host_role in [Role::Node, Role::Server] {
                assert!(!host_role.includes(*role));
                assert_eq!(role.includes(host_role), *role == Role::Operator);
            }
            assert_eq!(role.to_string().parse(), Ok(*role));
        }
        assert!(Role::Node.includes(Role::Node) && !Role::Node.includes(Role::Server));
        assert!(Role::Server.includes(Role::Server) && !Role::Server.includes(Role::Node));
    }
}
