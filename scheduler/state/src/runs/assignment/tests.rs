//! Tests of assignments: what a node is told to run for an attempt, with all templates rendered.
//!
//! - The methods of `Scenario` take a task's position in the job and its array index. `done(0, 1, "k=v")`
//!   lets index 1 of the first task succeed with that output.
//! - `exec(name, after, command)` is a task that follows the tasks at the positions in `after`.
//! - The clock begins 1,000 seconds after the Unix epoch, so runs have the logical date 00:16:40.

use berth_types::assignment::document::{self, Document, Shard, Value};
use berth_types::assignment::{FileSource, Launch, Limits, Part, Program};
use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{AttemptUpdate, Command, DrainRequest, Placement, Registration, RetryRun};
use berth_types::encoding::level;
use berth_types::fixtures::{test_job, test_node, test_options, test_task};
use berth_types::id::{RequestId, RunHandle, RunId, TaskHandle};
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{
    Count, ExecutorKind, FakeProgram, JobSpec, Metadata, OptionTree, Param, ParamKind, ProgramSpec, Remote,
    Retry, TaskSpec, Transfer, Trigger,
};
use berth_types::model::{Progress, RemoteJobState, Usage};
use berth_types::reason::{EndReason, FailureSource};
use berth_types::time::Millis;
use proptest::prelude::*;

use super::description::describe;
use super::*;
use super::{Error, date_in_utc, resolve, try_launch};
use crate::testing;
use crate::testing::Cluster;

/// Returns a node that supports every executor.
fn node() -> Registration {
    let mut node = test_node("n1");
    let executor = node.facts.executors[&ExecutorKind::Fake].clone();
    node.facts.executors.insert(ExecutorKind::Exec, executor.clone());
    node.facts.executors.insert(ExecutorKind::Transfer, executor.clone());
    node.facts.executors.insert(ExecutorKind::Container, executor);
    node.facts.run_dirs = "/srv/berth/runs".into();
    node
}

fn exec(name: &str, after: &[u16], command: &[&str]) -> TaskSpec {
    let command = command.iter().map(|text| Template::parse(text).unwrap()).collect();
    TaskSpec { program: ProgramSpec::Exec { command }, ..test_task(name, after) }
}

fn document_of(launch: &Launch) -> Document {
    let FileSource::Text(json) = &launch.files[0].source else { panic!("{:?}", launch.files) };
    Document::from_json(json).unwrap()
}

fn transfer_of(launch: &Launch) -> document::Transfer {
    let Document::Transfer(transfer) = document_of(launch) else { panic!("{:?}", launch.files) };
    transfer
}

fn remote_of(launch: &Launch) -> document::Remote {
    let Document::Remote(remote) = document_of(launch) else { panic!("{:?}", launch.files) };
    remote
}

struct Scenario {
    cluster: Cluster,
    run: RunHandle,
}

impl Scenario {
    fn of(tasks: Vec<TaskSpec>) -> Scenario {
        Scenario::of_job(test_job("count", tasks))
    }

    fn of_job(job: JobSpec) -> Scenario {
        let mut cluster = Cluster::new();
        cluster.execute(Command::RegisterNode(node()));
        let run = cluster.run(job);
        Scenario { cluster, run }
    }

    fn task(&self, position: u16, index: u32) -> TaskHandle {
        self.cluster.task(self.run, position, index)
    }

    fn start(&mut self, position: u16, index: u32) -> AttemptHandle {
        let node = self.cluster.state.node_named("n1").unwrap();
        self.cluster.place(self.task(position, index), node).unwrap()
    }

    fn done(&mut self, position: u16, index: u32, output: &str) {
        let attempt = self.start(position, index);
        self.cluster.end_with_output(attempt, EndReason::Succeeded, output);
    }

    fn assignment(&mut self, position: u16, index: u32) -> Result<Assignment, Error> {
        let attempt = self.start(position, index);
        resolve(&self.cluster.state, attempt, date_in_utc)
    }

    /// Returns the end reason of an attempt whose assignment cannot be built.
    fn failure(&mut self, position: u16, index: u32) -> String {
        let attempt = self.start(position, index);
        match &self.cluster.state.attempt(attempt).state {
            AttemptState::Ended { reason, .. } => reason.to_string(),
            other => panic!("{other:?}"),
        }
    }

    /// Returns why the leader refuses the values of the first task.
    fn refusal(&mut self) -> String {
        self.assignment(0, 0).unwrap_err().to_string()
    }

