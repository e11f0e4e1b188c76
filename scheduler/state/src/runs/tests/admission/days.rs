//! Which scheduled times a day has, with real time zones and across edits of a schedule.
//!
//! `timestamp` parses UTC. New York is 5 hours behind it in winter, and Tokyo is 9 hours ahead. An ad hoc run
//! is one outside the job's sequence of scheduled times.
//!
//! - A logical date is the time that a run is for, here in minutes since the Unix epoch. The clock of `Jobs`
//!   begins at `START`, which is minute 600 or 10:00, so small dates lie in the past.
//! - `scheduled(name, n, overlap)` is a job that runs every `n` minutes. `minutes(n)` lets `n` minutes pass.
//! - `start(job, date, force)` requests a manual run. A forced run ignores dependencies and concurrency
//!   limits.
//! - `backfill(job, dates, max_parallel, rerun)` requests a run per date. `rerun` also repeats successful
//!   dates.
//! - `drain(job)` lets the job's runs succeed until none is in progress, and returns their dates. `end_next`
//!   ends only the one with the oldest date.

use berth_calendar::ScheduleCache;
use berth_types::fixtures::timestamp;
use berth_types::time::{DayOrTime, RequestedDate};

use super::facts::{TASK, parsed};
use super::*;
use crate::due::timetable::{Error, RunDate, Timetable};
use crate::store::table::ACCESSES;

const NEW_YORK: &str = "America/New_York";

/// Sets the clock to `now`, and applies a job. `trigger` is its `schedule` or `after` in YAML, or empty.
fn apply_at(cluster: &mut Cluster, now: &str, name: &str, trigger: &str) -> JobHandle {
    cluster.now = timestamp(now);
    match cluster.execute(submit(parsed(name, &[trigger, TASK]), None)) {
        Reply::Submitted { job, .. } => job,
        other => panic!("{other:?}"),
    }
}

fn cron(expression: &str, zone: &str) -> String {
    format!("schedule: {{ cron: '{expression}', timezone: {zone} }}")
}

/// Resolves a day or a time, as a user would type it, to a logical date of the job.
fn run_date(cluster: &Cluster, job: JobHandle, text: &str) -> Result<RunDate, Error> {
    let date = RequestedDate::parse(text).unwrap();
    Timetable::of(&cluster.state, job).run_date(&mut ScheduleCache::default(), date, cluster.now)
}

/// Lets the job `load` succeed for a logical date.
fn succeed_at(cluster: &mut Cluster, date: &str) {
    let request = Submit {
        tenant: "default".into(),
        job: "load".into(),
        start: Some(RequestId(1)),
        as_of: Some(timestamp(date)),
        ..Submit::default()
    };
    let Reply::Submitted { run: Some(id), .. } = cluster.execute(Command::Submit(request)) else { panic!() };

    let run = cluster.state.run_with_id(id).unwrap();
    let node = cluster.node("n1");
    let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    cluster.end(attempt, OK);
}

impl Jobs {
    /// Returns a job's scheduled times between two minutes, including both.
    pub(super) fn scheduled_minutes(&self, job: &str, from: u64, until: u64) -> Vec<u64> {
        let timetable = Timetable::of(&self.cluster.state, self.handle(job));
        let [from, until] = [from, until].map(|minute| DayOrTime::Time(Timestamp(minute * MINUTE)));
        let times = timetable.requested_dates(&mut SimpleCalendar, from, until, usize::MAX).unwrap();
        times.iter().map(|time| time.0 / MINUTE).collect()
    }
}

#[test]
fn day_means_its_scheduled_time_in_the_zone_of_the_job() {
    // Columns: schedule, its zone, the requested date, and the logical date in UTC.
    for (expression, zone, text, expected) in [
        ("0 2 * * *", NEW_YORK, "2026-12-20", "2026-12-20T07"),
        ("0 2 * * *", NEW_YORK, "2026-12-20T02:00", "2026-12-20T07"),
        // It is still 31 December in New York.
        ("0 2 * * *", NEW_YORK, "1d", "2026-12-30T07"),
        // These days have 23 and 25 hours.
        ("0 0 * * *", NEW_YORK, "2026-03-08", "2026-03-08T05"),
        ("30 23 * * *", NEW_YORK, "2026-11-01", "2026-11-02T04:30"),
        // These times occur twice.
        ("30 1 * * *", NEW_YORK, "2026-11-01T01:30", "2026-11-01T05:30"),
        ("30 1 * * *", "America/Chicago", "2026-11-01T01:30", "2026-11-01T06:30"),
        ("0 0 * * *", "Pacific/Kiritimati", "2026-12-20", "2026-12-19T10"),
        ("0 0 * * *", "Asia/Kathmandu", "2026-12-20", "2026-12-19T18:15"),
    ] {
        let mut cluster = Cluster::new();
        let load = apply_at(&mut cluster, "2027-01-01T02", "load", &cron(expression, zone));
        let report = apply_at(&mut cluster, "2027-01-01T02", "report", "after: [load]");
        for job in [load, report] {
            assert_eq!(
                run_date(&cluster, job, text),
                Ok(RunDate::Scheduled(timestamp(expected))),
                "{text} in {zone}"
            );
        }
    }
}

