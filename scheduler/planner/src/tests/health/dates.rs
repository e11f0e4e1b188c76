//! Tests of which upstream runs a run needs, and of what is reported if they do not come, with real calendars.
//!
//! All times are in UTC. `Site::until` lets time pass, and every task succeeds at once unless its job is `failing`.

mod deadlocks;
mod drafts;
mod history;
mod periods;
mod reasons;
mod remedies;

use std::collections::BTreeSet;

use berth_calendar::{ScheduleCache, format_date};
use berth_state::runs::{DateStatus, open_dates};
use berth_state::testing::{Cluster, submit};
use berth_state::timers;
use berth_types::command::reply::Reply;
use berth_types::command::{BackfillRequest, Command, PauseRequest, ResolvedData, RetryRun, Submit};
use berth_types::fixtures::{test_node, timestamp};
use berth_types::id::{JobHandle, NodeHandle, RequestId, RunHandle, RunId};
use berth_types::job_spec::ExecutorKind;
use berth_types::model::{NotificationEvent, RunState};
use berth_types::reason::EndReason;
use berth_types::time::{DayOrTime, Millis, Timestamp};

use super::{NOTHING, check_jobs};
use crate::due;
use crate::due::timetable::{LimitedCalendar, Timetable};
use crate::health::{check, job_health, notes_for_rerun, warnings};
use crate::tests::parse_job;

const WORK: &str = "tasks: [{ name: t, fake: {} }]";
const CUSTOMER: &str = "params: { customer: { default: all } }";

struct Site {
    cluster: Cluster,
    node: NodeHandle,
    calendar: ScheduleCache,
    failing: BTreeSet<&'static str>,
    /// The jobs whose tasks start and never end.
    hanging: BTreeSet<&'static str>,
}

fn cron(expression: &str) -> String {
    format!("schedule: {{ cron: '{expression}' }}")
}

fn cron_in(expression: &str, zone: &str) -> String {
    format!("schedule: {{ cron: '{expression}', timezone: {zone} }}")
}

fn wait_for(job: &str, date: &str) -> String {
    format!("tasks: [{{ name: w, wait_for_run: {{ job: {job}, date: '{date}' }} }}]")
}

impl Site {
    fn new(now: &str) -> Site {
        let mut cluster = Cluster::new();
        cluster.now = timestamp(now);

        let mut registration = test_node("n1");
        let ready = registration.facts.executors[&ExecutorKind::Fake].clone();
        registration.facts.executors.insert(ExecutorKind::Transfer, ready);
        let Reply::Registered { node, .. } = cluster.execute(Command::RegisterNode(registration)) else {
            panic!("the node was rejected")
        };
        Site {
            cluster,
            node,
            calendar: ScheduleCache::default(),
            failing: BTreeSet::new(),
            hanging: BTreeSet::new(),
        }
    }

    /// Applies a job, and returns the warnings. It has one task, unless the fields list its own.
    fn apply(&mut self, name: &str, fields: &[&str]) -> String {
        let mut text = fields.join("\n") + "\nnotify: ops\n";
        if !text.contains("tasks:") {
            text += WORK;
        }

        let spec = parse_job(name, &text);
        let facts = spec.data.as_ref().map(|_| ResolvedData::default());
        let Command::Submit(request) = submit(spec, None) else { unreachable!() };
        let reply = self.execute(Command::Submit(Submit { facts, ..request }));
        let Reply::Submitted { job, .. } = reply else { panic!("{reply:?}") };
        warnings(&self.cluster.state, &mut self.calendar, format_date, job, self.cluster.now).join("\n")
    }

    fn execute(&mut self, command: Command) -> Reply {
        self.cluster.sleep(Millis(1));
        let reply = self.cluster.execute(command);
        self.settle();
        reply
    }

    fn settle(&mut self) {
        self.work();
        check_jobs(&mut self.cluster, &mut self.calendar);
    }

    /// Does the work of the leader and the node, except for the health check.
    fn work(&mut self) {
        loop {
            self.cluster.advance_all();
            let state = &self.cluster.state;
            let fires = due::fires(state, &mut self.calendar, self.cluster.now, usize::MAX);
            let intervals = due::intervals(state, &mut self.calendar);
            let starts = due::control::starts(state, format_date, &mut self.calendar, |_| true).starts;

            if !fires.is_empty() {
                self.cluster.execute(Command::Fire(fires));
            } else if !intervals.is_empty() {
                self.cluster.execute(Command::SetIntervals(intervals));
            } else if !starts.is_empty() {
                self.cluster.execute(Command::StartControlTasks(starts));
            } else if let Some(key) = state
                .index()
                .queue()
                .iter()
                .find(|key| state.permit_wait_reason(state.step(key.step)).is_none())
            {
                let step = state.step(key.step);
                let name = state.job(state.run(step.run).job).name.clone();
                let attempt = self.cluster.place(step.task(0), self.node).unwrap();
                if self.failing.contains(name.as_str()) {
                    self.cluster.end(attempt, EndReason::FailedExit(1));
                } else if !self.hanging.contains(name.as_str()) {
                    self.cluster.end(attempt, EndReason::Succeeded);
                }
            } else {
                return;
            }
        }
    }

    /// Goes from one timer to the next.
    fn until(&mut self, time: &str) {
        let end = timestamp(time);
        while self.cluster.now < end {
            self.cluster.now = timers::next_timer(&self.cluster.state).map_or(end, |next| next.min(end));
            self.settle();
        }
    }

    fn outage_until(&mut self, time: &str) {
        self.cluster.now = timestamp(time);
        self.settle();
    }

    fn job(&self, name: &str) -> JobHandle {
        self.cluster.state.job_named(self.cluster.state.tenant_named("default").unwrap(), name).unwrap()
    }

    fn run(&mut self, job: &str, date: &str, customer: Option<&str>) -> RunHandle {
        let reply = self.execute(Command::Submit(Submit {
            tenant: "default".into(),
            job: job.into(),
            start: Some(RequestId(self.cluster.index.into())),
            params: customer
                .map(|customer| ("customer".to_owned(), customer.to_owned()))
                .into_iter()
                .collect(),
            as_of: Some(timestamp(date)),
            ..Submit::default()
        }));
        let Reply::Submitted { run: Some(id), .. } = reply else { panic!("{reply:?}") };
        self.cluster.state.run_with_id(id).unwrap()
    }

    fn retry(&mut self, run: RunId) {
        let retry = RetryRun { run, from: Vec::new(), current: false, downstream: false, repair: None };
        assert_eq!(self.execute(Command::RetryRun(retry)), Reply::Done);
    }

    fn backfill(&mut self, job: &str, dates: &[&str]) {
        self.execute(Command::Backfill(BackfillRequest {
            tenant: "default".into(),
            job: job.into(),
            logical_dates: dates.iter().map(|date| timestamp(date)).collect(),
            max_parallel: 1,
            no_downstream: false,
            rerun: false,
            params: [].into(),
        }));
    }

    fn pause(&mut self, job: &str, until: &str) {
        let pause = Some(PauseRequest { note: String::new(), until: Some(timestamp(until)) });
        self.execute(Command::PauseJob { tenant: "default".into(), job: job.into(), pause });
    }

    fn dismiss(&mut self, job: &str) -> Reply {
        let (from, until) = (Timestamp(0), Timestamp::MAX);
        self.execute(Command::DismissDates {
            tenant: "default".into(),
            job: job.into(),
            from,
            until,
            stall: None,
        })
    }

    fn status(&self, job: &str, date: &str) -> DateStatus {
        self.cluster.state.date_status(self.job(job), timestamp(date))
    }

    /// Returns the dates for which a job has succeeded, without their year and seconds.
    fn succeeded(&self, job: &str) -> Vec<String> {
        let job = self.job(job);
        let history =
            self.cluster.state.tables().outcomes().range((job, Timestamp(0))..=(job, Timestamp::MAX));
        history
            .filter(|(_, outcome)| outcome.succeeded)
            .map(|((_, date), _)| date.rfc3339()[5..16].to_owned())
            .collect()
    }

    fn dates_on(&mut self, job: &str, day: &str) -> Vec<Timestamp> {
        let day = DayOrTime::Day(timestamp(day));
        Timetable::of(&self.cluster.state, self.job(job))
            .requested_dates(&mut self.calendar, day, day, 10)
            .unwrap()
    }

