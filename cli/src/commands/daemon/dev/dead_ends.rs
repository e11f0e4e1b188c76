//! Detects that the job of `berth dev --run` waits for something that cannot happen.
//!
//! A real cluster keeps such a run, because a node may join, a user may approve, or another job may run. This cluster
//! has one node and one job, and nobody else knows its address.

use std::time::Duration;

use berth_client::Client;
use berth_client::api::wait_reason::Kind;
use berth_client::api::{RunView, WaitingStep};
use berth_spec::escape;
use berth_types::job_spec::{ApprovalTimeout, Control, ExecutorKind, JobSpec};
use tokio::time::{Instant, sleep};

use crate::failure::Failure;
use crate::failure::exit::Exit;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a dead end must last. At startup, a Docker engine can take a few seconds to answer.
const CONFIRMATION_TIME: Duration = Duration::from_secs(5);

/// Watches the job's runs, and returns an error once one of them cannot continue.
///
/// `has_other_clients` is true if a user can connect to the cluster, to approve a task or to run another job.
pub(super) async fn watch(client: &Client, job: &JobSpec, has_other_clients: bool) -> Failure {
    let mut last_progress = Instant::now();
    loop {
        sleep(POLL_INTERVAL).await;

        // The caller follows the same job, and reports the errors of requests.
        match Box::pin(find(client, job, has_other_clients)).await {
            Ok(Some(failure)) if last_progress.elapsed() >= CONFIRMATION_TIME => return failure,
            Ok(Some(_)) => {}
            Ok(None) | Err(_) => last_progress = Instant::now(),
        }
    }
}

async fn find(client: &Client, job: &JobSpec, has_other_clients: bool) -> Result<Option<Failure>, Failure> {
    let runs: Vec<String> = if job.service.is_some() {
        let instances = client.service(&job.tenant, &job.name).await?.instances;
        instances.into_iter().map(|instance| instance.run).collect()
    } else {
        let runs = client.runs(Default::default()).collect().await?;
        runs.into_iter().map(|run| run.id).collect()
    };

    for id in runs {
        let run = client.run(&id).await?;
        for step in client.why(&id, None).await?.steps {
            if step.kind() == Kind::Placement && fits_nowhere(job, &run, &step) {
                return Ok(Some(failure(&step).help(placement_remedy(job, &step))));
            }
            if !has_other_clients && let Some(remedy) = remedy_by_user(job, &step) {
                return Ok(Some(failure(&step).help(remedy)));
            }
        }
    }
    Ok(None)
}

/// Returns true if the node cannot run a step, and will not be able to once other tasks have finished.
fn fits_nowhere(job: &JobSpec, run: &RunView, step: &WaitingStep) -> bool {
    // The servers have no advice for a task that is about to be placed.
    if step.advice.is_empty() {
        return false;
    }
    // The instances of a service never make room.
    if job.service.is_some() {
        return true;
    }

    let has_running_tasks = run.steps.iter().any(|view| view.name == step.task && view.live > 0);
    step.holders.is_empty() && !has_running_tasks
}

fn placement_remedy(job: &JobSpec, step: &WaitingStep) -> &'static str {
    let task = job.tasks.iter().find(|task| task.name == step.task);
    if task.is_some_and(|task| task.executor() == Some(ExecutorKind::Container)) {
        "a container needs a Docker engine that you may use, or `berth dev` as root outside an unprivileged container; \
         its requests and constraints must also fit this host"
    } else if task.is_some_and(|task| task.executor() == Some(ExecutorKind::Transfer))
        && crate::transfer_program::locate().is_none()
    {
        "this task needs `berth-transfer` next to `berth`; in a source tree, run `cargo build`"
    } else {
        "this host is the only node: change the task's requests or constraints, or run the job on a cluster"
    }
}

/// Returns a remedy if only a user or another job can end a step's wait.
fn remedy_by_user(job: &JobSpec, step: &WaitingStep) -> Option<&'static str> {
    match step.kind() {
        Kind::Approval | Kind::Window | Kind::ChildRun if continues_after_timeout(job, &step.task) => None,
        Kind::Approval => Some(
            "nobody can approve it under --run: start `berth dev`, and use `berth job run` and `berth run approve` in \
             another terminal",
        ),
        Kind::Window | Kind::ChildRun | Kind::PreviousRun | Kind::Paused => Some(
            "--run starts only this run: start `berth dev`, and apply all jobs with `berth job apply` in another terminal",
        ),
        Kind::Unspecified
        | Kind::Dependency
        | Kind::Condition
        | Kind::Quota
        | Kind::Placement
        | Kind::MaxParallel
        | Kind::Retry
        | Kind::Scheduled
        | Kind::Semaphore
        | Kind::Delivery
        | Kind::Delay => None,
    }
}

/// Returns true if a task has a timeout after which the run goes on.
fn continues_after_timeout(job: &JobSpec, name: &str) -> bool {
    let Some(task) = job.tasks.iter().find(|task| task.name == name) else { return false };
    let decides = matches!(task.control(), Some(Control::Approval(approval)) if approval.on_timeout != ApprovalTimeout::Fail);
    task.runtime.timeout.is_some() && (decides || task.flow.allow_failure.is_some())
}

fn failure(step: &WaitingStep) -> Failure {
    let message = escape(&format!("cannot run task {}: {}", step.task, step.text));
    Failure::new(Exit::RunFailed, None, message)
}
