//! Tests of the reasons that users are given for a pending task. A prefix such as `c19_` refers to a worked
//! example in `scheduler/planner/fair-share.md`.
//!
//! A test node has 4 CPUs. `test_task(name, after)` needs 1 CPU and depends on the tasks at the positions
//! `after`. `cluster.task(run, position, index)` is one array index of the task at that position in the job.
//! `cluster.place(task, node)` returns the new attempt, or `None` if the placement is rejected.

use berth_state::testing::Cluster;
use berth_state::testing::lake::{DAYS, HOURS, Lake, data_job};
use berth_types::command::event::StateEvent;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{AttemptUpdate, Command, DrainRequest, Registration, TenantSpec};
use berth_types::fixtures::{test_job, test_node, test_task};
use berth_types::id::{JournalId, RunHandle};
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{
    Constraint, Count, ExecutorKind, JobSpec, ProgramSpec, Retry, TaskSpec, VolumeMount,
};
use berth_types::model::{ExecutorStatus, Usage};
use berth_types::reason::{EndReason, FailureSource};

use super::*;
use crate::placement::Planner;

fn cpu(milli: u64, task: TaskSpec) -> TaskSpec {
    TaskSpec { resources: [("cpu".into(), milli)].into(), ..task }
}

fn container(task: TaskSpec) -> TaskSpec {
    let program = ProgramSpec::Container { image: Template::literal("i"), command: vec![] };
    TaskSpec { program, ..task }
}

/// Makes a task use the run's directory, which ties it to the nodes that have that directory.
fn with_files(task: TaskSpec) -> TaskSpec {
    TaskSpec { env: vec![("DIR".into(), Template::parse("${run.dir}").unwrap())], ..task }
}

fn add(cluster: &mut Cluster, registration: Registration) {
    cluster.execute(Command::RegisterNode(registration));
}

fn add_container(cluster: &mut Cluster, name: &str, ready: bool) {
    let mut node = test_node(name);
    let detail = if ready { "docker 27" } else { "connection timed out" }.into();
    node.facts
        .executors
        .insert(ExecutorKind::Container, ExecutorStatus { ready, detail, ..ExecutorStatus::default() });
    add(cluster, node);
}

fn lose(cluster: &mut Cluster, name: &str) {
    let node = cluster.state.node_named(name).unwrap();
    let epoch = cluster.state.node(node).epoch;
    cluster.execute(Command::MarkNodeLost { node, epoch });
}

/// Starts a task with this CPU request on the named node.
fn occupy(cluster: &mut Cluster, name: &str, milli: u64) {
    let run = cluster.run(test_job(&format!("on-{name}"), vec![cpu(milli, test_task("a", &[]))]));
    let node = cluster.state.node_named(name).unwrap();
    cluster.place(cluster.task(run, 0, 0), node).unwrap();
}

fn wait_reason(cluster: &Cluster, run: RunHandle, position: u16) -> String {
    let reason = step_wait_reason(&cluster.state, cluster.step(run, position)).expect("the step is pending");
    format!("{}: {reason}", reason.as_str())
}

#[test]
fn lists_unfinished_dependencies() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let tasks = vec![test_task("split", &[]), test_task("fetch", &[]), test_task("merge", &[0, 1])];
    let run = cluster.run(test_job("j", tasks));
    insta::assert_snapshot!(wait_reason(&cluster, run, 2), @"dependency: depends on split, fetch");
    let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    assert_eq!(step_wait_reason(&cluster.state, cluster.step(run, 0)), None, "the step is running");
    cluster.end(attempt, EndReason::Succeeded);
    insta::assert_snapshot!(wait_reason(&cluster, run, 2), @"dependency: depends on fetch");
}

#[test]
fn c19_quota_reason_shows_usage_and_limit() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let limit = [("cpu".to_owned(), 2500)].into();
    cluster.execute(Command::apply_tenant(TenantSpec {
        name: "acme".into(),
        weight: 1,
        limit,
        notify: Vec::new(),
    }));

    let task = TaskSpec { count: Count::Fixed(3), ..test_task("a", &[]) };
    let run = cluster.run(JobSpec { tenant: "acme".into(), ..test_job("j", vec![task]) });
    for index in 0..2 {
        cluster.place(cluster.task(run, 0, index), node).unwrap();
    }

    insta::assert_snapshot!(wait_reason(&cluster, run, 0), @"quota: tenant acme uses 2 of its 2500m cpu; requested 1");
    let third = task_wait_reason(&cluster.state, cluster.task(run, 0, 2)).unwrap();
    assert_eq!(third.as_str(), "quota");
    assert_eq!(task_wait_reason(&cluster.state, cluster.task(run, 0, 1)), None);
}