    fn health(&self, job: &str) -> String {
        let state = &self.cluster.state;
        job_health(state, self.job(job)).map_or_else(String::new, |health| health.describe(state))
    }

    /// Returns the job and the trigger of each notification about a stall.
    fn sent(&self) -> Vec<String> {
        let all = self.cluster.state.tables().notifications().iter().map(|(_, sent)| sent);
        all.filter(|sent| {
            matches!(sent.event, NotificationEvent::Stalled { .. } | NotificationEvent::StallEnded { .. })
        })
        .map(|sent| format!("{} {}", sent.job, sent.event.as_str()))
        .collect()
    }
}

#[track_caller]
fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "`{part}` is not in: {text}");
}

/// `ingest` runs every six hours, and has run since before the periods of `report` and `invoice` began.
fn ingest_with_report_and_invoice() -> Site {
    let mut site = Site::new("2027-03-01T00:10");
    site.apply("ingest", &[&cron("0 */6 * * *")]);
    assert_eq!(site.apply("report", &[&cron("5 0 * * *"), "after: [ingest]"]), "");
    assert_eq!(site.apply("invoice", &[&cron("5 0 1,4 * *"), "after: [ingest]"]), "");
    site
}

#[test]
fn time_that_an_outage_has_skipped_is_reported_once_until_it_has_run() {
    let mut site = ingest_with_report_and_invoice();
    site.until("2027-03-02T05");
    site.outage_until("2027-03-02T17");
    site.until("2027-03-03T00");
    assert_eq!(site.sent(), NOTHING);

    site.until("2027-03-04T01");
    assert_eq!(site.sent(), ["report late"]);
    for job in ["report", "invoice"] {
        assert_contains(&site.health(job), "`berth job run default/ingest --as-of 2027-03-02T06:00:00Z`");
    }
    assert_eq!(site.succeeded("report"), ["03-02T00:05", "03-04T00:05"]);

    site.run("ingest", "2027-03-02T06", None);
    assert_eq!(site.sent(), ["report late", "report resolved"]);
    assert_eq!(site.succeeded("invoice"), ["03-04T00:05"]);
}

#[test]
fn pause_is_quiet_until_it_ends_and_an_old_cause_hides_no_new_one() {
    let mut site = ingest_with_report_and_invoice();
    site.until("2027-03-01T13");
    site.pause("ingest", "2027-03-02T07");
    site.until("2027-03-02T06:30");
    assert_eq!(site.sent(), NOTHING);

    // The remedy includes the time that only tomorrow's run needs.
    site.until("2027-03-02T08");
    assert_contains(&site.health("report"), "--from 2027-03-01T18:00:00Z --until 2027-03-02T06:00:00Z");

    site.until("2027-03-03T05");
    site.outage_until("2027-03-03T17");
    site.until("2027-03-04T01");
    assert_eq!(site.sent(), ["report late"; 2]);

    // The invoice still needs both, and says so once the report no longer does.
    assert_eq!(site.dismiss("report"), Reply::Dismissed { dates: 3, remaining: 0 });
    assert_eq!(site.health("report"), "");
    assert_eq!(site.sent()[2..], ["report resolved", "report resolved", "invoice late", "invoice late"]);
    assert!(matches!(site.dismiss("report"), Reply::Rejected(_)));
}

#[test]
fn times_from_before_the_upstream_job_are_announced_and_reported() {
    let mut site = Site::new("2027-03-01T13");
    site.apply("ingest", &[&cron("0 */6 * * *")]);
    let remedy = "berth job backfill default/ingest --from 2027-03-01T06:00:00Z --until 2027-03-01T12:00:00Z";
    assert_contains(&site.apply("report", &[&cron("5 0 * * *"), "after: [ingest]"]), remedy);

    site.until("2027-03-02T01");
    assert_contains(&site.health("report"), remedy);

    // The stall is resolved when the date has run, and not when its remedy begins.
    site.hanging.insert("report");
    site.backfill("ingest", &["2027-03-01T06", "2027-03-01T12"]);
    assert_eq!((site.health("report"), site.sent()), (String::new(), vec!["report late".to_owned()]));
}

#[test]
fn monthly_run_that_hangs_is_reported_after_an_hour() {
    let mut site = Site::new("2027-02-28T00");
    site.apply("invoice", &[&cron("0 0 1 * *")]);
    site.until("2027-03-02T00");
    site.hanging.insert("invoice");
    site.until("2027-04-01T00:59");
    assert_eq!(site.sent(), NOTHING);

    site.until("2027-04-01T01:01");
    assert_contains(&site.health("invoice"), "if it hangs, run `berth run cancel");
}

#[test]
fn job_that_waits_for_a_hung_run_is_stalled_by_the_same_cause() {
    for task in ["wait_for_run: load", "job: { name: load }"] {
        let mut site = Site::new("2027-03-01T00");
        site.hanging.insert("load");
        let schedule = if task.starts_with("job") { String::new() } else { cron("0 2 * * *") };
        site.apply("load", &[&schedule]);
        site.apply("report", &[&cron("0 3 1 * *"), &format!("tasks: [{{ name: t, {task} }}]")]);

        site.until("2027-03-02T12");
        assert_contains(&site.health("report"), "of job load has been running");
        assert_eq!(site.sent(), ["load late"], "{task}");
    }
}

#[test]
fn backfill_that_has_failed_hides_none_of_its_remaining_dates() {
    let mut site = Site::new("2027-03-05T00");
    site.apply("load", &[&cron("0 2 * * *")]);
    site.apply("report", &[&wait_for("load", "2027-03-02")]);
    site.failing.insert("load");
    site.backfill("load", &["2027-03-01T02", "2027-03-02T02"]);
    site.run("report", "2027-03-02T00", None);
    assert_contains(&site.health("report"), "needs job load for 2027-03-02T02:00:00Z");
}

#[test]
fn stranded_run_that_its_deadline_cancels_is_still_owed() {
    let mut site = Site::new("2027-03-01T13");
    site.apply("ingest", &[&cron("0 */12 * * *")]);
    site.apply("report", &[&cron("5 0 * * *"), "after: [ingest]", "deadline: { after: 1h, cancel: true }"]);
    site.until("2027-03-03T12");
    assert_eq!(site.sent(), ["report late"]);

    site.run("ingest", "2027-03-01T12", None);
    assert_contains(&site.health("report"), "`berth job run default/report --as-of 2027-03-02T00:05:00Z`");
    assert_eq!(site.sent(), ["report late"; 2]);

    site.run("report", "2027-03-02T00:05", None);
    assert_eq!(site.sent()[2..], ["report resolved"; 2]);
}

#[test]
fn paused_job_is_resolved_once_its_date_has_run() {
    let mut site = Site::new("2027-03-01T00");
    site.apply("a", &[&cron("0 2 * * *")]);
    site.apply("next", &["after: [a]"]);
    site.failing.insert("a");
    site.until("2027-03-01T12");
    site.failing.clear();
    site.until("2027-03-02T12");
    site.pause("next", "2027-04-01T00");

    site.run("a", "2027-03-01T02", None);
    assert_eq!(site.sent(), ["next late"]);
    site.run("next", "2027-03-01T02", None);
    assert_eq!(site.sent(), ["next late", "next resolved"]);
}

#[test]
fn wait_for_a_job_that_was_deleted_is_reported_even_if_its_name_is_reused() {
    let mut site = Site::new("2027-03-01T00");
    site.apply("load", &[]);
    site.apply("report", &[&wait_for("load", "2027-03-01")]);
    site.run("report", "2027-03-01T00", None);
    site.apply("report", &[]);
    assert_eq!(
        site.execute(Command::DeleteJob { tenant: "default".into(), job: "load".into() }),
        Reply::Done
    );
    site.apply("load", &[]);
    assert_contains(&site.health("report"), "the job that it waits for was deleted");
}

#[test]
fn edit_of_after_does_not_lose_the_current_day() {
    let mut site = Site::new("2027-03-01T00");
    site.apply("late", &[&cron("0 20 * * *")]);
    site.apply("early", &[&cron("0 2 * * *")]);
    site.apply("next", &["after: [late]"]);
    site.until("2027-03-02T12");
    site.apply("next", &["after: [early]"]);
    site.until("2027-03-03T12");
    assert_eq!(site.succeeded("next"), ["03-01T20:00", "03-02T02:00", "03-03T02:00"]);
}

