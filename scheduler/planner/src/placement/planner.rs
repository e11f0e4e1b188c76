//! The entry point of placement: keeps the indexes up to date, and turns the passes' results into commands.
//!
//! The leader owns one `Planner` and uses it in three ways:
//!
//! - `observe` takes the events of applied commands. It *touches* the affected nodes and steps (sets of
//!   identical tasks of one run), which marks them to be read from the state again before the next pass.
//! - `pass` assigns pending tasks to free capacity.
//! - `preemption_pass` reserves capacity for tasks that do not fit, and chooses running tasks to stop for
//!   them.
//!
//! A pass never changes the replicated state. Its result takes effect when the leader commits it to the log.

use std::collections::BTreeMap;

use berth_state::State;
use berth_types::command::event::StateEvent;
use berth_types::command::{Placement, Reserve, TRANSITIONS_MAX};
use berth_types::id::{AttemptHandle, RunHandle, StepHandle, TaskHandle};
use berth_types::model::Step;
use berth_types::time::Timestamp;

use super::backfill::Backfill;
use super::cluster_model::ClusterModel;
use super::cluster_model::demand::Demand;
use super::cluster_model::hosts::Hosts;
use super::fair_share::{Credits, Order};
use super::pass::Pass;
use super::preemption::{PreemptionPass, PreemptionState};

/// The number of blocked steps for which a pass of each kind looks for a new reservation. A large gang counts as several.
const PLACEMENT_SEARCHES: usize = 4;
const PREEMPTION_SEARCHES: usize = 128;

/// The leader's incremental index of pending tasks and free capacity. It is built from the state at the start
/// of a term and then updated from events. Apart from the tenants' credit, which starts at zero, a placement pass
/// always gives the same result as it would with a freshly built planner.
#[derive(Debug)]
pub struct Planner {
    hosts: Hosts,
    pub(super) demand: Demand,
    preemption: PreemptionState,
    pub(super) credits: Credits,
    /// Set in those simulations of the autoscaler that ignore preferences for spreading.
    packs_only: bool,
    /// The number of searches for new reservations in a placement pass.
    searches: usize,
}

/// Tracks which of a step's tasks the current pass has already placed.
struct TaskCursor {
    /// The first task record not yet examined.
    ready: TaskHandle,
    /// The next array index that has no task record yet.
    unopened: u32,
    /// Whether the node decides which task it gets.
    is_per_node: bool,
}

impl Planner {
    /// Builds the planner from scratch.
    pub fn new(state: &State) -> Planner {
        Planner {
            hosts: Hosts::of(state),
            demand: Demand::of(state),
            preemption: PreemptionState::default(),
            credits: Credits::default(),
            packs_only: false,
            searches: PLACEMENT_SEARCHES,
        }
    }

    /// Builds the indexes again after events were missed, and keeps the tenants' credit.
    pub fn rebuild(&mut self, state: &State) {
        *self = Planner { credits: std::mem::take(&mut self.credits), ..Planner::new(state) };
    }

    /// Builds a planner that ignores the tasks' preferences for spreading.
    pub(crate) fn without_preferences(state: &State) -> Planner {
        Planner { packs_only: true, ..Planner::new(state) }
    }

    /// Builds a planner that finds out how few nodes the tasks need. It makes no new reservations, since one of
    /// hypothetical nodes would hide the demand for them.
    pub(crate) fn packing(state: &State) -> Planner {
        Planner { searches: 0, ..Planner::without_preferences(state) }
    }

    /// Applies events. `state` must be at least as recent as the events.
    pub fn observe(&mut self, state: &State, events: &[StateEvent]) {
        for event in events {
            match *event {
                StateEvent::StepOpened(step) | StateEvent::StepEnded(step) => self.demand.touch(step),
                StateEvent::TaskReady(task)
                | StateEvent::TaskBackoff { task, .. }
                | StateEvent::TaskEnded(task) => {
                    self.touch_task(state, task);
                }
                StateEvent::AttemptPlaced { attempt, node } => {
                    self.hosts.touch(node);
                    self.touch_attempt(state, attempt, Demand::serve);
                }
                StateEvent::AttemptEnded { attempt, node } => {
                    self.hosts.touch(node);
                    self.touch_attempt(state, attempt, Demand::touch);
                }
                StateEvent::NodeRegistered { node, .. }
                | StateEvent::NodeLost(node)
                | StateEvent::NodeHealthChanged(node) => {
                    self.hosts.touch(node);
                }
                StateEvent::NodeDrainChanged(node) | StateEvent::NodeRemoved(node) => {
                    self.hosts.touch(node);
                    let runs = state.index().runs_on(node).chain(state.runs_held_by_volumes(node));
                    for run in runs {
                        self.touch_run(state, run);
                    }
                    for check in state.checks_on(node) {
                        self.demand.touch(check);
                    }
                }
                // A draining node may accept tasks of runs whose volumes it holds. With the volume gone, the
                // state no longer shows which runs those were, so rebuild the whole index.
                StateEvent::VolumeRemoved(node)
                    if state.tables().nodes().get(node).is_some_and(|node| node.is_draining()) =>
                {
                    self.demand = Demand::of(state);
                }
                StateEvent::PoolApplied => self.hosts = Hosts::of(state),
                StateEvent::RunCancelling(run)
                | StateEvent::RunEnded { run, .. }
                | StateEvent::RunCompacted { run, .. } => {
                    self.touch_run(state, run);
                }
                // When a run starts, its steps emit their own events. The other events here affect neither
                // demand nor capacity.
                StateEvent::RunCreated { .. }
                | StateEvent::RunRetried { .. }
                | StateEvent::RunUpdated(_)
                | StateEvent::StepUpdated(_)
                | StateEvent::SemaphoreChanged
                | StateEvent::ServiceChanged(_)
                | StateEvent::LeaderChanged { .. }
                | StateEvent::HealthChanged { .. }
                | StateEvent::TenantApplied(_)
                | StateEvent::JobApplied { .. }
                | StateEvent::JobStopped(_)
                | StateEvent::JobPaused(_)
                | StateEvent::JobDeleted(_)
                | StateEvent::FireDecided { .. }
                | StateEvent::AttemptStarted { .. }
                | StateEvent::AttemptStopping { .. }
                | StateEvent::VolumeRemoved(_) => {}
            }
        }
    }

