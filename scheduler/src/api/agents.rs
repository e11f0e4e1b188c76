//! The `Agents` service: sessions, log streams and other calls from agents.

use std::pin::pin;

use berth_daemon::tasks::OnFailure;
use berth_proto::agent::agents_server::Agents;
use berth_proto::agent::{self, from_agent, log_frame, to_agent, visit_answer};
use berth_proto::convert::report;
use berth_proto::v1::ExecInput;
use berth_state::State;
use berth_types::command::{Command, Trace, Traces};
use berth_types::encoding::stored;
use berth_types::id::{AttemptHandle, NodeEpoch};
use berth_types::model::{NodeTraces, Run, RunState, Volume};
use futures_util::StreamExt;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};
use tracing::{Instrument as _, Span};

use super::{Api, Parts, Replies};
use crate::auth::{Resource, Way, Who};
use crate::leader::elsewhere;
use crate::raft_log::{Log, run_trace};

/// The most messages of a visitor that wait for the node.
const TYPED_MAX: usize = 16;

/// An agent with a certificate speaks for the node in it alone.
fn may_speak_for(own: Option<&Who>, node: &str) -> bool {
    match own {
        Some(Who::Node(own)) => own == node,
        Some(Who::Server(_)) | None => true,
    }
}

/// Refuses an agent that speaks for another node than that in its certificate.
fn must_speak_for(own: Option<&Who>, node: &str) -> Result<(), Status> {
    match may_speak_for(own, node) {
        true => Ok(()),
        false => Err(Status::permission_denied("the certificate is that of another node")),
    }
}

#[tonic::async_trait]
impl Agents for Api {
    type SessionStream = Replies<agent::ToAgent>;
    type LogsStream = Replies<agent::LogRequest>;
    type VisitStream = Replies<ExecInput>;

    async fn session(
        &self,
        request: Request<Streaming<agent::FromAgent>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let (admitted, mut said) = self.auth.admit(request, |_| Resource::Cluster)?;
        let own = admitted.certificate().cloned();
        let known = (!admitted.is_stranger()).then(|| admitted.behind.known_agents.clone());
        let Parts { log, connections, tasks, .. } = admitted.behind;
        if !log.leads() {
            let (address, node) = (log.leader_address().await, log.node());
            let elsewhere = elsewhere(node.identity().member, &node.status().borrow(), address);
            return Ok(Response::new(Box::pin(futures_util::stream::iter([Ok(elsewhere)]))));
        }
        let connection = connections.open().await;
        let speaker = connection.speaker();
        let stop = tasks.child_token();
        let mut revoked = admitted.revoked();
        // A session outlives the request that opens it, so its span is a root.
        let span = tracing::info_span!(parent: None, "agent.session", node = tracing::field::Empty);
        let mut unnamed = Some(span.clone());
        let receive = async move {
            let (mut _known, mut stopped) = (None, pin!(stop.cancelled()));
            loop {
                tokio::select! {
                    () = &mut stopped => break,
                    () = &mut revoked => break,
                    message = said.next() => match message {
                        Some(Ok(message)) => {
                            if let Some(from_agent::Message::Hello(hello)) = &message.message {
                                if !may_speak_for(own.as_ref(), &hello.node) {
                                    let node = &hello.node;
                                    tracing::warn!(node, ?own, "an agent shows the certificate of another node");
                                    break;
                                }
                                // Each recorded value is appended to the span, so only the first hello counts.
                                if let Some(span) = unnamed.take() {
                                    span.record("node", &hello.node);
                                    tracing::debug!("agent connected");
                                }
                                _known = known.as_ref().map(|known| known.enter(&hello.node));
                            }
                            if !speaker.say(message).await {
                                break;
                            }
                        }
                        // It is normal that an agent disconnects.
                        Some(Err(_)) | None => break,
                    },
                }
            }
            tracing::debug!("agent disconnected");
            speaker.close().await;
        };
        tasks.spawn("agent-session", OnFailure::Log, receive.instrument(span.clone()));
        let log = log.clone();
        let sent = ReceiverStream::new(connection.messages)
            .inspect(move |message| log_assignments(&span, &log, message));
        Ok(Response::new(Box::pin(sent.map(Ok))))
    }