#[test]
fn p6_groups_nodes_by_blocker() {
    let mut cluster = Cluster::new();
    let run = cluster.run(test_job("j", vec![container(cpu(500, test_task("a", &[])))]));
    insta::assert_snapshot!(wait_reason(&cluster, run, 0), @"placement: the cluster has no nodes");

    cluster.node("n1");
    lose(&mut cluster, "n1");
    cluster.node("n2");
    add_container(&mut cluster, "n3", true);
    occupy(&mut cluster, "n3", 3800);
    insta::assert_snapshot!(
        wait_reason(&cluster, run, 0),
        @"placement: 3 nodes: 1 lost, 1 lacks container, 1 has 200m cpu free (500m requested)"
    );

    add_container(&mut cluster, "n4", true);
    occupy(&mut cluster, "n4", 3600);
    add_container(&mut cluster, "n5", false);
    cluster.node("n6");
    cluster.execute(Command::CordonNode { node: "n6".into() });
    assert!(wait_reason(&cluster, run, 0).contains("1 lost, 1 cordoned, "));
    cluster.execute(Command::DrainNode {
        node: "n6".into(),
        drain: Some(DrainRequest { stop_after: None, force: false }),
    });
    insta::assert_snapshot!(
        wait_reason(&cluster, run, 0),
        @"placement: 6 nodes: 1 lost, 1 draining, 1 lacks container, 1 cannot use container now (connection timed out), 2 have at most 400m cpu free (500m requested)"
    );

    add_container(&mut cluster, "n7", true);
    insta::assert_snapshot!(
        wait_reason(&cluster, run, 0),
        @"placement: node n7 has capacity; waiting for a placement pass"
    );
}

#[test]
fn enforces_and_reports_constraints() {
    let mut cluster = Cluster::new();
    for (name, class) in [("n1", "web"), ("n2", "web"), ("n3", "db")] {
        let mut node = test_node(name);
        node.facts.attributes = [("class".to_owned(), class.to_owned())].into();
        add(&mut cluster, node);
    }

    let constraints = ["class == db", "gpu"].map(|text| Constraint::parse(text).unwrap()).to_vec();
    let run = cluster.run(test_job("j", vec![TaskSpec { constraints, ..test_task("a", &[]) }]));
    insta::assert_snapshot!(
        wait_reason(&cluster, run, 0),
        @"placement: 3 nodes: 2 do not meet `class == db`, 1 does not meet `gpu`"
    );

    let task = cluster.task(run, 0, 0);
    let mut planner = Planner::new(&cluster.state);
    assert_eq!(planner.pass(&cluster.state, 10), []);
    let node = cluster.state.node_named("n3").unwrap();
    assert_eq!(cluster.place(task, node), None);

    let constraints = vec![Constraint::parse("class == db").unwrap()];
    let run = cluster.run(test_job("k", vec![TaskSpec { constraints, ..test_task("a", &[]) }]));
    planner.observe(&cluster.state, &[StateEvent::StepOpened(cluster.step(run, 0))]);
    let placements = planner.pass(&cluster.state, 10);
    assert_eq!(placements.iter().map(|placement| placement.node).collect::<Vec<_>>(), [node]);
    assert!(cluster.place(cluster.task(run, 0, 0), node).is_some());
}

#[test]
fn disk_quota_excludes_only_tasks_that_write() {
    let mut cluster = Cluster::new();
    let job = test_job("j", vec![with_files(test_task("writes", &[])), test_task("plain", &[])]);
    let mut full = test_node("n1");
    full.facts.over_disk_quota = [(job.tenant.clone(), "2Gi of 1Gi used".to_owned())].into();
    add(&mut cluster, full);
    let run = cluster.run(job);
    insta::assert_snapshot!(wait_reason(&cluster, run, 0), @"placement: 1 node: 1 over disk quota (2Gi of 1Gi used)");

    let node_of = |cluster: &Cluster, position| {
        let mut placements = Planner::new(&cluster.state).pass(&cluster.state, 10).into_iter();
        placements
            .find(|placement| placement.task == cluster.task(run, position, 0))
            .map(|placement| placement.node)
    };
    assert_eq!((node_of(&cluster, 0), node_of(&cluster, 1)), (None, cluster.state.node_named("n1")));

    let other = cluster.node("n2");
    assert_eq!(node_of(&cluster, 0), Some(other));
}

