//! Chooses the logical date of a manual run, and writes the notes that tell the user about the consequences.
//!
//! A run's *logical date* is the scheduled time that it stands for. For a job that runs daily at 02:00,
//! `--as-of 2027-05-01` means 02:00 on that day, and backfills and downstream jobs treat the run as that
//! day's. A run without a date, or for a time that the schedule does not have, is *ad hoc* and replaces no
//! scheduled run.
//!
//! A *draft* is a job that has been run but never applied, so its schedule is not active yet.

use std::ops::RangeInclusive;

use berth_calendar::{ScheduleCache, format_date};
use berth_planner::due::timetable::{Error, RunDate, Timetable};
use berth_planner::due::{self, Handover};
use berth_planner::health;
use berth_proto::v1::{DismissDatesRequest, ErrorCode};
use berth_state::State;
use berth_state::forecast::simulate;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{Command, Submit};
use berth_types::id::JobHandle;
use berth_types::model::ParamsKey;
use berth_types::time::{RequestedDate, Timestamp};
use tonic::Status;

use crate::api::lineage::rejection_status;
use crate::api::{error_status, find_tenant, invalid};

/// Gives a submission the logical date that `text` means, and returns notes for the caller.
pub(super) fn resolve(
    state: &State,
    submit: &mut Submit,
    text: &str,
    now: Timestamp,
) -> Result<Vec<String>, Status> {
    let requested = RequestedDate::parse(text).ok_or_else(|| invalid("as_of", RequestedDate::EXPECTED))?;

    let tenant = find_tenant(state, &submit.tenant)?;
    let is_draft = state.job_named(tenant, &submit.job).is_none_or(|job| state.job(job).draft);

    // The submission may bring the job's schedule, or change it.
    let state = with_submitted_spec(state, submit, now)?;
    let Some(job) = state.job_named(tenant, &submit.job) else {
        return Err(rejection_status(Rejection::UnknownJob {
            tenant: submit.tenant.clone(),
            job: submit.job.clone(),
        }));
    };

    let name = format!("{}/{}", submit.tenant, submit.job);
    let timetable = Timetable::of(&state, job);
    let date = timetable
        .run_date(&mut ScheduleCache::default(), requested, now)
        .map_err(|error| date_error_status(&error, &name, text))?;

    let time = date.time();
    submit.as_of = Some(time);
    submit.ad_hoc = timetable.is_ad_hoc(date);

    let shown = time.rfc3339();
    let mut notes = Vec::new();
    notes.extend(note_for_date(&name, &shown, date, &timetable));

    if let Some(edit) = timetable.edit_after(time) {
        notes.push(format!(
            "{shown} follows an earlier schedule; the current one applies after {}",
            edit.rfc3339()
        ));
    }

    let spec = state.spec(state.job(job).spec);
    let starts_itself = spec.schedule.is_some() || spec.after.is_some();
    if starts_itself && ParamsKey::of(spec, Some(&submit.params)) != ParamsKey::DEFAULTS {
        let note = "a run with other parameters than the defaults does not count as the job's run for its logical \
            date: it does not satisfy backfills or change the job's health, and starts only the downstream jobs that \
            declare those parameters";
        notes.push(note.to_owned());
    } else if time > now && matches!(date, RunDate::Scheduled(_)) {
        // A successful run for a future scheduled time replaces the run that is due then. Merely trying out a
        // draft should not have that effect, so its run is made ad hoc. That does not help if the job has
        // downstream jobs, because even an ad hoc run is then recorded for its date.
        submit.ad_hoc = is_draft && spec.schedule.is_some() && state.downstream_of(job).next().is_none();
        let effect = if submit.ad_hoc {
            "the job has not been applied, so this run does not replace the one that is due then"
        } else {
            "if this run succeeds, it replaces the one that is due then, even if the job changes in between"
        };
        notes.push(format!("{shown} is still ahead: {effect}"));
    }

    if !submit.no_downstream {
        notes.extend(health::notes_for_rerun(&state, &mut ScheduleCache::default(), job, time));
    }
    Ok(notes)
}

