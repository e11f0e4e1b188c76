//! The parser's entry point: turns a document into a `JobSpec` or a report of all its errors.
//!
//! A job spec passes through these stages, which collect diagnostics instead of stopping at the first error:
//!
//! 1. The text is parsed as YAML, into a tree in which every value has its location.
//! 2. The tree is rewritten to replace `${spec.dir}`, to expand `duckdb` tasks and to copy `defaults` into the tasks.
//! 3. The tree is read into typed fields, and all services, groups and handlers become one list of tasks.
//! 4. The fields are checked against each other, and the `JobSpec` is built.
//! 5. The built job is checked with the same rules that the server applies.
//!
//! A `JobSpec` has no locations, so `Parsed` keeps the tree, in which later errors are located by field path.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use berth_types::job_spec::rules::Violation;
use berth_types::job_spec::{JobSpec, TaskSpec};
use berth_types::name::pluralize;

use crate::build::implicit_tasks::merge_handlers;
use crate::build::service::Services;
use crate::build::{self, data};
use crate::check::{check, check_expansion};
use crate::code::Code;
use crate::diagnostic::wording::{escape, quote};
use crate::diagnostic::{Diagnostic, Report};
use crate::fields::JobFields;
use crate::reader::Reader;
use crate::shape::{Shape, job};
use crate::syntax::source::{self, Origin, Source, Span};
use crate::syntax::tree::{Node, Value};
use crate::syntax::yaml::{self, Documents};
use crate::write::count_field;
use crate::{defaults, duckdb, injection, jinja, spec_dir};

/// A successfully parsed spec.
#[derive(Debug)]
pub struct Parsed {
    pub job: JobSpec,
    pub source: Source,
    /// Diagnostics that do not prevent submission.
    pub warnings: Vec<Diagnostic>,
    root: Arc<Node>,
}

/// Parses a spec. `name` identifies the document in messages, and is usually a file name.
///
/// # Errors
/// If the text is invalid, returns a report of all diagnostics, in source order.
pub fn parse(text: &[u8], name: &str) -> Result<Parsed, Report> {
    parse_generated(text, name, None, BTreeMap::new())
}

/// Parses a spec in which `${spec.dir}` stands for the absolute path `dir`.
///
/// # Errors
/// The same as for [`parse()`].
pub fn parse_in(text: &[u8], name: &str, dir: &Path) -> Result<Parsed, Report> {
    parse_generated(text, name, Some(dir), BTreeMap::new())
}

/// Parses a spec that a program has generated. Reports show the `origins` of its lines, which are numbered from 1.
///
/// # Errors
/// The same as for [`parse()`].
pub fn parse_generated(
    text: &[u8],
    name: &str,
    dir: Option<&Path>,
    origins: BTreeMap<u32, Origin>,
) -> Result<Parsed, Report> {
    let mut source = source::decode(text, name).map_err(|error| {
        let (source, error) = *error;
        Report::new(source, vec![error])
    })?;
    source.set_origins(origins);

    let documents = yaml::read(&source);
    let mut reader = Reader::new(&source);
    let job = read(&documents, dir, &mut reader);
    let failed = reader.has_errors();
    let diagnostics = reader.into_diagnostics();
    let report = Report::new(source, diagnostics);

    if failed {
        return Err(report);
    }

    let (job, root) = job.expect("failing to build a spec must report an error");
    let parsed = Parsed { job, source: report.source, warnings: report.diagnostics, root }.with_lints();

    let errors = parsed.check_job();
    if !errors.is_empty() {
        return Err(parsed.report(errors));
    }
    Ok(parsed)
}

/// Returns true if a document is meant to be a job spec, valid or not, and false if it has another purpose.
pub fn is_spec(text: &[u8]) -> bool {
    const API_GROUP: &str = "berth/";
    let declares_job = |root: &Arc<Node>| {
        let version = root.get("apiVersion").and_then(|node| node.scalar());
        version.is_some_and(|version| version.text.starts_with(API_GROUP))
    };

    match source::decode(text, "").map(|source| yaml::read(&source)) {
        Ok(documents) if documents.problems.is_empty() => documents.roots.iter().any(declares_job),
        _ => berth_text::decode_lossy(text).contains(job::API_VERSION),
    }
}

/// Returns the report that [`parse`] would produce for a document larger than
/// [`crate::limits::TEXT_BYTES_MAX`], for callers that stop reading early. `bytes` is the document size, if
/// known.
pub fn too_long(name: &str, bytes: Option<u64>) -> Report {
    Report::new(Source::new(name, ""), vec![source::too_long(bytes)])
}

