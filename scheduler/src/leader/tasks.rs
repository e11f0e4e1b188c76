//! Leader tasks: the commands that the leader proposes on its own, such as placing tasks, firing schedules
//! and declaring nodes lost.
//!
//! The state machine has no clock and never chooses a node, so the leader has to notice what is due. After
//! every input, it calls `due`, which asks each idle leader task for a command. These are the leader's
//! duties, and are unrelated to the tasks of a job.
//!
//! ```text
//!   Idle ──> Proposed ──> Applied ── the view includes the entry ──> Idle
//!                └──────> Paused ─── the retry delay has passed ───> Idle
//! ```
//!
//! The *view* is the leader's copy of the state. A task that did not wait for it would see the same work as
//! still undone, and propose it twice.

use berth_calendar::ScheduleCache;
use berth_planner::due;
use berth_planner::explain::AWAITING_RESUME;
use berth_planner::health_checks::HealthChecks;
use berth_planner::placement::Planner;
use berth_planner::replicas::ReplicaScaler;
use berth_raft::entry::EntryId;
use berth_state::{State, timers};
use berth_types::command::event::StateEvent;
use berth_types::command::{Command, Fire, TRANSITIONS_MAX};
use berth_types::id::NodeHandle;
use berth_types::model::NodeState;
use berth_types::time::{Millis, Timestamp};

use super::calendar::SharedCalendar;
use super::conditions::ConditionEvaluator;
use super::disconnection::Disconnections;
use super::health::HealthReports;
use super::lease::Leases;
use super::lock_sessions::SessionDeadlines;
use super::pass_size::PassSize;
use super::{Config, NotApplied, Now};
use crate::clock::JUMP_THRESHOLD;
use crate::raft_log::run_logging;
use crate::raft_log::state_machine::HASH_INTERVAL;
use crate::raft_log::views::{RecordedEvent, View};
use crate::shared_rate::{RateLimit, WorkShares};

/// Retry delay after a rejected proposal.
const RETRY_DELAY: Millis = Millis(50);
/// Retry delay after a proposal that cannot succeed unchanged.
const LONG_RETRY_DELAY: Millis = Millis::from_secs(10);
/// Interval between preemption passes, which also update reservations.
const PREEMPTION_INTERVAL: Millis = Millis(500);
/// An idle leader records the time this often, so that a long gap in the log means an outage or a wrong clock.
const IDLE_INTERVAL: Millis = Millis::from_secs(3600);
/// Replaces `IDLE_INTERVAL` while cluster time (the time in the state) is ahead of the wall clock. After a
/// restart, cluster time then continues from its last recorded value, which delays timers by up to this much.
const IDLE_INTERVAL_AHEAD: Millis = Millis::from_secs(10);
/// Limits how many queues of control tasks (approvals, delays and child jobs) the leader examines per tenant.
///
/// Each takes a few microseconds, and they are examined after every input. Without a limit, a tenant with
/// thousands of waiting child jobs would slow down the whole leader.
const CONTROL_QUEUES_LIMIT: RateLimit = RateLimit { per_second: 20_000, burst: 100_000 };

macro_rules! leader_tasks {
    ($($task:ident),+ $(,)?) => {
        /// The kinds of work for which the leader proposes commands on its own. Each has at most one proposal
        /// in flight, and computes its next proposal only after the previous one is visible in the state.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub(super) enum LeaderTask {
            $($task),+
        }

        const LEADER_TASKS: &[LeaderTask] = &[$(LeaderTask::$task),+];
    };
}

leader_tasks!(
    Adopt,
    RecordHealth,
    ExpireSessions,
    Place,
    StartControlTasks,
    Fire,
    SetIntervals,
    RecordStalls,
    ResolveConditions,
    DecideServices,
    Advance,
    LoseNode,
    GiveUp,
    CheckHash
);

/// The proposal state of a leader task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProposalState {
    Idle,
    /// A proposal is in flight.
    Proposed,
    /// The proposal is applied. The task resumes once the view includes this entry.
    Applied(EntryId),
    /// The proposal was rejected. The task resumes at this time.
    Paused(Millis),
}

