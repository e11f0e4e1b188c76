//! Tests of approvals and child jobs.
//!
//! These are control tasks, which the servers carry out without a node. Most tests run `parent(task)`, and
//! watch the ordinary task after the control task: `next()` is `Open` once that task may start.
//!
//! - `call(task, job)` runs a job as a child and waits for it. `detached` does not wait.
//! - `decide(index, approved)` answers the approval `a` as the user `ann`. `index` selects a task of an
//!   array.
//! - `end_child(number, reason, output)` ends the first task of a run of `child`. The runs are numbered from
//!   0.
//! - `result()` is the parent's result, or empty while it is unfinished.
//! - A tenant's memory share is half of the state memory. The parameter `ballast` only serves to fill it.
//! - `cluster.task(run, position, index)` finds a task by its position in the job and its array index.

use berth_types::command::reply::Reply;
use berth_types::command::{BackfillRequest, Command, ControlStart, DecideApproval, RetryRun, TenantInTree};
use berth_types::fixtures::{test_job, test_task};
use berth_types::id::{NodeHandle, RequestId, RunHandle, TenantHandle};
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{
    AllowFailure, Approval, ApprovalTimeout, ChildJob, Control, Count, JobSpec, JoinPolicy, Notify, Overlap,
    Param, ParamKind, ProgramSpec, Retry, TaskRole, TaskSpec, Trigger, UpstreamJobs, UpstreamResult,
};
use berth_types::model::{NotificationEvent, Retention, Role, RootCause, RunCause, StepState};
use berth_types::reason::EndReason;
use berth_types::time::{Millis, Timestamp};

use crate::cluster::Quota;
use crate::recovery::tests::original::OriginalCluster;
use crate::runs::assignment::date_in_utc;
use crate::testing::{Cluster, every, parse_job, submit};
use crate::{due, health};

const OK: EndReason = EndReason::Succeeded;
const BAD: EndReason = EndReason::FailedExit(1);
const NODE: NodeHandle = NodeHandle(0);
const MINUTE: Millis = Millis::from_secs(60);
/// The smallest state memory allowed, which gives a tenant a share of 512 KiB.
const SMALL_STATE_BYTES: u64 = 1 << 20;
/// About 30 runs with a parameter of this size fill that share.
const BALLAST_BYTES: usize = 16_000;

fn control_task(name: &str, control: Control) -> TaskSpec {
    TaskSpec {
        program: ProgramSpec::Control(control),
        resources: [].into(),
        on_disconnect: None,
        ..test_task(name, &[])
    }
}

/// An approval that times out after a minute.
pub(crate) fn approval(name: &str, on_timeout: ApprovalTimeout) -> TaskSpec {
    let message = Template::parse("Ship ${job.name}?").unwrap();
    let mut task = control_task(name, Control::Approval(Approval { message, role: Role::Admin, on_timeout }));
    task.runtime.timeout = Some(MINUTE);
    task
}

pub(crate) fn call(name: &str, job: &str) -> TaskSpec {
    control_task(
        name,
        Control::Job(ChildJob { name: job.into(), params: Vec::new(), outputs_from: None, detached: false }),
    )
}

fn detached(name: &str, job: &str) -> TaskSpec {
    control_task(
        name,
        Control::Job(ChildJob { name: job.into(), params: Vec::new(), outputs_from: None, detached: true }),
    )
}

fn delay(name: &str) -> TaskSpec {
    control_task(name, Control::Delay(MINUTE))
}

fn child() -> JobSpec {
    test_job("child", vec![test_task("work", &[])])
}

/// A job with `first`, followed by an ordinary task.
fn parent(first: TaskSpec) -> JobSpec {
    JobSpec {
        notify: Some(vec![Notify::always("ops")]),
        ..test_job("parent", vec![first, test_task("next", &[0])])
    }
}

struct Fixture {
    cluster: Cluster,
    run: RunHandle,
}

impl Fixture {
    /// Registers `others`, and starts a run of `spec`.
    fn new(spec: JobSpec, others: impl IntoIterator<Item = JobSpec>) -> Fixture {
        let mut cluster = Cluster::new();
        cluster.node("n0");
        cluster.set_semaphore("lock", 1);
        for other in others {
            cluster.execute(submit(other, None));
        }
        let run = cluster.run(spec);
        cluster.start_control_tasks();
        Fixture { cluster, run }
    }

