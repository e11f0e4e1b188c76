//! Access control records: tokens, roles, secrets and audit events.

use std::fmt;
use std::str::FromStr;

use crate::encoding::canonical::canonical;
use crate::id::TenantHandle;
use crate::job_spec::upload::Bytes;
use crate::time::Timestamp;

/// What the servers know of a token. They never learn its secret before somebody shows it to them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Token {
    /// Unique among the tokens of its tenant, and among those of no tenant.
    pub name: String,
    pub role: Role,
    /// The only tenant that its bearer sees. `None` for all tenants and the cluster itself.
    pub tenant: Option<TenantHandle>,
    pub created: Timestamp,
    /// It is not valid from then on. `None` if it never expires.
    pub expires: Option<Timestamp>,
    /// Who has made it.
    pub by: String,
}

canonical!(Token { 1: name, 2: role, 3: tenant, 4: created, 5: expires, 6: by });

/// What a caller may do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// May read.
    Viewer,
    /// May also submit and cancel work.
    Submitter,
    /// May also give others access to the tenant.
    Admin,
    /// May do everything.
    Operator,
    /// May act as the agent of a node, and nothing else.
    Node,
    /// May join as a server, and nothing else.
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

    /// Whether this role allows everything that the other one allows.
    pub fn includes(self, other: Role) -> bool {
        // Machines stand apart from people, and from each other.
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

/// The text names no role.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the roles are viewer, submitter, admin, operator, node and server")]
pub struct NoSuchRole;

impl FromStr for Role {
    type Err = NoSuchRole;

    fn from_str(text: &str) -> Result<Role, NoSuchRole> {
        Role::ALL.into_iter().find(|role| role.as_str() == text).ok_or(NoSuchRole)
    }
}

/// A secret of a tenant. The servers encrypt its value before it enters the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Secret {
    pub sealed: Bytes,
    /// How often it was set.
    pub version: u64,
    pub changed: Timestamp,
    /// Who has set it last.
    pub by: String,
    /// The values before, the newest first. Old logs may have them, so they are hidden there.
    pub earlier: Vec<Bytes>,
}

canonical!(Secret { 1: sealed, 2: version, 3: changed, 4: by, 5: earlier });

/// The most earlier values that are kept.
pub const EARLIER_MAX: usize = 4;

/// What a command does, in words. The leader writes it, because it knows the state before the command.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Deed {
    /// Empty if it is about the whole cluster.
    pub tenant: String,
    /// Such as `set secret`.
    pub action: String,
    /// What it was done to, such as the name of a job.
    pub object: String,
    /// What is different afterwards, in lines.
    pub difference: Vec<String>,
    pub kind: DeedKind,
}

canonical!(Deed { 1: tenant, 2: action, 3: object, 4: difference, 5: kind });

/// Deeds of each kind are remembered apart, so that many of one kind do not push out another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum DeedKind {
    /// What only operators and admins may do: access, tenants, nodes and servers.
    #[default]
    Rule,
    /// What changes the work of a tenant: jobs, secrets, visits to running tasks.
    Work,
    /// Runs that are started, cancelled or repeated.
    Run,
}

canonical!(enum DeedKind { 1: Rule, 2: Work, 3: Run });

/// A deed, and who has done it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeedRecord {
    pub at: Timestamp,
    pub by: String,
    /// The address from which the request came, or `local`. Empty if it is not known.
    pub from: String,
    pub deed: Deed,
}

canonical!(DeedRecord { 1: at, 2: by, 3: from, 4: deed });

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_role_includes_those_before_it_and_machines_stand_apart() {
        for (at, role) in Role::ALL[..4].iter().enumerate() {
            for (below, other) in Role::ALL[..4].iter().enumerate() {
                assert_eq!(role.includes(*other), at >= below, "{role} {other}");
            }
            for machine in [Role::Node, Role::Server] {
                assert!(!machine.includes(*role));
                assert_eq!(role.includes(machine), *role == Role::Operator);
            }
            assert_eq!(role.to_string().parse(), Ok(*role));
        }
        assert!(Role::Node.includes(Role::Node) && !Role::Node.includes(Role::Server));
        assert!(Role::Server.includes(Role::Server) && !Role::Server.includes(Role::Node));
    }
}
