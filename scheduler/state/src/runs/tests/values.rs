//! Tests of tenants' variables, shared connections and the previous success. A task's `V` shows what it was given.

use berth_types::assignment::Intent;
use berth_types::command::reply::Reply;
use berth_types::command::{BackfillRequest, Command, MarkTask, RetryRun, Submit, TenantInTree};
use berth_types::encoding::Bytes;
use berth_types::id::{AttemptHandle, NodeHandle, RequestId, RunHandle};
use berth_types::job_spec::{JobSpec, Metadata};
use berth_types::model::{RunState, StepState};
use berth_types::reason::EndReason;
use berth_types::time::{Millis, Timestamp};
use proptest::prelude::*;

use crate::runs::assignment::{date_in_utc, resolve};
use crate::testing::{Cluster, parse_job, submit};

const OK: EndReason = EndReason::Succeeded;
const BAD: EndReason = EndReason::FailedExit(1);
const DAY: u64 = 86_400_000;

struct Jobs {
    cluster: Cluster,
    node: NodeHandle,
}

fn job(value: &str, more: &str) -> JobSpec {
    let task =
        format!("{{ name: t, fake: {{}}, resources: {{ cpu: 10m, memory: 1Mi }}, env: {{ V: '{value}' }} }}");
    parse_job("j", &format!("tasks: [{task}]\n{more}"))
}

impl Jobs {
    /// Returns a cluster on the hundredth day of 1970, with the tenants `top`, `mid` and `leaf` below each other.
    fn new() -> Jobs {
        let mut cluster = Cluster::new();
        cluster.now = Timestamp(100 * DAY);
        let node = cluster.upgraded_node("n");
        let tenant =
            |(name, parent): (&str, &str)| TenantInTree { parent: parent.into(), ..TenantInTree::new(name) };
        let tenants = [("top", ""), ("mid", "top"), ("leaf", "mid")].map(tenant);
        assert_eq!(cluster.execute(Command::replace_tenants(tenants.into(), false)), Reply::Done);
        Jobs { cluster, node }
    }

    fn with(spec: JobSpec) -> Jobs {
        let mut jobs = Jobs::new();
        jobs.cluster.execute(submit(spec, None));
        jobs
    }

    fn set(&mut self, tenant: &str, value: &str, shared: bool) {
        let command =
            Command::SetVariable { tenant: tenant.into(), name: "x".into(), value: value.into(), shared };
        assert_eq!(self.cluster.execute(command), Reply::Done);
    }

    /// Requests a run of `j` for a day, counted from 1970-01-01.
    fn request(&mut self, day: u64, params: &[(&str, &str)]) -> RunHandle {
        let reply = self.cluster.execute(Command::Submit(Submit {
            tenant: "default".into(),
            job: "j".into(),
            start: Some(RequestId(self.cluster.index.into())),
            as_of: Some(Timestamp(day * DAY)),
            params: params.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect(),
            ..Submit::default()
        }));
        let Reply::Submitted { run: Some(id), .. } = reply else { panic!("{reply:?}") };
        self.cluster.state.run_with_id(id).unwrap()
    }

    /// Starts the task of a run, and returns its `V`.
    fn start(&mut self, run: RunHandle) -> (AttemptHandle, String) {
        let attempt = self.cluster.place(self.cluster.task(run, 0, 0), self.node).unwrap();
        let Intent::Start(launch) = resolve(&self.cluster.state, attempt, date_in_utc).unwrap().intent else {
            panic!("the attempt is being stopped")
        };
        (attempt, launch.env.into_iter().find(|(name, _)| name == "V").unwrap().1)
    }

    fn finish(&mut self, run: RunHandle, reason: EndReason, output: &str) -> String {
        let (attempt, value) = self.start(run);
        self.cluster.end_with_output(attempt, reason, output);
        value
    }

    fn run_day(&mut self, day: u64, reason: EndReason, output: &str) -> String {
        let run = self.request(day, &[]);
        self.finish(run, reason, output)
    }

