//! Resolves template variables for one attempt.

use berth_types::assignment::SECRET_DELIMITER;
use berth_types::job_spec::Count;
use berth_types::job_spec::template::{Element, Variable};
use berth_types::time::window::Grid;

use super::LaunchContext;
use crate::assignment::{Error, TEXT_BYTES_MAX};

impl LaunchContext<'_> {
    pub(super) fn value(&self, variable: &Variable) -> Result<String, Error> {
        Ok(match variable {
            Variable::Tenant => self.tenant.to_owned(),
            Variable::JobName => self.job.to_owned(),
            Variable::RunId => self.run.id.to_string(),
            Variable::RunDir => self.run_dir(),
            Variable::RunLogicalDate => self.run.logical_date.rfc3339(),
            Variable::RunDate => {
                (self.format_date)(self.run.timezone.as_ref().map_or("", |zone| zone), self.run.logical_date)
            }
            Variable::WindowStart => self.format_window(|grid, number| grid.start(number).rfc3339())?,
            Variable::WindowEnd => self.format_window(|grid, number| grid.start(number + 1).rfc3339())?,
            Variable::Window(format) => self.format_window(|grid, number| grid.render(format, number))?,
            Variable::TaskName => self.spec.name.clone(),
            Variable::TaskIndex => self.task.index.to_string(),
            Variable::TaskCount => self.step.size.to_string(),
            Variable::TaskValue => self.own_value()?,
            Variable::Attempt => self.attempt.number.to_string(),
            Variable::NodeName => self.node.name.clone(),
            Variable::Param(name) => self.param(name)?,
            Variable::Secret(name) => format!("{SECRET_DELIMITER}{name}{SECRET_DELIMITER}"),
            Variable::Output { task, key, element } => self.output(task, key, *element)?,
        })
    }

    fn format_window(&self, text: impl FnOnce(Grid<'_>, u32) -> String) -> Result<String, Error> {
        let window = self.run.target.as_ref().ok_or(Error::NoWindow)?.window;
        Ok(text(self.state.grid(window.dataset), window.number))
    }

    /// Resolves `task.value`: the element of the spec's `count` list at this task's index.
    fn own_value(&self) -> Result<String, Error> {
        let missing = || Error::NoTaskValue { task: self.spec.name.clone() };
        match &self.spec.count {
            Count::Each(values) => {
                let value = usize::try_from(self.task.index).ok().and_then(|index| values.get(index));
                value.cloned().ok_or_else(missing)
            }
            Count::LengthOf { task, key } => {
                let source = &self.state.spec(self.run.spec).tasks[usize::from(*task)].name;
                self.output(source, key, Element::OwnIndex)
            }
            Count::Single | Count::Fixed(_) => Err(missing()),
        }
    }

    /// Returns the run's value for a parameter, or the parameter's default.
    pub(super) fn param(&self, name: &str) -> Result<String, Error> {
        if let Some(value) = self.run.params.as_ref().and_then(|params| params.get(name)) {
            return Ok(value.clone());
        }
        let params = &self.state.spec(self.run.spec).params;
        let default = params.iter().find(|param| param.name == name).and_then(|param| param.default.as_ref());
        let missing = || Error::NoParam { name: name.to_owned() };
        default.ok_or_else(missing)?.render(|variable| match variable {
            // A default cannot reference another parameter, so the recursion terminates.
            Variable::Param(_) | Variable::Secret(_) | Variable::Output { .. } => Err(missing()),
            plain => self.value(plain),
        })
    }

    /// Resolves an output of an upstream task. If that task is an array, the values from all its indexes are
    /// concatenated in order.
    fn output(&self, task: &str, key: &str, element: Element) -> Result<String, Error> {
        let missing = || Error::NoOutput { task: task.to_owned(), key: key.to_owned() };
        let (position, _) = self.state.spec(self.run.spec).task(task).ok_or_else(missing)?;
        let source = self.state.step(self.run.step(position));
        let mut values = self.state.outputs_of(source).flat_map(|outputs| outputs.values(key));
        let at = match element {
            Element::All => {
                // An upstream array of size 0 has no tasks, so its missing output is not an error.
                let Some(first) = values.next() else {
                    return if source.size == 0 { Ok(String::new()) } else { Err(missing()) };
                };
                let mut text = first.clone();
                for value in values {
                    text.push(' ');
                    text.push_str(value);
                    // A run may have megabytes of outputs, so stop copying at the limit.
                    if text.len() > TEXT_BYTES_MAX {
                        return Err(Error::TextTooLong);
                    }
                }
                return Ok(text);
            }
            Element::At(at) => at,
            Element::OwnIndex => self.task.index,
        };
        let skipped = usize::try_from(at).unwrap_or(usize::MAX);
        if let Some(value) = values.nth(skipped) {
            return Ok(value.clone());
        }
        match self.state.outputs_of(source).map(|outputs| outputs.values(key).len()).sum() {
            0 => Err(missing()),
            values => Err(Error::NoValue { task: task.to_owned(), key: key.to_owned(), index: at, values }),
        }
    }
}
