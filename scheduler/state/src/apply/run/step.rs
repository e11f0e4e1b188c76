//! The life of a step: it opens when the steps before it have ended as its trigger says, and its end decides about
//! the steps after it.

use berth_types::command::event::Event;
use berth_types::id::{StepHandle, TaskHandle};
use berth_types::job_spec::{Count, Ending, Endings, Verdict};
use berth_types::model::{RunState, Step, StepState};
use berth_types::reason::EndReason;

use crate::State;
use crate::apply::Change;

impl Change<'_> {
    /// Opens the steps in `to_open`, and the steps that become ready by that.
    pub(in crate::apply) fn open_steps(&mut self) {
        while let Some(step) = self.to_open.pop() {
            let record = self.state.step(step);
            // The same command may have cancelled the run in the meantime.
            if record.state == StepState::Waiting && self.state.run(record.run).state == RunState::Active {
                self.open_step(step);
            }
        }
    }

    /// Fixes the size of a step, and lets its tasks be placed.
    pub(in crate::apply) fn open_step(&mut self, handle: StepHandle) {
        if self.opens_too_late(self.state.step(handle)) {
            return self.fail_waiting_step(handle, EndReason::TimedOut);
        }
        let step = self.state.step(handle);
        match self.size_of(step).and_then(|size| self.check_gang_size(step, size)) {
            Ok(size) => self.open_with_size(handle, size),
            Err(reason) => self.fail_waiting_step(handle, reason),
        }
    }

    pub(in crate::apply) fn open_with_size(&mut self, handle: StepHandle, size: u32) {
        let first_task = TaskHandle(self.state.tables.header.next.task);
        self.state.tables.header.next.task += u64::from(size);
        self.state.tables.steps.update(handle, |step| {
            assert_eq!(step.state, StepState::Waiting, "a step opens once");
            step.state = StepState::Open;
            step.size = size;
            step.first_task = first_task;
        });
        if size > 0 {
            self.state.index.open_steps.insert(first_task, handle);
        }
        self.state.index.requeue(&self.state.tables, handle);
        self.limit_gang(handle);
        self.emit(Event::StepOpened(handle));
        self.close_if_done(handle);
    }

    fn size_of(&self, step: &Step) -> Result<u32, EndReason> {
        match &self.state.task_spec(step).count {
            Count::Single if self.waits_for_nothing(step) => Ok(0),
            Count::Single => Ok(1),
            Count::Fixed(count) => Ok(*count),
            Count::Each(values) => Ok(u32::try_from(values.len()).unwrap_or(u32::MAX)),
            Count::LengthOf { task, key } => {
                let source = self.state.step(self.state.run(step.run).step(*task));
                let values = self.elements(source, key)?;
                let most = self.state.ceilings.array;
                match u32::try_from(values) {
                    Ok(size) if size <= most => Ok(size),
                    // If only some of them ran, it would look as if all had run.
                    _ => Err(EndReason::StartFailed(
                        format!("`{key}` has {values} values; an array has at most {most} tasks").into(),
                    )),
                }
            }
        }
    }

    /// How many values the tasks of a step have left under a key. They may leave nothing at all, such as on a day without
    /// files. If they have left something, but not this, it looks like a misspelt name.
    fn elements(&self, source: &Step, key: &str) -> Result<usize, EndReason> {
        let (mut values, mut none, mut other) = (0, false, None);
        for outputs in self.state.outputs_of(source) {
            match outputs.values(key) {
                [only] if only.is_empty() => none = true,
                some => values += some.len(),
            }
            other = other.or(outputs.0.keys().next());
        }
        match other {
            Some(other) if values == 0 && !none => {
                let task = &self.state.task_spec(source).name;
                Err(EndReason::StartFailed(
                    format!(
                        "`{task}` has left no output `{key}`, but `{other}`; a line `{key}=` stands for none"
                    )
                    .into(),
                ))
            }
            _ => Ok(values),
        }
    }

    /// Ends a step if all its tasks are over, and decides about the steps that come after it.
    pub(in crate::apply) fn close_if_done(&mut self, handle: StepHandle) {
        let step = self.state.step(handle);
        if step.state != StepState::Open || step.succeeded + step.failed < step.size {
            return;
        }
        let state = match &step.first_failure {
            _ if step.failed == 0 => StepState::Succeeded,
            Some(reason) if self.state.task_spec(step).is_skipped_by(reason) => StepState::Skipped,
            _ => StepState::Failed,
        };
        if state == StepState::Skipped {
            // The run does not fail for it.
            self.state.tables.steps.update(handle, |step| step.first_failure = None);
        }
        self.close_step(handle, state);
    }

    /// Ends a step, with all that follows from that.
    pub(in crate::apply) fn close_step(&mut self, handle: StepHandle, state: StepState) {
        self.end_step(handle, state);
        self.decide_dependents(handle);
        self.end_run_if_done(handle);
    }

    /// Ends a step that never opened, and decides about the steps that come after it.
    pub(super) fn fail_waiting_step(&mut self, handle: StepHandle, reason: EndReason) {
        self.state.tables.steps.update(handle, |step| step.first_failure = Some(reason));
        self.close_step(handle, StepState::Failed);
    }

    /// Counts the indexes as failed that were never placed, and those that failed before their run began again
    /// and are not ready yet.
    pub(super) fn fail_unopened(&mut self, handle: StepHandle, reason: &EndReason) {
        let step = self.state.step(handle);
        // The counts include indexes that an earlier call has counted as failed.
        let records = step.live + step.backoff + step.succeeded + step.failed;
        let unopened = step.size.saturating_sub(records);
        if step.state != StepState::Open || unopened == 0 {
            return;
        }
        self.state.tables.steps.update(handle, |step| {
            step.failed += unopened;
            step.set_to_retry(0, 0);
            step.first_failure.get_or_insert_with(|| reason.clone());
        });
        self.state.index.requeue(&self.state.tables, handle);
        self.close_if_done(handle);
    }

    fn end_step(&mut self, handle: StepHandle, state: StepState) {
        let (run, first_task) = self.state.tables.steps.update(handle, |step| {
            step.state = state;
            (step.run, step.first_task)
        });
        if self.state.index.open_steps.get(&first_task) == Some(&handle) {
            self.state.index.open_steps.remove(&first_task);
        }
        self.state.index.requeue(&self.state.tables, handle);
        self.state.tables.runs.update(run, |run| run.steps_open -= 1);
        self.emit(Event::StepEnded(handle));
    }

    /// Decides what becomes of the steps that come after one that is over, directly or through others that are
    /// over by that.
    fn decide_dependents(&mut self, handle: StepHandle) {
        let mut over = vec![handle];
        while let Some(before) = over.pop() {
            let ending = self.state.step(before).ending().expect("the step is over");
            for dependent in self.dependents_of(before) {
                match self.verdict(dependent, ending) {
                    None => {}
                    // A run that is cancelled opens no more steps. Its sweep ends this one.
                    Some(Verdict::Start) => self.to_open.push(dependent),
                    Some(Verdict::Skip) => {
                        self.end_step(dependent, StepState::Skipped);
                        over.push(dependent);
                    }
                    Some(Verdict::Fail) => {
                        self.state.tables.steps.update(dependent, |step| {
                            step.first_failure = Some(EndReason::UpstreamFailed);
                        });
                        self.end_step(dependent, StepState::Failed);
                        over.push(dependent);
                    }
                }
            }
        }
    }

    /// Decides about a step when one of those before it has ended. Returns `None` if it goes on waiting, or does
    /// not wait.
    fn verdict(&mut self, handle: StepHandle, ending: Ending) -> Option<Verdict> {
        if self.state.step(handle).state != StepState::Waiting {
            return None;
        }
        let waits_for = self.state.tables.steps.update(handle, |step| {
            step.waits_for -= 1;
            step.waits_for
        });
        let step = self.state.step(handle);
        let trigger = self.state.task_spec(step).trigger;
        match waits_for {
            0 => Some(trigger.after_all(self.state.endings_before(step))),
            _ => trigger.after_one(ending),
        }
    }

    pub(super) fn end_run_if_done(&mut self, handle: StepHandle) {
        let run = self.state.step(handle).run;
        let record = self.state.run(run);
        if record.steps_open == 0 && !matches!(record.state, RunState::Ended { .. }) {
            self.end_run(run);
        }
    }

    fn dependents_of(&self, handle: StepHandle) -> Vec<StepHandle> {
        let step = self.state.step(handle);
        let run = self.state.run(step.run);
        let spec = self.state.tables.specs.get(run.spec).expect("a run's spec exists");
        spec.dependents[usize::from(step.position)].iter().map(|&place| run.step(place)).collect()
    }
}

impl State {
    /// Counts how the steps before a step have ended, as far as they are over.
    pub(super) fn endings_before(&self, step: &Step) -> Endings {
        let run = self.run(step.run);
        let mut endings = Endings::default();
        for before in &self.task_spec(step).after {
            match self.step(run.step(*before)).ending() {
                Some(Ending::Succeeded) => endings.succeeded += 1,
                Some(Ending::Failed) => endings.failed += 1,
                Some(Ending::Skipped) => endings.skipped += 1,
                None => {}
            }
        }
        endings
    }
}
