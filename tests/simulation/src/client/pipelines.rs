//! Users who operate a fixed set of jobs. Each backfill, repair and event has its own dates or ID, so the checks can
//! tell exactly which runs it must cause.
//!
//! After a staged setup, the users take a turn every `TURN_MS`. A turn has one action of the current round,
//! and a random part of the follow-ups (such as approving a task) and interventions (such as pausing a
//! backfill). Round `n` backfills and repairs hour `n` after the start of `FIRST_DAY`, so that no two rounds
//! share a date.

mod setup;

use std::collections::VecDeque;

use berth_planner::health;
use berth_state::State;
use berth_types::blob::Blob;
use berth_types::command::{
    BackfillRequest, BatchAction, Command, CommitBlobs, DecideApproval, Emit, MarkTask, PauseRequest,
    RepairRequest, RetryRun, Submit, WindowSelector,
};
use berth_types::fixtures::timestamp;
use berth_types::id::{JobHandle, RequestId};
use berth_types::model::{BatchState, DEFAULT_TENANT, Run, RunState, TenantScope};
use berth_types::time::{Millis, Timestamp};

use super::workload::FIRST_TASK;
use crate::options::{Options, Scenario};
use crate::runtime::random::Random;
use crate::simulation::{EPOCH, Simulation};

/// A scheduled job, and one that joins a window of its runs.
const TICK: &str = "tick";
const ROLLUP: &str = "rollup";
/// A job that is backfilled, and one that runs after it.
pub(crate) const ARCHIVE: &str = "archive";
pub(crate) const REPORT: &str = "report";
/// An hourly dataset that is repaired, and one that is derived from it.
pub(crate) const RAW: &str = "raw";
pub(crate) const CLEAN: &str = "clean";
/// A job that notifies of each success, and the event that triggers it.
pub(crate) const LOAD: &str = "load";
const EVENT: &str = "order";
/// A job with an approval, and the name of that task.
const RELEASE: &str = "release";
const GATE: &str = "gate";
/// A job that fails. Its runs are killed, retried and marked.
const BROKEN: &str = "broken";
/// A job that fails for one date, and one that runs after it. That date is reported, and then dismissed.
const LOST: &str = "lost";
const STRANDED: &str = "stranded";

/// The day on which the backfills and repairs begin. Both datasets already have its windows.
const FIRST_DAY: &str = "2026-03-01";
pub(crate) const HOUR: Millis = Millis::from_secs(3_600);
/// The interval between the users' turns.
pub(super) const TURN_MS: u64 = 400;
/// The users skip their turn while this many requests are unanswered.
const PENDING_MAX: usize = 8;

#[derive(Debug, Clone, Copy)]
enum Action {
    Backfill,
    Repair,
    Emit,
    Release,
    Fail,
    Pause,
    Upload,
    RetryNotifications,
    ResetClock,
}

/// Each round takes these actions in a random order.
const ROUND: [Action; 11] = [
    Action::Backfill,
    Action::Repair,
    Action::Emit,
    Action::Emit,
    Action::Emit,
    Action::Release,
    Action::Fail,
    Action::Pause,
    Action::Upload,
    Action::RetryNotifications,
    Action::ResetClock,
];

#[derive(Debug)]
pub(crate) struct Pipelines {
    random: Random,
    /// The stages of the setup that have not been sent yet.
    setup: VecDeque<Vec<Command>>,
    round: u64,
    /// What is left of the current round.
    actions: Vec<Action>,
    /// Also set if the scenario has no pipelines.
    pub(crate) is_finished: bool,
}

impl Pipelines {
    pub(crate) fn new(options: &Options) -> Pipelines {
        let mut random = Random::new(options.seed, "pipelines");
        let setup = setup::stages(&mut random).into();
        Pipelines { random, setup, round: 0, actions: Vec::new(), is_finished: !options.has_pipelines() }
    }

    /// Returns true once a whole round of actions has been taken, or if there is nothing left to do.
    pub(crate) fn has_tried_everything(&self) -> bool {
        self.is_finished || self.round > 1
    }

    fn next_action(&mut self) -> Action {
        if self.actions.is_empty() {
            self.round += 1;
            self.actions = ROUND.to_vec();
        }

        let at = self.random.below(self.actions.len() as u64);
        self.actions.swap_remove(usize::try_from(at).expect("the index is in bounds"))
    }

