use berth_state::testing::Cluster;
use berth_state::testing::lake::{DAYS, HOURS, Lake, stage};
use berth_types::command::event::Event;
use berth_types::command::reply::{Refusal, Reply};
use berth_types::command::{AttemptUpdate, Command, DrainRequest, Registration, TenantSpec};
use berth_types::fixtures::{a_job, a_node, a_task};
use berth_types::id::{JournalId, RunHandle};
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{
    Constraint, Count, ExecutorKind, JobSpec, ProgramSpec, Retry, TaskSpec, VolumeUse,
};
use berth_types::model::{ExecutorOffer, Usage};
use berth_types::reason::{EndReason, Fault};

use super::*;
use crate::placement::Planner;

fn cpu(milli: u64, task: TaskSpec) -> TaskSpec {
    TaskSpec { resources: [("cpu".into(), milli)].into(), ..task }
}

fn docker(task: TaskSpec) -> TaskSpec {
    let program = ProgramSpec::Docker { image: Template::literal("i"), command: vec![] };
    TaskSpec { program, ..task }
}

fn with_files(task: TaskSpec) -> TaskSpec {
    TaskSpec { env: vec![("DIR".into(), Template::parse("${run.dir}").unwrap())], ..task }
}

fn add(cluster: &mut Cluster, registration: Registration) {
    cluster.ask(Command::RegisterNode(registration));
}

fn add_docker(cluster: &mut Cluster, name: &str, ready: bool) {
    let mut node = a_node(name);
    let detail = if ready { "docker 27" } else { "the engine does not answer" }.into();
    node.facts
        .executors
        .insert(ExecutorKind::Docker, ExecutorOffer { ready, detail, ..ExecutorOffer::default() });
    add(cluster, node);
}

fn lose(cluster: &mut Cluster, name: &str) {
    let node = cluster.state.node_named(name).unwrap();
    let epoch = cluster.state.node(node).epoch;
    cluster.ask(Command::LoseNode { node, epoch });
}

/// Runs a task with this much cpu on a node.
fn occupy(cluster: &mut Cluster, name: &str, milli: u64) {
    let run = cluster.run(a_job(&format!("on-{name}"), vec![cpu(milli, a_task("a", &[]))]));
    let node = cluster.state.node_named(name).unwrap();
    cluster.place(cluster.task(run, 0, 0), node).unwrap();
}

fn waits(cluster: &Cluster, run: RunHandle, place: u16) -> String {
    let reason = step_waits(&cluster.state, cluster.step(run, place)).expect("it waits");
    format!("{}: {reason}", reason.word())
}

#[test]
fn a_step_that_comes_after_others_names_those_that_have_not_succeeded() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let tasks = vec![a_task("split", &[]), a_task("fetch", &[]), a_task("merge", &[0, 1])];
    let run = cluster.run(a_job("j", tasks));
    insta::assert_snapshot!(waits(&cluster, run, 2), @"dependency: comes after split, fetch");
    let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    assert_eq!(step_waits(&cluster.state, cluster.step(run, 0)), None, "it runs");
    cluster.end(attempt, EndReason::Succeeded);
    insta::assert_snapshot!(waits(&cluster, run, 2), @"dependency: comes after fetch");
}

#[test]
fn c19_a_task_over_quota_names_tenant_resource_used_and_limit() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let limit = [("cpu".to_owned(), 2500)].into();
    cluster.ask(Command::ApplyTenant(TenantSpec {
        name: "acme".into(),
        weight: 1,
        limit,
        notify: Vec::new(),
    }));
    let task = TaskSpec { count: Count::Fixed(3), ..a_task("a", &[]) };
    let run = cluster.run(JobSpec { tenant: "acme".into(), ..a_job("j", vec![task]) });
    for index in 0..2 {
        cluster.place(cluster.task(run, 0, index), node).unwrap();
    }
    insta::assert_snapshot!(waits(&cluster, run, 0), @"quota: tenant acme uses 2 of its 2500m cpu; it asks for 1");
    let third = task_waits(&cluster.state, cluster.task(run, 0, 2)).unwrap();
    assert_eq!(third.word(), "quota");
    assert_eq!(task_waits(&cluster.state, cluster.task(run, 0, 1)), None);
}

