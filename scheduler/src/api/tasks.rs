//! The `Visits` service: runs a program in a task, reads its files, and reports its resource usage.

pub(super) mod broker;
mod usage;

use std::sync::Arc;

use berth_daemon::tasks::OnFailure;
use berth_proto::agent::visit_answer::Message as Answer;
use berth_proto::agent::visit_error::Code;
use berth_proto::agent::visit_open::Purpose;
use berth_proto::agent::{Exec, Files, VisitError};
use berth_proto::v1::exec_input::Message as Typed;
use berth_proto::v1::exec_output::Message as Written;
use berth_proto::v1::visits_server::Visits;
use berth_proto::v1::{self, ErrorCode, ExecInput, ExecOutput, FilePart};
use berth_types::model::Run;
use futures_util::StreamExt;
use futures_util::stream::unfold;
use tokio::sync::{Semaphore, oneshot};
use tonic::{Request, Response, Status, Streaming};

use super::authorize::Authorized;
use super::logs::{Source, find};
use super::{Api, Replies, invalid, must_lead, unknown};
use crate::auth::{Resource, Scope};
use crate::raft_log::audit;
use broker::Visit;

/// How many messages to a program may be on their way. Agents hold as many.
const INPUT_ON_ITS_WAY: usize = 16;

#[tonic::async_trait]
impl Visits for Api {
    type ExecStream = Replies<ExecOutput>;
    type ReadFilesStream = Replies<FilePart>;

    async fn exec(
        &self,
        request: Request<Streaming<ExecInput>>,
    ) -> Result<Response<Self::ExecStream>, Status> {
        let (admitted, mut typed) = self.auth.admit(request, |_| Resource::Visible)?;
        let Some(ExecInput { message: Some(Typed::Open(open)) }) = typed.message().await? else {
            return Err(invalid("open", "comes first"));
        };
        if open.command.first().is_none_or(String::is_empty) {
            return Err(invalid("open.command", "is empty"));
        }
        let (source, run) = admitted.source(open.task.clone().unwrap_or_default()).await?;
        let attempt = source.attempt.0;
        let beside = [format!("beside task {}", source.locator.task), open.command.join(" ")];
        let latest = admitted.behind.log.latest();
        admitted.note(audit::of_work(audit::of_run(&latest.state, "exec", run.id, beside))).await?;
        let exec = Exec { attempt, open: Some(open) };
        let visit = admitted.visit(&source, Purpose::Exec(exec)).await?;
        let (to_node, stop) = (visit.typed.clone(), admitted.behind.tasks.token());
        // This ends when the visitor has left, also while the program takes no input.
        let (there, gone) = oneshot::channel::<()>();
        let room = Arc::new(Semaphore::new(INPUT_ON_ITS_WAY));
        let untaken = Arc::clone(&room);
        // Output must not wait for input: the program may read nothing until its output was taken.
        admitted.behind.tasks.spawn("visitor", OnFailure::Log, async move {
            let typing = async {
                while let (Ok(permit), Ok(Some(input))) = (untaken.acquire().await, typed.message().await) {
                    permit.forget();
                    if to_node.send(input).await.is_err() {
                        break;
                    }
                }
            };
            tokio::select! {
                _ = stop.run_until_cancelled(typing) => {}
                _ = gone => {}
            }
        });
        // The answer begins at once, because a client must not ask again when the program may run already.
        let output = unfold(Some((visit, room, there)), |state| async {
            let (mut visit, room, there) = state?;
            let answer = loop {
                match visit.next().await {
                    Some(Answer::Taken(_)) => room.add_permits(1),
                    answer => break answer,
                }
            };
            let (written, over) = written(answer);
            Some((written, (!over).then_some((visit, room, there))))
        });
        Ok(Response::new(Box::pin(output.take_until(admitted.revoked()))))
    }

    async fn read_files(
        &self,
        request: Request<v1::ReadFilesRequest>,
    ) -> Result<Response<Self::ReadFilesStream>, Status> {
        let (admitted, mut request) = self.auth.admit(request, |request| {
            Resource::within(request.task.as_ref().map_or("", |task| &task.tenant))
        })?;
        let (source, run) = admitted.source(request.task.take().unwrap_or_default()).await?;
        let files = Files { attempt: source.attempt.0, run_dir: run.dir_name(), wanted: Some(request) };
        let visit = admitted.visit(&source, Purpose::Files(files)).await?;
        let parts = unfold(Some((visit, admitted.revoked())), |open| async {
            let (mut visit, mut revoked) = open?;
            let answer = tokio::select! {
                answer = visit.next() => answer,
                // A plain end would look like a whole file.
                () = &mut revoked => return Some((Err(Status::unauthenticated("the token is not valid any more")), None)),
            };
            match answer {
                Some(Answer::File(part)) => Some((Ok(part), Some((visit, revoked)))),
                Some(Answer::Error(error)) => Some((Err(refusal(error)), None)),
                Some(_) | None => None,
            }
        });
        Ok(Response::new(Box::pin(parts)))
    }

    async fn usage(&self, request: Request<v1::UsageRequest>) -> Result<Response<v1::UsageReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |request| Resource::within(&request.tenant))?;
        must_lead(&admitted.behind.log).await?;
        let view = admitted.read(false).await?;
        usage::of(&view.state, &request, admitted.scope(), &admitted.behind.visits).await.map(Response::new)
    }
}

impl Authorized<'_> {
    /// Finds the attempt that somebody asks for, and its run.
    async fn source(&self, task: v1::TaskRef) -> Result<(Source, Run), Status> {
        // The nodes are connected only to the leader.
        must_lead(&self.behind.log).await?;
        let view = self.read(false).await?;
        let scope = match self.scope() {
            scope if !task.tenant.is_empty() && scope.sees(&task.tenant) => {
                &Scope::Tenant(task.tenant.clone())
            }
            scope => scope,
        };
        let source = find(&view.state, &task, scope)?;
        let run = view.state.run(source.run).clone();
        Ok((source, run))
    }

    async fn visit(&self, source: &Source, purpose: Purpose) -> Result<Visit, Status> {
        let removed = || unknown(ErrorCode::LogsUnavailable, "the node of the task was removed");
        let node = source.node.as_deref().ok_or_else(removed)?;
        let gone = || {
            unknown(ErrorCode::LogsUnavailable, format!("node `{node}`, which has the task, does not answer"))
        };
        self.behind.visits.open(node, purpose).await.ok_or_else(gone)
    }
}

/// What a node says of a program, and whether that is the last of it.
fn written(answer: Option<Answer>) -> (Result<ExecOutput, Status>, bool) {
    match answer {
        Some(Answer::Exec(output)) => {
            let over = matches!(output.message, Some(Written::ExitCode(_)));
            (Ok(output), over)
        }
        Some(Answer::Error(error)) => (Err(refusal(error)), true),
        Some(_) | None => {
            (Err(unknown(ErrorCode::LogsUnavailable, "the connection to the node has ended")), true)
        }
    }
}

fn refusal(error: VisitError) -> Status {
    let code = match error.code() {
        Code::NotRunning => ErrorCode::RunState,
        Code::NoFile => ErrorCode::UnknownFile,
        Code::Unable | Code::Unspecified => ErrorCode::LogsUnavailable,
    };
    unknown(code, error.message)
}