    fn command(&mut self, position: u16, index: u32) -> Vec<String> {
        match launch_of(self.assignment(position, index).unwrap()).program {
            Program::Exec { command } => command,
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn describes_a_mapped_task_after_its_records_and_node_are_gone() {
    let clean = TaskSpec {
        count: Count::LengthOf { task: 0, key: "country".into() },
        env: vec![("URL".into(), Template::parse("${task.value}:${secrets.db}").unwrap())],
        ..exec("clean", &[0], &["clean", "${task.value}", "${node.name}"])
    };
    let mut scenario = Scenario::of(vec![test_task("list", &[]), clean]);
    scenario.done(0, 0, "country=a\tb\ncountry=de\n");
    scenario.done(1, 0, "");
    let attempt = scenario.start(1, 1);
    let Scenario { mut cluster, run } = scenario;
    let step = cluster.step(run, 1);

    // The first value contains a tab, so it cannot serve as a name. Index 2 does not exist.
    let values = [0, 1, 2].map(|index| cluster.state.task_value(cluster.state.step(step), index));
    assert_eq!(values, [None, Some("de".into()), None]);
    let live = describe(&cluster.state, step, 1, attempt, date_in_utc).unwrap();
    assert_eq!(live.command, ["clean", "de", "n1"]);
    assert_eq!(live.env, [("URL".into(), "de:${secrets.db}".into())]);

    // The description stays the same after compaction has deleted the attempt's record.
    cluster.end(attempt, EndReason::Succeeded);
    cluster.sleep(Millis::from_secs(120));
    cluster.advance_all();
    assert!(cluster.state.tables().attempts().get(attempt).is_none());
    assert_eq!(describe(&cluster.state, step, 1, attempt, date_in_utc), Ok(live));

    // Once the node is removed, its name is unknown and the variable stays unexpanded.
    let node = cluster.state.node_named("n1").unwrap();
    cluster.execute(Command::MarkNodeLost { node, epoch: cluster.state.node(node).epoch });
    cluster.execute(Command::RemoveNode { node: "n1".into(), dead: false });
    assert_eq!(describe(&cluster.state, step, 1, attempt, date_in_utc).unwrap().command[2], "${node.name}");
}

pub(in crate::runs) fn launch_of(assignment: Assignment) -> Launch {
    match assignment.intent {
        Intent::Start(launch) => *launch,
        other @ Intent::Stop { .. } => panic!("{other:?}"),
    }
}

#[test]
fn substitutes_every_variable() {
    // This job has no data windows. The window variables are tested by the repair guide and its example.
    let known = berth_types::job_spec::template::PLAIN_VARIABLES
        .into_iter()
        .filter(|(_, variable)| !variable.is_window_variable());
    let plain: Vec<String> = known.map(|(name, _)| format!("{name}=${{{name}}}")).collect();
    let command: Vec<&str> = plain.iter().map(String::as_str).collect();
    let count = Count::Each(vec!["de".into()]);
    let mut scenario = Scenario::of(vec![TaskSpec { count, ..exec("split", &[], &command) }]);
    let id = scenario.cluster.state.run(scenario.run).id.to_string();
    let command = scenario.command(0, 0).join("\n").replace(&id, "RUN");
    insta::assert_snapshot!(command, @"
    tenant=default
    job.name=count
    run.id=RUN
    run.dir=/srv/berth/runs/default.0000000000000000.RUN
    run.logical_date=1970-01-01T00:16:40Z
    run.date=1970-01-01
    run.failed_tasks=
    task.name=split
    task.index=0
    task.count=1
    task.value=de
    instance.index=0
    attempt=1
    node.name=n1
    ");
}

#[test]
fn array_shards_transfer_unless_destination_is_per_task() {
    let shard_of = |to: &str| {
        let location = |text: &str| Template::parse(text).unwrap();
        let transfer = Transfer::new(location("/in/"), location(to));
        let program = ProgramSpec::Transfer(transfer);
        let task = TaskSpec { program, count: Count::Fixed(3), ..test_task("copy", &[]) };
        let launch = launch_of(Scenario::of(vec![task]).assignment(0, 0).unwrap());
        transfer_of(&launch).attempt.shard
    };
    assert_eq!(shard_of("/out/"), Some(Shard { index: 0, count: 3 }));
    assert_eq!(shard_of("/out/${task.index}/"), None);
}

#[test]
fn backup_gets_its_templates_and_the_name_of_the_original_job() {
    let backup_of = |to: &str, original: Option<&str>| {
        let location = |text: &str| Template::parse(text).unwrap();
        let options = test_options(r#"{"include": ["${run.date}*"], "backup": {"generations": 7}}"#);
        let from = location("/in/${task.index}/${run.id}/");
        let program = ProgramSpec::Transfer(Transfer { options, ..Transfer::new(from, location(to)) });
        let task = TaskSpec { program, count: Count::Fixed(2), ..test_task("copy", &[]) };

        let mut job = test_job("count", vec![task]);
        job.metadata.labels.extend(original.map(|name| (Metadata::COPY_OF.to_owned(), name.to_owned())));
        let mut scenario = Scenario::of_job(job);
        scenario.start(0, 0);
        let launch = launch_of(scenario.assignment(0, 1).unwrap());
        transfer_of(&launch).attempt.backup.unwrap()
    };

    let expected = document::BackupTask {
        job: "count".to_owned(),
        from: "/in/1/${run.id}/".to_owned(),
        include: vec!["${run.date}*".to_owned()],
        ..document::BackupTask::default()
    };
    assert_eq!(backup_of("/out/${task.index}/", None), expected);

    let trial = backup_of("/out/", Some("nightly"));
    assert_eq!((trial.job.as_str(), trial.is_trial, trial.shares_destination), ("nightly", true, true));
}

#[test]
fn incremental_load_gets_the_added_values_that_name_the_run() {
    let run_values_on = |node_level: u32| {
        let location = |text: &str| Template::parse(text).unwrap();
        let options = test_options(
            r#"{"rows": {"mode": "merge", "newer_by": "at",
                "add": {"region": "eu-${task.index}", "batch": "${task.index}/${run.id}"}}}"#,
        );
        let transfer = Transfer { options, ..Transfer::new(location("pg://a/t"), location("pg://b/t")) };
        let mut scenario = Scenario::of(vec![TaskSpec {
            program: ProgramSpec::Transfer(transfer),
            ..test_task("copy", &[])
        }]);

        let mut node = node();
        node.facts.attributes.insert(level::ATTRIBUTE.to_owned(), node_level.to_string());
        scenario.cluster.execute(Command::RegisterNode(node));
        transfer_of(&launch_of(scenario.assignment(0, 0).unwrap())).attempt.run_values
    };

    assert_eq!(Vec::from_iter(run_values_on(2)), [("batch".to_owned(), "0/${run.id}".to_owned())]);
    assert!(run_values_on(1).is_empty());
}

#[test]
fn standard_variables_precede_and_override_spec_env() {
    let mut task = exec("split", &[], &["ls", "${run.dir}"]);
    task.env = vec![
        ("MINE".into(), Template::parse("i${task.index}").unwrap()),
        ("BERTH_TASK".into(), Template::literal("forged")),
    ];
    task.resources.insert("memory".into(), 1 << 20);
    let mut scenario = Scenario::of(vec![task]);
    let id = scenario.cluster.state.run(scenario.run).id.to_string();
    let assignment = scenario.assignment(0, 0).unwrap();

    // The name is the start of the run's ID, the task, the array index and the attempt number.
    assert_eq!(assignment.name, format!("{}.split.0.1", &id[..10]));
    let launch = launch_of(assignment);
    let env: Vec<String> = launch.env.iter().map(|(name, value)| format!("{name}={value}")).collect();
    insta::assert_snapshot!(env.join("\n").replace(&id, "RUN"), @"
    BERTH_TENANT=default
    BERTH_JOB=count
    BERTH_RUN_ID=RUN
    BERTH_LOGICAL_DATE=1970-01-01T00:16:40Z
    BERTH_TASK=split
    BERTH_TASK_INDEX=0
    BERTH_TASK_COUNT=1
    BERTH_ATTEMPT=1
    BERTH_NODE=n1
    BERTH_CLUSTER=
    BERTH_RUN_DIR=/srv/berth/runs/default.0000000000000000.RUN
    MINE=i0
    ");
    assert_eq!(launch.run_dir, Some(format!("/srv/berth/runs/default.0000000000000000.{id}")));
    let cpu_milli = Some(1000);
    let memory_max = Some(1 << 20);
    let limits = Limits { cpu_milli, memory_max, pids: 4_096, cpu_max: None, disk_max: None };
    assert_eq!(launch.limits, limits);
}

#[test]
fn array_outputs_are_ordered_by_index() {
    let split = TaskSpec { count: Count::Fixed(2), ..exec("split", &[], &["s"]) };
    let merge = exec("merge", &[0], &["${tasks.split.outputs.part}", "${tasks.split.outputs.part[1]}"]);
    let each = TaskSpec {
        count: Count::LengthOf { task: 0, key: "part".into() },
        ..exec("each", &[0], &["${tasks.split.outputs.part[index]}"])
    };
    let mut scenario = Scenario::of(vec![split, merge, each]);

    scenario.done(0, 0, "part=a\npart=b\n");
    scenario.done(0, 1, "part=c\nother=x\n");
    assert_eq!(scenario.command(1, 0), ["a b c", "c"]);

    for (index, part) in (0..).zip(["a", "b", "c"]) {
        let attempt = scenario.start(2, index);
        let assignment = resolve(&scenario.cluster.state, attempt, date_in_utc).unwrap();
        assert_eq!(launch_of(assignment).program, Program::Exec { command: vec![part.into()] });
        scenario.cluster.end(attempt, EndReason::Succeeded);
    }
}

/// Returns a run in which the tasks of the array `up` have written these outputs. `reader` is its second step.
fn after_array(outputs: &[&str], reader: TaskSpec) -> Scenario {
    let count = Count::Fixed(u32::try_from(outputs.len()).unwrap());
    let mut scenario = Scenario::of(vec![TaskSpec { count, ..exec("up", &[], &["u"]) }, reader]);
    for (index, output) in (0..).zip(outputs) {
        scenario.done(0, index, output);
    }
    scenario
}

#[test]
fn fan_out_gets_every_value_once_despite_gaps() {
    let command = ["${task.value}", "${tasks.up.outputs.size[index]}", "${tasks.up.outputs.file}"];
    let count = Count::LengthOf { task: 0, key: "file".into() };

    // Three files in total. `size=9` comes from a task without files, and must not be paired with `c1`.
    let outputs = ["file=a1\nsize=1\nfile=a2\nsize=2\n", "file=\n", "", "size=9\n", "file=c1\nsize=3\n"];
    let mut scenario = after_array(&outputs, TaskSpec { count, ..exec("load", &[0], &command) });
    assert_eq!(scenario.cluster.state.step(scenario.cluster.step(scenario.run, 1)).size, 3);
    for (index, (file, size)) in (0..).zip([("a1", "1"), ("a2", "2"), ("c1", "3")]) {
        assert_eq!(scenario.command(1, index), [file, size, "a1 a2 c1"]);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(ProptestConfig::default().cases / 4))]

    /// Each task of the source writes some values, an empty list or nothing. Any task of the fan-out may fail
    /// once, after which the state is reloaded and the run is retried.
    #[test]
    fn fan_out_processes_every_value_exactly_once(
        lists in prop::collection::vec(prop::option::of(0usize..4), 1..6),
        failures in any::<u16>(),
    ) {
        let values = |(task, list): (usize, &Option<usize>)| {
            (0..list.unwrap_or(0)).map(|value| format!("{task}-{value}")).collect::<Vec<_>>()
        };
        let outputs = lists.iter().enumerate().map(|list| match list.1 {
            Some(0) => "file=\n".to_owned(),
            _ => values(list).iter().flat_map(|value| ["file=", value, "\n"]).collect(),
        });
        let outputs: Vec<String> = outputs.collect();
        let count = Count::LengthOf { task: 0, key: "file".into() };
        let load = TaskSpec { count, ..exec("load", &[0], &["${task.value}"]) };
        let mut scenario = after_array(&Vec::from_iter(outputs.iter().map(String::as_str)), load);
        let size = scenario.cluster.state.step(scenario.cluster.step(scenario.run, 1)).size;

        // Bit `i` of `failures` makes index `i` fail before the retry.
        let fails = |index: &u32| failures & (1 << index) != 0;
        let mut processed = Vec::new();
        let mut process = |scenario: &mut Scenario, index| {
            processed.extend(scenario.command(1, index));
            let attempt = scenario.cluster.state.task(scenario.task(1, index)).latest;
            scenario.cluster.end(attempt, EndReason::Succeeded);
        };

        for index in 0..size {
            if fails(&index) {
                let attempt = scenario.start(1, index);
                scenario.cluster.end(attempt, EndReason::FailedExit(1));
            } else {
                process(&mut scenario, index);
            }
        }

        scenario.cluster.restore();
        let run = scenario.cluster.state.run(scenario.run).id;
        let retry = RetryRun { run, from: Vec::new(), current: false, downstream: false, repair: None };
        scenario.cluster.execute(Command::RetryRun(retry));
        (0..size).filter(fails).for_each(|index| process(&mut scenario, index));

        processed.sort();
        prop_assert_eq!(processed, lists.iter().enumerate().flat_map(values).collect::<Vec<_>>());
        prop_assert_eq!(scenario.cluster.result_of(scenario.run), Some(EndReason::Succeeded));
    }
}

#[test]
fn index_selects_task_of_array() {
    let bill = TaskSpec { count: Count::Fixed(5), ..exec("bill", &[0], &["${tasks.up.outputs.p[index]}"]) };
    let mut scenario = after_array(&["p=a\np=b\n", "", "p=\n", "p=c\n"], bill);
    assert_eq!(scenario.command(1, 0), ["a b"]);
    assert!(scenario.failure(1, 1).contains("task `up[1]` wrote no output `p`"));
    assert_eq!(scenario.command(1, 2), [""]);
    assert_eq!(scenario.command(1, 3), ["c"]);
    assert!(scenario.failure(1, 4).contains("has no task with index 4"));
}

#[test]
fn array_that_wrote_nothing_has_empty_output() {
    let mut scenario = after_array(&["", "", ""], exec("sum", &[0], &["[${tasks.up.outputs.row}]"]));
    assert_eq!(scenario.command(1, 0), ["[]"]);
}

#[test]
fn missing_output_is_named_in_error() {
    let command = ["${tasks.split.outputs.missing}"];
    let mut scenario = Scenario::of(vec![exec("split", &[], &["s"]), exec("merge", &[0], &command)]);
    scenario.done(0, 0, "part=a\n");
    assert!(scenario.failure(1, 0).contains("task `split` wrote no output `missing`, but wrote `part`"));

    let mut scenario = Scenario::of(vec![exec("split", &[], &["s"]), exec("merge", &[0], &command)]);
    scenario.done(0, 0, "");
    assert!(scenario.failure(1, 0).contains("task `split` wrote no output `missing`;"));

    let command = ["${tasks.split.outputs.part[1]}"];
    let mut scenario = Scenario::of(vec![exec("split", &[], &["s"]), exec("merge", &[0], &command)]);
    scenario.done(0, 0, "part=a\n");
    assert_eq!(
        scenario.failure(1, 0),
        "start_failed(output `part` of task `split` has no value at index 1 (length 1))"
    );
}

#[test]
fn empty_array_has_empty_outputs() {
    let none =
        TaskSpec { count: Count::LengthOf { task: 0, key: "part".into() }, ..exec("none", &[0], &["n"]) };
    let mut merge = exec("merge", &[1], &["[${tasks.none.outputs.sum}]"]);
    merge.trigger = Trigger::NoneFailed;
    let mut scenario = Scenario::of(vec![exec("split", &[], &["s"]), none, merge]);
    scenario.done(0, 0, "");
    assert_eq!(scenario.command(2, 0), ["[]"]);
}

#[test]
fn rejects_oversized_argument() {
    // Three such values make an argument of 180,000 bytes, and the limit is 128 KiB.
    let long = format!("part={}\n", "x".repeat(60_000));
    let split = TaskSpec { count: Count::Fixed(3), ..exec("split", &[], &["s"]) };
    let mut scenario = Scenario::of(vec![split, exec("merge", &[0], &["${tasks.split.outputs.part}"])]);
    for index in 0..3 {
        scenario.done(0, index, &long);
    }
    assert_eq!(
        scenario.failure(1, 0),
        "start_failed(an argument, variable or file exceeds 131072 bytes after substitution; pass large values \
         in `files` with `output` or `outputs`)"
    );
}

/// Returns a job whose task has this environment, and a parameter `p` with this default.
fn job_with_param(default: &str, env: &[String]) -> JobSpec {
    let env = env.iter().enumerate().map(|(n, text)| (format!("X{n}"), Template::parse(text).unwrap()));
    let default = Some(Template::parse(default).unwrap());
    let param = Param { name: "p".into(), kind: ParamKind::Text, default, ..Param::default() };
    let task = TaskSpec { env: env.collect(), ..test_task("a", &[]) };
    JobSpec { params: vec![param], ..test_job("big", vec![task]) }
}

/// Places the job's task. Returns why it failed, and the work that building its launch spec takes.
fn failure_and_work(job: JobSpec) -> (String, usize) {
    let mut scenario = Scenario::of_job(job);
    let failure = scenario.failure(0, 0);
    let state = &scenario.cluster.state;
    (failure, try_launch(state, state.task(scenario.task(0, 0)).latest).work)
}

#[test]
fn wait_rejects_a_value_that_is_a_duration() {
    let fields = "params: { d: { default: 2s } }\ntasks: [{ name: w, wait: '${params.d}' }]";
    let mut scenario = Scenario::of_job(testing::parse_job("pause", fields));
    assert!(scenario.failure(0, 0).contains("use `delay` to pause"));
}

#[test]
fn expansion_stops_at_the_budget() {
    let value = "x".repeat(16_000);
    let uses = |count| "${params.p}".repeat(count);

    // The first two expand one variable beyond its limit of 128 KiB, to 1.1 GB and 19 MB. In the others each
    // variable fits, but their sum exceeds 1 MiB.
    let cases = [
        (job_with_param(&value, &[uses(70_000)]), "an argument, variable or file exceeds"),
        (job_with_param(&value, &[uses(1_200)]), "an argument, variable or file exceeds"),
        (job_with_param(&value, &vec![uses(8); 5_000]), "exceed 1048576 bytes"),
        (job_with_param(&"${run.dir}".repeat(1_600), &vec![uses(1); 5_000]), "exceed 1048576 bytes"),
        (job_with_param("x", &vec!["${run.dir}".repeat(1_000); 60]), "exceed 1048576 bytes"),
    ];
    for (job, expected) in cases {
        let (failure, work) = failure_and_work(job);
        assert!(failure.starts_with("start_failed") && failure.contains(expected), "{failure}");

        // Work is roughly the bytes scanned, so this shows that the large expansions were abandoned early.
        assert!(work < 4 << 20, "{failure}: {work}");
    }
}

/// A launch spec may take 1/128 of the task's memory, but at least 16 KiB. This one has about 64 kB, and a
/// request of 16 MiB allows 128 KiB.
#[test]
fn launch_spec_is_limited_by_the_memory_request() {
    let with_memory = |bytes: u64| {
        let mut job = job_with_param(&"x".repeat(16_000), &["${params.p}".repeat(4)]);
        job.tasks[0].resources.insert("memory".into(), bytes);
        job
    };
    assert!(Scenario::of_job(with_memory(16 << 20)).assignment(0, 0).is_ok());
    assert!(failure_and_work(with_memory(1)).0.contains("exceed 16384 bytes"));
}

/// Each launch spec has 7 * 8 * 16,000 = 896,000 bytes. The tenth exhausts the 8 MiB of work that a tenant
/// gets per log entry, so the other 990 placements are rejected.
#[test]
fn one_entry_builds_a_bounded_amount_of_launch_specs_per_tenant() {
    let mut job = job_with_param(&"x".repeat(16_000), &vec!["${params.p}".repeat(8); 7]);
    (job.tasks[0].count, job.tasks[0].resources) = (Count::Fixed(1_000), [("cpu".into(), 1)].into());
    let mut scenario = Scenario::of_job(job);
    let node = scenario.cluster.state.node_named("n1").unwrap();
    let epoch = scenario.cluster.state.node(node).epoch;
    let placements =
        (0..1_000).map(|index| Placement { task: scenario.task(0, index), node, epoch }).collect();
    let Reply::Placed { rejected } = scenario.cluster.execute(Command::Place(placements)) else { panic!() };
    assert_eq!((rejected.len(), &rejected[0].1), (990, &Rejection::NotReady));
    assert!(scenario.assignment(0, 10).is_ok(), "the next entry continues");
}

/// Starts three attempts with a grace period of 10 s, and applies the commands in entries of two transitions each.
///
/// One second passes after each command. Returns each attempt's grace period, or `None` if it is not being
/// stopped.
fn graces_after(commands: impl Fn(RunId) -> Vec<Command>) -> Vec<Option<Millis>> {
    let mut scenario = Scenario::of(vec![TaskSpec { count: Count::Fixed(3), ..test_task("a", &[]) }]);
    let attempts = [0, 1, 2].map(|index| scenario.start(0, index));
    let cluster = &mut scenario.cluster;
    cluster.state.limits.transitions = 2;
    for command in commands(cluster.state.run(scenario.run).id) {
        assert_eq!(cluster.execute(command), Reply::Done);
        cluster.sleep(Millis(1_000));
        cluster.advance_all();
    }
    let graces =
        attempts.map(|attempt| match resolve(&cluster.state, attempt, date_in_utc).unwrap().intent {
            Intent::Stop { grace, .. } => Some(grace),
            Intent::Start(_) => None,
        });
    attempts.into_iter().for_each(|attempt| cluster.end(attempt, EndReason::FailedSignal(9)));
    assert_eq!(cluster.state.tables().killed().len(), 0);
    graces.into()
}

#[test]
fn force_removes_the_grace_period_even_of_stopping_attempts() {
    let cancel = |run| Command::CancelRun { run, skip_finally: false };
    let drain = |stop_after, force| Command::DrainNode {
        node: "n1".into(),
        drain: Some(DrainRequest { stop_after: Some(Millis(stop_after)), force }),
    };
    let graceful = [Some(Millis(10_000)); 3];
    let killed = [Some(Millis(0)); 3];
    assert_eq!(graces_after(|run| vec![cancel(run), drain(0, false)]), graceful);
    assert_eq!(graces_after(|run| vec![Command::KillRun { run }]), killed);
    assert_eq!(graces_after(|run| vec![cancel(run), Command::KillRun { run }]), killed);
    assert_eq!(graces_after(|run| vec![cancel(run), drain(0, true)]), killed);
    assert_eq!(graces_after(|_| vec![drain(500, true)]), killed);
    assert_eq!(graces_after(|_| vec![drain(60_000, true)]), [None; 3]);
}

#[test]
fn fake_program_fails_configured_number_of_attempts() {
    let fake = FakeProgram { runs_for: Millis(5), fail_first: 1, exit_code: 0, output: "a=1\n".into() };
    let task = TaskSpec { program: ProgramSpec::Fake(fake), ..test_task("a", &[]) };
    let mut scenario = Scenario::of(vec![task]);
    let exit = |assignment: Assignment| match launch_of(assignment).program {
        Program::Fake { exit_code, .. } => exit_code,
        other => panic!("{other:?}"),
    };
    let first = scenario.start(0, 0);
    assert_eq!(exit(resolve(&scenario.cluster.state, first, date_in_utc).unwrap()), 1);
    scenario.cluster.end(first, EndReason::NodeLost);
    assert_eq!(exit(scenario.assignment(0, 0).unwrap()), 0);
}

#[test]
fn stopping_attempt_gets_reason_and_finished_attempt_has_no_assignment() {
    let mut scenario = Scenario::of(vec![exec("a", &[], &["a"])]);
    let attempt = scenario.start(0, 0);
    let run = scenario.cluster.state.run(scenario.run).id;
    scenario.cluster.execute(Command::CancelRun { run, skip_finally: false });
    let reason = EndReason::Cancelled("ann".into());
    let assignment = resolve(&scenario.cluster.state, attempt, date_in_utc).unwrap();
    assert_eq!(assignment.intent, Intent::Stop { grace: Millis(10_000), reason: reason.clone() });
    scenario.cluster.end(attempt, reason);
    assert_eq!(resolve(&scenario.cluster.state, attempt, date_in_utc), Err(Error::Over));
}

#[test]
fn parameter_uses_run_value_or_default() {
    let param = |name: &str, default: &str| Param {
        name: name.into(),
        kind: ParamKind::Text,
        default: Some(Template::parse(default).unwrap()),
        ..Param::default()
    };
    let params = vec![param("table", "orders"), param("at", "t-${run.logical_date}")];
    let task = exec("a", &[], &["load", "${params.table}", "${params.at}"]);
    let mut scenario = Scenario::of_job(JobSpec { params, ..test_job("j", vec![task]) });
    let launch = launch_of(scenario.assignment(0, 0).unwrap());
    let command = ["load", "orders", "t-1970-01-01T00:16:40Z"].map(str::to_owned).to_vec();
    assert_eq!(launch.program, Program::Exec { command });
    assert!(launch.env.contains(&("BERTH_PARAM_TABLE".into(), "orders".into())));
}

/// The key identifies a job in the remote system. An attempt reuses its predecessor's key unless that job has
/// failed (exit code 1) or was cancelled. After a lost node, the job is assumed to be submitted.
#[test]
fn attempts_share_remote_job_until_it_fails_or_is_cancelled() {
    let remote = |name| {
        let settings = test_options(r#"{"submit": "https://h/{key}"}"#);
        let retry = Retry { max_attempts: 10, initial: Millis(0), ..Retry::default() };
        TaskSpec { program: ProgramSpec::Remote(Remote { settings }), retry, ..test_task(name, &[]) }
    };
    let mut scenario = Scenario::of(vec![remote("a"), remote("b")]);
    // Runs an attempt that ends with a reason and a status. Returns its key, and whether it may not submit.
    let attempt = |scenario: &mut Scenario, position: u16, reason: EndReason, progress: Option<Progress>| {
        scenario.cluster.advance_all();
        let attempt = scenario.start(position, 0);
        let launch = launch_of(resolve(&scenario.cluster.state, attempt, date_in_utc).unwrap());
        let at = scenario.cluster.now;
        let end = AttemptUpdate::Ended {
            reason,
            started: Some(at),
            at,
            output: Vec::new(),
            usage: Usage::default(),
            failure_source: FailureSource::Task,
            stopped: false,
            progress,
        };
        scenario.cluster.report(attempt, end);
        let facts = remote_of(&launch).attempt;
        (facts.key, facts.submitted)
    };
    let mut keys = Vec::new();
    let reported = |remote_job| Some(Progress { note: "job 7".into(), remote_job, ..Progress::default() });

    // One row per attempt: (number of its key, whether it is told that the job is already submitted), how it
    // ends, and what it reports. The end of one row determines the expectation of the next.
    for (expected, reason, progress) in [
        ((0, false), EndReason::FailedExit(69), reported(None)),
        ((0, false), EndReason::FailedSignal(9), reported(Some(RemoteJobState::Submitted))),
        ((0, true), EndReason::FailedExit(69), reported(None)),
        ((0, true), EndReason::FailedExit(1), reported(Some(RemoteJobState::Submitted))),
        ((1, false), EndReason::FailedExit(75), reported(Some(RemoteJobState::Cancelled))),
        ((2, false), EndReason::NodeLost, None),
        ((2, true), EndReason::Succeeded, None),
    ] {
        let (key, is_submitted) = attempt(&mut scenario, 0, reason, progress.clone());
        if !keys.contains(&key) {
            keys.push(key);
        }
        assert_eq!((keys.len() - 1, is_submitted), expected, "{progress:?}");
    }

    // Another task gets a new key, and so does a manual rerun.
    assert!(!keys.contains(&attempt(&mut scenario, 1, EndReason::Succeeded, None).0));
    let run = scenario.cluster.state.run(scenario.run).id;
    let retry = RetryRun { run, from: vec!["a".into()], current: false, downstream: false, repair: None };
    assert_eq!(scenario.cluster.execute(Command::RetryRun(retry)), Reply::Done);
    let (key, is_submitted) = attempt(&mut scenario, 0, EndReason::Succeeded, None);
    assert!(!keys.contains(&key) && !is_submitted, "it is a new job: {key:?}");
}

/// Returns a run of `task` in which `${params.p}` is `value`.
fn with_param(task: TaskSpec, value: &str) -> Scenario {
    let default = Some(Template::literal(value));
    let params = vec![Param { name: "p".into(), kind: ParamKind::Text, default, ..Param::default() }];
    Scenario::of_job(JobSpec { params, ..test_job("j", vec![task]) })
}

#[test]
fn list_parameter_gives_one_pattern_for_each_item() {
    let patterns = |option: &str, pattern: &str, list: &str| {
        let params = format!("params: {{ p: {{ type: list, default: {list} }} }}");
        let task = format!("name: a, transfer: {{ from: /in/, to: /out/, {option}: ['{pattern}'] }}");
        let job = testing::parse_job("j", &format!("{params}\ntasks: [{{ {task} }}]"));
        let launch = launch_of(Scenario::of_job(job).assignment(0, 0).map_err(|error| error.to_string())?);
        let Some(Value::List(items)) = transfer_of(&launch).options.get(option).cloned() else { panic!() };
        Ok::<_, String>(items)
    };

    let expected = ["a.csv", r"b\*.csv"].map(|text| Value::Text(text.to_owned()));
    assert_eq!(patterns("exclude", "${params.p}.csv", "[a, 'b*']").unwrap(), expected);
    assert_eq!(patterns("exclude", "${params.p}", "[]").unwrap(), []);
    assert!(patterns("include", "${params.p}", "[]").is_err());
    assert!(patterns("include", "${params.p}/${params.p}", "[a, b]").unwrap_err().contains("second list"));
}

#[test]
fn file_that_another_sources_is_a_script() {
    let files = r#"{ run.sh: ". ./vars.env", vars.env: 'NAME="${params.p}"' }"#;
    let task = format!("name: a, exec: {{ command: [sh, run.sh] }}, files: {files}");
    let job =
        testing::parse_job("j", &format!("params: {{ p: {{ default: '$(id)' }} }}\ntasks: [{{ {task} }}]"));

    let launch = launch_of(Scenario::of_job(job).assignment(0, 0).unwrap());
    let file = launch.files.iter().find(|file| file.path == "vars.env").unwrap();
    assert!(matches!(&file.source, FileSource::Text(text) if text.contains("='$(id)'")), "{file:?}");
}

#[test]
fn data_cannot_refer_to_secret() {
    let mut task = exec("a", &[], &["a"]);
    for (name, text) in [("NAME", "${params.p}"), ("URL", "${params.p}:${secrets.db/pw}@h")] {
        task.env.push((name.into(), Template::parse(text).unwrap()));
    }
    let value = "\0db/pw\0${secrets.db/pw}";
    let launch = launch_of(with_param(task, value).assignment(0, 0).unwrap());
    assert!(launch.env.contains(&("NAME".into(), value.into())));
    let parts = vec![Part::Text(format!("{value}:")), Part::Secret("db/pw".into()), Part::Text("@h".into())];
    assert_eq!(launch.secret_env, [("URL".into(), parts)]);
}

#[test]
fn data_cannot_change_structure_of_options() {
    let [from, to] = ["/in.csv", "pg://db/t"].map(Template::literal);
    let options = test_options(r#"{"rows": {"add": {"note": "${params.p}"}}}"#);
    let program = ProgramSpec::Transfer(Transfer { from, to, options, only: None });
    let task = TaskSpec { program, ..test_task("a", &[]) };

    let value = "\", \"admin\": \"yes\n\\";
    let launch = launch_of(with_param(task, value).assignment(0, 0).unwrap());
    let added = transfer_of(&launch).to_options().unwrap().transforms.add;
    assert_eq!(added, [("note".to_owned(), value.to_owned())]);
}

#[test]
fn secret_of_remote_job_stays_out_of_the_document() {
    let settings = test_options(r#"{"headers": ["A: b", "Key: ${secrets.api}"]}"#);
    let task = TaskSpec { program: ProgramSpec::Remote(Remote { settings }), ..test_task("a", &[]) };
    let launch = launch_of(Scenario::of(vec![task]).assignment(0, 0).unwrap());

    let json = document_of(&launch).to_json();
    assert!(json.contains(r#""headers":["A: b",{"file":"remote/0"}]"#), "{json}");
    assert_eq!(launch.files[1].path, ".transfer/remote/0");
    let FileSource::SecretText(parts) = &launch.files[1].source else { panic!("{:?}", launch.files) };
    assert!(parts.starts_with(&[Part::Text("Key: ".into()), Part::Secret("api".into())]));
}

#[test]
fn data_cannot_turn_location_into_command() {
    let copy = |from: &str| {
        let from = Template::parse(from).unwrap();
        let to = Template::literal("/out/");
        TaskSpec { program: ProgramSpec::Transfer(Transfer::new(from, to)), ..test_task("a", &[]) }
    };
    for (from, value) in [("${params.p}", "pipe:id"), ("p${params.p}", "ipe:id"), ("${params.p}:id", "pipe")]
    {
        assert!(with_param(copy(from), value).refusal().contains("into a command"), "{from}");
    }
    let each = TaskSpec { count: Count::Each(vec!["pipe:id".into()]), ..copy("${task.value}") };
    assert!(Scenario::of(vec![each]).refusal().contains("into a command"));
    for from in ["/in/${params.p}", "pipe:cat ${params.p}"] {
        assert!(with_param(copy(from), "pipe:id").assignment(0, 0).is_ok(), "{from}");
    }
}

#[test]
fn data_cannot_change_structure_of_remote_request() {
    let remote = |name: &str, text: &str| {
        let settings = OptionTree::from_iter([(name, Value::Text(Template::parse(text).unwrap()))]);
        TaskSpec { program: ProgramSpec::Remote(Remote { settings }), ..test_task("a", &[]) }
    };

    // Columns: option, its template, the value of `p`, and the rendered option.
    for (name, text, value, expected) in [
        (
            "submit",
            "https://h/${params.p}?q=${params.p}",
            "a/{id}?&",
            "https://h/a/%7Bid%7D%3F%26?q=a%2F%7Bid%7D%3F%26",
        ),
        (
            "body",
            r#"{"a": "\"${params.p}"}"#,
            "\", \"b\": \"{key}\n",
            r#"{"a": "\"\", \"b\": \"\u007bkey}\n"}"#,
        ),
        ("body", r#"{"a": ${params.p}}"#, "1.5", r#"{"a": 1.5}"#),
    ] {
        let launch = launch_of(with_param(remote(name, text), value).assignment(0, 0).unwrap());
        assert_eq!(remote_of(&launch).options.get(name), Some(&Value::Text(expected.to_owned())));
    }
    let headers = remote("headers", "X-Day: ${params.p}");
    assert!(with_param(headers, "1\nX-Admin: yes").refusal().contains("line break"));
}

/// Runs the job `dump`, whose first task backs up and names `generation`. Returns the variables of that task.
fn run_backup(cluster: &mut Cluster, job: &JobSpec, params: &[(&str, &str)], generation: &str) -> Variables {
    let key = RequestId(u128::from(cluster.state.tables().header.next.attempt) + 100);
    let Command::Submit(mut submit) = testing::submit(job.clone(), Some(key)) else { unreachable!() };
    submit.params = params.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    let Reply::Submitted { run: Some(id), .. } = cluster.execute(Command::Submit(submit)) else { panic!() };

    let task = cluster.task(cluster.state.run_with_id(id).unwrap(), 0, 0);
    let attempt = cluster.place(task, cluster.state.node_named("n1").unwrap()).unwrap();
    let launch = launch_of(resolve(&cluster.state, attempt, date_in_utc).unwrap());
    cluster.end_with_output(attempt, EndReason::Succeeded, &format!("generation={generation}\n"));
    launch.env.into_iter().collect()
}

type Variables = std::collections::BTreeMap<String, String>;

fn cluster_with_key(key: u128) -> Cluster {
    let mut cluster = Cluster::new();
    cluster.execute(Command::RegisterNode(node()));
    cluster.apply(Some(RequestId(key)), Command::StartBackups);
    cluster
}

fn backup_job(transfer: &str, env: &str) -> JobSpec {
    let params = "params: { db: { default: shop }, note: { default: none } }";
    let task =
        format!("name: main, env: {{ {env} }}, transfer: {{ {transfer}, backup: {{ generations: 2 }} }}");
    testing::parse_job("dump", &format!("{params}\ntasks: [{{ {task} }}]"))
}

#[test]
fn identity_is_random_and_only_a_trial_restore_changes_it() {
    let job = backup_job("from: /in/, to: /bk/", "");
    let mut cluster = cluster_with_key(0xabc);
    cluster.apply(Some(RequestId(0xdef)), Command::StartBackups);
    assert_eq!(run_backup(&mut cluster, &job, &[], "g1")["BERTH_CLUSTER"], "abc");

    for (is_trial, identity, generations) in [(false, "abc", "g1"), (true, "8000000000000123", "")] {
        let mut restored = cluster.with_state(cluster.state.clone().identified(0x123, is_trial));
        let env = run_backup(&mut restored, &job, &[], "g2");
        assert_eq!([&env["BERTH_CLUSTER"], &env["BERTH_TASK_GENERATIONS"]], [identity, generations]);
    }
}

#[test]
fn trial_restore_that_has_kept_its_identity_gives_tasks_another() {
    let job = backup_job("from: /in/, to: /bk/", "");
    let mut cluster = cluster_with_key(0xabc);
    run_backup(&mut cluster, &job, &[], "g1");

    cluster.state.mark_as_trial();
    let env = run_backup(&mut cluster, &job, &[], "g2");
    assert!(u64::from_str_radix(&env["BERTH_CLUSTER"], 16).unwrap() >= 1 << 63, "{env:?}");
    assert_eq!(env["BERTH_TASK_GENERATIONS"], "");
}

#[test]
fn only_parameters_that_can_choose_the_data_make_a_variant() {
    for (transfer, by_db, by_note) in [
        ("from: 'pipe:./dump', to: /bk/", true, true),
        ("from: '/in/${params.db}/', to: /bk/", true, false),
        ("from: /in/, to: /bk/", false, false),
        ("from: 'pipe:./dump', to: '/bk/${params.db}/'", false, true),
    ] {
        let job = backup_job(transfer, "");
        let mut cluster = cluster_with_key(1);
        let mut is_variant =
            |params| run_backup(&mut cluster, &job, params, "g").contains_key("BERTH_VARIANT");
        let found =
            [is_variant(&[("db", "crm")]), is_variant(&[("note", "x")]), is_variant(&[("db", "shop")])];
        assert_eq!(found, [by_db, by_note, false], "{transfer}");
    }
}

#[test]
fn backup_of_a_command_learns_the_variables_that_only_an_edit_changes() {
    let env = "DB: '${params.db}', DAY: '${run.date}'";
    let fixed = |transfer: &str, env: &str| {
        let job = backup_job(transfer, env);
        let names = run_backup(&mut cluster_with_key(1), &job, &[], "g").remove("BERTH_TASK_FIXED_ENV")?;
        let mut names: Vec<&str> = names.split(' ').collect();
        names.sort_unstable();
        Some(names.join(" "))
    };

    assert_eq!(fixed("from: 'pipe:./dump', to: /bk/", env).unwrap(), "BERTH_PARAM_DB BERTH_PARAM_NOTE DB");
    assert_eq!(fixed("from: 'pipe:./dump', to: '/bk/${params.db}/'", env).unwrap(), "BERTH_PARAM_NOTE");
    assert_eq!(fixed("from: /in/, to: /bk/", env), None);
}

#[test]
fn backup_learns_the_generations_of_runs_with_its_parameters() {
    let job = backup_job("from: 'pipe:./dump', to: /bk/", "");
    let mut cluster = cluster_with_key(1);
    let mut own =
        |db, name| run_backup(&mut cluster, &job, &[("db", db)], name)["BERTH_TASK_GENERATIONS"].clone();
    let found = [own("shop", "s1"), own("crm", "c1"), own("shop", "s2"), own("shop", "s3"), own("crm", "c2")];
    assert_eq!(found, ["", "", "s1", "s2 s1", "c1"]);
}

#[test]
fn backup_has_the_date_of_its_run_only_if_its_selection_names_it() {
    for (selection, is_dated) in [
        ("from: '/in/${run.date}/'", true),
        ("from: /in/, include: ['${run.date}*']", true),
        ("from: /in/, include: ['${run.date}*', state]", false),
        ("from: /in/, exclude: ['${run.date}*']", false),
        ("from: '/in/${run.id}/'", false),
        ("from: '/in/${run.date-1d:%Y%m%d}/'", true),
        ("from: '/in/${run.date:%Y}/${run.date:%j}/'", true),
        ("from: '/in/${run.date:%Y}/'", false),
        ("from: '/in/${run.date:%Y-%m}/'", false),
        ("from: '/in/${run.date/w}/'", false),
        ("from: /in/, include: ['${run.date/M}*']", false),
    ] {
        let job = backup_job(&format!("{selection}, to: /bk/"), "");
        let env = run_backup(&mut cluster_with_key(1), &job, &[], "g");
        assert_eq!(
            env.get("BERTH_TASK_DATA_DATE"),
            is_dated.then(|| &env["BERTH_LOGICAL_DATE"]),
            "{selection}"
        );
    }
}

#[test]
fn script_learns_of_its_trial_and_of_the_variables_that_vary() {
    let env = [("DAY", "${run.date}"), ("DB", "shop"), ("URL", "${secrets.db}")];
    let env = env.map(|(name, value)| (name.to_owned(), Template::parse(value).unwrap())).to_vec();
    let mut job = test_job("count-trial", vec![TaskSpec { env, ..exec("script", &[], &["./back-up"]) }]);
    job.metadata.labels.insert(Metadata::COPY_OF.to_owned(), "count".to_owned());

    let env: Variables = launch_of(Scenario::of_job(job).assignment(0, 0).unwrap()).env.into_iter().collect();
    assert_eq!([&env["BERTH_TRIAL_OF"], &env["BERTH_TASK_VARYING_ENV"]], ["count", "DAY URL"]);
}