#[test]
fn p6_a_task_without_a_place_counts_the_nodes_by_what_they_lack() {
    let mut cluster = Cluster::new();
    let run = cluster.run(a_job("j", vec![docker(cpu(500, a_task("a", &[])))]));
    insta::assert_snapshot!(waits(&cluster, run, 0), @"placement: the cluster has no nodes");
    cluster.node("n1");
    lose(&mut cluster, "n1");
    cluster.node("n2");
    add_docker(&mut cluster, "n3", true);
    occupy(&mut cluster, "n3", 3800);
    insta::assert_snapshot!(
        waits(&cluster, run, 0),
        @"placement: 3 nodes: 1 lost, 1 lacks docker, 1 has 200m of 500m cpu free"
    );
    add_docker(&mut cluster, "n4", true);
    occupy(&mut cluster, "n4", 3600);
    add_docker(&mut cluster, "n5", false);
    cluster.node("n6");
    cluster.ask(Command::DrainNode { node: "n6".into(), drain: Some(DrainRequest { stop_after: None }) });
    insta::assert_snapshot!(
        waits(&cluster, run, 0),
        @"placement: 6 nodes: 1 lost, 1 draining, 1 lacks docker, 1 cannot use docker now (the engine does not answer), 2 have at most 400m of 500m cpu free"
    );
    add_docker(&mut cluster, "n7", true);
    insta::assert_snapshot!(
        waits(&cluster, run, 0),
        @"placement: node n7 has room; its turn comes with one of the next placement passes"
    );
}

#[test]
fn a_task_goes_only_to_nodes_that_meet_its_constraints_and_names_those_that_are_not_met() {
    let mut cluster = Cluster::new();
    for (name, class) in [("n1", "web"), ("n2", "web"), ("n3", "db")] {
        let mut node = a_node(name);
        node.facts.attributes = [("class".to_owned(), class.to_owned())].into();
        add(&mut cluster, node);
    }
    let constraints = ["class == db", "gpu"].map(|text| Constraint::parse(text).unwrap()).to_vec();
    let run = cluster.run(a_job("j", vec![TaskSpec { constraints, ..a_task("a", &[]) }]));
    insta::assert_snapshot!(
        waits(&cluster, run, 0),
        @"placement: 3 nodes: 2 do not meet `class == db`, 1 does not meet `gpu`"
    );
    let task = cluster.task(run, 0, 0);
    let mut planner = Planner::new(&cluster.state);
    assert_eq!(planner.pass(&cluster.state, 10), []);
    let node = cluster.state.node_named("n3").unwrap();
    assert_eq!(cluster.place(task, node), None);

    let constraints = vec![Constraint::parse("class == db").unwrap()];
    let run = cluster.run(a_job("k", vec![TaskSpec { constraints, ..a_task("a", &[]) }]));
    planner.observe(&cluster.state, &[Event::StepOpened(cluster.step(run, 0))]);
    let placements = planner.pass(&cluster.state, 10);
    assert_eq!(placements.iter().map(|placement| placement.node).collect::<Vec<_>>(), [node]);
    assert!(cluster.place(cluster.task(run, 0, 0), node).is_some());
}

#[test]
fn a_tenant_over_its_disk_budget_leaves_files_only_on_other_nodes() {
    let mut cluster = Cluster::new();
    let job = a_job("j", vec![with_files(a_task("writes", &[])), a_task("plain", &[])]);
    let mut full = a_node("n1");
    full.facts.over_budget = [(job.tenant.clone(), "too much".to_owned())].into();
    add(&mut cluster, full);
    let run = cluster.run(job);
    insta::assert_snapshot!(waits(&cluster, run, 0), @"placement: 1 node: 1 takes no more files (too much)");
    let node_of = |cluster: &Cluster, place| {
        let mut placements = Planner::new(&cluster.state).pass(&cluster.state, 10).into_iter();
        placements
            .find(|placement| placement.task == cluster.task(run, place, 0))
            .map(|placement| placement.node)
    };
    assert_eq!((node_of(&cluster, 0), node_of(&cluster, 1)), (None, cluster.state.node_named("n1")));
    let other = cluster.node("n2");
    assert_eq!(node_of(&cluster, 0), Some(other));
}

