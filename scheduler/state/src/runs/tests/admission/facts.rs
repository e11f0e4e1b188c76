//! What makes a date done, for `depends_on_past`, time windows, joins and tasks that wait for a run.
//!
//! - A logical date is the time that a run is for, here in minutes since the Unix epoch. The clock of `Jobs`
//!   begins at `START`, which is minute 600 or 10:00, so small dates lie in the past.
//! - `start(job, date, force)` requests a manual run. A forced run ignores dependencies and concurrency
//!   limits.
//! - `backfill(job, dates, max_parallel, rerun)` requests a run per date. `rerun` also repeats successful
//!   dates.
//! - `drain(job)` lets the job's runs succeed until none is in progress, and returns their dates. `end_next`
//!   ends only the one with the oldest date.
//! - `running(job)` lists the dates in progress, and `why(job)` explains why the newest run waits.

use berth_types::command::reply::Rejection;

use super::*;
use crate::runs::outcomes::window_of;
use crate::testing::parse_job;

pub(super) const TASK: &str = "tasks: [{ name: t, fake: {} }]";
const EVERY_MINUTE: &str = "schedule: { every: 1m }";

pub(super) fn parsed(name: &str, fields: &[&str]) -> JobSpec {
    parse_job(name, &fields.join("\n"))
}

impl Jobs {
    fn run_on(&self, job: &str, date: u64) -> RunHandle {
        self.runs(job).into_iter().rfind(|run| self.date_of(*run) == date).unwrap()
    }

    /// Requests a run for a date, with a value for the parameter `customer`.
    pub(super) fn start_for(&mut self, job: &str, customer: &str, date: u64) -> RunHandle {
        self.start_with(job, Some(date), false, &[("customer", customer)])
    }

    /// Returns the sorted `customer` values of the job's runs in progress.
    pub(super) fn customers(&self, job: &str) -> Vec<&str> {
        let runs = self.cluster.state.index().running_runs_of(self.handle(job));
        let mut names = Vec::from_iter(
            runs.map(|run| self.cluster.state.run(run).params.as_ref().unwrap()["customer"].as_str()),
        );
        names.sort_unstable();
        names
    }

    /// Explains why a run's first task, a `wait_for_run`, is waiting.
    fn why_task(&mut self, run: RunHandle) -> String {
        self.cluster.start_control_tasks();
        health::control_wait_reason(&self.cluster.state, self.cluster.task(run, 0, 0)).unwrap().to_string()
    }

    fn delete(&mut self, job: &str) -> Reply {
        self.execute(Command::DeleteJob { tenant: "default".into(), job: job.into() })
    }
}

#[test]
fn dates_stay_in_order_however_their_upstream_runs_finish() {
    for upstream in ["up", "between"] {
        let sum = parsed("sum", &[&format!("after: [{upstream}]"), "depends_on_past: true", TASK]);
        let mut jobs =
            Jobs::new([parsed("up", &[EVERY_MINUTE, TASK]), parsed("between", &["after: [up]", TASK]), sum]);
        jobs.backfill("up", 10..=13, 4, false);

        // `sum` starts nothing while the oldest date, 10, is unfinished upstream.
        for date in [13, 11, 12] {
            jobs.end(jobs.run_on("up", date), OK);
            jobs.drain("between");
            assert_eq!(jobs.running("sum"), [0; 0]);
        }
        let reason =
            health::run_wait_reason(&jobs.cluster.state, jobs.cluster.state.run(jobs.run_on("sum", 11)));
        assert!(reason.unwrap().to_string().contains("the upstream runs for 1970-01-01T00:10:00Z"));
        jobs.drain("up");
        jobs.drain("between");
        assert_eq!(jobs.drain("sum"), [10, 11, 12, 13]);
    }
}

