//! Renders what an attempt runs for display. The state machine cannot decrypt secrets, so they stay references.

use berth_substitution::Syntax;
use berth_types::assignment::Program;
use berth_types::id::{AttemptHandle, StepHandle};
use berth_types::job_spec::template::{Piece, Template};
use berth_types::job_spec::{OptionTree, OptionValue, ProgramSpec, PythonEntry};

use super::context::LaunchContext;
use super::{DateFormatter, Error};
use crate::State;
use crate::runs::retention::expand_done_task;

/// The templates of a task, rendered for one attempt.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Description {
    pub command: Vec<String>,
    /// The image, or the settings of a built-in task.
    pub settings: Vec<(String, String)>,
    /// The environment variables that the spec sets.
    pub env: Vec<(String, String)>,
    /// Whether the run was retried after the attempt, which can change its spec and outputs.
    pub retried_since: bool,
}

/// Describes a live or finished attempt of the task at `index`.
///
/// # Errors
/// Fails if a variable has no value, as it does when the attempt is launched.
pub fn describe(
    state: &State,
    step: StepHandle,
    index: u32,
    attempt: AttemptHandle,
    format_date: DateFormatter,
) -> Result<Description, Error> {
    if let Some(attempt) = state.tables().attempts().get(attempt) {
        return LaunchContext::new(state, attempt, format_date).describe();
    }

    // The task has been compacted, so its records must be rebuilt.
    let (task, attempt) = expand_done_task(state, step, index).ok_or(Error::Deleted)?;
    LaunchContext::of_task(state, &task, &attempt, format_date).describe()
}

impl LaunchContext<'_> {
    fn describe(&self) -> Result<Description, Error> {
        let (command, image) = match self.program()? {
            Program::Exec { command } => (command, None),
            Program::Container { command, image } => (command, Some(image)),
            Program::Python { python, args } => {
                let entry = match python.entry {
                    PythonEntry::Script(path) => vec![path],
                    PythonEntry::Module(name) => vec!["-m".to_owned(), name],
                    PythonEntry::Code(text) => vec!["-c".to_owned(), text],
                };
                ([vec!["python3".to_owned()], entry, args].concat(), None)
            }
            Program::Fake { .. } | Program::Transfer => (Vec::new(), None),
        };

        let mut settings = self.builtin_settings()?;
        settings.extend(image.map(|image| ("image".to_owned(), image)));

        let mut env = Vec::new();
        for (name, value) in &self.spec.env {
            env.push(self.entry(name, value)?);
        }

        let retried_since = match (&self.run.retries, self.attempt) {
            (Some(retries), Some(attempt)) => retries.at > attempt.placed,
            _ => false,
        };
        let entrypoint = self.entrypoint().unwrap_or_default();
        Ok(Description { command: [entrypoint, command].concat(), settings, env, retried_since })
    }

    fn builtin_settings(&self) -> Result<Vec<(String, String)>, Error> {
        match &self.spec.program {
            ProgramSpec::Transfer(transfer) => {
                let mut entries = vec![self.entry("from", &transfer.from)?, self.entry("to", &transfer.to)?];
                entries.extend(self.option_entries("", &transfer.options)?);
                if let Some(only) = &transfer.only {
                    entries.push(("only".to_owned(), only.as_str().to_owned()));
                }
                Ok(entries)
            }
            ProgramSpec::Wait(wait) => wait
                .conditions
                .iter()
                .map(|condition| self.entry(condition.kind.as_str(), &condition.subject))
                .collect(),
            ProgramSpec::Remote(remote) => self.option_entries("", &remote.settings),
            ProgramSpec::Sql(sql) => {
                let mut entries = vec![("connection".to_owned(), sql.connection.clone())];
                for statement in &sql.statements {
                    entries.push(self.entry("statement", statement)?);
                }
                Ok(entries)
            }
            ProgramSpec::Python { python, .. } => {
                let file = python.dependencies.iter().map(|path| ("dependencies", path));
                let requirements = python.requirements.iter().map(|text| ("requirement", text));
                let index = python.index.iter().map(|index| ("index", &index.url));
                let settings = file.chain(requirements).chain(index);
                Ok(settings.map(|(name, value)| (name.to_owned(), value.clone())).collect())
            }
            ProgramSpec::Exec { .. }
            | ProgramSpec::Container { .. }
            | ProgramSpec::Fake(_)
            | ProgramSpec::Control(_) => Ok(Vec::new()),
        }
    }

    /// Lists options by their paths, such as `rows.mode`. The items of a list share its path.
    fn option_entries(&self, prefix: &str, options: &OptionTree) -> Result<Vec<(String, String)>, Error> {
        let mut entries = Vec::new();
        for (key, value) in options.iter() {
            self.add_option(&format!("{prefix}{key}"), value, &mut entries)?;
        }
        Ok(entries)
    }

    fn add_option(
        &self,
        path: &str,
        value: &OptionValue,
        entries: &mut Vec<(String, String)>,
    ) -> Result<(), Error> {
        match value {
            OptionValue::Bool(flag) => entries.push((path.to_owned(), flag.to_string())),
            OptionValue::Number(number) => entries.push((path.to_owned(), number.to_string())),
            OptionValue::Text(template) => entries.push(self.entry(path, template)?),
            OptionValue::List(items) => {
                items.iter().try_for_each(|item| self.add_option(path, item, entries))?
            }
            OptionValue::Map(tree) => entries.extend(self.option_entries(&format!("{path}."), tree)?),
        }
        Ok(())
    }

    fn entry(&self, name: &str, template: &Template) -> Result<(String, String), Error> {
        let render = |piece: &Piece| match piece {
            Piece::Variable(variable) | Piece::Raw(variable) if variable.stored_secret().is_some() => {
                Ok(format!("${{{variable}}}"))
            }
            piece => self.render(&Template::from(piece.clone()), Syntax::Verbatim),
        };
        Ok((name.to_owned(), template.pieces().iter().map(render).collect::<Result<_, _>>()?))
    }
}
