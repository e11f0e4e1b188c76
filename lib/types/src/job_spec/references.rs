//! Values that a spec takes from outside its run: the tenant's variables, and the job's previous success.
//!
//! Both are fixed for each run, so all of its tasks and retries see the same (`docs/design/jobs.md#run-values`).

use std::collections::BTreeSet;
use std::fmt;

use super::template::{Piece, Template, Variable, is_word};
use super::{Data, JobSpec, Predicate, ProgramSpec, TaskRole, TaskSpec, Values};
use crate::encoding::canonical::canonical;
use crate::time::date_math::DateExpression;

/// The maximum length of a variable's value, in bytes.
pub const VARIABLE_BYTES_MAX: usize = 16 * 1024;
/// The maximum number of variables that one job uses. Each of its runs copies their values.
pub(super) const VARIABLES_USED_MAX: usize = 200;
/// The maximum size of the outputs that one task leaves for the job's next run, in bytes.
pub const KEPT_OUTPUT_BYTES_MAX: usize = 16 * 1024;
/// The maximum number of different outputs that a job reads from its previous success.
pub(super) const KEPT_OUTPUTS_MAX: usize = 64;

/// Separates a value of the previous success from its default, as in a shell (POSIX, section 2.6.2).
const DEFAULT_SEPARATOR: &str = ":-";

/// `previous.VALUE:-DEFAULT`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Previous {
    pub value: PreviousValue,
    /// The text that stands in while there is no such value.
    pub default: String,
}

canonical!(Previous { 1: value, 2: default });

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PreviousValue {
    /// `date` or `logical_date`, with the operations and formats of `run.date`.
    Date(DateExpression),
    /// `tasks.NAME.outputs.KEY`, with the task's full name.
    Output { task: String, key: String },
}

canonical!(enum PreviousValue { 1: Date(expression), 2: Output { 1: task, 2: key } });

impl Previous {
    /// Parses what follows `previous.`.
    pub(super) fn parse(text: &str) -> Option<Previous> {
        let (name, default) = text.split_once(DEFAULT_SEPARATOR)?;
        if default.contains("${") {
            return None;
        }

        let value = match name.strip_prefix("tasks.") {
            Some(output) => {
                let (task, key) = output.rsplit_once(".outputs.")?;
                if !task.split('.').all(is_word) || !is_word(key) {
                    return None;
                }
                PreviousValue::Output { task: task.to_owned(), key: key.to_owned() }
            }
            None => PreviousValue::Date(DateExpression::parse_any(&format!("run.{name}"))?),
        };
        Some(Previous { value, default: default.to_owned() })
    }
}

impl fmt::Display for Previous {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.value {
            PreviousValue::Date(expression) => {
                f.write_str(&expression.to_string().replacen("run", "previous", 1))?
            }
            PreviousValue::Output { task, key } => write!(f, "previous.tasks.{task}.outputs.{key}")?,
        }
        write!(f, "{DEFAULT_SEPARATOR}{}", self.default)
    }
}

/// What the runs of a spec need from outside.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct References {
    pub variables: BTreeSet<String>,
    pub uses_previous: bool,
    /// The positions of the entries of `tasks` that use the previous success, also through a parameter's default.
    pub previous_readers: Vec<u16>,
    /// The outputs that are read from the previous success, as a task's name and a key.
    pub previous_outputs: BTreeSet<(String, String)>,
}

impl References {
    /// Returns `None` if the spec needs nothing.
    pub fn of(spec: &JobSpec) -> Option<References> {
        let mut found = References::default();
        for variable in spec.templates().flat_map(Template::variables) {
            match variable {
                Variable::Var(name) => _ = found.variables.insert(name.clone()),
                Variable::Previous(previous) => {
                    found.uses_previous = true;
                    if let PreviousValue::Output { task, key } = &previous.value {
                        found.previous_outputs.insert((task.clone(), key.clone()));
                    }
                }
                _ => {}
            }
        }

        let conditions = spec.tasks.iter().filter_map(|task| task.flow.condition.as_ref());
        found.variables.extend(conditions.flat_map(Predicate::variables).map(str::to_owned));
        if found.uses_previous {
            found.previous_readers = previous_readers(spec);
        }
        (found != References::default()).then_some(found)
    }
}

fn previous_readers(spec: &JobSpec) -> Vec<u16> {
    let is_previous = |variable: &Variable| matches!(variable, Variable::Previous(_));
    let params = spec
        .params
        .iter()
        .filter(|param| param.default.iter().flat_map(Template::variables).any(is_previous));
    let params = BTreeSet::from_iter(params.map(|param| param.name.as_str()));

    let reads = |task: &TaskSpec| {
        // A program finds every parameter in its environment.
        let is_program = matches!(
            task.program,
            ProgramSpec::Exec { .. }
                | ProgramSpec::Container { .. }
                | ProgramSpec::Python { .. }
                | ProgramSpec::Fake(_)
        );
        let mut variables = task.templates().flat_map(Template::variables);
        (is_program && !params.is_empty())
            || variables.any(|variable| {
                is_previous(variable) || variable.param().is_some_and(|name| params.contains(name))
            })
    };
    let readers = (0u16..).zip(&spec.tasks).filter(|(_, task)| task.role == TaskRole::Main && reads(task));
    readers.map(|(position, _)| position).collect()
}

impl JobSpec {
    /// Returns the templates of the tasks, and those of the job itself.
    pub fn templates(&self) -> impl Iterator<Item = &Template> {
        let defaults = self.params.iter().flat_map(|param| &param.default);
        let uris = self.data.iter().flat_map(Data::uris).map(|uri| &uri.0);
        let watched = self.events.iter().flat_map(|events| &events.files);
        let recipients = self.notify.iter().flatten().flat_map(|rule| &rule.to);
        self.tasks
            .iter()
            .flat_map(TaskSpec::templates)
            .chain(defaults)
            .chain(uris)
            .chain(watched)
            .chain(recipients)
    }
}

impl Template {
    /// Returns the names of the tenant's variables that the template uses.
    pub fn tenant_variables(&self) -> impl Iterator<Item = &String> {
        self.variables()
            .filter_map(|variable| if let Variable::Var(name) = variable { Some(name) } else { None })
    }

    /// Replaces the tenant's variables with their values. One that has none stays.
    #[must_use]
    pub fn with_variables(&self, values: &Values) -> Template {
        let replace = |piece: &Piece| match piece {
            Piece::Variable(Variable::Var(name)) | Piece::Raw(Variable::Var(name))
                if let Some(value) = values.get(name) =>
            {
                Piece::Text(value.clone())
            }
            other => other.clone(),
        };
        self.pieces().iter().map(replace).collect()
    }
}

#[cfg(test)]
mod tests {
    use crate::job_spec::template::Template;

    #[test]
    fn references_are_written_as_they_were_read() {
        for text in [
            "${vars.Bucket_2}",
            "${raw:vars.schema}",
            "${previous.date:-2020-01-01}",
            "${previous.logical_date:-1970-01-01T00:00:00Z}",
            "${previous.logical_date-1h:%H:%M:-}",
            "${previous.date/M:%-m:--1}",
            "${previous.tasks.etl.load.outputs.max_id:-0}",
        ] {
            assert_eq!(Template::parse(text).unwrap().to_string(), text);
        }
    }

    #[test]
    fn previous_success_needs_a_literal_default() {
        for text in ["${previous.date}", "${previous.id:-}", "${previous.date:-${run.date}}", "${vars.a.b}"] {
            assert!(Template::parse(text).is_err(), "{text}");
        }
    }
}