#[test]
fn a_date_does_not_pass_one_that_nobody_has_requested() {
    let mut jobs = Jobs::new([parsed("sum", &[EVERY_MINUTE, "depends_on_past: true", TASK])]);
    jobs.start("sum", Some(10), false);
    assert_eq!(jobs.drain("sum"), [10]);
    jobs.start("sum", Some(12), false);
    assert!(
        jobs.why("sum").contains("berth job run default/sum --as-of 1970-01-01T00:11:00Z"),
        "{}",
        jobs.why("sum")
    );
    jobs.start("sum", Some(11), false);
    assert_eq!(jobs.drain("sum"), [11, 12]);
    // The times before the job existed do not hold its schedule.
    jobs.minutes(1);
    assert_eq!(jobs.drain("sum"), [START + 1]);
}

#[test]
fn a_new_downstream_job_does_not_wait_for_earlier_upstream_runs() {
    let mut jobs = Jobs::new([parsed("up", &[EVERY_MINUTE, TASK])]);
    jobs.minutes(1);
    jobs.drain("up");
    jobs.apply(parsed("sum", &["after: [up]", "depends_on_past: true", TASK]));
    jobs.minutes(1);
    jobs.drain("up");
    assert_eq!(jobs.drain("sum"), [START + 2]);
}

/// A window is the part of a job's output that belongs to one date. The run succeeds in every case, but the
/// window is fresh only if a task that writes it has succeeded.
#[test]
fn a_window_is_materialized_only_if_its_writer_succeeded() {
    const OUTPUT: &str = "outputs: 'table://t/${window:%Y%m%d%H%M}'";

    // Columns: whether the job declares the output instead of a task, the tasks, and whether the window is
    // fresh. A task with `allow_failure` is made to fail.
    for (on_job, tasks, is_fresh) in [
        (false, "{ name: t, fake: {} }, { name: w, if: 'false', OUTPUT, fake: {} }", false),
        (false, "{ name: t, OUTPUT, fake: {} }, { name: w, if: 'false', OUTPUT, fake: {} }", true),
        (false, "{ name: t, OUTPUT, fake: {} }, { name: other, if: 'false', fake: {} }", true),
        (false, "{ name: t, OUTPUT, allow_failure: true, fake: {} }", false),
        (true, "{ name: t, allow_failure: true, fake: {} }", false),
        (true, "{ name: t, fake: {} }", true),
    ] {
        let list = format!("tasks: [{}]", tasks.replace("OUTPUT", OUTPUT));
        let mut jobs = Jobs::new([parsed("load", &[EVERY_MINUTE, if on_job { OUTPUT } else { "" }, &list])]);
        let run = jobs.start("load", Some(10), false);
        jobs.cluster.resolve_conditions();
        jobs.end(run, if tasks.contains("allow_failure") { BAD } else { OK });
        assert_eq!(jobs.cluster.result_of(run), Some(OK));
        let window = window_of(&jobs.cluster.state, jobs.handle("load"), Timestamp(10 * MINUTE)).unwrap();
        assert_eq!(crate::lineage::is_fresh(&jobs.cluster.state, window), is_fresh, "{tasks}");
    }
}

#[test]
fn a_job_must_name_its_writer_if_a_task_can_be_left_out() {
    const OUTPUT: &str = "outputs: 'table://t/${window:%Y%m%d}'";
    let error = |write: &str| {
        let tasks =
            format!("tasks: [{{ name: check, fake: {{}} }}, {{ name: write, after: [check], {write} }}]");
        let text = format!("apiVersion: berth/v1\nkind: Job\nname: load\n{OUTPUT}\n{tasks}\n");
        berth_spec::parse(text.as_bytes(), "load").err().map(|report| report.render(false))
    };

    assert_eq!(error("fake: {}"), None);
    for field in
        ["if: 'false'", "skip_exit_codes: 99", "allow_failure: true", "for_each: '${tasks.check.outputs.k}'"]
    {
        assert!(error(&format!("{field}, fake: {{}}")).unwrap().contains("cannot tell whether"), "{field}");
        assert_eq!(error(&format!("{field}, {OUTPUT}, fake: {{}}")), None);
    }
}

