//! Warns about services that depend on borrowed capacity, or on something that the nodes do not provide.

use std::collections::BTreeSet;

use berth_planner::dry_run;
use berth_proto::v1::{FieldViolation, Severity};
use berth_state::State;
use berth_types::code::Code;
use berth_types::id::TenantHandle;
use berth_types::job_spec::{JobSpec, Permission, Replicas, TaskSpec};
use berth_types::model::{Isolation, Node};

use super::violation;

/// Returns the warnings for a spec at its largest number of instances, on any of the nodes that could run one.
pub(super) fn warnings(state: &State, tenant: TenantHandle, spec: &JobSpec) -> Vec<FieldViolation> {
    let Some((service, task)) = spec.service.as_ref().zip(spec.instance_task()) else { return Vec::new() };

    // A spec that is rejected has no nodes, and its error is reported elsewhere.
    let applied = dry_run::simulate_apply(state, spec, None).ok();
    let nodes = applied
        .as_ref()
        .and_then(|applied| Some(applied.eligible_nodes(applied.job_named(tenant, &spec.name)?)));
    let nodes = Vec::from_iter(nodes.into_iter().flatten());
    let instances = match &service.replicas {
        Replicas::PerNode => u32::try_from(nodes.len()).unwrap_or(u32::MAX),
        replicas => replicas.max(),
    };

    let found = [
        ("tasks[0].resources", Code::Borrowing, borrowing(state, tenant, &spec.name, task, instances)),
        ("ports", Code::NodeSupport, closed_ports(state, tenant, spec)),
        ("recycle.memory", Code::NodeSupport, unmeasured_memory(task, nodes.into_iter())),
    ];
    found
        .into_iter()
        .filter_map(|(path, code, message)| {
            Some(violation(path.to_owned(), code, message?, "", Severity::Warning))
        })
        .collect()
}

/// Returns a message if the service publishes ports that no node opens for its tenant.
pub(crate) fn closed_ports(state: &State, tenant: TenantHandle, spec: &JobSpec) -> Option<String> {
    let is_closed = |port: &u16| state.nodes_publishing(tenant, *port).next().is_none();
    let closed: Vec<u16> = spec.published_ports().map(|(_, port)| port).filter(is_closed).collect();

    let name = &state.tenant(tenant).name;
    let line = Permission::port(Permission::PUBLISH_PORTS, *closed.first()?).policy_line(name);
    Some(format!(
        "no node listens on the published ports {closed:?} for tenant `{name}`; ask an operator to grant them in a \
         node's policy, as in `{line}`"
    ))
}

/// Returns a message if one of `nodes` cannot enforce the task's `recycle.memory`.
pub(crate) fn unmeasured_memory<'a>(
    task: &TaskSpec,
    mut nodes: impl Iterator<Item = &'a Node>,
) -> Option<String> {
    task.service.as_ref()?.recycle_memory?;
    let executor = task.executor()?;

    let node = nodes.find(|node| {
        let status = node.facts.executors.get(&executor);
        status.is_some_and(|status| status.ready && status.missing.contains(&Isolation::Cgroups))
    })?;
    Some(format!(
        "`recycle.memory` has no effect on nodes without cgroups, such as {}; use `recycle.age`, or keep the service \
         off those nodes",
        node.name
    ))
}

