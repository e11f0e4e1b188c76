//! The strings of a spec that expand no variables. One of Berth's variables in such a string is a mistake, which would
//! otherwise pass as text (`docs/design/jobs.md#substitution`).
//!
//! Strings with a grammar of their own, such as names and schedules, are not listed, because that grammar rejects a
//! variable. A test in `berth-spec` tries one in every string of the schema.

use berth_transfer_spec::definition::{self, Kind};

use super::template::{Piece, Template, find_variable};
use super::{HealthCheck, JobSpec, OptionValue, ProgramSpec, ServiceTask, TaskSpec, Transfer};

/// A variable in a string that does not expand it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`${{{variable}}}` would not be expanded here")]
pub struct UnexpandedVariable {
    /// The field as written in a spec, relative to its task if it has one.
    pub field: String,
    /// The variable without its braces.
    pub variable: String,
}

/// Looks for the first variable in some strings.
#[derive(Default)]
struct Search(Option<UnexpandedVariable>);

impl Search {
    fn add(&mut self, field: &str, texts: impl IntoIterator<Item = impl AsRef<str>>) {
        if self.0.is_none() {
            let variable = texts.into_iter().find_map(|text| find_variable(text.as_ref()).map(str::to_owned));
            self.0 = variable.map(|variable| UnexpandedVariable { field: field.to_owned(), variable });
        }
    }

    fn add_transfer(&mut self, transfer: &Transfer) {
        for option in definition::all() {
            let group = option.group().map(|group| transfer.options.get(group.name));
            let value =
                group.map_or_else(|| transfer.options.get(option.name), |group| group?.get(option.name));
            let Some(value) = value else { continue };

            let field = format!("transfer.{}", option.path());
            match option.kind {
                Kind::Text | Kind::List | Kind::Patterns => self.add_option(&field, value),
                Kind::Map => {
                    self.add(&field, value.as_map().iter().flat_map(|map| map.iter()).map(|(key, _)| key))
                }
                Kind::Lookups => {
                    let lookups = value.as_list().unwrap_or_default().iter();
                    let columns = lookups.flat_map(|lookup| [lookup.get("by"), lookup.get("take")]).flatten();
                    columns.for_each(|columns| self.add_option(&field, columns));
                }
                Kind::Bool
                | Kind::Choice(_)
                | Kind::Integer { .. }
                | Kind::Size
                | Kind::Duration
                | Kind::Template => {}
            }
        }
    }

    /// Adds the literal text of a string or a list.
    fn add_option(&mut self, field: &str, value: &OptionValue) {
        let items = value.as_list().unwrap_or(std::slice::from_ref(value));
        let pieces = items.iter().filter_map(OptionValue::as_text).flat_map(Template::pieces);
        self.add(field, pieces.filter_map(Piece::text));
    }

    fn add_service(&mut self, service: &ServiceTask) {
        if let HealthCheck::Http { path, host, .. } = &service.health.check {
            self.add("health.http", [path]);
            self.add("health.host", host);
        }
        self.add("metrics.path", service.metrics.iter().map(|metrics| &metrics.path));
    }

    fn add_placement(&mut self, task: &TaskSpec) {
        for constraint in &task.constraints {
            self.add("constraints", constraint.values.iter().chain([&constraint.attribute]));
        }
        if let Some(spread) = &task.placement.spread {
            self.add("spread", spread.shares.keys().chain([&spread.over]));
        }
    }
}

impl TaskSpec {
    /// Returns the first variable that the task would keep as text.
    pub fn unexpanded_variable(&self) -> Option<UnexpandedVariable> {
        let mut search = Search::default();
        search.add_placement(self);
        search.add("volumes", self.volumes.iter().map(|volume| &volume.path));
        search.add("files", self.files.iter().map(|file| &file.path));
        search.add("security.devices", &self.security.devices);
        search.add("container.entrypoint", self.container.entrypoint.iter().flatten());
        search.add("container.work_dir", &self.container.work_dir);
        search.add("container.tmpfs", &self.container.tmpfs);
        self.service.iter().for_each(|service| search.add_service(service));

        match &self.program {
            ProgramSpec::Python { python, .. } => {
                let (name, text) = python.entry.field();
                search.add(&format!("python.{name}"), [text]);
                search.add("python.requirements", &python.requirements);
                search.add("python.dependencies", &python.dependencies);
                if let Some(index) = &python.index {
                    search.add("python.index", index.username.iter().chain([&index.url]));
                }
            }
            ProgramSpec::Fake(fake) => search.add("fake.output", [&fake.output]),
            ProgramSpec::Transfer(transfer) => search.add_transfer(transfer),
            ProgramSpec::Exec { .. }
            | ProgramSpec::Container { .. }
            | ProgramSpec::Wait(_)
            | ProgramSpec::Remote(_)
            | ProgramSpec::Sql(_)
            | ProgramSpec::Control(_) => {}
        }
        search.0
    }

    /// Returns a variable that keeps the task from ever being placed, because no node has it as an attribute.
    pub fn unexpanded_constraint(&self) -> Option<UnexpandedVariable> {
        let mut search = Search::default();
        search.add_placement(self);
        search.0
    }
}

impl JobSpec {
    /// Returns the first variable outside the tasks that the job would keep as text. Descriptions may mention variables.
    pub(super) fn unexpanded_variable(&self) -> Option<UnexpandedVariable> {
        let mut search = Search::default();
        search.add("owner", [&self.metadata.owner]);
        search.add(
            "leader.lock",
            self.service.iter().filter_map(|service| Some(&service.leader.as_ref()?.lock)),
        );
        search.0
    }
}