#[test]
fn a_volume_stays_where_its_first_task_ran_until_it_is_removed() {
    let mut cluster = Cluster::new();
    add(&mut cluster, a_node("n1"));
    add(&mut cluster, a_node("n2"));
    let volumes = vec![VolumeUse { name: "data".into(), path: "/data".into(), read_only: false }];
    let with_volume = TaskSpec { volumes, ..a_task("a", &[]) };
    let first = cluster.run(a_job("j", vec![with_volume.clone()]));
    let mut planner = Planner::new(&cluster.state);
    let placements = planner.pass(&cluster.state, 10);
    let home = placements[0].node;
    let attempt = cluster.place(cluster.task(first, 0, 0), home).unwrap();
    let other = cluster.state.tables().nodes.iter().map(|(node, _)| node).find(|node| *node != home).unwrap();

    let second = cluster.run(a_job("k", vec![with_volume]));
    planner.observe(&cluster.state, &[Event::StepOpened(cluster.step(second, 0))]);
    assert_eq!(planner.pass(&cluster.state, 10).iter().map(|placed| placed.node).collect::<Vec<_>>(), [home]);
    assert_eq!(cluster.place(cluster.task(second, 0, 0), other), None);

    let name = cluster.state.node(home).name.clone();
    cluster.ask(Command::DrainNode { node: name.clone(), drain: Some(DrainRequest { stop_after: None }) });
    assert_eq!(
        waits(&cluster, second, 0),
        format!("placement: its volume `data` is on node {name}, which is draining")
    );
    let remove = || Command::DeleteVolume { tenant: "default".into(), volume: "data".into() };
    assert!(matches!(cluster.ask(remove()), Reply::Refused(Refusal::InUse(_))));
    cluster.end(attempt, EndReason::Succeeded);
    assert!(matches!(
        cluster.ask(Command::RemoveNode { node: name, dead: false }),
        Reply::Refused(Refusal::InUse(_))
    ));
    assert_eq!(cluster.ask(remove()), Reply::Done);
    assert_eq!(
        planner.pass(&cluster.state, 10).iter().map(|placed| placed.node).collect::<Vec<_>>(),
        [other]
    );
}

fn using(volume: &str, task: TaskSpec) -> TaskSpec {
    let volumes = vec![VolumeUse { name: volume.into(), path: "/data".into(), read_only: false }];
    TaskSpec { volumes, ..task }
}

#[test]
fn the_first_task_with_files_for_others_goes_where_they_find_their_volumes() {
    let mut cluster = Cluster::new();
    add(&mut cluster, a_node("n1"));
    add(&mut cluster, a_node("n2"));
    let nightly = || {
        a_job("j", vec![with_files(a_task("extract", &[])), using("data", with_files(a_task("load", &[0])))])
    };
    for node in ["n2", "n1"] {
        // The volume is made by another job.
        let node = cluster.state.node_named(node).unwrap();
        let maker = cluster.run(a_job("maker", vec![using("data", a_task("a", &[]))]));
        let attempt = cluster.place(cluster.task(maker, 0, 0), node).unwrap();
        cluster.end(attempt, EndReason::Succeeded);
        let run = cluster.run(nightly());
        let mut planner = Planner::new(&cluster.state);
        let placements = planner.pass(&cluster.state, 10);
        assert_eq!(placements.iter().map(|placed| placed.node).collect::<Vec<_>>(), [node]);
        let first = cluster.place(cluster.task(run, 0, 0), node).unwrap();
        cluster.end(first, EndReason::Succeeded);
        let second = cluster.place(cluster.task(run, 1, 0), node).unwrap();
        cluster.end(second, EndReason::Succeeded);
        let remove = Command::DeleteVolume { tenant: "default".into(), volume: "data".into() };
        assert_eq!(cluster.ask(remove), Reply::Done);
    }
}

