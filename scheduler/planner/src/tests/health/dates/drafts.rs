//! Stranded runs of jobs that were run from a spec, but never applied.

use berth_state::testing::submit;
use berth_types::command::reply::Reply;
use berth_types::command::{Command, ResolvedData, Submit};
use berth_types::fixtures::timestamp;
use berth_types::id::RequestId;

use super::{NOTHING, Site, WORK, assert_contains, cron, wait_for};
use crate::tests::parse_job;

impl Site {
    /// Does what `berth job run FILE --as-of DATE` does.
    fn run_file(&mut self, name: &str, fields: &[&str], date: &str) {
        let mut text = fields.join("\n") + "\nnotify: ops\n";
        if !text.contains("tasks:") {
            text += WORK;
        }

        let spec = parse_job(name, &text);
        let facts = spec.data.as_ref().map(|_| ResolvedData::default());
        let Command::Submit(request) = submit(spec, Some(RequestId(self.cluster.index.into()))) else {
            unreachable!()
        };
        let reply = self.execute(Command::Submit(Submit { facts, as_of: Some(timestamp(date)), ..request }));
        assert!(matches!(reply, Reply::Submitted { .. }), "{reply:?}");
    }
}

/// `load` has no run for February 28, and has failed for March 1.
fn site_with_failed_load() -> Site {
    let mut site = Site::new("2027-03-01T00");
    site.apply("load", &[&cron("0 2 * * *")]);
    site.apply("child", &["after: [load]"]);
    site.failing.insert("load");
    site.until("2027-03-01T12");
    site.failing.clear();
    site.dismiss("child");
    site
}

#[test]
fn stranded_run_of_a_draft_is_reported_until_its_remedy_has_run() {
    let daily = cron("0 2 * * *");
    let waits = wait_for("load", "${run.date}");
    let calls = "tasks: [{ name: c, job: { name: child } }]";
    let drafts = [&["after: [load]"][..], &[&daily, "after: [load]"], &[&waits], &[calls]];

    for fields in drafts {
        for (date, problem) in [("2027-03-01T02", "which has failed"), ("2027-02-28T02", "which has no run")]
        {
            let mut site = site_with_failed_load();
            site.run_file("tried", fields, date);
            assert_contains(&site.health("tried"), problem);

            site.follow_remedies("tried");
            assert_eq!(site.succeeded("tried").len(), 1, "{fields:?}");
            assert_eq!(site.health("tried"), "");
        }
    }
}

#[test]
fn stranded_run_of_a_draft_is_sent_and_can_be_dismissed() {
    let mut site = Site::new("2027-03-01T00");
    site.apply("load", &[&cron("0 2 * * *")]);
    site.run_file("tried", &["after: [load]"], "2027-02-28T02");
    assert_eq!(site.sent(), ["tried late"]);

    site.follow_alternative("tried");
    assert_eq!(site.sent(), ["tried late", "tried resolved"]);
    assert!(site.cluster.state.index().active_runs().is_empty());
}

#[test]
fn draft_that_waits_for_another_draft_is_reported_when_the_time_has_passed() {
    let mut site = Site::new("2027-03-01T00");
    site.run_file("load", &[&cron("0 2 * * *")], "2027-02-27T02");
    site.run_file("tried", &["after: [load]"], "2027-03-01T02");
    assert_eq!(site.sent(), NOTHING);

    site.until("2027-03-01T03");
    assert_contains(&site.health("tried"), "needs job load for 2027-03-01T02:00:00Z, which has no run");
    site.follow_remedies("tried");
    assert_eq!(site.succeeded("tried"), ["03-01T02:00"]);
}

#[test]
fn draft_behind_its_own_failed_date_is_stalled_only_while_a_run_waits() {
    let mut site = Site::new("2027-03-01T00");
    let fields = [&cron("0 2 * * *"), "depends_on_past: true"];
    site.failing.insert("tried");
    site.run_file("tried", &fields, "2027-02-26T02");
    assert_eq!(site.health("tried"), "");

    site.failing.clear();
    site.run_file("tried", &fields, "2027-02-27T02");
    assert_contains(&site.health("tried"), "its date 2027-02-26T02:00:00Z has failed");
    site.follow_remedies("tried");
    assert_eq!((site.succeeded("tried").len(), site.health("tried")), (2, String::new()));
}

#[test]
fn draft_that_nothing_can_admit_or_that_is_deadlocked_is_reported() {
    let mut site = Site::new("2027-03-01T00");
    site.cluster.set_semaphore("db", 1);
    site.apply("load", &[&cron("0 2 * * *"), "semaphores: [db]"]);
    site.run_file("holder", &["semaphores: [db]", &wait_for("load", "${run.date}")], "2027-03-01T00");
    site.run_file("wide", &["semaphores: { db: 2 }"], "2027-03-01T00");
    site.until("2027-03-01T03");

    assert_contains(&site.health("holder"), "waits for itself");
    assert_contains(&site.health("wide"), "semaphore `db` is too small");
}

#[test]
fn draft_owes_no_dates_of_its_upstream_jobs() {
    let mut site = Site::new("2027-03-01T00");
    site.apply("load", &[&cron("0 2 * * *")]);
    site.until("2027-03-01T03");
    site.run_file("tried", &["after: [load]"], "2027-03-01T02");

    site.failing.insert("load");
    site.until("2027-03-06T03");
    assert_eq!((site.health("tried"), site.sent().len()), (String::new(), 0));
}
