//! Tests that a job's history is as long as backfills and the jobs after it need.

use berth_state::runs::ALL_DATES;
use berth_types::model::OutcomeKind;
use berth_types::reason::SkipReason;
use berth_types::time::RequestedDate;

use super::*;
use crate::backfill::{self, Mode, Request};

impl Site {
    /// Returns a site that does not check its whole state after each of its many commands.
    fn large(now: &str) -> Site {
        let mut site = Site::new(now);
        site.cluster = site.cluster.with_state(site.cluster.state.clone()).without_checks();
        site
    }

    /// Does what `berth job backfill` does, and returns the number of dates.
    fn backfill_from(&mut self, job: &str, from: &str, mode: Mode) -> usize {
        let request = Request {
            from: RequestedDate::parse(from).unwrap(),
            until: None,
            mode,
            no_downstream: false,
            key: berth_types::model::ParamsKey::DEFAULTS,
        };
        let handle = self.job(job);
        let selection =
            backfill::select(&self.cluster.state, &mut self.calendar, handle, request, self.cluster.now)
                .unwrap();

        // Each change of a backfill hashes all of its dates, which is slow in a debug build.
        for dates in selection.dates.chunks(200) {
            self.execute(Command::Backfill(BackfillRequest {
                tenant: "default".into(),
                job: job.into(),
                logical_dates: dates.to_vec(),
                max_parallel: 50,
                no_downstream: false,
                rerun: mode == Mode::All,
                params: [].into(),
            }));
        }
        selection.dates.len()
    }

    fn successes(&self, job: &str) -> usize {
        self.cluster
            .state
            .outcomes_in(self.job(job), ALL_DATES)
            .filter(|(_, outcome)| outcome.succeeded)
            .count()
    }
}

#[test]
fn follower_that_depends_on_its_past_runs_every_date_of_a_long_backfill() {
    let mut site = Site::large("2027-03-01T00:10");
    site.apply("load", &[&cron("0 * * * *")]);
    site.apply("balance", &["after: [load]", "depends_on_past: true"]);

    // Its waiting runs outnumber the outcomes that have records of their own.
    site.hanging.insert("balance");
    assert_eq!(site.backfill_from("load", "2026-12-01T01:00", Mode::Missing), 2160);
    site.hanging.clear();
    let attempt = site.cluster.state.index().live_attempts().next().unwrap();
    site.cluster.end(attempt, EndReason::Succeeded);
    site.settle();

    assert_eq!((site.successes("balance"), site.health("balance")), (2160, String::new()));
    berth_state::invariants::check(&site.cluster.state).unwrap();
}

#[test]
fn ten_years_can_be_backfilled_followed_later_and_repaired() {
    const DAYS: usize = 3652;
    let mut site = Site::large("2027-03-01T00:10");
    site.apply("load", &[&cron_in("0 2 * * *", "Europe/Berlin")]);

    site.failing.insert("load");
    site.run("load", "2018-06-01T00", None);
    site.failing.clear();
    assert_eq!(site.backfill_from("load", "2017-03-01", Mode::Missing), DAYS - 1);
    assert!(site.cluster.state.tables().outcome_spans().len() < 30);
    assert_eq!(site.cluster.state.tables().outcomes().len(), 1500);

    assert_eq!(site.backfill_from("load", "2017-03-01", Mode::Failed), 1);
    site.apply("report", &["after: [load]"]);
    assert_eq!(site.backfill_from("report", "2017-03-01", Mode::Missing), DAYS);

    assert_eq!([site.successes("load"), site.successes("report")], [DAYS; 2]);
    assert_eq!(site.backfill_from("report", "2017-03-01", Mode::Failed), 0);
    assert_eq!(site.sent(), NOTHING);
    berth_state::invariants::check(&site.cluster.state).unwrap();
}

#[test]
fn dates_beyond_those_that_a_job_lists_stay_owed_and_reported() {
    let mut site = Site::large("2027-03-01T00:00");
    site.apply("load", &[&cron("* * * * *")]);
    site.apply("report", &["after: [load]"]);

    site.failing.insert("load");
    for _ in 0..1100 {
        site.cluster.sleep(Millis::from_secs(60));
        site.work();
    }
    site.failing.clear();
    site.settle();
    assert_eq!(open_dates(&site.cluster.state, site.job("report")).count(), 1000);
    assert_contains(&site.health("report"), "--from 2027-03-01T00:01:00Z");

    assert_eq!(site.backfill_from("load", "2027-03-01T01:00", Mode::Failed), 1041);
    assert_contains(&site.health("report"), "--from 2027-03-01T00:01:00Z --until 2027-03-01T00:59:00Z");
    assert_eq!(site.backfill_from("load", "2027-03-01T00:01", Mode::Failed), 59);
    assert_eq!((site.successes("report"), site.health("report")), (1100, String::new()));
    assert!(site.cluster.state.tables().owed_ranges().is_empty());
}

#[test]
fn day_that_no_upstream_job_has_run_for_has_a_reason_and_can_still_run() {
    let mut site = Site::new("2027-03-01T00:10");
    site.apply("load", &[&cron("0 2 * * *")]);
    site.apply("clean", &["after: [load]"]);
    site.apply("report", &["after: [clean]"]);
    site.pause("load", "2027-03-02");
    site.until("2027-03-03");

    for job in ["clean", "report"] {
        let outcome = site.cluster.state.outcome(site.job(job), timestamp("2027-03-01T02")).unwrap();
        assert_eq!(outcome.kind, OutcomeKind::Skipped(SkipReason::NotTriggered));
    }
    assert_eq!(site.sent(), NOTHING);

    site.run("load", "2027-03-01T02", None);
    assert_eq!(site.succeeded("report"), ["03-01T02:00", "03-02T02:00"]);
}