    /// Returns the smallest number of placements that makes a pass worthwhile. It grows with the number of
    /// tenants that have pending tasks, because every pass has to sort those tenants.
    pub fn min_pass_size(&self) -> usize {
        const PLACEMENTS_PER_TENANT: usize = 4;
        const PLACEMENTS_MIN: usize = 32;

        (PLACEMENTS_PER_TENANT * self.demand.queues().len()).clamp(PLACEMENTS_MIN, TRANSITIONS_MAX)
    }

    /// Runs one placement pass. Returns at most `max` placements, or more if needed to complete a gang, but
    /// never more than fit in one command. The caller must propose them unchanged, and apply them before the
    /// next pass.
    pub fn pass(&mut self, state: &State, max: usize) -> Vec<Placement> {
        self.refresh(state);
        let mut model = ClusterModel::new(state, &self.demand, &mut self.hosts);
        model.packs_only = self.packs_only;

        let order = Order { credits: &self.credits, now: state.time() };
        let pass = Pass::run(
            &mut model,
            order,
            max.min(TRANSITIONS_MAX),
            Backfill::new(state.time(), self.searches),
        );

        // A grant names only a step, so choose one of its tasks for each.
        let mut cursors: BTreeMap<StepHandle, TaskCursor> = BTreeMap::new();
        let placements = pass.grants.iter().map(|grant| {
            let step = state.step(grant.step);
            let cursor = cursors.entry(grant.step).or_insert_with(|| TaskCursor {
                ready: step.first_task,
                unopened: step.opened,
                is_per_node: state.step_nodes(step).is_some(),
            });
            let node = model.hosts.handle(grant.node);
            let epoch = model.hosts.node(grant.node).epoch;
            let own = if cursor.is_per_node { state.task_for_node(step, node) } else { None };
            let task = own.unwrap_or_else(|| cursor.next(state, step));
            Placement { task, node, epoch }
        });
        placements.collect()
    }

    /// Runs one preemption pass and returns the reservation changes. The caller must propose any changes
    /// unmodified, and apply them before the next pass of either kind.
    pub fn preemption_pass(&mut self, state: &State, now: Timestamp) -> Vec<Reserve> {
        if state.index().queue().is_empty() && state.tables().reservations().is_empty() {
            self.credits = self.credits.paused(now);
            return Vec::new();
        }
        self.refresh(state);

        // A trial placement pass finds the reservations, so that the two kinds of pass cannot disagree.
        let size = self.min_pass_size();
        let mut model = ClusterModel::new(state, &self.demand, &mut self.hosts);
        let order = Order { credits: &self.credits, now };
        let pass = Pass::run(&mut model, order, size, Backfill::new(now, PREEMPTION_SEARCHES));
        let trial = pass.into_trial(&mut model);

        // What the trial has left waiting determines how credit changes until the next preemption pass.
        self.credits = self.credits.updated(&mut model, &trial.idle, now);

        // Undo the trial's allocations.
        self.hosts.refresh(state);

        let mut model = ClusterModel::after_stops(state, &self.demand, &mut self.hosts);
        let order = Order { credits: &self.credits, now };
        PreemptionPass::run(&mut model, order, &trial, &mut self.preemption)
    }

    fn touch_task(&mut self, state: &State, task: TaskHandle) {
        if let Some(step) = state.step_of(task) {
            self.demand.touch(step);
        }
    }

    fn touch_attempt(&mut self, state: &State, attempt: AttemptHandle, touch: fn(&mut Demand, StepHandle)) {
        // An attempt without a record belongs to a deleted run. The run's own event marks its steps for
        // refresh.
        let Some(attempt) = state.tables().attempts().get(attempt) else { return };
        let Some(step) = state.step_of(attempt.task) else { return };
        touch(&mut self.demand, step);

        // The first attempt that uses a run's directory fixes its location, which restricts the nodes of the
        // run's other steps. Look that up in the step's class: the attempt's own class may be gone, if it has
        // ended and its run was retried with another spec.
        if self.demand.has_unbound() && state.class(state.step_class(state.step(step))).uses_run_dir {
            self.demand.touch_unbound(state.step(step).run);
        }
    }

    fn touch_run(&mut self, state: &State, run: RunHandle) {
        let Some(run) = state.tables().runs().get(run) else { return };
        for step in run.step_handles() {
            self.demand.touch(step);
        }
    }

    /// Refreshes all marked steps and nodes.
    fn refresh(&mut self, state: &State) {
        self.demand.refresh(state);
        self.hosts.refresh(state);
    }
}

impl TaskCursor {
    /// Returns the step's next task to place. Requeued tasks come first, followed by tasks that have no
    /// record yet.
    fn next(&mut self, state: &State, step: &Step) -> TaskHandle {
        let end = step.task(step.opened);
        if self.ready < end
            && let Some(task) = state.index().ready_tasks().range(self.ready..end).next()
        {
            self.ready = TaskHandle(task.0 + 1);
            return task;
        }

        self.ready = end;
        self.unopened += 1;
        step.task(self.unopened - 1)
    }
}
