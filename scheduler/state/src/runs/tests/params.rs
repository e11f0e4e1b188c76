//! Tests of parameters that size arrays, expand to arguments and pass to downstream jobs.
//!
//! - `cluster_with` applies jobs, given as (name, YAML fields). `start` runs the job `a` with these
//!   parameters.
//! - `finish(cluster, run, step, index, output)` addresses a task by its position in the job and its array
//!   index.

use berth_types::assignment::{Intent, Program};
use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{Command, RetryRun, Submit};
use berth_types::fixtures::test_node;
use berth_types::id::{RequestId, RunHandle};
use berth_types::job_spec::ExecutorKind;
use berth_types::model::{OutcomeKind, Retention};
use berth_types::reason::{EndReason, SkipReason};

use crate::runs::assignment::{date_in_utc, resolve};
use crate::testing::{Cluster, parse_job, submit};

const SHARDS: &str = "params: { n: { type: integer, default: 2 } }
tasks: [{ name: t, count: '${params.n}', exec: { command: [x] } }]";

fn cluster_with(jobs: &[(&str, &str)]) -> Cluster {
    let mut cluster = Cluster::new();
    let mut node = test_node("n1");
    node.facts.executors.insert(ExecutorKind::Exec, node.facts.executors[&ExecutorKind::Fake].clone());
    cluster.execute(Command::RegisterNode(node));
    for (name, fields) in jobs {
        cluster.execute(submit(parse_job(name, fields), None));
    }
    cluster
}

fn start(cluster: &mut Cluster, params: &[(&str, &str)]) -> Result<RunHandle, String> {
    let params = params.iter().map(|&(name, value)| (name.into(), value.into())).collect();
    let start = Some(RequestId(cluster.index.into()));
    let request = Submit { tenant: "default".into(), job: "a".into(), start, params, ..Submit::default() };
    match cluster.execute(Command::Submit(request)) {
        Reply::Submitted { run: Some(id), .. } => Ok(cluster.state.run_with_id(id).unwrap()),
        other => Err(format!("{other:?}")),
    }
}

/// Lets a task succeed with this output, and returns its arguments.
fn finish(cluster: &mut Cluster, run: RunHandle, step: u16, index: u32, output: &str) -> Vec<String> {
    let attempt =
        cluster.place(cluster.task(run, step, index), cluster.state.node_named("n1").unwrap()).unwrap();
    let Intent::Start(launch) = resolve(&cluster.state, attempt, date_in_utc).unwrap().intent else {
        panic!()
    };
    let Program::Exec { command } = launch.program else { panic!() };
    cluster.end_with_output(attempt, EndReason::Succeeded, output);
    command[1..].to_vec()
}

fn run_of(cluster: &Cluster, job: &str) -> RunHandle {
    cluster.state.tables().runs().iter().find(|(_, run)| cluster.state.job(run.job).name == job).unwrap().0
}

#[test]
fn integer_parameter_sizes_an_array() {
    let mut cluster = cluster_with(&[("a", SHARDS)]);
    for (params, size) in [(&[][..], 2), (&[("n", "5")], 5), (&[("n", "0")], 0)] {
        let run = start(&mut cluster, params).unwrap();
        assert_eq!(cluster.state.step(cluster.step(run, 0)).size, size);
    }
    for size in ["-1", "1000001"] {
        assert!(start(&mut cluster, &[("n", size)]).unwrap_err().contains("between 0 and"));
    }
}

#[test]
fn retry_rejects_a_version_that_resizes_the_array() {
    let mut cluster = cluster_with(&[("a", SHARDS)]);
    let run = start(&mut cluster, &[]).unwrap();
    finish(&mut cluster, run, 0, 0, "");
    let run = cluster.state.run(run).id;
    cluster.execute(Command::CancelRun { run, skip_finally: false });

    // The new default makes three tasks instead of two.
    cluster.execute(submit(parse_job("a", &SHARDS.replace('2', "3")), None));
    let retry = RetryRun { run, from: Vec::new(), current: true, downstream: false, repair: None };
    let reply = cluster.execute(Command::RetryRun(retry));
    assert!(
        matches!(&reply, Reply::Rejected(Rejection::Invalid(text)) if text.contains("cannot be reused")),
        "{reply:?}"
    );
}

