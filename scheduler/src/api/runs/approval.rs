//! Approves and rejects tasks.

use berth_proto::v1::{self, ErrorCode};
use berth_state::State;
use berth_types::command::{Command, DecideApproval};
use berth_types::id::RunHandle;
use berth_types::model::Role;
use tonic::{Request, Response, Status};

use super::{find_steps, resolve_run};
use crate::api::authorize::Authorized;
use crate::api::jobs::NOTE_BYTES_MAX;
use crate::api::{Api, error_status, invalid, parse_idempotency_key};
use crate::auth::{Action, Resource};

pub(super) async fn decide(
    api: &Api,
    request: Request<v1::ApprovalRequest>,
    approved: bool,
) -> Result<Response<v1::ApprovalReply>, Status> {
    let (admitted, request) = api.auth.admit(request, |request| Resource::within(&request.tenant))?;
    let key = parse_idempotency_key(&request.idempotency_key)?;
    let v1::ApprovalRequest { run, task, index, comment, .. } = request;

    if task.is_empty() {
        return Err(invalid("task", "is required"));
    }
    if comment.len() > NOTE_BYTES_MAX || comment.contains('\0') {
        return Err(invalid("comment", "must be at most 1,000 bytes, with no NUL bytes"));
    }

    let view = admitted.read(false).await?;
    let run = resolve_run(&view.state, &run, &admitted, key)?;
    if let Some(handle) = view.state.run_with_id(run) {
        check_may_decide(&view.state, &admitted, handle, &task)?;
    }

    let command = Command::DecideApproval(DecideApproval { run, task, index, approved, comment });
    let (index, _) = admitted.write(key, command).await?;
    Ok(Response::new(v1::ApprovalReply { run: run.to_string(), index }))
}

/// Checks that a task exists and, if it is an approval, that the caller has the role to set its result.
pub(super) fn check_may_decide(
    state: &State,
    admitted: &Authorized<'_>,
    run: RunHandle,
    task: &str,
) -> Result<(), Status> {
    let steps = find_steps(state, run, task)?;
    let Some(approval) = steps.first().and_then(|step| state.task_spec(state.step(*step)).approval()) else {
        return Ok(());
    };

    let action = match approval.role {
        Role::Viewer | Role::Submitter => Action::Submit,
        Role::Admin => Action::Manage,
        Role::Operator | Role::Node | Role::Server => Action::Operate,
    };
    if admitted.may(action) {
        return Ok(());
    }

    let message = format!(
        "cannot decide approval `{task}`: it requires the {} role, but you have the {} role",
        approval.role,
        admitted.role()
    );
    Err(error_status(ErrorCode::Denied, message))
}
