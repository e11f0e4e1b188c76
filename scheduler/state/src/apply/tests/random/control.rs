//! Random commands for semaphores, approvals and child jobs.
//!
//! Approvals and child jobs are control tasks, which the servers carry out without a node. `top` runs or
//! awaits `middle`, which does the same with `leaf`, which asks for an approval.

use berth_types::command::{Command, DecideApproval};
use berth_types::id::RequestId;
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{ApprovalTimeout, AwaitedRun, Control, JobSpec, ProgramSpec, TaskSpec};
use berth_types::time::Millis;
use proptest::prelude::*;

use crate::due;
use crate::runs::assignment::date_in_utc;
use crate::runs::tests::control::{approval, call};
use crate::testing::{Cluster, submit};

const SEMAPHORES: [&str; 2] = ["runs", "tasks"];
const JOBS: [&str; 3] = ["leaf", "middle", "top"];

#[derive(Debug, Clone)]
pub(crate) enum Step {
    Submit { level: usize, shape: u8, options: u8 },
    Resize { semaphore: usize, permits: u32 },
    Start,
    Decide { task: usize, approved: bool },
    Kill(usize),
}

pub(super) fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (0..JOBS.len(), any::<u8>(), any::<u8>()).prop_map(|(level, shape, options)| Step::Submit { level, shape, options }),
        2 => (0..SEMAPHORES.len(), 0u32..4).prop_map(|(semaphore, permits)| Step::Resize { semaphore, permits }),
        5 => Just(Step::Start),
        2 => (0usize..3, any::<bool>()).prop_map(|(task, approved)| Step::Decide { task, approved }),
        1 => (0usize..8).prop_map(Step::Kill),
    ]
}

/// Replaces one task of a random job with a control task. Each job runs only the one below it, so none deadlock.
fn spec(level: usize, shape: u8, options: u8) -> JobSpec {
    // `shape` selects the base job, and the bits of `options` vary it. Mask 1 selects the task to replace. If
    // clear, 2 adds a semaphore to runs of `leaf`, 4 makes a task need two permits, and 8 adds a timeout. 16
    // without 8 awaits a run instead of starting one. The top two bits select the variant of the base job.
    let mut spec = JobSpec { name: JOBS[level].into(), ..super::spec(0, options >> 6, shape) };
    spec.semaphores.extend((level == 0 && options & 2 == 0).then(|| ("runs".to_owned(), 1)));
    spec.tasks[3].placement.semaphores.insert("tasks".to_owned(), 1 + u32::from(options & 4 == 0));
    let task = &mut spec.tasks[usize::from(options & 1)];
    let control = match level.checked_sub(1) {
        Some(below) if options & 24 == 16 => {
            let awaited = AwaitedRun { job: JOBS[below].into(), date: Template::parse("${run.date}").ok() };
            TaskSpec { program: ProgramSpec::Control(Control::Await(awaited)), ..call("", "") }
        }
        Some(below) => TaskSpec { retry: task.retry.clone(), ..call("", JOBS[below]) },
        None => approval("", ApprovalTimeout::ALL[usize::from(options % 3)]),
    };
    (task.program, task.retry, task.env) = (control.program, control.retry, control.env);
    task.runtime.timeout = (level == 0 || options & 8 == 0).then_some(Millis(15_000));
    spec
}

/// Returns the command for a step, or `None` if the task or run that it selects does not exist.
pub(super) fn command(cluster: &Cluster, step: &Step) -> Option<Command> {
    let state = &cluster.state;
    Some(match *step {
        Step::Submit { level, shape, options } => {
            submit(spec(level, shape, options), Some(RequestId(cluster.index.into())))
        }
        Step::Resize { semaphore, permits } => Command::SetSemaphore {
            tenant: "default".into(),
            name: SEMAPHORES[semaphore].into(),
            permits: Some(permits),
            description: None,
        },
        Step::Start => Command::StartControlTasks(
            due::control::starts(state, date_in_utc, &mut berth_types::fixtures::SimpleCalendar, |_| true)
                .starts,
        ),
        Step::Decide { task, approved } => {
            let mut live =
                state.tables().control_attempts().iter().filter(|(_, attempt)| attempt.ended.is_none());
            let record = state.task(*live.nth(task)?.0);
            let step = state.step(record.step);
            let run = state.run(step.run).id;
            let task = state.task_spec(step).name.clone();
            Command::DecideApproval(DecideApproval {
                run,
                task,
                index: Some(record.index),
                approved,
                comment: String::new(),
            })
        }
        Step::Kill(run) => {
            Command::KillRun { run: state.run(state.index().active_runs().iter().nth(run)?.1).id }
        }
    })
}

/// Provides the memory and the permits that the remaining runs need to finish.
pub(super) fn unblock(cluster: &mut Cluster) {
    if cluster
        .state
        .index()
        .active_runs()
        .iter()
        .any(|(job, _)| JOBS.contains(&&*cluster.state.job(*job).name))
    {
        cluster.execute(Command::SetStateMemory { bytes: 512 << 20 });
        for name in SEMAPHORES {
            cluster.set_semaphore(name, 8);
        }
    }
}