    fn act(&mut self, state: &State, now: Timestamp, scenario: Scenario) -> Vec<Command> {
        let action = self.next_action();
        let random = &mut self.random;
        let hour = timestamp(FIRST_DAY) + Millis(self.round * HOUR.0);

        match action {
            Action::Backfill => vec![Command::Backfill(BackfillRequest {
                tenant: tenant(),
                job: ARCHIVE.to_owned(),
                logical_dates: (0..3).map(|minute| hour + Millis(minute * 60_000)).collect(),
                max_parallel: random.pick(&[1, 2]),
                no_downstream: false,
                rerun: random.chance(500),
                params: [].into(),
            })],
            Action::Repair => vec![Command::Repair(RepairRequest {
                windows: windows(RAW, &hour.rfc3339()[.."YYYY-MM-DDTHH".len()]),
                only_stale: false,
                max_parallel: 2,
                scope: TenantScope(None),
            })],
            Action::Emit => {
                let emit = Emit {
                    tenant: tenant(),
                    name: EVENT.to_owned(),
                    id: now.0.to_string(),
                    data: String::new(),
                };
                // A duplicate has its own idempotency key, so only the event's ID identifies it.
                vec![Command::Emit(emit); random.pick(&[1, 2])]
            }
            Action::Release => vec![start(random, RELEASE)],
            Action::Fail => vec![start(random, BROKEN)],
            Action::Pause => {
                let until = Some(now + Millis(random.between(1_000, 5_000)));
                let pause = random.chance(700).then_some(PauseRequest { note: String::new(), until });
                let job = random.pick(&[TICK, TICK, LOAD, ARCHIVE]).to_owned();
                vec![Command::PauseJob { tenant: tenant(), job, pause }]
            }
            Action::Upload => {
                let blobs = vec![Blob::of(&now.0.to_le_bytes())];
                vec![Command::ReserveBlobs { tenant: tenant(), blobs }, Command::CollectBlobs]
            }
            Action::RetryNotifications => {
                vec![Command::RetryNotifications(state.index().notifications_due(Timestamp::MAX).collect())]
            }
            // The checks compare timestamps to tell what preceded a restore, which a clock reset would
            // confuse.
            Action::ResetClock if scenario == Scenario::Restore => Vec::new(),
            Action::ResetClock => vec![Command::ResetClock(now - Millis(random.below(4_000)))],
        }
    }

    /// Returns the commands that some work is waiting for. `index` is the last log index in the state.
    fn follow_ups(&mut self, state: &State, index: u64) -> Vec<Command> {
        let tables = state.tables();
        let mut commands = Vec::new();

        for (task, _) in tables.control_attempts().iter().filter(|(_, attempt)| attempt.ended.is_none()) {
            commands.push(Command::DecideApproval(DecideApproval {
                run: state.run(state.step(state.task(*task).step).run).id,
                task: GATE.to_owned(),
                index: None,
                approved: self.random.chance(700),
                comment: String::new(),
            }));
        }

        // A repair fails, and stays open, if a restore forgets the cancellation that has killed one of its tasks.
        // Without a restore, a failed repair is a bug, which resuming it would hide.
        for (&id, batch) in tables.batches().iter().filter(|(_, batch)| batch.ended.is_none()) {
            let may_have_lost_cancellation = batch.state == BatchState::Failed && state.restore().is_some();
            if batch.state == BatchState::Paused || may_have_lost_cancellation {
                commands.push(Command::ControlBatch { id, action: BatchAction::Resume });
            }
        }

        if tables.jobs().iter().any(|(handle, job)| job.name == STRANDED && health::is_stalled(state, handle))
        {
            let (from, until) = (Timestamp(0), Timestamp::LATEST);
            commands.push(Command::DismissDates {
                tenant: tenant(),
                job: STRANDED.to_owned(),
                from,
                until,
                stall: None,
            });
        }

        for (&(_, digest), _) in tables.blobs().iter().filter(|(_, blob)| !blob.committed) {
            commands.push(Command::CommitBlobs(CommitBlobs {
                tenant: tenant(),
                digests: vec![digest],
                confirmed_index: index,
                manifest: None,
                run: None,
            }));
        }
        commands
    }

    /// Returns commands that interfere with the latest batch and the latest failing run.
    fn interventions(&mut self, state: &State) -> Vec<Command> {
        let mut commands = Vec::new();
        if let Some((&id, _)) = state.tables().batches().iter().rfind(|(_, batch)| batch.ended.is_none()) {
            let action = if self.random.chance(100) { BatchAction::Cancel } else { BatchAction::Pause };
            commands.push(Command::ControlBatch { id, action });
        }

        if let Some(latest) = runs_of(state, BROKEN).last() {
            let run = latest.id;
            let task = FIRST_TASK.to_owned();
            commands.push(if !matches!(latest.state, RunState::Ended { .. }) {
                Command::KillRun { run }
            } else if self.random.chance(500) {
                Command::MarkTask(MarkTask {
                    run,
                    task,
                    succeeded: true,
                    note: String::new(),
                    outputs: Vec::new(),
                })
            } else {
                Command::RetryRun(RetryRun {
                    run,
                    from: vec![task],
                    current: false,
                    downstream: false,
                    repair: None,
                })
            });
        }
        commands
    }
}

