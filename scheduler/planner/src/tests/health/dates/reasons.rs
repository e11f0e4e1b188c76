//! The reasons of single steps and the notes of a job, which must agree with its health and not repeat it.

use super::{Site, assert_contains, cron, wait_for};
use crate::explain::step_wait_reason;
use crate::health::{is_in_health, notes_for_ad_hoc_run, unreported};

impl Site {
    /// Returns the reason of the first step of a job's oldest unfinished run, and whether its health repeats that.
    fn reason(&self, job: &str) -> (String, bool) {
        let state = &self.cluster.state;
        let step = state.run(state.index().active_runs_of(self.job(job)).next().unwrap()).first_step;
        let reason = step_wait_reason(state, step).unwrap();
        (reason.to_string(), is_in_health(state, state.step(step), &reason))
    }
}

#[test]
fn step_has_the_cause_and_the_remedy_of_its_job() {
    let daily = cron("0 3 * * *");
    let waits = wait_for("clean", "${run.date}");
    for fields in [[daily.as_str(), "after: [clean]"], [&daily, &waits]] {
        let mut site = Site::new("2027-03-01T00");
        site.apply("load", &[&cron("0 2 * * *")]);
        site.apply("clean", &["after: [load]"]);
        site.apply("report", &fields);
        site.failing.insert("load");
        site.until("2027-03-01T04");

        let (reason, is_repeated) = site.reason("report");
        assert_contains(
            &reason,
            "needs job load for 2027-03-01T02:00:00Z, which has failed; run `berth run retry",
        );
        assert_contains(&site.health("report"), &reason);
        assert!(is_repeated);
    }
}

#[test]
fn failure_is_either_in_the_health_of_a_job_or_in_its_notes() {
    let mut site = Site::new("2027-03-01T00");
    site.apply("load", &[&cron("0 2 * * *")]);
    site.apply("report", &["after: [load]"]);
    site.failing.insert("load");
    site.until("2027-03-01T04");
    let [load, report] = [site.job("load"), site.job("report")];
    assert_contains(&site.health("report"), "which has failed");
    assert_eq!(unreported(&site.cluster.state, &mut site.calendar, report, site.cluster.now), []);

    let notes = notes_for_ad_hoc_run(&site.cluster.state, &mut site.calendar, load, site.cluster.now);
    assert_contains(
        &notes.concat(),
        "default/report still waits: the run for 2027-03-01T02:00:00Z needs job load",
    );
}