    fn retry(&mut self, run: RunHandle) {
        let run = self.cluster.state.run(run).id;
        let retry = RetryRun { run, from: vec!["t".into()], current: false, downstream: false, repair: None };
        let reply = self.cluster.execute(Command::RetryRun(retry));
        assert!(!matches!(reply, Reply::Rejected(_)), "{reply:?}");
    }

    fn value_in(&mut self, tenant: &str) -> String {
        let run = self.cluster.run(JobSpec { tenant: tenant.into(), ..job("${vars.x}", "") });
        match self.cluster.result_of(run) {
            Some(reason) => reason.to_string(),
            None => self.finish(run, OK, ""),
        }
    }
}

#[test]
fn a_run_keeps_the_variables_that_it_was_created_with() {
    let mut jobs = Jobs::with(job("${vars.x} ${params.p}", "params: { p: { default: '${vars.x}' } }"));
    jobs.set("default", "old", false);
    let run = jobs.request(1, &[]);
    jobs.set("default", "new", false);

    assert_eq!(jobs.finish(run, BAD, ""), "old old");
    jobs.retry(run);
    assert_eq!(jobs.finish(run, OK, ""), "old old");
    assert_eq!(jobs.run_day(2, OK, ""), "new new");
}

#[test]
fn a_tenant_inherits_the_nearest_shared_variable() {
    let mut jobs = Jobs::new();
    jobs.set("top", "private", false);
    assert!(jobs.value_in("leaf").contains("tenant `leaf` has no variable `x`"));

    jobs.set("top", "of top", true);
    jobs.set("mid", "private", false);
    assert_eq!([jobs.value_in("mid"), jobs.value_in("leaf")], ["private", "of top"]);

    jobs.set("mid", "of mid", true);
    assert_eq!(jobs.value_in("leaf"), "of mid");
    jobs.set("leaf", "own", true);
    assert_eq!([jobs.value_in("top"), jobs.value_in("leaf")], ["of top", "own"]);
    assert!(jobs.value_in("default").contains("has no variable `x`"));
}

#[test]
fn a_retry_gets_the_variable_that_its_run_has_lacked() {
    let mut jobs = Jobs::with(job("${vars.x}", ""));
    let run = jobs.request(1, &[]);
    assert!(jobs.cluster.result_of(run).unwrap().to_string().contains("variable `x`"));

    jobs.set("default", "now", false);
    jobs.retry(run);
    assert_eq!(jobs.finish(run, OK, ""), "now");
}

#[test]
fn a_default_from_a_variable_must_have_the_type_of_its_parameter() {
    let mut jobs = Jobs::with(job("${params.n}", "params: { n: { type: integer, default: '${vars.x}' } }"));
    jobs.set("default", "07", false);
    assert_eq!(jobs.run_day(1, OK, ""), "7");

    jobs.set("default", "1; reboot", false);
    let run = jobs.request(2, &[]);
    jobs.cluster.place(jobs.cluster.task(run, 0, 0), jobs.node);
    assert!(jobs.cluster.result_of(run).unwrap().to_string().contains("must be an integer"));
}

#[test]
fn a_condition_reads_a_variable() {
    for (value, state) in [("prod", StepState::Open), ("dev", StepState::Skipped)] {
        let mut jobs = Jobs::with(parse_job("j", "tasks: [{ name: t, fake: {}, if: \"vars.x == 'prod'\" }]"));
        jobs.set("default", value, false);
        let run = jobs.request(1, &[]);
        jobs.cluster.resolve_conditions();
        assert_eq!(jobs.cluster.state.step(jobs.cluster.step(run, 0)).state, state);
    }
}

#[test]
fn a_shared_variable_unblocks_the_instances_of_a_template() {
    let mut jobs = Jobs::with(JobSpec { tenant: "mid".into(), ..job("${vars.x}", "for_each_tenant: {}") });
    let leaf = jobs.cluster.state.tenant_named("leaf").unwrap();
    assert_eq!(jobs.cluster.state.job_named(leaf, "j"), None);

    jobs.set("top", "1", true);
    jobs.cluster.advance_all();
    assert!(jobs.cluster.state.job_named(leaf, "j").is_some());
}

