//! Warns about a run that stays stuck after a spec is applied, because a run that has started keeps its version.

use berth_planner::explain;
use berth_proto::v1::{FieldViolation, Severity};
use berth_state::State;
use berth_state::health::Stall;
use berth_types::code::Code;
use berth_types::id::JobHandle;
use berth_types::model::{Run, StepState};

use super::violation;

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
    let stall = state.job_stall(job).filter(|stall| matches!(stall, Stall::Unfinished(_)))?;
    Some(format!("the job is stalled: {}", stall.describe(state)))
}

#[cfg(test)]
mod tests {
    use berth_state::testing::Cluster;
    use berth_types::fixtures::{test_job, test_task};
    use berth_types::job_spec::Constraint;

    use super::*;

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
