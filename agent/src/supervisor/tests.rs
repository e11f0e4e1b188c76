//! Tests of the supervisor, the agent's state machine, in virtual time. Each test plays the leader.
//!
//! `start(n)` assigns attempt `n`, a task that succeeds after 1 s, and `stop(n)` preempts it.
//! `send_desired(true, ..)` sends the node's full desired state, and `send_desired(false, ..)` a delta.
//! `advance` takes milliseconds, `welcome` opens a session, and `results` lists the outcomes that the leader
//! has received. `world` holds the simulated tasks, which survive `kill_agent`.

use std::sync::mpsc::{Receiver, sync_channel};

use berth_executors::executor::Executor;
use berth_executors::fake::{FakeExecutor, World};
use berth_types::command::{AttemptReport, AttemptUpdate};
use berth_types::id::{ClusterId, EntryId, NodeEpoch};
use berth_types::reason::{EndReason, FailureSource};
use berth_types::time::Timestamp;

use berth_executors::executor::{AttemptResult, Event};
use berth_types::model::NodeFacts;

use super::*;
use crate::disk::{Disk as _, SimulatedDisk};
use crate::effect::runner::{EffectRunner, Paths};
use crate::fixtures::{sample_launch, start, start_with, stop};
use crate::journal;
use crate::protocol::{Assignment, Desired, Fence, LeaderMessage, RefusalCode};
use crate::supervisor::retention::Retention;
use crate::supervisor::session::SessionId;

mod crashes;
mod erasure;
mod freezing;
mod occupant;
mod restarts;
mod sessions;

const DAY: Millis = Millis(86_400_000);
const CLUSTER: ClusterId = ClusterId(5);

fn config() -> Config {
    Config {
        node: "n1".into(),
        version: "0".into(),
        servers: vec!["s1:1".into(), "s2:1".into(), "s3:1".into()],
        incarnation: 1,
        new_journal_id: JournalId(77),
        boot_id: "boot".into(),
        seed: 3,
        paths: Paths { data_dir: "/data".into(), contact: "/dev/shm/contact".into() },
        run_dirs: "/data/runs".into(),
        kinds: [ExecutorKind::Fake].into(),
        facts: NodeFacts::default(),
        no_sandbox: false,
        retention: Retention { max_age: DAY, max_age_failed: DAY, ..Retention::default() },
    }
}

/// An agent with a simulated executor and disk, plus the leader's side of its session.
struct Harness {
    supervisor: Option<Supervisor>,
    runner: Option<EffectRunner<SimulatedDisk>>,
    /// If true, effects are held back, as with a hung disk.
    stalled: bool,
    effects: Vec<Effect>,
    events: Receiver<Event>,
    world: World,
    boot: u64,
    boot_id: String,
    session: Option<SessionId>,
    term: u64,
    epoch: u64,
    index: u64,
    /// Reports up to this number are acknowledged.
    reported: u64,
    /// All reports received, in order.
    reports: Vec<AttemptReport>,
    dialed: Vec<String>,
    /// Orphans that the agent asked to kill.
    killed: Vec<(ExecutorKind, String)>,
    sent: Vec<FromAgent>,
    /// If true, reports and heartbeats are acknowledged automatically.
    auto_ack: bool,
}

impl Harness {
    fn new() -> Harness {
        let world = World::simulated(Timestamp(1_000_000));
        let mut harness = Harness {
            supervisor: None,
            runner: None,
            stalled: false,
            effects: Vec::new(),
            events: sync_channel(1).1,
            world,
            boot: 0,
            boot_id: "boot".into(),
            session: None,
            term: 1,
            epoch: 1,
            index: 10,
            reported: 0,
            reports: Vec::new(),
            dialed: Vec::new(),
            killed: Vec::new(),
            sent: Vec::new(),
            auto_ack: true,
        };
        harness.start_agent(SimulatedDisk::new()).unwrap();
        harness
    }

    /// Both clocks advance together. The wall clock is an arbitrary 1,000,000 ms ahead of the boot clock.
    fn now(&self) -> Now {
        Now { boot: BootTime(self.boot), wall: Timestamp(1_000_000 + self.boot) }
    }

    fn start_agent(&mut self, disk: SimulatedDisk) -> Result<(), journal::Error> {
        let (sink, events) = sync_channel(1024);
        let mut executor = FakeExecutor::simulated(self.world.clone(), sink);
        self.events = events;
        let config = Config { boot_id: self.boot_id.clone(), ..config() };
        let paths = config.paths.clone();
        let opened = Recovery::open(config, disk)?;
        let found = executor.recover(opened.launches(ExecutorKind::Fake)).unwrap();
        let (supervisor, journal) = opened.resume(found, self.world.contact(), self.now());
        self.supervisor = Some(supervisor);
        self.runner = Some(EffectRunner::new(journal, vec![Box::new(executor)], paths));
        self.input(Input::Tick)
    }

