//! Tests that an edit of a schedule, a holiday, a pause or a rerun neither repeats a period nor drops one.

use berth_types::command::UpdateMask;
use berth_types::job_spec::Overlap;
use berth_types::time::business::BusinessCalendar;

use super::*;
use crate::due::{Handover, handover, next_times};

impl Site {
    fn set_holidays(&mut self, holidays: &[&str]) {
        let holidays = Vec::from_iter(holidays.iter().map(ToString::to_string));
        self.execute(Command::SetCalendar {
            tenant: "default".into(),
            name: "de".into(),
            calendar: BusinessCalendar::parse(&[], &holidays).unwrap(),
            mask: UpdateMask::of(&["holidays"]),
        });
    }

    fn next_time(&mut self, job: &str) -> Timestamp {
        let job = self.job(job);
        next_times(&self.cluster.state, &mut self.calendar, job, 1)[0]
    }
}

#[test]
fn moving_a_time_across_the_present_runs_its_period_once() {
    // 2027-03-10 is a Wednesday.
    for (old, new, until, expected) in [
        ("0 2 * * *", "0 14 * * *", "2027-03-12", vec!["03-10T02:00", "03-11T14:00"]),
        ("0 14 * * *", "0 2 * * *", "2027-03-12", vec!["03-10T02:00", "03-11T02:00"]),
        ("0 2 * * MON", "0 2 * * FRI", "2027-03-20", vec!["03-08T02:00", "03-19T02:00"]),
        ("0 2 * * FRI", "0 2 * * MON", "2027-03-20", vec!["03-08T02:00", "03-15T02:00"]),
        ("0 2 5 * *", "0 2 20 * *", "2027-04-30", vec!["03-05T02:00", "04-20T02:00"]),
        ("0 2 20 * *", "0 2 5 * *", "2027-04-30", vec!["03-05T02:00", "04-05T02:00"]),
    ] {
        let mut site = Site::new("2027-02-01T00:10");
        site.apply("load", &[&cron(old)]);
        site.apply("report", &["after: [load]"]);
        site.until("2027-03-10T08");
        let earlier = site.succeeded("load").len()
            - usize::from(site.succeeded("load").contains(&expected[0].to_owned()));

        site.apply("load", &[&cron(new)]);
        let load = site.job("load");
        let effect = handover(&site.cluster.state, &mut site.calendar, load);
        assert!(matches!(effect, Some(Handover::LeftOut(_) | Handover::MadeUp(_))), "{old} to {new}");
        assert_eq!(site.next_time("load").rfc3339()[5..16], *expected[1], "{old} to {new}");

        site.until(until);
        assert_eq!(site.succeeded("load")[earlier..], expected, "{old} to {new}");
        assert_eq!(site.succeeded("report"), site.succeeded("load"), "{old} to {new}");
        assert_eq!(site.sent(), NOTHING);
    }
}

#[test]
fn moving_a_time_back_and_forth_runs_its_day_once() {
    let mut site = Site::new("2027-03-01T00:10");
    site.apply("load", &[&cron("0 14 * * *")]);
    site.until("2027-03-02T08");
    for hour in [2, 14, 5, 20] {
        site.apply("load", &[&cron(&format!("0 {hour} * * *"))]);
    }
    site.until("2027-03-04");
    assert_eq!(site.succeeded("load"), ["03-01T14:00", "03-02T02:00", "03-03T20:00"]);
}

#[test]
fn first_day_of_a_new_job_runs_once_whichever_way_its_time_is_corrected() {
    for (hours, expected) in
        [(&[14, 2][..], "03-01T02:00"), (&[2, 14], "03-01T14:00"), (&[14, 2, 5], "03-01T02:00")]
    {
        let mut site = Site::new("2027-03-01T08");
        for hour in hours {
            site.apply("load", &[&cron(&format!("0 {hour} * * *"))]);
        }
        site.until("2027-03-02");
        assert_eq!(site.succeeded("load"), [expected], "{hours:?}");
    }
}

#[test]
fn follower_keeps_up_when_a_job_that_ran_every_second_becomes_daily() {
    let mut site = Site::new("2027-03-01T00");
    site.apply("load", &["schedule: { every: 1s }"]);
    site.apply("report", &["after: [load]"]);
    site.cluster.sleep(Millis::from_secs(1));
    site.settle();

    site.apply("load", &[&cron("0 2 * * *")]);
    site.failing.insert("load");
    site.until("2027-03-01T02:01");
    assert_eq!(site.cluster.state.ledger(site.job("report")).unwrap().retry_at, None);
    assert_contains(&site.health("report"), "needs job load for 2027-03-01T02:00:00Z, which has failed");
}

#[test]
fn single_time_runs_again_when_it_is_moved() {
    let mut site = Site::new("2027-03-01T00:10");
    site.apply("once", &["schedule: { at: '2027-03-01T02:00:00Z' }"]);
    site.until("2027-03-01T03");
    site.apply("once", &["schedule: { at: '2027-03-01T04:00:00Z' }"]);
    site.until("2027-03-02");
    assert_eq!(site.succeeded("once"), ["03-01T02:00", "03-01T04:00"]);
}

#[test]
fn holiday_that_is_declared_or_withdrawn_afterward_leaves_one_close_in_its_month() {
    let close = "schedule: { cron: '0 6 * * *', business_days: { calendar: de, of_month: 2 } }";
    for (before, after, first) in
        [(&[][..], &["2027-03-02"][..], "03-02T06:00"), (&["2027-03-02"], &[], "03-02T06:00")]
    {
        let mut site = Site::new("2027-02-27T00:10");
        site.set_holidays(before);
        site.apply("close", &[close]);
        site.apply("report", &["after: [close]"]);
        site.until("2027-03-02T12");

        site.set_holidays(after);
        assert_eq!(site.next_time("close"), timestamp("2027-04-02T06"));
        site.until("2027-04-10");
        assert_eq!(site.succeeded("close"), [first, "04-02T06:00"]);
        assert_eq!(site.succeeded("report"), [first, "04-02T06:00"]);
        assert_eq!(site.sent(), NOTHING);
    }
}