#[test]
fn edit_of_after_to_another_zone_loses_no_day_further_down() {
    let mut site = Site::new("2027-03-09T12");
    site.apply("us", &[&cron_in("0 23 * * *", "America/New_York")]);
    site.apply("eu", &[&cron_in("30 8 * * *", "Europe/Berlin")]);
    site.apply("next", &["after: [us]"]);
    site.apply("last", &["after: [next]"]);
    site.until("2027-03-10T05");
    site.apply("next", &["after: [eu]"]);
    site.until("2027-03-10T12");
    assert_eq!(site.succeeded("last"), ["03-10T04:00", "03-10T07:30"]);
}

#[test]
fn edit_of_after_to_another_zone_repeats_no_day() {
    let mut site = Site::new("2027-03-13T12");
    site.apply("eu", &[&cron_in("30 20 * * *", "Europe/Berlin")]);
    site.apply("jp", &[&cron_in("30 8 * * *", "Asia/Tokyo")]);
    site.apply("next", &["after: [eu]"]);
    site.until("2027-03-14T20");
    site.apply("next", &["after: [jp]"]);
    site.until("2027-03-15T12");
    assert_eq!(site.succeeded("next"), ["03-13T19:30", "03-14T19:30", "03-14T23:30"]);
}

#[test]
fn day_that_an_edit_has_moved_into_a_finished_period_is_needed_by_the_next() {
    let mut site = Site::new("2027-02-22T16");
    site.apply("late", &[&cron("0 17 * * *")]);
    site.apply("early", &[&cron("0 11 * * *")]);
    site.apply("daily", &["after: [late]"]);
    site.apply("weekly", &[&cron("30 15 * * MON"), "after: [daily]"]);
    site.until("2027-03-01T16");
    site.pause("daily", "2027-03-01T18");
    site.until("2027-03-03T20");
    site.apply("daily", &["after: [early]"]);

    site.until("2027-03-08T16");
    assert_eq!(site.succeeded("weekly"), ["03-01T15:30"]);
    assert_contains(&site.health("weekly"), "`berth job run default/daily --as-of 2027-03-01T17:00:00Z`");

    site.run("daily", "2027-03-01T17", None);
    assert_eq!(site.succeeded("weekly"), ["03-01T15:30", "03-08T15:30"]);
}

#[test]
fn day_keeps_its_time_zone_when_its_run_has_expired_or_is_repeated() {
    let mut site = Site::new("2027-03-01T00");
    site.apply("jp", &[&cron_in("0 5 * * *", "Asia/Tokyo")]);
    site.apply("us", &[&cron_in("0 14 * * *", "America/New_York")]);
    site.apply("next", &["after: [jp]"]);
    site.until("2027-03-02T00");
    site.pause("next", "2027-04-10T00");
    site.until("2027-04-10T01");
    site.apply("next", &["after: [us]"]);

    // The only run was for 2 March in Tokyo.
    let dates = ["2027-03-01T00", "2027-03-02T00"].map(|day| site.dates_on("next", day));
    assert_eq!(dates, [[timestamp("2027-03-01T19")], [timestamp("2027-03-01T20")]]);

    let repeated = site.run("next", "2027-03-01T20", None);
    assert_eq!(site.cluster.state.run(repeated).timezone.as_deref().unwrap(), "Asia/Tokyo");
}

#[test]
fn run_that_has_waited_for_a_result_is_not_outdated_by_it() {
    let mut site = Site::new("2027-03-01T00");
    site.apply("a", &[&cron("0 2 * * *")]);
    site.apply("b", &[&cron("0 7 * * *")]);
    site.apply("both", &["after: [a, b]"]);
    site.until("2027-03-01T03");
    site.run("both", "2027-03-01T02", None);

    site.until("2027-03-01T08");
    let outcome = site.cluster.state.tables().outcomes().get(&(site.job("both"), timestamp("2027-03-01T02")));
    assert!(outcome.is_some_and(|outcome| outcome.succeeded && !outcome.stale));
}

#[test]
fn edit_of_after_keeps_the_days_that_were_due() {
    let mut site = Site::new("2027-03-01T00");
    site.apply("daily", &[&cron("0 2 * * *")]);
    site.apply("mondays", &[&cron("0 3 * * MON")]);
    site.apply("middle", &["after: [daily]"]);
    site.apply("last", &["after: [middle]"]);
    site.apply("report", &[&cron("0 12 5 * *"), "after: [middle]"]);
    site.failing.insert("daily");
    site.until("2027-03-01T12");
    site.failing = ["middle"].into();
    site.until("2027-03-02T12");
    site.failing.clear();

    site.apply("last", &["after: [mondays]"]);
    assert_contains(&site.health("last"), "its date 2027-03-01T02:00:00Z has no run");

    // The current upstream job has no Tuesday.
    site.apply("middle", &["after: [mondays]"]);
    site.until("2027-03-05T13");
    assert_contains(&site.health("report"), "needs job middle for 2027-03-02T02:00:00Z, which has failed");
}

#[test]
fn day_that_has_had_a_run_is_requested_under_its_date() {
    let mut site = Site::new("2027-03-01T00");
    site.apply("early", &[&cron("0 2 * * *")]);
    site.apply("late", &[&cron("0 20 * * *")]);
    site.apply("next", &["after: [early]"]);
    site.failing.insert("next");
    site.until("2027-03-01T22");
    site.failing.clear();
    site.pause("late", "2027-03-03T00");
    site.until("2027-03-02T12");
    site.apply("next", &["after: [late]"]);

    let dates = ["2027-03-01T00", "2027-03-02T00"].map(|day| site.dates_on("next", day));
    assert_eq!(dates, [[timestamp("2027-03-01T02")], [timestamp("2027-03-02T02")]]);
}

#[test]
fn retry_of_a_date_from_before_an_edit_still_outdates_what_has_read_it() {
    let mut site = Site::new("2027-03-01T00");
    site.apply("load", &[&cron("0 2 * * *")]);
    site.apply("report", &["after: [load]"]);
    site.until("2027-03-01T12");
    site.apply("load", &[&cron("0 3 * * *")]);

    let state = &site.cluster.state;
    let run = state.run(state.index().runs_of(site.job("load")).next().unwrap()).id;
    let retry = RetryRun { run, from: vec!["t".into()], current: false, downstream: false, repair: None };
    site.execute(Command::RetryRun(retry));
    let read = site.cluster.state.tables().outcomes().get(&(site.job("report"), timestamp("2027-03-01T02")));
    assert!(read.unwrap().stale);
}

#[test]
fn period_needs_a_day_that_an_edit_has_made_up_for() {
    let mut site = Site::new("2027-03-01T00");
    site.apply("load", &[&cron("0 5 * * *")]);
    site.apply("report", &[&cron("0 6 * * *"), "after: [load]"]);
    site.until("2027-03-02T04");
    site.failing.insert("load");
    site.apply("load", &[&cron("0 3 * * *")]);
    site.failing.clear();

    site.until("2027-03-02T07");
    assert_contains(&site.health("report"), "needs job load for 2027-03-02T03:00:00Z, which has failed");
    site.run("load", "2027-03-02T03", None);
    assert_eq!(site.succeeded("report"), ["03-01T06:00", "03-02T06:00"]);
}

#[test]
fn runs_that_wait_for_each_other_are_announced_and_reported_once() {
    let daily = cron("0 3 * * *");
    let waits_for_a = wait_for("a", "${run.date}");
    for b in [&[daily.as_str(), &waits_for_a][..], &["after: [a]"], &[&daily, "after: [a]"]] {
        let mut site = Site::new("2027-03-01T00");
        site.apply("a", &[&daily]);
        assert_eq!(site.apply("b", b), "");
        assert_contains(&site.apply("a", &[&daily, &wait_for("b", "${run.date}")]), "a will wait forever");

        site.until("2027-03-01T04");
        assert_contains(&site.health("a"), "of job a waits for itself");
        assert_contains(&site.health("b"), "waits for itself");
        assert_eq!(site.sent(), ["a late"], "{b:?}");

        site.apply("a", &[&daily]);
        site.dismiss("a");
        assert_eq!((site.health("a"), site.sent()[1].as_str()), (String::new(), "a resolved"));
    }
}