/// Returns the job, and its document with the defaults applied.
fn read(documents: &Documents, dir: Option<&Path>, reader: &mut Reader<'_>) -> Option<(JobSpec, Arc<Node>)> {
    for problem in &documents.problems {
        reader.report(problem.clone());
    }

    if let [_, second, ..] = documents.roots.as_slice() {
        let message = format!(
            "found {}, but a spec must contain exactly one job",
            pluralize(documents.roots.len(), "document")
        );
        let diagnostic = Diagnostic::new(Code::WrongDocument, second.span, message);
        reader.report(diagnostic.help("put each job in its own file"));
    }

    let Some(root) = documents.roots.first() else {
        if documents.problems.is_empty() {
            reader.report(wrong_document(Span::START, "the document is empty"));
        }
        return None;
    };
    if !matches!(root.value, Value::Map(_)) {
        if documents.problems.is_empty() {
            reader.report(wrong_document(root.span, &format!("the document is {}", root.describe())));
        }
        return None;
    }

    if job::is_foreign(root) {
        job::report_foreign(root, reader);
        return None;
    }
    if let Some(todo) = root.get(job::TODO) {
        reader.inside(job::TODO, |reader| job::report_todo(todo, reader));
        return None;
    }

    let root = &match dir {
        Some(dir) => spec_dir::expand(root, dir, reader)?,
        None => Arc::clone(root),
    };
    let (root, mut fields, services) = if job::is_service(root) {
        let (fields, services) = Services::read_document(root, reader)?;
        (Arc::clone(root), fields, services)
    } else {
        let root = defaults::apply(&duckdb::expand(root, reader)?, reader)?;
        let mut fields = JobFields::read(&root, reader)?;
        let services = Services::extract(&mut fields, reader);
        (root, fields, services)
    };

    build::groups::flatten(&mut fields, reader)?;
    check_expansion(&fields, reader)?;
    merge_handlers(&mut fields);
    let graph = check(&fields, reader)?;
    if reader.has_errors() {
        return None;
    }

    let job = services.attach(build::job(&fields, &graph)?)?;
    data::check(&fields, &job, reader);
    Some((job, root))
}

/// Returns the path from `parent` to the task with this full name in one of its lists.
fn find_task(parent: &Node, list: &str, task: &str) -> Option<String> {
    let Value::List(items) = &parent.get(list)?.value else { return None };
    let (name, member) = match task.split_once('.') {
        Some((group, member)) => (group, Some(member)),
        None => (task, None),
    };

    let index = items.iter().position(|item| {
        item.get("name").and_then(|name| name.scalar()).is_some_and(|own| own.text == name)
    })?;

    match member {
        None => Some(format!("{list}[{index}]")),
        Some(member) => Some(format!("{list}[{index}].{}", find_task(&items[index], "tasks", member)?)),
    }
}

fn wrong_document(span: Span, what: &str) -> Diagnostic {
    Diagnostic::new(Code::WrongDocument, span, format!("{what}; expected a {} spec", job::API_VERSION))
        .help("start the spec with `apiVersion: berth/v1`, `kind: Job` and `name: ...`")
}

impl Parsed {
    /// Adds the warnings that need the built job.
    fn with_lints(mut self) -> Parsed {
        self.warnings.extend(injection::warnings(&self));
        self.warnings.extend(jinja::warnings(&self.root, &self.source));

        // A report puts its diagnostics in source order.
        let Report { source, diagnostics: warnings, .. } = Report::new(self.source, self.warnings);
        Parsed { source, warnings, ..self }
    }

    /// Returns the errors that show only in the built job.
    fn check_job(&self) -> Vec<Diagnostic> {
        let mut errors = Vec::new();
        for task in &self.job.tasks {
            errors.extend(self.check_secret_exposure(task));
            errors.extend(self.check_sharding(task));
        }

        if errors.is_empty() {
            errors.extend(self.check_rules());
        }
        errors
    }

    /// Returns an error if the task uses a secret in a field that would expose it.
    fn check_secret_exposure(&self, task: &TaskSpec) -> Option<Diagnostic> {
        let why = task.secret_error()?;
        let path = self.source_path(task, "name");
        let message = format!("task {} would expose a secret", quote(&task.name));
        Some(self.diagnostic_at(Code::IllegalValue, &path, message).why(why))
    }