    /// Kills the agent process. Its attempts keep running.
    fn kill_agent(&mut self) -> SimulatedDisk {
        self.session = None;
        self.supervisor = None;
        self.effects.clear();
        self.runner.take().unwrap().into_disk()
    }

    /// Power-cycles the host.
    fn reboot(&mut self) {
        self.world.reboot();
        self.boot_id = "the next boot".into();
    }

    fn supervisor(&mut self) -> &mut Supervisor {
        self.supervisor.as_mut().unwrap()
    }

    fn disk(&mut self) -> &mut SimulatedDisk {
        self.runner.as_mut().unwrap().disk_mut()
    }

    /// Handles an input and all that follow from it: the leader's replies, effect results and task events.
    fn input(&mut self, input: Input) -> Result<(), journal::Error> {
        if let Input::Disconnected(closed) = &input {
            self.session.take_if(|session| *session == *closed);
        }
        let mut inputs = std::collections::VecDeque::from([input]);
        while let Some(input) = inputs.pop_front() {
            let now = self.now();
            for output in self.supervisor().handle(input, now) {
                self.apply_output(output, &mut inputs);
            }
            if inputs.is_empty() && !self.stalled {
                let effects = std::mem::take(&mut self.effects);
                let results = self.runner.as_mut().unwrap().run(effects)?;
                inputs.extend(results.into_iter().map(Input::EffectResult));
            }
            inputs.extend(self.events.try_iter().map(Input::Executor));
        }
        Ok(())
    }

    fn apply_output(&mut self, output: Output, inputs: &mut std::collections::VecDeque<Input>) {
        match output {
            Output::Dial { session, address } => {
                self.dialed.push(address);
                self.session = Some(session);
            }
            Output::Send { session, message } => {
                self.sent.push(message.clone());
                match message {
                    FromAgent::Heartbeat { boot, .. } if self.auto_ack => {
                        let payload = LeaderMessage::HeartbeatAck {
                            idle_interval: Millis(0),
                            boot,
                            lease: Millis(5_000),
                            maintenance: Millis(0),
                            servers: vec![],
                        };
                        inputs.push_back(Input::Message(session, self.fenced(payload)));
                    }
                    FromAgent::Reports { reports, .. } => {
                        self.reports.extend(reports.clone());
                        if self.auto_ack {
                            self.reported = reports.last().unwrap().sequence.max(self.reported);
                            let payload = LeaderMessage::ReportsAck { up_to: self.reported };
                            inputs.push_back(Input::Message(session, self.fenced(payload)));
                        }
                    }
                    FromAgent::Hello(_)
                    | FromAgent::Heartbeat { .. }
                    | FromAgent::FactsChanged(_)
                    | FromAgent::TenantsErased { .. }
                    | FromAgent::Health(_) => {}
                }
            }
            Output::Welcomed { .. } => {}
            Output::Close { session } => {
                if self.session == Some(session) {
                    self.session = None;
                }
            }
            Output::StartChecks(_) | Output::StopChecks(_) | Output::EraseFiles(_) => {}
            Output::Contact(contact) => self.world.write_contact(contact, self.now().boot),
            Output::Effect(Effect::KillOrphan { kind, name }) => self.killed.push((kind, name)),
            Output::Effect(effect) => self.effects.push(effect),
        }
    }

    fn fenced(&self, payload: LeaderMessage) -> ToAgent {
        let cluster = CLUSTER;
        let term = self.term;
        let epoch = NodeEpoch(self.epoch);
        ToAgent::Fenced(Fence { cluster, cluster_epoch: 0, term, epoch }, payload)
    }

    fn send(&mut self, payload: LeaderMessage) -> Result<(), journal::Error> {
        let session = self.session.expect("no session");
        let payload = self.fenced(payload);
        self.input(Input::Message(session, payload))
    }

    /// Waits for the agent to dial, then connects and sends a `Welcome` message.
    fn welcome(&mut self) -> Result<(), journal::Error> {
        while self.session.is_none() {
            self.advance(50)?;
        }
        self.input(Input::Connected(self.session.unwrap()))?;
        let welcome = LeaderMessage::Welcome {
            lease: Millis(5_000),
            heartbeat: Millis(1_000),
            reported: self.reported,
            maintenance: Millis(0),
            servers: vec![],
        };
        self.send(welcome)
    }