#[test]
fn run_may_wait_for_a_job_that_needs_only_one_of_its_tasks() {
    for work in ["fake: {}", "job: { name: helper }"] {
        let mut site = Site::new("2027-03-01T00");
        let tasks = format!("tasks: [{{ name: t, {work} }}, {{ name: w, wait_for_run: b }}]");
        site.apply("helper", &[]);
        site.apply("a", &[&cron("0 3 * * *")]);
        site.apply("b", &["after: [a.t]"]);
        assert_eq!(site.apply("a", &[&cron("0 3 * * *"), &tasks]), "");

        site.hanging = ["a", "helper"].into();
        site.until("2027-03-01T03:30");
        assert_eq!(site.sent(), NOTHING, "{work}");
    }
}

#[test]
fn edit_loses_no_day_of_a_job_whose_first_upstream_job_is_not_daily() {
    let mut site = Site::new("2027-03-01T06");
    site.apply("often", &[&cron("0 */3 * * *")]);
    site.apply("nightly", &[&cron_in("0 22 * * *", "America/New_York")]);
    site.apply("both", &["after: [often, nightly]"]);
    site.until("2027-03-01T12");
    site.apply("often", &[&cron("0 3,15 * * *")]);
    site.until("2027-03-04T12");
    assert_eq!(site.succeeded("both"), ["03-02T03:00", "03-03T03:00", "03-04T03:00"]);
}

#[test]
fn edit_that_moves_no_day_out_of_its_period_adds_no_need() {
    let mut site = Site::new("2027-02-28T12");
    site.apply("two", &[&cron("0 2 * * *")]);
    site.apply("three", &[&cron("0 3 * * *")]);
    site.apply("daily", &["after: [two]"]);
    site.apply("report", &[&cron("0 6 * * *"), "after: [daily]", "concurrency: 5"]);
    site.pause("daily", "2027-03-02T07");
    site.until("2027-03-03T07");
    site.apply("daily", &["after: [three]"]);
    site.run("daily", "2027-03-02T02", None);
    assert_eq!(site.succeeded("report"), ["03-02T06:00", "03-03T06:00"]);
}

#[test]
fn run_that_is_queued_behind_the_run_that_needs_it_is_a_deadlock() {
    let mut site = Site::new("2027-03-01T00");
    let warning = site.apply("chain", &[&cron("0 3 * * *"), &wait_for("chain", "${run.date-1d}")]);
    assert_contains(&warning, "needs job chain for 2027-02-28T03:00:00Z, which has no run");
    assert_contains(&warning, "replace its `wait_for_run` with `depends_on_past`");

    site.until("2027-03-01T04");
    site.run("chain", "2027-02-28T03", None);
    assert_contains(&site.health("chain"), "raise the `concurrency` of job chain");
}

#[test]
fn differing_defaults_of_a_shared_parameter_are_announced() {
    let mut site = Site::new("2027-03-01T00");
    site.apply("load", &[&cron("0 3 * * *"), CUSTOMER]);
    assert_eq!(site.apply("same", &["after: [load]", CUSTOMER]), "");

    let warning = site.apply("other", &["after: [load]", "params: { customer: { default: x } }"]);
    assert_contains(&warning, "the default of `customer` is `x` in default/other and `all` in job load");
}

#[test]
fn approvals_and_delays_stay_quiet() {
    for task in ["approval: { message: ok }", "delay: 30d"] {
        let mut site = Site::new("2027-03-01T00:10");
        site.apply("gate", &[&cron("0 2 * * *"), &format!("tasks: [{{ name: t, {task} }}]")]);
        site.apply("next", &["after: [gate]"]);
        site.until("2027-03-08T00");
        assert_eq!(site.sent(), NOTHING, "{task}");
    }
}

#[test]
fn missing_window_is_named_for_a_job_that_has_no_run() {
    let mut site = Site::new("2027-02-01T01");
    let uri = |name: &str| format!("'s3://lake/{name}/${{window:%Y-%m-%d}}/'");
    site.apply("raw", &[&cron("0 0 * * *"), &format!("outputs: [{}]", uri("raw"))]);
    site.apply("clean", &[&format!("inputs: [{}]\noutputs: [{}]", uri("raw"), uri("clean"))]);
    site.apply("month", &[&format!("inputs: [{}]\nwindow: month", uri("clean"))]);

    site.until("2027-02-10T12");
    site.failing.insert("raw");
    site.until("2027-02-11T12");
    site.failing.clear();
    site.until("2027-02-28T12");
    assert_eq!(site.health("month"), "");

    site.until("2027-03-01T12");
    assert_contains(&site.health("month"), "`berth repair default/raw --window 2027-02-10`");
    assert_eq!(site.sent(), ["clean late"]);

    // A date without a run can be dismissed too.
    assert_eq!(site.dismiss("month"), Reply::Dismissed { dates: 1, remaining: 0 });
    assert_eq!(site.health("month"), "");

    site.run("raw", "2027-02-11T00", None);
    assert_eq!(site.sent(), ["clean late", "clean resolved"]);
}

#[test]
fn data_from_before_its_producer_is_announced() {
    let mut site = Site::new("2027-02-04T01");
    let raw = "['s3://lake/raw/${window:%Y-%m-%d}/']";
    site.apply("raw", &[&cron("0 0 * * *"), &format!("outputs: {raw}")]);
    let inputs = format!("inputs: {raw}");

    let monthly = site.apply("month", &[&inputs, "window: month"]);
    assert_contains(&monthly, "`berth repair default/raw --window 2027-02-01..2027-02-03`");
    let scheduled = site.apply("morning", &[&inputs, &cron("0 6 * * *")]);
    assert_contains(&scheduled, "`berth repair default/raw --window 2027-02-03`");

    // These need only what is still to come.
    assert_eq!(site.apply("day", &[&inputs]), "");
    assert_eq!(site.apply("night", &[&inputs, &cron("30 0 * * *")]), "");
}

#[test]
fn failed_date_that_later_runs_wait_for_is_resolved_only_when_they_can_start() {
    for dismisses in [false, true] {
        let mut site = Site::new("2027-03-01T00");
        site.apply("ledger", &[&cron("0 2 * * *"), "depends_on_past: true"]);
        site.failing.insert("ledger");
        site.until("2027-03-01T12");
        site.failing.clear();
        assert_eq!(site.health("ledger"), "");

        site.until("2027-03-02T12");
        let DateStatus::Failed(failed) = site.status("ledger", "2027-03-01T02") else { panic!() };
        assert_contains(&site.health("ledger"), &format!("run `berth run retry {failed}`"));

        let DateStatus::Unfinished(run) = site.status("ledger", "2027-03-02T02") else { panic!() };
        site.execute(Command::CancelRun { run, skip_finally: false });
        site.until("2027-03-03T12");
        assert_eq!(site.sent(), ["ledger late"]);
        assert_contains(
            &site.health("ledger"),
            "then `berth job run default/ledger --as-of 2027-03-02T02:00:00Z`",
        );

        if dismisses {
            site.dismiss("ledger");
        } else {
            site.retry(failed);
            assert_eq!(site.sent(), ["ledger late"]);
            site.run("ledger", "2027-03-02T02", None);
        }
        assert_eq!(site.status("ledger", "2027-03-03T02"), DateStatus::Succeeded);
        assert_eq!(site.sent(), ["ledger late", "ledger resolved"]);
    }
}

#[test]
fn task_waits_for_the_run_with_its_own_parameters() {
    for schedule in [String::new(), cron("0 0 * * *")] {
        let mut site = Site::new("2027-03-11T12");
        site.apply("load", &[CUSTOMER, &schedule]);
        site.apply("report", &[CUSTOMER, "tasks: [{ name: w, wait_for_run: load }]"]);

        site.run("load", "2027-03-10T00", Some("x"));
        let [for_y, for_z, for_x] =
            ["y", "z", "x"].map(|customer| site.run("report", "2027-03-10T00", Some(customer)));
        assert_eq!([for_y, for_x].map(|run| site.cluster.result_of(run)), [None, Some(EndReason::Succeeded)]);

        site.run("load", "2027-03-10T00", Some("z"));
        assert_eq!([for_y, for_z].map(|run| site.cluster.result_of(run)), [None, Some(EndReason::Succeeded)]);

        site.until("2027-03-12T13");
        assert_contains(&site.health("report"), "--as-of 2027-03-10T00:00:00Z -p customer='y'");
    }
}