/// Returns a copy of the state in which the submission's spec, if it has one, is registered.
fn with_submitted_spec(state: &State, submit: &Submit, now: Timestamp) -> Result<State, Status> {
    let mut state = state.clone();
    if submit.spec.is_some() {
        let register = Command::Submit(Submit { start: None, ..submit.clone() });
        if let Reply::Rejected(rejection) = simulate(&mut state, register, now).reply {
            return Err(rejection_status(rejection));
        }
    }

    Ok(state)
}

/// Explains why `text` names no logical date of the job `name`.
fn date_error_status(error: &Error, name: &str, text: &str) -> Status {
    let remedy = match error {
        Error::SeveralTimes { .. } => {
            format!(
                "; name one of them, or run all with `berth job backfill {name} --from {text} --until {text}`"
            )
        }
        Error::Unevaluable => String::new(),
    };
    error_status(ErrorCode::Invalid, format!("cannot run {name} for {text}: {error}{remedy}"))
}

/// Explains how the logical date `shown` relates to the schedule of the job `name`, unless it is as expected.
fn note_for_date(name: &str, shown: &str, date: RunDate, timetable: &Timetable<'_>) -> Option<String> {
    match date {
        RunDate::Kept { requested, .. } => Some(format!(
            "the day of {} has had the logical date {shown} since before an edit of {name}, and keeps it",
            requested.rfc3339()
        )),
        RunDate::Midnight(_) => Some(format!(
            "{name} has no scheduled time on that day, so the run is for midnight in the job's time zone, {shown}"
        )),
        RunDate::Unscheduled { same_day: Some(scheduled), .. } => Some(format!(
            "{shown} is not a scheduled time of {name}, so this run does not count for that day's; to run that \
             one, use --as-of {}",
            scheduled.rfc3339()
        )),
        RunDate::Unscheduled { .. } if timetable.has_schedule() => {
            Some(format!("{shown} is not a scheduled time of {name}"))
        }
        RunDate::Scheduled(_) | RunDate::Unscheduled { .. } => None,
    }
}

/// Returns the dates that a request to dismiss covers. Both ends are open by default.
pub(super) fn dismissed_range(
    state: &State,
    job: JobHandle,
    request: &DismissDatesRequest,
    now: Timestamp,
) -> Result<RangeInclusive<Timestamp>, Status> {
    let timetable = Timetable::of(state, job);
    let span = |field: &str, text: &str| {
        if text.is_empty() {
            return Ok(Timestamp(0)..=Timestamp::LATEST);
        }
        let date = RequestedDate::parse(text).ok_or_else(|| invalid(field, RequestedDate::EXPECTED))?;
        let calendar = ScheduleCache::default();
        Ok::<_, Status>(timetable.span(&calendar, timetable.absolute(&calendar, date, now)))
    };

    Ok(*span("from", &request.from)?.start()..=*span("until", &request.until)?.end())
}

/// Says what applying a job has done to today's run, and which runs it will strand.
pub(super) fn notes_for_edit(state: &State, job: JobHandle, now: Timestamp) -> Vec<String> {
    if state.tables().jobs().get(job).is_none() {
        return Vec::new();
    }

    let mut notes = Vec::from_iter(note_for_moved_time(state, job));
    notes.extend(health::warnings(state, &mut ScheduleCache::default(), format_date, job, now));
    notes
}

/// Says what the edit that was just made to a job's schedule does so that the current period runs once.
fn note_for_moved_time(state: &State, job: JobHandle) -> Option<String> {
    let record = state.job(job);
    let name = format!("{}/{}", state.tenant(record.tenant).name, record.name);
    Some(match due::handover(state, &mut ScheduleCache::default(), job)? {
        Handover::LeftOut(time) => {
            format!("{name} has had its run for the period of {}, so that time is left out", time.rfc3339())
        }
        Handover::MadeUp(date) => {
            format!("{name} runs now for {}, because its new time has passed", date.rfc3339())
        }
    })
}

