//! The table of all public gRPC methods, with the action that each one requires.

use super::Action;

/// Every method of the public services, with the action that it requires. A method that is not in this table
/// is not served. A test checks the table against the protobuf service descriptors.
pub const METHODS: &[(&str, Action)] = &[
    ("berth.v1.Jobs/Submit", Action::Submit),
    ("berth.v1.Jobs/Validate", Action::Read),
    ("berth.v1.Jobs/Parse", Action::Read),
    ("berth.v1.Jobs/Stop", Action::Submit),
    ("berth.v1.Jobs/Dismiss", Action::Submit),
    ("berth.v1.Jobs/Pause", Action::Submit),
    ("berth.v1.Jobs/Delete", Action::Submit),
    ("berth.v1.Jobs/ListVersions", Action::Read),
    ("berth.v1.Jobs/GetVersion", Action::Read),
    ("berth.v1.Jobs/Rollback", Action::Submit),
    ("berth.v1.Jobs/ListInstances", Action::Read),
    ("berth.v1.Jobs/Get", Action::Read),
    ("berth.v1.Jobs/List", Action::Read),
    ("berth.v1.Runs/Get", Action::Read),
    ("berth.v1.Runs/List", Action::Read),
    ("berth.v1.Runs/ListTasks", Action::Read),
    ("berth.v1.Runs/Cancel", Action::Submit),
    ("berth.v1.Runs/Retry", Action::Submit),
    ("berth.v1.Runs/MarkTask", Action::Submit),
    ("berth.v1.Runs/Approve", Action::Submit),
    ("berth.v1.Runs/Reject", Action::Submit),
    ("berth.v1.Runs/Watch", Action::Read),
    ("berth.v1.Batches/Backfill", Action::Submit),
    ("berth.v1.Batches/Repair", Action::Submit),
    ("berth.v1.Batches/PlanRepair", Action::Read),
    ("berth.v1.Batches/Get", Action::Read),
    ("berth.v1.Batches/List", Action::Read),
    ("berth.v1.Batches/Control", Action::Submit),
    ("berth.v1.Lineage/ListDatasets", Action::Read),
    ("berth.v1.Lineage/Trace", Action::Read),
    ("berth.v1.Lineage/Accept", Action::Submit),
    ("berth.v1.Events/Emit", Action::Submit),
    ("berth.v1.Events/List", Action::Read),
    ("berth.v1.Calendars/Set", Action::Submit),
    ("berth.v1.Calendars/Get", Action::Read),
    ("berth.v1.Calendars/List", Action::Read),
    ("berth.v1.Calendars/Delete", Action::Submit),
    ("berth.v1.Tenants/Apply", Action::Manage),
    ("berth.v1.Tenants/Get", Action::Read),
    ("berth.v1.Tenants/List", Action::Read),
    ("berth.v1.Tenants/ListQueue", Action::Read),
    ("berth.v1.Tenants/ListVolumes", Action::Read),
    ("berth.v1.Tenants/DeleteVolume", Action::Submit),
    ("berth.v1.Services/Get", Action::Read),
    ("berth.v1.Services/List", Action::Read),
    ("berth.v1.Services/Scale", Action::Submit),
    ("berth.v1.Services/Restart", Action::Submit),
    ("berth.v1.Services/Promote", Action::Submit),
    ("berth.v1.Services/Rollback", Action::Submit),
    ("berth.v1.Semaphores/Set", Action::Submit),
    ("berth.v1.Semaphores/List", Action::Read),
    ("berth.v1.Semaphores/Delete", Action::Submit),
    ("berth.v1.Tenants/Delete", Action::Manage),
    ("berth.v1.Tenants/Erase", Action::Manage),
    ("berth.v1.Tenants/GetErasure", Action::Read),
    ("berth.v1.Tenants/ListErasures", Action::Read),
    ("berth.v1.Tenants/ReleaseName", Action::Operate),
    ("berth.v1.Tenants/Usage", Action::Read),
    ("berth.v1.Placement/Why", Action::Read),
    ("berth.v1.Placement/Plan", Action::Read),
    ("berth.v1.Tokens/Create", Action::Manage),
    ("berth.v1.Tokens/List", Action::Manage),
    ("berth.v1.Tokens/Revoke", Action::Manage),
    ("berth.v1.Tokens/WhoAmI", Action::Read),
    ("berth.v1.Audit/List", Action::Manage),
    ("berth.internal.v1.Join/JoinNode", Action::JoinNode),
    ("berth.internal.v1.Join/RenewNode", Action::Serve),
    ("berth.internal.v1.Join/BeginLeave", Action::Serve),
    ("berth.internal.v1.Join/Leave", Action::Serve),
    ("berth.internal.v1.Join/JoinServer", Action::JoinServer),
    ("berth.internal.v1.Join/ServerKeys", Action::Operate),
    ("berth.v1.Keys/Status", Action::Read),
    ("berth.v1.Keys/RotateAuthority", Action::Operate),
    ("berth.v1.Keys/RetireAuthorities", Action::Operate),
    ("berth.v1.Keys/RotateSecretsKey", Action::Operate),
    ("berth.v1.Keys/ReencryptSecrets", Action::Operate),
    ("berth.v1.Secrets/Set", Action::Submit),
    ("berth.v1.Secrets/SetConnection", Action::Submit),
    ("berth.v1.Secrets/ListConnectionKinds", Action::Read),
    ("berth.v1.Secrets/List", Action::Read),
    ("berth.v1.Secrets/Delete", Action::Submit),
    ("berth.v1.Variables/Set", Action::Submit),
    ("berth.v1.Variables/List", Action::Read),
    ("berth.v1.Variables/Delete", Action::Submit),
    ("berth.v1.Notifications/List", Action::Read),
    ("berth.v1.Notifications/Get", Action::Read),
    ("berth.v1.Notifications/Retry", Action::Submit),
    ("berth.v1.Notifications/Test", Action::Submit),
    ("berth.v1.Nodes/List", Action::Read),
    ("berth.v1.Nodes/Get", Action::Read),
    ("berth.v1.Nodes/Drain", Action::Operate),
    ("berth.v1.Nodes/Undrain", Action::Operate),
    ("berth.v1.Nodes/Remove", Action::Operate),
    ("berth.v1.Nodes/Admit", Action::Operate),
    ("berth.v1.Nodes/Revoke", Action::Operate),
    ("berth.v1.Nodes/Bind", Action::Operate),
    ("berth.v1.Pools/Apply", Action::Operate),
    ("berth.v1.Pools/List", Action::Read),
    ("berth.v1.Pools/Get", Action::Read),
    ("berth.v1.Pools/Delete", Action::Operate),
    ("berth.v1.Logs/Read", Action::Read),
    ("berth.v1.Search/Find", Action::Read),
    ("berth.internal.v1.LogSegments/List", Action::Operate),
    ("berth.internal.v1.LogSegments/Read", Action::Operate),
    ("berth.v1.Tasks/Exec", Action::Submit),
    // A task can write its secrets to its files, which are not masked.
    ("berth.v1.Tasks/ReadFiles", Action::Submit),
    ("berth.v1.Tasks/Usage", Action::Read),
    ("berth.v1.Tasks/GetCommand", Action::Read),
    ("berth.v1.Tasks/ListScrapeTargets", Action::Read),
    ("berth.v1.Tasks/Scrape", Action::Read),
    ("berth.v1.History/GetGrid", Action::Read),
    ("berth.v1.History/GetTaskUsage", Action::Read),
    ("berth.v1.History/GetServiceUsage", Action::Read),
    ("berth.v1.History/GetNodeUsage", Action::Read),
    ("berth.v1.History/GetTenantUsage", Action::Read),
    ("berth.v1.Recovery/SaveSnapshot", Action::Operate),
    ("berth.v1.Recovery/PlanResume", Action::Operate),
    ("berth.v1.Recovery/Resume", Action::Operate),
    ("berth.v1.Recovery/TransferLeader", Action::Operate),
    ("berth.v1.Recovery/SetFenceAfter", Action::Operate),
    ("berth.v1.Recovery/PlanPromotion", Action::Operate),
    ("berth.v1.Recovery/Promote", Action::Operate),
    ("berth.v1.Upgrades/Status", Action::Read),
    ("berth.v1.Upgrades/Finalize", Action::Operate),
    ("berth.v1.Operator/Members", Action::Read),
    ("berth.v1.Operator/RemoveMember", Action::Operate),
    ("berth.v1.Operator/Standbys", Action::Read),
    ("berth.v1.Operator/SwitchOver", Action::Operate),
    ("berth.v1.Operator/Status", Action::Read),
    ("berth.v1.Operator/Metrics", Action::Read),
    ("berth.v1.Operator/SetMaintenance", Action::Operate),
    ("berth.v1.Operator/SetStopAfter", Action::Operate),
    ("berth.v1.Operator/SetRetention", Action::Operate),
    ("berth.v1.Operator/SetBlobSpace", Action::Operate),
    ("berth.v1.Operator/SetStateMemory", Action::Operate),
    ("berth.v1.Operator/SetUserIds", Action::Operate),
    ("berth.v1.Operator/ResetClock", Action::Operate),
    ("berth.v1.Operator/RequireAuth", Action::Operate),
    ("berth.v1.Blobs/Reserve", Action::Submit),
    ("berth.v1.Blobs/Write", Action::Submit),
    ("berth.v1.Blobs/Commit", Action::Submit),
    ("berth.v1.Blobs/Read", Action::Read),
    ("berth.agent.v1.AttemptBlobs/Reserve", Action::Serve),
    ("berth.agent.v1.AttemptBlobs/Write", Action::Serve),
    ("berth.agent.v1.AttemptBlobs/Commit", Action::Serve),
    ("berth.agent.v1.AttemptBlobs/ReadUpload", Action::Serve),
    ("berth.agent.v1.Locks/Write", Action::Serve),
    ("berth.agent.v1.Locks/Read", Action::Serve),
    ("berth.agent.v1.Locks/Renew", Action::Serve),
    ("berth.agent.v1.Agents/Session", Action::Serve),
    ("berth.agent.v1.Agents/Logs", Action::Serve),
    ("berth.agent.v1.Agents/ShipLogs", Action::Serve),
    ("berth.agent.v1.Agents/Inspect", Action::Serve),
    ("berth.agent.v1.Agents/Inputs", Action::Serve),
    ("berth.agent.v1.Agents/Secrets", Action::Serve),
    ("berth.agent.v1.Agents/RecoverAttempts", Action::Serve),
    ("berth.agent.v1.Agents/Routes", Action::Serve),
    ("berth.agent.v1.Agents/PinImage", Action::Serve),
    ("berth.agent.v1.Agents/RunDirOwners", Action::Serve),
    ("berth.agent.v1.Agents/UnusedRunDirs", Action::Serve),
];