#[test]
fn day_follows_the_schedule_and_the_zone_that_were_in_force() {
    let mut cluster = Cluster::new();
    apply_at(&mut cluster, "2026-12-05T12", "load", "");
    apply_at(&mut cluster, "2026-12-10T12", "load", &cron("0 22 * * *", NEW_YORK));

    // A schedule governs the past only if it has been used, which this run ensures.
    succeed_at(&mut cluster, "2026-12-10T03");
    apply_at(&mut cluster, "2026-12-15T12", "load", &cron("0 23 * * *", NEW_YORK));
    let job = apply_at(&mut cluster, "2026-12-20T12", "load", &cron("0 3 * * *", "Asia/Tokyo"));

    // The first two days are at 22:00 in New York, the third at 23:00, and the last at 03:00 in Tokyo.
    for (day, expected) in [
        ("2026-12-01", "2026-12-02T03"),
        ("2026-12-14", "2026-12-15T03"),
        ("2026-12-15", "2026-12-16T04"),
        ("2026-12-22", "2026-12-21T18"),
    ] {
        assert_eq!(run_date(&cluster, job, day), Ok(RunDate::Scheduled(timestamp(expected))), "{day}");
    }

    let timetable = Timetable::of(&cluster.state, job);
    assert_eq!(timetable.edit_after(timestamp("2026-12-01")), Some(timestamp("2026-12-20T12")));
    assert_eq!(timetable.edit_after(timestamp("2026-12-22")), None);
}

#[test]
fn schedule_that_was_never_used_does_not_govern_the_past() {
    for mistake in [cron("* 2 * * *", NEW_YORK), cron("0 2 * * 1", NEW_YORK), cron("0 2 * * *", "Asia/Tokyo")]
    {
        let mut cluster = Cluster::new();
        apply_at(&mut cluster, "2026-12-20T12", "load", "");
        succeed_at(&mut cluster, "2026-12-01");
        apply_at(&mut cluster, "2026-12-20T12:01", "load", &mistake);
        let job = apply_at(&mut cluster, "2026-12-20T12:02", "load", &cron("0 2 * * *", NEW_YORK));

        let expected = RunDate::Scheduled(timestamp("2026-12-18T07"));
        assert_eq!(run_date(&cluster, job, "2026-12-18"), Ok(expected), "{mistake}");
    }
}

/// `load` inherits its schedule through a chain of 31 jobs. `ACCESSES` counts table accesses, and 30 for each
/// of the 200 times are too few to walk that chain every time.
#[test]
fn dates_after_an_edit_do_not_search_the_upstream_jobs_for_each_time() {
    const NOW: &str = "2026-12-20T12";
    let mut cluster = Cluster::new();
    apply_at(&mut cluster, NOW, "load", "");
    succeed_at(&mut cluster, "2026-12-18");
    apply_at(&mut cluster, NOW, "c0", &cron("* 1-23 * * *", "Europe/London"));
    for at in 1..=30 {
        apply_at(&mut cluster, NOW, &format!("c{at}"), &format!("after: [c{}]", at - 1));
    }
    let job = apply_at(&mut cluster, NOW, "load", "after: [c30]");

    let [from, until] = ["2026-12-19T01", "2026-12-19T04:19"].map(|time| DayOrTime::Time(timestamp(time)));
    let timetable = Timetable::of(&cluster.state, job);
    ACCESSES.set(0);
    let dates = timetable.requested_dates(&mut ScheduleCache::default(), from, until, 1_000).unwrap();
    assert_eq!(dates.len(), 200);
    assert!(ACCESSES.get() < 30 * 200, "{}", ACCESSES.get());
}

#[test]
fn day_that_succeeded_without_a_schedule_stays_done_in_any_zone() {
    // Without a schedule, the day's run is at midnight UTC. In New York, that is still 17 December.
    let former = timestamp("2026-12-18");
    for (zone, day_before) in [("Europe/London", "2026-12-17T22"), (NEW_YORK, "2026-12-18T03")] {
        let mut cluster = Cluster::new();
        apply_at(&mut cluster, "2026-12-20T12", "load", "");
        succeed_at(&mut cluster, "2026-12-18");
        let job = apply_at(&mut cluster, "2026-12-20T12:01", "load", &cron("0 22 * * *", zone));

        assert_eq!(run_date(&cluster, job, "2026-12-18"), Ok(RunDate::Scheduled(former)));
        assert_eq!(run_date(&cluster, job, "2026-12-17"), Ok(RunDate::Scheduled(timestamp(day_before))));
    }
}

