//! A simulated agent host: the production supervisor and the fake executor on a simulated disk.
//!
//! The supervisor is the agent's state machine, and does no I/O. `feed_agent` gives it one input and carries
//! out its outputs. Messages go to the simulated network. Effects, such as writing the journal or starting a
//! task, run in batches after a random delay, and their results become further inputs.
//!
//! An `Agent` holds what survives a crash of its `Process`: the disk, and the `World` in which the fake tasks
//! keep running. Each start increments the generation. Events carry the generation that scheduled them, so
//! those of a dead process are ignored. Times are simulated milliseconds since the start.

pub(crate) mod connection;
pub(crate) mod shutdown;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use berth_agent::clock::{BootTime, Now};
use berth_agent::disk::{Disk, Durability, NewDir, SimulatedDisk};
use berth_agent::effect::Effect;
use berth_agent::effect::runner::{EffectRunner, Paths};
use berth_agent::journal::traces;
use berth_agent::protocol::FromAgent;
use berth_agent::supervisor::retention::Retention;
use berth_agent::supervisor::{Config, Input, Output, Recovery, Supervisor};
use berth_executors::executor::{self, Executor as _};
use berth_executors::fake::{FakeExecutor, World};
use berth_types::assignment::TenantKey;
use berth_types::id::JournalId;
use berth_types::job_spec::ExecutorKind;
use berth_types::model::{ExecutorStatus, NodeFacts};
use berth_types::resources::{CPU, MEMORY};
use berth_types::time::Timestamp;

use crate::agent::connection::{Up, address};
use crate::runtime::events::{Event, Generation};
use crate::simulation::{EPOCH, Simulation};

pub(crate) const AGENTS: usize = 5;
/// Capacity of the executor's event channel, which exceeds the number of attempts on any node.
const EVENTS_MAX: usize = 4_096;
/// The reading of a host's boot clock at the moment when the simulation boots it.
const INITIAL_UPTIME_MS: u64 = 1_000;

/// An agent host. It outlives the agent process.
#[derive(Debug)]
pub(crate) struct Agent {
    pub(crate) name: String,
    pub(crate) generation: Generation,
    pub(crate) disk: SharedDisk,
    pub(crate) world: World,
    pub(crate) up: Option<Process>,
    /// The process is paused until this time.
    pub(crate) paused_until: u64,
    /// The `(start, end)` periods during which no agent was supervising the attempts.
    pub(crate) unsupervised: Vec<(u64, u64)>,
    /// The time at which the process died.
    down_since: u64,
    /// The time of the next scheduled `WorkEnds` event.
    work_scheduled: Option<u64>,
    pub(crate) boots: u64,
    /// The time of the latest boot.
    booted: u64,
    /// The minor version of the kernel that the host reports.
    kernel: u64,
    /// The number of data directories that the host has had, each with its own journal ID.
    journals: u128,
    /// How far the host's wall clock is ahead, in milliseconds.
    skew: u64,
    seed: u64,
}

#[derive(Debug)]
pub(crate) struct Process {
    pub(crate) supervisor: Supervisor,
    effect_runner: EffectRunner<SharedDisk>,
    /// Effects that will run once the current batch of effects has completed.
    pub(crate) effects: Vec<Effect>,
    /// Whether a batch of effects is scheduled.
    performing: bool,
    /// The tenants of the latest erasure.
    erased: BTreeSet<TenantKey>,
    /// Simulated tasks have no files, so their deletion only takes the time of a batch of effects.
    is_erasing_files: bool,
    events: Receiver<executor::Event>,
    /// Events of the executor that the agent has not received yet.
    pending: VecDeque<executor::Event>,
    delivery_scheduled: bool,
    /// The time of the earliest scheduled `AgentTick`, or `u64::MAX` if there is none.
    wake_at: u64,
    /// The cluster epoch of the server that last welcomed this process.
    pub(crate) cluster_epoch: Option<u64>,
    /// If true, the process will crash partway through executing its next batch of supervisor outputs or
    /// effects.
    pub(crate) doomed: bool,
}

/// A disk that outlives the process that uses it.
#[derive(Debug, Clone, Default)]
pub(crate) struct SharedDisk(Arc<Mutex<SimulatedDisk>>);

