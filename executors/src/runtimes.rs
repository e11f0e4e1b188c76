//! The executor of a real node. It passes each attempt to one of two runtimes (`docs/design/sandbox.md`):
//!
//! ```text
//! exec, python, transfer ───────────────> the sandbox (module `exec`)
//! container ──> resolver: choose, pull ─┬─^
//!                                       └─> the Docker engine (module `docker`)
//! ```
//!
//! For a container, the agent first calls the resolver, which remembers the runtime that it has chosen.
//! `start` picks up that choice, and later calls for the attempt go to the same runtime. After an agent
//! restart, the journal says which attempts are containers, and a record in a container's directory says that the
//! engine has it.

use std::collections::{BTreeSet, HashSet};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_shim::cgroup::LiveUsage;
use berth_shim::fault;
use berth_types::id::AttemptHandle;
use berth_types::time::Millis;
use futures_util::future::BoxFuture;

use crate::docker::{self, DockerExecutor};
use crate::exec::{self, ExecExecutor};
use crate::executor::{
    BoxError, Eraser, EventSink, Executor, Health, ImageResolver, Kind, Launch, Recovered, Registration,
};
use crate::inspect::{AttemptRef, ExecChannels, ExecSpec, Frame, Inspector};
use resolver::{Prepared, Resolver};

mod resolver;

/// How often an idle node looks for the features that its host has lacked so far.
const DEGRADED_PROBE_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug, Clone)]
pub struct Config {
    /// Whether the node accepts `exec` tasks, `container` tasks or both. Either kind is recovered regardless.
    pub kinds: BTreeSet<Kind>,
    pub sandbox: exec::Config,
    pub engine: docker::Config,
}

/// Runs `exec` and `container` attempts.
#[derive(Debug)]
pub struct Runtimes {
    config: Config,
    sink: EventSink,
    sandbox: ExecExecutor,
    /// `None` if the node neither accepts containers nor has ever used an engine.
    engine: Option<DockerExecutor>,
    /// `None` if the node does not accept containers.
    resolver: Option<Resolver>,
    /// The attempts that were passed to `engine`, until they are removed.
    on_engine: HashSet<AttemptHandle>,
    /// The attempts of services, whose secrets are saved until they are removed.
    services: HashSet<AttemptHandle>,
    /// When the host was last probed or tested.
    tested_at: Instant,
}

impl Runtimes {
    /// Probes the runtimes and starts their threads. Dropping the executor leaves its tasks running.
    pub fn new(config: Config, sink: EventSink) -> Runtimes {
        let sandbox = ExecExecutor::new(config.sandbox.clone(), sink.clone());

        // The images of a node that no longer accepts containers must still be collected and erased.
        let accepts_containers = config.kinds.contains(&Kind::Container);
        let images = config.engine.images.dir.as_deref();
        let has_used_engine = images.is_some_and(|dir| berth_durable::exists(dir).unwrap_or(true));
        let engine = (accepts_containers || has_used_engine)
            .then(|| DockerExecutor::new(config.engine.clone(), sink.clone()));
        let resolver = match &engine {
            Some(engine) if accepts_containers => Some(Resolver::new(&config, &sandbox, engine.handle())),
            Some(_) | None => None,
        };

        Runtimes {
            config,
            sink,
            sandbox,
            engine,
            resolver,
            on_engine: HashSet::new(),
            services: HashSet::new(),
            tested_at: Instant::now(),
        }
    }

    fn engine(&mut self) -> &mut DockerExecutor {
        self.engine.get_or_insert_with(|| DockerExecutor::new(self.config.engine.clone(), self.sink.clone()))
    }

    fn runtime_of(&mut self, attempt: AttemptHandle) -> &mut dyn Executor {
        if self.on_engine.contains(&attempt) { self.engine() } else { &mut self.sandbox }
    }

    /// Releases what the last process of an attempt has left in its runtime.
    fn remove_process(&mut self, attempt: AttemptHandle) {
        self.runtime_of(attempt).remove(attempt);
        self.on_engine.remove(&attempt);
    }

    /// Returns true if it is time to look again for a feature that the host has lacked.
    fn is_probe_due(&self) -> bool {
        if self.config.sandbox.isolation == exec::IsolationChoice::Plain
            || self.tested_at.elapsed() < DEGRADED_PROBE_INTERVAL
        {
            return false;
        }

        let is_degraded =
            self.sandbox.is_degraded() || self.resolver.as_ref().is_some_and(Resolver::is_degraded);
        is_degraded && self.sandbox.is_idle()
    }

    fn take_prepared(&self, attempt: AttemptHandle) -> Option<Prepared> {
        self.resolver.as_ref()?.take(attempt)
    }
}