    fn send_desired(&mut self, full: bool, set: Vec<Assignment>) -> Result<(), journal::Error> {
        self.index += 1;
        let generation = EntryId { term: self.term, index: self.index };
        self.send(LeaderMessage::Desired(Desired {
            generation,
            full,
            more: false,
            set,
            forget: Vec::new(),
            volumes: Vec::new(),
        }))
    }

    /// Tells the agent that the leader no longer tracks an attempt.
    fn forget(&mut self, attempt: u64) -> Result<(), journal::Error> {
        self.index += 1;
        let generation = EntryId { term: self.term, index: self.index };
        let forget = vec![AttemptHandle(attempt)];
        self.send(LeaderMessage::Desired(Desired { generation, forget, ..Desired::default() }))
    }

    /// Advances the clock, sending a tick at each wakeup that the agent requests.
    fn advance(&mut self, ms: u64) -> Result<(), journal::Error> {
        let end = self.boot + ms;
        while self.boot < end {
            let wake = self.supervisor.as_ref().map_or(end, |supervisor| supervisor.next_wakeup().0);
            let due = self.world.next_end().map_or(end, |due| due.0 - 1_000_000);
            self.boot = wake.min(due).clamp(self.boot + 1, end);
            self.world.advance(self.now().wall);
            if self.supervisor.is_some() {
                self.input(Input::Tick)?;
            }
        }
        Ok(())
    }

    /// Returns an agent with an open session and no attempts.
    fn connected() -> Harness {
        let mut harness = Harness::new();
        harness.welcome().unwrap();
        harness.send_desired(true, vec![]).unwrap();
        harness
    }

    fn results(&self) -> Vec<(u64, EndReason)> {
        let ends = self.reports.iter().filter_map(|report| match &report.update {
            AttemptUpdate::Started { .. } => None,
            AttemptUpdate::Ended { reason, .. } => Some((report.attempt.0, reason.clone())),
        });
        ends.collect()
    }
}

#[test]
fn assigned_attempt_starts_finishes_and_is_forgotten() {
    let mut harness = Harness::connected();
    harness.send_desired(false, vec![start(1)]).unwrap();
    assert_eq!(harness.world.starts(AttemptHandle(1)), 1);
    assert!(matches!(harness.reports[0].update, AttemptUpdate::Started { at: Timestamp(1_000_000), .. }));

    harness.advance(1_500).unwrap();
    assert_eq!(harness.results(), [(1, EndReason::Succeeded)]);
    let numbers: Vec<u64> = harness.reports.iter().map(|report| report.sequence).collect();
    assert_eq!(numbers, [1, 2]);
    assert!(harness.supervisor().locate(AttemptHandle(1)).unwrap().finished);

    harness.forget(1).unwrap();
    let stats = harness.supervisor().stats();
    assert_eq!((stats.live, stats.ended, stats.forgotten), (0, 0, 1));

    // The files of a forgotten attempt are retained for a day.
    harness.advance(25 * 3600 * 1000).unwrap();
    assert_eq!(harness.supervisor().stats().forgotten, 0);
    assert_eq!(harness.supervisor().locate(AttemptHandle(1)), None);
    assert_eq!(harness.kill_agent().list("attempts").unwrap(), Vec::<String>::new());
}

#[test]
fn repeated_assignment_is_idempotent() {
    let mut harness = Harness::connected();
    for _ in 0..3 {
        harness.send_desired(false, vec![start(1)]).unwrap();
        harness.send_desired(true, vec![start(1)]).unwrap();
    }
    assert_eq!(harness.world.starts(AttemptHandle(1)), 1);
    harness.send_desired(false, vec![stop(1)]).unwrap();
    harness.send_desired(false, vec![stop(1)]).unwrap();
    assert_eq!(harness.results(), [(1, EndReason::FailedSignal(15))]);
}

#[test]
fn invalid_launch_fails_with_reason() {
    let mut harness = Harness::connected();

    let mut exec = sample_launch();
    exec.program = crate::protocol::Program::Exec { command: vec!["true".into()] };
    let mut elsewhere = sample_launch();
    elsewhere.run_dir = Some("/data/runs/../../etc".into());
    let mut here = sample_launch();
    here.run_dir = Some("/data/runs/abc".into());

    let assignments = vec![start_with(1, exec), start_with(2, elsewhere), start_with(3, here)];
    harness.send_desired(false, assignments).unwrap();

    let causes: Vec<String> = harness.results().into_iter().map(|(_, reason)| reason.to_string()).collect();
    assert_eq!(causes.len(), 2, "{causes:?}");
    assert!(causes[0].contains("no exec executor"), "{causes:?}");
    assert!(causes[1].contains("run's directory"), "{causes:?}");
    assert_eq!(harness.world.starts(AttemptHandle(3)), 1);
}

