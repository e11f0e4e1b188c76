//! `berth run approve | reject`

use berth_client::api::{ApprovalView, RunView};
use berth_client::{Client, Decision, IdempotencyKey};
use clap::Args;
use serde_json::json;

use super::RunArg;
use crate::commands::runs::task_name::resolve;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::labels;
use crate::session::Session;
use crate::view::control::task_name;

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
    /// Idempotency key, to safely retry a request whose outcome is unknown (error E504)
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
        let run = self.run.find(client).await?;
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
        let (name, short) =
            (task_name(&task, index, view.map_or("", |view| &view.value)), labels::short_id(&id));
        session.output.info(&format!("{name}: {status}; to wait for the run: berth run wait {short}"));
        session.output.data(
            || format!("{id}\n"),
            || json!({ "run": id, "task": task, "index": index, "status": status }),
        )
    }
}

fn only_pending(run: &RunView) -> Result<&ApprovalView, Failure> {
    let pending: Vec<_> = run.approvals.iter().filter(|approval| approval.ended_ms.is_none()).collect();
    let id = labels::short_id(&run.id);
    match pending[..] {
        [only] => Ok(only),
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
