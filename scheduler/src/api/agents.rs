//! The `Agents` service: sessions, log streams and other calls from agents.
//!
//! An agent manages one node and runs *attempts* (single executions of tasks) on it. Agents always dial the
//! servers. The long-lived `Session` stream carries heartbeats, assignments and results, and must reach the
//! leader. The other calls fetch what an attempt needs, upload logs, or ask which directories may be deleted.
//!
//! A compromised node must not reach other nodes' data. Calls that name a node or an attempt are therefore
//! checked against the agent's certificate, by `require_node` and `own_attempt`.
//!
//! A cluster that was restored from a backup is *frozen* until an operator resumes it. Its state lacks the
//! runs that began after the backup, so meanwhile no handler may conclude that an unknown run is garbage.

mod images;
mod inputs;
mod locks;
pub(super) mod masking;
pub(super) mod routes;
mod session;
pub(super) mod task_token;

use berth_daemon::tasks::OnFailure;
use berth_proto::agent::agents_server::Agents;
use berth_proto::agent::{self, inspection_frame, log_frame, to_agent};
use berth_proto::convert::report;
use berth_proto::v1::ExecInput;
use berth_state::State;
use berth_state::assignment;
use berth_types::assignment::{Assignment, Intent, escaped_secrets, inherited_secret_name};
use berth_types::command::{Command, RecoveredAttempt, RecoveredAttempts};
use berth_types::encoding::stored;
use berth_types::id::{AttemptHandle, NodeEpoch};
use berth_types::model::{RecoveryState, Run, RunState, Step, Volume, VolumeDir};
use futures_util::StreamExt;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};
use tracing::{Instrument as _, Span};

use super::authorize::Authorized;
use super::operator::join::{presented_certificate, record_certificate};
use super::{Api, ReplyStream, Subsystems};
use crate::auth::certificates::NodeCredential;
use crate::auth::{ConnectionSecurity, Identity, Resource};
use crate::leader::redirect_to_leader;
use crate::raft_log::{Log, run_logging};
use masking::{Masks, ReportMasker};
use session::SessionReceiver;

/// Maximum number of exec input messages queued for the node.
const INPUT_QUEUE_MAX: usize = 16;
/// Whether calls from agents may be answered from a stale view. Agents delete files and receive secrets based on
/// the answers, so all reads are linearizable.
const ALLOW_STALE: bool = false;
/// The feature level from which an agent resolves references and protects shared connections.
const REFERENCES_LEVEL: u32 = 2;

/// An agent with a certificate may act only for the node that the certificate names.
fn may_act_for(subject: Option<&Identity>, node: &str) -> bool {
    match subject {
        Some(Identity::Node(subject)) => subject == node,
        Some(Identity::Server(_)) | None => true,
    }
}

/// Rejects an agent that claims a different node than its certificate names.
fn require_node(subject: Option<&Identity>, node: &str) -> Result<(), Status> {
    if may_act_for(subject, node) {
        Ok(())
    } else {
        Err(Status::permission_denied("the certificate belongs to a different node"))
    }
}

/// Returns the step of a live attempt, if the calling agent may access that attempt's secrets and data.
pub(super) fn own_attempt<'a>(
    admitted: &Authorized<'_>,
    state: &'a State,
    handle: AttemptHandle,
) -> Result<&'a Step, Status> {
    let attempt = state.tables().attempts().get(handle).filter(|attempt| attempt.is_live());
    let attempt =
        attempt.ok_or_else(|| Status::not_found("the attempt does not exist or has already finished"))?;
    let node = state.node(attempt.node);
    let step = state.step_of_attempt(handle);

    // Certificates identify nodes by name. If another host has taken over this node's name, that host's
    // certificate would match, but must not give access to the old node's attempts.
    if !node.owns_name() || !may_act_for(admitted.certificate(), &node.name) {
        return Err(Status::permission_denied("the attempt is assigned to a different node"));
    }
    if !state.may_run_on(state.tenant_of_step(step), node) {
        return Err(Status::permission_denied("the node is bound to other tenants"));
    }

    Ok(step)
}

#[tonic::async_trait]
impl Agents for Api {
    type SessionStream = ReplyStream<agent::ToAgent>;
    type LogsStream = ReplyStream<agent::LogRequest>;
    type InputsStream = ReplyStream<agent::InputPart>;
    type RoutesStream = ReplyStream<agent::RouteUpdate>;
    type InspectStream = ReplyStream<ExecInput>;