impl SharedDisk {
    pub(crate) fn lock(&self) -> MutexGuard<'_, SimulatedDisk> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Disk for SharedDisk {
    fn read(&self, path: &str) -> io::Result<Option<Vec<u8>>> {
        self.lock().read(path)
    }

    fn write(&mut self, path: &str, bytes: &[u8], durability: Durability) -> io::Result<()> {
        self.lock().write(path, bytes, durability)
    }

    fn create(&mut self, dirs: &[NewDir], durability: Durability) -> io::Result<()> {
        self.lock().create(dirs, durability)
    }

    fn append(&mut self, path: &str, bytes: &[u8], durability: Durability) -> io::Result<()> {
        self.lock().append(path, bytes, durability)
    }

    fn create_empty(&mut self, dirs: &[String]) -> io::Result<()> {
        self.lock().create_empty(dirs)
    }

    fn sync_dir(&mut self, dir: &str) -> io::Result<()> {
        self.lock().sync_dir(dir)
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        self.lock().list(dir)
    }

    fn remove(&mut self, dir: &str) -> io::Result<()> {
        self.lock().remove(dir)
    }
}

impl Agent {
    pub(crate) fn new(number: usize, seed: u64, skew: u64) -> Agent {
        Agent {
            name: format!("node-{number}"),
            generation: 0,
            disk: SharedDisk::default(),
            world: World::simulated(Timestamp(EPOCH)),
            up: None,
            paused_until: 0,
            unsupervised: Vec::new(),
            down_since: 0,
            work_scheduled: None,
            boots: 1,
            booted: 0,
            kernel: 1,
            journals: 1,
            skew,
            seed: seed ^ ((number as u64 + 1) << 20),
        }
    }

    pub(crate) fn now(&self, at: u64) -> Now {
        Now { boot: BootTime(INITIAL_UPTIME_MS + at - self.booted), wall: Timestamp(EPOCH + at + self.skew) }
    }

    fn facts(&self) -> NodeFacts {
        let executor =
            ExecutorStatus { ready: true, detail: "simulated work".to_owned(), ..ExecutorStatus::default() };
        NodeFacts {
            capacity: [(CPU.to_owned(), 4_000), (MEMORY.to_owned(), 8 << 30)].into(),
            attributes: [("kernel.version".to_owned(), format!("6.{}", self.kernel))].into(),
            executors: [(ExecutorKind::Fake, executor)].into(),
            run_dirs: "/runs".to_owned(),
            shared: None,
            unhealthy: None,
            shutting_down: false,
            over_disk_quota: [].into(),
            tenants: [].into(),
        }
    }

    fn config(&self, servers: u64) -> Config {
        Config {
            node: self.name.clone(),
            version: "0.1.0".to_owned(),
            servers: (1..=servers).map(address).collect(),
            incarnation: u128::from(self.seed) << 64 | u128::from(self.generation),
            new_journal_id: JournalId(u128::from(self.seed) << 64 | self.journals),
            boot_id: format!("boot-{}", self.boots),
            seed: self.seed ^ self.generation,
            paths: paths(),
            run_dirs: PathBuf::from("/runs"),
            kinds: [ExecutorKind::Fake].into(),
            facts: self.facts(),
            no_sandbox: false,
            retention: Retention::default(),
        }
    }

    /// Changes the kernel version, which makes the node register again.
    pub(crate) fn change_facts(&mut self) {
        self.kernel += 1;
    }

    /// Simulates a power loss. Unsynced writes may be lost.
    pub(crate) fn reboot(&mut self, seed: u64, now: u64) {
        self.disk.lock().power_loss(seed);
        self.boot(now);
    }

    fn boot(&mut self, now: u64) {
        self.world.reboot();
        self.boots += 1;
        self.booted = now;
    }

    /// Replaces the data directory with an empty one.
    pub(crate) fn wipe(&mut self) {
        self.disk = SharedDisk::default();
        self.journals += 1;
    }

