//! Predicts when a step that is over a tenant limit will be within it.

use berth_state::State;
use berth_types::id::TenantHandle;
use berth_types::model::{Step, TaskState};
use berth_types::time::{Millis, Timestamp};

use super::PATIENCE_MIN;
use crate::placement::cluster_model::Grant;

/// A forecast gives up after reading this many jobs, steps and tasks.
const RECORDS_EXAMINED: usize = 2048;
/// The longest period for which quota is held without a known end, in multiples of [`PATIENCE_MIN`].
const PERIOD_UNITS_MAX: u64 = 128;

/// Returns the time by which all batch attempts in the subtree of `owner` are certain to have finished, if there is one.
pub(super) fn free_at(
    state: &State,
    owner: TenantHandle,
    grants: &[Grant],
    now: Timestamp,
) -> Option<Timestamp> {
    let index = state.index();
    let mut budget = RECORDS_EXAMINED;
    let mut latest = Timestamp(0);

    let jobs = index.quotas.subtree(owner).flat_map(|tenant| {
        index.jobs().range((tenant, String::new())..(TenantHandle(tenant.0 + 1), String::new()))
    });
    for (_, job) in jobs {
        budget = budget.checked_sub(1)?;
        for step in index.active_runs_of(*job).flat_map(|run| state.run(run).step_handles()) {
            budget = budget.checked_sub(1)?;
            let step = state.step(step);
            for task in index.open_tasks_of(step).map(|task| state.task(task)) {
                budget = budget.checked_sub(1)?;
                if task.state == TaskState::Live
                    && let Some(attempt) = task.latest_attempt()
                {
                    latest = latest.max(awaited_end(state, step, state.attempt(attempt).placed)?);
                }
            }
        }
    }

    for step in grants.iter().map(|grant| state.step(grant.step)) {
        if index.quotas.is_within(state.tenant_of_step(step), Some(owner)) {
            latest = latest.max(awaited_end(state, step, now)?);
        }
    }
    (latest >= now).then_some(latest)
}

/// Returns when an attempt's timeout expires. That is zero for a service, since no reservation waits for one.
fn awaited_end(state: &State, step: &Step, placed: Timestamp) -> Option<Timestamp> {
    let spec = state.task_spec(step);
    if spec.service.is_some() {
        return Some(Timestamp(0));
    }
    Some(placed + spec.runtime.timeout?)
}

/// Returns whether a reservation of this age holds quota although it has no known end. The attempts under the limit may
/// never finish, so it does in every other period, and the periods double up to a maximum.
pub(super) fn is_held_at(age: Millis) -> bool {
    if age < PATIENCE_MIN {
        return true;
    }

    let units = age.0 / PATIENCE_MIN.0;
    let doublings = units.min(PERIOD_UNITS_MAX).ilog2();
    let period = u64::from(doublings) + (units >> doublings);
    period.is_multiple_of(2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn periods_double_but_stay_below_a_day() {
        let held: Vec<_> = (0..5120).map(|minute| is_held_at(Millis::from_secs(60 * minute))).collect();
        let minutes: Vec<_> = held.chunk_by(bool::eq).map(<[bool]>::len).collect();
        assert_eq!(minutes, [10, 10, 20, 40, 80, 160, 320, 640, 1280, 1280, 1280]);
    }
}