    async fn session(
        &self,
        request: Request<Streaming<agent::FromAgent>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let presented = presented_certificate(&request).and_then(NodeCredential::of);
        let (admitted, inbound) = self.auth.admit(request, |_| Resource::Cluster)?;
        let subject = admitted.certificate().cloned();
        let known = (!admitted.is_anonymous()).then(|| admitted.server.known_agents.clone());
        let Subsystems { log, connections, tasks, .. } = admitted.server;

        if !log.is_leader() {
            let address = log.leader_address().await;
            let node = log.node();
            let redirect = redirect_to_leader(node.identity().member, &node.status().borrow(), address);
            return Ok(Response::new(Box::pin(futures_util::stream::iter([Ok(redirect)]))));
        }

        if subject.is_some()
            && let Some(node) = presented
        {
            record_certificate(&admitted, &node).await?;
        }

        let connection = connections.open().await;
        let sender = connection.sender();
        let stop = tasks.child_token();
        let revoked = admitted.revoked();
        let masker = ReportMasker::new(log.clone(), admitted.server.vault.clone(), subject.clone());

        // Use a root span, because a session outlives the request that opens it.
        let span = tracing::info_span!(parent: None, "agent.session", node = tracing::field::Empty);
        let receiver = SessionReceiver { inbound, masker, sender, subject, known, span: span.clone() };
        let receive = receiver.run(stop, revoked);
        tasks.spawn("agent-session", OnFailure::Log, receive.instrument(span.clone()));

        let log = log.clone();
        let sent = ReceiverStream::new(connection.messages)
            .flat_map(|batch| futures_util::stream::iter(batch.messages))
            .inspect(move |message| log_assignments(&span, &log, message));
        Ok(Response::new(Box::pin(sent.map(Ok))))
    }

    async fn logs(
        &self,
        request: Request<Streaming<agent::LogFrame>>,
    ) -> Result<Response<Self::LogsStream>, Status> {
        let (admitted, mut frames) = self.auth.admit(request, |_| Resource::Cluster)?;
        let Subsystems { hub, tasks, .. } = admitted.server;

        let hello = match frames.next().await {
            Some(Ok(agent::LogFrame { message: Some(log_frame::Message::Hello(hello)), .. })) => hello,
            _ => return Err(Status::invalid_argument("the first frame must be a hello")),
        };
        require_node(admitted.certificate(), &hello.node)?;

        let (link, requests) = hub.connect(&hello.node);
        tasks.spawn_until_stop("agent-logs", OnFailure::Log, async move {
            while let Some(Ok(frame)) = frames.next().await {
                link.deliver(frame);
            }
        });

        Ok(Response::new(Box::pin(ReceiverStream::new(requests).map(Ok))))
    }

    async fn ship_logs(
        &self,
        request: Request<agent::LogBatch>,
    ) -> Result<Response<agent::LogBatchReceipt>, Status> {
        let (admitted, log_batch) = self.auth.admit(request, |_| Resource::Cluster)?;
        require_node(admitted.certificate(), &log_batch.node)?;

        let state = admitted.read(ALLOW_STALE).await?.state.clone();
        let node = state.node_named(&log_batch.node).map(|node| state.node(node));
        if state.is_frozen() || node.is_some_and(|node| node.recovery != RecoveryState::Adopted) {
            return Err(Status::unavailable("the restored cluster has not recovered all its runs yet"));
        }

        let Subsystems { log, task_logs, .. } = admitted.server;
        Box::pin(task_logs.intake.ingest(state, log_batch, log.time().time)).await.map(Response::new)
    }

    async fn secrets(
        &self,
        request: Request<agent::SecretsRequest>,
    ) -> Result<Response<agent::SecretsReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        admitted.require_encryption()?;

        // An operator can restrict a node to certain tenants. Read linearizably, so that a server that has
        // missed such a change does not hand out secrets to which the node has lost access.
        let vault = &admitted.server.vault;
        let state = &admitted.read(ALLOW_STALE).await?.state;
        let step = own_attempt(&admitted, state, AttemptHandle(request.attempt))?;

        // Require a certificate, because a token does not identify a node. On the local socket, root and the
        // server's user are exempt.
        let is_authenticated =
            admitted.certificate().is_some() || admitted.security() == ConnectionSecurity::Socket;
        if !is_authenticated {
            return Err(Status::permission_denied(
                "secrets require an agent certificate; start this agent once with a token from \
                 `berth operator join-token agent`",
            ));
        }

        let node = state.node(state.attempt(AttemptHandle(request.attempt)).node);
        let vault = vault
            .as_ref()
            .ok_or_else(|| Status::failed_precondition("the cluster has no encryption key for secrets"))?;
        let values = vault.task_values(state, step, node);
        let mut values = values.map_err(Status::failed_precondition)?;

        let found = if state.has_secret_references(state.run(step.run)) {
            vault.references(state, step).map_err(Status::failed_precondition)?
        } else {
            Default::default()
        };

