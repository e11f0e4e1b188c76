//! Joins of upstream jobs with different parameters, whose combinations multiply.
//!
//! A job with several upstream jobs runs once for each combination of the parameter values with which they
//! succeeded for a date.
//!
//! `Metered` applies commands with a budget of 128 state transitions per log entry, and defers the remaining
//! work (the cascade). `start(job, seconds)` starts a run for that logical date, and `finish` ends its first
//! task.

use berth_types::command::reply::Reply;
use berth_types::command::{Command, Submit};
use berth_types::id::{JobHandle, RequestId};
use berth_types::job_spec::{JobSpec, UpstreamResult};
use berth_types::model::OutcomeKind;
use berth_types::reason::{EndReason, SkipReason};
use berth_types::time::Timestamp;

use super::{Metered, after, evil_job};
use crate::testing::parse_job;

const DATE: Timestamp = Timestamp(1000);

/// Returns a job with the parameters `a` and `b`.
fn with_params(name: &str) -> JobSpec {
    let fields = "params: { a: { default: none }, b: { default: none } }
tasks: [{ name: t, exec: { command: [x, '${params.a}', '${params.b}'] } }]";
    JobSpec { params: parse_job(name, fields).params, ..evil_job(name) }
}

/// Returns a job that has only the parameter with its own name, if there is one.
fn source(name: &str) -> JobSpec {
    let mut spec = with_params(name);
    spec.params.retain(|param| param.name == name);
    spec
}

fn join(name: &str, upstream: &[&str]) -> JobSpec {
    let mut spec = after(with_params(name), upstream[0], UpstreamResult::Succeeded);
    spec.after.as_mut().unwrap().jobs = upstream.iter().map(|&name| name.to_owned()).collect();
    spec
}

/// Lets `a` and `b` succeed for `count` values of `bytes` each, without triggering anything.
fn add_values(metered: &mut Metered, count: usize, bytes: usize) {
    for name in ["a", "b"] {
        for value in 0..count {
            let request = Submit {
                tenant: "evil".into(),
                job: name.into(),
                start: Some(RequestId(metered.cluster.index.into())),
                params: [(name.to_owned(), format!("{value:0bytes$}"))].into(),
                as_of: Some(DATE),
                no_downstream: true,
                ..Submit::default()
            };
            let (reply, _) = metered.prepare(Command::Submit(request));
            let Reply::Submitted { run: Some(id), .. } = reply else { panic!("{reply:?}") };
            let run = metered.cluster.state.run_with_id(id).unwrap();
            metered.finish(run, &EndReason::Succeeded);
        }
    }
}

/// Lets a job succeed with its defaults. Returns the number of further entries that the cascade took.
fn succeed(metered: &mut Metered, job: JobHandle) -> usize {
    let run = metered.start(job, DATE.0 / 1000);
    metered.finish(run, &EndReason::Succeeded);
    metered.settle()
}

/// Twenty jobs each have 8 × 8 combinations to examine, in vain because `never` has no run. The job `ready`
/// must still get one run for each of the 8 values of `a`.
#[test]
fn joins_of_many_jobs_continue_in_later_entries() {
    let mut metered = Metered::new();
    let [.., last] = ["a", "b", "never", "last"].map(|name| metered.register(source(name)));
    add_values(&mut metered, 8, 1);
    for at in 0..20 {
        metered.register(join(&format!("j{at}"), &["a", "b", "last", "never"]));
    }
    let ready = metered.register(join("ready", &["a", "last"]));

    assert!(succeed(&mut metered, last) > 5);
    assert_eq!(metered.cluster.state.index.runs_of(ready).count(), 8);
}

#[test]
fn join_that_overflows_keeps_a_success_and_skips_a_date_without_a_run() {
    let mut metered = Metered::new();
    let sources = ["a", "b", "last"].map(|name| metered.register(source(name)));
    let done = metered.register(join("done", &["a", "b", "last"]));
    for job in sources {
        succeed(&mut metered, job);
    }
    let run = metered.cluster.state.index.runs_of(done).next().unwrap();
    metered.finish(run, &EndReason::Succeeded);

    // 11 × 11 combinations of 8 kB values exceed the work allowed for one join. `done` already has a success
    // for the date, and `added` has no run.
    add_values(&mut metered, 11, 8000);
    let added = metered.register(join("added", &["a", "b", "last"]));
    succeed(&mut metered, sources[2]);

    let outcomes = metered.cluster.state.tables.outcomes();
    let kept = outcomes.get(&(done, DATE)).unwrap();
    assert!(kept.succeeded && kept.stale, "{kept:?}");
    assert_eq!(outcomes.get(&(added, DATE)).unwrap().kind, OutcomeKind::Skipped(SkipReason::Full));
}