#[test]
fn a_shared_connection_serves_only_tasks_that_cannot_read_it() {
    let mut jobs = Jobs::new();
    let set = |name: &str| Command::SetSecret {
        tenant: "top".into(),
        name: name.into(),
        ciphertext: Bytes(vec![1]),
        store: None,
        is_database: false,
        shared: true,
        source: None,
    };
    assert_eq!(jobs.cluster.execute(set("connections/db")), Reply::Done);
    assert!(matches!(jobs.cluster.execute(set("password")), Reply::Rejected(_)));

    let leaf = jobs.cluster.state.tenant_named("leaf").unwrap();
    for (task, is_allowed) in [
        ("sql: { connection: db, run: SELECT 1 }", true),
        ("transfer: { from: 'pg://db/a.b', to: /b.csv }", true),
        ("wait: { for: { connection: db } }", true),
        ("exec: { command: [x] }, connections: [db]", false),
        ("exec: { command: [x] }, env: { A: '${secrets.connections/db}' }", false),
        ("transfer: { from: 'pg://db/a.b', to: /b.csv }, env: { A: '${connections.db.password}' }", false),
        ("transfer: { from: 'pg://db/a.b', to: /b.csv }, files: { a: text }", false),
        ("transfer: { from: 'pg://db/a.b', to: /b.csv }, volumes: ['v:/usr/lib']", false),
        ("transfer: { from: 'pipe:cat', to: 'az://db/c/b' }", false),
        ("wait: { for: [{ connection: db }, { command: 'true' }] }", false),
        ("container: { image: i, pull_secret: connections/db }", false),
    ] {
        let spec = parse_job("j", &format!("tasks: [{{ name: t, {task} }}]"));
        assert_eq!(jobs.cluster.state.missing_secret(leaf, &spec).is_none(), is_allowed, "{task}");
    }
}

const MARKS: &str = "${previous.date:%-d:-none} ${previous.tasks.t.outputs.id:-0}";

#[test]
fn a_run_continues_from_the_last_success_before_its_date() {
    let mut jobs = Jobs::with(job(MARKS, ""));
    assert_eq!(jobs.run_day(1, OK, "id=10"), "none 0");
    assert_eq!(jobs.run_day(2, BAD, "id=20"), "2 10");
    assert_eq!(jobs.run_day(4, OK, ""), "2 10");
    assert_eq!(jobs.run_day(5, OK, "id=50"), "5 10", "a run without a new mark passes on the old one");

    assert_eq!(jobs.run_day(2, OK, "id=25"), "2 10", "a past date reads what was before it");
    assert_eq!(jobs.run_day(6, OK, ""), "6 50", "and does not move the mark back");
    assert_eq!(jobs.run_day(200, OK, "id=99"), "7 50");
    assert_eq!(jobs.run_day(201, OK, ""), "7 50", "a date that is still ahead does not count");
}

#[test]
fn the_previous_success_outlives_its_run_but_not_its_job() {
    let mut jobs = Jobs::with(job(MARKS, ""));
    jobs.run_day(1, OK, "id=10");
    for _ in 0..2 {
        jobs.cluster.sleep(Millis(100 * DAY));
        jobs.cluster.advance_all();
    }
    assert!(jobs.cluster.state.tables.runs().is_empty() && jobs.cluster.state.tables.run_values().is_empty());
    assert_eq!(jobs.run_day(2, OK, ""), "2 10");

    jobs.cluster.execute(Command::DeleteJob { tenant: "default".into(), job: "j".into() });
    jobs.cluster.execute(submit(job(MARKS, ""), None));
    assert_eq!(jobs.run_day(3, OK, ""), "none 0");
}

#[test]
fn a_queued_run_continues_from_the_run_that_it_has_waited_for() {
    let mut jobs = Jobs::with(job(MARKS, "concurrency: 1"));
    let runs = [1, 2].map(|day| jobs.request(day, &[]));
    jobs.finish(runs[0], OK, "id=10");
    assert_eq!(jobs.finish(runs[1], BAD, ""), "2 10");

    jobs.run_day(1, OK, "id=15");
    jobs.retry(runs[1]);
    assert_eq!(jobs.finish(runs[1], OK, ""), "2 10", "a retry keeps what its run began with");
}

