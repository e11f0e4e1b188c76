//! Observes the running attempts of services: their health, memory, load and metrics (`docs/design/services.md#health`).
//!
//! ```text
//! checks ──> verdict ──┬──> Input::Health ──> supervisor, and the node's proxy
//! usage samples ───────┴──> load reports ───> leader
//! ```
//! Each attempt has its own task, with at most one check in progress, so a slow attempt delays nothing else.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use berth_daemon::tasks::{OnFailure, Tasks};
use berth_executors::inspect::Inspector;
use berth_types::id::AttemptHandle;
use berth_types::job_spec::ExecutorKind;
use berth_types::model::HealthStatus;
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::clock::{BootTime, Now};
use crate::network::ServiceNetwork;
use crate::supervisor::handle::AgentHandle;
use crate::supervisor::{Input, Supervisor};
use instance::Instance;
use verdict::Verdict;

mod checks;
mod instance;
mod load;
mod scrape;
mod verdict;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// The interval with `recycle.memory`, which has to act before the OOM killer.
const MEMORY_SAMPLE_INTERVAL: Duration = Duration::from_millis(500);

/// An attempt that is being monitored.
#[derive(Debug)]
struct Monitor {
    instance: Instance,
    sample: watch::Sender<Sample>,
    stop: CancellationToken,
}

/// The latest measurements of an attempt.
#[derive(Debug, Default)]
struct Sample {
    cpu_milli: Option<u64>,
    metrics: Vec<(String, f64)>,
    /// Once set, it stays set.
    over_memory: bool,
}

/// The node's monitors. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Monitors {
    running: watch::Sender<BTreeMap<AttemptHandle, Arc<Monitor>>>,
    inspectors: BTreeMap<ExecutorKind, Arc<dyn Inspector>>,
    network: Option<Arc<ServiceNetwork>>,
    handle: AgentHandle,
    tasks: Tasks,
}

impl Monitors {
    /// Creates an empty set, and starts reporting the node's load.
    pub(crate) fn spawn(
        inspectors: BTreeMap<ExecutorKind, Arc<dyn Inspector>>,
        network: Option<Arc<ServiceNetwork>>,
        handle: AgentHandle,
        tasks: &Tasks,
    ) -> Monitors {
        let monitors =
            Monitors { running: watch::Sender::default(), inspectors, network, handle, tasks: tasks.clone() };
        tasks.spawn_until_stop("agent.load", OnFailure::Log, load::report(monitors.clone()));
        monitors
    }

    pub(crate) fn start(&self, attempt: AttemptHandle, supervisor: &Supervisor) {
        self.stop(attempt);

        let Some(instance) = self.describe(attempt, supervisor) else { return };
        let monitor =
            Arc::new(Monitor { instance, sample: watch::Sender::default(), stop: self.tasks.child_token() });
        self.running.send_modify(|running| {
            running.insert(attempt, Arc::clone(&monitor));
        });

        let handle = self.handle.clone();
        self.tasks.spawn("agent.checks", OnFailure::Log, async move {
            let (verdicts, receiver) = watch::channel(None);
            tokio::select! {
                () = monitor.stop.cancelled() => {}
                () = Box::pin(monitor.check(verdicts)) => {}
                () = monitor.measure() => {}
                () = monitor.report(receiver, handle) => {}
            }
        });
    }

    pub(crate) fn stop(&self, attempt: AttemptHandle) {
        self.running.send_modify(|running| {
            if let Some(monitor) = running.remove(&attempt) {
                monitor.stop.cancel();
            }
        });
    }

    /// Returns an attempt's metrics in the Prometheus text format, or `None` unless it is a running service.
    pub(crate) async fn scrape(&self, attempt: AttemptHandle) -> Option<String> {
        let monitor = self.running.borrow().get(&attempt).cloned()?;
        Some(Box::pin(scrape::scrape(&monitor.instance, self.counters())).await)
    }

