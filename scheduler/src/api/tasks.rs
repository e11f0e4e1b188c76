//! The `Tasks` service: executes a command in a task, reads its files and reports its resource usage.
//!
//! Clients never connect to nodes. The leader asks the task's agent to open a stream for the request, called
//! an *inspection*, and relays messages between that stream and the client.

pub(super) mod broker;
mod scrape;
pub(super) mod usage;

use std::sync::Arc;

use berth_daemon::tasks::OnFailure;
use berth_proto::agent::inspection_error::Code;
use berth_proto::agent::inspection_frame::Message as NodeMessage;
use berth_proto::agent::inspection_open::Purpose;
use berth_proto::agent::{Exec, Files, InspectionError};
use berth_proto::v1::exec_input::Message as InputMessage;
use berth_proto::v1::exec_output::Message as OutputMessage;
use berth_proto::v1::tasks_server::Tasks;
use berth_proto::v1::{self, ErrorCode, ExecInput, ExecOutput, FilePart};
use berth_state::State;
use berth_state::assignment;
use berth_types::id::StepHandle;
use berth_types::model::Run;
use futures_util::StreamExt;
use futures_util::stream::unfold;
use tokio::sync::{Semaphore, oneshot};
use tonic::{Request, Response, Status, Streaming};

use super::authorize::Authorized;
use super::logs::{AttemptLocation, find_attempt};
use super::{Api, ReplyStream, error_status, invalid, require_leader};
use crate::auth::{Resource, Scope};
use crate::raft_log::audit;
use broker::Inspection;

/// Flow control window for exec input, in messages. Matches the agent's buffer.
const INPUT_WINDOW: usize = 16;

#[tonic::async_trait]
impl Tasks for Api {
    type ExecStream = ReplyStream<ExecOutput>;
    type ReadFilesStream = ReplyStream<FilePart>;

