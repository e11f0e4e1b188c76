//! Reads the outputs of a step. Sizing an array and rendering a template both go through `StepOutput`, so
//! they agree on which values exist and which task each belongs to.
//!
//! A step is one entry of a job's `tasks` within a run, with a task for each array index. Each task can write
//! a list of values for a key, and the step's output is those lists in index order. If three tasks write
//! `a, b`, nothing and `c`, an array over the output has three tasks, and its index 2 gets value 0 of task 2.
//! Small lists are "inline" in the state, and large ones are pages in the blob store.
//!
//! Every task of such an array has to find its value, and scanning the lists each time would be quadratic. An
//! index therefore counts the values in aligned blocks of 64 and 4,096 tasks, which `position` skips as a
//! whole.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::{iter, slice};

use berth_types::blob::Digest;
use berth_types::encoding::hash;
use berth_types::id::TaskHandle;
use berth_types::job_spec::{Count, StepResult, json};
use berth_types::model::{OutputPage, Outputs, Step, StepState, Task, TaskState};
use berth_types::reason::{EndReason, SkipReason};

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
    #[error(
        "output `{key}` of task `{task}` is too large for a variable or a condition; read it from `files` with \
         `outputs`, or write a summary to another key"
    )]
    Large { task: String, key: String },
    #[error(
        "output `{key}` of task `{task}` is too large for a condition, an approval or a `job` task; have a task \
         copy the value to its own output"
    )]
    NotLoaded { task: String, key: String, at: PageLine },
    #[error(
        "the only value of output `{key}` of task `{task}` is a JSON list; write one `{key}=` line per item, or \
         put a space before the `[` if the list is one item"
    )]
    JsonList { task: String, key: String },
    #[error(
        "the outputs of task `{task}` are unknown, because it was marked as succeeded; rerun it with `berth run retry \
         RUN --from '{task}'`{}",
        if *.may_supply { ", or mark it again with `--with-output KEY=VALUE`, and retry the run" } else { "" }
    )]
    Unknown { task: String, may_supply: bool },
}

/// The location of a value in the blob store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PageLine {
    pub page: Digest,
    /// The zero-based line number.
    pub line: usize,
}

/// Values of large lists that a server has read from the blob store.
pub type LoadedValues = BTreeMap<PageLine, String>;

/// Consecutive values that one task wrote. At most one of `inline` and `pages` has any.
#[derive(Debug, Clone, Copy)]
pub struct Segment<'a> {
    pub inline: &'a [String],
    pub pages: &'a [OutputPage],
    /// All outputs of the task, which tell whether a value is a file.
    pub outputs: &'a Outputs,
}

pub type Segments<'a> = Box<dyn Iterator<Item = Segment<'a>> + Send + 'a>;

impl<'a> Segment<'a> {
    fn of(outputs: &'a Outputs, key: &str) -> Option<Segment<'a>> {
        match outputs.get(key) {
            Some(inline) => Some(Segment { inline, pages: &[], outputs }),
            None => Some(Segment { inline: &[], pages: outputs.large.get(key)?, outputs }),
        }
    }

    pub(crate) fn count(self) -> usize {
        self.inline.len() + self.pages.iter().map(|page| page.count as usize).sum::<usize>()
    }

    fn page_line(self, mut line: usize) -> Option<PageLine> {
        for page in self.pages {
            if line < page.count as usize {
                return Some(PageLine { page: page.digest, line });
            }
            line -= page.count as usize;
        }
        None
    }
}

/// The sizes of the blocks in which values are counted, in tasks, largest first (`docs/design/state-machine.md`).
const BLOCK_SIZES: [u32; 2] = [4_096, 64];
/// A search of a million tasks passes up to 244 large blocks, and at each end up to 64 small blocks and 64 tasks.
const POSITION_READS_MAX: u32 = 500;

/// The values that `size` tasks with consecutive handles have written for one key. `first` is a multiple of `size`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ValueBlock {
    key: [u8; 16],
    size: u32,
    first: TaskHandle,
}

impl ValueBlock {
    fn fingerprint(key: &str) -> [u8; 16] {
        hash::fingerprint(&key.to_owned()).to_le_bytes()
    }