#[test]
fn runs_with_different_parameters_each_trigger_their_own_downstream_run() {
    const CUSTOMER: &str = "params: { customer: { default: all } }";
    let mut jobs = Jobs::new([
        parsed("import", &[CUSTOMER, TASK]),
        parsed("report", &["after: [import]", CUSTOMER, TASK]),
        parsed("publish", &["after: [report]", CUSTOMER, TASK]),
    ]);
    jobs.start_for("import", "a", 1);
    ["import", "report", "publish"].into_iter().for_each(|job| assert_eq!(jobs.drain(job), [1]));

    // Three more customers use the same date. Only `c` fails.
    let runs = ["b", "c", "d"].map(|customer| jobs.start_for("import", customer, 1));
    runs.into_iter().zip([OK, BAD, OK]).for_each(|(run, result)| jobs.end(run, result));
    assert_eq!(jobs.customers("report"), ["b", "d"]);
    jobs.drain("report");
    assert_eq!(jobs.customers("publish"), ["b", "d"]);
    let outdated = |jobs: &Jobs| {
        Vec::from_iter(jobs.runs("report").iter().map(|run| jobs.cluster.state.run(*run).outdated))
    };
    assert_eq!(outdated(&jobs), [false; 3]);

    // The reports are for `a`, `b` and `d`. Importing `a` again outdates only the first.
    jobs.start_for("import", "a", 1);
    jobs.drain("import");
    assert_eq!(outdated(&jobs), [true, false, false]);
}

#[test]
fn each_set_of_parameters_waits_for_its_own_previous_date() {
    const CUSTOMER: &str = "params: { customer: { default: all } }";
    let report = parsed("report", &["after: [import]", "depends_on_past: true", CUSTOMER, TASK]);
    let mut jobs = Jobs::new([parsed("import", &[CUSTOMER, TASK]), report]);
    let failed = [("bad", BAD), ("good", OK)].map(|(customer, result)| {
        jobs.start_for("import", customer, 1);
        jobs.drain("import");
        jobs.end_next("report", result)
    })[0];
    for (customer, date) in [("bad", 2), ("good", 3)] {
        jobs.start_for("import", customer, date);
        jobs.drain("import");
    }

    // Date 2 of `bad` waits for that customer's failed date 1, but `good` goes ahead.
    assert_eq!(jobs.drain("report"), [3]);
    jobs.retry(failed, &[]);
    assert_eq!(jobs.drain("report"), [1, 2]);
}

#[test]
fn only_a_complete_write_settles_a_date() {
    let writer =
        "tasks: [{ name: t, allow_failure: true, outputs: 'table://t/${window:%Y%m%d%H%M}', fake: {} }]";
    let load = parsed("load", &[EVERY_MINUTE, "params: { customer: { default: all } }", writer]);
    let mut jobs = Jobs::new([load, parsed("report", &["tasks: [{ name: w, wait_for_run: load }]"])]);
    let report = jobs.start("report", Some(10), false);
    let is_fresh = |jobs: &Jobs| {
        let state = &jobs.cluster.state;
        crate::lineage::is_fresh(
            state,
            window_of(state, jobs.handle("load"), Timestamp(10 * MINUTE)).unwrap(),
        )
    };

    // A run for one customer does not write the whole window.
    jobs.start_for("load", "one", 10);
    jobs.drain("load");
    assert!(!is_fresh(&jobs));

    // Nor does a run that succeeds only because its writer's failure is tolerated.
    jobs.start("load", Some(10), false);
    jobs.end_next("load", BAD);
    assert!(jobs.why_task(report).contains("is missing"), "{}", jobs.why_task(report));

    // A backfill therefore still runs the date, and releases the waiting task.
    jobs.backfill("load", [10], 1, false);
    assert_eq!(jobs.drain("load"), [10]);
    assert_eq!(jobs.cluster.result_of(report), Some(OK));

    // A later failed write invalidates the window again.
    jobs.start("load", Some(10), false);
    jobs.end_next("load", BAD);
    assert!(!is_fresh(&jobs));
}