        // An older agent would leave references empty and unmasked, and a shared credential readable.
        let has_inherited = values.iter().any(|(name, _)| name.starts_with(&inherited_secret_name("")));
        if (has_inherited || !found.references.is_empty()) && request.feature_level < REFERENCES_LEVEL {
            return Err(Status::failed_precondition(format!(
                "the agent of node `{}` supports neither shared connections nor secrets that are references; \
                 upgrade it",
                node.name
            )));
        }

        // The node reports why a launch spec cannot be built when it is told to stop.
        let assignment =
            assignment::resolve(state, AttemptHandle(request.attempt), berth_calendar::format_date);
        if let Ok(Assignment { intent: Intent::Start(launch), .. }) = assignment {
            values.extend(escaped_secrets(&launch, &values));
        }

        values.extend(task_token::issue(&admitted, state, AttemptHandle(request.attempt)).await?);
        let secrets = values.into_iter().map(|(name, value)| agent::SecretValue { name, value }).collect();
        Ok(Response::new(agent::SecretsReply { secrets, references: found.references, stores: found.stores }))
    }

    async fn inputs(
        &self,
        request: Request<agent::InputsRequest>,
    ) -> Result<Response<Self::InputsStream>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let view = admitted.read(ALLOW_STALE).await?;
        let attempt = AttemptHandle(request.attempt);
        let tenant = view.state.tenant_of_step(own_attempt(&admitted, &view.state, attempt)?);

        let (parts, queue) = mpsc::channel(inputs::QUEUE_MAX);
        let sender = inputs::InputSender { blobs: admitted.server.blobs.clone(), tenant, parts };
        let send = async move { sender.run(&view.state, attempt).await };
        admitted.server.tasks.spawn_until_stop("agent-inputs", OnFailure::Log, send);

        Ok(Response::new(Box::pin(ReceiverStream::new(queue))))
    }

    async fn pin_image(
        &self,
        request: Request<agent::PinImageRequest>,
    ) -> Result<Response<agent::PinImageReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        images::pin(&admitted, request).await.map(Response::new)
    }

    async fn routes(
        &self,
        request: Request<agent::RoutesRequest>,
    ) -> Result<Response<Self::RoutesStream>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        require_node(admitted.certificate(), &request.node)?;

        // A server that is still replaying its log must not replace the node's routes with older ones.
        admitted.read(ALLOW_STALE).await?;

        let Subsystems { log, tasks, .. } = admitted.server;
        let updates = self.route_feed.subscribe(log, tasks, request.node).take_until(admitted.revoked());
        Ok(Response::new(Box::pin(updates.map(Ok))))
    }

    async fn unused_run_dirs(
        &self,
        request: Request<agent::RunDirs>,
    ) -> Result<Response<agent::RunDirs>, Status> {
        let (admitted, mut dirs) = self.auth.admit(request, |_| Resource::Cluster)?;
        let view = admitted.read(ALLOW_STALE).await?;

        // Until a restored cluster has resumed, do not report any directory as unused, because the cluster
        // may still recover the run that owns it.
        if view.state.is_frozen() {
            dirs.names.clear();
        }

        dirs.names.retain(|name| Run::id_of_dir(name).is_some_and(|id| view.state.run_with_id(id).is_none()));
        Ok(Response::new(dirs))
    }

    /// Collects a node's attempts after a restore, so that the state can catch up with what has really run.
    ///
    /// The agent first sends an empty request, and the reply says which attempts the server needs: all from
    /// the handle `from` on, and those in `earlier`. The agent then sends them in parts, and marks the final
    /// part as `last`. An empty reply means that the server needs nothing from this node.
    async fn recover_attempts(
        &self,
        request: Request<agent::RecoverAttemptsRequest>,
    ) -> Result<Response<agent::RecoverAttemptsReply>, Status> {
        let (admitted, part) = self.auth.admit(request, |_| Resource::Cluster)?;
        require_node(admitted.certificate(), &part.node)?;

        let state = &admitted.read(ALLOW_STALE).await?.state;
        let node =
            state.node_named(&part.node).filter(|node| state.node(*node).recovery == RecoveryState::Missing);
        let Some((node, restore)) = node.zip(state.restore()) else {
            return Ok(Response::new(agent::RecoverAttemptsReply::default()));
        };

        if part.last || !part.attempts.is_empty() {
            let traces: Result<Vec<RecoveredAttempt>, _> =
                part.attempts.iter().map(|bytes| stored::read(bytes)).collect();
            let traces = traces.map_err(|error| Status::invalid_argument(error.to_string()))?;

            let mut masks = admitted.server.vault.as_deref().map(|vault| Masks::new(state, vault));
            let bounded = move |trace: RecoveredAttempt| {
                let mut update = trace.update.map(report::bounded);
                if let Some(masks) = &mut masks
                    && let Some(update) = &mut update
                {
                    masks.mask_recovered(&trace.labels, update);
                }
                RecoveredAttempt { update, ..trace }
            };
            let traces = traces.into_iter().map(bounded).collect();

            let volumes = part.last.then_some(part.volumes);
            let traces = RecoveredAttempts { node, epoch: NodeEpoch(part.epoch), attempts: traces, volumes };
            admitted.write(None, Command::RecordRecoveredAttempts(traces)).await?;
        }

        let earlier = state.index().attempts_on(node).map(|attempt| attempt.0).collect();
        let from = Some(restore.lost_from.0);
        let epoch = state.node(node).epoch.0;
        Ok(Response::new(agent::RecoverAttemptsReply {
            from,
            earlier,
            epoch,
            feature_level: state.tables().header.feature_level,
        }))
    }

    async fn run_dir_owners(
        &self,
        request: Request<agent::RunDirs>,
    ) -> Result<Response<agent::RunDirOwnersReply>, Status> {
        let (admitted, dirs) = self.auth.admit(request, |_| Resource::Cluster)?;
        let view = admitted.read(ALLOW_STALE).await?;
        if view.state.is_frozen() {
            return Err(Status::unavailable("the restored cluster has not recovered all its runs yet"));
        }

        // A volume's directory name includes its tenant's name and ID. The volume has no owner if that name
        // is now unknown, or belongs to a tenant with another ID.
        let is_ownerless = |dir: &&String| {
            Volume::parse_dir_name(dir)
                .is_some_and(|dir| view.state.tenant_id(dir.tenant) != Some(dir.tenant_id))
        };
        let ownerless_volumes = dirs.names.iter().filter(is_ownerless).cloned().collect();
        let owners =
            dirs.names.into_iter().filter_map(|name| owner(&view.state, &name).map(|owner| (name, owner)));
        Ok(Response::new(agent::RunDirOwnersReply { owners: owners.collect(), ownerless_volumes }))
    }

    /// Accepts the stream that an agent opens to serve an inspection, such as an `exec` or a file read, and
    /// connects it to the request that waits for it.
    async fn inspect(
        &self,
        request: Request<Streaming<agent::InspectionFrame>>,
    ) -> Result<Response<Self::InspectStream>, Status> {
        let (admitted, mut responses) = self.auth.admit(request, |_| Resource::Cluster)?;
        let inspection = match responses.next().await {
            Some(Ok(agent::InspectionFrame {
                message: Some(inspection_frame::Message::Inspection(inspection)),
            })) => inspection,
            _ => return Err(Status::invalid_argument("the first message must identify the inspection")),
        };

        let (input, queue) = mpsc::channel(INPUT_QUEUE_MAX);
        let subject = admitted.certificate().cloned();
        let is_own_node = |node: &str| may_act_for(subject.as_ref(), node);
        if !admitted.server.exec_broker.accept(inspection, is_own_node, responses, input) {
            return Err(Status::cancelled("the client has disconnected"));
        }

        Ok(Response::new(Box::pin(ReceiverStream::new(queue).map(Ok))))
    }
}