    async fn exec(
        &self,
        request: Request<Streaming<ExecInput>>,
    ) -> Result<Response<Self::ExecStream>, Status> {
        let (admitted, mut inputs) = self.auth.admit(request, |_| Resource::Visible)?;
        let Some(ExecInput { message: Some(InputMessage::Open(open)) }) = inputs.message().await? else {
            return Err(invalid("open", "must be the first message"));
        };
        if open.command.first().is_none_or(String::is_empty) {
            return Err(invalid("open.command", "must not be empty"));
        }

        let (source, run) = admitted.locate(open.task.clone().unwrap_or_default()).await?;
        admitted.check_upload_access(&run)?;

        let attempt = source.attempt.0;
        let details = [format!("in task {}", source.locator.task), open.command.join(" ")];
        let latest = admitted.server.log.latest();
        let event = audit::run_event(&latest.state, "exec", run.id, details);
        admitted.audit(audit::as_work_event(event)).await?;

        let exec = Exec { attempt, open: Some(open) };
        let inspection = admitted.inspection(&source, Purpose::Exec(exec)).await?;

        let to_node = inspection.input.clone();
        let stop = admitted.server.tasks.token();
        // Stops the input task when the client disconnects, even if the command is not reading its input.
        let (connected, disconnected) = oneshot::channel::<()>();
        let window = Arc::new(Semaphore::new(INPUT_WINDOW));
        let credits = Arc::clone(&window);

        // Forward input in a separate task, because the command may not read input until its output has been
        // consumed.
        admitted.server.tasks.spawn("exec-input", OnFailure::Log, async move {
            let forward_input = async {
                while let (Ok(permit), Ok(Some(input))) = (credits.acquire().await, inputs.message().await) {
                    // The permit is restored by the output stream below, when the node acknowledges this
                    // input.
                    permit.forget();
                    if to_node.send(input).await.is_err() {
                        break;
                    }
                }
            };
            tokio::select! {
                _ = stop.run_until_cancelled(forward_input) => {}
                _ = disconnected => {}
            }
        });

        // Start the response immediately, because the client must not retry once the command may be running.
        let output = unfold(Some((inspection, window, connected)), |state| async {
            let (mut inspection, window, connected) = state?;
            let message = loop {
                match inspection.next().await {
                    Some(NodeMessage::InputAck(_)) => window.add_permits(1),
                    message => break message,
                }
            };
            let (item, is_last) = to_exec_output(message);
            Some((item, (!is_last).then_some((inspection, window, connected))))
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
        let (source, run) = admitted.locate(request.task.take().unwrap_or_default()).await?;
        admitted.check_upload_access(&run)?;

        let files =
            Files { attempt: source.attempt.0, run_dir: admitted.run_dir(&run)?, request: Some(request) };
        let inspection = admitted.inspection(&source, Purpose::Files(files)).await?;

        let parts = unfold(Some((inspection, admitted.revoked())), |open| async {
            let (mut inspection, mut revoked) = open?;
            let message = tokio::select! {
                biased;
                // Report an error, because a clean end of stream would look like a complete file.
                () = &mut revoked => return Some((Err(Status::unauthenticated("the token is no longer valid")), None)),
                message = inspection.next() => message,
            };
            match message {
                Some(NodeMessage::File(part)) => Some((Ok(part), Some((inspection, revoked)))),
                Some(NodeMessage::Error(error)) => Some((Err(error_to_status(error)), None)),
                Some(_) | None => None,
            }
        });

        Ok(Response::new(Box::pin(parts)))
    }

    async fn get_command(
        &self,
        request: Request<v1::GetCommandRequest>,
    ) -> Result<Response<v1::GetCommandReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |request| Resource::within(&request.tenant))?;
        let v1::GetCommandRequest { run, tenant, task, index, attempt } = request;

        let state = &admitted.read(false).await?.state;
        let found =
            find_attempt(state, &v1::TaskRef { run, tenant, task, index, attempt }, admitted.scope())?;
        let description =
            assignment::describe(state, found.step, index, found.attempt, berth_calendar::format_date)
                .map_err(|error| {
                    error_status(ErrorCode::RunState, format!("cannot render the command: {error}"))
                })?;

        let entry = |(name, value)| v1::get_command_reply::Entry { name, value };
        Ok(Response::new(v1::GetCommandReply {
            command: description.command,
            settings: description.settings.into_iter().map(entry).collect(),
            environment: description.env.into_iter().map(entry).collect(),
            retried_since: description.retried_since,
        }))
    }

    async fn list_scrape_targets(
        &self,
        request: Request<v1::ListScrapeTargetsRequest>,
    ) -> Result<Response<v1::ListScrapeTargetsReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |request| Resource::within(&request.tenant))?;
        let view = admitted.read(false).await?;
        scrape::targets(&view.state, admitted.scope(), &request).map(Response::new)
    }

    async fn scrape(&self, request: Request<v1::ScrapeRequest>) -> Result<Response<v1::ScrapeReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |request| Resource::within(&request.tenant))?;
        Ok(Response::new(v1::ScrapeReply { text: scrape::fetch(&admitted, request).await? }))
    }

    async fn usage(&self, request: Request<v1::UsageRequest>) -> Result<Response<v1::UsageReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |request| Resource::within(&request.tenant))?;
        require_leader(&admitted.server.log).await?;
        let view = admitted.read(false).await?;

        let broker = &admitted.server.exec_broker;
        let vault = admitted.server.vault.clone();
        usage::collect(&view.state, &request, admitted.scope(), broker, vault).await.map(Response::new)
    }
}