    /// Returns an error if the task is an array whose work cannot be divided.
    fn check_sharding(&self, task: &TaskSpec) -> Option<Diagnostic> {
        let why = task.shard_error()?;
        let path = self.task_path(&task.name, count_field(&self.job, &task.count)).unwrap_or_default();
        let message = format!("every task of {} would run the same command", quote(&task.name));
        Some(self.diagnostic_at(Code::IllegalValue, &path, message).why(why))
    }

    /// Applies the rules that the server applies, so that a spec that parses breaks none of them.
    fn check_rules(&self) -> Option<Diagnostic> {
        let Violation { task, field, message } = self.job.validate().err()?;
        let (path, subject) = match task.map(|position| &self.job.tasks[position]) {
            Some(task) => {
                let noun = match task.boundary() {
                    Some(_) => "group",
                    None if task.service.is_some() => "service",
                    None => "task",
                };
                let field =
                    if field == "count" { count_field(&self.job, &task.count).to_owned() } else { field };
                (self.source_path(task, &field), format!("{noun} {} {field}", quote(&task.name)))
            }
            None => (field.clone(), field),
        };

        let message = escape(&format!("{}: {message}", subject.trim_end()));
        Some(self.diagnostic_at(Code::IllegalValue, &path, message))
    }

    /// Returns the path of a task's field in the source. Generated precondition and postcondition tasks are
    /// not in the source, so they fall back to the task they were generated for.
    fn source_path(&self, task: &TaskSpec, field: &str) -> String {
        let parent_path = || self.task_path(task.name.rsplit_once('-')?.0, field);
        self.task_path(&task.name, field).or_else(parent_path).unwrap_or_default()
    }

    /// Returns true if the top-level field is set explicitly rather than defaulted.
    pub fn has_field(&self, field: &str) -> bool {
        self.root.get(field).is_some()
    }

    /// Returns the source span for a path such as `tasks[1].resources.cpu`. Task indexes refer to source
    /// order. If the field is absent, returns the span of its closest ancestor.
    pub fn locate(&self, path: &str) -> Span {
        let mut node = &self.root;
        let mut span = Span::START;

        for segment in path.split(['.', '[', ']']).filter(|segment| !segment.is_empty()) {
            if matches!(node.value, Value::List(_)) && segment.parse::<usize>().is_err() {
                // A bare list can be shorthand for a map with a single list field, so skip the field name.
                continue;
            }

            let next = match &node.value {
                Value::Map(entries) => entries
                    .iter()
                    .find(|entry| entry.key == segment)
                    .map(|entry| (&entry.value, entry.key_span)),
                Value::List(items) => segment
                    .parse::<usize>()
                    .ok()
                    .and_then(|index| items.get(index))
                    .map(|item| (item, item.span)),
                Value::Scalar(_) => None,
            };

            let Some((value, key_span)) = next else { return span };
            span = if value.scalar().is_some() { value.span } else { key_span };
            node = value;
        }
        span
    }

    /// Returns the path of a field in the named task, such as `tasks[1].resources.cpu`. The index is the
    /// task's position in the source, which may differ from its position in the job.
    pub fn task_path(&self, task: &str, field: &str) -> Option<String> {
        if self.job.service.is_some() {
            return (task == self.job.name).then(|| field.to_owned());
        }

        let path = ["services", "tasks", "on_failure", "finally"]
            .into_iter()
            .find_map(|list| find_task(&self.root, list, task))?;
        Some(if field.is_empty() { path } else { format!("{path}.{field}") })
    }

    /// Creates a diagnostic at the source location of `path`, for errors that depend on cluster state.
    pub fn diagnostic_at(&self, code: Code, path: &str, message: impl Into<String>) -> Diagnostic {
        Diagnostic::new(code, self.locate(path), message).at_path(path)
    }

    /// Returns a report of the parser's warnings and the `added` diagnostics.
    pub fn report(self, added: impl IntoIterator<Item = Diagnostic>) -> Report {
        Report::new(self.source, self.warnings.into_iter().chain(added).collect())
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn array_of_commands_needs_per_task_value() {
        for (count, command, is_valid) in
            [(2, "./dump.sh", false), (1, "./dump.sh", true), (2, "./dump.sh $PART", true)]
        {
            let text = format!(
                "apiVersion: berth/v1\nkind: Job\nname: j\ntasks:\n  - {{ name: t, count: {count}, \
                 env: {{ PART: '${{task.index}}' }}, transfer: {{ from: 'pipe:{command}', to: /out }} }}\n"
            );
            assert_eq!(crate::parse(text.as_bytes(), "job.yaml").is_ok(), is_valid, "{text}");
        }
    }
}
