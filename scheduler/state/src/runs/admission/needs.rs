//! The times of other jobs that a run still needs, with the values for which they have to succeed.

use berth_types::id::JobHandle;
use berth_types::job_spec::{JoinPolicy, Values};
use berth_types::model::{ParamsKey, Run};
use berth_types::time::Timestamp;

use super::{required_upstream, unmet_dates};
use crate::State;
use crate::runs::outcomes::join::{inherited_from, input_of, values_of};
use crate::runs::outcomes::{DateStatus, status_of};

/// Maximum number of needs with values that are collected.
const WITH_VALUES_MAX: usize = 8;

/// Returns the upstream times that a waiting run still needs.
pub fn unmet_needs(state: &State, run: &Run) -> Vec<Need> {
    let Some(after) = required_upstream(state, run) else { return Vec::new() };

    let mut needs = Vec::new();
    for (position, name) in after.jobs.iter().enumerate() {
        let Some(job) = state.job_named(state.job(run.job).tenant, name) else { continue };
        needs.extend(Need::collect(unmet_dates(state, run, after, position).map(|(time, status)| {
            // A period can build on the ordinary runs whatever its values, and one backfill supplies all of those.
            let lacks_any_run = status == DateStatus::Missing && state.date_status(job, time) == status;
            if after.join == JoinPolicy::Window && lacks_any_run {
                Need::of_date(state, job, time)
            } else {
                Need::of(state, run, job, time)
            }
        })));
    }
    needs
}

/// A time for which a job has to succeed, but has not.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Need {
    pub job: JobHandle,
    pub time: Timestamp,
    /// `Succeeded` means that the result is stale, or lacks a required task.
    pub status: DateStatus,
    /// The values with which the job has to run, or `None` for its defaults.
    pub values: Option<Values>,
}

impl Need {
    /// Collects needs up to a few with values, which can be large. Each of those takes a command of its own anyway.
    pub fn collect(needs: impl Iterator<Item = Need>) -> Vec<Need> {
        let mut collected = Vec::new();
        let mut with_values = 0;
        for need in needs {
            with_values += usize::from(need.values.is_some());
            collected.push(need);
            if with_values == WITH_VALUES_MAX {
                break;
            }
        }
        collected
    }

    /// Describes a time of an upstream job, for the parameters that it shares with a run.
    pub(crate) fn of(state: &State, run: &Run, job: JobHandle, time: Timestamp) -> Need {
        let input = input_of(state, run, job, time, &mut 0);
        let given = input.map_or(run.params.as_deref(), |input| values_of(state, job, input));
        Need::with_values(state, job, time, status_of(state, input), given)
    }

    /// Describes a time of a job as a whole.
    pub fn of_date(state: &State, job: JobHandle, time: Timestamp) -> Need {
        let outcome = state.outcome(job, time);
        let given = outcome.and_then(|outcome| values_of(state, job, outcome));
        Need::with_values(state, job, time, status_of(state, outcome), given)
    }

    pub(in crate::runs) fn with_values(
        state: &State,
        job: JobHandle,
        time: Timestamp,
        status: DateStatus,
        given: Option<&Values>,
    ) -> Need {
        let values = inherited_from(state, job, given);
        let key = ParamsKey::of(state.spec(state.job(job).spec), Some(&values));
        Need { job, time, status, values: (key != ParamsKey::DEFAULTS).then_some(values) }
    }
}