#[test]
fn a_marked_or_retried_run_does_not_count() {
    let mut jobs = Jobs::with(job(MARKS, ""));
    jobs.run_day(1, OK, "id=10");
    let retried = jobs.request(2, &[]);
    jobs.finish(retried, OK, "id=20");
    jobs.retry(retried);
    jobs.finish(retried, BAD, "");

    let run = jobs.cluster.state.run(retried).id;
    let mark = MarkTask { run, task: "t".into(), succeeded: true, note: "skip".into(), outputs: Vec::new() };
    jobs.cluster.execute(Command::MarkTask(mark));
    assert_eq!(jobs.cluster.result_of(retried), Some(OK));
    assert_eq!(jobs.run_day(3, OK, ""), "2 10");
}

#[test]
fn a_run_that_has_skipped_its_reader_does_not_count() {
    let tasks = format!("tasks: [{{ name: t, fake: {{}}, skip_exit_codes: 3, env: {{ V: '{MARKS}' }} }}]");
    let mut jobs = Jobs::with(parse_job("j", &tasks));
    jobs.run_day(1, OK, "id=10");
    jobs.run_day(2, EndReason::FailedExit(3), "");
    assert_eq!(jobs.run_day(3, OK, ""), "2 10");
}

#[test]
fn a_task_may_read_the_previous_success_from_a_parameter_in_its_environment() {
    let fields = "params: { since: { default: '${previous.date:%-d:-none}' } }
tasks: [{ name: t, fake: {}, skip_exit_codes: 3, env: { V: x } }]";
    let mut jobs = Jobs::with(parse_job("j", fields));
    jobs.run_day(1, OK, "");
    jobs.run_day(2, EndReason::FailedExit(3), "");
    let run = jobs.request(3, &[]);
    assert_eq!(jobs.cluster.state.derived_params(run, date_in_utc)["since"], "2");
}

#[test]
fn a_run_that_has_missed_a_node_does_not_count() {
    let tasks = "tasks: [{ name: t, fake: {}, count: per_node, env: { V: '${previous.date:%-d:-none}' } }]";
    let mut jobs = Jobs::with(parse_job("j", tasks));
    jobs.run_day(1, OK, "");
    jobs.cluster.upgraded_node("other");
    jobs.cluster.execute(Command::CordonNode { node: "other".into() });
    jobs.run_day(2, OK, "");
    assert_eq!(jobs.run_day(3, OK, ""), "2");
}

#[test]
fn each_set_of_parameters_has_its_own_successes() {
    let mut jobs = Jobs::with(job(MARKS, "params: { shop: { default: all } }"));
    jobs.run_day(1, OK, "id=10");
    for (day, seen) in [(2, "none 0"), (3, "3 7")] {
        let run = jobs.request(day, &[("shop", "de")]);
        assert_eq!(jobs.finish(run, OK, "id=7"), seen);
    }
    assert_eq!(jobs.run_day(4, OK, ""), "2 10");
}

#[test]
fn a_changed_default_starts_over_but_a_new_parameter_does_not() {
    let mut jobs = Jobs::new();
    jobs.set("default", "eu", false);
    let edits = [
        ("region: { default: eu }", "none 0"),
        ("region: { default: eu }, size: { default: '5' }, day: { default: '${run.date}' }", "2 10"),
        ("region: { default: '${vars.x}' }, day: { default: '${run.date}' }", "3 10"),
        ("region: { default: us }", "none 0"),
        ("region: { default: us }", "5 10"),
    ];
    for (day, (params, seen)) in (1..).zip(edits) {
        jobs.cluster.execute(submit(job(MARKS, &format!("params: {{ {params} }}")), None));
        assert_eq!(jobs.run_day(day, OK, "id=10"), seen, "{params}");
    }
}

#[test]
fn an_edit_finds_the_success_from_before_it_and_a_trial_leaves_none() {
    let mut jobs = Jobs::with(job("", ""));
    jobs.run_day(1, OK, "id=10");
    jobs.cluster.execute(submit(job(MARKS, ""), None));

    let mut trial = JobSpec { name: "j-trial".into(), ..job(MARKS, "") };
    trial.metadata.labels.insert(Metadata::COPY_OF.into(), "j".into());
    for _ in 0..2 {
        jobs.cluster.sleep(Millis(DAY));
        let run = jobs.cluster.run(trial.clone());
        assert_eq!(jobs.finish(run, OK, "id=99"), "2 10");
    }
    assert_eq!(jobs.run_day(2, OK, ""), "2 10");
}