#[test]
fn volume_pins_tasks_until_deleted() {
    let mut cluster = Cluster::new();
    add(&mut cluster, test_node("n1"));
    add(&mut cluster, test_node("n2"));
    let volumes =
        vec![VolumeMount { name: "data".into(), path: "/data".into(), read_only: false, shared: false }];
    let with_volume = TaskSpec { volumes, ..test_task("a", &[]) };

    let first = cluster.run(test_job("j", vec![with_volume.clone()]));
    let mut planner = Planner::new(&cluster.state);
    let placements = planner.pass(&cluster.state, 10);
    let home = placements[0].node;
    let attempt = cluster.place(cluster.task(first, 0, 0), home).unwrap();
    let other =
        cluster.state.tables().nodes().iter().map(|(node, _)| node).find(|node| *node != home).unwrap();

    // The first task has created the volume on `home`, so another job that mounts it must run there too.
    let second = cluster.run(test_job("k", vec![with_volume]));
    planner.observe(&cluster.state, &[StateEvent::StepOpened(cluster.step(second, 0))]);
    assert_eq!(planner.pass(&cluster.state, 10).iter().map(|placed| placed.node).collect::<Vec<_>>(), [home]);
    assert_eq!(cluster.place(cluster.task(second, 0, 0), other), None);

    // That job waits while the node drains.
    let name = cluster.state.node(home).name.clone();
    cluster.execute(Command::DrainNode {
        node: name.clone(),
        drain: Some(DrainRequest { stop_after: None, force: false }),
    });
    assert_eq!(
        wait_reason(&cluster, second, 0),
        format!("placement: its volume `data` is on node {name}, which is draining")
    );

    // A mounted volume cannot be deleted, and a node with a volume cannot be removed.
    let remove = || Command::DeleteVolume { tenant: "default".into(), volume: "data".into() };
    assert!(matches!(cluster.execute(remove()), Reply::Rejected(Rejection::InUse(_))));
    cluster.end(attempt, EndReason::Succeeded);
    assert!(matches!(
        cluster.execute(Command::RemoveNode { node: name, dead: false }),
        Reply::Rejected(Rejection::InUse(_))
    ));

    // Deleting the volume frees the job to run elsewhere.
    assert_eq!(cluster.execute(remove()), Reply::Done);
    assert_eq!(
        planner.pass(&cluster.state, 10).iter().map(|placed| placed.node).collect::<Vec<_>>(),
        [other]
    );
}

fn using(volume: &str, task: TaskSpec) -> TaskSpec {
    let volumes =
        vec![VolumeMount { name: volume.into(), path: "/data".into(), read_only: false, shared: false }];
    TaskSpec { volumes, ..task }
}

/// `load` needs both the volume and the files of `extract`, so `extract` must already go to the volume's
/// node.
#[test]
fn first_task_is_placed_with_downstream_volumes() {
    let mut cluster = Cluster::new();
    add(&mut cluster, test_node("n1"));
    add(&mut cluster, test_node("n2"));
    let nightly = || {
        test_job(
            "j",
            vec![with_files(test_task("extract", &[])), using("data", with_files(test_task("load", &[0])))],
        )
    };
    for node in ["n2", "n1"] {
        // Another job creates the volume.
        let node = cluster.state.node_named(node).unwrap();
        let creator = cluster.run(test_job("maker", vec![using("data", test_task("a", &[]))]));
        let attempt = cluster.place(cluster.task(creator, 0, 0), node).unwrap();
        cluster.end(attempt, EndReason::Succeeded);

        // The first task mounts no volume, but goes to the node whose volume the second one needs.
        let run = cluster.run(nightly());
        let mut planner = Planner::new(&cluster.state);
        let placements = planner.pass(&cluster.state, 10);
        assert_eq!(placements.iter().map(|placed| placed.node).collect::<Vec<_>>(), [node]);

        let first = cluster.place(cluster.task(run, 0, 0), node).unwrap();
        cluster.end(first, EndReason::Succeeded);
        let second = cluster.place(cluster.task(run, 1, 0), node).unwrap();
        cluster.end(second, EndReason::Succeeded);

        let remove = Command::DeleteVolume { tenant: "default".into(), volume: "data".into() };
        assert_eq!(cluster.execute(remove), Reply::Done);
    }
}