#[test]
fn daily_jobs_are_joined_by_day_whatever_runs_for_other_days() {
    for after in ["after: [a, b]", "after: { jobs: [a, b], join: latest }"] {
        let mut site = Site::new("2027-03-01T00");
        site.apply("a", &[&cron("0 2 * * *")]);
        site.apply("b", &[&cron("0 3 * * *")]);
        assert_eq!(site.apply("both", &[after]), "");
        site.until("2027-03-01T12");
        site.run("b", "2027-02-20T03", None);

        site.until("2027-03-02T02:30");
        assert_eq!(site.succeeded("both"), ["03-01T02:00"], "{after}");
        site.until("2027-03-02T03:30");
        assert_eq!(site.succeeded("both"), ["03-01T02:00", "03-02T02:00"], "{after}");

        assert_eq!(site.sent(), NOTHING);
    }
}

#[test]
fn latest_ignores_older_dates_where_there_is_no_common_period() {
    let mut site = Site::new("2027-03-01T00:10");
    site.apply("a", &[&cron("0 */6 * * *")]);
    site.apply("b", &[&cron("30 7 * * *")]);
    site.apply("both", &["after: { jobs: [a, b], join: latest }"]);
    site.until("2027-03-01T08");
    site.run("b", "2027-02-20T07:30", None);
    site.until("2027-03-02T08");
    assert_eq!(site.succeeded("both"), ["03-01T07:30", "03-02T07:30"]);
}

#[test]
fn join_without_a_common_period_is_reported_until_it_has_one() {
    let mut site = Site::new("2027-03-01T00:10");
    site.apply("a", &[&cron("0 2 * * MON")]);
    site.apply("b", &[&cron("0 2 * * TUE")]);
    site.apply("both", &["after: [a, b]"]);
    assert_contains(&site.health("both"), "join: latest");

    // The stall has no dates, and stays dismissed.
    site.apply("other", &["after: [a, b]"]);
    assert_eq!(site.dismiss("other"), Reply::Dismissed { dates: 0, remaining: 0 });
    assert_eq!(site.health("other"), "");

    site.apply("b", &[&cron("0 3 1 * *")]);
    assert_eq!(site.sent(), ["both late", "other late", "other resolved", "both resolved"]);
}

#[test]
fn each_day_waits_for_its_input_after_a_change_of_order() {
    let mut site = Site::new("2027-03-26T00");
    site.apply("fx", &[&cron("30 4 * * *")]);
    assert_eq!(site.apply("later", &[&cron_in("0 7 * * *", "Europe/Berlin"), "after: [fx]"]), "");
    assert_eq!(site.apply("report", &[&cron_in("0 6 * * *", "Europe/Berlin"), "after: [fx]"]), "");

    for day in ["2027-03-28", "2027-03-29"] {
        site.until(&format!("{day}T04:15"));
        assert!(matches!(site.status("report", &format!("{day}T04")), DateStatus::Unfinished(_)));
    }
    site.until("2027-03-29T12");
    assert_eq!(site.succeeded("report"), ["03-26T05:00", "03-27T05:00", "03-28T04:00", "03-29T04:00"]);
    assert_eq!(site.sent(), NOTHING);
}

#[test]
fn day_that_the_upstream_job_leaves_out_is_skipped_quietly() {
    let mut site = Site::new("2027-03-05T00");
    site.apply("fx", &[&cron("30 4 * * MON-FRI")]);
    site.apply("report", &[&cron("0 6 * * *"), "after: [fx]"]);
    site.until("2027-03-08T12");
    assert_eq!(site.succeeded("report"), ["03-05T06:00", "03-08T06:00"]);
    assert_eq!(site.sent(), NOTHING);
}

#[test]
fn join_for_other_values_is_reported_after_a_day_until_it_has_run_or_is_dismissed() {
    let mut site = Site::new("2027-03-01T00");
    site.apply("a", &[&cron("0 2 * * *"), CUSTOMER]);
    site.apply("b", &[&cron("0 3 * * *"), CUSTOMER]);
    site.apply("both", &["after: [a, b]", CUSTOMER]);
    site.until("2027-03-03T12");

    site.run("a", "2027-03-01T02", Some("x"));
    site.run("b", "2027-03-01T03", Some("y"));
    site.until("2027-03-04T11");
    assert_eq!(site.sent(), NOTHING);

    site.until("2027-03-04T13");
    assert_contains(&site.health("both"), "default/b --as-of 2027-03-01T03:00:00Z -p customer='x'");
    assert_contains(&site.health("both"), "default/a --as-of 2027-03-01T02:00:00Z -p customer='y'");

    site.run("b", "2027-03-01T03", Some("x"));
    assert_eq!(site.sent(), ["both late", "both late", "both resolved"]);
    assert_eq!(site.dismiss("both"), Reply::Dismissed { dates: 1, remaining: 0 });
    assert_eq!(site.status("both", "2027-03-01T02"), DateStatus::Succeeded);
    assert!(site.health("both").is_empty() && site.cluster.state.tables().open_dates().is_empty());
}

#[test]
fn remedy_for_a_run_with_chosen_values_starts_no_second_one() {
    let mut site = Site::new("2027-03-05T00");
    site.apply("load", &[&cron("0 2 * * *"), CUSTOMER]);
    site.apply("report", &["after: [load]", CUSTOMER]);
    let run = site.run("report", "2027-03-01T02", Some("x"));
    site.run("load", "2027-03-01T02", Some("x"));
    assert_eq!(site.cluster.result_of(run), Some(EndReason::Succeeded));
    assert_eq!(site.cluster.state.index().runs_of(site.job("report")).count(), 1);
}

#[test]
fn join_whose_members_supply_different_values_leaves_no_date_open() {
    let mut site = Site::new("2027-03-01T00");
    site.apply("a", &[CUSTOMER]);
    site.apply("b", &["params: { customer: { default: all }, plan: { default: basic } }"]);
    site.apply(
        "both",
        &["after: [a, b]", "params: { customer: { default: all }, plan: { default: basic } }"],
    );
    site.until("2027-03-03T00");

    site.run("a", "2027-03-02T00", Some("x"));
    assert_eq!(site.cluster.state.tables().open_dates().len(), 1);
    site.execute(Command::Submit(Submit {
        tenant: "default".into(),
        job: "b".into(),
        start: Some(RequestId(1)),
        params: [("customer".into(), "x".into()), ("plan".into(), "pro".into())].into(),
        as_of: Some(timestamp("2027-03-02T00")),
        ..Submit::default()
    }));
    assert_eq!(site.succeeded("both"), ["03-02T00:00"]);
    assert!(site.cluster.state.tables().open_dates().is_empty());
}

#[test]
fn join_waits_a_day_for_a_member_without_a_schedule() {
    let mut site = Site::new("2027-03-01T00");
    site.apply("daily", &[&cron("0 2 * * *")]);
    site.apply("upload", &[]);
    site.apply("both", &["after: [daily, upload]"]);
    site.until("2027-03-01T20");
    site.run("upload", "2027-03-01T02", None);

    // The schedule has no such time, so nothing is due for it.
    site.run("upload", "2027-03-01T10", None);
    site.until("2027-03-03T01");
    assert_eq!((site.succeeded("both"), site.sent()), (vec!["03-01T02:00".to_owned()], Vec::new()));

    site.until("2027-03-03T03");
    assert_contains(&site.health("both"), "`berth job run default/upload --as-of 2027-03-02T02:00:00Z`");
    site.run("upload", "2027-03-02T02", None);
    assert_eq!(site.sent(), ["both late", "both resolved"]);
}

#[test]
fn schedule_with_a_second_time_once_a_month_is_never_daily() {
    for now in ["2027-03-02T00", "2027-03-30T00"] {
        let mut site = Site::new(now);
        site.apply("load", &["schedule: { cron: ['0 2 * * *', '0 14 1 * *'] }"]);
        let timetable = Timetable::of(&site.cluster.state, site.job("load"));
        let mut calendar = ScheduleCache::default();
        assert_eq!(timetable.daily_day(&mut LimitedCalendar::for_run(&mut calendar), timestamp(now)), None);
    }
}

#[test]
fn new_cause_is_found_behind_more_old_dates_than_one_check_can_trace() {
    let mut site = Site::new("2027-03-01T00");
    site.apply("ingest", &[&cron("* * * * *")]);
    site.apply("report", &[&cron("0 0 */5 * *"), "after: [ingest]"]);
    site.run("ingest", "2027-02-15T00", None);

    // Each run lacks 7,200 times.
    for date in ["2027-01-06T00", "2027-01-11T00", "2027-01-16T00", "2027-01-21T00", "2027-02-26T00"] {
        site.run("report", date, None);
    }
    assert_contains(&site.health("report"), "the run for 2027-02-26T00:00:00Z needs job ingest");

    let report = site.job("report");
    let work = check(&site.cluster.state, &mut site.calendar, |_, _, _| None, report, site.cluster.now).work;
    assert!(work < 100_000, "{work}");
}

