//! The authorization decision, and the [`Grant`] that proves it.

use berth_proto::convert::status::detail;
use berth_proto::v1::{ErrorCode, ErrorDetail};
use berth_types::command::reply::Reply;
use berth_types::command::{Command, Origin};
use berth_types::id::RequestId;

use super::{Action, Caller, Denied, Resource, Role, Scope};
use crate::raft_log::{Deadlines, Log, Request};

/// Proof that a request is authorized. Only [`authorize`] can create one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Grant {
    caller: Caller,
    action: Action,
    scope: Scope,
}

impl Grant {
    pub fn caller(&self) -> &Caller {
        &self.caller
    }

    /// Returns the tenants that the response may include: those that were requested and are visible to the
    /// caller.
    pub fn scope(&self) -> &Scope {
        &self.scope
    }

    /// Returns `false` for a read-only grant.
    pub fn allows_writes(&self) -> bool {
        match self.action {
            Action::Read => false,
            Action::Submit
            | Action::Manage
            | Action::Operate
            | Action::Serve
            | Action::JoinNode
            | Action::JoinServer => true,
        }
    }

    /// Proposes a command on behalf of the caller. Returns its log index and reply once it has been applied
    /// locally.
    ///
    /// # Errors
    /// Fails if the grant is read-only, the state machine rejects the command, or the deadline expires.
    pub async fn write(
        &self,
        log: &Log,
        deadlines: Deadlines,
        key: Option<RequestId>,
        command: Command,
    ) -> Result<(u64, Reply), ErrorDetail> {
        if !self.allows_writes() {
            return Err(detail(ErrorCode::Internal, "cannot write with a read-only grant"));
        }
        let actor = self.caller.subject.clone();
        let from = self.caller.from.clone();
        let origin = if self.caller.role == Role::Operator { Origin::Operator } else { self.caller.origin };
        log.write(deadlines, Request { key, actor, origin, command, from }).await
    }
}

/// Checks whether a caller may perform an action on a resource, and determines the tenants that it covers.
///
/// # Errors
/// Fails if the caller's role is insufficient or the resource is outside the caller's scope.
pub fn authorize(caller: &Caller, action: Action, resource: Resource<'_>) -> Result<Grant, Denied> {
    check_role(caller, action)?;
    let subject = || caller.subject.clone();
    let scope = match (&caller.scope, resource) {
        (scope, Resource::Visible) => scope.clone(),
        (scope, Resource::Tenant(tenant)) if scope.includes(tenant) => Scope::Tenant(tenant.to_owned()),
        (_, Resource::Tenant(tenant)) => {
            return Err(Denied::Tenant { subject: subject(), tenant: tenant.to_owned() });
        }
        (Scope::Everything, Resource::Cluster) => Scope::Everything,
        (Scope::Tenant(_) | Scope::Tree(..), Resource::Cluster) => {
            return Err(Denied::Cluster { subject: subject() });
        }
    };
    Ok(Grant { caller: caller.clone(), action, scope })
}

pub(crate) fn check_role(caller: &Caller, action: Action) -> Result<(), Denied> {
    let required = action.required_role();
    if !caller.role.includes(required) {
        Err(Denied::Role { subject: caller.subject.clone(), required })
    } else if action == Action::Serve && caller.role == Role::Node && caller.token.is_some() {
        Err(Denied::JoinToken { subject: caller.subject.clone() })
    } else {
        Ok(())
    }
}