#[test]
fn unused_volume_is_released() {
    let mut cluster = Cluster::new();
    add(&mut cluster, test_node("n1"));
    let node = cluster.state.node_named("n1").unwrap();

    let volume_count = |cluster: &Cluster| cluster.state.tables().volumes().len();
    let place = |cluster: &mut Cluster, job: &str| {
        let run = cluster.run(test_job(job, vec![using("data", test_task("a", &[]))]));
        cluster.place(cluster.task(run, 0, 0), node).unwrap()
    };

    let fail_to_start = |cluster: &mut Cluster, attempt| {
        let reason = EndReason::StartFailed("image not found".into());
        let usage = Usage::default();
        let started = None;
        let at = cluster.now;
        let output = Vec::new();
        let fault = FailureSource::Task;
        cluster.report(
            attempt,
            AttemptUpdate::Ended {
                reason,
                started,
                at,
                output,
                usage,
                failure_source: fault,
                stopped: false,
                progress: None,
            },
        );
    };

    let one = place(&mut cluster, "one");
    let two = place(&mut cluster, "two");
    fail_to_start(&mut cluster, one);
    assert_eq!(volume_count(&cluster), 1, "another attempt is about to use it");
    fail_to_start(&mut cluster, two);
    assert_eq!(volume_count(&cluster), 0);

    let one = place(&mut cluster, "three");
    let two = place(&mut cluster, "four");
    cluster.end(one, EndReason::Succeeded);
    fail_to_start(&mut cluster, two);
    assert_eq!(volume_count(&cluster), 1, "it has files");
}

#[test]
fn distinguishes_small_from_full_nodes() {
    let mut cluster = Cluster::new();
    let mut large = test_node("n1");
    large.facts.capacity.insert("cpu".into(), 8000);
    add(&mut cluster, large);
    cluster.node("n2");
    occupy(&mut cluster, "n1", 3000);
    let run = cluster.run(test_job("j", vec![cpu(6000, test_task("a", &[]))]));
    insta::assert_snapshot!(
        wait_reason(&cluster, run, 0),
        @"placement: 2 nodes: 1 has 4 cpu in total (6 requested), 1 has 5 cpu free (6 requested)"
    );
}

#[test]
fn oversized_task_reports_largest_node() {
    let mut cluster = Cluster::new();
    cluster.node("n1");
    let run = cluster.run(test_job("j", vec![cpu(8000, test_task("a", &[]))]));
    insta::assert_snapshot!(
        wait_reason(&cluster, run, 0),
        @"placement: never fits: it requests 8 cpu, but the largest node has 4"
    );

    let mut task = test_task("a", &[]);
    task.resources.insert("gpu".into(), 1000);
    let run = cluster.run(test_job("k", vec![task]));
    insta::assert_snapshot!(
        wait_reason(&cluster, run, 0),
        @"placement: never fits: it requests 1 gpu, but no node has any"
    );

    // One node has enough CPU and the other enough memory, but neither has both.
    let mut thin = test_node("n2");
    thin.facts.capacity = [("cpu".into(), 16_000), ("memory".into(), 1 << 30)].into();
    add(&mut cluster, thin);
    let mut task = cpu(8000, test_task("a", &[]));
    task.resources.insert("memory".into(), 2 << 30);
    let run = cluster.run(test_job("l", vec![task]));
    insta::assert_snapshot!(
        wait_reason(&cluster, run, 0),
        @"placement: never fits: no single node has 8 cpu and 2Gi memory"
    );
}

#[test]
fn reports_node_pinned_by_run_files() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    add(&mut cluster, Registration { journal: JournalId(2), ..test_node("n2") });
    let tasks = vec![with_files(test_task("a", &[])), with_files(cpu(3500, test_task("b", &[])))];
    let run = cluster.run(test_job("j", tasks));
    cluster.place(cluster.task(run, 0, 0), node).unwrap();
    insta::assert_snapshot!(
        wait_reason(&cluster, run, 1),
        @"placement: its files are on node n1, which is full: 3 cpu free (3500m requested)"
    );
    lose(&mut cluster, "n1");
    insta::assert_snapshot!(wait_reason(&cluster, run, 1), @"placement: its files are on node n1, which is lost; if the host is gone, run `berth node remove --dead n1`");
    // The agent of the lost node registers again under another name.
    cluster.node("n3");
    insta::assert_snapshot!(
        wait_reason(&cluster, run, 1),
        @"placement: its files are on node n1, which was renamed to n3; restart its agent with the old name"
    );
}

