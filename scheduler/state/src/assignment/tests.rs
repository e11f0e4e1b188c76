use berth_types::assignment::{FileSource, Launch, Limits, Program};
use berth_types::command::reply::Reply;
use berth_types::command::{Command, Registration, RetryRun};
use berth_types::fixtures::{a_job, a_node, a_task};
use berth_types::id::{RunHandle, TaskHandle};
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{
    Count, ExecutorKind, FakeProgram, JobSpec, Param, ParamKind, ProgramSpec, Remote, TaskSpec, Transfer,
};
use berth_types::reason::EndReason;
use berth_types::time::Millis;

use super::*;
use crate::testing::Cluster;

/// A node on which everything can run.
fn node() -> Registration {
    let mut node = a_node("n1");
    let offer = node.facts.executors[&ExecutorKind::Fake].clone();
    node.facts.executors.insert(ExecutorKind::Exec, offer.clone());
    node.facts.executors.insert(ExecutorKind::Transfer, offer.clone());
    node.facts.executors.insert(ExecutorKind::Docker, offer);
    node.facts.run_dirs = "/srv/berth/runs".into();
    node
}

fn exec(name: &str, after: &[u16], command: &[&str]) -> TaskSpec {
    let command = command.iter().map(|text| Template::parse(text).unwrap()).collect();
    TaskSpec { program: ProgramSpec::Exec { command, image: None }, ..a_task(name, after) }
}

struct Scenario {
    cluster: Cluster,
    run: RunHandle,
}

impl Scenario {
    fn of(tasks: Vec<TaskSpec>) -> Scenario {
        Scenario::of_job(a_job("count", tasks))
    }

    fn of_job(job: JobSpec) -> Scenario {
        let mut cluster = Cluster::new();
        cluster.ask(Command::RegisterNode(node()));
        let run = cluster.run(job);
        Scenario { cluster, run }
    }

    fn task(&self, place: u16, index: u32) -> TaskHandle {
        self.cluster.task(self.run, place, index)
    }

    fn start(&mut self, place: u16, index: u32) -> AttemptHandle {
        let node = self.cluster.state.node_named("n1").unwrap();
        self.cluster.place(self.task(place, index), node).unwrap()
    }

    fn done(&mut self, place: u16, index: u32, output: &str) {
        let attempt = self.start(place, index);
        self.cluster.end_with_output(attempt, EndReason::Succeeded, output);
    }

    fn order(&mut self, place: u16, index: u32) -> Result<Order, Error> {
        let attempt = self.start(place, index);
        resolve(&self.cluster.state, attempt, day_in_utc)
    }

    /// Returns the reason with which an attempt ends if there is no order for it.
    fn failure(&mut self, place: u16, index: u32) -> String {
        let attempt = self.start(place, index);
        match &self.cluster.state.attempt(attempt).state {
            AttemptState::Ended { reason, .. } => reason.to_string(),
            other => panic!("{other:?}"),
        }
    }

    fn command(&mut self, place: u16, index: u32) -> Vec<String> {
        match launch_of(self.order(place, index).unwrap()).program {
            Program::Exec { command, .. } => command,
            other => panic!("{other:?}"),
        }
    }
}

fn launch_of(order: Order) -> Launch {
    match order.intent {
        Intent::Start(launch) => *launch,
        other @ Intent::Stop { .. } => panic!("{other:?}"),
    }
}

#[test]
fn every_variable_is_replaced() {
    // This job has no windows. The guide and the example of repairs use their variables.
    let known = berth_types::job_spec::template::PLAIN_VARIABLES
        .into_iter()
        .filter(|(_, variable)| !variable.is_of_window());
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
    run.dir=/srv/berth/runs/RUN
    run.nominal=1970-01-01T00:16:40Z
    run.date=1970-01-01
    task.name=split
    task.index=0
    task.count=1
    task.value=de
    attempt=1
    node.name=n1
    ");
}

#[test]
fn the_tasks_of_an_array_divide_a_copy_unless_each_has_its_own() {
    let order_of = |to: &str| {
        let place = |text: &str| Template::parse(text).unwrap();
        let transfer = Transfer { from: place("/in/"), to: place(to), options: Vec::new() };
        let program = ProgramSpec::Transfer(transfer);
        let task = TaskSpec { program, count: Count::Fixed(3), ..a_task("copy", &[]) };
        let launch = launch_of(Scenario::of(vec![task]).order(0, 0).unwrap());
        match &launch.files[0].source {
            FileSource::Text(text) => text.clone(),
            other @ FileSource::Download { .. } => panic!("{other:?}"),
        }
    };
    assert!(order_of("/out/").contains("share 0/3\n"));
    assert_eq!(order_of("/out/${task.index}/").matches("share").count(), 0);
}