/// Returns a message if the service `name`, together with its tenant's other services, exceeds the tenant's
/// guarantee. Jobs do not count, because they are preempted first. A cluster's only tenant is never preempted.
pub(crate) fn borrowing(
    state: &State,
    tenant: TenantHandle,
    name: &str,
    task: &TaskSpec,
    instances: u32,
) -> Option<String> {
    let index = state.index();
    if instances == 0 || index.tenants().len() < 2 {
        return None;
    }

    let jobs = index.jobs().range((tenant, String::new())..).take_while(|((owner, _), _)| *owner == tenant);
    let others = jobs.filter(|((_, other), _)| other != name).filter_map(|(_, job)| {
        // An instance and its successor count as one.
        let indexes = BTreeSet::from_iter(state.instances_of(*job).map(|(index, ..)| index));
        Some((state.spec(state.job(*job).spec).instance_task()?, indexes.len() as u128))
    });
    let services: Vec<(&TaskSpec, u128)> = others.chain([(task, u128::from(instances))]).collect();

    let guarantee = &index.quotas.account(tenant).own.guarantee;
    let exceeded = task.resources.keys().map(String::as_str).filter(|resource| {
        let requests = services
            .iter()
            .map(|(task, count)| count * u128::from(task.resources.get(*resource).copied().unwrap_or(0)));
        let guaranteed = index.resources().get(*resource).map_or(0, |handle| guarantee.get(*handle));
        requests.sum::<u128>() > u128::from(guaranteed)
    });
    let exceeded = exceeded.collect::<Vec<_>>().join(" and ");
    if exceeded.is_empty() {
        return None;
    }

    Some(format!(
        "the service uses borrowed capacity, so other tenants can preempt it; ask an operator to raise the \
         {exceeded} guarantee of tenant `{}`",
        state.tenant(tenant).name
    ))
}

#[cfg(test)]
mod tests {
    use berth_state::testing::Cluster;
    use berth_types::command::{Command, TenantInTree, UpdateMask};
    use berth_types::fixtures::test_node;
    use berth_types::job_spec::ExecutorKind;
    use berth_types::model::ExecutorStatus;

    use super::*;

    #[test]
    fn per_node_service_borrows_only_for_the_nodes_that_could_run_it() {
        let mut cluster = Cluster::unlimited();
        let mut shop = TenantInTree::new("shop");
        shop.policy.guarantee = [("cpu".to_owned(), 1_000), ("memory".to_owned(), 1 << 30)].into();
        for (name, role) in [("a", "edge"), ("b", "core"), ("c", "core")] {
            let mut node = test_node(name);
            node.facts
                .executors
                .insert(ExecutorKind::Exec, node.facts.executors[&ExecutorKind::Fake].clone());
            node.facts.attributes.insert("role".to_owned(), role.to_owned());
            cluster.execute(Command::RegisterNode(node));
        }
        let tenants = vec![(shop, UpdateMask::of(&["guarantee"]))];
        cluster.execute(Command::ApplyTenants { tenants, force: false, admin: None });

        for (role, borrows) in [("edge", false), ("core", true)] {
            let text = format!(
                "apiVersion: berth/v1\nkind: Service\nname: web\ntenant: shop\nexec: {{ command: [web] }}\n\
                 resources: {{ cpu: 1, memory: 16Mi }}\nreplicas: per_node\nconstraints: ['role == {role}']"
            );
            let spec = berth_spec::parse(text.as_bytes(), "web").unwrap().job;
            let found = warnings(&cluster.state, cluster.state.tenant_named("shop").unwrap(), &spec);
            assert_eq!(found.iter().any(|warning| warning.message.contains("borrowed")), borrows, "{role}");
        }
    }

    #[test]
    fn warns_about_settings_that_nodes_do_not_support() {
        let text = "apiVersion: berth/v1\nkind: Service\nname: web\nexec: { command: [web] }\n\
                    resources: { memory: 1Gi }\nrecycle: { memory: 900Mi }\nports: { http: { port: 80, publish: 8443 } }";
        let spec = berth_spec::parse(text.as_bytes(), "web").unwrap().job;
        for (ports, missing, expected) in [
            ("443-443:acme 8000-8443:default", None, None),
            ("443-443:default 8000-8442:default", None, Some("ports")),
            ("8443-8443:acme", None, Some("ports")),
            ("8443-8443:*", Some(Isolation::Cgroups), Some("recycle.memory")),
        ] {
            let mut cluster = Cluster::new();
            let mut node = test_node("n");
            node.facts.attributes.insert("allows.publish_ports".to_owned(), ports.to_owned());
            let status =
                ExecutorStatus { ready: true, detail: String::new(), missing: missing.into_iter().collect() };
            node.facts.executors.insert(spec.tasks[0].executor().unwrap(), status);
            cluster.execute(Command::RegisterNode(node));
            let found = warnings(&cluster.state, cluster.state.tenant_named("default").unwrap(), &spec);
            assert_eq!(Vec::from_iter(found.iter().map(|warning| &*warning.path)), expected.as_slice());
        }
    }
}
