//! Repairs: batches that rebuild time windows. A repair marks all of its windows as stale up front.
//! Runs never start on stale inputs, so each window is rebuilt exactly once, in dependency order.

use berth_types::command::RepairRequest;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::id::{RunHandle, RunId};
use berth_types::model::{
    Batch, BatchState, BatchWork, PARALLEL_DEFAULT, Rebuild, RebuildState, Repair, RunCause, Stale,
    StaleCause, TenantScope, Window, WorkItem,
};

use crate::apply::Change;
use crate::lineage::RepairPlan;

impl Change<'_> {
    pub(in crate::apply) fn repair(&mut self, request: &RepairRequest) -> Result<Reply, Rejection> {
        let plan = RepairPlan::new(self.state, request, self.now)?;
        let id = self.add_repair(&plan, request.scope, request.max_parallel)?;
        self.mark_plan(&plan, (!request.only_stale).then_some(StaleCause::Repair(id)));
        Ok(Reply::BatchStarted { id })
    }

    /// Starts a repair that covers a retried run's time window and everything downstream. The retry serves as
    /// the repair's first rebuild.
    pub(in crate::apply) fn repair_after(
        &mut self,
        handle: RunHandle,
        scope: TenantScope,
    ) -> Result<(), Rejection> {
        let run = self.state.run(handle);
        let Some((window, run)) = run.target.as_ref().map(|target| (target.window, run.id)) else {
            return Ok(());
        };
        let plan = RepairPlan::from_windows(self.state, vec![window], scope)?;
        let id = self.add_repair(&plan, scope, PARALLEL_DEFAULT)?;
        self.set_rebuild(id, window, RebuildState::Running, Some(run));
        self.mark_plan(&plan, None);
        Ok(())
    }

    pub(in crate::apply) fn requeue_failed_windows(&mut self, id: u64) {
        for window in self.state.rebuilds_in(id, RebuildState::Failed).collect::<Vec<_>>() {
            self.set_rebuild(id, window, RebuildState::Ready, None);
        }
    }

    /// Releases the unfinished windows of a cancelled repair.
    pub(in crate::apply) fn abandon_rebuilds(&mut self, id: u64) {
        for (window, state) in
            self.state.rebuilds(id).filter(|(_, state)| !state.is_finished()).collect::<Vec<_>>()
        {
            if state == RebuildState::Running {
                self.set_rebuild(id, window, RebuildState::Waiting, None);
            }
            if !self.state.is_materialized(window) {
                self.wake_readers_later(window, false);
            }
        }
    }

    /// Updates the state of a window in every repair that includes it. The window is done once it is fresh,
    /// regardless of which run materialized it.
    pub(super) fn check_rebuilds(&mut self, window: Window) {
        let rebuilds: Vec<(u64, Rebuild)> = self.state.rebuilds_of(window).collect();
        for (id, Rebuild { state, run }) in rebuilds {
            self.spend_on_inputs(window);
            let is_active = self.state.runs_for(window).any(|active| Some(self.state.run(active).id) == run);
            let has_failed = run.is_some_and(|run| {
                self.state.materializations(window).iter().all(|record| record.run != run)
                    || self.state.run_result(run).is_some_and(|reason| !reason.is_success())
            });
            let next = match self.state.blocker_of_new_run(window) {
                _ if is_active => RebuildState::Running,
                _ if self.state.is_fresh(window) => RebuildState::Done,
                _ if self.state.dataset(window.dataset).job.is_none() => RebuildState::LeftStale,
                _ if window.dataset != self.repair_by_id(id).dataset && self.state.has_lost_input(window) => {
                    RebuildState::LeftStale
                }
                _ if has_failed => RebuildState::Failed,
                Some(_) => RebuildState::Waiting,
                None => RebuildState::Ready,
            };
            if next != state {
                self.set_rebuild(id, window, next, run);
                self.notify_rebuild_state(id, window, next);
                self.enqueue_work(WorkItem::Batch(id));
            }
        }
    }

    /// Requests at most one run, and returns the repair's new state.
    pub(in crate::apply) fn advance_repair(&mut self, id: u64, repair: &Batch) -> BatchState {
        let running = self.state.rebuilds_in(id, RebuildState::Running).count();
        self.spend_on_reads(running);
        let first = |state| self.state.rebuilds_in(id, state).next();
        match first(RebuildState::Ready) {
            _ if self.state.rebuilds(id).all(|(_, state)| state.is_finished()) => BatchState::Succeeded,
            _ if repair.state == BatchState::Paused => BatchState::Paused,
            Some(window) if running < repair.max_parallel as usize => {
                self.rebuild(id, window);
                BatchState::Running
            }
            _ if running > 0 => BatchState::Running,
            _ if first(RebuildState::Failed).is_some() => BatchState::Failed,
            _ => BatchState::Waiting,
        }
    }

    fn rebuild(&mut self, id: u64, window: Window) {
        // Another repair may have blocked the window since it became ready.
        if self.state.blocker_of_new_run(window).is_some() {
            self.set_rebuild(id, window, RebuildState::Waiting, None);
        } else {
            let run = self.run_window(window, |at| RunCause::Repair { id, at });
            self.set_rebuild(id, window, RebuildState::Running, Some(run));
        }
        self.enqueue_work(WorkItem::Batch(id));
    }

    fn add_repair(
        &mut self,
        plan: &RepairPlan,
        scope: TenantScope,
        max_parallel: u32,
    ) -> Result<u64, Rejection> {
        let RepairPlan { dataset, ref numbers, .. } = *plan;
        let job = self.state.dataset(dataset).job.ok_or_else(|| {
            Rejection::Invalid("cannot repair time windows that the job no longer produces".into())
        })?;
        let repair = Repair { dataset, from: numbers.start, until: numbers.end, scope };
        let id = self.add_batch(job, max_parallel, BatchWork::Repair(repair))?;
        let rebuilds: Vec<(Window, RebuildState)> = plan.rebuilds(self.state, scope).collect();
        for (window, state) in rebuilds {
            self.set_rebuild(id, window, state, None);
            self.enqueue_work(WorkItem::Check(window));
        }
        Ok(id)
    }

    /// Marks the time windows in a repair plan as stale. The windows that the user selected, as opposed to
    /// those downstream of them, are marked only if `selected_cause` is set.
    fn mark_plan(&mut self, plan: &RepairPlan, selected_cause: Option<StaleCause>) {
        let since = self.unique_timestamp();
        for (&window, input) in &plan.windows {
            let has_data = self.state.is_materialized(window) || self.state.writer_of(window).is_some();
            if let Some(cause) = input.map(StaleCause::Input).or(selected_cause).filter(|_| has_data) {
                self.state.tables.stale.insert(window, Stale { since, cause });
                self.notify_stale(window);
                if !plan.is_complete {
                    self.mark_readers_later(window);
                }
            }
        }
    }

    fn repair_by_id(&self, id: u64) -> &Repair {
        self.state
            .tables
            .batches
            .get(&id)
            .and_then(Batch::repair)
            .expect("a repair exists as long as its rebuilds do")
    }

    fn set_rebuild(&mut self, id: u64, window: Window, state: RebuildState, run: Option<RunId>) {
        if let Some(before) = self.state.tables.rebuilds.insert((window, id), Rebuild { state, run }) {
            self.state.index.links.rebuilds.remove(&(id, before.state, window));
        }
        self.state.index.links.rebuilds.insert((id, state, window));
    }
}
