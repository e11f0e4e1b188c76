//! `Backfill` and `CancelBackfill`: runs a job for instants that have passed, a few at a time.

use std::sync::Arc;

use berth_types::command::BackfillRequest;
use berth_types::command::reply::{Refusal, Reply};
use berth_types::id::{JobHandle, RunHandle};
use berth_types::model::{Backfill, Outcome, OutcomeKind, RunCause, RunState};

use crate::apply::Change;
use crate::apply::run::{NewRun, run_id};

/// The most instants of one backfill.
pub const INSTANTS_MAX: usize = 10_000;
/// The most runs of a backfill that are active at the same time.
const PARALLEL_MAX: u32 = 100;
/// The most backfills that are kept. The oldest ones that are over make room.
const BACKFILLS_MAX: usize = 1_000;
/// Shown as the one who cancelled a run.
const CANCELLED: &str = "`job backfill --cancel`";

impl Change<'_> {
    pub(in crate::apply) fn backfill(&mut self, request: BackfillRequest) -> Result<Reply, Refusal> {
        let BackfillRequest { tenant, job, instants, max_parallel, alone } = request;
        let job = self.job_to_change(&tenant, &job)?;
        let parallel = (1..=PARALLEL_MAX).contains(&max_parallel);
        if instants.is_empty() || instants.len() > INSTANTS_MAX || !parallel {
            let what = format!(
                "a backfill has 1 to {INSTANTS_MAX} instants, and 1 to {PARALLEL_MAX} runs at a time"
            );
            return Err(Refusal::Invalid(what));
        }
        if self.state.tables.backfills.len() >= BACKFILLS_MAX {
            let over = self.state.tables.backfills.iter().find(|(_, backfill)| backfill.ended.is_some());
            let Some(id) = over.map(|(id, _)| *id) else {
                return Err(Refusal::Full { what: "backfills at work".into(), limit: BACKFILLS_MAX as u64 });
            };
            self.state.tables.backfills.remove(&id);
        }
        let id = self.state.tables.header.next.backfill;
        self.state.tables.header.next.backfill += 1;
        let backfill = Backfill {
            job,
            by: self.actor.clone(),
            created: self.now,
            instants: Arc::new(instants),
            started: 0,
            active: 0,
            succeeded: 0,
            failed: 0,
            max_parallel,
            ended: None,
            alone,
        };
        self.state.tables.backfills.insert(id, backfill);
        self.go_on_with_backfill(id);
        Ok(Reply::Backfilling { id })
    }

    /// Starts no more runs of a backfill, and cancels the active ones.
    pub(in crate::apply) fn cancel_backfill(
        &mut self,
        tenant: &str,
        job: &str,
        id: u64,
    ) -> Result<Reply, Refusal> {
        let job = self.job_to_change(tenant, job)?;
        let known = self.state.tables.backfills.get(&id).filter(|backfill| backfill.job == job);
        let Some(backfill) = known.cloned() else { return Err(Refusal::UnknownBackfill(id)) };
        self.start_no_more(id, backfill);
        let runs: Vec<RunHandle> = self.state.index.active_runs_of(job).collect();
        for run in runs {
            if self.state.run(run).cause == (RunCause::Backfill { id }) {
                self.cancel_run(run, CANCELLED);
            }
        }
        self.go_on_with_backfill(id);
        Ok(Reply::Done)
    }

    fn start_no_more(&mut self, id: u64, mut backfill: Backfill) {
        backfill.started = u32::try_from(backfill.instants.len()).unwrap_or(u32::MAX);
        self.state.tables.backfills.insert(id, backfill);
    }

    /// Lets the backfills of a job that is stopped start no more runs.
    pub(in crate::apply) fn stop_backfills(&mut self, job: JobHandle) {
        let of_job = |backfill: &Backfill| backfill.job == job && backfill.ended.is_none();
        let backfills: Vec<(u64, Backfill)> = self
            .state
            .tables
            .backfills
            .iter()
            .filter(|(_, backfill)| of_job(backfill))
            .map(|(id, backfill)| (*id, backfill.clone()))
            .collect();
        for (id, backfill) in backfills {
            self.start_no_more(id, backfill);
            self.go_on_with_backfill(id);
        }
    }

    /// Starts as many runs as may be active. An instant of which a run is active needs none.
    fn go_on_with_backfill(&mut self, id: u64) {
        while let Some(mut backfill) = self.state.tables.backfills.get(&id).cloned() {
            let next = backfill.instants.get(backfill.started as usize).copied();
            let Some(nominal) = next.filter(|_| backfill.active < backfill.max_parallel) else {
                if next.is_none() && backfill.active == 0 && backfill.ended.is_none() {
                    backfill.ended = Some(self.now);
                    self.state.tables.backfills.insert(id, backfill);
                }
                return;
            };
            if self.check_room_for_run().is_err() && backfill.active > 0 {
                // The next end of a run continues.
                return;
            }
            let (job, alone) = (backfill.job, backfill.alone);
            let is_active = |run: RunHandle| self.state.run(run).nominal == nominal;
            let is_adopted =
                self.state.knows_run(run_id(self.state, job, RunCause::Backfill { id }, nominal));
            let runs = !is_adopted && !self.state.index.active_runs_of(job).any(is_active);
            backfill.started += 1;
            backfill.active += u32::from(runs);
            self.state.tables.backfills.insert(id, backfill);
            if runs {
                let new = NewRun { alone, ..NewRun::by_itself(RunCause::Backfill { id }, nominal) };
                let run = self.make_run(job, new, RunState::Active);
                self.keep_outcome(job, nominal, Outcome::new(OutcomeKind::Run(run)));
            }
        }
    }

    /// Counts a run of a backfill as active again that had ended.
    pub(in crate::apply) fn backfill_run_retried(&mut self, id: u64, succeeded: bool) {
        let Some(mut backfill) = self.state.tables.backfills.get(&id).cloned() else { return };
        let ended = if succeeded { &mut backfill.succeeded } else { &mut backfill.failed };
        *ended = ended.saturating_sub(1);
        backfill.active += 1;
        backfill.ended = None;
        self.state.tables.backfills.insert(id, backfill);
    }

    /// Counts a run of a backfill that has ended, and starts the next one.
    pub(in crate::apply) fn backfill_run_ended(&mut self, id: u64, succeeded: bool) {
        let Some(mut backfill) = self.state.tables.backfills.get(&id).cloned() else { return };
        backfill.active = backfill.active.saturating_sub(1);
        match succeeded {
            true => backfill.succeeded += 1,
            false => backfill.failed += 1,
        }
        self.state.tables.backfills.insert(id, backfill);
        self.go_on_with_backfill(id);
    }
}
