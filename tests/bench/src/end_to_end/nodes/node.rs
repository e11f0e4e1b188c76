//! One simulated agent: its supervisor and effect runner in a single task.
//!
//! The supervisor is the agent's decision logic, which maps inputs to outputs without I/O. The effect runner
//! starts and stops tasks for it, here in a `World` of simulated tasks that end after a set time.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::Duration;

use anyhow::Result;
use berth_agent::clock::Now;
use berth_agent::disk::{Disk, Durability, NewDir};
use berth_agent::effect::Effect;
use berth_agent::effect::runner::{EffectRunner, Paths};
use berth_agent::supervisor::retention::Retention;
use berth_agent::supervisor::{Config, Input, Output, Recovery, Supervisor};
use berth_executors::executor::Event;
use berth_executors::fake::{FakeExecutor, World};
use berth_types::encoding::level;
use berth_types::fixtures;
use berth_types::id::JournalId;
use berth_types::job_spec::ExecutorKind;
use berth_types::model::{DEFAULT_POOL, NodeFacts, POOL_ATTRIBUTE};
use berth_types::resources::{CPU, MEMORY};
use futures_util::future::OptionFuture;
use tokio::time::sleep;

use super::connection::{Connection, Credentials};

pub(crate) const CORES: u64 = 16;
const MEMORY_BYTES: u64 = 64 << 30;
/// Capacity of the executor's event channel. The executor buffers any further events.
const EVENTS_MAX: usize = 16;

/// What the benchmarks observe of a node.
#[derive(Default)]
pub(super) struct Observed {
    /// The number of sessions that leaders have accepted.
    pub(super) sessions: AtomicUsize,
    /// The term of the leader that accepted the latest connection, or 0 if none has.
    pub(super) term: AtomicU64,
    /// The epoch of the node's registration, which it has to renew after it was declared lost.
    pub(super) epoch: AtomicU64,
    pub(super) stopped_tasks: AtomicUsize,
}

pub(super) struct Node {
    supervisor: Supervisor,
    effect_runner: EffectRunner<NoDisk>,
    world: World,
    events: Receiver<Event>,
    credentials: Credentials,
    connection: Option<Connection>,
    observed: Arc<Observed>,
}

impl Node {
    pub(super) fn new(
        number: u64,
        servers: &[String],
        credentials: Credentials,
        observed: Arc<Observed>,
    ) -> Result<Node> {
        let now = Now::read();
        let name = format!("node-{number:04}");

        // The time and the node's number make the ID unique across nodes and across starts of this program.
        let id = u128::from(now.wall.0) << 64 | u128::from(number);
        let paths = Paths { data_dir: "/data".into(), contact: "/contact".into() };

        let facts = NodeFacts {
            capacity: [(CPU.into(), CORES * 1000), (MEMORY.into(), MEMORY_BYTES)].into(),
            attributes: [
                (level::ATTRIBUTE.into(), level::MAX_SUPPORTED.to_string()),
                (POOL_ATTRIBUTE.into(), DEFAULT_POOL.into()),
            ]
            .into(),
            run_dirs: "/runs".into(),
            ..fixtures::test_node(&name).facts
        };

        let config = Config {
            node: name,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            servers: servers.to_vec(),
            incarnation: id,
            new_journal_id: JournalId(id),
            boot_id: id.to_string(),
            seed: number,
            paths: paths.clone(),
            run_dirs: facts.run_dirs.clone().into(),
            kinds: [ExecutorKind::Fake].into(),
            facts,
            no_sandbox: false,
            retention: Retention { attempts: 0, ..Retention::default() },
        };
        let (supervisor, journal) = Recovery::open(config, NoDisk)?.resume(Vec::new(), None, now);

        let world = World::real_time();
        let (sink, events) = sync_channel(EVENTS_MAX);
        let effect_runner =
            EffectRunner::new(journal, vec![Box::new(FakeExecutor::simulated(world.clone(), sink))], paths);
        Ok(Node { supervisor, effect_runner, world, events, credentials, connection: None, observed })
    }

    pub(super) async fn run(mut self) -> Result<()> {
        let mut input = Input::Tick;
        loop {
            self.process(input)?;

            // Wait for a message, the supervisor's next timer or the end of a task.
            let now = Now::read();
            let wake = self.supervisor.next_wakeup().since(now.boot);
            let wake = self.world.next_end().map_or(wake, |end| wake.min(end.since(now.wall)));
            input = tokio::select! {
                biased;
                Some(input) = OptionFuture::from(self.connection.as_mut().map(Connection::next)) => input,
                () = sleep(Duration::from_millis(wake.0.max(1))) => Input::Tick,
            };
        }
    }

    /// Handles an input and every input that results from it.
    fn process(&mut self, input: Input) -> Result<()> {
        if matches!(input, Input::Disconnected(_)) {
            self.connection = None;
        }

        let mut inputs = VecDeque::from([input]);
        let now = Now::read();
        while let Some(input) = inputs.pop_front() {
            let mut effects = Vec::new();
            for output in self.supervisor.handle(input, now) {
                match output {
                    Output::Dial { session, address } => {
                        self.observed.term.store(0, Ordering::Relaxed);
                        self.connection = Some(Connection::dial(session, address, self.credentials.clone()))
                    }
                    Output::Send { session, message } => {
                        if let Some(connection) =
                            self.connection.as_mut().filter(|connection| connection.session == session)
                        {
                            connection.send(&message);
                        }
                    }
                    Output::Close { session } => {
                        drop(self.connection.take_if(|connection| connection.session == session))
                    }
                    Output::Welcomed { fence, .. } => {
                        self.observed.sessions.fetch_add(1, Ordering::Relaxed);
                        self.observed.term.store(fence.term, Ordering::Relaxed);
                        self.observed.epoch.store(fence.epoch.0, Ordering::Relaxed);
                    }
                    Output::Contact(_)
                    | Output::StartChecks(_)
                    | Output::StopChecks(_)
                    | Output::EraseFiles(_) => {}
                    Output::Effect(effect) => effects.push(effect),
                }
            }

            let stops = effects.iter().filter(|effect| matches!(effect, Effect::Stop { .. })).count();
            self.observed.stopped_tasks.fetch_add(stops, Ordering::Relaxed);

            inputs.extend(self.effect_runner.run(effects)?.into_iter().map(Input::EffectResult));
            self.world.advance(now.wall);
            inputs.extend(self.events.try_iter().map(Input::Executor));
        }
        Ok(())
    }
}

/// A disk that discards all writes, because these nodes never restart.
struct NoDisk;

impl Disk for NoDisk {
    fn read(&self, _: &str) -> io::Result<Option<Vec<u8>>> {
        Ok(None)
    }

    fn write(&mut self, _: &str, _: &[u8], _: Durability) -> io::Result<()> {
        Ok(())
    }

    fn create(&mut self, _: &[NewDir], _: Durability) -> io::Result<()> {
        Ok(())
    }

    fn append(&mut self, _: &str, _: &[u8], _: Durability) -> io::Result<()> {
        Ok(())
    }

    fn create_empty(&mut self, _: &[String]) -> io::Result<()> {
        Ok(())
    }

    fn sync_dir(&mut self, _: &str) -> io::Result<()> {
        Ok(())
    }

    fn list(&self, _: &str) -> io::Result<Vec<String>> {
        Ok(Vec::new())
    }

    fn remove(&mut self, _: &str) -> io::Result<()> {
        Ok(())
    }
}