    /// Recovers a process from the journal. Returns it with the number of attempts that are still live.
    fn open(&self, now: u64, servers: u64) -> Result<(Process, u64), String> {
        let failed = |error| format!("{} cannot recover from its journal: {error}", self.name);
        let opened = Recovery::open(self.config(servers), self.disk.clone()).map_err(failed)?;

        let (sink, events) = sync_channel(EVENTS_MAX);
        let mut executor = FakeExecutor::simulated(self.world.clone(), sink);
        let found =
            executor.recover(opened.launches(ExecutorKind::Fake)).expect("the fake executor reads no files");
        let (supervisor, journal) = opened.resume(found, self.world.contact(), self.now(now));
        let running = supervisor.attempts().iter().filter(|(_, attempt)| attempt.is_live()).count() as u64;

        let process = Process {
            supervisor,
            effect_runner: EffectRunner::new(journal, vec![Box::new(executor)], paths()),
            effects: Vec::new(),
            performing: false,
            erased: BTreeSet::new(),
            is_erasing_files: false,
            events,
            pending: VecDeque::new(),
            delivery_scheduled: false,
            wake_at: u64::MAX,
            cluster_epoch: None,
            doomed: false,
        };
        Ok((process, running))
    }
}

fn paths() -> Paths {
    Paths { data_dir: PathBuf::from("/data"), contact: PathBuf::from("/contact") }
}

impl Simulation {
    pub(crate) fn start_agent(&mut self, number: usize) {
        let now = self.now;
        let agent = &mut self.agents[number];
        agent.generation += 1;
        agent.world.advance(Timestamp(EPOCH + now));
        if agent.generation > 1 {
            agent.unsupervised.push((agent.down_since, now));
        }

        match agent.open(now, self.options.servers()) {
            Ok((process, running)) => {
                agent.up = Some(process);
                let generation = agent.generation;
                self.trace.record(&[number as u64, generation, running]);
                self.history.lock().log_event(|| format!("agent {number} is up, with {running} attempts"));
                self.events.schedule(now, Event::AgentTick { agent: number, generation });
            }
            Err(message) => self.fail(message),
        }
    }

    /// Ends the agent process, and returns its generation. Returns `None` if it is not running.
    fn end_agent(&mut self, number: usize) -> Option<Generation> {
        let agent = &mut self.agents[number];
        let metrics = agent.up.take()?.supervisor.stats();
        self.counts.sessions += metrics.sessions;
        self.counts.fenced += metrics.rejected;

        agent.down_since = self.now;
        agent.disk.lock().repair();
        Some(agent.generation)
    }

    /// Kills the agent process. Its in-flight messages are still delivered, and its attempts keep running.
    pub(crate) fn crash_agent(&mut self, number: usize) {
        let now = self.now;
        let Some(generation) = self.end_agent(number) else { return };
        self.counts.agent_crashes += 1;

        let crash = self.faults.agent_crash(&self.options, self.quiet);
        self.history.lock().log_event(|| format!("agent {number} crashed: {crash:?}"));

        if crash.facts_change {
            self.agents[number].change_facts();
        }
        match crash.power_loss {
            Some(seed) => {
                self.agents[number].world.advance(Timestamp(EPOCH + now));
                self.agents[number].reboot(seed, now);
                self.counts.agent_reboots += 1;
            }
            None => self.close_agent_connections(number, generation),
        }
        if crash.wiped {
            self.agents[number].wipe();
            self.counts.agents_wiped += 1;
        }

        self.events.schedule(now + crash.downtime, Event::RestartAgent { agent: number, generation });
    }

    /// Changes the host properties (facts) that an agent reports, and notifies the agent.
    pub(crate) fn change_node_facts(&mut self, number: usize) {
        let agent = &mut self.agents[number];
        // A paused or stopped agent would not notice the change now.
        if agent.up.is_none() || agent.paused_until > self.now {
            return;
        }

        agent.change_facts();
        let generation = agent.generation;
        let facts = agent.facts();
        self.counts.facts_changes += 1;
        self.feed_agent(number, generation, Input::Facts(Box::new(facts)));
    }

    /// Returns an agent's process, unless it has been restarted since `generation`.
    fn process(&mut self, number: usize, generation: Generation) -> Option<&mut Process> {
        let agent = &mut self.agents[number];
        if agent.generation != generation {
            return None;
        }
        agent.up.as_mut()
    }

