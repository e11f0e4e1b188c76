//! Staging: the work that needs the network before an attempt starts and after it ends (`docs/design/python.md#large-outputs`).
//!
//! The supervisor, which is the agent's state machine, only knows how to start and stop attempts.
//! `StagedExecutor` wraps each executor, and delays three things in the background:
//!
//! - A start waits for the routes of the services that the task expects, its *upload* (the directory
//!   submitted with the job), its inputs, and the tokens of node identities. A container's image is pinned to
//!   a digest and pulled last, because its name can come from an input.
//! - A stop waits until the traffic to a service instance has drained (`docs/design/services.md#names`).
//! - A result is withheld from the supervisor until output files and large outputs are stored on the servers.
//!
//! An attempt that needs none of this passes straight through.
//!
//! Nothing here is journaled. To the supervisor the attempt is live throughout, so timeouts, disk quotas and stop
//! requests apply. After a crash, the executor reports its result again and the outputs are stored again.

mod blobs;
mod images;
mod inputs;
mod outputs;
pub(crate) mod uploads;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use berth_daemon::tasks::{OnFailure, Tasks};
use berth_executors::executor::{
    AttemptResult, BoxError, Eraser, Event, Executor, Health, ImageFailure, ImageResolver, Kind, Launch,
    Recovered, Registration,
};
use berth_executors::inspect::Inspector;
use berth_shim::fault;
use berth_types::id::AttemptHandle;
use berth_types::reason::{EndReason, FailureSource};
use berth_types::time::Millis;
use futures_util::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::{Instrument as _, Span};

use crate::clock::Now;
use crate::network::ServiceNetwork;
use crate::servers::ServerChannel;
use crate::supervisor::Input;
use crate::supervisor::handle::AgentHandle;
use blobs::{BlobClient, Error};

/// The number of a tenant's attempts that transfer data at once. The others wait.
const SLOTS_PER_TENANT: u32 = 4;
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// The pause before outputs are read again after a node error.
const REREAD_DELAY: Duration = Duration::from_millis(200);
/// An attempt that cannot get its inputs in this many tries is left to another node.
const INPUT_TRIES: u32 = 15;

type SharedExecutor = Arc<Mutex<Box<dyn Executor>>>;

/// The reason why an attempt never reached its executor.
#[derive(Debug, thiserror::Error)]
enum StartError {
    #[error("cannot fetch the task's inputs: {0}")]
    Inputs(#[source] Error),
    #[error("{}", .0.message)]
    Image(ImageFailure),
    #[error("cannot record the image's digest: {0}")]
    Pin(#[source] Error),
}

impl StartError {
    fn failure_source(&self) -> FailureSource {
        match self {
            StartError::Image(failure) => failure.source,
            StartError::Inputs(error) | StartError::Pin(error) => match error {
                Error::Refused(_) => FailureSource::Task,
                Error::Unreachable(_) | Error::Io(_) => FailureSource::Node,
            },
        }
    }
}

/// The dependencies of a [`Stager`].
pub(crate) struct Deps<'a> {
    /// The channel of the latest session with the leader.
    pub(crate) sessions: watch::Receiver<Option<ServerChannel>>,
    pub(crate) data_dir: &'a Path,
    pub(crate) network: Option<Arc<ServiceNetwork>>,
    pub(crate) stop_tasks_on_exit: bool,
    pub(crate) agent: AgentHandle,
    pub(crate) tasks: Tasks,
    pub(crate) boot_id: String,
}

pub(crate) struct Stager {
    blobs: BlobClient,
    uploads: uploads::Cache,
    network: Option<Arc<ServiceNetwork>>,
    stop_tasks_on_exit: bool,
    agent: AgentHandle,
    tasks: Tasks,
    runtime: Handle,
    boot_id: String,
    /// The attempts that have been passed to an executor and not yet removed.
    attempts: Mutex<BTreeMap<AttemptHandle, Attempt>>,
    slots: Mutex<BTreeMap<String, Weak<Semaphore>>>,
}

#[derive(Clone)]
struct Attempt {
    dir: PathBuf,
    tenant: String,
    is_current_boot: bool,
    is_service: bool,
    span: Span,
    stop: CancellationToken,
}

impl Stager {
    pub(crate) fn new(deps: Deps<'_>) -> Arc<Stager> {
        let Deps { sessions, data_dir, network, stop_tasks_on_exit, agent, tasks, boot_id } = deps;
        Arc::new(Stager {
            blobs: BlobClient::new(sessions),
            uploads: uploads::Cache::new(data_dir, &boot_id),
            network,
            stop_tasks_on_exit,
            agent,
            tasks,
            runtime: Handle::current(),
            boot_id,
            attempts: Mutex::default(),
            slots: Mutex::default(),
        })
    }