/// Methods that need no authentication: health checks and server reflection.
const PUBLIC: &[&str] = &[
    "grpc.health.v1.Health/Check",
    "grpc.health.v1.Health/List",
    "grpc.health.v1.Health/Watch",
    "grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
    "grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
];

/// Methods whose handlers authenticate the caller, by a request signature or through the identity provider.
const SELF_AUTHENTICATING: &[&str] =
    &["berth.v1.Events/EmitSigned", "berth.internal.v1.Sso/Begin", "berth.internal.v1.Sso/Finish"];

/// The access rule of a method.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AccessRule {
    /// No authentication is required.
    Public,
    /// The caller must have permission to perform this action.
    Action(Action),
}

/// Returns the access rule for a path of the form `/package.Service/Method`, or `None` for an unknown method.
pub(crate) fn access_rule(path: &str) -> Option<AccessRule> {
    let name = path.strip_prefix('/')?;

    // Most names differ in length, so a linear search is cheaper than hashing.
    if let Some((_, action)) = METHODS.iter().find(|(known, _)| *known == name) {
        return Some(AccessRule::Action(*action));
    }

    let is_public = SELF_AUTHENTICATING.contains(&name) || PUBLIC.contains(&name);
    is_public.then_some(AccessRule::Public)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn table_lists_every_public_method() {
        use prost::Message;
        let set = prost_types::FileDescriptorSet::decode(berth_proto::DESCRIPTORS).unwrap();
        let methods = set.file.iter().flat_map(|file| {
            file.service.iter().flat_map(move |service| {
                let name = format!("{}.{}", file.package(), service.name());
                service.method.iter().map(move |method| format!("{name}/{}", method.name()))
            })
        });
        let served: BTreeSet<String> = methods.collect();

        let known: BTreeSet<String> = METHODS
            .iter()
            .map(|(name, _)| *name)
            .chain(SELF_AUTHENTICATING.iter().copied())
            .map(str::to_owned)
            .collect();
        assert_eq!(served, known);
    }

    #[test]
    fn paths_must_match_exactly() {
        assert_eq!(access_rule("/berth.v1.Jobs/Submit"), Some(AccessRule::Action(Action::Submit)));
        assert_eq!(access_rule("/grpc.health.v1.Health/Check"), Some(AccessRule::Public));
        for unknown in
            ["", "/", "berth.v1.Jobs/Submit", "/berth.v1.Jobs/Submit/", "/berth.v1.Jobs/", "/metrics"]
        {
            assert_eq!(access_rule(unknown), None, "{unknown}");
        }
    }
}