    pub(crate) fn on_agent_tick(&mut self, number: usize, generation: Generation) {
        let now = self.now;
        let Some(process) = self.process(number, generation) else { return };
        if process.wake_at <= now {
            process.wake_at = u64::MAX;
        }
        self.feed_agent(number, generation, Input::Tick);
    }

    pub(crate) fn on_agent_events(&mut self, number: usize, generation: Generation) {
        let Some(process) = self.process(number, generation) else { return };
        process.delivery_scheduled = false;

        while let Some(event) =
            self.process(number, generation).and_then(|process| process.pending.pop_front())
        {
            self.feed_agent(number, generation, Input::Executor(event));
        }
    }

    pub(crate) fn on_work_ends(&mut self, number: usize) {
        let agent = &mut self.agents[number];
        if agent.work_scheduled.is_some_and(|planned| planned <= self.now) {
            agent.work_scheduled = None;
        }

        agent.world.advance(Timestamp(EPOCH + self.now));
        self.poll_executor(number);
    }

    /// Feeds an input to an agent and executes its outputs.
    pub(crate) fn feed_agent(&mut self, number: usize, generation: Generation, input: Input) {
        let now = self.agents[number].now(self.now);
        let input_text = if self.verbose { format!("{input:?}") } else { String::new() };
        let Some(process) = self.process(number, generation) else { return };
        let mut outputs = process.supervisor.handle(input, now);
        if self.verbose && !outputs.is_empty() {
            self.history.lock().log_event(|| format!("agent {number} {input_text}: {outputs:?}"));
        }

        // A doomed process executes only some of its outputs before it crashes.
        let Some(process) = self.process(number, generation) else { return };
        let dies = process.doomed && !outputs.is_empty();
        if dies {
            let done = self.faults.actions_before_crash(outputs.len());
            outputs.truncate(done);
        }
        for output in outputs {
            self.handle_agent_output(number, output);
        }
        if dies {
            return self.crash_agent(number);
        }

        self.schedule_effects(number, generation);
        self.check_no_report_lost(number);
        self.poll_executor(number);
        self.schedule_wake(number, generation);
    }

    /// Checks that no acknowledged report was lost: once an agent has nothing left to report, every attempt
    /// that has finished on the agent must also be finished in the state.
    fn check_no_report_lost(&mut self, number: usize) {
        let agent = &self.agents[number];
        let Some(process) = &agent.up else { return };
        if !process.supervisor.all_reported() {
            return;
        }

        let ended = process.supervisor.attempts().iter().filter(|(_, attempt)| attempt.end.is_some());
        let mut history = self.history.lock();

        // Exempt the attempts from before a restore, whose acknowledged results are lost until the agent
        // resends them. If it never does, the simulation fails anyway, because their runs do not finish.
        let restore = history.latest().restore();
        let ended = ended.filter(|(handle, _)| restore.is_none_or(|restore| *handle >= restore.lost_until));

        let attempts = history.latest().tables().attempts();
        let mut unreported =
            ended.filter(|(handle, _)| attempts.get(*handle).is_some_and(|known| known.is_live()));
        if let Some((handle, attempt)) = unreported.next() {
            let name = &agent.name;
            history.record_violation(format!(
                "{name} has no pending reports, but {handle:?} is still live in the state: {attempt:?}"
            ));
        }
    }

    /// Checks that an agent that confirms an erasure has no attempt of those tenants on its disk.
    fn check_journal_is_purged(&self, number: usize) {
        let agent = &self.agents[number];
        let Some(process) = &agent.up else { return };
        // A disk with an injected failure cannot be read.
        let Ok((attempts, _)) = traces::read(&agent.disk, |_| true, Timestamp(EPOCH)) else { return };

        if let Some(kept) = attempts.iter().find(|kept| process.erased.contains(&kept.labels.tenant_key())) {
            let violation = format!("{} has confirmed an erasure, but keeps {:?}", agent.name, kept.attempt);
            self.history.lock().record_violation(violation);
        }
    }