    /// Adds staging to an executor, whose events must pass through [`Stager::filter`].
    pub(crate) fn wrap(self: &Arc<Self>, executor: Box<dyn Executor>) -> Box<dyn Executor> {
        Box::new(StagedExecutor { inner: Arc::new(Mutex::new(executor)), stager: Arc::clone(self) })
    }

    /// Returns the event, unless it is a result with outputs to store. The supervisor then receives it later.
    pub(crate) fn filter(self: &Arc<Self>, event: Event) -> Option<Event> {
        match event {
            Event::Ended { attempt, end } if self.has_outputs(attempt, &end) => {
                self.finish(attempt, end);
                None
            }
            event @ (Event::Started { .. } | Event::Ended { .. }) => Some(event),
        }
    }

    /// Returns true if outputs must be stored before this result is reported. Services are exempt: nothing
    /// reads their outputs, and storing them would make a restart wait for the servers.
    fn has_outputs(&self, attempt: AttemptHandle, end: &AttemptResult) -> bool {
        outputs::need_storing(end)
            && !lock(&self.attempts).get(&attempt).is_some_and(|attempt| attempt.is_service)
    }

    /// Returns the token that a stop request cancels, and the attempt's span. A restart keeps both.
    fn track(&self, launch: &Launch) -> (CancellationToken, Span) {
        let attempt = Attempt {
            dir: launch.dir.clone(),
            tenant: launch.params.labels.tenant.clone(),
            is_current_boot: launch.boot_id == self.boot_id,
            is_service: launch.params.service.is_some(),
            span: launch.span(),
            stop: CancellationToken::new(),
        };

        let mut attempts = lock(&self.attempts);
        let tracked = attempts.entry(launch.attempt).or_insert(attempt);
        (tracked.stop.clone(), tracked.span.clone())
    }

    /// Prepares an attempt and passes it to the executor. If it fails or is stopped before that, the executor
    /// never hears of it, so this function reports the result itself.
    async fn prepare_and_start(
        self: Arc<Self>,
        mut launch: Launch,
        executor: SharedExecutor,
        resolver: Option<Arc<dyn ImageResolver>>,
        tokens: Option<BoxFuture<'static, ()>>,
        stop: CancellationToken,
    ) {
        let attempt = launch.attempt;
        let prepared = stop.run_until_cancelled(self.prepare(&mut launch, resolver.as_deref(), tokens)).await;

        let span = Span::current();
        let start = move || {
            let _entered = span.enter();

            // `stop` cancels the token and then locks the executor. Checking the token under that lock means
            // that a concurrent stop is never lost: it is either seen here, or reaches the executor after the
            // start.
            let mut executor = lock(&executor);
            let prepared = if stop.is_cancelled() { None } else { prepared };
            let (reason, source) = match prepared {
                Some(Ok(())) => {
                    hand_over(&mut **executor, launch);
                    return None;
                }
                Some(Err(error)) => {
                    (EndReason::StartFailed(error.to_string().into()), error.failure_source())
                }
                None => (EndReason::Cancelled("stopped before it started".into()), FailureSource::Task),
            };
            Some(AttemptResult {
                stopped: stop.is_cancelled(),
                ..AttemptResult::not_started(reason, source, Now::read().wall)
            })
        };

        if let Ok(Some(end)) = tokio::task::spawn_blocking(start).await {
            self.agent.input(Input::Executor(Event::Ended { attempt, end })).await;
        }
    }

    async fn prepare(
        &self,
        launch: &mut Launch,
        resolver: Option<&dyn ImageResolver>,
        tokens: Option<BoxFuture<'static, ()>>,
    ) -> Result<(), StartError> {
        if let Some(network) = &self.network {
            network.wait_for_names(launch).await;
        }
        self.fetch_inputs(launch).await.map_err(StartError::Inputs)?;
        if let Some(tokens) = tokens {
            tokens.await;
        }

        if let Some(resolver) = resolver {
            let digest = Box::pin(images::pin(&self.blobs, resolver, launch)).await?;
            tracing::debug!(%digest, "image pinned");
            launch.params.image_digest = Some(digest.to_string());
            resolver.pull(launch.clone()).await.map_err(StartError::Image)?;
            tracing::debug!("image ready");
        }
        Ok(())
    }