#[test]
fn time_whose_start_has_rolled_past_a_pause_runs() {
    let payroll = "schedule: { cron: '0 6 15 * *', business_days: { calendar: de, roll: next } }";
    for (resumed, expected) in [("2027-03-16T05", &["03-15T06:00"][..]), ("2027-03-16T07", &[])] {
        let mut site = Site::new("2027-03-01T00:10");
        site.set_holidays(&["2027-03-15"]);
        site.apply("payroll", &[payroll]);
        site.apply("payslips", &["after: [payroll]"]);
        site.until("2027-03-14");
        site.pause("payroll", resumed);

        site.until("2027-03-16T05:30");
        assert_eq!(site.succeeded("payroll"), NOTHING);
        site.until("2027-03-20");
        assert_eq!(site.succeeded("payroll"), expected);
        assert_eq!(site.succeeded("payslips"), expected);
    }
}

#[test]
fn edit_just_as_a_time_is_due_uses_up_its_count_once() {
    let schedule = |minute: u8| format!("schedule: {{ cron: '{minute} * * * *', count: 3 }}");
    let mut site = Site::new("2027-03-01T00:10");
    site.apply("probe", &[&schedule(0)]);
    site.until("2027-03-01T01:30");

    site.cluster.now = timestamp("2027-03-01T02");
    site.apply("probe", &[&schedule(30)]);
    site.until("2027-03-02");
    assert_eq!(site.succeeded("probe"), ["03-01T01:00", "03-01T02:00", "03-01T02:30"]);
}

#[test]
fn default_overlap_queues_the_times_that_no_later_run_makes_up_for() {
    let command =
        |argument: &str| format!("tasks: [{{ name: t, exec: {{ command: [echo, '{argument}'] }} }}]");
    for (schedule, rest, expected) in [
        ("{ cron: '0 2 * * *' }", WORK.to_owned(), Overlap::BufferAll),
        ("{ cron: 'H H * * MON' }", WORK.to_owned(), Overlap::BufferAll),
        ("{ cron: ['0 2 * * MON-FRI', '0 6 * * SAT'] }", WORK.to_owned(), Overlap::BufferAll),
        ("{ cron: '0 30 22 * * *', timezone: America/New_York }", WORK.to_owned(), Overlap::BufferAll),
        ("{ every: 36h }", WORK.to_owned(), Overlap::BufferAll),
        ("{ cron: '0 2,14 * * *' }", WORK.to_owned(), Overlap::Skip),
        ("{ cron: ['0 2 * * *', '0 14 1 * *'] }", WORK.to_owned(), Overlap::Skip),
        ("{ every: 5m }", command("${run.date}"), Overlap::Skip),
        ("{ every: 5m }", command("${run.date:%H}"), Overlap::Skip),
        ("{ every: 1h }", command("${run.date:%H}"), Overlap::BufferAll),
        ("{ every: 5m }", command("${run.logical_date}"), Overlap::BufferAll),
        ("{ every: 5m }", command("$BERTH_LOGICAL_DATE"), Overlap::BufferAll),
        (
            "{ every: 1h }",
            format!("params: {{ at: {{ default: '${{run.logical_date}}' }} }}\n{WORK}"),
            Overlap::BufferAll,
        ),
        ("{ every: 1h }", format!("after: [load]\n{WORK}"), Overlap::BufferAll),
        ("{ cron: '0 2 * * *' }", format!("concurrency: 2\n{WORK}"), Overlap::BufferAll),
        ("{ cron: '0 2 * * *' }", format!("concurrency: {{ overlap: skip }}\n{WORK}"), Overlap::Skip),
    ] {
        let spec = parse_job("job", &format!("schedule: {schedule}\n{rest}"));
        assert_eq!(spec.schedule.unwrap().overlap, expected, "{schedule} {rest}");
    }
}

#[test]
fn whole_day_that_overlap_has_skipped_is_reported_unless_a_daily_job_asks_for_that() {
    for (expression, is_rollback, last) in [
        ("0 */8 * * *", false, Some("2027-03-02T16")),
        ("0 16 * * *", true, Some("2027-03-02T16")),
        ("0 16 * * *", false, None),
    ] {
        let mut site = Site::new("2027-03-01T00:10");
        site.apply("sync", &[&cron(expression), "concurrency: { overlap: skip }"]);
        let spec = Some(site.cluster.state.spec_of(site.job("sync")).into());
        site.execute(Command::Submit(Submit {
            tenant: "default".into(),
            job: "sync".into(),
            spec,
            is_rollback,
            ..Submit::default()
        }));
        site.hanging.insert("sync");
        site.until("2027-03-03T01");

        site.hanging.clear();
        let attempt = site.cluster.state.index().live_attempts().next().unwrap();
        site.cluster.end(attempt, EndReason::Succeeded);
        site.until("2027-03-09");

        let Some(last) = last else {
            assert_eq!(site.health("sync"), "");
            continue;
        };
        assert_contains(
            &site.health("sync"),
            "2027-03-02T16:00:00Z was skipped by `overlap`, so that day has had no run",
        );
        site.run("sync", last, None);
        assert_eq!(site.health("sync"), "");
    }
}