#[derive(Debug)]
pub(super) struct LeaderTasks {
    pub(super) health: HealthReports,
    pub(super) leases: Leases,
    pub(super) lock_sessions: SessionDeadlines,
    pub(super) disconnections: Disconnections,
    pub(super) replicas: ReplicaScaler,
    planner: Planner,
    calendar: SharedCalendar,
    job_checks: HealthChecks,
    /// The checks and a restore limit their own work, and must not use up the shares with which schedules fire.
    calendar_of_checks: ScheduleCache,
    conditions: ConditionEvaluator,
    control_queues: WorkShares,
    states: [ProposalState; LEADER_TASKS.len()],
    /// Set if the last placement pass placed nothing and no events have occurred since.
    nothing_fits: bool,
    pass_size: PassSize,
    next_preemption: Millis,
    /// The log index of the last state hash that was proposed for checking.
    hash_checked: u64,
    /// The node that is being declared lost.
    losing: Option<NodeHandle>,
    /// The node whose attempts were most recently abandoned.
    giving_up: Option<NodeHandle>,
}

impl LeaderTasks {
    pub(super) fn new(config: Config, view: &View, now: Now) -> LeaderTasks {
        if view.state.is_frozen() {
            tracing::warn!("{AWAITING_RESUME}");
        }

        LeaderTasks {
            health: HealthReports::default(),
            leases: Leases::new(config, &view.state, now.monotonic),
            lock_sessions: SessionDeadlines::default(),
            disconnections: Disconnections::new(config.lease, &view.state, now.monotonic),
            replicas: ReplicaScaler::default(),
            planner: Planner::new(&view.state),
            calendar: SharedCalendar::default(),
            job_checks: HealthChecks::new(now.monotonic),
            calendar_of_checks: ScheduleCache::default(),
            conditions: ConditionEvaluator::default(),
            control_queues: WorkShares::new(CONTROL_QUEUES_LIMIT),
            states: [ProposalState::Idle; LEADER_TASKS.len()],
            nothing_fits: false,
            pass_size: PassSize::new(now.monotonic),
            next_preemption: Millis(now.monotonic.0 + PREEMPTION_INTERVAL.0),
            hash_checked: view.applied.index,
            losing: None,
            giving_up: None,
        }
    }

    /// Resynchronizes with a view after missed events. Proposals in flight are still tracked, because their
    /// outcomes will arrive.
    pub(super) fn rebuild(&mut self, view: &View, now: Now) {
        self.leases.reconcile(&view.state, now.monotonic);
        self.disconnections.track_outage(&view.state, now.monotonic);
        self.disconnections.reconcile(&view.state, now.monotonic);
        self.planner.rebuild(&view.state);
        // One of the missed events may have opened a step.
        self.pass_size.on_step_opened(0, now.monotonic);
        self.nothing_fits = false;
    }

    /// Returns `true` if the node is being declared lost. Its attempts will be rescheduled regardless of what
    /// its agent reports, so the agent must register again to continue.
    pub(super) fn is_losing(&self, node: NodeHandle) -> bool {
        self.losing == Some(node)
    }

    /// Updates the leader tasks after these events.
    pub(super) fn observe(&mut self, view: &View, events: &[RecordedEvent], now: Now) {
        if events.is_empty() {
            return;
        }

        self.nothing_fits = false;
        let events: Vec<StateEvent> = events.iter().map(|recorded| recorded.event).collect();
        self.planner.observe(&view.state, &events);
        self.disconnections.track_outage(&view.state, now.monotonic);

        for event in &events {
            match *event {
                StateEvent::NodeLost(node) | StateEvent::NodeRemoved(node) => {
                    self.leases.remove(node);
                    self.disconnections.refresh(&view.state, node, now.monotonic);
                }
                // A drain ends the grace period of a lost node.
                StateEvent::NodeDrainChanged(node) => {
                    self.disconnections.refresh(&view.state, node, now.monotonic)
                }
                // Grant the lease here, so that the node gets one even if its session ended before the leader
                // saw the registration.
                StateEvent::NodeRegistered { node, epoch } => {
                    self.leases.renew(node, epoch, now.monotonic);
                    self.disconnections.refresh(&view.state, node, now.monotonic);
                }
                StateEvent::AttemptStopping { node, .. } => self.disconnections.on_attempt_stopping(node),
                StateEvent::NodeHealthChanged(node) => log_health_change(&view.state, node),
                StateEvent::StepOpened(step) => {
                    let tasks = view.state.tables().steps().get(step).map_or(0, |step| step.size);
                    self.pass_size.on_step_opened(tasks, now.monotonic);
                }
                _ => {}
            }
        }
    }

    /// The commands to propose now.
    pub(super) fn due(&mut self, view: &View, now: Now) -> Vec<(LeaderTask, Command)> {
        let mut commands = Vec::new();
        for (at, &task) in LEADER_TASKS.iter().enumerate() {
            if self.is_idle(at, view, now)
                && let Some(command) = self.command(task, view, now)
            {
                self.states[at] = ProposalState::Proposed;
                commands.push((task, command));
            }
        }

        commands
    }

