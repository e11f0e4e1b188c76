//! Warns about a run that stays stuck after a spec is applied, because a run that has started keeps its version,
//! and about the jobs that a tenant's new limits leave stuck.

use std::collections::BTreeSet;

use berth_planner::explain;
use berth_proto::v1::{FieldViolation, Severity};
use berth_state::State;
use berth_types::code::Code;
use berth_types::id::JobHandle;
use berth_types::model::{Run, StallKind, StepState};

use super::violation;

/// Maximum number of jobs that the warnings about a tenant name.
const WARNINGS_MAX: usize = 20;

pub(super) fn warning(state: &State, job: JobHandle) -> Option<FieldViolation> {
    // A rollout replaces the instances of a service.
    if state.service(job).is_some() {
        return None;
    }

    let oldest = state.run(state.index().running_runs_of(job).next()?);
    let message = describe_unplaceable(state, oldest).or_else(|| describe_stall(state, job))?;
    let help = "a new version does not change the runs that are in progress";
    Some(violation("name".into(), Code::Conflict, message, help, Severity::Warning))
}

fn describe_unplaceable(state: &State, run: &Run) -> Option<String> {
    let mut open = state.task_steps(run).filter(|step| step.state == StepState::Open && step.attempts == 0);
    let cause = open.find_map(|step| explain::unmatched_constraints(state, state.task_spec(step)))?;

    let Run { id, version, .. } = run;
    Some(format!("run {id} of version {version} is stuck: {cause}; to end it, run `berth run cancel {id}`"))
}

fn describe_stall(state: &State, job: JobHandle) -> Option<String> {
    let stall = state.job(job).stalls().iter().find(|stall| {
        let is_about_run = matches!(stall.cause.kind, StallKind::Hung | StallKind::Unplaceable);
        is_about_run && stall.cause.job == job && stall.needs_person()
    })?;
    Some(format!("the job is stalled: {}", stall.description))
}

/// Warns about the jobs of these tenants and their descendants that the limits can never admit.
pub(crate) fn tenant_warnings(state: &State, names: &[String]) -> Vec<String> {
    let applied = names.iter().filter_map(|name| state.tenant_named(name));
    let tenants: BTreeSet<_> = applied.flat_map(|tenant| state.index().quotas.subtree(tenant)).collect();

    let mut all = tenants.into_iter().flat_map(|tenant| explain::tasks_over_limit(state, tenant));
    let mut warnings: Vec<String> = all.by_ref().take(WARNINGS_MAX).collect();
    if all.next().is_some() {
        warnings.push("further jobs have tasks that can never start".to_owned());
    }
    warnings
}

#[cfg(test)]
mod tests {
    use berth_state::testing::{Cluster, submit};
    use berth_types::command::{Command, TenantInTree};
    use berth_types::fixtures::{test_job, test_task};
    use berth_types::job_spec::{Constraint, JobSpec, TaskSpec};

    use super::*;

    #[test]
    fn lower_limit_names_the_jobs_that_it_strands_in_child_tenants() {
        let mut cluster = Cluster::new();
        let tenants = |cpu: u64| {
            let mut parent = TenantInTree::new("shop");
            parent.spec.limit = [("cpu".to_owned(), cpu)].into();
            Command::replace_tenants(vec![parent, TenantInTree::new("shop--eu")], false)
        };
        cluster.execute(tenants(4000));
        let task = TaskSpec { resources: [("cpu".to_owned(), 2000)].into(), ..test_task("t", &[]) };
        cluster.execute(submit(JobSpec { tenant: "shop--eu".into(), ..test_job("j", vec![task]) }, None));
        assert!(tenant_warnings(&cluster.state, &["shop".into()]).is_empty());

        cluster.execute(tenants(1000));
        let warnings = tenant_warnings(&cluster.state, &["shop".into()]).concat();
        assert!(
            warnings.contains("shop--eu/j") && warnings.contains("apply shop --limit cpu=2`"),
            "{warnings}"
        );
    }

    #[test]
    fn names_only_a_run_that_no_node_matches() {
        for (constraint, is_stuck) in [("class == bd", true), ("name == n1", false)] {
            let mut cluster = Cluster::new();
            cluster.node("n1");
            let mut task = test_task("t", &[]);
            task.constraints = vec![Constraint::parse(constraint).unwrap()];
            let run = cluster.run(test_job("j", vec![task]));

            let run = cluster.state.run(run);
            let command = format!("berth run cancel {}", run.id);
            let has_command = warning(&cluster.state, run.job).map(|found| found.message.contains(&command));
            assert_eq!(has_command, is_stuck.then_some(true), "{constraint}");
        }
    }
}