#[test]
fn daily_jobs_in_two_zones_are_joined_on_every_day() {
    let mut site = Site::new("2027-03-12T00");
    site.apply("us", &[&cron_in("30 2 * * *", "America/New_York")]);
    site.apply("eu", &[&cron_in("30 8 * * *", "Europe/Berlin")]);
    site.apply("both", &["after: [us, eu]"]);
    site.until("2027-03-30T00");

    assert_eq!(site.succeeded("both"), site.succeeded("us"));
    assert_eq!((site.succeeded("both").len(), site.sent()), (18, Vec::new()));
}

#[test]
fn weekly_job_shares_its_day_with_a_daily_one_that_runs_more_than_a_day_later() {
    // Monday at 02:00 in Tokyo precedes even Sunday at 21:00 in New York.
    let mut site = Site::new("2027-06-01T00");
    site.apply("daily", &[&cron_in("0 21 * * *", "America/New_York")]);
    site.apply("weekly", &[&cron_in("0 2 * * MON", "Asia/Tokyo")]);
    site.apply("both", &["after: [daily, weekly]"]);

    let timetable = Timetable::of(&site.cluster.state, site.job("both"));
    let mut calendar = LimitedCalendar::for_run(&mut site.calendar);
    let times = timetable.times(&mut calendar, timestamp("2027-06-02T00")..=timestamp("2027-06-16T00"), 10);
    assert_eq!(times, ["2027-06-08T01", "2027-06-15T01"].map(timestamp));
    assert!(!timetable.is_disjoint(&mut calendar, timestamp("2027-06-02T00")));
}

#[test]
fn edits_repeat_no_day_of_a_downstream_job() {
    let mut site = Site::new("2027-03-01T00");
    site.apply("a", &[&cron("0 2 * * *")]);
    site.apply("b", &[&cron("0 15 * * *")]);
    site.apply("next", &["after: [a]"]);

    site.until("2027-03-01T12");
    site.apply("a", &[&cron("0 14 * * *")]);
    site.until("2027-03-02T14:30");
    site.apply("next", &["after: [b]"]);
    site.until("2027-03-03T16");

    assert_eq!(site.succeeded("next"), ["03-01T02:00", "03-02T14:00", "03-03T15:00"]);
    let first = site.cluster.state.tables().outcomes().get(&(site.job("next"), timestamp("2027-03-01T02")));
    assert!(!first.unwrap().stale);
    assert!(site.cluster.state.tables().outcomes().iter().all(|(_, outcome)| !outcome.stale));
}

#[test]
fn day_that_has_run_before_an_edit_of_after_is_not_needed_again() {
    let mut site = Site::new("2027-03-01T00");
    site.apply("a", &[&cron("0 2 * * *")]);
    site.apply("b", &[&cron("0 15 * * *")]);
    site.apply("next", &["after: [a]"]);
    site.until("2027-03-01T03");
    site.apply("report", &[&cron("0 12 * * *"), "after: [next]"]);
    site.until("2027-03-02T13");

    // The day's new time lies in tomorrow's period, but it has run in today's.
    site.apply("next", &["after: [b]"]);
    site.until("2027-03-03T16");
    assert_eq!(site.succeeded("next"), ["03-01T02:00", "03-02T02:00", "03-03T15:00"]);
    assert_eq!(site.sent(), NOTHING);
}

#[test]
fn days_for_which_the_former_upstream_jobs_were_behind_stay_due() {
    for former in ["after: [old]", "after: [middle]", "after: [old, middle]"] {
        let mut site = Site::new("2027-03-01T00");
        site.apply("old", &[&cron("0 2 * * *"), "depends_on_past: true"]);
        site.apply("middle", &["after: [old]"]);
        site.apply("new", &[&cron("0 6 * * *")]);
        site.apply("report", &[former]);

        // The runs of `old` for 2 to 4 March wait behind its failure, and none of them has ended.
        site.failing.insert("old");
        site.until("2027-03-04T12");
        site.apply("report", &["after: [new]"]);
        assert_eq!(site.succeeded("report"), ["03-04T02:00"], "{former}");
        assert_contains(&site.health("report"), "--from 2027-03-01T02:00:00Z --until 2027-03-03T02:00:00Z");

        site.backfill("report", &["2027-03-01T02", "2027-03-02T02", "2027-03-03T02"]);
        site.until("2027-03-05T12");
        assert_eq!((site.succeeded("report").len(), site.health("report")), (5, String::new()), "{former}");
    }
}

#[test]
fn day_stays_due_if_only_one_former_upstream_job_was_behind() {
    for edited in ["after: [new]", "after: [paused, new]"] {
        let mut site = Site::new("2027-03-01T00");
        site.apply("paused", &[&cron("0 2 * * *")]);
        site.apply("new", &[&cron("0 6 * * *")]);
        site.apply("middle", &["after: [paused, new]"]);
        site.apply("report", &["after: [paused, middle]"]);

        // `middle` is due for 2 March, but neither of the upstream jobs of `report` has a result.
        site.until("2027-03-02T00");
        site.pause("paused", "2027-03-03T00");
        site.until("2027-03-04T12");
        site.apply("report", &[edited]);
        assert_contains(&site.health("report"), "--as-of 2027-03-02T0");
    }
}

#[test]
fn day_that_an_upstream_job_has_run_for_is_still_joined_after_it_became_weekly() {
    let mut site = Site::new("2027-03-01T00");
    site.apply("daily", &[&cron("0 2 * * *")]);
    site.apply("mondays", &[&cron("0 3 * * MON")]);
    site.apply("late", &[&cron("0 20 * * *")]);
    site.apply("middle", &["after: [daily]"]);
    site.apply("both", &["after: [middle, late]"]);
    site.until("2027-03-02T12");

    site.apply("middle", &["after: [mondays]"]);
    site.until("2027-03-04T00");
    assert_eq!(
        (site.succeeded("both"), site.sent()),
        (vec!["03-01T02:00".into(), "03-02T02:00".into()], vec![])
    );
}

#[test]
fn kept_day_stays_in_the_period_of_a_downstream_job_once_it_has_a_run() {
    for fails in [false, true] {
        let mut site = Site::new("2027-03-01T00");
        site.apply("daily", &[&cron("0 2 * * *")]);
        site.apply("mondays", &[&cron("0 3 * * MON")]);
        site.apply("late", &[&cron("0 20 * * *")]);
        site.apply("middle", &["after: [daily]"]);
        site.apply("both", &["after: [late, middle]"]);
        site.until("2027-03-01T22");
        site.apply("report", &[&cron("0 23 * * *"), "after: [both]"]);
        site.until("2027-03-02T12");

        site.apply("middle", &["after: [mondays]"]);
        site.failing.extend(fails.then_some("both"));
        site.until("2027-03-03T00");
        assert_eq!(site.succeeded("report").contains(&"03-02T23:00".to_owned()), !fails);
        assert_eq!(site.health("report").contains("both for 2027-03-02T20:00:00Z, which has failed"), fails);
    }
}

#[test]
fn frequent_upstream_job_does_not_crowd_out_the_days_of_another() {
    let mut site = Site::new("2027-03-01T00:30");
    site.apply(
        "hourly",
        &[&cron("0 * * * *"), "concurrency: { limit: 1, overlap: buffer_all }", "depends_on_past: true"],
    );
    site.apply("daily", &[&cron("0 2 * * *"), "depends_on_past: true"]);
    site.apply("new", &[&cron("0 6 * * *")]);
    site.apply("report", &["after: [hourly, daily]"]);
    site.failing.extend(["hourly", "daily"]);
    site.until("2027-03-08T12");

    site.apply("report", &["after: [new]"]);
    assert_eq!(site.succeeded("report"), ["03-08T02:00"]);
    assert_contains(&site.health("report"), "--from 2027-03-01T02:00:00Z --until 2027-03-07T02:00:00Z");
}

