//! Turns a request for a backfill into its logical dates, which `berth_planner::backfill` selects.

use berth_calendar::ScheduleCache;
use berth_planner::backfill::{self, Mode, Request, Selection};
use berth_proto::v1::{BackfillMode, BackfillRequest, ErrorCode};
use berth_state::State;
use berth_types::command::reply::Reply;
use berth_types::id::{JobHandle, RequestId};
use berth_types::job_spec::params_error;
use berth_types::model::ParamsKey;
use berth_types::time::{RequestedDate, Timestamp};
use tonic::Status;

use crate::api::{error_status, invalid};

/// Returns the backfill of this job that an earlier request with this idempotency key started. A retry must
/// reuse it, because selecting the dates again would give a different result.
pub(super) fn find_existing(state: &State, job: JobHandle, key: RequestId) -> Option<u64> {
    let Reply::BatchStarted { id } = state.tables().requests().get(&key)?.reply else { return None };
    (state.tables().batches().get(&id)?.backfill()?.job == job).then_some(id)
}

/// Returns the dates in the order in which their runs are requested.
pub(super) fn select(
    state: &State,
    job: JobHandle,
    request: &BackfillRequest,
    now: Timestamp,
) -> Result<Selection, Status> {
    let refuse =
        |cause: String| error_status(ErrorCode::Invalid, format!("cannot backfill the job: {cause}"));

    // A dry run does not reach the state machine, which makes the same check.
    let spec = state.spec(state.job(job).spec);
    if !request.params.is_empty()
        && let Some(error) = params_error(&spec.params, &request.params)
    {
        return Err(refuse(error));
    }

    let parse = |field: &str, text: &str| {
        RequestedDate::parse(text).ok_or_else(|| invalid(field, RequestedDate::EXPECTED))
    };
    let range = Request {
        from: parse("from", &request.from)?,
        until: (!request.until.is_empty()).then(|| parse("until", &request.until)).transpose()?,
        mode: match request.mode() {
            BackfillMode::Missing | BackfillMode::Unspecified => Mode::Missing,
            BackfillMode::Failed => Mode::Failed,
            BackfillMode::All => Mode::All,
        },
        no_downstream: request.no_downstream,
        key: ParamsKey::of(spec, Some(&request.params)),
    };

    let mut selection = backfill::select(state, &mut ScheduleCache::default(), job, range, now)
        .map_err(|error| refuse(error.to_string()))?;
    if request.newest_first {
        selection.dates.reverse();
    }
    Ok(selection)
}

#[cfg(test)]
mod tests {
    use berth_planner::testing::Leader;
    use berth_state::testing::{Cluster, every, submit};
    use berth_types::fixtures::{test_job, test_task, timestamp};
    use berth_types::job_spec::{JobSpec, Overlap, Pattern, Recurrence, Schedule, UpstreamJobs};
    use berth_types::reason::EndReason;
    use berth_types::time::Millis;

    use super::*;

    #[test]
    fn other_triggers_make_no_finished_day_missing() {
        const HOUR: u64 = 3_600_000;
        let job = |name: &str| test_job(name, vec![test_task("t", &[])]);
        let scheduled = |name: &str, hours: u64| JobSpec {
            schedule: every(Millis(hours * HOUR), Overlap::Skip),
            ..job(name)
        };
        let after = |name: &str, upstream: &str| JobSpec {
            after: Some(UpstreamJobs::from_entries([upstream])),
            ..job(name)
        };

        for edit in [after("report", "daily"), scheduled("report", 24), after("load", "daily")] {
            let mut cluster = Cluster::new();
            cluster.now = Timestamp(30 * HOUR);
            let specs = [scheduled("daily", 24), scheduled("load", 7), after("report", "load")];
            let [_, load, report] = specs.map(|spec| match cluster.execute(submit(spec, None)) {
                Reply::Submitted { job, .. } => job,
                other => panic!("{other:?}"),
            });
            cluster.fire_all();

            cluster.now = Timestamp(35 * HOUR);
            let node = cluster.node("n1");
            cluster.fire_all();
            for job in [load, report] {
                let run = cluster.state.index().running_runs_of(job).next().unwrap();
                let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
                cluster.end(attempt, EndReason::Succeeded);
            }

            cluster.now = Timestamp(50 * HOUR);
            cluster.execute(submit(edit, None));
            let request = BackfillRequest { from: "1d".into(), ..BackfillRequest::default() };
            let selection = select(&cluster.state, report, &request, cluster.now).unwrap();
            assert_eq!(selection.dates, [Timestamp(48 * HOUR)]);
        }
    }

    #[test]
    fn range_includes_its_last_day_in_the_time_zone_of_the_job() {
        let pattern = Pattern::Cron("0 2,23 * * *".into());
        let when = Recurrence { timezone: "America/New_York".into(), ..Recurrence::new(pattern) };
        let schedule = Some(Schedule::new(when, Overlap::Skip));
        let spec = JobSpec { schedule, ..test_job("load", vec![test_task("t", &[])]) };
        let mut cluster = Cluster::new();
        cluster.now = timestamp("2026-12-22T12");
        let Reply::Submitted { job, .. } = cluster.execute(submit(spec, None)) else { panic!() };

        let dates = |from: &str, until: &str| {
            let request =
                BackfillRequest { from: from.into(), until: until.into(), ..BackfillRequest::default() };
            select(&cluster.state, job, &request, cluster.now).ok().map(|selection| selection.dates)
        };
        let expected = Some(vec![timestamp("2026-12-20T07"), timestamp("2026-12-21T04")]);
        assert_eq!(dates("2026-12-20", "2026-12-20"), expected);
        assert_eq!(dates("2d", "2d"), expected);
        assert_eq!(dates("0d", ""), Some(vec![timestamp("2026-12-22T07")]));
        assert_eq!(dates("2026-12-21", "2026-12-20"), None);
    }
}
