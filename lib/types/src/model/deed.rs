//! What people and programs have done to the cluster, for those who look back.

use crate::encoding::canonical::canonical;
use crate::time::Timestamp;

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