#[test]
fn a_volume_that_was_only_made_for_a_task_that_never_began_binds_nobody() {
    let mut cluster = Cluster::new();
    add(&mut cluster, a_node("n1"));
    let node = cluster.state.node_named("n1").unwrap();
    let there = |cluster: &Cluster| cluster.state.tables().volumes.len();
    let place = |cluster: &mut Cluster, job: &str| {
        let run = cluster.run(a_job(job, vec![using("data", a_task("a", &[]))]));
        cluster.place(cluster.task(run, 0, 0), node).unwrap()
    };
    let never_begins = |cluster: &mut Cluster, attempt| {
        let (reason, usage) = (EndReason::StartFailed("it has no such image".into()), Usage::default());
        let (started, at, output) = (None, cluster.now, Vec::new());
        let fault = Fault::Task;
        cluster.report(
            attempt,
            AttemptUpdate::Ended {
                reason,
                started,
                at,
                output,
                usage,
                fault,
                stopped: false,
                progress: None,
            },
        );
    };
    let (one, two) = (place(&mut cluster, "one"), place(&mut cluster, "two"));
    never_begins(&mut cluster, one);
    assert_eq!(there(&cluster), 1, "another attempt is about to use it");
    never_begins(&mut cluster, two);
    assert_eq!(there(&cluster), 0);
    let (one, two) = (place(&mut cluster, "three"), place(&mut cluster, "four"));
    cluster.end(one, EndReason::Succeeded);
    never_begins(&mut cluster, two);
    assert_eq!(there(&cluster), 1, "it has files");
}

#[test]
fn a_task_that_is_too_large_for_some_nodes_says_so() {
    let mut cluster = Cluster::new();
    let mut large = a_node("n1");
    large.facts.capacity.insert("cpu".into(), 8000);
    add(&mut cluster, large);
    cluster.node("n2");
    occupy(&mut cluster, "n1", 3000);
    let run = cluster.run(a_job("j", vec![cpu(6000, a_task("a", &[]))]));
    insta::assert_snapshot!(
        waits(&cluster, run, 0),
        @"placement: 2 nodes: 1 has 4 of 6 cpu in all, 1 has 5 of 6 cpu free"
    );
}

#[test]
fn a_task_that_never_fits_names_the_largest_node() {
    let mut cluster = Cluster::new();
    cluster.node("n1");
    let run = cluster.run(a_job("j", vec![cpu(8000, a_task("a", &[]))]));
    insta::assert_snapshot!(
        waits(&cluster, run, 0),
        @"placement: never fits: it asks for 8 cpu and the largest node has 4"
    );
    let mut task = a_task("a", &[]);
    task.resources.insert("gpu".into(), 1000);
    let run = cluster.run(a_job("k", vec![task]));
    insta::assert_snapshot!(
        waits(&cluster, run, 0),
        @"placement: never fits: it asks for 1 gpu and no node has any"
    );
    let mut thin = a_node("n2");
    thin.facts.capacity = [("cpu".into(), 16_000), ("memory".into(), 1 << 30)].into();
    add(&mut cluster, thin);
    let mut task = cpu(8000, a_task("a", &[]));
    task.resources.insert("memory".into(), 2 << 30);
    let run = cluster.run(a_job("l", vec![task]));
    insta::assert_snapshot!(
        waits(&cluster, run, 0),
        @"placement: never fits: no node has 8 cpu and 2Gi memory together"
    );
}

#[test]
fn a_run_that_is_bound_to_a_node_by_its_files_names_it() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    add(&mut cluster, Registration { journal: JournalId(2), ..a_node("n2") });
    let tasks = vec![with_files(a_task("a", &[])), with_files(cpu(3500, a_task("b", &[])))];
    let run = cluster.run(a_job("j", tasks));
    cluster.place(cluster.task(run, 0, 0), node).unwrap();
    insta::assert_snapshot!(
        waits(&cluster, run, 1),
        @"placement: its files are on node n1, which is full: 3 of 3500m cpu free"
    );
    lose(&mut cluster, "n1");
    insta::assert_snapshot!(waits(&cluster, run, 1), @"placement: its files are on node n1, which is lost; if its machine is gone, say so: berth node remove --dead n1");
    // Its agent comes back under another name.
    cluster.node("n3");
    insta::assert_snapshot!(
        waits(&cluster, run, 1),
        @"placement: its files are on node n1, which is now called n3; its agent needs the old name again"
    );
}

