//! Which runs of several upstream jobs belong together.
//!
//! - A logical date is the time that a run is for, here in minutes since the Unix epoch. The clock of `Jobs`
//!   begins at `START`, which is minute 600 or 10:00, so small dates lie in the past.
//! - `start(job, date, force)` requests a manual run. A forced run ignores dependencies and concurrency
//!   limits.
//! - `backfill(job, dates, max_parallel, rerun)` requests a run per date. `rerun` also repeats successful
//!   dates.
//! - `drain(job)` lets the job's runs succeed until none is in progress, and returns their dates. `end_next`
//!   ends only the one with the oldest date.
//! - `start_for(job, customer, date)` also sets the parameter `customer`, and `customers(job)` lists its
//!   values in the runs in progress.
//! - Sleeping for 400 days deletes the finished runs, and leaves only the outcomes of their dates.

use std::collections::BTreeSet;

use berth_types::model::ParamsKey;
use proptest::prelude::*;

use super::facts::{TASK, parsed};
use super::*;
use crate::health::Remedy;

impl Jobs {
    /// Describes what holds up the dates of a job. These tests record no stalls.
    fn unreported(&self, job: &str) -> Vec<String> {
        let state = &self.cluster.state;
        let found = health::unreported(state, &mut SimpleCalendar, self.handle(job), self.cluster.now);
        found.iter().map(|diagnosis| diagnosis.describe(state)).collect()
    }
}

/// A job whose parameter `customer` has this default. `trigger` is a line of YAML, or empty.
fn per_customer(name: &str, trigger: &str, default: &str) -> JobSpec {
    parsed(name, &[trigger, &format!("params: {{ customer: {{ default: {default} }} }}"), TASK])
}

impl Jobs {
    /// Lets a run for this customer and date 1 succeed.
    fn succeed_for(&mut self, job: &str, customer: &str) {
        let run = self.start_for(job, customer, 1);
        self.end(run, OK);
    }

    /// Returns the status of date 1.
    fn status(&self, job: &str) -> DateStatus {
        self.cluster.state.date_status(self.handle(job), Timestamp(MINUTE))
    }
}

#[test]
fn only_runs_with_equal_parameters_are_joined() {
    let join = per_customer("c", "after: [a, b]", "all");
    let mut jobs = Jobs::new([per_customer("a", "", "all"), per_customer("b", "", "all"), join]);
    jobs.succeed_for("a", "x");
    jobs.succeed_for("a", "y");
    jobs.start("b", Some(1), false);
    jobs.drain("b");
    assert!(jobs.runs("c").is_empty());

    // The outcomes outlast their runs.
    jobs.cluster.sleep(Millis(400 * 24 * 60 * MINUTE));
    jobs.cluster.advance_all();
    jobs.cluster.restore();
    jobs.succeed_for("b", "x");
    assert_eq!(jobs.customers("c"), ["x"]);
    jobs.succeed_for("b", "y");
    assert_eq!(jobs.customers("c"), ["x", "y"]);
}

#[test]
fn remedies_name_the_values_that_are_lacking() {
    const COMMAND: &str = "berth job run default/b --as-of 1970-01-01T00:01:00Z -p customer='y'";
    let join = per_customer("c", "after: [a, b]", "all");
    let mut jobs = Jobs::new([per_customer("a", "", "all"), per_customer("b", "", "all"), join]);
    let b = jobs.handle("b");
    jobs.succeed_for("a", "y");
    jobs.succeed_for("a", "x");
    jobs.succeed_for("b", "x");
    assert!(
        matches!(&jobs.unreported("c")[..], [only] if only.contains(COMMAND)),
        "{:?}",
        jobs.unreported("c")
    );
    assert_eq!(health::remedy_for_failed_values(&jobs.cluster.state, b, Timestamp(MINUTE)), None);

    jobs.start_for("c", "y", 1);
    assert!(jobs.why("c").contains(COMMAND));

    let run = jobs.start_for("b", "y", 1);
    jobs.end(run, BAD);
    let retry = Remedy::Retry(jobs.cluster.state.run(run).id);
    assert!(jobs.why("c").contains(&retry.describe(&jobs.cluster.state)));
    assert_eq!(health::remedy_for_failed_values(&jobs.cluster.state, b, Timestamp(MINUTE)), Some(retry));
}