    /// Records the outcome of a leader task's proposal.
    pub(super) fn on_outcome(&mut self, task: LeaderTask, outcome: Result<EntryId, NotApplied>, now: Now) {
        let pause = |delay: Millis| ProposalState::Paused(Millis(now.monotonic.0 + delay.0));
        self.states[task as usize] = match (task, outcome) {
            (_, Ok(entry)) => ProposalState::Applied(entry),
            // Even a placement that was too large is retried soon, because its size is halved below.
            (LeaderTask::Place, Err(_)) | (_, Err(NotApplied::Busy { .. } | NotApplied::Deposed)) => {
                pause(RETRY_DELAY)
            }
            (_, Err(NotApplied::TooLarge)) => pause(LONG_RETRY_DELAY),
        };

        let Err(error) = outcome else { return };
        if task == LeaderTask::Place {
            self.nothing_fits = false;
            if error == NotApplied::TooLarge {
                self.pass_size.halve();
            }
        }
        if task == LeaderTask::LoseNode {
            self.losing = None;
        }
    }

    /// Returns `true` if the task at this position may propose again, and then marks it as idle.
    fn is_idle(&mut self, at: usize, view: &View, now: Now) -> bool {
        let free = match self.states[at] {
            ProposalState::Idle => true,
            ProposalState::Proposed => false,
            ProposalState::Applied(entry) => view.applied >= entry,
            ProposalState::Paused(until) => until <= now.monotonic,
        };
        if free {
            self.states[at] = ProposalState::Idle;
        }

        free
    }

    fn command(&mut self, task: LeaderTask, view: &View, now: Now) -> Option<Command> {
        match task {
            // After a restore, adds the attempts that the nodes have reported to the state.
            LeaderTask::Adopt => berth_planner::resume::adoption(
                &view.state,
                berth_calendar::format_date,
                &mut self.calendar_of_checks,
            ),
            LeaderTask::RecordHealth => {
                self.health.due(&view.state, now.monotonic).map(Command::RecordHealth)
            }
            LeaderTask::ExpireSessions => self.lock_sessions.take_due(),
            // Until a restored cluster is resumed, its state lacks the attempts that nodes are running, so
            // these leader tasks could duplicate or kill work.
            LeaderTask::Place
            | LeaderTask::StartControlTasks
            | LeaderTask::Fire
            | LeaderTask::SetIntervals
            | LeaderTask::RecordStalls
            | LeaderTask::ResolveConditions
            | LeaderTask::DecideServices
            | LeaderTask::Advance
            | LeaderTask::LoseNode
            | LeaderTask::GiveUp
                if view.state.is_frozen() =>
            {
                None
            }
            LeaderTask::Place => self.preempt(view, now).or_else(|| self.place(view, now)),
            LeaderTask::Fire => self.fire(view, now),
            LeaderTask::StartControlTasks => self.start_control_tasks(&view.state, now.monotonic),
            LeaderTask::SetIntervals => {
                let intervals = self
                    .calendar
                    .evaluate(&view.state, now.monotonic, |calendar| due::intervals(&view.state, calendar));
                (!intervals.is_empty()).then_some(Command::SetIntervals(intervals))
            }
            LeaderTask::RecordStalls => self.check_jobs(&view.state, now),
            LeaderTask::ResolveConditions => {
                let results = self.conditions.evaluate(&view.state, now.monotonic);
                (!results.is_empty()).then_some(Command::ResolveConditions(results))
            }
            LeaderTask::DecideServices => {
                let time = (!now.schedules_suspended).then_some(now.time);
                let decisions = self.calendar.evaluate(&view.state, now.monotonic, |calendar| {
                    self.replicas.decide(&view.state, calendar, time, now.monotonic)
                });
                (!decisions.is_empty()).then_some(Command::DecideServices(decisions))
            }
            LeaderTask::Advance => is_advance_due(&view.state, now).then_some(Command::Advance),
            LeaderTask::LoseNode => self.lose(view),
            LeaderTask::GiveUp => self.give_up(view, now),
            LeaderTask::CheckHash => {
                let (index, hash) = view.checkpoint?;
                if index < self.hash_checked + HASH_INTERVAL {
                    return None;
                }

                self.hash_checked = index;
                Some(Command::CheckHash { index, hash })
            }
        }
    }

    /// Declares a node with an expired lease lost. The lease remains until the state shows the node as lost,
    /// so a rejected proposal is retried.
    fn lose(&mut self, view: &View) -> Option<Command> {
        // This runs only when no earlier proposal to declare a node lost is in flight.
        self.losing = None;

        loop {
            let (node, epoch) = self.leases.expired()?;
            let record = view.state.tables().nodes().get(node);
            if record.is_some_and(|record| record.state == NodeState::Ready && record.epoch == epoch) {
                self.losing = Some(node);
                return Some(Command::MarkNodeLost { node, epoch });
            }

            self.leases.remove(node);
        }
    }

