//! Finds a stored schedule that this release rejects, such as one whose time zone the leader does not know.

use berth_state::State;
use berth_types::id::JobHandle;
use berth_types::job_spec::Calendar;
use berth_types::model::{Stall, StallCause, StallKind};
use berth_types::time::{Millis, Timestamp};

use super::findings::new_stall;
use super::full_name;

/// A schedule is examined only once its next time is this late, so that punctual ones cost nothing.
const LATENESS: Millis = Millis::from_secs(60);
/// Tells this cause from the others of the kind [`StallKind::Untriggered`].
const CAUSE_KEY: u128 = 1;

/// Returns a stall if the job's schedule is due, but cannot fire.
pub(super) fn rejected_schedule(
    state: &State,
    calendar: &mut dyn Calendar,
    handle: JobHandle,
    now: Timestamp,
) -> Option<Stall> {
    let job = state.job(handle);
    if now.since(job.cursor?.next?) < LATENESS {
        return None;
    }

    let when = &state.spec(job.spec).schedule.as_ref()?.when;
    let reason = calendar.rejection(when, state.schedule_owner(job.tenant, &job.name, when))?;

    let kind = StallKind::Untriggered;
    let cause = StallCause { job: handle, kind, key: CAUSE_KEY, first: Timestamp(0), last: Timestamp(0) };
    let description = format!(
        "the leader cannot evaluate the schedule of job {}: {reason}; get the spec with `berth job show {} --spec`, \
         correct it and apply it",
        job.name,
        full_name(state, handle)
    );
    Some(new_stall(cause, Vec::new(), description))
}