#[test]
fn every_following_job_is_warned_of_its_dropped_day() {
    let mut site = behind_on_wednesday("0 2 * * *");
    site.failing.clear();
    site.apply("broken", &[&cron("0 4 * * *")]);
    site.apply("source", &["after: [broken]"]);
    let followers = Vec::from_iter((0..30).map(|number| format!("follower{number}")));
    for name in &followers {
        site.apply(name, &["after: [daily, source]"]);
    }
    site.failing.insert("broken");
    site.until("2027-03-04T12");

    let warnings = site.apply("source", &["after: [mondays]"]);
    for name in &followers {
        assert_contains(&warnings, &format!("default/{name} will not run for 2027-03-04T02:00:00Z,"));
    }
}

/// `middle` follows `daily`, which has failed on Wednesday, 3 March.
fn behind_on_wednesday(daily: &str) -> Site {
    let mut site = Site::new("2027-02-28T23");
    site.apply("daily", &[&cron(daily)]);
    site.apply("mondays", &[&cron("0 3 * * MON")]);
    site.apply("middle", &["after: [daily]"]);
    site.until("2027-03-02T23");
    site.failing.insert("daily");
    site.until("2027-03-03T12");
    site
}

#[test]
fn due_day_that_the_new_upstream_job_lacks_is_dropped_with_a_warning() {
    for is_paused in [false, true] {
        let mut site = behind_on_wednesday("0 2 * * *");
        site.apply("report", &[&cron("0 12 5 * *"), "after: [middle]"]);
        if is_paused {
            site.pause("middle", "2027-03-04T00");
        }
        let warnings = site.apply("middle", &["after: [mondays]"]);
        assert_contains(&warnings, "default/middle will not run for 2027-03-03T02:00:00Z,");

        // No run of `middle` can stand for that day any more, so nothing may wait for one.
        site.until("2027-03-05T13");
        assert!(!site.health("report").contains("2027-03-03T02"), "{}", site.health("report"));
        assert!(site.cluster.state.tables().open_dates().is_empty());
    }
}

#[test]
fn only_a_day_that_has_had_a_result_runs_without_an_upstream_job_that_lacks_it() {
    for (daily, hour) in [("0 2 * * *", "02"), ("0 0 * * *", "00")] {
        let mut site = behind_on_wednesday(daily);
        let waiting = site.run("middle", &format!("2027-03-03T{hour}"), None);
        site.apply("middle", &["after: [mondays]"]);
        let repeated = site.run("middle", &format!("2027-03-02T{hour}"), None);

        let has_started = |run| site.cluster.state.run(run).started.is_some();
        assert_eq!([waiting, repeated].map(has_started), [false, true], "{daily}");
    }
}

#[test]
fn edit_during_an_upstream_run_for_a_time_that_is_not_shared_reports_nothing() {
    let mut site = Site::new("2027-03-01T00:30");
    site.apply("four", &[&cron("0 */4 * * *")]);
    site.apply("six", &[&cron("0 */6 * * *")]);
    site.apply("both", &["after: [four, six]"]);
    site.hanging.insert("four");
    site.until("2027-03-01T04:05");

    site.apply("both", &["after: [six, four]"]);
    site.until("2027-03-01T04:10");
    assert_eq!(site.health("both"), "");
    assert!(site.cluster.state.tables().open_dates().is_empty());
}

#[test]
fn run_with_other_values_does_not_give_a_job_a_day_that_it_never_had() {
    let mut site = Site::new("2027-03-04T00");
    site.apply("load", &[&cron("0 2 * * MON-FRI")]);
    site.apply("report", &["after: [load]", "params: { customer: { default: all } }"]);
    site.until("2027-03-05T12");
    site.apply("load", &[&cron("0 3 * * MON-FRI")]);

    site.until("2027-03-06T12");
    site.run("report", "2027-03-06T00", Some("x"));
    assert_eq!(site.dates_on("report", "2027-03-06T00"), []);
}

#[test]
fn child_run_with_other_values_does_not_move_the_date_of_its_day() {
    let mut site = Site::new("2027-03-01T00");
    let fields = ["after: [a, b]", "params: { customer: { default: all } }"];
    site.apply("a", &[&cron("0 2 * * *")]);
    site.apply("b", &[&cron("0 7 * * *")]);
    site.apply("report", &fields);
    let call = "tasks: [{ name: c, job: { name: report, params: { customer: x } } }]";
    site.apply("caller", &[&cron("0 5 * * *"), call]);
    site.apply("b", &[&cron("0 6 * * *")]);

    site.until("2027-03-01T12");
    assert_eq!(site.succeeded("report"), ["03-01T02:00"]);
}

#[test]
fn day_for_which_a_new_upstream_job_has_failed_stays_due() {
    let mut site = Site::new("2027-03-01T00");
    site.apply("old", &[&cron("0 9 * * *")]);
    site.apply("broken", &[&cron("0 2 * * *")]);
    site.apply("report", &["after: [old]"]);
    site.until("2027-03-02T00");
    site.failing.insert("broken");
    site.until("2027-03-02T03");
    site.failing.clear();

    site.apply("report", &["after: [broken]"]);
    site.until("2027-03-04T12");
    assert_contains(&site.health("report"), "needs job broken for 2027-03-02T02:00:00Z, which has failed");

    site.apply("report", &["after: [old]"]);
    assert_contains(&site.health("report"), "berth job run default/report --as-of 2027-03-02T02:00:00Z");
}

#[test]
fn dismissal_of_a_failed_date_releases_the_runs_that_allow_gaps() {
    let mut site = Site::new("2027-03-01T00");
    site.apply("load", &[&cron("0 1,3 * * *"), "depends_on_past: true"]);
    site.apply("report", &[&cron("0 6 * * *"), "after: { jobs: [load], allow_gaps: true }"]);
    site.until("2027-03-01T02");
    site.failing.insert("load");
    site.until("2027-03-02T04");
    site.failing.clear();
    assert_eq!(site.succeeded("report"), NOTHING);

    site.dismiss("load");
    assert_eq!(site.succeeded("report"), ["03-01T06:00"]);
}

#[test]
fn retry_does_not_repeat_a_date_that_another_run_has_done() {
    let mut site = Site::new("2027-03-01T00");
    site.apply("load", &[&cron("0 2 * * *"), CUSTOMER]);
    site.failing.insert("load");
    site.until("2027-03-03T12");
    site.failing.clear();

    let [done, under_way, other_values] = ["2027-03-01T02", "2027-03-02T02", "2027-03-03T02"].map(|date| {
        let DateStatus::Failed(run) = site.status("load", date) else { panic!("{date} has not failed") };
        run
    });
    let retry = |site: &mut Site, run, from: &[&str]| {
        let from = from.iter().map(|&task| task.to_owned()).collect();
        let retry = RetryRun { run, from, current: false, downstream: false, repair: None };
        match site.execute(Command::RetryRun(retry)) {
            Reply::Rejected(rejection) => rejection.to_string(),
            _ => String::new(),
        }
    };

    site.backfill("load", &["2027-03-01T02"]);
    assert_contains(&retry(&mut site, done, &[]), "has succeeded for the same date since");
    assert_eq!(retry(&mut site, done, &["t"]), "");

    site.run("load", "2027-03-03T02", Some("acme"));
    assert_eq!(retry(&mut site, other_values, &[]), "");

    site.hanging.insert("load");
    site.backfill("load", &["2027-03-02T02"]);
    assert_contains(&retry(&mut site, under_way, &[]), "is waiting or running for the same date");
}

#[test]
fn retry_of_a_child_run_ignores_the_success_of_its_sibling() {
    let mut site = Site::new("2027-03-01T00");
    site.apply("child", &[]);
    site.apply("early", &[&cron("0 2 * * *"), "tasks: [{ name: call, job: { name: child } }]"]);
    site.failing.insert("child");
    site.until("2027-03-01T03");
    site.failing.clear();
    let state = &site.cluster.state;
    let failed = state.run(state.index().runs_of(site.job("child")).next().unwrap()).id;

    site.run("early", "2027-03-01T02", None);
    site.retry(failed);
    assert_eq!(site.cluster.state.run_result(failed), Some(&EndReason::Succeeded));
}

#[test]
fn remedies_of_one_report_do_not_repeat_each_other() {
    let mut site = Site::new("2027-03-01T00");
    site.apply("load", &[&cron("0 2 * * *")]);
    site.until("2027-03-08T12");
    site.apply("weekly", &[&cron("0 6 * * MON"), "after: [load]"]);

    // The times of 9 and 11 March fail, and that of 10 March falls into a pause.
    site.failing.insert("load");
    site.until("2027-03-09T12");
    site.pause("load", "2027-03-10T12");
    site.until("2027-03-11T12");
    site.failing.clear();
    site.until("2027-03-15T12");

    let health = site.health("weekly");
    assert_contains(&health, "--from 2027-03-09T02:00:00Z --until 2027-03-11T02:00:00Z --mode failed");
    assert_contains(&health, "--from 2027-03-10T02:00:00Z --until 2027-03-10T02:00:00Z --mode failed");
}