    fn execute(&mut self, command: Command) -> Result<(), String> {
        let reply = self.cluster.execute(command);
        self.cluster.start_control_tasks();
        if let Reply::Rejected(rejection) = reply { Err(rejection.to_string()) } else { Ok(()) }
    }

    fn decide(&mut self, index: Option<u32>, approved: bool) -> Result<(), String> {
        let run = self.cluster.state.run(self.run).id;
        self.execute(Command::DecideApproval(DecideApproval {
            run,
            task: "a".into(),
            index,
            approved,
            comment: "fine".into(),
        }))
    }

    fn retry(&mut self, run: RunHandle) {
        let run = self.cluster.state.run(run).id;
        self.execute(Command::RetryRun(RetryRun {
            run,
            from: Vec::new(),
            current: false,
            downstream: false,
            repair: None,
        }))
        .unwrap();
    }

    fn retry_from(&mut self, task: &str) -> Result<(), String> {
        let run = self.cluster.state.run(self.run).id;
        let from = vec![task.to_owned()];
        self.execute(Command::RetryRun(RetryRun {
            run,
            from,
            current: false,
            downstream: false,
            repair: None,
        }))
    }

    fn cancel(&mut self, run: RunHandle) {
        self.execute(Command::CancelRun { run: self.cluster.state.run(run).id, skip_finally: false })
            .unwrap();
    }

    fn backfill(&mut self, date: Timestamp) {
        self.execute(Command::Backfill(BackfillRequest {
            tenant: "default".into(),
            job: "parent".into(),
            logical_dates: vec![date],
            max_parallel: 1,
            no_downstream: false,
            rerun: false,
            params: [].into(),
        }))
        .unwrap();
    }

    fn sleep(&mut self, duration: Millis) {
        self.cluster.sleep(duration);
        self.cluster.start_control_tasks();
    }

    fn children(&self) -> Vec<RunHandle> {
        let state = &self.cluster.state;
        state.index().runs_of(state.job_named(TenantHandle(0), "child").unwrap()).collect()
    }

    fn end_child(&mut self, number: usize, reason: EndReason, output: &str) {
        let attempt = self.cluster.place(self.cluster.task(self.children()[number], 0, 0), NODE).unwrap();
        self.cluster.end_with_output(attempt, reason, output);
        self.cluster.start_control_tasks();
    }

    fn next(&self) -> StepState {
        self.cluster.state.step(self.cluster.step(self.run, 1)).state
    }

    fn result(&self) -> String {
        self.cluster.result_of(self.run).map(|reason| reason.to_string()).unwrap_or_default()
    }

    fn outputs(&self, key: &str) -> Vec<String> {
        let state = &self.cluster.state;
        state
            .outputs_of(state.step(self.cluster.step(self.run, 0)))
            .flat_map(|outputs| outputs.values(key))
            .cloned()
            .collect()
    }

    fn requests(&self) -> Vec<&str> {
        let events = self.cluster.state.tables().notifications().iter().map(|(_, sent)| &sent.event);
        events
            .filter_map(|event| {
                if let NotificationEvent::ApprovalRequested { message, .. } = event {
                    Some(&**message)
                } else {
                    None
                }
            })
            .collect()
    }
}