#[test]
fn an_order_carries_the_standard_variables_before_the_specs_own() {
    let mut task = exec("split", &[], &["ls", "${run.dir}"]);
    task.env = vec![
        ("MINE".into(), Template::parse("i${task.index}").unwrap()),
        ("BERTH_TASK".into(), Template::literal("forged")),
    ];
    task.resources.insert("memory".into(), 1 << 20);
    let mut scenario = Scenario::of(vec![task]);
    let id = scenario.cluster.state.run(scenario.run).id.to_string();
    let order = scenario.order(0, 0).unwrap();
    assert_eq!(order.name, format!("{}.split.0.1", &id[..10]));
    let launch = launch_of(order);
    let env: Vec<String> = launch.env.iter().map(|(name, value)| format!("{name}={value}")).collect();
    insta::assert_snapshot!(env.join("\n").replace(&id, "RUN"), @"
    BERTH_TENANT=default
    BERTH_JOB=count
    BERTH_RUN_ID=RUN
    BERTH_NOMINAL=1970-01-01T00:16:40Z
    BERTH_TASK=split
    BERTH_TASK_INDEX=0
    BERTH_TASK_COUNT=1
    BERTH_ATTEMPT=1
    BERTH_NODE=n1
    BERTH_RUN_DIR=/srv/berth/runs/RUN
    MINE=i0
    ");
    assert_eq!(launch.run_dir, Some(format!("/srv/berth/runs/{id}")));
    let (cpu_milli, memory_max) = (Some(1000), Some(1 << 20));
    let limits = Limits { cpu_milli, memory_max, pids: 512, cpu_max: None, disk_max: None };
    assert_eq!(launch.limits, limits);
}

#[test]
fn outputs_of_an_array_are_taken_in_the_order_of_its_indexes() {
    let split = TaskSpec { count: Count::Fixed(2), ..exec("split", &[], &["s"]) };
    let merge = exec("merge", &[0], &["${tasks.split.outputs.part}", "${tasks.split.outputs.part[2]}"]);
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
        let order = resolve(&scenario.cluster.state, attempt, day_in_utc).unwrap();
        assert_eq!(launch_of(order).program, Program::Exec { command: vec![part.into()], image: None });
        scenario.cluster.end(attempt, EndReason::Succeeded);
    }
}

#[test]
fn an_output_that_was_not_left_is_named() {
    let command = ["${tasks.split.outputs.missing}"];
    let mut scenario = Scenario::of(vec![exec("split", &[], &["s"]), exec("merge", &[0], &command)]);
    scenario.done(0, 0, "part=a\n");
    assert_eq!(scenario.failure(1, 0), "start_failed(task `split` left no output `missing`)");

    let command = ["${tasks.split.outputs.part[1]}"];
    let mut scenario = Scenario::of(vec![exec("split", &[], &["s"]), exec("merge", &[0], &command)]);
    scenario.done(0, 0, "part=a\n");
    assert_eq!(
        scenario.failure(1, 0),
        "start_failed(output `part` of task `split` has no value at [1]; it has 1 in all)"
    );
}

#[test]
fn an_empty_array_leaves_empty_outputs() {
    let none =
        TaskSpec { count: Count::LengthOf { task: 0, key: "part".into() }, ..exec("none", &[0], &["n"]) };
    let merge = exec("merge", &[1], &["[${tasks.none.outputs.sum}]"]);
    let mut scenario = Scenario::of(vec![exec("split", &[], &["s"]), none, merge]);
    scenario.done(0, 0, "");
    assert_eq!(scenario.command(2, 0), ["[]"]);
}

#[test]
fn a_text_that_no_program_can_take_is_refused() {
    let long = format!("part={}\n", "x".repeat(60_000));
    let split = TaskSpec { count: Count::Fixed(3), ..exec("split", &[], &["s"]) };
    let mut scenario = Scenario::of(vec![split, exec("merge", &[0], &["${tasks.split.outputs.part}"])]);
    for index in 0..3 {
        scenario.done(0, index, &long);
    }
    assert_eq!(
        scenario.failure(1, 0),
        "start_failed(with its outputs an argument or variable is longer than 131072 bytes)"
    );
}

