//! Says what would happen if a job ran now. The real scheduler works on a copy of the state, so there are no rules here
//! that could differ from its own.

use std::sync::Arc;

use berth_state::State;
use berth_state::forecast::try_out;
use berth_types::command::reply::{Refusal, Reply};
use berth_types::command::{
    AttemptReport, AttemptUpdate, Command, DataFacts, NodeReport, Submit, TRANSITIONS_MAX,
};
use berth_types::id::{AttemptHandle, RequestId, RunHandle};
use berth_types::job_spec::JobSpec;
use berth_types::model::Usage;
use berth_types::reason::{EndReason, Fault};
use berth_types::time::Timestamp;

use crate::placement::Planner;

/// The most passes and reviews. Tasks that they do not reach are shown as waiting.
const ROUNDS_MAX: usize = 32;

/// Returns the run of a spec, and the state in which its first tasks are placed as far as they can be. No attempt ends
/// there, except those that are told to stop.
///
/// # Errors
/// When the run would be refused.
pub fn of_job(
    state: &State,
    spec: JobSpec,
    facts: Option<DataFacts>,
    now: Timestamp,
) -> Result<(State, RunHandle), Refusal> {
    let mut state = state.clone();
    // Neither matters to placement, and the caller has neither the values nor the folder at hand.
    let spec = JobSpec { params: Vec::new(), upload: None, ..spec };
    let (tenant, job, start) = (spec.tenant.clone(), spec.name.clone(), Some(RequestId(state.hash())));
    let submit =
        Submit { tenant, job, spec: Some(Arc::new(spec)), start, facts, alone: true, ..Submit::default() };
    let run = match try_out(&mut state, Command::Submit(submit), now).reply {
        Reply::Refused(refusal) => return Err(refusal),
        Reply::Submitted { run, .. } => run.and_then(|run| state.run_with_id(run)),
        _ => None,
    };
    let run = run.ok_or(Refusal::KeyReused)?;
    let mut planner = Planner::new(&state);
    for _ in 0..ROUNDS_MAX {
        if state.stands_still() || state.run(run).step_handles().all(|step| state.queue_key(step).is_none()) {
            break;
        }
        let command = match planner.pass(&state, TRANSITIONS_MAX) {
            placements if placements.is_empty() => Command::Reserve(planner.review(&state, now)),
            placements => Command::Place(placements),
        };
        let is_last = command == Command::Reserve(Vec::new());
        let mut events = try_out(&mut state, command, now).events;
        for attempt in state.index().stopping.clone() {
            let report = report_of_stop(&state, attempt, now);
            events.extend(try_out(&mut state, report, now).events);
        }
        if is_last && events.is_empty() {
            break;
        }
        planner.observe(&state, &events);
    }
    Ok((state, run))
}

/// Returns the state in which a spec is registered.
///
/// # Errors
/// When it would be refused.
pub fn of_spec(state: &State, spec: &JobSpec, facts: Option<DataFacts>) -> Result<State, Refusal> {
    let (tenant, job, now) = (spec.tenant.clone(), spec.name.clone(), state.time());
    let (mut state, spec) = (state.clone(), Some(Arc::new(JobSpec { upload: None, ..spec.clone() })));
    match try_out(&mut state, Command::Submit(Submit { tenant, job, spec, facts, ..Submit::default() }), now)
        .reply
    {
        Reply::Refused(refusal) => Err(refusal),
        _ => Ok(state),
    }
}

fn report_of_stop(state: &State, attempt: AttemptHandle, at: Timestamp) -> Command {
    let node = state.attempt(attempt).node;
    let update = AttemptUpdate::Ended {
        reason: EndReason::Preempted,
        started: None,
        at,
        output: Vec::new(),
        usage: Usage::default(),
        fault: Fault::Task,
        stopped: true,
        progress: None,
    };
    let record = state.node(node);
    let reports = vec![AttemptReport { sequence: record.reported + 1, attempt, update }];
    Command::Report(NodeReport { node, epoch: record.epoch, journal: record.journal, reports })
}
