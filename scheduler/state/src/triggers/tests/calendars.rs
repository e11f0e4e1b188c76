//! Tests of schedules with business calendars. 1 January 2027 is a Friday.
//!
//! Plain numbers are days of that January. The 1st is a holiday, so the first business day is Monday the 4th,
//! and the 9th and 10th are a weekend.
//!
//! `apply(name, days, rule, after)` takes the day field of a cron expression, options of `business_days`, and
//! further YAML fields of the job. `roll` moves a run from a closed day to the next or previous business day.
//! `dates()` lists the logical dates of all runs, which are their times before any roll.

use berth_calendar::ScheduleCache;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{Command, UpdateMask};
use berth_types::fixtures::timestamp;
use berth_types::model::RunState;
use berth_types::time::Timestamp;
use berth_types::time::business::BusinessCalendar;

use crate::due;
use crate::testing::{Cluster, parse_job, submit};

struct Office {
    cluster: Cluster,
    cache: ScheduleCache,
}

impl Office {
    fn new() -> Office {
        let mut office = Office { cluster: Cluster::new(), cache: ScheduleCache::default() };
        office.cluster.now = timestamp("2026-12-31T12");
        office.set_holidays(&[1]);
        office
    }

    fn set_holidays(&mut self, days: &[u8]) {
        let holidays: Vec<String> = days.iter().map(|day| format!("2027-01-{day:02}")).collect();
        let calendar = BusinessCalendar::parse(&[], &holidays).unwrap();
        let command = Command::SetCalendar {
            tenant: "default".into(),
            name: "de".into(),
            calendar,
            mask: UpdateMask::all(),
        };
        assert_eq!(self.cluster.execute(command), Reply::Done);
    }

    /// Applies a job that is scheduled for 06:00 on these days of the month.
    fn apply(&mut self, name: &str, days: &str, rule: &str, after: &str) -> Reply {
        let schedule = format!("cron: '0 6 {days} * *', business_days: {{ calendar: de, {rule} }}");
        let fields = format!(
            "schedule: {{ {schedule} }}\nconcurrency: unlimited\n{after}\ntasks: [{{ name: t, fake: {{}} }}]"
        );
        self.cluster.execute(submit(parse_job(name, &fields), None))
    }

    /// Does the leader's work at noon on each of these days.
    fn pass(&mut self, days: impl IntoIterator<Item = u8>) {
        for day in days {
            self.cluster.now = timestamp(&format!("2027-01-{day:02}T12"));
            self.cluster.advance_all();
            while let fires = due::fires(&self.cluster.state, &mut self.cache, self.cluster.now, usize::MAX)
                && !fires.is_empty()
            {
                self.cluster.execute(Command::Fire(fires));
            }
        }
    }

    fn dates(&self) -> Vec<Timestamp> {
        self.cluster.state.tables().runs().iter().map(|(_, run)| run.logical_date).collect()
    }
}

fn morning(day: u8) -> Timestamp {
    timestamp(&format!("2027-01-{day:02}T06"))
}

#[test]
fn runs_on_the_first_fourth_and_last_business_day() {
    let mut office = Office::new();
    office.apply("close", "*", "of_month: [1, 4, -1]", "");
    office.pass(1..=31);
    assert_eq!(office.dates(), [4, 7, 29].map(morning));
}

#[test]
fn edit_reschedules_more_jobs_than_fit_in_one_entry() {
    let mut office = Office::new();
    for number in 0..20 {
        office.apply(&format!("j{number}"), "*", "of_month: 1", "");
    }
    office.pass([1]);

    // One log entry cannot reschedule 20 jobs with this budget, so work remains queued. The first business
    // day becomes the 5th.
    office.cluster.state.limits.transitions = 8;
    office.set_holidays(&[1, 4]);
    assert_eq!(office.cluster.state.tenants_with_work().count(), 1);
    office.pass(2..=6);
    assert_eq!(office.dates(), [morning(5); 20]);
}

#[test]
fn edit_invalidates_decisions_in_flight() {
    let mut office = Office::new();
    office.apply("daily", "*", "", "");
    office.cluster.now = morning(4);
    let fires = due::fires(&office.cluster.state, &mut office.cache, morning(4), usize::MAX);
    office.set_holidays(&[1, 4]);

    // `rejected` lists positions in `fires`.
    assert_eq!(office.cluster.execute(Command::Fire(fires)), Reply::Fired { rejected: vec![0] });
}

#[test]
fn run_that_an_edit_moves_into_the_past_is_caught_up() {
    let mut office = Office::new();
    office.apply("payroll", "15", "roll: previous", "");
    office.pass([14]);

    // At noon on the 14th, the new holiday moves the run of the 15th to that same morning.
    office.set_holidays(&[1, 15]);
    office.pass(14..=18);
    assert_eq!(office.dates(), [morning(15)]);
}

#[test]
fn edit_does_not_repeat_a_run_that_was_moved_back() {
    let mut office = Office::new();
    office.apply("payroll", "9", "roll: previous", "");
    office.pass([8]);

    // The 10th also rolls back to Friday the 8th, on which the job has already run.
    office.apply("payroll", "10", "roll: previous", "");
    office.pass(8..=12);
    assert_eq!(office.dates(), [morning(9)]);
}

/// Both weekend runs start on Monday or on Friday. Their limits of 12 hours must count from that moved start.
#[test]
fn roll_moves_the_start_and_keeps_the_logical_date() {
    for (roll, start) in [("next", 11), ("previous", 8)] {
        let mut office = Office::new();
        office.apply(
            "close",
            "9,10",
            &format!("roll: {roll}"),
            "queue_timeout: 12h\ndeadline: { after: 12h, cancel: true }",
        );
        let active = |office: &Office| {
            office
                .cluster
                .state
                .tables()
                .runs()
                .iter()
                .filter(|(_, run)| run.state == RunState::Active)
                .count()
        };
        office.pass(1..start);
        assert_eq!(active(&office), 0, "{roll}");
        office.pass([start]);
        assert_eq!(active(&office), 2, "{roll}");
        office.pass(start..=20);
        assert_eq!(office.dates(), [9, 10].map(morning), "{roll}");
    }
}

#[test]
fn window_join_expects_no_upstream_run_on_a_holiday() {
    let mut office = Office::new();
    office.set_holidays(&[1, 6]);
    office.apply("daily", "*", "", "");
    office.apply("report", "1,9", "roll: next", "after: [daily]");
    office.pass(1..=11);

    // The report for the 9th covers the business days since the report for the 1st.
    let intervals = due::intervals(&office.cluster.state, &mut office.cache).into_iter();
    let interval = intervals.max_by_key(|found| found.interval.from).unwrap().interval;
    assert_eq!((interval.from, interval.times.concat()), (morning(1), [4, 5, 7, 8].map(morning).into()));
}

#[test]
fn a_job_never_lacks_its_calendar() {
    let mut office = Office::new();
    office.apply("daily", "*", "", "");
    let delete = || Command::DeleteCalendar { tenant: "default".into(), name: "de".into() };
    assert!(matches!(office.cluster.execute(delete()), Reply::Rejected(Rejection::InUse(_))));
    office.cluster.execute(Command::DeleteJob { tenant: "default".into(), job: "daily".into() });
    assert_eq!(office.cluster.execute(delete()), Reply::Done);
    assert!(matches!(office.apply("daily", "*", "", ""), Reply::Rejected(Rejection::UnknownCalendar { .. })));
}
