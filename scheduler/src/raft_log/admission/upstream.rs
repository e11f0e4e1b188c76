//! Warnings about job dependencies (`after`) that are valid but probably unintended.

use berth_calendar::{CompiledSchedule, SearchBudget};
use berth_proto::v1::{FieldViolation, Severity};
use berth_state::State;
use berth_types::code::Code;
use berth_types::id::TenantHandle;
use berth_types::job_spec::{JobSpec, JoinPolicy, UpstreamResult};
use berth_types::time::{Millis, Timestamp};

use super::violation;

/// Maximum number of iterations when searching for a scheduled time common to all schedules.
const ITERATIONS_MAX: usize = 1_000;

/// Warns if the upstream jobs share no scheduled time, in which case the job would never start.
pub(super) fn warnings(
    state: &State,
    tenant: TenantHandle,
    spec: &JobSpec,
    now: Timestamp,
) -> Option<FieldViolation> {
    let after = spec.after.as_ref()?;
    if after.join != JoinPolicy::SameRun || after.on != UpstreamResult::Succeeded || after.jobs.len() < 2 {
        return None;
    }
    let mut plans = Vec::new();
    let mut budget = SearchBudget::default();
    for name in &after.jobs {
        let upstream = state.spec(state.job(state.job_named(tenant, name)?).spec);
        let when = &upstream.schedule.as_ref()?.when;
        plans.push(budget.compile(when, state.schedule_owner(tenant, name, when))?);
    }
    if share_scheduled_time(&plans, now, &mut budget)? {
        return None;
    }
    let message = format!(
        "upstream jobs {} have no scheduled time in common, so this job would never start",
        after.jobs.join(" and ")
    );
    let help = "set `join: latest` to start this job whenever all upstream jobs have succeeded since its \
            last run";
    Some(violation("after".into(), Code::ScheduleRange, message, help, Severity::Warning))
}

/// Returns whether the schedules have a scheduled time in common, or `None` if one of them runs out of
/// scheduled times during the search, or the budget does.
fn share_scheduled_time(
    plans: &[CompiledSchedule],
    now: Timestamp,
    budget: &mut SearchBudget,
) -> Option<bool> {
    let mut latest = now;
    for _ in 0..ITERATIONS_MAX {
        let before = latest;
        for plan in plans {
            latest = budget.next_after(plan, latest - Millis(1))?;
        }
        if latest == before {
            return Some(true);
        }
    }
    Some(false)
}
