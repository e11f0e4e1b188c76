//! Finds a stored schedule that this release rejects, such as one whose time zone the leader does not know.

use berth_state::State;
use berth_types::id::JobHandle;
use berth_types::job_spec::Calendar;
use berth_types::model::{StallCause, StallKind};
use berth_types::time::{Millis, Timestamp};

use super::diagnosis::{Advice, Cause, Diagnosis, Remedy, root_at};

/// A schedule is examined only once its next time is this late, so that punctual ones cost nothing.
const LATENESS: Millis = Millis::from_secs(60);
/// Tells this cause from the others of the kind [`StallKind::Untriggered`].
const CAUSE_KEY: u128 = 1;

/// Returns a diagnosis if the job's schedule is due, but cannot fire.
pub(super) fn rejected_schedule(
    state: &State,
    calendar: &mut dyn Calendar,
    handle: JobHandle,
    now: Timestamp,
) -> Option<Diagnosis> {
    let job = state.job(handle);
    if now.since(job.cursor?.next?) < LATENESS {
        return None;
    }

    let when = &state.spec(job.spec).schedule.as_ref()?.when;
    let reason = calendar.rejection(when, state.schedule_owner(job.tenant, &job.name, when))?;

    let root = StallCause { key: CAUSE_KEY, ..root_at(handle, StallKind::Untriggered) };
    let remedies = vec![Remedy::Advice(Advice::CorrectSchedule(handle))];
    Some(Diagnosis::new(handle, root, Cause::RejectedSchedule(reason), remedies))
}
