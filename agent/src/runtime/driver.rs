//! The event loop that owns the supervisor, feeds it inputs and executes its outputs. It never blocks: slow
//! work goes to the effect thread, one batch at a time.
//!
//! The *supervisor* is the agent's state machine, and does no I/O. Connections, executors and background
//! tasks all reach it through one queue of `Request`s. *Effects* are those of its outputs that may block,
//! such as writing the journal or starting a task. They accumulate here until the effect thread reports the
//! previous batch as done, which keeps them in order and lets many starts share one fsync.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender};
use std::time::Duration;

use berth_daemon::metrics::Status;
use berth_daemon::tasks::Tasks;
use berth_executors::executor::{Eraser, Event};
use berth_proto::agent::{FromAgent, from_agent};
use berth_types::time::Millis;
use tokio::sync::{Mutex, mpsc};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use super::connection::inspect::InspectHandler;
use super::connection::log_upload::UploadChannel;
use super::connection::renewal::Renewer;
use super::connection::{Connection, ConnectionContext};
use super::contact::ContactFile;
use super::metrics::Metrics;
use super::{Config, duration_until};
use crate::cleanup::disk_quota::DiskQuotas;
use crate::cleanup::run_dirs::RunDirs;
use crate::clock::Now;
use crate::effect::Effect;
use crate::protocol::wire;
use crate::servers::ServerFile;
use crate::services::Monitors;
use crate::staging::Stager;
use crate::supervisor::handle::{AgentHandle, Request};
use crate::supervisor::session::SessionId;
use crate::supervisor::{Input, Output, Stats, Supervisor};

mod cleanup;

/// Interval for emptying the trash.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(30);
const FIRST_CLEANUP_DELAY: Duration = Duration::from_secs(5);
/// The limits when the host shuts down. They fit into `TimeoutStopSec` of the packaged systemd unit.
const HOST_SHUTDOWN: StopLimits =
    StopLimits { grace_max: Millis::from_secs(60), kill_after: Duration::from_secs(95) };
/// The limits for [`Config::stop_tasks_on_exit`].
const AGENT_EXIT: StopLimits =
    StopLimits { grace_max: Millis::from_secs(5), kill_after: Duration::from_secs(6) };
/// Maximum time to wait at shutdown for killed attempts to exit, and for the leader to acknowledge the final reports.
const FINAL_ACK_TIMEOUT: Duration = Duration::from_secs(3);

/// How long it may take to stop all attempts.
#[derive(Clone, Copy)]
struct StopLimits {
    grace_max: Millis,
    /// When the remaining attempts are killed. Services drain their connections before their grace period begins.
    kill_after: Duration,
}

pub(super) struct Deps {
    pub(super) supervisor: Supervisor,
    /// Buffers one batch of effects while the effect thread runs the previous one.
    pub(super) batch_sender: SyncSender<Vec<Effect>>,
    pub(super) contact: ContactFile,
    pub(super) run_dirs: RunDirs,
    /// The disk quota state. Locked for the duration of a cleanup, so cleanups never overlap.
    pub(super) quotas: Arc<Mutex<Option<DiskQuotas>>>,
    pub(super) erasers: Vec<Arc<dyn Eraser>>,
    /// Locked while the run directories of erased tenants are being deleted.
    pub(super) run_dirs_erasure: Arc<Mutex<()>>,
    pub(super) upload_channel: UploadChannel,
    pub(super) config: Config,
    pub(super) server_file: ServerFile,
    pub(super) renewer: Renewer,
    pub(super) inspect_handler: InspectHandler,
    pub(super) monitors: Monitors,
    pub(super) metrics: Metrics,
    pub(super) handle: AgentHandle,
    pub(super) tasks: Tasks,
}

pub(super) struct Driver {
    deps: Deps,
    connection: Option<Connection>,
    /// Effects to dispatch when the current batch completes. There are at most a few per attempt.
    effects: Vec<Effect>,
    batch_in_flight: bool,
    next_cleanup: Instant,
    cleanup_count: u64,
    /// The readiness that was last reported.
    is_ready: Option<bool>,
}

impl Driver {
    pub(super) fn new(deps: Deps) -> Driver {
        Driver {
            deps,
            connection: None,
            effects: Vec::new(),
            batch_in_flight: false,
            next_cleanup: Instant::now() + FIRST_CLEANUP_DELAY,
            cleanup_count: 0,
            is_ready: None,
        }
    }

