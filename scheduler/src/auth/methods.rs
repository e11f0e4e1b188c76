//! The table of all public gRPC methods, with the action that each one requires.

use super::Action;

/// Every method of the public services, with its action. A method that is not in this table is not served. A
/// test compares the table with the descriptors.
pub const METHODS: &[(&str, Action)] = &[
    ("berth.v1.Jobs/Submit", Action::Submit),
    ("berth.v1.Jobs/Validate", Action::Read),
    ("berth.v1.Jobs/Parse", Action::Read),
    ("berth.v1.Jobs/Stop", Action::Submit),
    ("berth.v1.Jobs/Pause", Action::Submit),
    ("berth.v1.Jobs/Delete", Action::Submit),
    ("berth.v1.Jobs/Backfill", Action::Submit),
    ("berth.v1.Jobs/CancelBackfill", Action::Submit),
    ("berth.v1.Jobs/Get", Action::Read),
    ("berth.v1.Jobs/List", Action::Read),
    ("berth.v1.Jobs/Upload", Action::Submit),
    ("berth.v1.Runs/Get", Action::Read),
    ("berth.v1.Runs/List", Action::Read),
    ("berth.v1.Runs/ListTasks", Action::Read),
    ("berth.v1.Runs/Cancel", Action::Submit),
    ("berth.v1.Runs/Retry", Action::Submit),
    ("berth.v1.Runs/MarkTask", Action::Submit),
    ("berth.v1.Runs/Watch", Action::Read),
    ("berth.v1.Lineage/ListStages", Action::Read),
    ("berth.v1.Lineage/Trace", Action::Read),
    ("berth.v1.Lineage/PlanRepair", Action::Read),
    ("berth.v1.Lineage/Repair", Action::Submit),
    ("berth.v1.Lineage/Accept", Action::Submit),
    ("berth.v1.Lineage/ListRepairs", Action::Read),
    ("berth.v1.Lineage/GetRepair", Action::Read),
    ("berth.v1.Lineage/SteerRepair", Action::Submit),
    ("berth.v1.Events/Emit", Action::Submit),
    ("berth.v1.Events/List", Action::Read),
    ("berth.v1.Tenants/Apply", Action::Operate),
    ("berth.v1.Tenants/Get", Action::Read),
    ("berth.v1.Tenants/List", Action::Read),
    ("berth.v1.Tenants/ListQueue", Action::Read),
    ("berth.v1.Tenants/ListVolumes", Action::Read),
    ("berth.v1.Tenants/DeleteVolume", Action::Submit),
    ("berth.v1.Tenants/ApplyAll", Action::Operate),
    ("berth.v1.Tenants/Delete", Action::Operate),
    ("berth.v1.Tenants/Usage", Action::Read),
    ("berth.v1.Placement/Why", Action::Read),
    ("berth.v1.Placement/Plan", Action::Read),
    ("berth.v1.Tokens/Create", Action::Manage),
    ("berth.v1.Tokens/List", Action::Manage),
    ("berth.v1.Tokens/Revoke", Action::Manage),
    ("berth.v1.Tokens/WhoAmI", Action::Read),
    ("berth.v1.Audit/List", Action::Manage),
    ("berth.v1.Entry/JoinNode", Action::Serve),
    ("berth.v1.Entry/JoinServer", Action::Join),
    ("berth.v1.Entry/ServerKeys", Action::Operate),
    ("berth.v1.Secrets/Set", Action::Submit),
    ("berth.v1.Secrets/List", Action::Read),
    ("berth.v1.Secrets/Delete", Action::Submit),
    ("berth.v1.Notices/List", Action::Read),
    ("berth.v1.Notices/Get", Action::Read),
    ("berth.v1.Notices/Retry", Action::Submit),
    ("berth.v1.Notices/Test", Action::Submit),
    ("berth.v1.Nodes/List", Action::Read),
    ("berth.v1.Nodes/Get", Action::Read),
    ("berth.v1.Nodes/Drain", Action::Operate),
    ("berth.v1.Nodes/Undrain", Action::Operate),
    ("berth.v1.Nodes/Remove", Action::Operate),
    ("berth.v1.Nodes/Admit", Action::Operate),
    ("berth.v1.Pools/Apply", Action::Operate),
    ("berth.v1.Pools/List", Action::Read),
    ("berth.v1.Pools/Get", Action::Read),
    ("berth.v1.Pools/Delete", Action::Operate),
    ("berth.v1.Logs/Read", Action::Read),
    ("berth.v1.Search/Find", Action::Read),
    ("berth.v1.Packs/List", Action::Operate),
    ("berth.v1.Packs/Read", Action::Operate),
    ("berth.v1.Visits/Exec", Action::Submit),
    ("berth.v1.Visits/ReadFiles", Action::Read),
    ("berth.v1.Visits/Usage", Action::Read),
    ("berth.v1.Recovery/SaveSnapshot", Action::Operate),
    ("berth.v1.Recovery/Forecast", Action::Operate),
    ("berth.v1.Recovery/Resume", Action::Operate),
    ("berth.v1.Recovery/TransferLeader", Action::Operate),
    ("berth.v1.Upgrades/Status", Action::Read),
    ("berth.v1.Upgrades/Finalize", Action::Operate),
    ("berth.v1.Operator/Members", Action::Read),
    ("berth.v1.Operator/AddMember", Action::Operate),
    ("berth.v1.Operator/RemoveMember", Action::Operate),
    ("berth.v1.Operator/Status", Action::Read),
    ("berth.v1.Operator/Metrics", Action::Read),
    ("berth.v1.Operator/Hold", Action::Operate),
    ("berth.v1.Operator/SetStopAfter", Action::Operate),
    ("berth.v1.Operator/SetKeep", Action::Operate),
    ("berth.v1.Operator/SetUserIds", Action::Operate),
    ("berth.v1.Operator/Close", Action::Operate),
    ("berth.agent.v1.Agents/Session", Action::Serve),
    ("berth.agent.v1.Agents/Logs", Action::Serve),
    ("berth.agent.v1.Agents/ShipLogs", Action::Serve),
    ("berth.agent.v1.Agents/Visit", Action::Serve),
    ("berth.agent.v1.Agents/Secrets", Action::Serve),
    ("berth.agent.v1.Agents/KeepTraces", Action::Serve),
    ("berth.agent.v1.Agents/RunDirOwners", Action::Serve),
    ("berth.agent.v1.Agents/UnusedRunDirs", Action::Serve),
];