    fn handle_agent_output(&mut self, number: usize, output: Output) {
        self.agents[number].world.advance(Timestamp(EPOCH + self.now));
        let Some(process) = self.agents[number].up.as_mut() else { return };

        match output {
            Output::Dial { session, address } => self.dial(number, session, &address),
            Output::Send { session, message } => {
                if matches!(message, FromAgent::TenantsErased { .. }) {
                    self.check_journal_is_purged(number);
                }
                self.send_to_server(number, session, Simulation::on_wire(&message))
            }
            Output::Close { session } => self.send_to_server(number, session, Up::End),
            Output::Welcomed { fence, .. } => process.cluster_epoch = Some(fence.cluster_epoch),
            Output::StartChecks(_) | Output::StopChecks(_) => {}
            Output::Contact(contact) => {
                let agent = &self.agents[number];
                agent.world.write_contact(contact, agent.now(self.now).boot);
            }
            Output::EraseFiles(tenants) => {
                process.erased = tenants;
                process.is_erasing_files = true;
            }
            Output::Effect(effect) => process.effects.push(effect),
        }
    }

    /// Starts the agent's next batch of effects if the previous one has completed. The batch occasionally
    /// takes very long, to simulate a slow disk.
    fn schedule_effects(&mut self, number: usize, generation: Generation) {
        let Some(process) = self.process(number, generation) else { return };
        if process.performing || (process.effects.is_empty() && !process.is_erasing_files) {
            return;
        }

        process.performing = true;
        let took = self.faults.agent_disk_time(self.quiet);
        self.events.schedule(self.now + took, Event::Performed { agent: number, generation });
    }

    /// Runs the scheduled batch of effects, including any that were added after it was scheduled.
    pub(crate) fn on_performed(&mut self, number: usize, generation: Generation) {
        self.agents[number].world.advance(Timestamp(EPOCH + self.now));
        let Some(process) = self.process(number, generation) else { return };
        process.performing = false;

        let mut effects = std::mem::take(&mut process.effects);
        let dies = process.doomed;
        if dies {
            let done = self.faults.actions_before_crash(effects.len());
            effects.truncate(done);
        }

        let Some(process) = self.process(number, generation) else { return };
        let has_erased_files = std::mem::take(&mut process.is_erasing_files);
        let performed = process.effect_runner.run(effects);
        if dies {
            return self.crash_agent(number);
        }

        let Ok(responses) = performed else { return self.crash_agent(number) };
        for response in responses {
            self.feed_agent(number, generation, Input::EffectResult(response));
        }
        if has_erased_files {
            self.feed_agent(number, generation, Input::FilesErased(Ok(())));
        }
        self.poll_executor(number);
        self.schedule_effects(number, generation);
    }

    /// Schedules delivery of the executor's events to the agent, and the next completion of simulated work.
    fn poll_executor(&mut self, number: usize) {
        let soon = self.now + self.faults.short_delay(4);
        let agent = &mut self.agents[number];
        if let Some(end) = agent.world.next_end() {
            let at = end.0.saturating_sub(EPOCH).max(self.now);
            if agent.work_scheduled.is_none_or(|planned| at < planned) {
                agent.work_scheduled = Some(at);
                self.events.schedule(at, Event::WorkEnds { agent: number });
            }
        }

        let generation = agent.generation;
        let Some(process) = agent.up.as_mut() else { return };
        process.pending.extend(process.events.try_iter());
        if !process.pending.is_empty() && !process.delivery_scheduled {
            process.delivery_scheduled = true;
            self.events.schedule(soon, Event::AgentEvents { agent: number, generation });
        }
    }

    fn schedule_wake(&mut self, number: usize, generation: Generation) {
        let now = self.now;
        let booted = self.agents[number].booted;
        let Some(process) = self.process(number, generation) else { return };

        // Convert from the host's boot clock to the simulation's time.
        let wakeup = (process.supervisor.next_wakeup().0 + booted).saturating_sub(INITIAL_UPTIME_MS);
        let at = wakeup.max(now + 1);
        if at < process.wake_at {
            process.wake_at = at;
            self.events.schedule(at, Event::AgentTick { agent: number, generation });
        }
    }

    /// Returns the number of live attempts on each node.
    pub(crate) fn live_on_agents(&self) -> BTreeMap<String, usize> {
        let live = |agent: &Agent| {
            let process = agent.up.as_ref().map_or(0, |process| process.supervisor.stats().live);
            agent.world.running().len().max(process)
        };
        self.agents.iter().map(|agent| (agent.name.clone(), live(agent))).collect()
    }
}
