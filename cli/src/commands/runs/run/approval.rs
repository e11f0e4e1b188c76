//! `berth run approve | reject`

use berth_client::api::{ApprovalView, RunState, RunView};
use berth_client::{Client, Decision, IdempotencyKey, RunFilter};
use clap::Args;
use futures_util::TryStreamExt;
use serde_json::json;

use super::{RunArg, is_finished};
use crate::commands::runs::task_name::resolve;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::labels;
use crate::session::Session;
use crate::view::control::task_name;

/// The maximum number of runs that an error message lists.
const LISTED_RUNS_MAX: usize = 10;

#[derive(Debug, Args)]
pub(crate) struct Decide {
    #[command(flatten)]
    run: RunArg,
    /// Task name, such as `sign-off` or `sign-off[eu]`; optional if only one task is waiting for approval
    task: Option<String>,
    /// Index of the task, if it is an array
    #[arg(long, value_name = "N", requires = "task")]
    index: Option<u32>,
    /// Reason for the decision, shown with the run and in the audit log
    #[arg(long, value_name = "TEXT")]
    comment: Option<String>,
    /// Idempotency key, to safely retry a request whose outcome is unknown (error E904)
    #[arg(long = "idempotency-key", value_name = "KEY", requires = "task")]
    key: Option<IdempotencyKey>,
}

impl Decide {
    pub(crate) async fn run(
        self,
        session: &Session,
        client: &Client,
        approved: bool,
    ) -> Result<Exit, Failure> {
        let mut run = self.run.find(client).await?;
        if self.run.names_job_of(&run) {
            run = Box::pin(only_waiting_run(client, &run)).await?.unwrap_or(run);
        }
        let (task, index) = match resolve(client, &run.id, self.task.as_deref(), self.index).await? {
            (Some(task), index) => (task, index),
            (None, _) => only_pending(&run).map(|approval| (approval.task.clone(), approval.index))?,
        };

        let decision = Decision { task: task.clone(), index, comment: self.comment.unwrap_or_default() };
        let (id, status) = if approved {
            (client.approve(&run.id, decision, self.key).await?, "approved")
        } else {
            (client.reject(&run.id, decision, self.key).await?, "rejected")
        };

        let view = run.approvals.iter().find(|view| view.task == task && view.index == index);
        let name = task_name(&task, index, view.map_or("", |view| &view.value));
        let short = labels::short_id(&id);
        session.output.info(&format!("{name}: {status}; to wait for the run: berth run wait {short}"));
        session.output.data(
            || format!("{id}\n"),
            || json!({ "run": id, "task": task, "index": index, "status": status }),
        )
    }
}

/// Returns the run that waits for approval among those of the same job as `latest`, or an error if there are several.
async fn only_waiting_run(client: &Client, latest: &RunView) -> Result<Option<RunView>, Failure> {
    let tenant = Some(latest.tenant.clone());
    let job = Some(latest.job.clone());
    let mut unfinished = client.runs(RunFilter { tenant, job, active_only: true, ..RunFilter::default() });

    let mut waiting = Vec::new();
    while waiting.len() < LISTED_RUNS_MAX
        && let Some(listed) = unfinished.try_next().await?
    {
        // A job can have thousands of queued runs, none of which has asked for anything.
        if listed.state() != RunState::Active {
            continue;
        }

        let run = client.run(&listed.id).await?;
        if run.approvals.iter().any(|approval| approval.ended_at.is_none()) {
            waiting.push(run);
        }
    }
    if waiting.len() <= 1 {
        return Ok(waiting.pop());
    }

    let ids = Vec::from_iter(waiting.iter().map(|run| labels::short_id(&run.id))).join(", ");
    let message = format!("several runs of job {} are waiting for approval: {ids}; name one", latest.job);
    Err(Failure::usage(message).help(format!("to compare them: berth run list --job {}", latest.job)))
}

/// Returns the approval that a run is waiting for, or an error unless there is exactly one.
fn only_pending(run: &RunView) -> Result<&ApprovalView, Failure> {
    let pending: Vec<_> = run.approvals.iter().filter(|approval| approval.ended_at.is_none()).collect();
    let id = labels::short_id(&run.id);
    match pending[..] {
        [only] => Ok(only),
        [] if !is_finished(run) => {
            let message = format!("no task of run {id} is waiting for approval yet");
            let help =
                format!("the run has not finished; try again when `berth run show {id}` lists such a task");
            Err(Failure::new(Exit::NotFound, None, message).help(help))
        }
        [] => Err(Failure::new(
            Exit::NotFound,
            None,
            format!("no task of run {id} is waiting for approval; see `berth run show {id}`"),
        )),
        _ => {
            let names: Vec<String> = pending
                .iter()
                .map(|approval| task_name(&approval.task, approval.index, &approval.value))
                .collect();
            Err(Failure::usage(format!(
                "several tasks are waiting for approval: {}; name one",
                names.join(", ")
            )))
        }
    }
}
