//! The authorization decision, and the [`Grant`] that proves it.

use berth_proto::convert::status::detail;
use berth_proto::v1::{ErrorCode, ErrorDetail};
use berth_types::command::Command;
use berth_types::command::reply::Reply;
use berth_types::id::RequestId;

use super::{Action, Caller, Denied, Resource, Scope};
use crate::raft_log::{Deadlines, Log, Request};

/// Proof that a caller may do something. Only [`authorize`] makes one.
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

    /// The tenants that the answer may include: the requested ones, as far as the caller sees them.
    pub fn scope(&self) -> &Scope {
        &self.scope
    }

    /// Whether the grant allows changes, not only reading.
    pub fn writes(&self) -> bool {
        match self.action {
            Action::Read => false,
            Action::Submit | Action::Manage | Action::Operate | Action::Serve | Action::Join => true,
        }
    }

    /// Applies a command in the caller's name. Returns the index of its entry and the reply; this member's state then
    /// includes the entry.
    ///
    /// # Errors
    /// If the grant is read-only, the state machine rejects the command, or there is no reply in time.
    pub async fn write(
        &self,
        log: &Log,
        deadlines: Deadlines,
        key: Option<RequestId>,
        command: Command,
    ) -> Result<(u64, Reply), ErrorDetail> {
        if !self.writes() {
            return Err(detail(ErrorCode::Internal, "what was granted for looking writes nothing"));
        }
        let (actor, from) = (self.caller.subject.clone(), self.caller.from.clone());
        log.write(deadlines, Request { key, actor, origin: self.caller.origin, command, from }).await
    }
}

/// Decides whether a caller may do something, and for which tenants.
///
/// # Errors
/// When the caller's role is too low, or the resource is outside the caller's scope.
pub fn authorize(caller: &Caller, action: Action, resource: Resource<'_>) -> Result<Grant, Denied> {
    check_role(caller, action)?;
    let subject = || caller.subject.clone();
    let scope = match (&caller.scope, resource) {
        (scope, Resource::Visible) => scope.clone(),
        (scope, Resource::Tenant(tenant)) if scope.sees(tenant) => Scope::Tenant(tenant.to_owned()),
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
    let needed = action.needs();
    match caller.role.includes(needed) {
        true => Ok(()),
        false => Err(Denied::Role { subject: caller.subject.clone(), needed }),
    }
}