#[test]
fn task_waits_for_the_last_scheduled_time_until_its_date() {
    let hourly = parsed("load", &["schedule: { every: 1h }", TASK]);

    // The report is for minute 150, or 02:30. It awaits the load of 02:00, or of 01:00 with the offset.
    for (date, awaited) in [("", 120), (", date: '${run.logical_date-1h}'", 60)] {
        let waiter = format!("tasks: [{{ name: w, count: 3, wait_for_run: {{ job: load{date} }} }}]");
        let mut jobs = Jobs::new([hourly.clone(), parsed("report", &[&waiter])]);
        let run = jobs.start("report", Some(150), false);
        assert!(
            jobs.why_task(run).contains(&Timestamp(awaited * MINUTE).rfc3339()),
            "{}",
            jobs.why_task(run)
        );

        // Neither another date's success nor a failure of the awaited date ends the wait.
        jobs.start("load", Some(0), false);
        jobs.drain("load");
        let load = jobs.start("load", Some(awaited), false);
        jobs.end(load, BAD);
        assert!(jobs.why_task(run).contains("berth run retry"));
        jobs.cluster.restore();
        jobs.retry(load, &[]);
        jobs.end(load, OK);
        assert_eq!(jobs.cluster.result_of(run), Some(OK));

        let late = jobs.start("report", Some(150), false);
        jobs.cluster.start_control_tasks();
        assert_eq!(jobs.cluster.result_of(late), Some(OK));
    }
}

#[test]
fn task_fails_if_its_date_can_never_succeed() {
    for (awaited, cause) in [
        ("missing", "does not exist"),
        ("manual", "has no date"),
        ("{ job: manual, date: '${job.name}' }", "is not a day"),
    ] {
        let waiter = format!("tasks: [{{ name: w, wait_for_run: {awaited} }}]");
        let mut jobs = Jobs::new([parsed("manual", &[TASK]), parsed("report", &[&waiter])]);
        let run = jobs.start("report", None, false);
        jobs.cluster.start_control_tasks();
        let result = jobs.cluster.result_of(run).unwrap().to_string();
        assert!(result.contains(cause), "{result}");
    }
}

#[test]
fn a_job_cannot_be_taken_from_its_callers() {
    let child = |params: &str| parsed("child", &[&format!("params: {{ {params} }}"), TASK]);
    let parent = |params: &str| {
        parsed(
            "parent",
            &[&format!(
                "tasks: [{{ name: c, job: {{ name: child, outputs_from: t, params: {{ {params} }} }} }}]"
            )],
        )
    };
    let waiter = parsed("waiter", &["tasks: [{ name: w, wait_for_run: child }]"]);
    let mut jobs = Jobs::new([child("p: {}"), parent("p: x"), waiter]);
    let renamed = parsed("child", &["params: { p: {} }", "tasks: [{ name: u, fake: {} }]"]);

    // Each breaks the call: `p` is gone, `q` is required, `x` is no integer, or the task `t` is gone.
    for broken in [child(""), child("p: {}, q: {}"), child("p: { type: integer }"), renamed] {
        let reply = jobs.execute(submit(broken, None));
        assert!(
            matches!(&reply, Reply::Rejected(why) if why.to_string().contains("change `parent` first")),
            "{reply:?}"
        );
    }

    // A compatible change is accepted, and so is any change that the caller has made first.
    jobs.apply(child("p: {}, q: { default: y }"));
    jobs.apply(parent("r: x"));
    jobs.apply(child("r: {}"));
    for caller in ["parent", "waiter"] {
        assert!(
            matches!(jobs.delete("child"), Reply::Rejected(Rejection::InUse(why)) if why.contains(caller))
        );
        assert_eq!(jobs.delete(caller), Reply::Done);
    }
    assert_eq!(jobs.delete("child"), Reply::Done);
}

#[test]
fn buffer_all_has_no_limit_of_its_own() {
    let mut jobs = Jobs::new([parsed("slow", &[EVERY_MINUTE, "concurrency: { overlap: buffer_all }", TASK])]);
    jobs.minutes(110);
    assert_eq!(jobs.drain("slow"), Vec::from_iter(START + 1..=START + 110));
}
