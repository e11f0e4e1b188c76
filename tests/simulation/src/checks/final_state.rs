//! Checks of the final state, after all faults have ended.
//!
//! The event loop runs until `is_idle` holds, and fails with `describe_pending_work` if that takes too long.
//! `check_final_state` then verifies that all servers have the same state, that no acknowledged write was
//! lost, and that no work ran twice. `history` is the simulation's own record of what any server has applied.

use berth_calendar::ScheduleCache;
use berth_planner::due;
use berth_state::{State, invariants, snapshot};
use berth_types::model::RunState;
use berth_types::time::Timestamp;

use crate::agent::Agent;
use crate::checks::services::find_unsettled;
use crate::client::find_lost_write;
use crate::client::pipelines::backlog;
use crate::simulation::{EPOCH, Simulation};

/// Maximum delay before a scheduled time is run or skipped, once all faults are healed.
const FIRE_BOUND_MS: u64 = 2_500;

impl Simulation {
    /// Returns true if all servers have caught up and no runs, attempts or reports are outstanding.
    pub(crate) fn is_idle(&self) -> bool {
        let history = self.history.lock();
        let last = history.last();
        let caught_up = self
            .servers
            .iter()
            .all(|server| server.up.as_ref().is_some_and(|running| running.member.applied().index >= last));
        let is_up_and_reported =
            |agent: &Agent| agent.up.as_ref().is_some_and(|up| up.supervisor.all_reported());

        caught_up
            && history.latest().index().active_runs().is_empty()
            && self.live_on_agents().values().all(|live| *live == 0)
            && self.agents.iter().all(is_up_and_reported)
    }

    /// Describes the outstanding work when the time limit is exceeded.
    pub(crate) fn describe_pending_work(&self) -> String {
        let history = self.history.lock();
        let state = history.latest();
        let mut message = format!(
            "the cluster did not become idle: {} pending requests, live on agents {:?}",
            self.client.pending_count(),
            self.live_on_agents()
        );

        for server in &self.servers {
            let status =
                server.up.as_ref().map(|running| (running.member.applied(), running.member.status()));
            message.push_str(&format!(
                "\n  server {} {:?} {status:?} of {}",
                server.id,
                server.start_mode,
                history.last()
            ));
        }

        for (_, node) in state.tables().nodes().iter() {
            message.push_str(&format!(
                "\n  {} {:?} reported {} drain {:?} recovery {:?}",
                node.name, node.state, node.reported, node.drain, node.recovery
            ));
        }

        for line in backlog(state) {
            message.push_str(&format!("\n  {line}"));
        }
        if let Some(job) = find_unsettled(state) {
            message.push_str(&format!(
                "\n  {} {:?} {:#?}",
                state.job(job).name,
                state.service(job),
                state.service_status(job)
            ));
        }

        for (_, run) in state.index().active_runs().iter().copied().take(3) {
            message.push_str(&format!("\n  {} {:?}", state.job(state.run(run).job).name, state.run(run)));
            for step in state.run(run).step_handles() {
                message.push_str(&format!("\n    {:?}", state.step(step)));
            }
            for (handle, attempt) in state.tables().attempts().iter() {
                if attempt.is_live() && state.step(state.task(attempt.task).step).run == run {
                    message.push_str(&format!("\n    live: {handle:?} {attempt:?}"));
                }
            }
        }
        message
    }

    /// Checks that every due scheduled time has been run or skipped once all faults are healed.
    pub(crate) fn check_due_fires_decided(&mut self) {
        let now = Timestamp(EPOCH + self.now - FIRE_BOUND_MS);
        let late = due::fires(self.history.lock().latest(), &mut ScheduleCache::default(), now, 1);
        if let Some(fire) = late.first() {
            self.fail(format!("{:?} has not decided {:?}", fire.job, fire.decisions));
        }
    }

    pub(crate) fn check_final_state(&mut self) -> Result<(), String> {
        let state = self.history.lock().latest().clone();
        for server in &self.servers {
            let member = &server.up.as_ref().ok_or("a server is down at the end")?.member;
            let hash = member.machine().machine().state().hash();
            if hash != state.hash() {
                return Err(format!("server {} ended in a different state", server.id));
            }
        }

        invariants::check(&state).map_err(|violation| violation.to_string())?;
        check_all_runs_ended(&state)?;
        check_snapshot_round_trip(&state)?;

        // Every acknowledged request must have left its effect and its cached reply, unless it was erased.
        for (key, command, index, reply) in self.client.acknowledged() {
            if index > self.history.lock().last() {
                return Err(format!("the acknowledged entry {index} is past the end of the log"));
            }
            if self.history.lock().erased.requests.contains(&key) {
                continue;
            }
            if let Some(message) = find_lost_write(&state, command, reply) {
                return Err(message);
            }

            let cached = state.tables().requests().get(&key).map(|record| &record.reply);
            if !Simulation::is_rejected(reply) && cached != Some(reply) {
                return Err(format!("the reply to {key} was {reply:?}, but the cached reply is {cached:?}"));
            }
        }

        if self.options.has_pipelines() {
            self.check_pipelines(&state)?;
        }
        self.locks.check_histories()?;
        self.check_attempts_run_once(&state)
    }
}

fn check_all_runs_ended(state: &State) -> Result<(), String> {
    for (handle, run) in state.tables().runs().iter() {
        if !matches!(run.state, RunState::Ended { .. }) {
            return Err(format!("{handle:?} has not ended: {:?}", run.state));
        }
    }
    Ok(())
}

fn check_snapshot_round_trip(state: &State) -> Result<(), String> {
    let chunks: Vec<Vec<u8>> = snapshot::encode(state.tables()).collect();
    let tables = snapshot::decode(chunks).map_err(|error| error.to_string())?;
    if State::from_tables(tables).hash() == state.hash() {
        Ok(())
    } else {
        Err("a snapshot restored to a different state".to_owned())
    }
}
