//! Warnings about upstream jobs that are valid but probably unintended.

use berth_calendar::Plan;
use berth_proto::v1::{FieldViolation, Severity};
use berth_state::State;
use berth_types::code::Code;
use berth_types::id::TenantHandle;
use berth_types::job_spec::{JobSpec, Join, Owner, Upon};
use berth_types::time::{Millis, Timestamp};

use super::violation;

/// How many instants are looked at to find one that all schedules have.
const LOOKED_AT_MAX: usize = 1_000;

/// Warns if the earlier jobs have no instant in common, so that the job would never start.
pub(super) fn doubts(
    state: &State,
    tenant: TenantHandle,
    spec: &JobSpec,
    now: Timestamp,
) -> Option<FieldViolation> {
    let after = spec.after.as_ref()?;
    if after.join != Join::SameRun || after.on != Upon::Succeeded || after.jobs.len() < 2 {
        return None;
    }
    let mut plans = Vec::new();
    for name in &after.jobs {
        let earlier = state.spec(state.job(state.job_named(tenant, name)?).spec);
        let owner = Owner { tenant: &spec.tenant, job: name };
        plans.push(Plan::new(&earlier.schedule.as_ref()?.when, owner).ok()?);
    }
    if shares_an_instant(&plans, now)? {
        return None;
    }
    let message = format!(
        "{} are never due at the same instant, so this job would not start",
        after.jobs.join(" and ")
    );
    let help = "`join: latest` starts it after a new success of each";
    Some(violation("after".into(), Code::ScheduleRange, message, help, Severity::Warning))
}

/// Looks for an instant that all schedules have. `None` if one of them ends before.
fn shares_an_instant(plans: &[Plan], now: Timestamp) -> Option<bool> {
    let mut latest = now;
    for _ in 0..LOOKED_AT_MAX {
        let before = latest;
        for plan in plans {
            latest = plan.next_after(latest - Millis(1))?.at;
        }
        if latest == before {
            return Some(true);
        }
    }
    Some(false)
}