impl Simulation {
    pub(super) fn operate_pipelines(&mut self) {
        let state = self.history.lock().latest().clone();
        let is_ready = self.pipelines.round > 0 || self.advance_setup(&state);
        if !is_ready || self.client.pending_count() >= PENDING_MAX {
            return;
        }

        // The users react to only some of the waiting work in each turn, so that it waits for varying times.
        let pipelines = &mut self.pipelines;
        let mut commands = pipelines.follow_ups(&state, self.history.lock().last());
        commands.extend(pipelines.interventions(&state));
        commands.retain(|_| pipelines.random.chance(200));

        commands.extend(pipelines.act(&state, Timestamp(EPOCH + self.now), self.options.scenario));
        self.submit_all(commands);
    }

    fn submit_all(&mut self, commands: Vec<Command>) {
        for command in commands {
            self.submit_request(command, 0);
        }
    }

    /// Sends the next stage of the setup once the previous one is acknowledged. Returns true after the last one.
    fn advance_setup(&mut self, state: &State) -> bool {
        if !self.client.is_idle() || self.agents.iter().any(|agent| state.node_named(&agent.name).is_none()) {
            return false;
        }

        let rejected = self.client.acknowledged().find(|(.., reply)| Simulation::is_rejected(reply));
        if let Some((_, command, _, reply)) = rejected {
            let message = format!("the setup got {reply:?} for {command:?}");
            self.fail(message);
        }

        let Some(stage) = self.pipelines.setup.pop_front() else { return true };
        self.submit_all(stage);
        false
    }

    /// After the faults are healed, lets all work finish, and then deletes a job.
    pub(crate) fn wind_down_pipelines(&mut self) {
        if self.pipelines.is_finished || !self.client.is_idle() {
            return;
        }

        let state = self.history.lock().latest().clone();
        let mut commands = self.pipelines.follow_ups(&state, self.history.lock().last());
        // A job that was paused when the schedules were stopped would fire again.
        for name in [TICK, ROLLUP] {
            if job_named(&state, name).is_some_and(|job| state.job(job).enabled) {
                commands.push(Command::StopJob { tenant: tenant(), job: name.to_owned() });
            }
        }

        if commands.is_empty() && state.index().active_runs().is_empty() && backlog(&state).is_empty() {
            commands.push(Command::DeleteJob { tenant: tenant(), job: BROKEN.to_owned() });
            self.pipelines.is_finished = true;
        }
        self.submit_all(commands);
    }
}

/// Describes each unfinished batch, pending event and undelivered notification.
pub(crate) fn backlog(state: &State) -> Vec<String> {
    let tables = state.tables();
    let batches = tables.batches().iter().filter(|(_, batch)| batch.ended.is_none());
    let events = tables.trigger_events().iter().filter(|(_, event)| event.run.is_none());
    let notifications = state.index().notifications_due(Timestamp::MAX);

    batches
        .map(|(id, batch)| format!("{id}: {batch:?} {:?}", Vec::from_iter(state.rebuilds(*id))))
        .chain(events.map(|(_, event)| format!("{event:?}")))
        .chain(notifications.map(|handle| format!("{:?}", tables.notifications().get(&handle))))
        .collect()
}

/// Returns the runs of a job, oldest first.
pub(crate) fn runs_of<'a>(state: &'a State, name: &str) -> Vec<&'a Run> {
    let job = job_named(state, name);
    let runs = state.tables().runs().iter().map(|(handle, _)| state.run(handle));
    runs.filter(|run| Some(run.job) == job).collect()
}

fn job_named(state: &State, name: &str) -> Option<JobHandle> {
    state.job_named(state.tenant_named(DEFAULT_TENANT)?, name)
}

fn tenant() -> String {
    DEFAULT_TENANT.to_owned()
}

fn start(random: &mut Random, job: &str) -> Command {
    let start = Some(RequestId(random.next_u128()));
    Command::Submit(Submit { tenant: tenant(), job: job.to_owned(), start, ..Submit::default() })
}

fn windows(job: &str, text: &str) -> WindowSelector {
    WindowSelector { tenant: tenant(), job: job.to_owned(), text: text.to_owned() }
}
