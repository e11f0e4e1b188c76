//! Resolves references to the outputs of upstream tasks, as text or as files.
//!
//! A task's output is a list of values for each key. Later tasks refer to it in their templates, and this
//! module supplies the values while their launch spec (what a node needs to start a task) is built. Small
//! lists are in the replicated state, and are copied into the spec. Large ones are pages in the blob store,
//! which the state machine cannot read, so the node's agent has to request them from a server.

use berth_types::assignment::{FileSource, LaunchFile, VALUES_FILE};
use berth_types::job_spec::template::{Element, Variable};
use berth_types::job_spec::{Count, FileContent, TaskFile};

use super::values::to_line;
use super::{LaunchContext, PIECE_WORK};
use crate::runs::assignment::{Error, TEXT_BYTES_MAX};
use crate::runs::outputs;
use crate::runs::outputs::{Position, Segments, Selection, StepOutput};

/// The values of a file are part of the assignment if they have at most this many bytes, which saves a request.
const INLINE_BYTES_MAX: usize = 4 << 10;
/// The outputs of a larger array are not visited until the agent requests them.
const INLINE_TASKS_MAX: u32 = 64;
/// The maximum number of values that a launch spec may look up in large lists. Each costs reading a page.
const DEFERRED_MAX: usize = 64;

impl<'a> LaunchContext<'a> {
    /// Returns the values that an output variable selects.
    pub(super) fn output_items(&self, task: &str, key: &str, element: Element) -> Result<Vec<String>, Error> {
        let (output, selection) = self.select(task, key, element)?;
        if selection == Selection::All {
            self.budget.add_work(output.tasks() as usize)?;
        }

        let mut items = Vec::new();
        let mut bytes = 0;
        for segment in output.segments(selection)? {
            for value in output.inline(segment)? {
                // A run may have megabytes of outputs, so stop copying at a limit.
                bytes += value.len() + 1;
                if element == Element::Each {
                    self.budget.add_work(PIECE_WORK + value.len())?;
                } else if bytes > TEXT_BYTES_MAX + 1 {
                    return Err(Error::TextTooLong);
                }
                items.push(value.clone());
            }
        }
        Ok(items)
    }