/// Methods that are open to everyone: the health of the server, and the descriptions of its methods.
const PUBLIC: &[&str] = &[
    "grpc.health.v1.Health/Check",
    "grpc.health.v1.Health/List",
    "grpc.health.v1.Health/Watch",
    "grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
];

/// A method without a caller. Its request has a signature, which the handler checks.
const SIGNED: &str = "berth.v1.Events/EmitSigned";

/// Who may call a method.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Entry {
    /// Everyone.
    Public,
    /// Callers who may do this.
    Action(Action),
}

/// Who may call the method with this path, `/package.Service/Method`; `None` if there is no such method.
pub(crate) fn entry(path: &str) -> Option<Entry> {
    let name = path.strip_prefix('/')?;
    // Most names differ in length, so this search costs less than hashing the name.
    let action = METHODS.iter().find(|(known, _)| *known == name).map(|(_, action)| Entry::Action(*action));
    action.or_else(|| (name == SIGNED || PUBLIC.contains(&name)).then_some(Entry::Public))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_method_of_the_public_services_is_in_the_table() {
        use prost::Message;
        let set = prost_types::FileDescriptorSet::decode(berth_proto::DESCRIPTORS).unwrap();
        let methods = set.file.iter().flat_map(|file| {
            file.service.iter().flat_map(move |service| {
                let name = format!("{}.{}", file.package(), service.name());
                service.method.iter().map(move |method| format!("{name}/{}", method.name()))
            })
        });
        let served: BTreeSet<String> = methods.collect();
        let known: BTreeSet<String> =
            METHODS.iter().map(|(name, _)| *name).chain([SIGNED]).map(str::to_owned).collect();
        assert_eq!(served, known);
    }

    #[test]
    fn a_path_is_known_as_a_whole_or_not_at_all() {
        assert_eq!(entry("/berth.v1.Jobs/Submit"), Some(Entry::Action(Action::Submit)));
        assert_eq!(entry("/grpc.health.v1.Health/Check"), Some(Entry::Public));
        for unknown in
            ["", "/", "berth.v1.Jobs/Submit", "/berth.v1.Jobs/Submit/", "/berth.v1.Jobs/", "/metrics"]
        {
            assert_eq!(entry(unknown), None, "{unknown}");
        }
    }
}