    async fn fetch_inputs(&self, launch: &mut Launch) -> Result<(), Error> {
        let slots = self.slots_of(&launch.params.labels.tenant);
        if let Some(name) = &launch.params.upload {
            self.uploads.fetch(&self.blobs, launch.attempt, name, &slots).await?;
            tracing::debug!("upload ready");
        }
        if !launch.params.needs_inputs {
            return Ok(());
        }

        let _slot = slots.acquire().await;

        // A successful fetch returns the complete launch parameters, which replace the partial ones and end
        // the loop.
        let mut tries = 0;
        while launch.params.needs_inputs {
            tries += 1;
            tracing::debug!(tries, "fetching inputs");
            match inputs::fetch(&self.blobs, launch.attempt, &launch.dir).await {
                Err(Error::Unreachable(_)) if tries < INPUT_TRIES => sleep(RETRY_DELAY).await,
                complete => launch.params = complete?,
            }
        }
        Ok(())
    }

    /// Stores an attempt's outputs in the background, and then reports its result.
    fn finish(self: &Arc<Self>, handle: AttemptHandle, mut end: AttemptResult) {
        let Some(attempt) = lock(&self.attempts).get(&handle).cloned() else { return };
        let stager = Arc::clone(self);
        self.spawn(attempt.span.clone(), async move {
            let output = std::mem::take(&mut end.output);
            if attempt.is_current_boot {
                tracing::debug!("storing outputs");
                match attempt.stop.run_until_cancelled(stager.store(handle, &attempt, &output)).await {
                    Some(Ok(report)) => end.output = report,
                    Some(Err(Error::Io(error))) if fault::is_node_error(&error) => {
                        end.reason = EndReason::Failed(
                            format!("the node cannot read the task's outputs: {error}").into(),
                        );
                    }
                    Some(Err(error)) => {
                        end.reason = EndReason::InvalidOutput(format!("BERTH_OUTPUT: {error}").into());
                    }
                    None => end.stopped = true,
                }
            } else {
                // The host has rebooted since the task ran. Its output files were never fsynced and may be
                // incomplete, so its success cannot be reported.
                end.reason = EndReason::NodeLost;
            }

            stager.agent.input(Input::Executor(Event::Ended { attempt: handle, end })).await;
        });
    }

    /// Retries for as long as the servers are unreachable, and for a while after node errors, because the task's
    /// work would otherwise be lost.
    async fn store(&self, handle: AttemptHandle, attempt: &Attempt, output: &[u8]) -> Result<Vec<u8>, Error> {
        let slots = self.slots_of(&attempt.tenant);
        let mut first_node_error = None;
        loop {
            // A large output is held in memory, so a tenant gets one at a time.
            let slots_needed = if outputs::is_large(output) { SLOTS_PER_TENANT } else { 1 };
            let slot = slots.acquire_many(slots_needed).await;
            let delay = match outputs::store(&self.blobs, handle, &attempt.dir, output).await {
                Err(Error::Unreachable(cause)) => {
                    tracing::warn!(attempt.id = handle.0, cause, "cannot store outputs; will retry");
                    RETRY_DELAY
                }
                Err(Error::Io(error))
                    if fault::is_node_error(&error)
                        && first_node_error.get_or_insert_with(Instant::now).elapsed()
                            < fault::RETRY_PERIOD =>
                {
                    tracing::debug!(%error, "cannot read outputs; will retry");
                    REREAD_DELAY
                }
                result => return result,
            };

            drop(slot);
            sleep(delay).await;
        }
    }

    fn drain_and_stop(&self, executor: &SharedExecutor, attempt: AttemptHandle, grace: Millis) {
        let network = match &self.network {
            Some(network) if grace > Millis(0) && network.needs_drain(attempt) => Arc::clone(network),
            _ => return lock(executor).stop(attempt, grace),
        };

        tracing::debug!("draining traffic before the stop");
        let span = Span::current();
        let executor = Arc::clone(executor);
        let exit = self.tasks.token();
        let stop_on_exit = self.stop_tasks_on_exit;
        let _entered = self.runtime.enter();
        self.tasks.spawn("agent.drain", OnFailure::Log, async move {
            // If the agent exits during the drain and leaves its tasks running, the next agent process resumes it.
            let is_drained = exit.run_until_cancelled(network.drain(attempt)).await.is_some();
            if is_drained || stop_on_exit {
                let stop = move || span.in_scope(|| lock(&executor).stop(attempt, grace));
                let _ = tokio::task::spawn_blocking(stop).await;
            }
        });
    }

    /// Returns the semaphore that limits a tenant's transfers. It exists only while a transfer holds or awaits it.
    fn slots_of(&self, tenant: &str) -> Arc<Semaphore> {
        let group = berth_shares::holder(tenant);
        let mut all = lock(&self.slots);
        all.retain(|_, slots| slots.strong_count() > 0);
        if let Some(slots) = all.get(group).and_then(Weak::upgrade) {
            return slots;
        }

        let slots = Arc::new(Semaphore::new(SLOTS_PER_TENANT as usize));
        all.insert(group.to_owned(), Arc::downgrade(&slots));
        slots
    }

