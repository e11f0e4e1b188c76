//! A machine with an agent: the production supervisor and the fake executor, over a simulated disk.

pub(crate) mod connection;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use berth_agent::clock::{Boot, Now};
use berth_agent::disk::retention::Retention;
use berth_agent::disk::{Disk, Durability, NewDir, SimulatedDisk};
use berth_agent::effect::Effect;
use berth_agent::effect::runner::{EffectRunner, Paths};
use berth_agent::supervisor::{Config, Input, Opened, Output, Supervisor};
use berth_executors::executor::{self, Executor as _};
use berth_executors::fake::{FakeExecutor, World};
use berth_types::id::JournalId;
use berth_types::job_spec::ExecutorKind;
use berth_types::model::{ExecutorOffer, NodeFacts};
use berth_types::resources::{CPU, MEMORY};
use berth_types::time::Timestamp;

use crate::agent::connection::{Up, address};
use crate::runtime::events::{Event, Life};
use crate::server::SERVERS;
use crate::simulation::{EPOCH, Simulation};

pub(crate) const AGENTS: usize = 5;
/// The most events of an executor that wait; more than there are attempts on one node.
const EVENTS_MAX: usize = 4_096;

/// A machine with an agent, or with what an agent left.
#[derive(Debug)]
pub(crate) struct Agent {
    pub(crate) name: String,
    pub(crate) life: Life,
    pub(crate) disk: SharedDisk,
    pub(crate) world: World,
    pub(crate) up: Option<Process>,
    /// Until then the process is paused.
    pub(crate) paused_until: u64,
    /// The last contact that was noted in memory. The next boot has none.
    contact: Option<Boot>,
    /// The spans in which no agent watched the attempts, each as its start and end.
    pub(crate) unwatched: Vec<(u64, u64)>,
    /// Since when there is no process.
    down_since: u64,
    /// When the next end of work is planned.
    work_planned: Option<u64>,
    boots: u64,
    booted: u64,
    kernel: u64,
    journals: u128,
    skew: u64,
    seed: u64,
}

#[derive(Debug)]
pub(crate) struct Process {
    pub(crate) supervisor: Supervisor,
    performer: EffectRunner<SharedDisk>,
    /// The effects to perform when the disk has finished the present ones.
    effects: Vec<Effect>,
    performing: bool,
    events: Receiver<executor::Event>,
    /// Events of the executor that the agent has not received yet.
    told: VecDeque<executor::Event>,
    hears: bool,
    wakes: u64,
    /// The process dies during its next actions.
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