#[test]
fn an_output_that_cannot_be_kept_fails_its_task() {
    let mut jobs = Jobs::with(job(MARKS, ""));
    let run = jobs.request(1, &[]);
    jobs.finish(run, OK, &format!("id={}", "1".repeat(20_000)));
    assert!(jobs.cluster.result_of(run).unwrap().to_string().contains("cannot keep `id`"));
}

#[test]
fn a_backfill_with_parameters_is_not_done_by_the_regular_runs() {
    let mut jobs =
        Jobs::with(job("${params.shop}", "params: { shop: { default: all } }\nschedule: { every: 1d }"));
    jobs.run_day(1, OK, "");
    let backfill = |name: &str| {
        Command::Backfill(BackfillRequest {
            tenant: "default".into(),
            job: "j".into(),
            logical_dates: vec![Timestamp(DAY), Timestamp(2 * DAY)],
            max_parallel: 2,
            no_downstream: false,
            rerun: false,
            params: [(name.to_owned(), "de".to_owned())].into(),
        })
    };
    assert!(matches!(jobs.cluster.execute(backfill("store")), Reply::Rejected(_)));

    for expected in [vec!["de", "de"], Vec::new()] {
        jobs.cluster.execute(backfill("shop"));
        let runs = Vec::from_iter(jobs.cluster.state.index.active_runs().iter().map(|(_, run)| *run));
        assert_eq!(Vec::from_iter(runs.into_iter().map(|run| jobs.finish(run, OK, ""))), expected);
    }

    let job = jobs.cluster.state.job_named(jobs.cluster.state.tenant_named("default").unwrap(), "j").unwrap();
    assert_ne!(jobs.cluster.state.date_status(job, Timestamp(2 * DAY)), crate::runs::DateStatus::Succeeded);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(ProptestConfig::default().cases / 8))]

    /// Each run loads the days after its previous success up to its own. Whatever overlaps, fails or is retried, no
    /// success may stand while a day before it has been loaded by nobody.
    #[test]
    fn an_incremental_job_never_skips_a_day(actions in prop::collection::vec((0u8..5, 1u64..25, 0usize..8), 1..60)) {
        let mut jobs = Jobs::with(job("${previous.date:%-d:-1}", ""));
        let (mut runs, mut live) = (Vec::new(), Vec::new());
        let mut loaded = [false; 26];
        for (action, day, pick) in actions {
            let has_ended = |run: &RunHandle| matches!(jobs.cluster.state.run(*run).state, RunState::Ended { .. });
            match action {
                0 | 1 => runs.push(jobs.request(day, &[])),
                2 if let Some(run) = runs.iter().copied().filter(has_ended).nth(pick) => {
                    let run = jobs.cluster.state.run(run).id;
                    let from = vec!["t".into()];
                    jobs.cluster.execute(Command::RetryRun(RetryRun { run, from, current: false, downstream: false, repair: None }));
                }
                3 | 4 if !live.is_empty() => {
                    let (attempt, since, until): (AttemptHandle, usize, usize) = live.remove(pick % live.len());
                    let succeeds = action == 3 || day % 2 == 0;
                    jobs.cluster.end(attempt, if succeeds { OK } else { BAD });
                    if succeeds {
                        loaded[since..until].fill(true);
                        prop_assert!(loaded[1..until].iter().all(|day| *day), "{loaded:?} until {until}");
                    }
                }
                _ => {}
            }

            for run in runs.clone() {
                let state = &jobs.cluster.state;
                if state.run(run).state == RunState::Active && state.step(jobs.cluster.step(run, 0)).ready() > 0 {
                    let until = usize::try_from(state.run(run).logical_date.0 / DAY).unwrap() + 1;
                    let (attempt, since) = jobs.start(run);
                    live.push((attempt, since.parse().unwrap(), until));
                }
            }
        }
    }
}