impl Executor for Runtimes {
    fn kinds(&self) -> &'static [Kind] {
        &[Kind::Exec, Kind::Container]
    }

    fn health(&self) -> Health {
        // The health of containers decides if they cannot run, or if the node accepts nothing else.
        let containers = self.resolver.as_ref().map(|resolver| resolver.health(self.sandbox.health()));
        match containers {
            Some(health @ Health::Unavailable { .. }) => health,
            Some(health) if !self.config.kinds.contains(&Kind::Exec) => health,
            Some(Health::Ready { .. }) | None => self.sandbox.health(),
        }
    }

    fn offered_kinds(&self) -> Vec<(Kind, Health)> {
        let mut offers = Vec::new();
        if self.config.kinds.contains(&Kind::Exec) {
            offers.extend(self.sandbox.offered_kinds());
        }
        if let Some(resolver) = &self.resolver {
            offers.push((Kind::Container, resolver.health(self.sandbox.health())));
        }
        offers
    }

    fn self_test(&mut self) -> Result<(), BoxError> {
        self.tested_at = Instant::now();
        self.sandbox.self_test()?;
        if let Some(engine) = &mut self.engine {
            engine.self_test()?;
        }
        self.resolver.as_ref().map_or(Ok(()), |resolver| resolver.probe_again(&self.sandbox))
    }

    fn needs_self_test(&self) -> bool {
        self.sandbox.needs_self_test()
            || self.engine.as_ref().is_some_and(DockerExecutor::needs_self_test)
            || self.resolver.as_ref().is_some_and(Resolver::is_inconclusive)
            || self.is_probe_due()
    }

    fn eraser(&self) -> Option<Arc<dyn Eraser>> {
        self.engine.as_ref()?.eraser()
    }

    fn inspector(&self) -> Option<Arc<dyn Inspector>> {
        let engine = self.engine.as_ref().and_then(Executor::inspector);
        Some(Arc::new(Inspectors { sandbox: self.sandbox.inspector()?, engine }))
    }

    fn image_resolver(&self) -> Option<Arc<dyn ImageResolver>> {
        Some(Arc::new(self.resolver.clone()?))
    }

    fn wait_for_tokens(&self, launch: &Launch) -> Option<BoxFuture<'static, ()>> {
        self.sandbox.wait_for_tokens(launch)
    }

    fn recover(&mut self, known: Vec<Launch>) -> io::Result<Vec<Recovered>> {
        let services = known.iter().filter(|launch| launch.params.service.is_some());
        self.services.extend(services.map(|launch| launch.attempt));
        self.config.sandbox.secrets.retain_saved(&self.services);

        let mut on_engine = Vec::new();
        let mut others = Vec::new();
        for launch in known {
            let is_container = launch.params.program.kind() == Kind::Container;
            if is_container && fault::retry(|| docker::has_attempt(&launch.dir))? {
                on_engine.push(launch);
            } else {
                others.push(launch);
            }
        }
        self.on_engine.extend(on_engine.iter().map(|launch| launch.attempt));

        let mut found = self.sandbox.recover(others)?;
        if self.engine.is_some() || !on_engine.is_empty() {
            found.extend(self.engine().recover(on_engine)?);
        }
        Ok(found)
    }

    fn start(&mut self, launch: Launch) {
        if launch.params.service.is_some() {
            self.services.insert(launch.attempt);
        }
        // A service restarts within the same attempt, so its previous process must be cleaned up first.
        if launch.restarts > 0 {
            self.remove_process(launch.attempt);
        }

        match self.take_prepared(launch.attempt) {
            Some(Prepared::Sandbox(Some(image))) => self.sandbox.start_container(launch, *image),
            Some(Prepared::Engine) => {
                self.on_engine.insert(launch.attempt);
                self.engine().start(launch);
            }
            Some(Prepared::Sandbox(None)) | None => self.runtime_of(launch.attempt).start(launch),
        }
    }

    fn stop(&mut self, attempt: AttemptHandle, grace: Millis) {
        self.runtime_of(attempt).stop(attempt, grace);
    }

    fn is_executing(&mut self, attempt: AttemptHandle, dir: &Path) -> bool {
        self.runtime_of(attempt).is_executing(attempt, dir)
    }

    fn remove(&mut self, attempt: AttemptHandle) {
        self.config.sandbox.secrets.take_staged(attempt);
        self.take_prepared(attempt);
        self.remove_process(attempt);
        if self.services.remove(&attempt) {
            self.config.sandbox.secrets.remove_saved(attempt);
        }
    }

    fn orphans(&mut self) -> Vec<String> {
        self.sandbox.orphans()
    }

    fn kill_orphan(&mut self, name: &str) {
        self.sandbox.kill_orphan(name);
    }

    fn on_registered(&mut self, registration: Registration) {
        if let Some(engine) = &mut self.engine {
            engine.on_registered(registration);
        }
    }
}

/// Forwards requests to inspect an attempt to the runtime that runs it.
#[derive(Debug)]
struct Inspectors {
    sandbox: Arc<dyn Inspector>,
    engine: Option<Arc<dyn Inspector>>,
}

impl Inspectors {
    fn of(&self, attempt: AttemptRef<'_>) -> io::Result<&dyn Inspector> {
        Ok(match &self.engine {
            Some(engine) if docker::has_attempt(attempt.dir)? => &**engine,
            _ => &*self.sandbox,
        })
    }
}

impl Inspector for Inspectors {
    fn exec(
        &self,
        attempt: AttemptRef<'_>,
        spec: ExecSpec,
        channels: ExecChannels,
    ) -> BoxFuture<'static, ()> {
        match self.of(attempt) {
            Ok(inspector) => inspector.exec(attempt, spec, channels),
            // Sending fails only if the client has gone.
            Err(error) => {
                Box::pin(async move { _ = channels.output.send(Frame::Failed(error.to_string())).await })
            }
        }
    }

    fn usage(&self, attempt: AttemptRef<'_>) -> BoxFuture<'static, Option<LiveUsage>> {
        match self.of(attempt) {
            Ok(inspector) => inspector.usage(attempt),
            Err(_) => Box::pin(std::future::ready(None)),
        }
    }

    fn is_frozen(&self, attempt: AttemptRef<'_>) -> io::Result<bool> {
        self.of(attempt)?.is_frozen(attempt)
    }
}
