//! Leader tasks: the commands that the leader proposes on its own, such as placements, schedule fires and node losses.

use berth_calendar::Plans;
use berth_planner::explain::WAITS_FOR_RESUME;
use berth_planner::placement::Planner;
use berth_raft::entry::EntryId;
use berth_state::{State, due};
use berth_types::command::event::Event;
use berth_types::command::{Command, Fire, TRANSITIONS_MAX};
use berth_types::id::NodeHandle;
use berth_types::model::{NodeState, Restore};
use berth_types::time::Millis;

use super::lease::Leases;
use super::pass_size::PassSize;
use super::silence::Silences;
use super::{Config, NotApplied, Now};
use crate::raft_log::run_trace;
use crate::raft_log::state_machine::HASH_EVERY;
use crate::raft_log::views::{Past, View};

/// How long a leader task pauses after a refused proposal.
const PAUSE: Millis = Millis(50);
/// How long a leader task pauses after a proposal that can never succeed in this form.
const LONG_PAUSE: Millis = Millis::from_secs(10);
/// The time between two reviews of reservations and preemptions.
const REVIEW_EVERY: Millis = Millis(500);

macro_rules! leader_tasks {
    ($($task:ident),+ $(,)?) => {
        /// The leader tasks. Each has at most one proposal in progress. The next one is made from a
        /// state that includes the last one.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub(super) enum LeaderTask {
            $($task),+
        }

        const LEADER_TASKS: &[LeaderTask] = &[$(LeaderTask::$task),+];
    };
}

leader_tasks!(Adopt, Place, Fire, Advance, LoseNode, GiveUp, CheckHash);

/// Whether a leader task may make a proposal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Turn {
    Free,
    /// A proposal is in progress.
    Proposed,
    /// The proposal is applied. The leader task continues when the view includes this entry.
    Applied(EntryId),
    /// The proposal was refused. The leader task continues at this time.
    Paused(Millis),
}

#[derive(Debug)]
pub(super) struct LeaderTasks {
    pub(super) leases: Leases,
    pub(super) silences: Silences,
    planner: Planner,
    plans: Plans,
    turns: [Turn; LEADER_TASKS.len()],
    /// Whether nothing has changed since a pass that found no place for any task.
    nothing_fits: bool,
    pass_size: PassSize,
    next_review: Millis,
    /// The index of the last hash that was proposed.
    hash_checked: u64,
    /// The node that is being declared lost.
    losing: Option<NodeHandle>,
    /// The node whose attempts were last given up.
    giving_up: Option<NodeHandle>,
}

impl LeaderTasks {
    pub(super) fn new(config: Config, view: &View, now: Now) -> LeaderTasks {
        if view.state.stands_still() {
            tracing::warn!("{WAITS_FOR_RESUME}");
        }
        LeaderTasks {
            leases: Leases::new(config, &view.state, now.steady),
            silences: Silences::new(config.lease, &view.state, now.steady),
            planner: Planner::new(&view.state),
            plans: Plans::default(),
            turns: [Turn::Free; LEADER_TASKS.len()],
            nothing_fits: false,
            pass_size: PassSize::new(now.steady),
            next_review: Millis(now.steady.0 + REVIEW_EVERY.0),
            hash_checked: view.applied.index,
            losing: None,
            giving_up: None,
        }
    }

    /// Starts again from a view, because some events are no longer known. Proposals in progress are kept:
    /// their outcomes still come.
    pub(super) fn rebuild(&mut self, view: &View, now: Now) {
        self.leases.reconcile(&view.state, now.steady);
        self.silences.reconcile(&view.state, now.steady);
        self.planner = Planner::new(&view.state);
        // A step may have opened.
        self.pass_size.opened(0, now.steady);
        self.nothing_fits = false;
    }

    /// Whether the node is being declared lost. Its attempts then go to other nodes, whatever its agent says.
    /// So the agent must register again before it may continue.
    pub(super) fn gives_up(&self, node: NodeHandle) -> bool {
        self.losing == Some(node)
    }

    /// Updates the leader tasks after these events.
    pub(super) fn observe(&mut self, view: &View, events: &[Past], now: Now) {
        if events.is_empty() {
            return;
        }
        self.nothing_fits = false;
        let events: Vec<Event> = events.iter().map(|past| past.event).collect();
        self.planner.observe(&view.state, &events);
        for event in &events {
            match *event {
                Event::NodeLost(node) | Event::NodeRemoved(node) => {
                    self.leases.drop(node);
                    self.silences.refresh(&view.state, node, now.steady);
                }
                // This also covers a session that ended before the leader saw the registration.
                Event::NodeRegistered { node, epoch } => {
                    self.leases.renew(node, epoch, now.steady);
                    self.silences.refresh(&view.state, node, now.steady);
                }
                Event::NodeTrouble(node) => tell_of_trouble(&view.state, node),
                Event::StepOpened(step) => {
                    let tasks = view.state.tables().steps.get(step).map_or(0, |step| step.size);
                    self.pass_size.opened(tasks, now.steady);
                }
                _ => {}
            }
        }
    }

    /// The commands to propose now.
    pub(super) fn due(&mut self, view: &View, now: Now) -> Vec<(LeaderTask, Command)> {
        let mut commands = Vec::new();
        for (at, &task) in LEADER_TASKS.iter().enumerate() {
            if self.is_free(at, view, now)
                && let Some(command) = self.command(task, view, now)
            {
                self.turns[at] = Turn::Proposed;
                commands.push((task, command));
            }
        }
        commands
    }

