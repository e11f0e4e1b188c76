//! Dry runs: predicts what would happen if a job were submitted now. The real scheduler runs on a copy of the
//! state, so the prediction cannot drift from its rules.

use std::sync::Arc;

use berth_state::State;
use berth_state::forecast::simulate;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{
    AttemptReport, AttemptUpdate, Command, NodeReport, ResolvedData, Submit, TRANSITIONS_MAX,
};
use berth_types::id::{AttemptHandle, RequestId, RunHandle};
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{JobSpec, Param, ParamKind};
use berth_types::model::Usage;
use berth_types::reason::{EndReason, FailureSource};
use berth_types::time::Timestamp;

use crate::placement::Planner;

/// The maximum number of placement and preemption passes. Tasks not reached by then are shown as pending.
const PASSES_MAX: usize = 32;

/// Simulates a run of `spec` and places as many of its initially runnable tasks as possible. Returns the
/// resulting state and the run. No attempt finishes during the simulation, except those that are being
/// stopped.
///
/// # Errors
/// Fails if the submission would be rejected.
pub fn simulate_run(
    state: &State,
    spec: JobSpec,
    facts: Option<ResolvedData>,
    now: Timestamp,
) -> Result<(State, RunHandle), Rejection> {
    let mut state = state.clone();
    // A dry run provides no parameters and no upload. An array that a required parameter sizes gets one task.
    let with_default = |param: &Param| {
        let one = Template::literal(if param.kind == ParamKind::List { "[1]" } else { "1" });
        Param { default: param.default.clone().or(Some(one)), ..param.clone() }
    };
    let spec = JobSpec { params: spec.params.iter().map(with_default).collect(), upload: None, ..spec };
    let tenant = spec.tenant.clone();
    let job = spec.name.clone();
    let start = Some(RequestId(state.hash()));

    // The run follows an apply, which may replace a deployed job.
    let named = Submit { tenant, job, ..Submit::default() };
    let apply = Submit { spec: Some(Arc::new(spec)), facts, ..named.clone() };
    if let Reply::Rejected(rejection) = simulate(&mut state, Command::Submit(apply), now).reply {
        return Err(rejection);
    }

    let submit = Submit { start, no_downstream: true, force: true, ..named };
    let run = match simulate(&mut state, Command::Submit(submit), now).reply {
        Reply::Rejected(rejection) => return Err(rejection),
        Reply::Submitted { run, .. } => run.and_then(|run| state.run_with_id(run)),
        _ => None,
    };
    let run = run.ok_or(Rejection::KeyReused)?;

    let is_placed = |state: &State| state.run(run).step_handles().all(|step| state.queue_key(step).is_none());
    run_passes(&mut state, now, PASSES_MAX, TRANSITIONS_MAX, is_placed);
    Ok((state, run))
}

/// Places and preempts until `is_done` holds, nothing changes, or `passes` passes of about `size` placements have run.
pub(crate) fn run_passes(
    state: &mut State,
    now: Timestamp,
    passes: usize,
    size: usize,
    is_done: impl Fn(&State) -> bool,
) {
    let mut planner = Planner::new(state);
    for _ in 0..passes {
        if state.is_frozen() || is_done(state) {
            return;
        }

        let placements = planner.pass(state, size);
        let command = if placements.is_empty() {
            Command::Reserve(planner.preemption_pass(state, now))
        } else {
            Command::Place(placements)
        };
        let is_last = command == Command::Reserve(Vec::new());
        let mut events = simulate(state, command, now).events;

        // Victims take a while to stop, during which the leader runs further passes.
        if is_last {
            for attempt in state.index().stopping().clone() {
                let report = stopped_report(state, attempt, now);
                events.extend(simulate(state, report, now).events);
            }
        }

        if is_last && events.is_empty() {
            return;
        }
        planner.observe(state, &events);
    }
}

/// Simulates registering `spec` and returns the resulting state.
///
/// # Errors
/// Fails if the spec would be rejected.
pub fn simulate_apply(
    state: &State,
    spec: &JobSpec,
    facts: Option<ResolvedData>,
) -> Result<State, Rejection> {
    let mut state = state.clone();
    assume_applied(&mut state, spec, facts)?;
    Ok(state)
}

/// Registers `spec` in a copy of the state.
///
/// # Errors
/// Fails if the spec would be rejected.
pub fn assume_applied(
    state: &mut State,
    spec: &JobSpec,
    facts: Option<ResolvedData>,
) -> Result<(), Rejection> {
    let tenant = spec.tenant.clone();
    let job = spec.name.clone();
    let now = state.time();
    let spec = Some(Arc::new(JobSpec { upload: None, ..spec.clone() }));
    let apply = Submit { tenant, job, spec, facts, ..Submit::default() };

    match simulate(state, Command::Submit(apply), now).reply {
        Reply::Rejected(rejection) => Err(rejection),
        _ => Ok(()),
    }
}

fn stopped_report(state: &State, attempt: AttemptHandle, at: Timestamp) -> Command {
    let node = state.attempt(attempt).node;
    let update = AttemptUpdate::Ended {
        reason: EndReason::Preempted,
        started: None,
        at,
        output: Vec::new(),
        usage: Usage::default(),
        failure_source: FailureSource::Task,
        stopped: true,
        progress: None,
    };
    let record = state.node(node);
    let reports = vec![AttemptReport { sequence: record.reported + 1, attempt, update }];
    Command::Report(NodeReport { node, epoch: record.epoch, journal: record.journal, reports })
}

#[cfg(test)]
mod tests {
    use berth_state::testing::{Cluster, every, submit};
    use berth_types::fixtures::{test_job, test_task};
    use berth_types::job_spec::Overlap;
    use berth_types::time::Millis;

    use super::*;

    #[test]
    fn plans_a_change_to_an_applied_job() {
        let mut cluster = Cluster::new();
        let schedule = every(Millis(60_000), Overlap::Skip);
        let spec = JobSpec { schedule, ..test_job("nightly", vec![test_task("a", &[])]) };
        cluster.execute(submit(spec.clone(), None));

        let changed = JobSpec { priority: 7, ..spec };
        let (state, run) = simulate_run(&cluster.state, changed, None, cluster.now).unwrap();
        assert_eq!(state.run(run).version, 2);
    }
}
