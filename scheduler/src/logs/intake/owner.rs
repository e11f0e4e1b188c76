//! Finds the attempt that a part of a log batch belongs to. A node can append only to the logs of attempts
//! that were placed on it.

use berth_logstore::chunk::{Kind, Source};
use berth_proto::agent::LogPart;
use berth_proto::v1::LogStream;
use berth_state::State;
use berth_types::id::{IdPrefix, RunHandle, StepHandle};
use berth_types::job_spec::Count;
use berth_types::model::AttemptState;
use berth_types::reason::EndReason;

use crate::logs::tenant;

/// Maximum number of candidate runs to check when resolving a run ID prefix.
const RUNS_MAX: usize = 8;

#[derive(Debug)]
pub(super) struct Owner {
    pub(super) tenant_key: String,
    pub(super) run: RunHandle,
    pub(super) step: StepHandle,
    /// Whether the attempt exited with a nonzero code.
    pub(super) has_failed: bool,
    pub(super) source: Source,
}

impl Owner {
    /// Finds the attempt that produced a log part. Returns `None` if the state has no such attempt on this
    /// node.
    pub(super) fn of(state: &State, node: &str, part: &LogPart) -> Option<Owner> {
        // Look up the attempt by name, because finished array tasks cannot be found by attempt handle.
        // The name is `<run ID prefix>.<task>.<index>.<attempt number>`, and the task's name may contain dots.
        let (run, rest) = part.name.split_once('.')?;
        let [number, index, task] = rest.rsplitn(3, '.').collect::<Vec<_>>()[..] else { return None };
        let ids: IdPrefix = run.parse().ok()?;
        let index: u32 = index.parse().ok()?;
        let number: u32 = number.parse().ok()?;

        state.index().run_ids().range(ids.range()).take(RUNS_MAX).find_map(|(id, &handle)| {
            let run = state.run(handle);
            let tables = state.tables();
            let job = state.job(run.job);

            let (position, spec) = state.spec(run.spec).task(task)?;
            let step = tables.steps().get(run.step(position)).filter(|step| index < step.size)?;
            let (attempt, number, placed_on) = state.attempt_numbered(step, index, Some(number))?;
            let is_own = attempt.0 == part.attempt && tables.nodes().get(placed_on)?.name == node;
            if !is_own {
                return None;
            }

            let record = tables.attempts().get(attempt);
            let has_failed = record.is_some_and(|attempt| {
                matches!(
                    attempt.state,
                    AttemptState::Ended {
                        reason: EndReason::FailedExit(_) | EndReason::PostconditionFailed,
                        ..
                    }
                )
            });

            let source = Source {
                kind: if part.stream() == LogStream::Stderr { Kind::Stderr } else { Kind::Stdout }.into(),
                job: job.name.clone(),
                run: id.to_string(),
                task: spec.name.clone(),
                index: (spec.count != Count::Single).then_some(index),
                attempt: number,
                attempt_handle: attempt.0,
                node: node.to_owned(),
            };
            Some(Owner {
                tenant_key: tenant::key_of_job(state, run.job),
                run: handle,
                step: run.step(position),
                has_failed,
                source,
            })
        })
    }
}