#[test]
fn simulated_work_fails_as_often_as_it_was_told_to() {
    let fake = FakeProgram { runs_for: Millis(5), fail_first: 1, exit_code: 0, output: "a=1\n".into() };
    let task = TaskSpec { program: ProgramSpec::Fake(fake), ..a_task("a", &[]) };
    let mut scenario = Scenario::of(vec![task]);
    let exit = |order: Order| match launch_of(order).program {
        Program::Fake { exit_code, .. } => exit_code,
        other => panic!("{other:?}"),
    };
    let first = scenario.start(0, 0);
    assert_eq!(exit(resolve(&scenario.cluster.state, first, day_in_utc).unwrap()), 1);
    scenario.cluster.end(first, EndReason::NodeLost);
    assert_eq!(exit(scenario.order(0, 0).unwrap()), 0);
}

#[test]
fn an_attempt_that_is_to_stop_is_told_why_and_one_that_is_over_has_no_order() {
    let mut scenario = Scenario::of(vec![exec("a", &[], &["a"])]);
    let attempt = scenario.start(0, 0);
    let run = scenario.cluster.state.run(scenario.run).id;
    scenario.cluster.ask(Command::CancelRun { run });
    let reason = EndReason::Cancelled("ann".into());
    let order = resolve(&scenario.cluster.state, attempt, day_in_utc).unwrap();
    assert_eq!(order.intent, Intent::Stop { grace: Millis(10_000), reason: reason.clone() });
    scenario.cluster.end(attempt, reason);
    assert_eq!(resolve(&scenario.cluster.state, attempt, day_in_utc), Err(Error::Over));
}

#[test]
fn a_parameter_has_the_value_of_the_run_or_its_default() {
    let param = |name: &str, default: &str| Param {
        name: name.into(),
        kind: ParamKind::Text,
        default: Some(Template::parse(default).unwrap()),
        description: String::new(),
    };
    let params = vec![param("table", "orders"), param("at", "t-${run.nominal}")];
    let task = exec("a", &[], &["load", "${params.table}", "${params.at}"]);
    let mut scenario = Scenario::of_job(JobSpec { params, ..a_job("j", vec![task]) });
    let launch = launch_of(scenario.order(0, 0).unwrap());
    let command = ["load", "orders", "t-1970-01-01T00:16:40Z"].map(str::to_owned).to_vec();
    assert_eq!(launch.program, Program::Exec { command, image: None });
    assert!(launch.env.contains(&("BERTH_PARAM_TABLE".into(), "orders".into())));
}

#[test]
fn a_job_elsewhere_is_looked_for_by_the_names_of_the_tasks_own_attempts() {
    let remote = |name| {
        let settings = vec![("submit".to_owned(), Template::parse("https://h/{key}").unwrap())];
        TaskSpec { program: ProgramSpec::Remote(Remote { settings }), ..a_task(name, &[]) }
    };
    let mut scenario = Scenario::of(vec![remote("a"), remote("b")]);
    let names = |scenario: &mut Scenario, place: u16, end: EndReason| {
        let attempt = scenario.start(place, 0);
        let order = resolve(&scenario.cluster.state, attempt, day_in_utc).unwrap();
        scenario.cluster.end(attempt, end);
        let keys =
            launch_of(order).files.into_iter().find(|file| file.path.ends_with("remote/keys")).unwrap();
        let FileSource::Text(text) = keys.source else { panic!("{keys:?}") };
        text.lines().map(str::to_owned).collect::<Vec<_>>()
    };
    let first = names(&mut scenario, 0, EndReason::NodeLost);
    let second = names(&mut scenario, 0, EndReason::Succeeded);
    assert_eq!((first.len(), second.len(), &second[1]), (1, 2, &first[0]));
    let other = names(&mut scenario, 1, EndReason::Succeeded);
    assert!(other.len() == 1 && !second.contains(&other[0]));
    let run = scenario.cluster.state.run(scenario.run).id;
    let retry = RetryRun { run, from: vec!["a".into()], current: false, downstream: false, repair: None };
    assert_eq!(scenario.cluster.ask(Command::RetryRun(retry)), Reply::Done);
    let repeated = names(&mut scenario, 0, EndReason::Succeeded);
    assert!(repeated.len() == 1 && !second.contains(&repeated[0]), "it is a new job: {repeated:?}");
}