/// Logs each assignment in a message to an agent, within the span of its session.
fn log_assignments(session: &Span, log: &Log, message: &agent::ToAgent) {
    if let Some(to_agent::Message::Desired(desired)) = &message.message
        && run_logging::is_enabled()
    {
        let _entered = session.enter();
        let view = log.latest();
        for assignment in &desired.set {
            run_logging::log_attempt(&view.state, AttemptHandle(assignment.attempt), "assignment sent");
        }
    }
}

/// Returns the tenant that owns a volume's or a run's directory, or `None` if that volume or run is gone.
fn owner(state: &State, dir: &str) -> Option<agent::RunDirOwner> {
    if let Some(VolumeDir { tenant, name, tenant_id, number }) = Volume::parse_dir_name(dir) {
        let volume = state.tables().volumes().get(&(state.tenant_with_id(tenant_id)?, name.to_owned()))?;
        return (volume.number == number)
            .then(|| agent::RunDirOwner { tenant: tenant.to_owned(), in_use: true });
    }

    let id = Run::id_of_dir(dir)?;
    let run = state.run(state.run_with_id(id)?);
    let tenant = state.tenant(state.job(run.job).tenant);

    let in_use = !matches!(run.state, RunState::Ended { .. }) && run.dir_name(tenant) == dir;
    Some(agent::RunDirOwner { tenant: tenant.name.clone(), in_use })
}