    fn spawn(&self, span: Span, work: impl Future<Output = ()> + Send + 'static) {
        let _entered = self.runtime.enter();
        self.tasks.spawn_until_stop("agent.staging", OnFailure::Log, work.instrument(span));
    }
}

struct StagedExecutor {
    inner: SharedExecutor,
    stager: Arc<Stager>,
}

impl Executor for StagedExecutor {
    fn recover(&mut self, known: Vec<Launch>) -> io::Result<Vec<Recovered>> {
        for launch in &known {
            self.stager.track(launch);
        }

        // An attempt counts as running until its outputs are stored.
        let resume = |found| match found {
            Recovered::Ended { attempt, end } if self.stager.has_outputs(attempt, &end) => {
                let started = end.started.unwrap_or(end.finished);
                self.stager.finish(attempt, end);
                Recovered::Running { attempt, started, ports: Vec::new() }
            }
            found @ (Recovered::Running { .. } | Recovered::Ended { .. }) => found,
        };
        Ok(lock(&self.inner).recover(known)?.into_iter().map(resume).collect())
    }

    fn start(&mut self, launch: Launch) {
        let (stop, span) = self.stager.track(&launch);

        // If the cache cannot be read, the fetch looks again and reports the error.
        let is_cached = |name: &String| matches!(self.stager.uploads.touch(name), Ok(true));
        let needs_upload = !launch.params.upload.as_ref().is_none_or(is_cached);
        let needs_names = self.stager.network.as_ref().is_some_and(|network| !network.has_names_for(&launch));
        let is_container = launch.params.program.kind() == Kind::Container;
        let resolver = if is_container { lock(&self.inner).image_resolver() } else { None };
        let tokens = lock(&self.inner).wait_for_tokens(&launch);
        let needs_inputs = launch.params.needs_inputs;
        let needs_image = resolver.is_some();
        let needs_tokens = tokens.is_some();

        if !(needs_names || needs_upload || needs_inputs || needs_image || needs_tokens) {
            span.in_scope(|| hand_over(&mut **lock(&self.inner), launch));
            return;
        }

        span.in_scope(|| {
            tracing::debug!(
                needs_names,
                needs_upload,
                needs_inputs,
                needs_image,
                needs_tokens,
                "staging attempt"
            );
        });
        let executor = Arc::clone(&self.inner);
        let staging = Arc::clone(&self.stager).prepare_and_start(launch, executor, resolver, tokens, stop);
        self.stager.spawn(span, staging);
    }

    fn stop(&mut self, attempt: AttemptHandle, grace: Millis) {
        let mut span = Span::none();
        if let Some(tracked) = lock(&self.stager.attempts).get(&attempt) {
            tracked.stop.cancel();
            span = tracked.span.clone();
        }

        span.in_scope(|| self.stager.drain_and_stop(&self.inner, attempt, grace));
    }

    fn is_executing(&mut self, attempt: AttemptHandle, dir: &Path) -> bool {
        lock(&self.inner).is_executing(attempt, dir)
    }

    fn remove(&mut self, attempt: AttemptHandle) {
        let mut span = Span::none();
        if let Some(tracked) = lock(&self.stager.attempts).remove(&attempt) {
            tracked.stop.cancel();
            span = tracked.span;
        }

        span.in_scope(|| lock(&self.inner).remove(attempt));
    }

    fn kinds(&self) -> &'static [Kind] {
        lock(&self.inner).kinds()
    }

    fn health(&self) -> Health {
        lock(&self.inner).health()
    }

    fn offered_kinds(&self) -> Vec<(Kind, Health)> {
        lock(&self.inner).offered_kinds()
    }

    fn self_test(&mut self) -> Result<(), BoxError> {
        lock(&self.inner).self_test()
    }

    fn needs_self_test(&self) -> bool {
        lock(&self.inner).needs_self_test()
    }

    fn eraser(&self) -> Option<Arc<dyn Eraser>> {
        lock(&self.inner).eraser()
    }

    fn inspector(&self) -> Option<Arc<dyn Inspector>> {
        lock(&self.inner).inspector()
    }

    fn orphans(&mut self) -> Vec<String> {
        lock(&self.inner).orphans()
    }

    fn on_registered(&mut self, registration: Registration) {
        lock(&self.inner).on_registered(registration);
    }

    fn kill_orphan(&mut self, name: &str) {
        lock(&self.inner).kill_orphan(name);
    }
}

fn hand_over(executor: &mut dyn Executor, launch: Launch) {
    tracing::debug!(executor = launch.params.program.kind().as_str(), "attempt passed to its executor");
    executor.start(launch);
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    tokio::task::spawn_blocking(work).await.map_err(|error| Error::Io(io::Error::other(error)))?
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