    fn create(&mut self, dirs: &[NewDir]) -> io::Result<()> {
        self.lock().create(dirs)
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
            life: 0,
            disk: SharedDisk::default(),
            world: World::simulated(Timestamp(EPOCH)),
            up: None,
            paused_until: 0,
            contact: None,
            unwatched: Vec::new(),
            down_since: 0,
            work_planned: None,
            boots: 1,
            booted: 0,
            kernel: 1,
            journals: 1,
            skew,
            seed: seed ^ ((number as u64 + 1) << 20),
        }
    }

    fn now(&self, at: u64) -> Now {
        Now { boot: Boot(1_000 + at - self.booted), wall: Timestamp(EPOCH + at + self.skew) }
    }

    fn facts(&self) -> NodeFacts {
        let offer =
            ExecutorOffer { ready: true, detail: "simulated work".to_owned(), ..ExecutorOffer::default() };
        NodeFacts {
            capacity: [(CPU.to_owned(), 4_000), (MEMORY.to_owned(), 8 << 30)].into(),
            attributes: [("kernel.version".to_owned(), format!("6.{}", self.kernel))].into(),
            executors: [(ExecutorKind::Fake, offer)].into(),
            run_dirs: "/runs".to_owned(),
            shared: None,
            trouble: None,
            over_budget: [].into(),
        }
    }

    fn config(&self) -> Config {
        Config {
            node: self.name.clone(),
            version: "0.1.0".to_owned(),
            servers: (1..=SERVERS).map(address).collect(),
            incarnation: u128::from(self.seed) << 64 | u128::from(self.life),
            fresh_journal: JournalId(u128::from(self.seed) << 64 | self.journals),
            boot_id: format!("boot-{}", self.boots),
            seed: self.seed ^ self.life,
            paths: paths(),
            run_dirs: PathBuf::from("/runs"),
            kinds: [ExecutorKind::Fake].into(),
            facts: self.facts(),
            retention: Retention::default(),
        }
    }

    /// Changes the kernel's version, so that the node registers again.
    pub(crate) fn change_facts(&mut self) {
        self.kernel += 1;
    }

    /// Simulates a loss of power. Writes that were not synced may be lost.
    pub(crate) fn reboot(&mut self, seed: u64, now: u64) {
        self.world.reboot();
        self.disk.lock().power_loss(seed);
        self.boots += 1;
        self.booted = now;
        self.contact = None;
    }

    /// Replaces the data directory by an empty one.
    pub(crate) fn wipe(&mut self) {
        self.disk = SharedDisk::default();
        self.journals += 1;
    }

    fn open(&self, now: u64) -> Result<(Process, u64), String> {
        let failed = |error| format!("{} does not start from its journal: {error}", self.name);
        let opened = Opened::open(self.config(), self.disk.clone()).map_err(failed)?;
        let (sink, events) = sync_channel(EVENTS_MAX);
        let mut executor = FakeExecutor::simulated(self.world.clone(), sink);
        let found = executor.recover(opened.known(ExecutorKind::Fake));
        let (supervisor, journal) = opened.resume(found, self.contact, self.now(now));
        let running = supervisor.attempts().iter().filter(|(_, attempt)| attempt.is_live()).count() as u64;
        let process = Process {
            supervisor,
            performer: EffectRunner::new(journal, vec![Box::new(executor)], paths()),
            effects: Vec::new(),
            performing: false,
            events,
            told: VecDeque::new(),
            hears: false,
            wakes: u64::MAX,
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
        agent.life += 1;
        agent.world.advance(Timestamp(EPOCH + now));
        if agent.life > 1 {
            agent.unwatched.push((agent.down_since, now));
        }
        match agent.open(now) {
            Ok((process, running)) => {
                agent.up = Some(process);
                let life = agent.life;
                self.trace.note(&[number as u64, life, running]);
                self.history.lock().tell(|| format!("agent {number} is up, with {running} attempts"));
                self.events.plan(now, Event::AgentTick { agent: number, life });
            }
            Err(what) => self.fail(what),
        }
    }

    /// Ends the process at once. Its messages are still on their way, and its attempts run on.
    pub(crate) fn agent_dies(&mut self, number: usize) {
        let now = self.now;
        let agent = &mut self.agents[number];
        let Some(process) = agent.up.take() else { return };
        let figures = process.supervisor.figures();
        self.counts.sessions += figures.sessions;
        self.counts.fenced += figures.refused;
        self.counts.agent_crashes += 1;
        agent.down_since = now;
        agent.disk.lock().repair();
        let life = agent.life;
        let fate = self.faults.agent_fate(&self.options, self.quiet);
        self.history.lock().tell(|| format!("agent {number} dies: {fate:?}"));
        if fate.facts_change {
            self.agents[number].change_facts();
        }
        match fate.power_loss {
            Some(seed) => {
                self.agents[number].world.advance(Timestamp(EPOCH + now));
                self.agents[number].reboot(seed, now);
                self.counts.agent_reboots += 1;
            }
            None => self.agent_connections_end(number, life),
        }
        if fate.wiped {
            self.agents[number].wipe();
            self.counts.agents_wiped += 1;
        }
        self.events.plan(now + fate.away, Event::RestartAgent { agent: number, life });
    }

    /// Lets an agent notice that its machine has changed.
    pub(crate) fn facts_change(&mut self, number: usize) {
        let agent = &mut self.agents[number];
        // A paused agent notices it some other time.
        if agent.up.is_none() || agent.paused_until > self.now {
            return;
        }
        agent.change_facts();
        let (life, facts) = (agent.life, agent.facts());
        self.counts.facts_changes += 1;
        self.tell_agent(number, life, Input::Facts(Box::new(facts)));
    }

    fn process(&mut self, number: usize, life: Life) -> Option<&mut Process> {
        let agent = &mut self.agents[number];
        agent.up.as_mut().filter(|_| agent.life == life)
    }

    pub(crate) fn on_agent_tick(&mut self, number: usize, life: Life) {
        let now = self.now;
        let Some(process) = self.process(number, life) else { return };
        if process.wakes <= now {
            process.wakes = u64::MAX;
        }
        self.tell_agent(number, life, Input::Tick);
    }

    pub(crate) fn on_agent_events(&mut self, number: usize, life: Life) {
        let Some(process) = self.process(number, life) else { return };
        process.hears = false;
        while let Some(event) = self.process(number, life).and_then(|process| process.told.pop_front()) {
            self.tell_agent(number, life, Input::Executor(event));
        }
    }

    pub(crate) fn on_work_ends(&mut self, number: usize) {
        let agent = &mut self.agents[number];
        agent.work_planned = agent.work_planned.filter(|planned| *planned > self.now);
        agent.world.advance(Timestamp(EPOCH + self.now));
        self.hear(number);
    }

    /// Gives an input to an agent, and carries out the outputs.
    pub(crate) fn tell_agent(&mut self, number: usize, life: Life, input: Input) {
        let now = self.agents[number].now(self.now);
        let told = if self.tells_story { format!("{input:?}") } else { String::new() };
        let Some(process) = self.process(number, life) else { return };
        let mut outputs = process.supervisor.handle(input, now);
        if self.tells_story && !outputs.is_empty() {
            self.history.lock().tell(|| format!("agent {number} {told}: {outputs:?}"));
        }
        let Some(process) = self.process(number, life) else { return };
        let dies = process.doomed && !outputs.is_empty();
        if dies {
            let done = self.faults.some_of(outputs.len());
            outputs.truncate(done);
        }
        for output in outputs {
            self.do_for_agent(number, output);
        }
        if dies {
            return self.agent_dies(number);
        }
        self.hand_over(number, life);
        self.what_need_not_be_told_is_known(number);
        self.hear(number);
        self.plan_wake(number, life);
    }

    /// Checks that no acknowledged report is lost: when an agent has nothing left to report, every attempt
    /// that is over on the agent is over in the state, too.
    fn what_need_not_be_told_is_known(&mut self, number: usize) {
        let agent = &self.agents[number];
        let Some(process) = agent.up.as_ref().filter(|up| up.supervisor.all_reported()) else { return };
        let ended = process.supervisor.attempts().iter().filter(|(_, attempt)| attempt.end.is_some());
        let mut history = self.history.lock();
        let attempts = &history.latest().tables().attempts;
        let mut unknown =
            ended.filter(|(handle, _)| attempts.get(*handle).is_some_and(|known| known.is_live()));
        if let Some((handle, attempt)) = unknown.next() {
            let name = &agent.name;
            history
                .violate(format!("{name} has reported all, and {handle:?} lives in the state: {attempt:?}"));
        }
    }

    fn do_for_agent(&mut self, number: usize, output: Output) {
        self.agents[number].world.advance(Timestamp(EPOCH + self.now));
        let Some(process) = self.agents[number].up.as_mut() else { return };
        match output {
            Output::Dial { session, address } => self.dial(number, session, &address),
            Output::Send { session, message } => self.tell(number, session, Simulation::on_wire(&message)),
            Output::HangUp { session } => self.tell(number, session, Up::End),
            Output::Welcomed { .. } => {}
            Output::Contact(at) => self.agents[number].contact = Some(at),
            Output::Perform(effect) => process.effects.push(effect),
        }
    }

    /// Gives the collected effects to the disk, if it has finished those before. At times the disk takes
    /// long.
    fn hand_over(&mut self, number: usize, life: Life) {
        let Some(process) = self.process(number, life) else { return };
        if process.performing || process.effects.is_empty() {
            return;
        }
        process.performing = true;
        let took = self.faults.agent_disk_time(self.quiet);
        self.events.plan(self.now + took, Event::Performed { agent: number, life });
    }

    /// Performs what the disk was given, and what was collected since.
    pub(crate) fn on_performed(&mut self, number: usize, life: Life) {
        self.agents[number].world.advance(Timestamp(EPOCH + self.now));
        let Some(process) = self.process(number, life) else { return };
        process.performing = false;
        let mut effects = std::mem::take(&mut process.effects);
        let dies = process.doomed;
        if dies {
            let done = self.faults.some_of(effects.len());
            effects.truncate(done);
        }
        let Some(process) = self.process(number, life) else { return };
        let performed = process.performer.perform(effects);
        let Some(answers) = performed.ok().filter(|_| !dies) else { return self.agent_dies(number) };
        for answer in answers {
            self.tell_agent(number, life, Input::Answer(answer));
        }
        self.hear(number);
        self.hand_over(number, life);
    }

    /// Plans when the agent receives the events of its executor, and when its next work ends.
    fn hear(&mut self, number: usize) {
        let soon = self.now + self.faults.short(4);
        let agent = &mut self.agents[number];
        if let Some(end) = agent.world.next_end() {
            let at = end.0.saturating_sub(EPOCH).max(self.now);
            if agent.work_planned.is_none_or(|planned| at < planned) {
                agent.work_planned = Some(at);
                self.events.plan(at, Event::WorkEnds { agent: number });
            }
        }
        let life = agent.life;
        let Some(process) = agent.up.as_mut() else { return };
        process.told.extend(process.events.try_iter());
        if !process.told.is_empty() && !process.hears {
            process.hears = true;
            self.events.plan(soon, Event::AgentEvents { agent: number, life });
        }
    }

    fn plan_wake(&mut self, number: usize, life: Life) {
        let now = self.now;
        let booted = self.agents[number].booted;
        let Some(process) = self.process(number, life) else { return };
        let at = (process.supervisor.wake().0 + booted).saturating_sub(1_000).max(now + 1);
        if at < process.wakes {
            process.wakes = at;
            self.events.plan(at, Event::AgentTick { agent: number, life });
        }
    }

    /// How many attempts are live on each node.
    pub(crate) fn live_on_agents(&self) -> BTreeMap<String, usize> {
        let live = |agent: &Agent| {
            let process = agent.up.as_ref().map_or(0, |process| process.supervisor.figures().live);
            agent.world.running().len().max(process)
        };
        self.agents.iter().map(|agent| (agent.name.clone(), live(agent))).collect()
    }
}