    /// Runs until `stop` is cancelled.
    pub(super) async fn run(mut self, mut requests: mpsc::Receiver<Request>, stop: CancellationToken) {
        self.handle(Input::Tick);
        loop {
            self.publish_stats();
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                request = requests.recv() => match request {
                    Some(Request::ShutDown) => {
                        stop.run_until_cancelled(self.stop_all(HOST_SHUTDOWN, &mut requests)).await;
                        self.deps.tasks.begin_shutdown();
                    }
                    Some(request) => self.handle_request(request),
                    None => break,
                },
                () = sleep_until(self.next_wakeup()) => self.on_timer(),
            }
        }

        if self.deps.config.stop_tasks_on_exit {
            self.stop_all(AGENT_EXIT, &mut requests).await;
            self.deps.contact.remove();
        }
    }

    /// Updates `/metrics` and `/health`.
    fn publish_stats(&mut self) {
        let stats = self.deps.supervisor.stats();
        let is_ready = stats.accepted;
        self.deps.metrics.update(stats);
        if self.is_ready.replace(is_ready) == Some(is_ready) {
            return;
        }

        let status = if is_ready {
            Status::Ready
        } else {
            Status::NotReady("the servers have not accepted this node; see the agent's log".to_owned())
        };
        self.deps.config.health.report("agent", status);
    }

    /// Stops every attempt, then waits until all have exited and the leader has acknowledged their results.
    async fn stop_all(&mut self, limits: StopLimits, requests: &mut mpsc::Receiver<Request>) {
        self.handle(Input::StopAll { grace_max: limits.grace_max });
        self.serve_until(Supervisor::is_idle, limits.kill_after, requests).await;

        // Kill whatever is still running.
        self.handle(Input::StopAll { grace_max: Millis(0) });
        self.serve_until(Supervisor::has_shut_down, FINAL_ACK_TIMEOUT, requests).await;

        let Stats { live, reports, .. } = self.deps.supervisor.stats();
        if live + reports > 0 {
            tracing::warn!(live, reports, "shutting down before all attempts were stopped and reported");
        }
    }

    async fn serve_until(
        &mut self,
        is_done: fn(&Supervisor) -> bool,
        timeout: Duration,
        requests: &mut mpsc::Receiver<Request>,
    ) {
        let end = Instant::now() + timeout;
        while !is_done(&self.deps.supervisor) && Instant::now() < end {
            tokio::select! {
                request = requests.recv() => match request {
                    Some(request) => self.handle_request(request),
                    None => return,
                },
                () = sleep_until(self.next_wakeup().min(end)) => self.on_timer(),
            }
        }
    }

    fn next_wakeup(&self) -> Instant {
        (Instant::now() + duration_until(self.deps.supervisor.next_wakeup())).min(self.next_cleanup)
    }

    fn handle_request(&mut self, request: Request) {
        match request {
            Request::Input(input) => self.handle(*input),
            Request::EffectsDone(results) => {
                self.batch_in_flight = false;
                for result in results {
                    self.handle(Input::EffectResult(result));
                }
                self.dispatch_effects();
            }
            Request::Load(report) => {
                if let Some(connection) = self.connection.as_ref()
                    && self.deps.supervisor.stats().connected
                {
                    connection.send(FromAgent { message: Some(from_agent::Message::Load(report)) });
                }
            }
            Request::Cleanup(within) => self.next_cleanup = self.next_cleanup.min(Instant::now() + within),
            // The attempts are being stopped already.
            Request::ShutDown => {}
            // Ignore the error if the requester has gone away.
            Request::Locate(attempt, reply) => drop(reply.send(self.deps.supervisor.locate(attempt))),
            Request::Writers(cursor, reply) => drop(reply.send(self.deps.supervisor.log_sources(cursor))),
            Request::HasEffects(reply) => _ = reply.send(self.batch_in_flight || !self.effects.is_empty()),
            Request::Stats(reply) => drop(reply.send(self.deps.supervisor.stats())),
        }
    }

    fn on_timer(&mut self) {
        let now = Instant::now();
        if now >= self.next_cleanup {
            self.next_cleanup = now + CLEANUP_INTERVAL;
            self.spawn_cleanup();
        }
        self.handle(Input::Tick);
    }

    /// Passes an input to the supervisor and executes the outputs, including those of any follow-up inputs.
    fn handle(&mut self, input: Input) {
        let mut inputs = vec![input];
        while let Some(input) = inputs.pop() {
            for output in self.deps.supervisor.handle(input, Now::read()) {
                inputs.extend(self.apply_output(output));
            }
        }

        self.deps.server_file.update(self.deps.supervisor.advertised_servers());
        self.dispatch_effects();
    }

    /// Sends the pending effects to the effect thread, unless it is still running a batch.
    fn dispatch_effects(&mut self) {
        if self.batch_in_flight || self.effects.is_empty() {
            return;
        }

        // While status reports are held back for batching, hold back journal writes too. A short task then
        // needs only one write, for its result.
        if self.deps.supervisor.is_delaying_reports(Now::read())
            && self.effects.iter().all(Effect::is_deferrable)
        {
            return;
        }

        // No batch is in flight, so the channel has capacity. It is only closed during shutdown.
        let _ = self.deps.batch_sender.try_send(std::mem::take(&mut self.effects));
        self.batch_in_flight = true;
    }

    /// Executes one supervisor output. Returns a follow-up input, if there is one.
    fn apply_output(&mut self, output: Output) -> Option<Input> {
        match output {
            Output::Dial { session, address } => self.dial(session, address),
            Output::Send { session, message } => {
                let connection = self.connection_of(session)?;
                if !connection.send(wire::to_leader(&message)) {
                    // The leader is not reading, so drop the connection. The messages are resent in the next
                    // session.
                    self.connection = None;
                    return Some(Input::Disconnected(session));
                }
            }
            Output::Welcomed { session, fence } => {
                if let Some(connection) = self.connection_of(session) {
                    connection.welcomed(fence);
                }
                let node = &self.deps.config.node;
                let term = fence.term;
                tracing::info!(node, term, "session established with the leader");
            }
            Output::Close { session } => {
                if self.connection_of(session).is_some() {
                    self.connection = None;
                }
            }
            Output::Contact(contact) => {
                if let Some(network) = &self.deps.config.network {
                    network
                        .set_servers(self.deps.supervisor.servers(), self.deps.supervisor.client_addresses());
                }
                return self.deps.contact.write(&contact);
            }
            Output::StartChecks(attempt) => self.deps.monitors.start(attempt, &self.deps.supervisor),
            Output::StopChecks(attempt) => self.deps.monitors.stop(attempt),
            Output::EraseFiles(tenants) => self.spawn_erasure(tenants),
            Output::Effect(effect) => self.effects.push(effect),
        }
        None
    }

    /// Opens a connection, which closes the previous one.
    fn dial(&mut self, session: SessionId, address: String) {
        let context = ConnectionContext {
            session,
            address,
            node: self.deps.config.node.clone(),
            data_dir: self.deps.config.data_dir.clone(),
            bearer: self.deps.config.bearer.clone(),
            dialer: self.deps.config.dialer.clone(),
            renewer: self.deps.renewer.clone(),
            secrets: self.deps.config.secrets.clone(),
            network: self.deps.config.network.clone(),
            upload_channel: self.deps.upload_channel.clone(),
            handle: self.deps.handle.clone(),
            inspect_handler: self.deps.inspect_handler.clone(),
            run_dirs: self.deps.run_dirs.clone(),
            tasks: self.deps.tasks.clone(),
        };
        self.connection = Some(Connection::open(context));
    }

    fn connection_of(&mut self, session: SessionId) -> Option<&mut Connection> {
        self.connection.as_mut().filter(|connection| connection.session() == session)
    }
}

/// Interval at which the forwarding thread checks for shutdown.
const SHUTDOWN_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Spawns the thread that forwards executor events. It exits when the driver or the last executor is dropped.
pub(super) fn forward_events(
    events: Receiver<Event>,
    stager: Arc<Stager>,
    handle: AgentHandle,
    tasks: &Tasks,
) -> io::Result<()> {
    let requests = handle.requests;
    tasks.spawn_thread("agent.events", move || {
        loop {
            match events.recv_timeout(SHUTDOWN_POLL_INTERVAL) {
                Ok(event) => {
                    let Some(event) = stager.filter(event) else { continue };
                    let request = Request::Input(Box::new(Input::Executor(event)));
                    if requests.blocking_send(request).is_err() {
                        return;
                    }
                }
                Err(RecvTimeoutError::Timeout) if requests.is_closed() => return,
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    })
}