#[test]
fn value_cannot_add_items_to_the_list_of_a_child() {
    let child = parse_job("child", "params: { names: { type: list } }\ntasks: [{ name: a, fake: {} }]");
    let parent = r#"
        params: { v: { default: 'a","b' } }
        tasks: [{ name: a, job: { name: child, params: { names: '["${params.v}"]' } } }]"#;

    let fixture = Fixture::new(parse_job("parent", &parent.replace("        ", "")), [child]);
    let params = fixture.cluster.state.run(fixture.children()[0]).params.as_ref().unwrap();
    assert_eq!(params["names"], r#"["a\",\"b"]"#);
}

#[test]
fn approval_is_decided_once_and_requested_again_by_a_retry() {
    let mut fixture = Fixture::new(parent(approval("a", ApprovalTimeout::Fail)), []);
    assert_eq!(fixture.requests(), ["Ship parent?"]);
    fixture.decide(None, false).unwrap();
    assert_eq!(fixture.result(), "rejected(by ann)");
    assert!(fixture.decide(None, true).unwrap_err().contains("rejected(by ann)"));
    fixture.retry(fixture.run);
    assert_eq!((fixture.requests().len(), fixture.next()), (2, StepState::Waiting));
    fixture.decide(None, true).unwrap();
    assert_eq!(fixture.next(), StepState::Open);
    assert_eq!([fixture.outputs("approver"), fixture.outputs("comment")], [["ann"], ["fine"]]);
    assert!(fixture.decide(None, false).unwrap_err().contains("ann has already approved"));
}

#[test]
fn control_task_is_never_placed() {
    let mut cluster = Cluster::new();
    cluster.node("n0");
    let run = cluster.run(parent(approval("a", ApprovalTimeout::Fail)));
    assert!(cluster.state.index().queue().is_empty());
    assert_eq!(cluster.place(cluster.task(run, 0, 0), NODE), None);
}

#[test]
fn on_timeout_applies_to_the_task_timeout_only() {
    for (on_timeout, next, result) in [
        (ApprovalTimeout::Fail, StepState::Skipped, "timed_out"),
        (ApprovalTimeout::Skip, StepState::Skipped, "succeeded"),
        (ApprovalTimeout::Approve, StepState::Open, ""),
    ] {
        let mut fixture = Fixture::new(parent(approval("a", on_timeout)), []);
        fixture.cluster.sleep(MINUTE);
        assert!(fixture.decide(None, true).is_err(), "it is too late, even before the timer fires");
        assert_eq!((fixture.next(), &*fixture.result()), (next, result));

        // The timeout of the whole run fails it, whatever `on_timeout` says.
        let mut fixture =
            Fixture::new(JobSpec { timeout: Some(Millis(5)), ..parent(approval("a", on_timeout)) }, []);
        fixture.sleep(MINUTE);
        assert_eq!(fixture.result(), "timed_out");
    }
}

#[test]
fn each_index_of_an_array_needs_its_own_approval() {
    let mut fixture =
        Fixture::new(parent(TaskSpec { count: Count::Fixed(2), ..approval("a", ApprovalTimeout::Fail) }), []);
    assert!(fixture.decide(None, true).unwrap_err().contains("--index"));
    assert!(fixture.decide(Some(2), true).is_err());
    fixture.decide(Some(1), true).unwrap();
    assert_eq!(fixture.next(), StepState::Waiting);
    fixture.decide(Some(0), true).unwrap();
    assert_eq!(fixture.next(), StepState::Open);
}

#[test]
fn mapped_children_get_parameters_pass_admission_and_return_outputs() {
    let params = vec![("shop".to_owned(), Template::parse("shop-${task.value}").unwrap())];
    let mut task = control_task(
        "a",
        Control::Job(ChildJob {
            name: "child".into(),
            params,
            outputs_from: Some("work".into()),
            detached: false,
        }),
    );
    task.count = Count::Each(["de", "fr", "it"].map(str::to_owned).into());
    task.placement.max_parallel = Some(2);
    let params = vec![Param { name: "shop".into(), kind: ParamKind::Text, ..Param::default() }];
    let mut fixture = Fixture::new(parent(task), [JobSpec { params, concurrency_limit: Some(1), ..child() }]);

    // `max_parallel` creates two of the three children, and the child job's own limit makes the second wait.
    assert_eq!(fixture.children().len(), 2);
    let why =
        health::control_wait_reason(&fixture.cluster.state, fixture.cluster.task(fixture.run, 0, 1)).unwrap();
    assert!(why.to_string().contains("`concurrency: 1`"), "{why}");
    for number in 0..3 {
        let shop =
            fixture.cluster.state.run(fixture.children()[number]).params.as_ref().unwrap()["shop"].clone();
        fixture.end_child(number, OK, &format!("done={shop}"));
    }
    assert_eq!(fixture.outputs("done"), ["shop-de", "shop-fr", "shop-it"]);
    assert_eq!(fixture.next(), StepState::Open);

    fixture.cancel(fixture.run);
    fixture.sleep(Retention::DEFAULT.failed);
    assert!(fixture.cluster.state.tables().control_attempts().is_empty());
}

#[test]
fn items_of_a_group_are_approved_and_run_independently() {
    // Each of the two items of `b` waits only for the same item of `a`.
    let mut tasks = vec![approval("a", ApprovalTimeout::Fail), call("b", "child")];
    tasks.iter_mut().for_each(|task| task.count = Count::Fixed(2));
    tasks[1].after = vec![0];
    tasks[1].flow.after_each = vec![0];
    let mut fixture = Fixture::new(test_job("parent", tasks), [child()]);

    // Item 1 runs its child while item 0 is still undecided.
    fixture.decide(Some(1), true).unwrap();
    fixture.end_child(0, OK, "");

    // Item 0 is rejected, and approved after a retry, which must not repeat the child of item 1.
    fixture.decide(Some(0), false).unwrap();
    fixture.retry(fixture.run);
    fixture.decide(Some(0), true).unwrap();
    fixture.end_child(1, OK, "");

    assert_eq!(fixture.children().len(), 2);
    assert_eq!(fixture.result(), "succeeded");
}

#[test]
fn child_inherits_the_date_and_root_cause_of_a_backfill() {
    let spec = JobSpec { schedule: every(MINUTE, Overlap::AllowAll), ..parent(call("a", "child")) };
    let mut fixture = Fixture::new(spec, [child()]);
    let date = Timestamp(120_000);
    fixture.backfill(date);

    // Child 0 belongs to the fixture's manual run.
    let child = fixture.cluster.state.run(fixture.children()[1]);
    assert_eq!(child.logical_date, date);
    assert!(matches!(child.cause, RunCause::Parent { root: RootCause::Backfill, .. }));
}

#[test]
fn retry_names_a_kept_result_once_a_job_below_it_has_changed() {
    let middle = test_job("middle", vec![call("inner", "child")]);
    let mut fixture = Fixture::new(parent(call("a", "middle")), [child(), middle]);
    fixture.sleep(MINUTE);
    fixture.end_child(0, OK, "");
    fixture.sleep(MINUTE);

    let Fixture { mut cluster, run } = fixture;
    let id = cluster.state.run(run).id;

    // The first round applies `child` unchanged, and the second renames its task.
    for (task, is_named) in [("work", false), ("edited", true)] {
        let attempt = cluster.place(cluster.task(run, 1, 0), NODE).unwrap();
        cluster.end(attempt, BAD);
        cluster.execute(submit(test_job("child", vec![test_task(task, &[])]), None));

        let retry = RetryRun { run: id, from: Vec::new(), current: true, downstream: false, repair: None };
        cluster.execute(Command::RetryRun(retry));
        let warnings = cluster.state.retry_warnings(cluster.state.run(run)).concat();
        assert_eq!(warnings.contains("`a`, although a child job has changed"), is_named, "{warnings}");
    }
}

#[test]
fn retry_starts_a_new_child_unless_a_user_has_retried_the_old_one() {
    let task = TaskSpec { retry: Retry { max_attempts: 2, ..Retry::default() }, ..call("a", "child") };
    let mut fixture = Fixture::new(parent(task), [child()]);

    // Each of the two attempts starts its own child.
    fixture.end_child(0, BAD, "");
    fixture.sleep(MINUTE);
    fixture.end_child(1, BAD, "");
    assert!(fixture.result().starts_with("child_failed(run "), "{}", fixture.result());

    // So does a manual retry of the parent.
    fixture.retry(fixture.run);
    fixture.cancel(fixture.children()[2]);
    assert!(fixture.result().contains("cancelled(by ann)"), "a cancelled child is not retried");

    // Once a user has repaired that child, the parent takes its result instead of starting a fourth.
    fixture.retry(fixture.children()[2]);
    fixture.end_child(2, OK, "");
    fixture.retry(fixture.run);
    assert_eq!((fixture.children().len(), fixture.next()), (3, StepState::Open));
}

#[test]
fn cancellation_reaches_grandchildren_waits_for_their_cleanup_and_can_be_forced() {
    let mut child = child();
    child.tasks.push(TaskSpec {
        role: TaskRole::Finally,
        trigger: Trigger::AllDone,
        ..test_task("clean", &[0])
    });
    let mut fixture =
        Fixture::new(parent(call("a", "middle")), [test_job("middle", vec![call("a", "child")]), child]);
    let child = fixture.children()[0];
    let work = fixture.cluster.place(fixture.cluster.task(child, 0, 0), NODE).unwrap();

    // Cancelling the parent stops the task two levels below it, whose cleanup can then start.
    fixture.cancel(fixture.run);
    assert!(!fixture.cluster.is_stoppable(work));
    fixture.cluster.end(work, BAD);
    let clean = fixture.cluster.place(fixture.cluster.task(child, 1, 0), NODE).unwrap();

    // Killing the parent kills the cleanup too.
    fixture.execute(Command::KillRun { run: fixture.cluster.state.run(fixture.run).id }).unwrap();
    assert!(fixture.cluster.state.is_killed(clean));

    // The parent finishes only once the cleanup has ended.
    assert_eq!(fixture.result(), "");
    fixture.cluster.end(clean, BAD);
    assert_eq!(fixture.result(), "cancelled(by ann)");
}

#[test]
fn task_timeout_cancels_the_child() {
    let mut task = call("a", "child");
    task.runtime.timeout = Some(MINUTE);
    let mut fixture = Fixture::new(parent(task), [child()]);
    fixture.sleep(MINUTE);
    assert_eq!(fixture.result(), "timed_out");
    assert!(fixture.cluster.state.index().active_runs().is_empty());
}

#[test]
fn child_that_cannot_finish_is_not_started() {
    let locked = |spec| JobSpec { semaphores: [("lock".to_owned(), 1)].into(), ..spec };
    let caller = |name: &str, callee: &str| test_job(name, vec![call("a", callee)]);
    let chain = (0..20).map(|level| caller(&format!("j{level}"), &format!("j{}", level + 1)));
    for (others, cause) in [
        (vec![], "it does not exist"),
        (vec![caller("child", "parent")], "cannot be recursive"),
        (vec![locked(child())], "needs semaphore `lock`"),
        (chain.chain([caller("child", "j0")]).collect(), "at most 8 levels"),
    ] {
        let result = Fixture::new(locked(parent(call("a", "child"))), others).result();
        assert!(result.contains(cause), "{result}");
    }
}

#[test]
fn fan_out_waits_at_the_memory_share_and_does_not_delay_other_tenants() {
    let mut fixture = Fixture::new(child(), []);
    fixture.execute(Command::SetStateMemory { bytes: SMALL_STATE_BYTES }).unwrap();
    let run = fixture.cluster.run(parent(TaskSpec { count: Count::Fixed(10_000), ..call("a", "child") }));
    fixture.execute(Command::apply_tenant(fixture.cluster.state.tenant_in_tree("other").spec)).unwrap();

    // A run takes over 1 kB, so the share of 512 KiB holds some hundreds of the 10,000 children.
    assert!((100..1_000).contains(&fixture.children().len()), "{}", fixture.children().len());
    let state = &fixture.cluster.state;
    assert!(state.control_start_wait_reason(state.step(fixture.cluster.step(run, 0))).is_some());
    fixture
        .execute(submit(
            JobSpec { tenant: "other".into(), ..parent(approval("a", ApprovalTimeout::Fail)) },
            Some(RequestId(0)),
        ))
        .unwrap();
    assert_eq!(fixture.requests().len(), 1);
}

#[test]
fn child_tenants_do_not_multiply_the_share_of_control_tasks() {
    const CHILD_TENANTS: usize = 200;

    let mut cluster = Cluster::new();
    let children = (0..CHILD_TENANTS)
        .map(|number| TenantInTree { parent: "top".into(), ..TenantInTree::new(&format!("c{number}")) });
    let tenants: Vec<_> = ["lone", "top"].map(TenantInTree::new).into_iter().chain(children).collect();
    cluster.execute(Command::replace_tenants(tenants, false));

    // Each of these tenants has the same number of approvals to start.
    let task = TaskSpec { count: Count::Fixed(200), ..approval("a", ApprovalTimeout::Fail) };
    for tenant in cluster.state.index().tenants().keys().cloned().collect::<Vec<_>>() {
        let spec = JobSpec { tenant, ..test_job("j", vec![task.clone()]) };
        if spec.tenant != "default" {
            cluster.execute(submit(spec, Some(RequestId(1))));
        }
    }

    let state = &cluster.state;
    let lone = state.tenant_named("lone").unwrap();
    let is_lone =
        |start: &&ControlStart| state.tenant_of_step(state.step(state.step_of(start.task).unwrap())) == lone;
    let starts =
        due::control::starts(state, date_in_utc, &mut berth_types::fixtures::SimpleCalendar, |_| true).starts;

    // `lone` and the whole tree of `top` should each get about half of the starts.
    assert!(starts.iter().filter(is_lone).count() >= starts.len() * 2 / 5);

    // Without `lone`, the tenants examined are `top` and its children.
    let without =
        due::control::starts(state, date_in_utc, &mut berth_types::fixtures::SimpleCalendar, |tenant| {
            tenant != lone
        });
    assert!(!without.starts.iter().any(|start| is_lone(&start)));
    assert_eq!(without.examined.len(), 1 + CHILD_TENANTS);
}

#[test]
fn neither_failover_nor_restore_duplicates_a_child() {
    let mut original = OriginalCluster::new();
    original.cluster.execute(submit(child(), None));
    let run = original.cluster.run(parent(call("a", "child")));
    original.save();
    let starts = due::control::starts(
        &original.cluster.state,
        date_in_utc,
        &mut berth_types::fixtures::SimpleCalendar,
        |_| true,
    )
    .starts;

    // A new leader repeats the command. There must still be only the parent and one child.
    for _ in 0..2 {
        original.cluster.execute(Command::StartControlTasks(starts.clone()));
        original.cluster.restore();
    }
    assert_eq!(original.cluster.active().len(), 2);

    // Start the child's first task on node 0. The backup lacks the child, so it is recovered from that node's
    // report.
    let attempt = original.start(RunHandle(run.0 + 1), 0, 0, 0);

    let mut fixture = Fixture { cluster: original.restore(&[0, 1]).resumed(), run };
    fixture.cluster.start_control_tasks();
    fixture.cluster.end(attempt, OK);
    assert_eq!((fixture.children().len(), fixture.next()), (1, StepState::Open));
}

#[test]
fn nested_fan_out_finishes_within_the_memory_share() {
    // With their ballast, this many runs do not fit in the share at once.
    const MIDDLE_RUNS: u32 = 40;

    let mut wide = TaskSpec { count: Count::Fixed(MIDDLE_RUNS), ..call("a", "middle") };
    let ProgramSpec::Control(Control::Job(job)) = &mut wide.program else { unreachable!() };
    job.params.push(("ballast".into(), Template::literal("x".repeat(BALLAST_BYTES))));

    // The delay lets `middle` take all the memory that it can get before any of its runs needs a child.
    let middle = JobSpec {
        params: vec![Param { name: "ballast".into(), ..Param::default() }],
        ..test_job("middle", vec![delay("first"), TaskSpec { after: vec![0], ..call("a", "child") }])
    };
    let mut fixture = Fixture::new(test_job("child", vec![delay("work")]), [middle]);
    fixture.execute(Command::SetStateMemory { bytes: SMALL_STATE_BYTES }).unwrap();

    // Only some of the runs start at first.
    fixture.run = fixture.cluster.run(parent(wide));
    fixture.cluster.start_control_tasks();
    assert!(fixture.cluster.state.index().active_runs().len() < MIDDLE_RUNS as usize);

    // The rest start as earlier ones finish, without exhausting the share.
    for _ in 0..10 {
        assert!(crate::store::has_memory(&fixture.cluster.state, TenantHandle(0)));
        fixture.sleep(MINUTE);
    }
    assert_eq!(fixture.next(), StepState::Open);
}

#[test]
fn runs_that_fill_the_memory_share_can_finish() {
    let tasks =
        vec![approval("a", ApprovalTimeout::Approve), TaskSpec { after: vec![0], ..call("b", "child") }];
    let params = vec![Param { name: "ballast".into(), ..Param::default() }];
    let spec = JobSpec { params, ..test_job("parent", tasks) };
    let mut fixture = Fixture::new(test_job("child", vec![delay("work")]), []);
    fixture.execute(Command::SetStateMemory { bytes: SMALL_STATE_BYTES }).unwrap();

    // Submit parents until the share is full. Each still needs memory for its approval and its child.
    let mut parents = 0;
    while crate::store::has_memory(&fixture.cluster.state, TenantHandle(0)) {
        parents += 1;
        let mut command = submit(spec.clone(), Some(RequestId(1_000 + parents)));
        let Command::Submit(request) = &mut command else { unreachable!() };
        request.params.insert("ballast".into(), "x".repeat(BALLAST_BYTES));
        assert!(!matches!(fixture.cluster.execute(command), Reply::Rejected(_)));
    }

    // Allow a minute for each child, plus the approvals' timeout. The fixture itself has started one more run
    // of `child`.
    (0..parents + 2).for_each(|_| fixture.sleep(MINUTE));
    assert!(fixture.cluster.state.index().active_runs().is_empty());
    assert_eq!(fixture.children().len() as u128, 1 + parents);
}

#[test]
fn approvals_fail_instead_of_filling_the_state() {
    // A loose upper bound on the approvals that start before the tenant runs out of memory.
    const STARTED_MAX: usize = 2_000;

    let mut fixture = Fixture::new(child(), []);
    fixture.execute(Command::SetStateMemory { bytes: SMALL_STATE_BYTES }).unwrap();

    let task = TaskSpec { count: Count::Fixed(10_000), ..approval("a", ApprovalTimeout::Fail) };
    fixture.run = fixture.cluster.run(test_job("parent", vec![task]));
    fixture.cluster.start_control_tasks();

    assert!(fixture.cluster.state.tables().control_attempts().len() < STARTED_MAX);
    assert!(fixture.result().contains("state memory"), "{}", fixture.result());
}

/// A parent that waits for a child would deadlock if the child's `after` leads back to the parent.
#[test]
fn child_that_runs_after_its_parent_fails_unless_it_is_detached() {
    let after = |name: &str, upstream: &str| {
        let after = UpstreamJobs {
            jobs: vec![upstream.into()],
            tasks: [].into(),
            join: JoinPolicy::SameRun,
            on: UpstreamResult::Succeeded,
            allow_gaps: false,
        };
        submit(JobSpec { name: name.into(), after: Some(after), ..child() }, None)
    };
    for (task, upstream, expected) in [
        (call("a", "child"), "parent", "it runs after job `parent`"),
        (call("a", "child"), "second", "its upstream job `first` runs after job `parent`"),
        (call("a", "middle"), "second", "its upstream job `first` runs after job `parent`"),
        (detached("a", "child"), "second", "succeeded"),
    ] {
        let spec = JobSpec { schedule: every(MINUTE, Overlap::AllowAll), ..test_job("parent", vec![task]) };
        let mut fixture = Fixture::new(test_job("middle", vec![call("a", "child")]), [spec]);
        for command in [after("first", "parent"), after("second", "first"), after("child", upstream)] {
            fixture.execute(command).unwrap();
        }

        // Watch the run that the backfill is about to create.
        fixture.run = RunHandle(fixture.run.0 + 1);
        fixture.backfill(Timestamp(120_000));
        assert!(fixture.result().contains(expected), "{expected}: {}", fixture.result());
    }
}

#[test]
fn detached_child_outlives_its_parent_and_may_need_its_semaphore() {
    let locked = |spec| JobSpec { semaphores: [("lock".to_owned(), 1)].into(), ..spec };
    let mut fixture = Fixture::new(locked(parent(detached("a", "child"))), [locked(child())]);
    assert_eq!(fixture.next(), StepState::Open);
    fixture.cancel(fixture.run);
    fixture.end_child(0, BAD, "");
    fixture.retry(fixture.run);
    assert_eq!((fixture.children().len(), fixture.next()), (1, StepState::Open));
}

#[test]
fn detached_children_cannot_be_recursive() {
    let fixture = Fixture::new(
        test_job("parent", vec![detached("a", "child")]),
        [test_job("child", vec![detached("a", "parent")])],
    );
    let result = fixture.cluster.result_of(fixture.children()[0]).unwrap().to_string();
    assert!(result.contains("cannot be recursive"), "{result}");
}

#[test]
fn child_can_be_a_tolerated_failure_or_a_cleanup_task() {
    let mut spec = parent(call("a", "child"));
    spec.tasks[0].flow.allow_failure = Some(AllowFailure::Always);
    spec.tasks.push(TaskSpec {
        role: TaskRole::Finally,
        trigger: Trigger::AllDone,
        after: vec![0, 1],
        ..call("clean", "child")
    });
    let mut fixture = Fixture::new(spec, [child()]);
    fixture.end_child(0, BAD, "");
    assert_eq!(fixture.next(), StepState::Open);
    fixture.cancel(fixture.run);
    assert_eq!(fixture.result(), "");
    fixture.end_child(1, OK, "");
    assert_eq!(fixture.result(), "cancelled(by ann)");
}

#[test]
fn delay_survives_a_restart_and_begins_again_after_a_retry() {
    let mut fixture = Fixture::new(parent(delay("a")), []);
    fixture.sleep(Millis::from_secs(40));
    fixture.cancel(fixture.run);
    assert_eq!(fixture.result(), "cancelled(by ann)");

    // The delay is 60 seconds. The first 40 no longer count, so it takes another 40 + 20.
    fixture.retry(fixture.run);
    fixture.sleep(Millis::from_secs(40));
    fixture.cluster.restore();
    let why = health::control_wait_reason(&fixture.cluster.state, fixture.cluster.task(fixture.run, 0, 0));
    assert_eq!((why.unwrap().as_str(), fixture.next()), ("delay", StepState::Waiting));
    fixture.sleep(Millis::from_secs(20));
    assert_eq!(fixture.next(), StepState::Open);
}

#[test]
fn retry_cannot_bypass_an_approval_that_expired() {
    let mut spec = parent(approval("a", ApprovalTimeout::Skip));
    spec.tasks.push(test_task("last", &[1]));
    let mut fixture = Fixture::new(spec, []);
    fixture.sleep(MINUTE);
    for task in ["next", "last"] {
        assert!(fixture.retry_from(task).unwrap_err().contains("--from a"));
    }
    fixture.retry_from("a").unwrap();
    assert_eq!((fixture.requests().len(), fixture.next()), (2, StepState::Waiting));
}

#[test]
fn approval_stays_pending_if_its_outputs_do_not_fit() {
    let mut fixture = Fixture::new(parent(approval("a", ApprovalTimeout::Fail)), []);
    let spec = JobSpec { params: vec![Param { name: "ballast".into(), ..Param::default() }], ..child() };

    // 100 runs of 16 kB exceed the 1 MiB that is set below.
    for id in 1_000..1_100 {
        let mut command = submit(spec.clone(), Some(RequestId(id)));
        let Command::Submit(request) = &mut command else { unreachable!() };
        request.params.insert("ballast".into(), "x".repeat(BALLAST_BYTES));
        fixture.execute(command).unwrap();
    }
    fixture.execute(Command::SetStateMemory { bytes: SMALL_STATE_BYTES }).unwrap();
    assert!(fixture.decide(None, true).unwrap_err().contains("state memory"));
    fixture.execute(Command::SetStateMemory { bytes: 1 << 30 }).unwrap();
    fixture.decide(None, true).unwrap();
    assert_eq!(fixture.next(), StepState::Open);
}

#[test]
fn tasks_without_a_node_fit_the_limits_of_a_tenant_and_its_ancestors() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n");
    let mut shop = TenantInTree::new("shop");
    shop.spec.limit = [("cpu".to_owned(), 100), ("memory".to_owned(), 256 << 20)].into();
    let team = TenantInTree { parent: "shop".into(), ..TenantInTree::new("team") };
    assert_eq!(cluster.execute(Command::replace_tenants(vec![shop, team], false)), Reply::Done);

    for tenant in ["shop", "team"] {
        let job = |name, task| parse_job(name, &format!("tenant: {tenant}\ntasks: [{{ name: t, {task} }}]"));
        let busy = cluster.run(job("busy", "fake: {}"));
        let attempt = cluster.place(cluster.task(busy, 0, 0), node).unwrap();

        for (name, task) in [
            ("approval", "approval: { message: Ship? }"),
            ("delay", "delay: 1s"),
            ("call", "job: { name: busy }"),
            ("await", "wait_for_run: busy"),
            ("group", "tasks: [{ name: inner, delay: 1s }]"),
        ] {
            let spec = job(name, task);
            let quota = Quota::of(&cluster.state, cluster.state.tenant_named(tenant).unwrap());
            assert!(spec.tasks.iter().all(|task| quota.excesses(task).is_empty()), "{name}");

            let run = cluster.run(spec);
            cluster.start_control_tasks();
            cluster.sleep(MINUTE);
            cluster.start_control_tasks();
            if matches!(name, "delay" | "group") {
                assert_eq!(cluster.result_of(run), Some(OK), "{name}");
            }
        }
        cluster.end(attempt, OK);
    }
}