#[test]
fn outcomes_for_other_parameters_are_bounded_and_deleted_with_their_job() {
    let mut jobs = Jobs::new([per_customer("a", "", "all")]);
    jobs.cluster.state.limits.outcomes_per_upstream_job = 2;
    for customer in ["p", "q", "r", "s", "t"] {
        jobs.succeed_for("a", customer);
    }
    assert_eq!(jobs.cluster.state.tables().other_outcomes().len(), 2);

    jobs.execute(Command::DeleteJob { tenant: "default".into(), job: "a".into() });
    assert!(jobs.cluster.state.tables().other_outcomes().iter().next().is_none());
}

#[test]
fn run_with_the_defaults_of_its_version_settles_its_date() {
    let spec = |default| per_customer("a", "schedule: { every: 1m }", default);
    let mut jobs = Jobs::new([spec("old")]);
    jobs.start_for("a", "old", 1);
    jobs.start_for("a", "new", 2);
    assert_eq!(jobs.drain("a"), [1, 2]);

    // Only date 1 ran with what was the default at the time. Changing the default does not make date 2 done.
    jobs.apply(spec("new"));
    jobs.backfill("a", 1..=2, 1, false);
    assert_eq!(jobs.drain("a"), [2]);
}

#[test]
fn failed_date_is_named_until_its_own_run_is_retried() {
    let same_run = after(job("report"), &["orders", "users"], JoinPolicy::SameRun);
    let window = after(scheduled("report", 1, Overlap::Skip), &["orders", "users"], JoinPolicy::Window);
    for spec in [same_run, window] {
        let mut jobs =
            Jobs::new([scheduled("orders", 1, Overlap::Skip), scheduled("users", 1, Overlap::Skip), spec]);
        jobs.minutes(1);
        jobs.drain("orders");
        let failed = jobs.end_next("users", BAD);
        jobs.start("users", None, false);
        jobs.drain("users");

        let [text] = &jobs.unreported("report")[..] else { panic!("{:?}", jobs.unreported("report")) };
        let remedy = format!("berth run retry {}", jobs.cluster.state.run(failed).id);
        assert!(text.contains("1970-01-01T10:01:00Z") && text.contains(&remedy), "{text}");

        jobs.retry(failed, &[]);
        jobs.drain("users");
        assert_eq!(jobs.running("report"), [START + 1]);
        assert_eq!(jobs.unreported("report"), [""; 0]);
    }
}

#[test]
fn editing_after_keeps_the_successes_of_the_jobs_that_remain() {
    // `a` succeeds before the edit. Columns: the new `after`, and the jobs that must still succeed before `c`
    // runs.
    for (edited, remaining) in
        [(["b", "a"], &["b"][..]), (["x", "a"], &["x"][..]), (["x", "b"], &["b", "x"][..])]
    {
        let join = |upstream: [&str; 2]| after(job("c"), &upstream, JoinPolicy::Latest);
        let mut jobs = Jobs::new([job("a"), job("b"), job("x"), join(["a", "b"])]);
        jobs.start("a", None, false);
        jobs.drain("a");
        jobs.apply(join(edited));

        for name in remaining {
            assert!(jobs.runs("c").is_empty(), "{edited:?}");
            jobs.start(name, None, false);
            jobs.drain(name);
        }
        assert_eq!(jobs.runs("c").len(), 1, "{edited:?}");
    }
}