#[test]
fn a_run_on_a_shared_directory_counts_the_nodes_without_it() {
    let mut cluster = Cluster::new();
    let mut shared = a_node("n1");
    shared.facts.shared = Some("nfs".into());
    add(&mut cluster, shared);
    cluster.node("n2");
    cluster.node("n3");
    let tasks = vec![with_files(a_task("a", &[])), with_files(cpu(3500, a_task("b", &[])))];
    let run = cluster.run(a_job("j", tasks));
    let node = cluster.state.node_named("n1").unwrap();
    cluster.place(cluster.task(run, 0, 0), node).unwrap();
    insta::assert_snapshot!(
        waits(&cluster, run, 1),
        @"placement: 3 nodes: 2 lack the shared directory nfs of its files, 1 has 3 of 3500m cpu free"
    );
}

#[test]
fn a_failed_task_says_when_it_is_tried_again_and_a_job_when_it_fires() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let retry = Retry { max_attempts: 2, ..Retry::default() };
    let run = cluster.run(a_job("j", vec![TaskSpec { retry, ..a_task("a", &[]) }]));
    let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    cluster.end(attempt, EndReason::FailedExit(1));
    insta::assert_snapshot!(waits(&cluster, run, 0), @"retry: failed(exit code 1), tried again at 1970-01-01T00:16:50Z");
    assert_eq!(task_waits(&cluster.state, cluster.task(run, 0, 0)).unwrap().word(), "retry");
}

#[test]
fn a_new_task_comes_after_the_waiting_ones_of_its_tenant_that_matter_as_much() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let tenant = cluster.state.tenant_named("default").unwrap();
    let array = TaskSpec { count: Count::Fixed(5), ..a_task("a", &[]) };
    let run = cluster.run(JobSpec { priority: 50, ..a_job("usual", vec![array]) });
    cluster.run(JobSpec { priority: 90, ..a_job("urgent", vec![a_task("a", &[])]) });
    cluster.run(JobSpec { priority: 10, ..a_job("idle", vec![a_task("a", &[])]) });
    let ahead_of =
        |cluster: &Cluster| [10, 50, 90, 100].map(|priority| ahead(&cluster.state, tenant, priority));
    assert_eq!(ahead_of(&cluster), [7, 6, 1, 0]);
    cluster.place(cluster.task(run, 0, 0), node).unwrap();
    assert_eq!(ahead_of(&cluster), [6, 5, 1, 0], "one that runs is in no line");
}

#[test]
fn what_can_never_be_placed_is_told_before_it_is_submitted() {
    let mut cluster = Cluster::new();
    let limit = [("memory".to_owned(), 512 << 20)].into();
    cluster.ask(Command::ApplyTenant(TenantSpec {
        name: "acme".into(),
        weight: 1,
        limit,
        notify: Vec::new(),
    }));
    let mut hungry = a_task("hungry", &[]);
    hungry.resources.insert("memory".into(), 1 << 30);
    let mut graphic = a_task("graphic", &[]);
    graphic.resources.insert("gpu".into(), 2000);
    let tasks = vec![
        a_task("fine", &[]),
        hungry,
        cpu(64_000, a_task("wide", &[])),
        graphic,
        docker(a_task("boxed", &[])),
    ];
    let spec = JobSpec { tenant: "acme".into(), ..a_job("j", tasks) };
    assert_eq!(misfits(&cluster.state, &spec).len(), 1, "without nodes only limits count");
    cluster.node("n1");
    let texts: Vec<String> = misfits(&cluster.state, &spec).iter().map(Misfit::to_string).collect();
    insta::assert_snapshot!(texts.join("\n"), @"
    task hungry never fits: it asks for 1Gi memory and the limit of tenant acme is 512Mi
    task wide never fits: it asks for 64 cpu and the largest node has 4
    task graphic never fits: it asks for 2 gpu and no node has any
    task boxed never fits: no node offers docker
    ");
}

#[test]
fn a_run_that_lacks_several_inputs_is_told_one_repair_that_leaves_out_what_is_made() {
    let mut lake = Lake::with([stage("a/raw", HOURS, &[]), stage("a/daily", DAYS, &[("a/raw", HOURS)])]);
    lake.fill("a/raw 2026-03-01T00..2026-03-01T04");
    lake.fill("a/raw 2026-03-01T10");
    let run = lake.start("a/daily 2026-03-01");
    let state = &lake.cluster.state;
    let why = step_waits(state, state.run(run).first_step).unwrap().to_string();
    assert!(
        why.contains("`berth repair a/raw --window 2026-03-01T05..2026-03-01T09` makes it and 4 more"),
        "{why}"
    );
}
