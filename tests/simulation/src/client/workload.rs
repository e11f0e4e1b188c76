//! Generates random job specs for the simulated users.
//!
//! Chances are per mille. Changing the order of the random draws changes what every recorded seed does.

use std::sync::Arc;

use berth_types::fixtures;
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{
    AllowFailure, AwaitedRun, Boundary, ChildJob, Control, Count, FakeProgram, JobSpec, Missed, OnDisconnect,
    Overlap, Pattern, Predicate, ProgramSpec, Recurrence, Retry, RuntimeOptions, STOP_AFTER_MIN, Schedule,
    TaskSpec, Trigger, link_groups,
};
use berth_types::resources::CPU;
use berth_types::time::Millis;

use crate::runtime::random::Random;

pub(crate) const TENANTS: [&str; 3] = ["default", "acme", "umbra"];
/// Maximum CPU request of one task, in millicores. No tenant's limit is lower.
pub(crate) const CPU_MAX: u64 = 2_000;
/// The name of the first task in every manually started job.
pub(crate) const FIRST_TASK: &str = "task-0";
/// Each tenant's semaphore for tasks, and the one for runs.
pub(crate) const SEMAPHORES: [&str; 2] = [TASK_SEMAPHORE, RUN_SEMAPHORE];
const TASK_SEMAPHORE: &str = "tasks";
const RUN_SEMAPHORE: &str = "runs";
/// The job that other jobs run as a child.
const CHILD: &str = "child";
/// Number of manually started jobs per tenant.
const JOBS: u64 = 12;
/// Number of scheduled jobs per tenant.
const SCHEDULES: u64 = 2;

/// Picks the name of a manually started job.
pub(crate) fn job_name(random: &mut Random) -> String {
    format!("job-{}", random.below(JOBS))
}

/// Generates a multi-task job with dependencies, arrays, failures and retries.
pub(crate) fn job(random: &mut Random, tenant: &str, name: &str) -> Arc<JobSpec> {
    let count = random.pick(&[1, 1, 2, 3, 4]);
    let mut tasks: Vec<TaskSpec> = Vec::new();
    for position in 0..count {
        let mut after = pick_dependencies(random, position);
        let size = pick_size(random, &tasks);

        // An array must wait for the task whose output determines its size.
        if let Count::LengthOf { task: producer, .. } = &size
            && !after.contains(producer)
        {
            after.push(*producer);
            after.sort_unstable();
        }
        tasks.push(task(random, &format!("task-{position}"), after, size));
    }

    if random.chance(300) {
        add_control_flow(random, &mut tasks);
    }
    for task in tasks.iter_mut().filter(|task| task.boundary().is_none()) {
        vary_task(random, task);
    }

    let mut spec = spec(tenant, name, None, tasks);
    if random.chance(100) {
        spec.semaphores.insert(RUN_SEMAPHORE.to_owned(), 1);
    }
    spec.timeout = random.chance(100).then(|| Millis(random.between(500, 8_000)));
    spec.queue_timeout = random.chance(100).then(|| Millis(random.between(500, 8_000)));
    Arc::new(spec)
}

/// Picks about half of the tasks before `position`.
fn pick_dependencies(random: &mut Random, position: u16) -> Vec<u16> {
    let mut after = Vec::new();
    for earlier in 0..position {
        if random.chance(500) {
            after.push(earlier);
        }
    }
    after
}

/// Chooses between an array over an earlier task's output, an array of fixed size, and a single task.
fn pick_size(random: &mut Random, earlier: &[TaskSpec]) -> Count {
    if let Some(producer) = earlier.iter().position(outputs_parts)
        && random.chance(500)
    {
        let task = u16::try_from(producer).expect("a generated job has few tasks");
        return Count::LengthOf { task, key: "part".to_owned() };
    }

    if random.chance(300) {
        let length = u32::try_from(random.between(1, 6)).expect("the length is small");
        return Count::Fixed(length);
    }
    Count::Single
}

/// Sometimes turns a task into a control task, a user of a semaphore, or a gang.
fn vary_task(random: &mut Random, task: &mut TaskSpec) {
    match random.below(20) {
        0..=1 => {
            let job = ChildJob {
                name: CHILD.to_owned(),
                params: Vec::new(),
                outputs_from: None,
                detached: random.chance(250),
            };
            make_control_task(task, Control::Job(job));
        }
        2 => make_control_task(task, Control::Delay(Millis(random.between(20, 2_000)))),
        5 => {
            let date = Template::parse("${run.date}").ok();
            make_control_task(task, Control::Await(AwaitedRun { job: CHILD.to_owned(), date }));
            task.runtime.timeout = Some(Millis(random.between(500, 4_000)));
        }
        3..=4 => task.placement.semaphores = [(TASK_SEMAPHORE.to_owned(), 1)].into(),
        6..=12 if matches!(task.count, Count::Fixed(_)) && !task.is_per_item() => {
            // A gang must fit within the lowest limit that its tenant can get.
            task.placement.gang = true;
            task.resources.insert(CPU.to_owned(), 250);
        }
        _ => {}
    }
}

/// Generates the job that other jobs run as a child. It competes with their tasks for permits.
pub(crate) fn child(random: &mut Random, tenant: &str) -> Arc<JobSpec> {
    let mut work = task(random, FIRST_TASK, Vec::new(), Count::Single);
    work.placement.semaphores.insert(TASK_SEMAPHORE.to_owned(), 1);
    Arc::new(spec(tenant, CHILD, None, vec![work]))
}