#[test]
fn success_for_one_customer_does_not_hide_the_failure_for_another() {
    for results in [[("x", BAD), ("y", OK)], [("y", OK), ("x", BAD)]] {
        let mut jobs = Jobs::new([per_customer("a", "", "all"), per_customer("c", "after: [a]", "all")]);
        for (customer, result) in results {
            let run = jobs.start_for("a", customer, 1);
            jobs.end(run, result);
            jobs.drain("c");
        }
        assert!(matches!(jobs.status("a"), DateStatus::Failed(_)));

        jobs.cluster.sleep(Millis(400 * 24 * 60 * MINUTE));
        jobs.cluster.advance_all();
        let text = jobs.unreported("c").concat();
        assert!(text.ends_with("-p customer='x'`"), "{text}");

        // A date has succeeded once its failed customer has, in `a` and then in `c`.
        jobs.succeed_for("a", "x");
        assert_eq!(jobs.status("a"), DateStatus::Succeeded);
        jobs.end_next("c", BAD);
        assert!(matches!(jobs.status("c"), DateStatus::Failed(_)));
        jobs.succeed_for("c", "x");
        assert_eq!(jobs.status("c"), DateStatus::Succeeded);

        // Rerunning one customer upstream leaves work for a backfill of `c`.
        jobs.succeed_for("a", "y");
        assert!(!jobs.cluster.state.is_backfilled(
            jobs.handle("c"),
            Timestamp(MINUTE),
            true,
            ParamsKey::DEFAULTS
        ));
        jobs.start("c", Some(1), false);
        assert!(jobs.running("c").is_empty(), "`a` has not run with its defaults");
    }
}

/// A variant is a run of a scheduled job with values other than the defaults.
#[test]
fn variants_of_scheduled_jobs_are_joined_without_settling_their_date() {
    for join in [JoinPolicy::SameRun, JoinPolicy::Latest] {
        let [a, b] = ["a", "b"].map(|name| per_customer(name, "schedule: { every: 1m }", "all"));
        let c = after(per_customer("c", "", "all"), &["a", "b"], join);
        let mut jobs = Jobs::new([a, b, c, after(job("whole"), &["a", "b"], join)]);
        jobs.succeed_for("a", "x");
        jobs.succeed_for("b", "y");
        assert!(jobs.runs("c").is_empty());

        jobs.succeed_for("b", "x");
        assert_eq!(jobs.customers("c"), ["x"]);
        jobs.drain("c");
        assert_eq!(["a", "c", "whole"].map(|name| jobs.status(name)), [DateStatus::Missing; 3]);

        // Only the runs with the defaults complete the date, and trigger `whole`.
        jobs.start("a", Some(1), false);
        jobs.start("b", Some(1), false);
        for name in ["a", "b", "c", "whole"] {
            assert_eq!(jobs.drain(name), [1], "{name}");
            assert_eq!(jobs.status(name), DateStatus::Succeeded);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(ProptestConfig::default().cases / 8))]

    /// `rates` has no parameters, so its run belongs to every customer.
    #[test]
    fn each_customer_runs_once_all_of_its_inputs_have_succeeded(
        results in prop::collection::vec((0usize..3, 0usize..3, prop::bool::weighted(0.8)), 1..20),
    ) {
        const CUSTOMERS: [&str; 3] = ["p", "q", "r"];
        let join = per_customer("c", "after: [a, rates, b]", "all");
        let mut jobs = Jobs::new([per_customer("a", "", "all"), per_customer("b", "", "all"), job("rates"), join]);
        let mut succeeded: BTreeSet<(&str, &str)> = BTreeSet::new();
        let mut expected = BTreeSet::new();

        for (upstream, customer, succeeds) in results {
            let name = ["a", "b", "rates"][upstream];
            let (run, key) = match name {
                "rates" => (jobs.start(name, Some(1), false), (name, "")),
                _ => (jobs.start_for(name, CUSTOMERS[customer], 1), (name, CUSTOMERS[customer])),
            };
            jobs.end(run, if succeeds { OK } else { BAD });

            // Only the latest result of an input counts. The runs of `c` never end, so `expected` only grows.
            succeeded.remove(&key);
            succeeded.extend(succeeds.then_some(key));

            for customer in CUSTOMERS {
                if [("a", customer), ("b", customer), ("rates", "")].iter().all(|key| succeeded.contains(key)) {
                    expected.insert(customer);
                }
            }
            assert_eq!(jobs.customers("c"), Vec::from_iter(expected.iter().copied()));
            assert_eq!(jobs.runs("c").len(), expected.len());
        }
    }
}