#[test]
fn no_number_of_edits_makes_a_finished_time_missing() {
    let mut jobs = Jobs::new([scheduled("a", 2, Overlap::AllowAll)]);
    jobs.backfill("a", [START - 4, START - 2, START], 1, false);
    let mut finished = jobs.drain("a");

    // The period alternates between 3 and 2 minutes, for more edits than the job retains schedules.
    for edit in 1..=14 {
        jobs.minutes(3);
        finished.extend(jobs.drain("a"));
        jobs.apply(scheduled("a", 2 + edit % 2, Overlap::AllowAll));
        assert_eq!(jobs.scheduled_minutes("a", START - 4, START + 3 * edit), finished);
    }
}

#[test]
fn downstream_job_has_the_times_that_its_upstream_schedules_share() {
    let both = after(job("both"), &["a", "b"], JoinPolicy::SameRun);
    let jobs =
        Jobs::new([scheduled("a", 4, Overlap::Skip), scheduled("b", 6, Overlap::Skip), both, job("manual")]);

    // Periods of 4 and 6 minutes coincide every 12 minutes.
    assert_eq!(jobs.scheduled_minutes("both", 24, 48), [24, 36, 48]);
    assert!(jobs.scheduled_minutes("manual", 24, 48).is_empty());
}

#[test]
fn ad_hoc_dates_stay_outside_the_sequence_of_downstream_jobs() {
    let sum = JobSpec { depends_on_past: true, ..after(job("sum"), &["between"], JoinPolicy::SameRun) };
    let between = after(job("between"), &["up"], JoinPolicy::SameRun);
    let mut jobs = Jobs::new([scheduled("up", 1, Overlap::AllowAll), between, sum]);

    // One ad hoc date fails in `up`, and another in `sum`. Neither may hold up the next scheduled date.
    jobs.start("up", None, false);
    jobs.end_next("up", BAD);
    jobs.start("up", None, false);
    jobs.drain("up");
    jobs.drain("between");
    jobs.end_next("sum", BAD);

    jobs.minutes(1);
    for name in ["up", "between", "sum"] {
        assert_eq!(jobs.drain(name), [START + 1], "{name}");
    }
}

#[test]
fn failure_at_an_unscheduled_time_holds_no_scheduled_run() {
    let mut jobs = Jobs::new([JobSpec { depends_on_past: true, ..scheduled("a", 2, Overlap::AllowAll) }]);
    let is_ad_hoc = |text: &str| {
        let job = jobs.handle("a");
        Timetable::of(&jobs.cluster.state, job).is_ad_hoc(run_date(&jobs.cluster, job, text).unwrap())
    };
    assert!(!is_ad_hoc("1970-01-01T10:00:00Z"));

    let request = Submit {
        tenant: "default".into(),
        job: "a".into(),
        start: Some(RequestId(1)),
        as_of: Some(timestamp("1970-01-01T10:01")),
        ad_hoc: is_ad_hoc("1970-01-01T10:01:00Z"),
        ..Submit::default()
    };
    jobs.execute(Command::Submit(request));
    jobs.end_next("a", BAD);
    jobs.minutes(2);
    assert_eq!(jobs.drain("a"), [START + 2]);
}

#[test]
fn schedule_has_no_times_beyond_its_count() {
    let mut jobs =
        Jobs::new([with_schedule(scheduled("a", 1, Overlap::AllowAll), |schedule| schedule.count = Some(2))]);
    jobs.minutes(4);
    for paused in [true, false] {
        jobs.pause("a", paused);
        assert_eq!(jobs.scheduled_minutes("a", START + 1, START + 9), [START + 1, START + 2]);
    }
}

#[test]
fn day_that_succeeded_under_former_triggers_satisfies_windows_and_waiting_tasks() {
    const DAY: u64 = 24 * 60;
    let part = after(job("part"), &["load"], JoinPolicy::SameRun);
    let mut jobs = Jobs::new([scheduled("load", 7, Overlap::Skip), part]);

    // `START + 2` is minute 602, a multiple of 7.
    jobs.minutes(5);
    jobs.drain("load");
    assert_eq!(jobs.drain("part"), [START + 2]);

    // `part` gets its own schedule. Its success at 602 stands in for the new time 604, but for no later one.
    jobs.apply(scheduled("part", 4, Overlap::Skip));
    jobs.apply(report(Overlap::Skip));
    jobs.start("report", Some(START + 4), false);
    assert_eq!(jobs.drain("report"), [START + 4]);

    jobs.apply(parsed("waiter", &["tasks: [{ name: w, wait_for_run: part }]"]));
    for (date, result) in [(START + 4, Some(OK)), (START + 8, None), (START + DAY, None)] {
        let run = jobs.start("waiter", Some(date), false);
        jobs.cluster.start_control_tasks();
        assert_eq!(jobs.cluster.result_of(run), result, "{date}");
    }
}
