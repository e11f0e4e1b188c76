//! Predicts when a step that is over a tenant limit will be within it.

use berth_state::State;
use berth_state::quota::Quota;
use berth_types::id::TenantHandle;
use berth_types::model::{Step, TaskState};
use berth_types::time::{Millis, Timestamp};

use super::PATIENCE_MIN;
use crate::placement::cluster_model::demand::Group;
use crate::placement::cluster_model::{ClusterModel, Grant};

/// A forecast gives up after reading this many jobs, steps and tasks.
const RECORDS_EXAMINED: usize = 2048;
/// The longest period for which quota is held without a known end, in multiples of [`PATIENCE_MIN`].
const PERIOD_UNITS_MAX: u64 = 128;

/// Returns the time by which timeouts are certain to bring a group's next task or gang within the limits of `owner`, if
/// there is one.
pub(super) fn free_at(
    model: &ClusterModel<'_>,
    group: &Group,
    owner: TenantHandle,
    grants: &[Grant],
    now: Timestamp,
) -> Option<Timestamp> {
    let state = model.state;
    let mut attempts = attempts_under(state, owner)?;
    let granted = grants.iter().map(|grant| (state.step(grant.step), now));
    attempts
        .extend(granted.filter(|(step, _)| model.quotas.is_within(state.tenant_of_step(step), Some(owner))));

    // An attempt that has outlasted its timeout is slow to stop, so its end is unknown.
    let mut ends: Vec<(Timestamp, &Step)> = attempts
        .into_iter()
        .filter_map(|(step, placed)| Some((placed + state.task_spec(step).runtime.timeout?, step)))
        .filter(|(end, step)| *end >= now && state.task_spec(step).service.is_none())
        .collect();
    if ends.is_empty() {
        return None;
    }
    ends.sort_by_key(|(end, _)| *end);

    let mut quotas = model.quotas.clone();
    for (end, step) in ends {
        quotas.release(state.tenant_of_step(step), state.claim_of(step));
        let quota = Quota::of(state, group.tenant).within(&quotas);
        if quota.excess(group.claim(), group.gang_size).is_none_or(|excess| excess.owner != owner) {
            return Some(end);
        }
    }
    None
}

/// Returns the step and the time of placement of each live attempt in a subtree, or `None` if there are too many.
fn attempts_under(state: &State, owner: TenantHandle) -> Option<Vec<(&Step, Timestamp)>> {
    let index = state.index();
    let mut budget = RECORDS_EXAMINED;
    let mut attempts = Vec::new();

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
                    attempts.push((step, state.attempt(attempt).placed));
                }
            }
        }
    }
    Some(attempts)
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