#[test]
fn edit_of_after_during_a_run_of_the_former_upstream_job_reports_nothing() {
    let mut site = Site::new("2027-03-01T00");
    site.apply("old", &[&cron("0 2 * * *")]);
    site.apply("new", &[&cron("0 6 * * *")]);
    site.apply("report", &["after: [old]"]);
    site.until("2027-03-02T00");
    site.hanging.insert("old");
    site.until("2027-03-02T02");

    site.apply("report", &["after: [new]"]);
    site.until("2027-03-04T12");
    assert_eq!(site.succeeded("report"), ["03-01T02:00", "03-02T02:00", "03-03T06:00", "03-04T06:00"]);
    assert!(site.sent().iter().all(|sent| sent.starts_with("old")), "{:?}", site.sent());
}

#[test]
fn day_that_an_edit_has_moved_while_it_was_half_joined_runs_once() {
    let mut site = Site::new("2027-02-28T00");
    site.apply("a", &[&cron("0 15 * * *")]);
    site.apply("b", &[&cron("0 2 * * *")]);
    site.apply("both", &["after: [a, b]"]);
    site.until("2027-03-01T12");
    site.apply("a", &[&cron("0 13 * * *")]);
    site.until("2027-03-02T00");
    assert_eq!(site.succeeded("both"), ["02-28T15:00", "03-01T13:00"]);
    assert_eq!(site.sent(), NOTHING);
}

#[test]
fn warning_covers_what_the_missing_run_needs_in_turn() {
    let mut site = Site::new("2027-03-01T12");
    site.apply("load", &[&cron("0 2 * * *")]);
    site.apply("clean", &[&cron("0 8 * * *"), "after: [load]"]);
    let warning = site.apply("report", &[&cron("0 20 * * *"), "after: [clean]"]);
    assert_contains(&warning, "berth job run default/clean --as-of 2027-03-01T08:00:00Z");
    assert_contains(&warning, "berth job run default/load --as-of 2027-03-01T02:00:00Z");
}

#[test]
fn reordering_the_upstream_jobs_leaves_no_date_open() {
    let mut site = Site::new("2027-03-01T00");
    site.apply("a", &[&cron("0 2 * * *")]);
    site.apply("b", &[&cron("0 15 * * *")]);
    site.apply("both", &["after: [a, b]"]);
    site.until("2027-03-01T12");
    site.apply("both", &["after: [b, a]"]);
    site.until("2027-03-02T00");
    assert_eq!((site.succeeded("both"), site.sent()), (vec!["03-01T02:00".to_owned()], Vec::new()));
}

#[test]
fn day_means_all_of_its_times_and_a_timestamp_only_one() {
    let mut site = Site::new("2027-03-09T23");
    site.apply("load", &[&cron("0 */6 * * *")]);
    site.apply("day", &[&wait_for("load", "2027-03-10")]);
    site.apply("time", &[&wait_for("load", "2027-03-10T19:00:00Z")]);
    site.failing.insert("load");
    site.until("2027-03-10T13");
    site.failing.clear();
    site.until("2027-03-10T20");

    let [day, time] = ["day", "time"].map(|job| site.run(job, "2027-03-10T00", None));
    assert_eq!([day, time].map(|run| site.cluster.result_of(run)), [None, Some(EndReason::Succeeded)]);

    site.backfill("load", &["2027-03-10T12", "2027-03-10T00", "2027-03-10T06"]);
    assert_eq!(site.cluster.result_of(day), Some(EndReason::Succeeded));
}

#[test]
fn waiting_task_follows_an_edit_of_the_schedule_that_its_job_has_or_inherits() {
    for awaited in ["load", "next"] {
        let mut site = Site::new("2027-03-09T00");
        site.apply("load", &[&cron("0 20 * * *")]);
        site.apply("next", &["after: [load]"]);
        site.apply("report", &[&wait_for(awaited, "2027-03-10")]);
        site.until("2027-03-10T08");
        let run = site.run("report", "2027-03-10T00", None);

        site.apply("load", &[&cron("0 10 * * *")]);
        assert_eq!(site.cluster.result_of(run), None);
        site.until("2027-03-10T11");
        assert_eq!(site.cluster.result_of(run), Some(EndReason::Succeeded), "{awaited}");
    }
}

#[test]
fn waiting_task_gets_the_day_that_an_edit_has_made_up_for() {
    let mut site = Site::new("2027-03-09T00");
    site.apply("load", &[&cron("0 20 * * *")]);
    site.apply("report", &[&wait_for("load", "2027-03-10")]);
    site.until("2027-03-10T08");
    let run = site.run("report", "2027-03-10T00", None);

    site.apply("load", &[&cron("0 2 * * *")]);
    assert_eq!(site.succeeded("load"), ["03-09T20:00", "03-10T02:00"]);
    assert_eq!(site.cluster.result_of(run), Some(EndReason::Succeeded));
}

#[test]
fn weekly_job_needs_the_times_that_its_upstream_job_inherits() {
    let mut site = Site::new("2027-03-01T12");
    site.apply("extract", &[&cron("0 2 * * *")]);
    site.apply("transform", &["after: [extract]"]);
    site.apply("weekly", &[&cron("0 6 * * MON"), "after: [transform]"]);
    site.apply("lenient", &[&cron("0 2 * * MON"), "after: { jobs: [transform], allow_gaps: true }"]);

    site.until("2027-03-03T12");
    site.pause("extract", "2027-03-04T12");
    site.until("2027-03-08T12");
    assert_eq!(site.succeeded("lenient"), ["03-08T02:00"]);
    assert_contains(&site.health("weekly"), "berth job run default/extract --as-of 2027-03-04T02:00:00Z");

    site.run("extract", "2027-03-04T02", None);
    assert_eq!(site.succeeded("weekly"), ["03-08T06:00"]);
}

#[test]
fn failed_run_stays_failed_when_its_input_is_replaced() {
    let mut site = Site::new("2027-03-01T00");
    site.apply("load", &[&cron("0 2 * * *")]);
    site.apply("report", &["after: [load]"]);
    site.failing.insert("report");
    site.until("2027-03-01T03");
    site.run("load", "2027-03-01T02", None);

    let DateStatus::Failed(id) = site.status("report", "2027-03-01T02") else { panic!() };
    let state = &site.cluster.state;
    let run = state.run(state.run_with_id(id).unwrap());
    assert!(matches!(run.state, RunState::Ended { .. }) && !run.is_stale());

    let notes = notes_for_rerun(state, &mut ScheduleCache::default(), site.job("load"), run.logical_date);
    assert_contains(&notes.concat(), &format!("berth run retry {id}"));

    // The retry keeps nothing that was made from the former input.
    site.failing.clear();
    site.retry(id);
    let outcome =
        site.cluster.state.tables().outcomes().get(&(site.job("report"), timestamp("2027-03-01T02")));
    assert!(outcome.is_some_and(|outcome| outcome.succeeded && !outcome.stale));
}

#[test]
fn retry_that_builds_on_earlier_work_stays_stale() {
    let tasks = [
        "sql: { connection: db, run: 'DELETE FROM t' }",
        "remote: { kind: livy, url: 'https://livy:8998', body: '{}' }",
        "transfer: { from: 'file:///a', to: 'file:///b' }",
    ];
    for task in tasks {
        let mut site = Site::new("2027-03-01T00");
        site.apply("load", &[&cron("0 2 * * *")]);
        site.apply(
            "report",
            &["after: [load]", &format!("tasks: [{{ name: t, retry: {{ max_attempts: 1 }}, {task} }}]")],
        );
        site.failing.insert("report");
        site.until("2027-03-01T03");
        site.run("load", "2027-03-01T02", None);

        let status = site.status("report", "2027-03-01T02");
        let DateStatus::Failed(id) = status else { panic!("{task}: {status:?}") };
        site.failing.clear();
        site.retry(id);
        let state = &site.cluster.state;
        assert!(state.run(state.run_with_id(id).unwrap()).is_stale(), "{task}");
    }
}
