//! Reads the outputs of a step. Sizing an array and rendering a template both go through `StepOutput`, so
//! they agree on which values exist and which task each belongs to.

use berth_types::job_spec::{Count, StepResult, json};
use berth_types::model::{Step, StepState};

use crate::State;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("task `{task}` wrote no output `{key}`; to output an empty list, write `{key}=`")]
    NotWritten { task: String, key: String },
    #[error(
        "output `{key}` is unavailable because task `{task}` did not succeed; pass it in `${{run.dir}}` instead"
    )]
    NotSucceeded { task: String, key: String },
    #[error(
        "task `{task}` wrote no output `{key}`, but wrote `{other}`; to output an empty list, write `{key}=`"
    )]
    OtherKeys { task: String, key: String, other: String },
    #[error("output `{key}` of task `{task}` has no value at index {index} (length {length})")]
    NoValue { task: String, key: String, index: usize, length: usize },
    #[error("array `{task}` has no task with index {index} (size {size})")]
    NoTask { task: String, index: u32, size: u32 },
}

/// The location of one value in the outputs of a step.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Position {
    /// The index of the task that wrote the value.
    pub(crate) task: u32,
    /// The position among that task's values.
    pub(crate) value: usize,
}

/// One output key of a step. Each of the step's tasks has its own list of values for it.
#[derive(Clone, Copy)]
pub(crate) struct StepOutput<'a> {
    state: &'a State,
    step: &'a Step,
    key: &'a str,
}

impl<'a> StepOutput<'a> {
    pub(crate) fn new(state: &'a State, step: &'a Step, key: &'a str) -> StepOutput<'a> {
        StepOutput { state, step, key }
    }

    /// Returns the values of all tasks in index order. A step may write no output at all, for example on a day
    /// with no files to process. However, it is an error if the step wrote only other keys, because the key is
    /// then probably misspelled.
    pub(crate) fn values(self) -> Result<impl Iterator<Item = &'a String>, Error> {
        if self.lists().next().is_none()
            && let Some(other) = self.state.outputs_of(self.step).find_map(|outputs| outputs.0.keys().next())
        {
            let (task, key) = (self.name().to_owned(), self.key.to_owned());
            return Err(Error::OtherKeys { task, key, other: other.clone() });
        }
        Ok(self.lists().flat_map(|(_, values)| values))
    }

    /// Like [`StepOutput::values`], but a task that is not an array must have written the key unless it was
    /// skipped.
    /// Otherwise a forgotten value would turn a path such as `/data/${...}` into its parent directory.
    pub(crate) fn values_for_text(self) -> Result<impl Iterator<Item = &'a String>, Error> {
        let values = self.values()?;
        if !self.is_array() && (self.step.size > self.step.skipped || self.step.state == StepState::Failed) {
            self.of_task(0)?;
        }
        Ok(values)
    }

    /// Resolves `[index]`: the values of that task if the step is an array, and otherwise the value at that
    /// position.
    pub(crate) fn select(self, index: u32) -> Result<&'a [String], Error> {
        if !self.is_array() {
            return self.value_at(Position { task: 0, value: index as usize }).map(std::slice::from_ref);
        }
        if index >= self.step.size {
            return Err(Error::NoTask { task: self.name().to_owned(), index, size: self.step.size });
        }
        self.of_task(index)
    }

    /// Returns the values that one task wrote. A skipped task has none.
    pub(crate) fn of_item(self, index: u32) -> Result<&'a [String], Error> {
        if self.state.item_result(self.step, index) == Some(StepResult::Skipped) {
            Ok(&[])
        } else {
            self.of_task(index)
        }
    }

    /// Finds the value that has this index in [`StepOutput::values`].
    pub(crate) fn position(self, index: u32) -> Result<Position, Error> {
        let (index, mut length) = (index as usize, 0);
        for (task, values) in self.lists() {
            if index < length + values.len() {
                return Ok(Position { task, value: index - length });
            }
            length += values.len();
        }
        Err(Error::NoValue { task: self.name().to_owned(), key: self.key.to_owned(), index, length })
    }

    pub(crate) fn value_at(self, Position { task, value }: Position) -> Result<&'a String, Error> {
        let values = self.of_task(task)?;
        values.get(value).ok_or_else(|| Error::NoValue {
            task: self.task_name(task),
            key: self.key.to_owned(),
            index: value,
            length: values.len(),
        })
    }

    /// Returns the index and the values of each task that wrote the key.
    pub(crate) fn lists(self) -> impl Iterator<Item = (u32, &'a [String])> {
        let outputs = self.state.tables().outputs.range(self.step.task(0)..self.step.task(self.step.size));
        outputs.filter_map(move |(task, outputs)| {
            Some((u32::try_from(task.0 - self.step.first_task.0).ok()?, outputs.get(self.key)?))
        })
    }

    pub(crate) fn of_task(self, index: u32) -> Result<&'a [String], Error> {
        // A step that never opened has no task handles of its own.
        let outputs =
            self.state.tables().outputs.get(&self.step.task(index)).filter(|_| index < self.step.size);
        let values = outputs.and_then(|outputs| outputs.get(self.key));
        values.ok_or_else(|| {
            let (task, key) = (self.task_name(index), self.key.to_owned());
            if self.state.item_result(self.step, index) == Some(StepResult::Failed) {
                Error::NotSucceeded { task, key }
            } else {
                Error::NotWritten { task, key }
            }
        })
    }

    fn is_array(self) -> bool {
        self.state.task_spec(self.step).count != Count::Single
    }

    fn name(self) -> &'a str {
        &self.state.task_spec(self.step).name
    }

    fn task_name(self, index: u32) -> String {
        if self.is_array() { format!("{}[{index}]", self.name()) } else { self.name().to_owned() }
    }
}

/// Maximum length of a value that names a task, in bytes.
const NAME_VALUE_BYTES_MAX: usize = 200;
/// Maximum number of tasks whose outputs are searched for the value that names a task.
const NAME_SOURCES_MAX: u32 = 1_000;

impl State {
    /// Returns the list item that a mapped task stands for, if it is suitable as a name and cheap to find.
    pub fn task_value<'a>(&'a self, step: &'a Step, index: u32) -> Option<String> {
        let value = match &self.task_spec(step).count {
            Count::Single | Count::Fixed(_) => return None,
            Count::Each(values) => values.get(index as usize)?,
            Count::Param(name) => {
                let run = self.run(step.run);
                let list = self.spec(run.spec).param(name)?.constant_value(run.params.as_deref())?;
                &json::items(&list)?.into_iter().nth(index as usize)?
            }
            Count::LengthOf { task, key } => {
                let source = self.tables().steps.get(self.run(step.run).step(*task));
                let output =
                    StepOutput::new(self, source.filter(|source| source.size <= NAME_SOURCES_MAX)?, key);
                output.value_at(output.position(index).ok()?).ok()?
            }
        };
        (value.len() <= NAME_VALUE_BYTES_MAX && !value.contains(char::is_control)).then(|| value.clone())
    }

    /// Returns the positions of the unfinished steps whose outputs a waiting step reads. The step does not open
    /// before they have finished, even if its trigger rule is satisfied, because their outputs can still change.
    pub fn unfinished_sources<'a>(&'a self, step: &'a Step) -> impl Iterator<Item = u16> + 'a {
        let run = self.run(step.run);
        self.spec_record(run.spec)
            .output_sources(step.position)
            .take_while(|_| step.state == StepState::Waiting)
            .filter(|source| !self.step(run.step(*source)).is_ended())
    }
}
