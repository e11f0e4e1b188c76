//! Declared data: links jobs, records the windows that runs make, marks what is stale, and repairs it.
//!
//! A change of a window only adds chores. Each command ends with as many of them as its entry has room for, so a
//! change that reaches a million windows stops nothing else (`docs/adr/0045`).

mod link;
mod notify;
mod record;
mod repair;
mod run;
mod start;

use std::collections::BTreeSet;
use std::ops::Range;

use berth_types::id::{RunHandle, StageHandle};
use berth_types::model::{Chore, Made, Run, RunCause, RunState, RunWait, Stale, StaleCause, Timer, Window};
use berth_types::time::{Millis, Timestamp};

use super::Change;
use crate::lineage::ALWAYS;

const EDGES_A_CHANGE: usize = 16;

impl Change<'_> {
    pub(super) fn do_chores(&mut self) {
        while let Some(chore) = self.next_chore() {
            let must_wait = match chore {
                Chore::Inbox(_) | Chore::MarkReaders(_) => false,
                // After a restore, the traces say first which runs there have been.
                Chore::Wake { .. } | Chore::Check(_) => self.state.stands_still(),
                Chore::Repair(_) | Chore::Start(_) | Chore::StartDeferred(_) => {
                    self.state.stands_still() || self.check_room_for_run().is_err()
                }
            };
            if must_wait {
                // All commands of one second arm the same timer.
                return self.arm(Timestamp((self.now.0 + 1).next_multiple_of(1000)), Timer::Chores);
            }
            if !self.spend() {
                return self.arm(self.now, Timer::Chores);
            }
            self.state.tables.chores.remove(&chore);
            match chore {
                Chore::MarkReaders(window) => self.mark_readers(window),
                Chore::Wake { window, starts } => self.wake(window, starts),
                Chore::Check(window) => self.check(window),
                Chore::Repair(id) => self.go_on_with_repair(id),
                Chore::Start(window) => self.start(window),
                Chore::StartDeferred(stage) => self.start_deferred(stage),
                Chore::Inbox(job) => self.start_for_arrivals(job),
            }
            self.open_steps();
        }
    }

    /// Looks again at all that waits in a stage, after its job or its links have changed.
    pub(super) fn look_at_stage(&mut self, stage: StageHandle) {
        let mut chores: Vec<Chore> = self.checks_in(stage, ALWAYS).collect();
        if self.rebuilds_by_itself(stage) {
            chores.extend(self.state.stale_in(stage, ALWAYS).map(Chore::Start));
        }
        chores.into_iter().for_each(|chore| self.add_chore(chore));
        self.look_at_deferred(stage);
    }

    fn next_chore(&self) -> Option<Chore> {
        Some(&self.state.tables.chores)
            .filter(|chores| !chores.is_empty())?
            .iter()
            .next()
            .map(|(chore, ())| *chore)
    }

    pub(super) fn add_chore(&mut self, chore: Chore) {
        self.spend();
        self.state.tables.chores.insert(chore, ());
    }

    /// The present instant, or a little later: no two calls give the same.
    pub(super) fn unique_instant(&mut self) -> Timestamp {
        let last = &mut self.state.tables.header.data_time;
        *last = self.now.max(*last + Millis(1));
        *last
    }

    fn mark_readers(&mut self, input: Window) {
        self.spend_on_edges(self.state.count_readers(input, |_| true));
        let outdated = self
            .state
            .built_on(input, |_| true)
            .filter(|(_, begun)| self.state.has_changed_since(input, *begun));
        let outdated: Vec<(Window, Timestamp)> = outdated.collect();
        for (window, begun) in outdated {
            self.mark_window(window, Stale { since: begun, cause: StaleCause::Input(input) });
        }
    }

    /// Marks a window as stale, and later all that stands on it.
    fn mark_window(&mut self, window: Window, stale: Stale) {
        let before = self.state.tables.stale.get(&window).copied();
        if before.is_none_or(|before| before.since < stale.since) {
            self.state.tables.stale.insert(window, stale);
        }
        if before.is_none() {
            self.add_chore(Chore::MarkReaders(window));
            self.tell_of_stale(window);
        }
    }

    fn wake(&mut self, input: Window, starts: bool) {
        // Data that no run has made asks for no missing windows.
        let has_run = self.state.times_made(input).iter().any(|made| made.run != Made::ACCEPTED);
        self.spend_on_edges(self.state.count_readers(input, |_| starts));
        let mut chores = BTreeSet::new();
        for (stage, numbers, _) in self.state.readers_of(input) {
            chores.extend(self.checks_in(stage, numbers.clone()));
            if starts && has_run {
                chores.extend(self.may_start_in(stage, numbers).map(Chore::Start));
            } else if self.rebuilds_by_itself(stage) {
                chores.extend(self.state.stale_in(stage, numbers).map(Chore::Start));
            }
        }
        chores.into_iter().for_each(|chore| self.add_chore(chore));
    }

    /// A check for each of these windows that a run or a repair is to make.
    fn checks_in(&self, stage: StageHandle, numbers: Range<u32>) -> impl Iterator<Item = Chore> {
        let Range { start, end } = Window::range(stage, numbers);
        let rebuilds = self.state.tables.rebuilds.range((start, 0)..(end, 0));
        let rebuilds = rebuilds.filter(|(_, rebuild)| !rebuild.state.is_over()).map(|(key, _)| key.0);
        let runs = self.state.index.links.runs.range((start, RunHandle(0))..(end, RunHandle(0)));
        rebuilds.chain(runs.map(|key| key.0)).map(Chore::Check)
    }

    /// Counts a look at many edges as some changes, so that it does not make an entry slow.
    fn spend_on_edges(&mut self, edges: usize) {
        self.spend_all(edges / EDGES_A_CHANGE);
    }

    fn spend_on_inputs(&mut self, window: Window) {
        self.spend_on_edges(self.state.inputs_of(window, self.state.stage(window.stage).recipe).count());
    }

    /// A repair promises the newest version of the job, so a run of an older one must not begin to make its window.
    pub(super) fn repair_that_replaces(&self, run: &Run) -> Option<u64> {
        let making = run.making.as_ref().filter(|_| run.version != self.state.job(run.job).version)?;
        self.state.rebuilds_of(making.window).next().map(|(id, _)| id)
    }

    fn check(&mut self, window: Window) {
        self.spend_on_inputs(window);
        let runs: Vec<RunHandle> = self.state.runs_for(window).collect();
        for handle in runs {
            let run = self.state.run(handle);
            if self.state.writer_of(window).is_some() {
                break;
            }
            if run.state != RunState::Waiting(RunWait::Inputs) || self.state.blocker_of_run(run).is_some() {
                continue;
            }
            match (self.repair_that_replaces(run), run.cause) {
                (Some(id), _) => {
                    self.cancel_run(handle, &format!("repair {id}, which runs the newest version"))
                }
                (None, RunCause::Schedule { .. }) => self.begin_in_turn(run.job, handle),
                (None, _) => self.begin_run(handle),
            }
        }
        self.check_rebuilds(window);
    }
}