    async fn logs(
        &self,
        request: Request<Streaming<agent::LogFrame>>,
    ) -> Result<Response<Self::LogsStream>, Status> {
        let (admitted, mut frames) = self.auth.admit(request, |_| Resource::Cluster)?;
        let Parts { hub, tasks, .. } = admitted.behind;
        let hello = match frames.next().await {
            Some(Ok(agent::LogFrame { message: Some(log_frame::Message::Hello(hello)), .. })) => hello,
            _ => return Err(Status::invalid_argument("the first frame is a hello")),
        };
        must_speak_for(admitted.certificate(), &hello.node)?;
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
        request: Request<agent::Shipment>,
    ) -> Result<Response<agent::ShipmentReceipt>, Status> {
        let (admitted, shipment) = self.auth.admit(request, |_| Resource::Cluster)?;
        must_speak_for(admitted.certificate(), &shipment.node)?;
        let state = admitted.read(false).await?.state.clone();
        let node = state.node_named(&shipment.node).map(|node| state.node(node));
        if state.stands_still() || node.is_some_and(|node| node.traces != NodeTraces::Adopted) {
            return Err(Status::unavailable("the restored cluster does not know all its runs yet"));
        }
        let Parts { log, task_logs, .. } = admitted.behind;
        task_logs.intake.take(state, shipment, log.time().time).await.map(Response::new)
    }

