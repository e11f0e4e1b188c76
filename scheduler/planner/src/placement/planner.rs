use std::collections::BTreeMap;

use berth_state::State;
use berth_types::command::event::Event;
use berth_types::command::{Placement, Reserve, TRANSITIONS_MAX};
use berth_types::id::{AttemptHandle, RunHandle, StepHandle, TaskHandle};
use berth_types::model::Step;
use berth_types::time::Timestamp;

use super::cluster_model::Board;
use super::cluster_model::demand::Demand;
use super::cluster_model::hosts::Hosts;
use super::pass::Pass;
use super::preemption::{Notes, Review};

/// What the leader knows about waiting tasks and free resources. It is kept between passes. At the start of a
/// term it is derived from the state, and then events keep it up to date. A pass gives the same as that of a
/// new planner.
#[derive(Debug)]
pub struct Planner {
    hosts: Hosts,
    pub(super) demand: Demand,
    notes: Notes,
}

/// Which tasks of a step the pass has used already.
struct Taken {
    /// The first task with a record that was not looked at yet.
    ready: TaskHandle,
    /// The next index without a record.
    unopened: u32,
}

impl Planner {
    /// Derives the planner from a state.
    pub fn new(state: &State) -> Planner {
        Planner { hosts: Hosts::of(state), demand: Demand::of(state), notes: Notes::default() }
    }

    /// Notes what has changed. `state` is the state after the events, or a later one.
    pub fn observe(&mut self, state: &State, events: &[Event]) {
        for event in events {
            match *event {
                Event::StepOpened(step) | Event::StepEnded(step) => self.demand.touch(step),
                Event::TaskReady(task) | Event::TaskBackoff { task, .. } | Event::TaskEnded(task) => {
                    self.touch_task(state, task);
                }
                Event::AttemptPlaced { attempt, node } => {
                    self.hosts.touch(node);
                    self.touch_attempt(state, attempt, Demand::serve);
                }
                Event::AttemptEnded { attempt, node } => {
                    self.hosts.touch(node);
                    self.touch_attempt(state, attempt, Demand::touch);
                }
                Event::NodeRegistered { node, .. }
                | Event::NodeLost(node)
                | Event::NodeRemoved(node)
                | Event::NodeDrain(node)
                | Event::NodeTrouble(node) => {
                    self.hosts.touch(node);
                }
                Event::PoolApplied => self.hosts = Hosts::of(state),
                Event::RunCancelling(run) | Event::RunEnded { run, .. } | Event::RunCollapsed { run, .. } => {
                    self.touch_run(state, run);
                }
                // The steps of a run announce that it begins. The other events change neither demand nor free
                // resources.
                Event::RunCreated { .. }
                | Event::RunRetried { .. }
                | Event::TenantApplied(_)
                | Event::JobApplied { .. }
                | Event::JobStopped(_)
                | Event::JobPaused(_)
                | Event::JobDeleted(_)
                | Event::FireDecided { .. }
                | Event::AttemptStarted { .. }
                | Event::AttemptStopping { .. }
                | Event::VolumeRemoved(_) => {}
            }
        }
    }

    /// How many tasks a pass should place at least. That grows with the number of tenants that wait, because each pass
    /// has to order them.
    pub fn least_pass(&self) -> usize {
        (4 * self.demand.queues().len()).clamp(32, TRANSITIONS_MAX)
    }

    /// Makes one placement pass, with at most `max` placements and the rest of a gang, and never more than one command
    /// carries. The result is empty if no waiting task can be placed now. The caller proposes the placements unchanged.
    /// The next pass needs a state in which they are applied.
    pub fn pass(&mut self, state: &State, max: usize) -> Vec<Placement> {
        self.refresh(state);
        let mut board = Board::new(state, &self.demand, &mut self.hosts);
        let pass = Pass::run(&mut board, max.min(TRANSITIONS_MAX));
        pass.note_overtaken(&mut board, &mut self.notes.overtaken);
        let mut taken: BTreeMap<StepHandle, Taken> = BTreeMap::new();
        let placements = pass.grants.iter().map(|grant| {
            let step = state.step(grant.step);
            let taken =
                taken.entry(grant.step).or_insert(Taken { ready: step.first_task, unopened: step.opened });
            let (node, epoch) = (board.hosts.handle(grant.node), board.hosts.node(grant.node).epoch);
            Placement { task: taken.next(state, step), node, epoch }
        });
        placements.collect()
    }

    /// Decides about reservations and preemptions. The caller proposes them unchanged, unless there are none. The next
    /// pass or review needs a state in which they are applied.
    pub fn review(&mut self, state: &State, now: Timestamp) -> Vec<Reserve> {
        if state.index().queue.is_empty() && state.tables().reservations.is_empty() {
            return Vec::new();
        }
        self.refresh(state);
        Review::run(&mut Board::after_stops(state, &self.demand, &mut self.hosts), &mut self.notes, now)
    }

    fn touch_task(&mut self, state: &State, task: TaskHandle) {
        if let Some(step) = state.step_of(task) {
            self.demand.touch(step);
        }
    }

    fn touch_attempt(&mut self, state: &State, attempt: AttemptHandle, touch: fn(&mut Demand, StepHandle)) {
        // If an attempt has no record, its run was removed, and the event for the end of the run marks the
        // steps.
        let Some(attempt) = state.tables().attempts.get(attempt) else { return };
        let Some(step) = state.step_of(attempt.task) else { return };
        touch(&mut self.demand, step);
        if self.demand.has_unbound() && state.class(attempt.class).uses_run_dir {
            self.demand.touch_unbound(state.step(step).run);
        }
    }

    fn touch_run(&mut self, state: &State, run: RunHandle) {
        let Some(run) = state.tables().runs.get(run) else { return };
        for step in run.step_handles() {
            self.demand.touch(step);
        }
    }

    /// Updates everything that was marked.
    fn refresh(&mut self, state: &State) {
        self.demand.refresh(state);
        self.hosts.refresh(state);
    }
}

impl Taken {
    /// Returns the next task of the step: first the tasks that wait again, then the next index without a
    /// record.
    fn next(&mut self, state: &State, step: &Step) -> TaskHandle {
        let end = step.task(step.opened);
        if self.ready < end
            && let Some(task) = state.index().ready_tasks.range(self.ready..end).next()
        {
            self.ready = TaskHandle(task.0 + 1);
            return task;
        }
        self.ready = end;
        self.unopened += 1;
        step.task(self.unopened - 1)
    }
}