/// Replaces a task's program, and clears the fields that do not apply to the new one.
pub(super) fn make_control_task(task: &mut TaskSpec, control: Control) {
    let waits_for_child = matches!(control, Control::Job(ChildJob { detached: false, .. }));
    if !waits_for_child {
        task.retry = Retry::default();
        task.runtime.timeout = None;
    }

    task.program = ProgramSpec::Control(control);
    task.resources.clear();
    task.on_disconnect = None;
    task.runtime.stop_grace = RuntimeOptions::STOP_GRACE;
}

/// Gives the last task a condition and, if it is an array, a mapped group after it that has as many items.
fn add_control_flow(random: &mut Random, tasks: &mut Vec<TaskSpec>) {
    let Some((position, last)) = (0u16..).zip(tasks.iter_mut()).last() else { return };
    last.flow.condition = Predicate::parse(random.pick(&["true", "true", "false"])).ok();
    last.flow.allow_failure = random.chance(500).then_some(AllowFailure::Always);

    let count = last.count.clone();
    if count == Count::Single {
        return;
    }

    let boundary =
        |boundary| TaskSpec { count: count.clone(), ..TaskSpec::for_boundary("each".into(), boundary) };
    let entry = TaskSpec { after: vec![position], ..boundary(Boundary::Entry) };

    let first_position = position + 2; // It follows the last task and the entry.
    let first = task(random, "each.first", Vec::new(), count.clone());
    let mut second = task(random, "each.second", vec![first_position], count.clone());
    second.flow.condition = Predicate::parse("task.index != 1").ok();

    let mut exit = boundary(Boundary::Exit);
    exit.flow.fail_fast = random.chance(300);
    exit.placement.max_parallel = random.chance(500).then_some(2);

    tasks.extend([entry, first, second, exit]);
    link_groups(tasks);
}

/// Generates a job that fires every one to five seconds, by interval or by cron expression.
pub(crate) fn scheduled(random: &mut Random, tenant: &str) -> Arc<JobSpec> {
    let name = format!("every-{}", random.below(SCHEDULES));
    let interval = Millis(random.pick(&[1_000, 1_500, 2_000, 2_500, 3_000, 5_000]));
    let overlap = random.pick(&[Overlap::Skip, Overlap::Skip, Overlap::AllowAll]);

    let mut schedule = if random.chance(400) {
        // The second cron pattern has a fixed hour, so it does not fire again when that hour repeats at the
        // end of daylight saving time.
        let pattern = random.pick(&["*/2 * * * * *", "*/3 * 2 * * *", "1/4 0-58 * * * *"]);
        let when = Recurrence::new(Pattern::Cron(pattern.to_owned()));
        Schedule::new(Recurrence { timezone: "Europe/Berlin".to_owned(), ..when }, overlap)
    } else {
        fixtures::every(interval, overlap)
    };
    schedule.catch_up.missed = random.pick(&[Missed::All, Missed::All, Missed::Latest, Missed::Skip]);

    let mut short = task(random, "tick", Vec::new(), Count::Single);
    if let ProgramSpec::Fake(fake) = &mut short.program {
        fake.runs_for = Millis(random.between(20, 600));
    }
    short.resources = [(CPU.to_owned(), 250)].into();
    Arc::new(spec(tenant, &name, Some(schedule), vec![short]))
}

fn spec(tenant: &str, name: &str, schedule: Option<Schedule>, tasks: Vec<TaskSpec>) -> JobSpec {
    JobSpec { tenant: tenant.to_owned(), schedule, ..fixtures::test_job(name, tasks) }
}

/// Generates a task for the fake executor, with a random duration, result, retry policy and disconnect policy.
pub(super) fn task(random: &mut Random, name: &str, after: Vec<u16>, count: Count) -> TaskSpec {
    let runs_for = if random.chance(100) { random.between(3_000, 9_000) } else { random.between(20, 2_000) };
    let fails = random.chance(150);
    let parts = random.below(5);
    let output: String = if random.chance(400) {
        (0..parts).map(|part| format!("part=p{part}\n")).collect()
    } else {
        String::new()
    };
    let program = FakeProgram {
        runs_for: Millis(runs_for),
        fail_first: if random.chance(250) { 1 } else { 0 },
        exit_code: if fails { 3 } else { 0 },
        output,
    };

    let on_disconnect = match random.below(10) {
        0..=3 => Some(OnDisconnect::StopAfter(Millis(random.between(STOP_AFTER_MIN.0, 9_000)))),
        4..=5 => Some(OnDisconnect::KeepRunning),
        6..=7 => Some(OnDisconnect::Replace),
        _ => None,
    };
    let trigger = if random.chance(700) { Trigger::default() } else { random.pick(&Trigger::ALL) };

    TaskSpec {
        after,
        trigger,
        count,
        program: ProgramSpec::Fake(program),
        resources: [(CPU.to_owned(), random.pick(&[250, 500, 1_000, CPU_MAX]))].into(),
        retry: Retry {
            max_attempts: random.pick(&[1, 2, 3]),
            initial: Millis(random.between(100, 1_500)),
            factor_milli: 2_000,
            max: Millis(5_000),
            jitter: Millis(random.pick(&[0, 500])),
            ..Retry::default()
        },
        runtime: RuntimeOptions {
            timeout: random.chance(200).then(|| Millis(random.between(300, 2_500))),
            stop_grace: Millis(random.between(0, 1_000)),
            network: None,
            stop: Default::default(),
            api: None,
        },
        on_disconnect,
        ..fixtures::test_task(name, &[])
    }
}

fn outputs_parts(task: &TaskSpec) -> bool {
    matches!(&task.program, ProgramSpec::Fake(fake) if !fake.output.is_empty())
}