impl Authorized<'_> {
    /// Finds the attempt that a request refers to, and its run.
    async fn locate(&self, task: v1::TaskRef) -> Result<(AttemptLocation, Run), Status> {
        // Nodes connect only to the leader.
        require_leader(&self.server.log).await?;
        let view = self.read(false).await?;

        let scope = match self.scope() {
            scope if !task.tenant.is_empty() && scope.includes(&task.tenant) => {
                &Scope::Tenant(task.tenant.clone())
            }
            scope => scope,
        };

        let source = find_attempt(&view.state, &task, scope)?;
        Self::check_connection_access(&view.state, source.step)?;
        let run = view.state.run(source.run).clone();
        Ok((source, run))
    }

    /// Denies access to the sandbox and the files of a task that uses a connection of another tenant.
    fn check_connection_access(state: &State, step: StepHandle) -> Result<(), Status> {
        let step = state.step(step);
        let tenant = state.tenant_of_step(step);
        let is_inherited =
            |name: &String| state.secret_for(tenant, name).is_some_and(|(owner, _)| owner != tenant);
        let Some(name) = state.task_spec(step).secrets().find(is_inherited) else { return Ok(()) };

        let message =
            format!("cannot access this task: it holds `{name}`, which another tenant shares; read its log");
        Err(error_status(ErrorCode::Denied, message))
    }

    /// Denies access to a task's sandbox and files if they include an upload of a tenant that the caller
    /// cannot see.
    ///
    /// A parent tenant can define a job template that each of its children runs, with files that the parent
    /// has uploaded. Those files usually include the template's source, and thus the parameter values of all
    /// children.
    fn check_upload_access(&self, run: &Run) -> Result<(), Status> {
        let view = self.server.log.latest();
        let expired = || error_status(ErrorCode::UnknownRun, format!("run `{}` not found", run.id));
        let spec = &view.state.tables().specs().get(run.spec).ok_or_else(expired)?.spec;

        if spec.upload.is_none() {
            return Ok(());
        }
        let Some(parent) = spec.template_tenant() else { return Ok(()) };

        let parent = &view.state.tenant(parent).name;
        if self.caller_scope().includes(parent) {
            return Ok(());
        }

        let message = format!(
            "cannot access this task: it contains files that tenant `{parent}` uploaded; use a token of \
             that tenant"
        );
        Err(error_status(ErrorCode::Denied, message))
    }

    fn run_dir(&self, run: &Run) -> Result<String, Status> {
        let view = self.server.log.latest();
        let expired = || error_status(ErrorCode::UnknownRun, format!("run `{}` not found", run.id));
        let job = view.state.tables().jobs().get(run.job).ok_or_else(expired)?;
        Ok(run.dir_name(view.state.tenant(job.tenant)))
    }

    async fn inspection(&self, source: &AttemptLocation, purpose: Purpose) -> Result<Inspection, Status> {
        let removed = || error_status(ErrorCode::LogsUnavailable, "the task's node was removed");
        let node = source.node.as_deref().ok_or_else(removed)?;

        let disconnected = || {
            error_status(ErrorCode::LogsUnavailable, format!("the task's node `{node}` is not responding"))
        };
        self.server.exec_broker.open(node, purpose).await.ok_or_else(disconnected)
    }
}

/// Converts a node's response to exec output. Also returns whether this is the last message.
fn to_exec_output(message: Option<NodeMessage>) -> (Result<ExecOutput, Status>, bool) {
    match message {
        Some(NodeMessage::Exec(output)) => {
            let is_last = matches!(output.message, Some(OutputMessage::ExitCode(_)));
            (Ok(output), is_last)
        }
        Some(NodeMessage::Error(error)) => (Err(error_to_status(error)), true),
        Some(_) | None => {
            (Err(error_status(ErrorCode::LogsUnavailable, "the connection to the node was closed")), true)
        }
    }
}

fn error_to_status(error: InspectionError) -> Status {
    let code = match error.code() {
        Code::NotRunning => ErrorCode::RunState,
        Code::NoFile => ErrorCode::UnknownFile,
        Code::Unable | Code::Unspecified => ErrorCode::LogsUnavailable,
    };
    error_status(code, error.message)
}