/// Returns a note for each downstream job that is blocked by a failed run of `job`. A user may expect a new
/// run to unblock it, but a run without a date does not replace the failed one.
pub(super) fn notes_for_ad_hoc_run(state: &State, job: JobHandle, now: Timestamp) -> Vec<String> {
    if state.tables().jobs().get(job).is_none() {
        return Vec::new();
    }

    health::notes_for_ad_hoc_run(state, &mut ScheduleCache::default(), job, now)
}

/// Describes the failed or missing runs of upstream jobs that hold up a job, unless its health does.
pub(super) fn upstream_failures(state: &State, job: JobHandle) -> Vec<String> {
    let found = health::unreported(state, &mut ScheduleCache::default(), job, state.time());
    found.iter().map(|diagnosis| diagnosis.describe(state)).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use berth_state::testing::Cluster;
    use berth_types::fixtures::{test_job, test_task, timestamp};
    use berth_types::job_spec::{JobSpec, Overlap, Pattern, Recurrence, Schedule};

    use super::*;

    /// Resolves a date for a job in New York that is not registered yet.
    fn resolve_for(cron: &str, text: &str) -> Result<(Timestamp, Vec<String>), Status> {
        let when =
            Recurrence { timezone: "America/New_York".into(), ..Recurrence::new(Pattern::Cron(cron.into())) };
        let schedule = Some(Schedule::new(when, Overlap::Skip));
        let spec = Some(Arc::new(JobSpec { schedule, ..test_job("load", vec![test_task("t", &[])]) }));
        let mut submit = Submit { tenant: "default".into(), job: "load".into(), spec, ..Submit::default() };
        let notes = resolve(&Cluster::new().state, &mut submit, text, timestamp("2027-01-01"))?;
        Ok((submit.as_of.unwrap(), notes))
    }

    #[test]
    fn caller_is_told_unless_the_date_is_one_scheduled_time() {
        assert_eq!(resolve_for("0 2 * * *", "2026-12-20").unwrap(), (timestamp("2026-12-20T07"), Vec::new()));

        let (time, notes) = resolve_for("0 2 1 * *", "2026-12-20").unwrap();
        assert_eq!(time, timestamp("2026-12-20T05"));
        assert!(notes[0].contains("midnight"), "{notes:?}");

        for text in ["2026-12-20T01:00", "2026-12-20T04:00", "2026-12-20T23:00"] {
            let (_, notes) = resolve_for("0 2 * * *", text).unwrap();
            assert!(notes[0].ends_with("--as-of 2026-12-20T07:00:00Z"), "{notes:?}");
        }

        let status = resolve_for("0 * * * *", "2026-12-20").unwrap_err();
        assert!(
            status.message().contains("backfill default/load --from 2026-12-20 --until 2026-12-20"),
            "{status}"
        );
    }

    #[test]
    fn time_that_is_still_ahead_is_replaced_with_a_warning_and_not_by_a_draft() {
        let schedule = Some(Schedule::new(Recurrence::new(Pattern::Cron("0 2 * * *".into())), Overlap::Skip));
        let spec = Some(Arc::new(JobSpec { schedule, ..test_job("load", vec![test_task("t", &[])]) }));
        let request = Submit { tenant: "default".into(), job: "load".into(), spec, ..Submit::default() };
        let check = |state: &State, ad_hoc: bool, effect: &str| {
            let mut submit = request.clone();
            let notes = resolve(state, &mut submit, "0d", timestamp("2027-01-01T01")).unwrap();
            assert_eq!(submit.ad_hoc, ad_hoc);
            assert!(notes[0].contains(effect), "{notes:?}");
        };

        let mut cluster = Cluster::new();
        check(&cluster.state, true, "does not replace");
        cluster.execute(Command::Submit(request.clone()));
        check(&cluster.state, false, "it replaces");
    }
}