    /// Returns the proxy's counters, if one is running.
    async fn counters(&self) -> Option<berth_proxy::Counters> {
        let network = self.network.clone()?;
        tokio::task::spawn_blocking(move || network.counters()).await.ok()?
    }

    fn describe(&self, handle: AttemptHandle, supervisor: &Supervisor) -> Option<Instance> {
        let attempt = supervisor.attempts().get(handle)?;
        let location = supervisor.locate(handle)?;
        Some(Instance {
            attempt: handle,
            restarts: attempt.state.restarts(),
            service: attempt.service()?.clone(),
            started: attempt.state.started?.1,
            inspector: Arc::clone(self.inspectors.get(&location.kind)?),
            network: self.network.clone(),
            location,
        })
    }
}

/// Whether an attempt is ready, or else why not. `None` until that is known.
type Readiness = Option<Result<(), String>>;

impl Monitor {
    /// Runs the health checks, and publishes each change of the attempt's readiness.
    async fn check(&self, verdicts: watch::Sender<Readiness>) {
        let instance = &self.instance;
        let since = Now::read().boot;
        let mut verdict = Verdict::new(&instance.service.health, instance.started);

        loop {
            let outcome = checks::run(instance, since).await;
            let now = Now::read().boot;
            if let Some(outcome) = outcome
                && let Some(changed) = verdict.record(outcome.map_err(|error| error.to_string()), now)
            {
                if let Some(network) = &instance.network {
                    network.set_ready(&instance.location.name, instance.restarts, changed.is_ok());
                }
                verdicts.send_replace(Some(changed));
            }

            sleep(verdict.pause(now).into()).await;
        }
    }

    /// Keeps the sample of the attempt's CPU usage, memory and metrics up to date.
    async fn measure(&self) {
        let limit = self.instance.service.recycle_memory;
        let mut previous: Option<(BootTime, u64)> = None;
        let mut has_warned = false;

        loop {
            let metrics = self.instance.reported_metrics().await;
            let usage = self.instance.usage().await;

            // Microseconds of CPU time per millisecond are thousandths of a core.
            let current = usage.map(|usage| (Now::read().boot, usage.usage.cpu_us));
            let cpu_milli = previous.zip(current).and_then(|((then, before_us), (now, after_us))| {
                after_us.checked_sub(before_us)?.checked_div(now.since(then).0)
            });
            previous = current;

            let memory = usage.and_then(|usage| usage.unreclaimable_memory);
            if limit.is_some() && memory.is_none() && !has_warned {
                has_warned = true;
                tracing::warn!(
                    attempt = self.instance.location.name,
                    "cannot measure memory for `recycle.memory`"
                );
            }

            let exceeds_limit = memory.zip(limit).is_some_and(|(memory, limit)| memory > limit);
            self.sample.send_modify(|sample| {
                *sample = Sample { cpu_milli, metrics, over_memory: sample.over_memory || exceeds_limit };
            });

            let interval = if limit.is_some() { MEMORY_SAMPLE_INTERVAL } else { SAMPLE_INTERVAL };
            sleep(interval).await;
        }
    }

    /// Passes each change of the status to the supervisor.
    async fn report(&self, mut verdicts: watch::Receiver<Readiness>, handle: AgentHandle) {
        let mut samples = self.sample.subscribe();
        let mut reported = None;

        loop {
            let over_memory = samples.borrow().over_memory;
            let status = verdicts.borrow().clone().map(|verdict| HealthStatus {
                ready: verdict.is_ok(),
                over_memory,
                message: verdict.err().unwrap_or_default(),
                // The supervisor adds these.
                crashes: None,
            });

            if let Some(status) = status
                && reported.as_ref() != Some(&status)
            {
                tracing::debug!(attempt = self.instance.location.name, ?status, "health changed");
                reported = Some(status.clone());
                handle.input(Input::Health(self.instance.attempt, status)).await;
            }

            tokio::select! {
                _ = verdicts.changed() => {}
                _ = samples.changed() => {}
            }
        }
    }
}
