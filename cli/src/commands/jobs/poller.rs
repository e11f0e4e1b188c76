//! Reports what a job's poller finds. The poller is the companion job that watches `events.files` or `events.queue`,
//! and its task's status names the files that cause no event.

use berth_client::api::{JobView, RunView};
use berth_client::{Client, RunRef};
use berth_proto::convert::job_spec;
use berth_spec::escape;

use crate::commands::runs::run::is_finished;

/// The latest run may not have polled yet, in which case the one before it has the current status.
const RUNS_READ: u32 = 2;

/// Describes the last poll for a job, which may itself be the poller. Returns nothing if there is no active poller, or
/// a request fails.
pub(crate) async fn describe(client: &Client, job: &JobView) -> String {
    let Some(name) = poller_name(job) else { return String::new() };
    let Ok(poller) = Box::pin(client.job(&job.tenant, &name, RUNS_READ)).await else { return String::new() };
    if !poller.enabled {
        return String::new();
    }

    for run in &poller.runs {
        if let Some(status) = Box::pin(status_of(client, run)).await {
            let tenant = &job.tenant;
            return format!("last poll: {}\n  details: `berth logs {tenant}/{name}`\n", escape(&status));
        }
    }
    String::new()
}

fn poller_name(job: &JobView) -> Option<String> {
    let spec = job_spec::from_proto(job.spec.clone()?).ok()?;
    if spec.is_poller() {
        return Some(job.name.clone());
    }
    if job.triggers_inactive || job.is_template {
        return None;
    }
    spec.poller().map(|poller| poller.name)
}

/// Returns the last status of a run's only task. That of a running task is known only to its node.
async fn status_of(client: &Client, run: &RunView) -> Option<String> {
    if !run.failure.is_empty() {
        return Some(run.failure.clone());
    }

    let status = if is_finished(run) {
        client.run(&run.id).await.ok()?.steps.pop()?.note
    } else {
        client.usage(Some(&RunRef::from(&run.id))).await.ok()?.tasks.pop()?.progress?.note
    };
    if status.is_empty() { None } else { Some(status) }
}