    async fn secrets(
        &self,
        request: Request<agent::SecretsRequest>,
    ) -> Result<Response<agent::SecretsReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        admitted.must_be_private()?;
        let Parts { log, vault, .. } = admitted.behind;
        let state = &log.latest().state;
        let handle = AttemptHandle(request.attempt);
        let attempt = state.tables().attempts.get(handle).filter(|attempt| attempt.is_live());
        let attempt = attempt.ok_or_else(|| Status::not_found("no such attempt is live here"))?;
        let node = state.tables().nodes.get(attempt.node).map(|node| node.name.as_str());
        // A token does not say which node it is. On this machine, root and the server's user need no certificate.
        let is_known = admitted.certificate().is_some() || admitted.way() == Way::Socket;
        if !is_known {
            return Err(Status::permission_denied(
                "only agents with a certificate get secrets: start this one once with what `berth operator join-token agent` prints",
            ));
        }
        if !node.is_some_and(|node| may_speak_for(admitted.certificate(), node)) {
            return Err(Status::permission_denied("the attempt is on another node"));
        }
        let step = state.step_of_attempt(handle);
        let tenant = &state.tenant(state.tenant_of_step(step)).name;
        let vault = vault
            .as_ref()
            .ok_or_else(|| Status::failed_precondition("the cluster has no keys for secrets"))?;
        let values = vault.values(state, tenant, state.task_spec(step).secrets());
        let values = values.map_err(Status::failed_precondition)?;
        let secrets = values.into_iter().map(|(name, value)| agent::SecretValue { name, value }).collect();
        Ok(Response::new(agent::SecretsReply { secrets }))
    }

    async fn unused_run_dirs(
        &self,
        request: Request<agent::RunDirs>,
    ) -> Result<Response<agent::RunDirs>, Status> {
        let (admitted, mut dirs) = self.auth.admit(request, |_| Resource::Cluster)?;
        let view = admitted.read(false).await?;
        // The runs that a restored cluster does not know yet may come back.
        if view.state.stands_still() {
            dirs.names.clear();
        }
        dirs.names.retain(|name| Run::id_of_dir(name).is_some_and(|id| view.state.run_with_id(id).is_none()));
        Ok(Response::new(dirs))
    }

    async fn keep_traces(
        &self,
        request: Request<agent::TracesPart>,
    ) -> Result<Response<agent::WantedTraces>, Status> {
        let (admitted, part) = self.auth.admit(request, |_| Resource::Cluster)?;
        must_speak_for(admitted.certificate(), &part.node)?;
        let state = &admitted.read(false).await?.state;
        let node =
            state.node_named(&part.node).filter(|node| state.node(*node).traces == NodeTraces::Missing);
        let Some((node, restore)) = node.zip(state.restore()) else {
            return Ok(Response::new(agent::WantedTraces::default()));
        };
        if part.last || !part.traces.is_empty() {
            let traces: Result<Vec<Trace>, _> = part.traces.iter().map(|bytes| stored::read(bytes)).collect();
            let traces = traces.map_err(|error| Status::invalid_argument(error.to_string()))?;
            let bounded = |trace: Trace| Trace { update: trace.update.map(report::bounded), ..trace };
            let (traces, volumes) =
                (traces.into_iter().map(bounded).collect(), part.last.then_some(part.volumes));
            let traces = Traces { node, epoch: NodeEpoch(part.epoch), traces, volumes };
            admitted.write(None, Command::KeepTraces(traces)).await?;
        }
        let earlier = state.index().attempts_on(node).map(|attempt| attempt.0).collect();
        let (from, epoch) = (Some(restore.lost_from.0), state.node(node).epoch.0);
        Ok(Response::new(agent::WantedTraces {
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
        let view = admitted.read(false).await?;
        if view.state.stands_still() {
            return Err(Status::unavailable("the restored cluster does not know all its runs yet"));
        }
        let owners =
            dirs.names.into_iter().filter_map(|name| owner(&view.state, &name).map(|owner| (name, owner)));
        Ok(Response::new(agent::RunDirOwnersReply { owners: owners.collect() }))
    }

    async fn visit(
        &self,
        request: Request<Streaming<agent::VisitAnswer>>,
    ) -> Result<Response<Self::VisitStream>, Status> {
        let (admitted, mut answers) = self.auth.admit(request, |_| Resource::Cluster)?;
        let visit = match answers.next().await {
            Some(Ok(agent::VisitAnswer { message: Some(visit_answer::Message::Visit(visit)) })) => visit,
            _ => return Err(Status::invalid_argument("the first message names the visit")),
        };
        let (typed, queue) = mpsc::channel(TYPED_MAX);
        let own = admitted.certificate().cloned();
        match admitted.behind.visits.called(visit, |node| may_speak_for(own.as_ref(), node), answers, typed) {
            true => Ok(Response::new(Box::pin(ReceiverStream::new(queue).map(Ok)))),
            false => Err(Status::cancelled("the visitor is gone")),
        }
    }
}

/// Logs each assignment in a message to an agent, within the span of its session.
fn log_assignments(session: &Span, log: &Log, message: &agent::ToAgent) {
    if let Some(to_agent::Message::Desired(desired)) = &message.message
        && run_trace::is_enabled()
    {
        let (_entered, view) = (session.enter(), log.latest());
        for order in &desired.set {
            run_trace::log_attempt(&view.state, AttemptHandle(order.attempt), "assignment sent");
        }
    }
}

fn owner(state: &State, dir: &str) -> Option<agent::RunDirOwner> {
    if let Some((tenant, name, number)) = Volume::of_dir(dir) {
        let volume = state.tables().volumes.get(&(state.tenant_named(tenant)?, name.to_owned()))?;
        return (volume.number == number)
            .then(|| agent::RunDirOwner { tenant: tenant.to_owned(), in_use: true });
    }
    let run = state.run(state.run_with_id(Run::id_of_dir(dir)?)?);
    let in_use = !matches!(run.state, RunState::Ended { .. }) && run.dir_name() == dir;
    Some(agent::RunDirOwner { tenant: state.tenant(state.job(run.job).tenant).name.clone(), in_use })
}