    /// Builds the command that abandons the attempts that a disconnected node must have stopped by now.
    /// Attempts that do not fit in one log entry are abandoned by the next one.
    fn give_up(&mut self, view: &View, now: Now) -> Option<Command> {
        // The previous command may have removed some of this node's attempts, so recompute when its next one
        // is due.
        if let Some(node) = self.giving_up.take() {
            self.disconnections.refresh(&view.state, node, now.monotonic);
        }

        let command = self.disconnections.due(&view.state, now)?;
        if let Command::AbandonAttempts { node, .. } = command {
            self.giving_up = Some(node);
        }

        Some(command)
    }

    /// Runs a preemption pass. Preemption and placement passes run in the same leader task, so that each sees
    /// the other's decisions.
    fn preempt(&mut self, view: &View, now: Now) -> Option<Command> {
        if now.monotonic < self.next_preemption {
            return None;
        }
        self.next_preemption = Millis(now.monotonic.0 + PREEMPTION_INTERVAL.0);

        let changes = self.planner.preemption_pass(&view.state, now.cluster_time(&view.state));
        if changes.is_empty() {
            return None;
        }

        // The new reservations may make room for a task that did not fit.
        self.nothing_fits = false;
        Some(Command::Reserve(changes))
    }

    fn place(&mut self, view: &View, now: Now) -> Option<Command> {
        if self.nothing_fits {
            return None;
        }

        let size = self.pass_size.next(self.planner.min_pass_size(), now.monotonic);
        let _span = tracing::debug_span!("placement.pass", index = view.applied.index).entered();
        let placements = self.planner.pass(&view.state, size);
        if run_logging::is_enabled() {
            run_logging::log_placements(&view.state, &placements);
        }

        self.nothing_fits = placements.is_empty();
        (!placements.is_empty()).then_some(Command::Place(placements))
    }

    fn start_control_tasks(&mut self, state: &State, now: Millis) -> Option<Command> {
        let is_served = |tenant| !self.control_queues.is_over(state, tenant, now);
        let due::control::Starts { starts, examined } = self.calendar.evaluate(state, now, |calendar| {
            due::control::starts(state, berth_calendar::format_date, calendar, is_served)
        });

        for (tenant, queues) in examined {
            self.control_queues.charge(state, tenant, queues, now);
        }

        (!starts.is_empty()).then_some(Command::StartControlTasks(starts))
    }

    fn check_jobs(&mut self, state: &State, now: Now) -> Option<Command> {
        // With a clock that cannot be trusted, nothing can be said to be due.
        if now.schedules_suspended {
            return None;
        }

        let reports =
            self.job_checks.due(state, &mut self.calendar_of_checks, now.cluster_time(state), now.monotonic);
        (!reports.is_empty()).then_some(Command::RecordStalls(reports))
    }

    fn fire(&mut self, view: &View, now: Now) -> Option<Command> {
        if now.schedules_suspended {
            return None;
        }

        let fires: Vec<Fire> = self.calendar.evaluate(&view.state, now.monotonic, |calendar| {
            due::fires(&view.state, calendar, now.time, TRANSITIONS_MAX)
        });
        (!fires.is_empty()).then_some(Command::Fire(fires))
    }
}

/// Returns `true` if a timer is due, or the time has not been recorded for too long.
fn is_advance_due(state: &State, now: Now) -> bool {
    let interval = if now.lead > JUMP_THRESHOLD { IDLE_INTERVAL_AHEAD } else { IDLE_INTERVAL };
    let time = now.cluster_time(state);

    let has_recorded_time = state.time() > Timestamp(0);
    timers::advance_needed(state, time) || (has_recorded_time && time.since(state.time()) > interval)
}

/// Logs that a node has become unhealthy or has recovered.
fn log_health_change(state: &State, node: NodeHandle) {
    let Some(record) = state.tables().nodes().get(node) else { return };
    match &record.unhealthy {
        Some(_) if record.facts.shutting_down => {
            tracing::info!(node.id = node.0, node = record.name, "node is shutting down");
        }
        Some(unhealthy) => {
            tracing::warn!(
                node.id = node.0,
                node = record.name,
                reason = unhealthy.text,
                "node is unhealthy"
            );
        }
        None => tracing::info!(node.id = node.0, node = record.name, "node is healthy again"),
    }
}