#[test]
fn counts_nodes_without_shared_directory() {
    let mut cluster = Cluster::new();
    let mut shared = test_node("n1");
    shared.facts.shared = Some("nfs".into());
    add(&mut cluster, shared);
    cluster.node("n2");
    cluster.node("n3");

    let tasks = vec![with_files(test_task("a", &[])), with_files(cpu(3500, test_task("b", &[])))];
    let run = cluster.run(test_job("j", tasks));
    let node = cluster.state.node_named("n1").unwrap();
    cluster.place(cluster.task(run, 0, 0), node).unwrap();

    insta::assert_snapshot!(
        wait_reason(&cluster, run, 1),
        @"placement: 3 nodes: 2 lack the shared directory nfs that holds the task's files, 1 has 3 cpu free (3500m requested)"
    );
}

/// The clock starts at 00:16:40, and the first backoff is 10 s by default.
#[test]
fn reports_retry_time() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let retry = Retry { max_attempts: 2, ..Retry::default() };
    let run = cluster.run(test_job("j", vec![TaskSpec { retry, ..test_task("a", &[]) }]));
    let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    cluster.end(attempt, EndReason::FailedExit(1));
    insta::assert_snapshot!(wait_reason(&cluster, run, 0), @"retry: failed(exit code 1), retrying at 1970-01-01T00:16:50Z");
    assert_eq!(task_wait_reason(&cluster.state, cluster.task(run, 0, 0)).unwrap().as_str(), "retry");
}

/// A new task queues behind those of equal or higher priority: one at 90, five at 50 and one at 10.
#[test]
fn counts_tasks_ahead_by_priority() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let tenant = cluster.state.tenant_named("default").unwrap();

    let array = TaskSpec { count: Count::Fixed(5), ..test_task("a", &[]) };
    let run = cluster.run(JobSpec { priority: 50, ..test_job("usual", vec![array]) });
    cluster.run(JobSpec { priority: 90, ..test_job("urgent", vec![test_task("a", &[])]) });
    cluster.run(JobSpec { priority: 10, ..test_job("idle", vec![test_task("a", &[])]) });

    let ahead_of =
        |cluster: &Cluster| [10, 50, 90, 100].map(|priority| tasks_ahead(&cluster.state, tenant, priority));
    assert_eq!(ahead_of(&cluster), [7, 6, 1, 0]);

    cluster.place(cluster.task(run, 0, 0), node).unwrap();
    assert_eq!(ahead_of(&cluster), [6, 5, 1, 0], "running tasks are not queued");
}

#[test]
fn detects_unschedulable_tasks_before_submission() {
    let mut cluster = Cluster::new();
    let limit = [("memory".to_owned(), 512 << 20)].into();
    cluster.execute(Command::apply_tenant(TenantSpec {
        name: "acme".into(),
        weight: 1,
        limit,
        notify: Vec::new(),
    }));

    let mut hungry = test_task("hungry", &[]);
    hungry.resources.insert("memory".into(), 1 << 30);
    let mut graphic = test_task("graphic", &[]);
    graphic.resources.insert("gpu".into(), 2000);
    let mut tasks = vec![
        test_task("fine", &[]),
        hungry,
        cpu(64_000, test_task("wide", &[])),
        graphic,
        container(test_task("boxed", &[])),
    ];
    for task in &mut tasks {
        task.resources.entry("memory".into()).or_insert(1 << 20);
    }
    let spec = JobSpec { tenant: "acme".into(), ..test_job("j", tasks) };

    assert_eq!(unschedulable_tasks(&cluster.state, &spec).len(), 1, "without nodes only limits count");

    cluster.node("n1");
    let texts: Vec<String> =
        unschedulable_tasks(&cluster.state, &spec).iter().map(UnschedulableTask::to_string).collect();
    insta::assert_snapshot!(texts.join("\n"), @"
    task hungry never fits: it requests 1Gi memory, but tenant acme is limited to 512Mi
    task wide never fits: it requests 64 cpu, but the largest node has 4
    task graphic never fits: it requests 2 gpu, but no node has any
    task boxed never fits: no node has the container executor
    ");
}

#[test]
fn missing_inputs_suggest_repair_of_each_gap() {
    let mut lake =
        Lake::with([data_job("a/raw", HOURS, &[]), data_job("a/daily", DAYS, &[("a/raw", HOURS)])]);
    lake.fill("a/raw 2026-03-01T00..2026-03-01T04");
    lake.fill("a/raw 2026-03-01T10");
    let run = lake.start("a/daily 2026-03-01");
    let state = &lake.cluster.state;
    let why = step_wait_reason(state, state.run(run).first_step).unwrap().to_string();
    assert!(
        why.contains("which is missing; run `berth repair a/raw --window 2026-03-01T05..2026-03-01T09`"),
        "{why}"
    );
}
