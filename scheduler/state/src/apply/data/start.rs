//! Starts runs for windows whose inputs were made: for missing ones, and with `on_stale: rebuild` for stale ones.

use std::ops::Range;

use berth_types::id::{RunId, StageHandle};
use berth_types::model::{Chore, Made, RunCause, RunState, Window};
use berth_types::time::Timestamp;

use crate::apply::Change;
use crate::apply::run::NewRun;
use crate::lineage::{ALWAYS, Blocker};

/// Windows are deferred while their job has this many runs at work.
const AT_WORK_MAX: usize = 64;
/// The most deferred windows of a stage. Further ones stay missing until a repair names them.
const DEFERRED_MAX: u32 = 100_000;

impl Change<'_> {
    /// Those of these windows that their job may want to make.
    pub(super) fn may_start_in(
        &self,
        stage: StageHandle,
        numbers: Range<u32>,
    ) -> impl Iterator<Item = Window> {
        let job = self.state.stage(stage).job.map(|job| self.state.job(job));
        let by_inputs = job.is_some_and(|job| self.state.spec(job.spec).starts_by_inputs());
        let all = by_inputs.then(|| numbers.clone().map(move |number| Window { stage, number }));
        let missing = all.into_iter().flatten().filter(|window| !self.state.is_made(*window));
        missing.chain(
            self.rebuilds_by_itself(stage).then(|| self.state.stale_in(stage, numbers)).into_iter().flatten(),
        )
    }

    pub(super) fn start(&mut self, window: Window) {
        self.spend_on_inputs(window);
        let is_blocked =
            || self.state.blocker_of_new_run(window).is_some_and(|blocker| blocker != Blocker::NoJob);
        if self.state.rebuilds_of(window).next().is_some() || is_blocked() || !self.is_wanted(window) {
            return;
        }
        if self.may_start(window.stage) {
            self.run_window(window, |at| RunCause::Inputs { at });
        } else if self.state.stage(window.stage).deferred < DEFERRED_MAX
            && self.state.tables.deferred.insert(window, ()).is_none()
        {
            self.state.tables.stages.update(&window.stage, |stage| stage.deferred += 1);
        }
    }

    pub(super) fn look_at_deferred(&mut self, stage: StageHandle) {
        if self.state.stage(stage).deferred > 0 {
            self.add_chore(Chore::StartDeferred(stage));
        }
    }

    /// Starts one window, and comes back for the next. The windows of a job that is gone are only dropped.
    pub(super) fn start_deferred(&mut self, stage: StageHandle) {
        let first =
            self.state.tables.deferred.range(Window::range(stage, ALWAYS)).next().map(|(window, ())| *window);
        let Some(window) = first.filter(|_| self.may_start(stage) || self.state.stage(stage).job.is_none())
        else {
            return;
        };
        self.state.tables.deferred.remove(&window);
        self.state.tables.stages.update(&stage, |stage| stage.deferred -= 1);
        self.start(window);
        self.look_at_deferred(stage);
    }

    pub(super) fn rebuilds_by_itself(&self, stage: StageHandle) -> bool {
        let spec = self.state.stage(stage).job.map(|job| self.state.spec(self.state.job(job).spec));
        spec.and_then(|spec| spec.data.as_ref()).is_some_and(|data| data.rebuilds)
    }

    /// Makes a run for a window without a blocker. Only its first run starts the jobs that follow with `after`.
    pub(super) fn run_window(&mut self, window: Window, cause: impl FnOnce(Timestamp) -> RunCause) -> RunId {
        let job = self.state.stage(window.stage).job.expect("a stage without a job is blocked");
        let end = self.state.grid(window.stage).span(window.number).end;
        let new = NewRun {
            alone: self.state.is_made(window),
            ..NewRun::by_itself(cause(self.unique_instant()), end)
        };
        self.make_run(job, new, RunState::Active)
    }

    fn is_wanted(&self, window: Window) -> bool {
        let (state, stage) = (&*self.state, self.state.stage(window.stage));
        if self.may_start_in(window.stage, window.numbers()).next().is_none()
            || !state.grid(window.stage).has(window.number)
        {
            return false;
        }
        // Only data that is new to the job asks for a missing window. A repair of older data does not.
        let is_new = |first: &Made| first.run != Made::ACCEPTED && first.ended > stage.since;
        match state.is_made(window) {
            true => !state.has_lost_input(window),
            false => state
                .inputs_of(window, stage.recipe)
                .any(|(input, read)| !read.optional && state.times_made(input).first().is_some_and(is_new)),
        }
    }

    fn may_start(&self, stage: StageHandle) -> bool {
        self.state.stage(stage).job.is_some_and(|handle| {
            let job = self.state.job(handle);
            job.enabled
                && job.pause.is_none()
                && self.state.runs_at_work(handle).nth(AT_WORK_MAX - 1).is_none()
        })
    }
}