    /// Notes that a leader task's proposal was applied as this entry, or was refused.
    pub(super) fn outcome(&mut self, task: LeaderTask, outcome: Result<EntryId, NotApplied>, now: Now) {
        let pause = |span: Millis| Turn::Paused(Millis(now.steady.0 + span.0));
        self.turns[task as usize] = match (task, outcome) {
            (_, Ok(entry)) => Turn::Applied(entry),
            (LeaderTask::Place, Err(_)) | (_, Err(NotApplied::Busy { .. } | NotApplied::Deposed)) => {
                pause(PAUSE)
            }
            (_, Err(NotApplied::TooLarge)) => pause(LONG_PAUSE),
        };
        let Err(error) = outcome else { return };
        if task == LeaderTask::Place {
            self.nothing_fits = false;
            if error == NotApplied::TooLarge {
                self.pass_size.was_too_large();
            }
        }
        if task == LeaderTask::LoseNode {
            self.losing = None;
        }
    }

    fn is_free(&mut self, at: usize, view: &View, now: Now) -> bool {
        let free = match self.turns[at] {
            Turn::Free => true,
            Turn::Proposed => false,
            Turn::Applied(entry) => view.applied >= entry,
            Turn::Paused(until) => until <= now.steady,
        };
        if free {
            self.turns[at] = Turn::Free;
        }
        free
    }

    fn command(&mut self, task: LeaderTask, view: &View, now: Now) -> Option<Command> {
        match task {
            LeaderTask::Adopt => view.state.restore().filter(Restore::adopts).map(|_| Command::Adopt),
            // The state does not have yet what the nodes know, so each of these could repeat or end work.
            LeaderTask::Place
            | LeaderTask::Fire
            | LeaderTask::Advance
            | LeaderTask::LoseNode
            | LeaderTask::GiveUp
                if view.state.stands_still() =>
            {
                None
            }
            LeaderTask::Place => self.review(view, now).or_else(|| self.place(view, now)),
            LeaderTask::Fire => self.fire(view, now),
            // The state's time may be ahead of `now`, if a former leader's clock was. What is due by the
            // state's time must still go on.
            LeaderTask::Advance => {
                due::advance_needed(&view.state, now.time.max(view.state.time())).then_some(Command::Advance)
            }
            LeaderTask::LoseNode => self.lose(view),
            LeaderTask::GiveUp => self.give_up(view, now),
            LeaderTask::CheckHash => {
                let (index, hash) =
                    view.checkpoint.filter(|(index, _)| *index >= self.hash_checked + HASH_EVERY)?;
                self.hash_checked = index;
                Some(Command::CheckHash { index, hash })
            }
        }
    }

    /// Declares a node lost whose lease has expired. The lease is kept until the state shows the node as
    /// lost, so a refused proposal is made again.
    fn lose(&mut self, view: &View) -> Option<Command> {
        // The view includes the last loss by now.
        self.losing = None;
        loop {
            let (node, epoch) = self.leases.expired()?;
            let record = view.state.tables().nodes.get(node);
            if record.is_some_and(|record| record.state == NodeState::Ready && record.epoch == epoch) {
                self.losing = Some(node);
                return Some(Command::LoseNode { node, epoch });
            }
            self.leases.drop(node);
        }
    }

    /// Gives up attempts that a silent node must have stopped by now. Attempts that do not fit into one entry
    /// follow in the next.
    fn give_up(&mut self, view: &View, now: Now) -> Option<Command> {
        if let Some(node) = self.giving_up.take() {
            self.silences.refresh(&view.state, node, now.steady);
        }
        let command = self.silences.due(&view.state, now)?;
        if let Command::GiveUp { node, .. } = command {
            self.giving_up = Some(node);
        }
        Some(command)
    }

    /// It shares the leader task of placement passes, so that each sees what the other has decided.
    fn review(&mut self, view: &View, now: Now) -> Option<Command> {
        if now.steady < self.next_review {
            return None;
        }
        self.next_review = Millis(now.steady.0 + REVIEW_EVERY.0);
        let changes = self.planner.review(&view.state, now.time);
        self.nothing_fits &= changes.is_empty();
        (!changes.is_empty()).then_some(Command::Reserve(changes))
    }

    fn place(&mut self, view: &View, now: Now) -> Option<Command> {
        if self.nothing_fits {
            return None;
        }
        let size = self.pass_size.next(self.planner.least_pass(), now.steady);
        let _span = tracing::debug_span!("placement.pass", index = view.applied.index).entered();
        let placements = self.planner.pass(&view.state, size);
        if run_trace::is_enabled() {
            run_trace::log_placements(&view.state, &placements);
        }
        self.nothing_fits = placements.is_empty();
        (!placements.is_empty()).then_some(Command::Place(placements))
    }

    fn fire(&mut self, view: &View, now: Now) -> Option<Command> {
        if now.holds_fires {
            return None;
        }
        let fires: Vec<Fire> = due::fires(&view.state, &mut self.plans, now.time, TRANSITIONS_MAX);
        (!fires.is_empty()).then_some(Command::Fire(fires))
    }
}

/// Writes to the server's own log output that a node was set aside, or takes work again.
fn tell_of_trouble(state: &State, node: NodeHandle) {
    let Some(record) = state.tables().nodes.get(node) else { return };
    match &record.trouble {
        Some(trouble) => {
            tracing::warn!(node.id = node.0, node = record.name, why = trouble.text, "a node is set aside");
        }
        None => tracing::info!(node.id = node.0, node = record.name, "a node takes work again"),
    }
}
