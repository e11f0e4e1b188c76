//! `Repair` and `SteerRepair`. A repair marks all its windows as stale at once. No run begins on a stale input, so
//! the windows are made in the right order, each once.

use berth_types::command::reply::{Refusal, Reply};
use berth_types::command::{RepairRequest, Steer};
use berth_types::id::{RunHandle, RunId};
use berth_types::model::{
    Chore, PARALLEL_DEFAULT, Reach, Rebuild, RebuildState, Repair, RepairState, RunCause, Stale, StaleCause,
    Window,
};

use crate::apply::Change;
use crate::lineage::RepairPlan;

/// The most repairs of a tenant that have not ended.
const OPEN_MAX: usize = 16;
/// Above these numbers of repairs and of their windows, the oldest repairs that have ended are forgotten.
const REPAIRS_KEPT: usize = 1_000;
const REBUILDS_KEPT: usize = 250_000;

impl Change<'_> {
    pub(in crate::apply) fn repair(&mut self, request: &RepairRequest) -> Result<Reply, Refusal> {
        let plan = RepairPlan::new(self.state, request, self.now)?;
        let id = self.add_repair(&plan, request.reach, request.max_parallel)?;
        self.mark_plan(&plan, (!request.only_stale).then_some(StaleCause::Repair(id)));
        Ok(Reply::Repairing { id })
    }

    /// Begins a repair whose first run is one that begins again.
    pub(in crate::apply) fn repair_after(&mut self, handle: RunHandle, reach: Reach) -> Result<(), Refusal> {
        let run = self.state.run(handle);
        let Some((window, run)) = run.making.as_ref().map(|making| (making.window, run.id)) else {
            return Ok(());
        };
        let plan = RepairPlan::from_windows(self.state, vec![window], reach)?;
        let id = self.add_repair(&plan, reach, PARALLEL_DEFAULT)?;
        self.set_rebuild(id, window, RebuildState::Running, Some(run));
        self.mark_plan(&plan, None);
        Ok(())
    }

    pub(in crate::apply) fn steer_repair(&mut self, id: u64, steer: Steer) -> Result<Reply, Refusal> {
        if self.state.tables.repairs.get(&id).is_none_or(|repair| repair.ended.is_some()) {
            return Err(Refusal::Invalid(format!(
                "repair {id} has ended; `berth repair JOB --stale` makes what is still stale"
            )));
        }
        let windows: Vec<(Window, RebuildState)> =
            self.state.rebuilds(id).filter(|(_, state)| !state.is_over()).collect();
        match steer {
            Steer::Pause => self.set_repair_state(id, RepairState::Paused),
            Steer::Resume => {
                self.set_repair_state(id, RepairState::Running);
                self.add_chore(Chore::Repair(id));
                for (window, _) in windows.into_iter().filter(|(_, state)| *state == RebuildState::Failed) {
                    self.set_rebuild(id, window, RebuildState::Ready, None);
                }
            }
            Steer::Cancel => {
                self.set_repair_state(id, RepairState::Cancelled);
                for (window, state) in windows {
                    let run = self
                        .state
                        .tables
                        .rebuilds
                        .get(&(window, id))
                        .and_then(|rebuild| self.state.run_with_id(rebuild.run?));
                    if let Some(run) = run.filter(|_| state == RebuildState::Running) {
                        self.cancel_run(run, &self.actor.clone());
                        self.set_rebuild(id, window, RebuildState::Waiting, None);
                    }
                    if !self.state.is_made(window) {
                        self.add_chore(Chore::Wake { window, starts: false });
                    }
                }
            }
        }
        Ok(Reply::Done)
    }

    /// Brings the repairs of a window up to date. It is done when it is fresh, whoever has made it.
    pub(super) fn check_rebuilds(&mut self, window: Window) {
        let rebuilds: Vec<(u64, Rebuild)> = self.state.rebuilds_of(window).collect();
        for (id, Rebuild { state, run }) in rebuilds {
            let is_active = self.state.runs_for(window).any(|active| Some(self.state.run(active).id) == run);
            let has_failed = run.is_some_and(|run| {
                self.state.times_made(window).iter().all(|made| made.run != run)
                    || self.state.end_of_run(run).is_some_and(|reason| !reason.is_success())
            });
            let next = match self.state.blocker_of_new_run(window) {
                _ if is_active => RebuildState::Running,
                _ if self.state.is_fresh(window) => RebuildState::Done,
                _ if self.state.stage(window.stage).job.is_none() => RebuildState::LeftStale,
                _ if window.stage != self.repair_with(id).stage && self.state.has_lost_input(window) => {
                    RebuildState::LeftStale
                }
                _ if has_failed => RebuildState::Failed,
                Some(_) => RebuildState::Waiting,
                None => RebuildState::Ready,
            };
            if next != state {
                self.set_rebuild(id, window, next, run);
                self.tell_of_rebuild(id, window, next);
                self.add_chore(Chore::Repair(id));
            }
        }
    }

    /// Makes one run, and comes back for the next.
    pub(super) fn go_on_with_repair(&mut self, id: u64) {
        let Some(repair) = self.state.tables.repairs.get(&id).filter(|repair| repair.ended.is_none()) else {
            return;
        };
        let first = |state| self.state.rebuilds_in(id, state).next();
        let running = self.state.rebuilds_in(id, RebuildState::Running).count();
        let state = match first(RebuildState::Ready) {
            _ if self.state.rebuilds(id).all(|(_, state)| state.is_over()) => RepairState::Succeeded,
            _ if repair.state == RepairState::Paused => RepairState::Paused,
            Some(window) if running < repair.max_parallel as usize => {
                self.rebuild(id, window);
                RepairState::Running
            }
            _ if running > 0 => RepairState::Running,
            _ if first(RebuildState::Failed).is_some() => RepairState::Failed,
            _ => RepairState::Waiting,
        };
        self.set_repair_state(id, state);
    }

    fn rebuild(&mut self, id: u64, window: Window) {
        // Another repair may have come between.
        if self.state.blocker_of_new_run(window).is_some() {
            self.set_rebuild(id, window, RebuildState::Waiting, None);
        } else {
            let run = self.run_window(window, |at| RunCause::Repair { id, at });
            self.set_rebuild(id, window, RebuildState::Running, Some(run));
        }
        self.add_chore(Chore::Repair(id));
    }

    fn add_repair(&mut self, plan: &RepairPlan, reach: Reach, max_parallel: u32) -> Result<u64, Refusal> {
        let tenant = |stage| self.state.stage(stage).tenant;
        let is_open = |repair: &Repair| repair.ended.is_none() && tenant(repair.stage) == tenant(plan.stage);
        if self.state.tables.repairs.iter().filter(|(_, repair)| is_open(repair)).count() >= OPEN_MAX {
            let what = "repairs of a tenant that have neither succeeded nor been cancelled".into();
            return Err(Refusal::Full { what, limit: OPEN_MAX as u64 });
        }
        self.forget_old_repairs();
        self.state.tables.header.next.repair += 1;
        let id = self.state.tables.header.next.repair;
        let repair = Repair {
            stage: plan.stage,
            from: plan.numbers.start,
            until: plan.numbers.end,
            by: self.actor.clone(),
            reach,
            max_parallel,
            state: RepairState::Running,
            created: self.now,
            ended: None,
        };
        self.state.tables.repairs.insert(id, repair);
        let rebuilds: Vec<(Window, RebuildState)> = plan.rebuilds(self.state, reach).collect();
        for (window, state) in rebuilds {
            self.set_rebuild(id, window, state, None);
            self.add_chore(Chore::Check(window));
        }
        self.add_chore(Chore::Repair(id));
        Ok(id)
    }

    /// Marks the windows of a plan as stale. The named ones are marked only if there is a cause for them.
    fn mark_plan(&mut self, plan: &RepairPlan, of_named: Option<StaleCause>) {
        let since = self.unique_instant();
        for (&window, input) in &plan.windows {
            let has_data = self.state.is_made(window) || self.state.writer_of(window).is_some();
            if let Some(cause) = input.map(StaleCause::Input).or(of_named).filter(|_| has_data) {
                self.state.tables.stale.insert(window, Stale { since, cause });
                self.tell_of_stale(window);
                if !plan.is_whole {
                    self.add_chore(Chore::MarkReaders(window));
                }
            }
        }
    }

    fn repair_with(&self, id: u64) -> &Repair {
        self.state.tables.repairs.get(&id).expect("a repair goes with its rebuilds")
    }

    fn forget_old_repairs(&mut self) {
        while self.state.tables.repairs.len() >= REPAIRS_KEPT
            || self.state.tables.rebuilds.len() > REBUILDS_KEPT
        {
            let Some((&id, _)) = self.state.tables.repairs.iter().find(|(_, repair)| repair.ended.is_some())
            else {
                return;
            };
            self.state.tables.repairs.remove(&id);
            for (window, state) in self.state.rebuilds(id).collect::<Vec<_>>() {
                self.state.tables.rebuilds.remove(&(window, id));
                self.state.index.links.rebuilds.remove(&(id, state, window));
            }
        }
    }

    fn set_rebuild(&mut self, id: u64, window: Window, state: RebuildState, run: Option<RunId>) {
        if let Some(before) = self.state.tables.rebuilds.insert((window, id), Rebuild { state, run }) {
            self.state.index.links.rebuilds.remove(&(id, before.state, window));
        }
        self.state.index.links.rebuilds.insert((id, state, window));
    }

    fn set_repair_state(&mut self, id: u64, state: RepairState) {
        let Some(before) = self.state.tables.repairs.get(&id).filter(|repair| repair.state != state) else {
            return;
        };
        let ended = matches!(state, RepairState::Succeeded | RepairState::Cancelled).then_some(self.now);
        let repair = Repair { state, ended, ..before.clone() };
        if ended.is_some() || state == RepairState::Failed {
            self.tell_of_repair(id, &repair);
        }
        self.state.tables.repairs.insert(id, repair);
    }
}
