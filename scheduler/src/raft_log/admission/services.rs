//! Warns about services that depend on borrowed capacity.

use berth_proto::v1::{FieldViolation, Severity};
use berth_state::State;
use berth_types::code::Code;
use berth_types::id::TenantHandle;
use berth_types::job_spec::{JobSpec, Replicas, TaskSpec};

use super::violation;

/// Returns the warning for a spec at its largest number of instances.
pub(super) fn warning(state: &State, tenant: TenantHandle, spec: &JobSpec) -> Option<FieldViolation> {
    let instances = match &spec.service.as_ref()?.replicas {
        Replicas::PerNode => u32::try_from(state.index().nodes.len()).unwrap_or(u32::MAX),
        replicas => replicas.max(),
    };
    let message = borrowing(state, tenant, &spec.name, spec.instance_task()?, instances)?;
    Some(violation("tasks[0].resources".to_owned(), Code::Borrowing, message, "", Severity::Warning))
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
    if instances == 0 || index.tenants.len() < 2 {
        return None;
    }
    let jobs = index.jobs.range((tenant, String::new())..).take_while(|((owner, _), _)| *owner == tenant);
    let others = jobs.filter(|((_, other), _)| other != name).filter_map(|(_, job)| {
        Some((state.spec(state.job(*job).spec).instance_task()?, state.instances_of(*job).count() as u128))
    });
    let services: Vec<(&TaskSpec, u128)> = others.chain([(task, u128::from(instances))]).collect();
    let guarantee = &index.quotas.account(tenant).own.guarantee;
    let exceeded = task.resources.keys().map(String::as_str).filter(|resource| {
        let requests = services
            .iter()
            .map(|(task, count)| count * u128::from(task.resources.get(*resource).copied().unwrap_or(0)));
        requests.sum::<u128>()
            > u128::from(index.resources.get(*resource).map_or(0, |handle| guarantee.get(*handle)))
    });
    let exceeded = exceeded.collect::<Vec<_>>().join(" and ");
    (!exceeded.is_empty()).then(|| {
        format!(
            "the service uses borrowed capacity, so other tenants can preempt it; ask an operator to raise the \
             {exceeded} guarantee of tenant `{}`",
            state.tenant(tenant).name
        )
    })
}