    /// Finds the output `key` of the upstream task named `task`, and the values of it that `element` refers
    /// to.
    fn select<'k>(
        &self,
        task: &str,
        key: &'k str,
        element: Element,
    ) -> Result<(StepOutput<'k>, Selection), Error>
    where
        'a: 'k,
    {
        let missing = || outputs::Error::NotWritten { task: task.to_owned(), key: key.to_owned() };
        let source = self.state.spec_record(self.run.spec).resolve(self.spec, task).ok_or_else(missing)?;
        self.budget.add_work(usize::from(source))?;

        let output = self.step_output(source, key);

        // If this array follows the source array index by index, a reference means the source task with this
        // task's own index, not the whole array.
        let is_own_item = self.state.spec_record(self.run.spec).reads_own_item(self.step.position, source);
        let selection = match (element, &self.spec.count) {
            (Element::At(at), _) if is_own_item => {
                Selection::Value(Position { task: self.index, value: at as usize })
            }
            _ if is_own_item => output.item(self.index),
            (Element::All | Element::Each, _) => Selection::All,
            (Element::At(index), _) => output.select(index)?,
            // This array has one task for each value of the source's output `counted`, and `[index]` selects
            // the corresponding value of `key`. If the source's tasks wrote `a, b` and `c`, task 2 here
            // stands for `c`, and gets the first value that the second source task wrote for `key`.
            (Element::OwnIndex, Count::LengthOf { task, key: counted }) if *task == source => {
                Selection::Value(self.own_position(self.step_output(source, counted))?)
            }
            (Element::OwnIndex, _) => output.select(self.index)?,
        };
        Ok((output, selection))
    }

    /// Finds the value of `counted` that this task stands for.
    pub(super) fn own_position(&self, counted: StepOutput<'_>) -> Result<Position, Error> {
        self.budget.add_work(counted.position_reads() as usize)?;
        Ok(counted.position(self.index)?)
    }

    pub(super) fn step_output<'k>(&self, position: u16, key: &'k str) -> StepOutput<'k>
    where
        'a: 'k,
    {
        StepOutput::new(self.state, self.state.step(self.run.step(position)), key).with_loaded(self.loaded)
    }

    /// Replaces a value that has to be loaded from a large list with `placeholder`, and records its location.
    ///
    /// The agent then requests the complete launch spec, which a server builds with `loaded` set. The error
    /// is kept in that second pass, and for a control task, which has no agent to make the request.
    pub(super) fn or_defer<T>(
        &self,
        value: Result<T, Error>,
        placeholder: impl FnOnce() -> T,
    ) -> Result<T, Error> {
        match value {
            Err(Error::Output(outputs::Error::NotLoaded { at, .. }))
                if self.attempt.is_some() && self.loaded.is_none() =>
            {
                let mut deferred = self.deferred.borrow_mut();
                deferred.insert(at);
                if deferred.len() > DEFERRED_MAX {
                    return Err(Error::TooManyLookups { max: DEFERRED_MAX });
                }
                Ok(placeholder())
            }
            value => value,
        }
    }

    /// Builds a file whose source is `output` or `outputs`.
    pub(super) fn output_file(
        &self,
        file: &'a TaskFile,
        directory: bool,
        unpack: bool,
    ) -> Result<LaunchFile, Error> {
        let text = self.or_defer(self.inline_text(file, directory), || None);
        let Some(text) = self.default_if_running(text)? else {
            // The agent requests the values separately.
            let source = FileSource::Output { directory, unpack };
            return Ok(LaunchFile { path: file.path.clone(), executable: file.executable, source });
        };

        if unpack {
            return Err(Error::NotAFile { path: file.path.clone() });
        }

        self.budget.add_bytes(text.len())?;
        let path = if directory { format!("{}/{VALUES_FILE}", file.path) } else { file.path.clone() };
        Ok(LaunchFile { path, executable: file.executable, source: FileSource::Text(text) })
    }

    /// Returns the text of a file, unless the agent has to request its values.
    fn inline_text(&self, file: &'a TaskFile, directory: bool) -> Result<Option<String>, Error> {
        let end = if directory { "\n" } else { "" };
        let Some((output, selection)) = self.selection_of(file)? else {
            let value = self.value(&Variable::TaskValue)?;
            return Ok(Some(if directory { to_line(&Variable::TaskValue, value)? } else { value }));
        };

        if selection == Selection::All && output.tasks() > INLINE_TASKS_MAX {
            return Ok(None);
        }
        self.budget.add_work(INLINE_TASKS_MAX as usize)?;

        // The limit covers all files together, so that they leave room in the smallest budget.
        let mut text = String::new();
        let bytes_max = INLINE_BYTES_MAX / self.spec.files.len();
        for segment in Self::file_values(file, output, selection)? {
            let Ok(values) = output.inline(segment) else { return Ok(None) };
            for value in values {
                if text.len() + value.len() > bytes_max || segment.outputs.file(value).is_some() {
                    return Ok(None);
                }
                text.extend([value.as_str(), end]);
            }
        }
        Ok(Some(text))
    }

    /// Resolves a file's reference. Returns `None` for a `task.value` that does not come from an output.
    pub(in crate::runs::assignment) fn selection_of(
        &self,
        file: &'a TaskFile,
    ) -> Result<Option<(StepOutput<'a>, Selection)>, Error> {
        match (file.template().output_reference(), &self.spec.count) {
            (Some(Variable::Output { task, key, element }), _) => self.select(task, key, *element).map(Some),
            (_, Count::LengthOf { task, key }) => {
                let output = self.step_output(*task, key);
                let position = self.own_position(output)?;
                Ok(Some((output, Selection::Value(position))))
            }
            _ => Ok(None),
        }
    }

    /// Returns a file's values, of which there must be exactly one unless it is a directory.
    pub(in crate::runs::assignment) fn file_values(
        file: &TaskFile,
        output: StepOutput<'a>,
        selection: Selection,
    ) -> Result<Segments<'a>, Error> {
        if matches!(file.content, FileContent::Output { directory: false, .. }) {
            let count: usize = output.segments(selection)?.map(|segment| segment.count()).sum();
            if count != 1 {
                return Err(Error::NotOneValue { path: file.path.clone(), count });
            }
        }

        match output.segments(selection) {
            // A task whose failure the reader tolerates contributes no values, just as in an array.
            Err(outputs::Error::NotSucceeded { .. }) => Ok(output.segments(Selection::Nothing)?),
            segments => Ok(segments?),
        }
    }
}