    /// Returns the number of values that a task adds to each of its blocks.
    pub(super) fn counts(task: TaskHandle, outputs: &Outputs) -> BTreeMap<ValueBlock, u64> {
        let mut counts = BTreeMap::new();
        for name in outputs.keys() {
            let key = ValueBlock::fingerprint(name);
            let count = Segment::of(outputs, name).map_or(0, Segment::count) as u64;
            for size in BLOCK_SIZES {
                let first = TaskHandle(task.0 - task.0 % u64::from(size));
                counts.insert(ValueBlock { key, size, first }, count);
            }
        }
        counts
    }
}

/// The values of a [`StepOutput`] that a reference stands for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Selection {
    All,
    /// The values of the task with this index.
    Task(u32),
    Value(Position),
    Nothing,
}

/// The location of one value in the outputs of a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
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
    loaded: Option<&'a LoadedValues>,
}

impl<'a> StepOutput<'a> {
    pub(crate) fn new(state: &'a State, step: &'a Step, key: &'a str) -> StepOutput<'a> {
        StepOutput { state, step, key, loaded: None }
    }

    pub(crate) fn with_loaded(self, loaded: Option<&'a LoadedValues>) -> StepOutput<'a> {
        StepOutput { loaded, ..self }
    }

    /// Returns the number of tasks that reading the whole output visits.
    pub(crate) fn tasks(self) -> u32 {
        self.step.succeeded
    }

    /// Returns the size of an array that has one task per value.
    pub(crate) fn array_size(self) -> Result<usize, Error> {
        check_known(self.state, self.step, None)?;
        self.check_key()?;

        // Other schedulers fan out over JSON lists, so this is far more often an error than a single item.
        if !self.is_array()
            && let Ok(Segment { inline: [only], .. }) = self.of_task(0)
            && only.starts_with('[')
            && json::items(only).is_some()
        {
            return Err(Error::JsonList { task: self.name().to_owned(), key: self.key.to_owned() });
        }

        Ok(self.lists().map(|(_, segment)| segment.count()).sum())
    }

    /// A step may write no output at all, for example on a day with no files to process. However, it is an error if
    /// the step wrote only other keys, because the key is then probably misspelled.
    fn check_key(self) -> Result<(), Error> {
        if self.lists().next().is_some() {
            return Ok(());
        }

        let mut written = self.state.outputs_of(self.step).flat_map(Outputs::keys);
        let Some(other) = written.find(|key| *key != Outputs::LEFT_BEHIND_KEY) else { return Ok(()) };
        Err(Error::OtherKeys { task: self.name().to_owned(), key: self.key.to_owned(), other: other.clone() })
    }

    /// Returns the selected values in order.
    pub(crate) fn segments(self, selection: Selection) -> Result<Segments<'a>, Error> {
        let segment = match selection {
            Selection::All => {
                check_known(self.state, self.step, None)?;
                self.check_key()?;
                // A task that is not an array must have written the key unless it was skipped. Otherwise a forgotten
                // value would turn a path such as `/data/${...}` into its parent directory.
                if !self.is_array()
                    && (self.step.size > self.step.skipped || self.step.state == StepState::Failed)
                {
                    self.of_task(0)?;
                }
                return Ok(Box::new(self.lists().map(|(_, segment)| segment)));
            }
            Selection::Nothing => return Ok(Box::new(iter::empty())),
            Selection::Task(index) => self.of_task(index)?,
            Selection::Value(position) => {
                let inline = slice::from_ref(self.value_at(position)?);
                Segment { inline, pages: &[], ..self.of_task(position.task)? }
            }
        };
        Ok(Box::new(iter::once(segment)))
    }

    /// Returns the values of a segment, unless they are in the blob store.
    pub(crate) fn inline(self, segment: Segment<'a>) -> Result<&'a [String], Error> {
        if segment.pages.is_empty() {
            Ok(segment.inline)
        } else {
            Err(Error::Large { task: self.name().to_owned(), key: self.key.to_owned() })
        }
    }

    /// Resolves `[index]`: the values of that task if the step is an array, and otherwise the value at that
    /// position.
    pub(crate) fn select(self, index: u32) -> Result<Selection, Error> {
        if !self.is_array() {
            return Ok(Selection::Value(Position { task: 0, value: index as usize }));
        }
        if index >= self.step.size {
            return Err(Error::NoTask { task: self.name().to_owned(), index, size: self.step.size });
        }
        Ok(Selection::Task(index))
    }

    /// Selects the values that one task wrote. A skipped task has none.
    pub(crate) fn item(self, index: u32) -> Selection {
        if self.state.item_result(self.step, index) == Some(StepResult::Skipped) {
            Selection::Nothing
        } else {
            Selection::Task(index)
        }
    }

    /// Returns about how many records [`StepOutput::position`] visits at most.
    pub(crate) fn position_reads(self) -> u32 {
        self.step.size.min(POSITION_READS_MAX)
    }

    /// Finds the value that has this index among the values of all tasks.
    pub(crate) fn position(self, index: u32) -> Result<Position, Error> {
        check_known(self.state, self.step, None)?;

        let index = index as usize;
        let key = LazyCell::new(|| ValueBlock::fingerprint(self.key));
        let count = |first: TaskHandle, size: u32| {
            if size == 1 {
                let outputs = self.state.tables().outputs().get(&first);
                return outputs.and_then(|outputs| Segment::of(outputs, self.key)).map_or(0, Segment::count);
            }
            let count = self.state.index.value_counts().get(ValueBlock { key: *key, size, first });
            usize::try_from(count).unwrap_or(usize::MAX)
        };

        // `length` is the number of values in the tasks before `task`. When not even one task can be skipped
        // without passing `index`, that task has the value.
        let mut task = 0;
        let mut length = 0;
        while task < self.step.size {
            // Skip the largest block that starts at this task, lies within the step and ends before the value.
            let first = self.step.task(task);
            let skipped = BLOCK_SIZES
                .into_iter()
                .chain([1])
                .filter(|size| first.0.is_multiple_of(u64::from(*size)) && *size <= self.step.size - task)
                .map(|size| (size, count(first, size)))
                .find(|(_, values)| *values <= index - length);
            let Some((size, values)) = skipped else { return Ok(Position { task, value: index - length }) };
            task += size;
            length += values;
        }

        Err(Error::NoValue { task: self.name().to_owned(), key: self.key.to_owned(), index, length })
    }

    pub(crate) fn value_at(self, Position { task, value }: Position) -> Result<&'a String, Error> {
        let segment = self.of_task(task)?;
        if let Some(at) = segment.page_line(value) {
            let not_loaded = || Error::NotLoaded { task: self.task_name(task), key: self.key.to_owned(), at };
            return self.loaded.and_then(|loaded| loaded.get(&at)).ok_or_else(not_loaded);
        }

        segment.inline.get(value).ok_or_else(|| Error::NoValue {
            task: self.task_name(task),
            key: self.key.to_owned(),
            index: value,
            length: segment.count(),
        })
    }

    /// Returns the index and the values of each task that wrote the key.
    pub(crate) fn lists(self) -> impl Iterator<Item = (u32, Segment<'a>)> {
        let outputs = self.state.tables().outputs().range(self.step.task(0)..self.step.task(self.step.size));
        outputs.filter_map(move |(task, outputs)| {
            Some((u32::try_from(task.0 - self.step.first_task.0).ok()?, Segment::of(outputs, self.key)?))
        })
    }

    pub(crate) fn of_task(self, index: u32) -> Result<Segment<'a>, Error> {
        // A step that never opened has no task handles of its own.
        if index < self.step.size
            && let Some(outputs) = self.state.tables().outputs().get(&self.step.task(index))
            && let Some(segment) = Segment::of(outputs, self.key)
        {
            return Ok(segment);
        }

        check_known(self.state, self.step, Some(index))?;

        let task = self.task_name(index);
        let key = self.key.to_owned();
        match self.state.item_result(self.step, index) {
            Some(StepResult::Failed | StepResult::NotRun | StepResult::Rejected) => {
                Err(Error::NotSucceeded { task, key })
            }
            Some(StepResult::Succeeded | StepResult::Skipped) | None => Err(Error::NotWritten { task, key }),
        }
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

/// Fails if the task with this index, or without one any task of the step, counts as succeeded although nobody knows
/// what it has written. Leaving such a task out would pass a part of a list for all of it.
pub(super) fn check_known(state: &State, step: &Step, index: Option<u32>) -> Result<(), Error> {
    if state.is_at_level_1() {
        return Ok(());
    }

    let spec = state.task_spec(step);
    let is_array = spec.count != Count::Single;
    if has_unknown_result(state, step) && !index.is_some_and(|index| has_succeeded_itself(state, step, index))
    {
        return Err(Error::Unknown { task: spec.name.clone(), may_supply: !is_array && step.opened > 0 });
    }

    let indexes =
        index.map_or(0..step.size, |index| index.min(step.size)..index.saturating_add(1).min(step.size));
    let tasks = step.task(indexes.start)..step.task(indexes.end);
    let Some(unknown) = state.index.unknown_outputs().range(tasks).next() else { return Ok(()) };

    // The indexes of a step that has a mark of its own cannot be named.
    let has_index = is_array && step.mark.is_none();
    let index = unknown.0 - step.first_task.0;
    let task = if has_index { format!("{}[{index}]", spec.name) } else { spec.name.clone() };
    Err(Error::Unknown { task, may_supply: has_index || !is_array })
}

/// Returns true if a step was marked as succeeded as a whole, which stands for work whose outputs are not recorded.
fn has_unknown_result(state: &State, step: &Step) -> bool {
    if step.mark.is_none()
        || step.state != StepState::Succeeded
        || step.skip_reason == Some(SkipReason::NoItems)
    {
        return false;
    }

    let is_supplied = state.task_spec(step).count == Count::Single && state.outputs_of(step).next().is_some();
    !is_supplied && (step.failed > 0 || step.succeeded == 0)
}

fn has_succeeded_itself(state: &State, step: &Step, index: u32) -> bool {
    // A task without a full record has succeeded and was compacted.
    let is_success = |task: &Task| task.state == TaskState::Ended(EndReason::Succeeded);
    index < step.opened && state.tables.tasks().get(step.task(index)).is_none_or(is_success)
}

/// Maximum length of a value that names a task, in bytes.
const NAME_VALUE_BYTES_MAX: usize = 200;

impl State {
    /// Returns true if a task counts as succeeded because of a mark, and nobody knows what it has written.
    pub fn has_unknown_outputs(&self, step: &Step, index: u32) -> bool {
        check_known(self, step, Some(index)).is_err()
    }

    /// Returns the list item that a mapped task stands for, if it is suitable as a name and cheap to find.
    pub fn task_value<'a>(&'a self, step: &'a Step, index: u32) -> Option<String> {
        let value = match &self.task_spec(step).count {
            Count::Single | Count::Fixed(_) => return None,
            Count::PerNode => {
                return Some(self.node_name(*self.step_nodes(step)?.nodes.get(index as usize)?).to_owned());
            }
            Count::Each(values) => values.get(index as usize)?,
            Count::Param(name) => {
                let run = self.run(step.run);
                let list = self.spec(run.spec).param(name)?.constant_value(run.params.as_deref())?;
                &json::items(&list)?.into_iter().nth(index as usize)?
            }
            Count::LengthOf { task, key } => {
                let source = self.tables().steps().get(self.run(step.run).step(*task));
                let output = StepOutput::new(self, source?, key);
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

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use berth_types::fixtures::{test_job, test_task};

    use super::*;
    use crate::runs::tables;
    use crate::store::table::ACCESSES;
    use crate::testing::Cluster;

    #[test]
    fn position_matches_a_scan_and_reads_few_outputs() {
        // A search reads single tasks only within the small block at each of its ends.
        let reads_max = 2 * 64;

        let mut cluster = Cluster::new();
        let run = cluster.run(test_job("j", vec![test_task("list", &[])]));
        let template = cluster.state.step(cluster.step(run, 0)).clone();
        let state = &mut cluster.state;

        // The tasks before and after each step write the same key.
        for (task, text) in (0..9_000).zip(["k=a\nk=b", "other=a", "k=", "k=a", "k=a"].into_iter().cycle()) {
            tables::outputs::insert(
                state,
                TaskHandle(task),
                Arc::new(Outputs::parse(text.as_bytes()).unwrap()),
            );
        }
        for task in (0..9_000).step_by(7) {
            tables::outputs::remove(state, &TaskHandle(task));
        }

        for (first, size) in [(5, 1), (64, 64), (3_999, 4_400), (0, 8_192)] {
            let mut step = template.clone();
            step.first_task = TaskHandle(first);
            step.size = size;
            let output = StepOutput::new(state, &step, "k");
            let all: Vec<Position> = output
                .lists()
                .flat_map(|(task, segment)| (0..segment.count()).map(move |value| Position { task, value }))
                .collect();

            for (index, expected) in (0u32..).zip(&all).step_by(11) {
                ACCESSES.set(0);
                assert_eq!(output.position(index), Ok(*expected));
                assert!(ACCESSES.get() <= reads_max);
            }

            let beyond = output.position(u32::try_from(all.len()).unwrap());
            assert!(matches!(beyond, Err(Error::NoValue { length, .. }) if length == all.len()));
        }
    }
}