#[test]
fn attempt_stopped_before_start_reports_stop_reason() {
    let mut harness = Harness::connected();
    harness.send_desired(false, vec![stop(1)]).unwrap();
    assert_eq!(harness.results(), [(1, EndReason::Preempted)]);
    assert_eq!(harness.world.starts(AttemptHandle(1)), 0);
    harness.send_desired(false, vec![start(1)]).unwrap();
    assert_eq!(harness.world.starts(AttemptHandle(1)), 0);
    harness.forget(1).unwrap();
    assert_eq!(harness.supervisor().stats().ended, 0);
}

#[test]
fn unlisted_attempt_is_stopped_without_report() {
    let mut harness = Harness::connected();
    harness.send_desired(false, vec![start(1), start(2)]).unwrap();
    harness.send_desired(true, vec![start(2)]).unwrap();
    assert_eq!(harness.world.running(), [AttemptHandle(2)]);
    assert_eq!(harness.results(), []);
    assert_eq!(harness.supervisor().stats().forgotten, 1);
}

#[test]
fn timeout_counts_from_start_across_restart() {
    let mut harness = Harness::connected();
    let mut launch = sample_launch();
    launch.runtime.timeout = Some(Millis(600));
    harness.send_desired(false, vec![start_with(1, launch)]).unwrap();
    harness.advance(400).unwrap();
    let disk = harness.kill_agent();
    harness.advance(100).unwrap();
    harness.start_agent(disk).unwrap();

    // 400 + 100 + 99 ms is one short of the timeout, which includes the time without an agent.
    harness.advance(99).unwrap();
    assert_eq!(harness.world.running().len(), 1);
    harness.advance(1).unwrap();
    assert_eq!(harness.world.running().len(), 0);
    harness.welcome().unwrap();
    assert_eq!(harness.results(), [(1, EndReason::TimedOut)]);
}

#[test]
fn kills_orphans_after_a_minute_but_never_tracked_attempts() {
    let mut harness = Harness::connected();
    let assignment = start(1);
    harness.send_desired(false, vec![assignment.clone()]).unwrap();

    let seen = || Input::Orphans(ExecutorKind::Fake, vec!["left-over".into(), assignment.name.clone()]);
    harness.input(seen()).unwrap();
    assert_eq!(harness.supervisor().stats().orphans, 1);

    harness.advance(59_000).unwrap();
    harness.input(seen()).unwrap();
    assert_eq!(harness.killed, []);

    harness.advance(1_000).unwrap();
    harness.input(seen()).unwrap();
    assert_eq!(harness.killed, [(ExecutorKind::Fake, "left-over".to_owned())]);

    harness.input(Input::Orphans(ExecutorKind::Fake, Vec::new())).unwrap();
    assert_eq!(harness.supervisor().stats().orphans, 0);
}

#[test]
fn shutdown_stops_all_attempts_and_starts_none() {
    let mut harness = Harness::connected();
    harness.send_desired(false, vec![start(1)]).unwrap();
    harness.input(Input::StopAll { grace_max: Millis(5_000) }).unwrap();
    assert!(harness.supervisor().is_idle() && harness.supervisor().all_reported());
    assert_eq!(harness.results(), [(1, EndReason::Preempted)]);

    let is_closed =
        |message: &FromAgent| matches!(message, FromAgent::FactsChanged(facts) if facts.unhealthy.is_some());
    assert!(harness.sent.iter().any(is_closed));
    assert!(!harness.supervisor().has_shut_down(), "an assignment may be on its way");

    harness.send_desired(true, vec![start(2)]).unwrap();
    assert_eq!(harness.world.starts(AttemptHandle(2)), 0);
    assert_eq!(harness.results().last(), Some(&(2, EndReason::Preempted)));
    assert!(harness.supervisor().has_shut_down());
}

/// Whatever the executor reports, the result is `Preempted`, which does not count as a failure of the task.
#[test]
fn start_that_a_shutdown_interrupts_uses_no_retry() {
    for reason in [EndReason::StartFailed("stopped".into()), EndReason::Cancelled("stopped".into())] {
        let mut harness = Harness::connected();
        harness.stalled = true;
        harness.send_desired(false, vec![start(1)]).unwrap();
        harness.input(Input::StopAll { grace_max: Millis(5_000) }).unwrap();

        let end = AttemptResult::not_started(reason, FailureSource::Task, Timestamp(1));
        harness.input(Input::Executor(Event::Ended { attempt: AttemptHandle(1), end })).unwrap();
        assert_eq!(harness.results(), [(1, EndReason::Preempted)]);
    }
}