#[test]
fn lists_become_tasks_and_separate_arguments() {
    let fields = "params: { images: { type: list }, none: { type: list, default: [] } }
tasks:
  - { name: t, for_each: '${params.images}', exec: { command: [x, '${task.value.tag}', '${params.none[*]}'] } }
  - { name: u, after: [t], exec: { command: [x, '--in=${tasks.t.outputs.file[*]}.csv', end] } }";
    let mut cluster = cluster_with(&[("a", fields)]);
    let run = start(&mut cluster, &[("images", r#"[{"tag": 3.10}, {"tag": "x\"y"}]"#)]).unwrap();
    assert_eq!(finish(&mut cluster, run, 0, 0, "file=a b\n"), ["3.10"]);
    assert_eq!(finish(&mut cluster, run, 0, 1, "file=c\n"), ["x\"y"]);
    assert_eq!(finish(&mut cluster, run, 1, 0, ""), ["--in=a b.csv", "--in=c.csv", "end"]);
}

/// `a` to `d` form a diamond. `b` lacks the parameter, so `d` must get it through `c`. `strict` inherits a
/// value that is not of its type.
#[test]
fn downstream_jobs_inherit_values_whichever_upstream_job_finishes_last() {
    let job = |after: &str, kind: &str| {
        format!("{after}\nparams: {{ p: {{ type: {kind}, default: 1 }} }}\n")
            + "tasks: [{ name: t, exec: { command: [x, '${params.p}'] } }]"
    };
    for order in [["b", "c"], ["c", "b"]] {
        let mut cluster = cluster_with(&[
            ("a", &job("", "text")),
            ("b", "after: [a]\ntasks: [{ name: t, exec: { command: [x] } }]"),
            ("c", &job("after: [a]", "text")),
            ("d", &job("after: [b, c]", "text")),
            ("strict", &job("after: [a]", "integer")),
        ]);
        start(&mut cluster, &[("p", "acme")]).unwrap();
        for job in ["a", order[0], order[1], "d"] {
            let run = run_of(&cluster, job);
            assert_eq!(finish(&mut cluster, run, 0, 0, "").concat(), if job == "b" { "" } else { "acme" });
        }
        let result = cluster.result_of(run_of(&cluster, "strict")).unwrap().to_string();
        assert!(result.contains("invalid value `acme` for parameter `p`"), "{result}");
    }
}

const WITH_PARAM: &str = "params: { p: { default: none } }
tasks: [{ name: t, exec: { command: [x, '${params.p}'] } }]";

#[test]
fn join_inherits_from_a_compacted_run() {
    let mut cluster = cluster_with(&[
        ("a", WITH_PARAM),
        ("slow", "after: [a]\ntasks: [{ name: t, exec: { command: [x] } }]"),
        ("join", &format!("after: [a, slow]\n{WITH_PARAM}")),
    ]);
    let first = start(&mut cluster, &[("p", "acme")]).unwrap();
    finish(&mut cluster, first, 0, 0, "");
    cluster.sleep(Retention::DEFAULT.failed);
    cluster.advance_all();
    assert!(cluster.state.tables().runs().get(first).is_none());
    for (job, arguments) in [("slow", ""), ("join", "acme")] {
        let run = run_of(&cluster, job);
        assert_eq!(finish(&mut cluster, run, 0, 0, "").concat(), arguments);
    }
}

#[test]
fn queued_request_whose_values_are_gone_is_skipped() {
    let mut cluster = cluster_with(&[("a", WITH_PARAM), ("b", &format!("after: [a]\n{WITH_PARAM}"))]);
    let first = start(&mut cluster, &[("p", "acme")]).unwrap();

    // With so small a work budget, the request for a run of `b` is only queued when `a` ends. By the time it
    // is handled, the run of `a` has expired, along with its parameters.
    let transitions = std::mem::replace(&mut cluster.state.limits.transitions, 2);
    finish(&mut cluster, first, 0, 0, "");
    cluster.state.limits.transitions = transitions;
    cluster.sleep(Retention::DEFAULT.failed);
    cluster.advance_all();
    let (_, outcome) = cluster.state.tables().outcomes().iter().last().unwrap();
    assert_eq!(outcome.kind, OutcomeKind::Skipped(SkipReason::Full));
}
