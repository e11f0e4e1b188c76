//! Reads a text as a job, or reports everything that is wrong with it.

use std::sync::Arc;

use berth_types::job_spec::template::Variable;
use berth_types::job_spec::{JobSpec, TaskSpec};
use berth_types::name::counted;

use crate::build::implicit_tasks::gather;
use crate::build::{self, data};
use crate::check::check;
use crate::code::Code;
use crate::diagnostic::wording::quote;
use crate::diagnostic::{Diagnostic, Report};
use crate::fields::JobFields;
use crate::reader::Reader;
use crate::shape::{Shape, job};
use crate::syntax::source::{self, Source, Span};
use crate::syntax::tree::{Node, Value};
use crate::syntax::yaml::{self, Documents};

/// The result for a text without errors.
#[derive(Debug)]
pub struct Parsed {
    pub job: JobSpec,
    pub source: Source,
    /// Mistakes that do not stop the submission.
    pub warnings: Vec<Diagnostic>,
    root: Arc<Node>,
}

/// Reads a spec. `name` is the name of the text in messages, usually a file's name.
///
/// # Errors
/// Every mistake, in the order of the text.
pub fn parse(text: &[u8], name: &str) -> Result<Parsed, Report> {
    let source = source::decode(text, name).map_err(|refused| {
        let (source, refused) = *refused;
        Report::new(source, vec![refused])
    })?;
    let documents = yaml::read(&source);
    let mut reader = Reader::new(&source);
    let job = read(&documents, &mut reader);
    let failed = reader.has_errors();
    let found = reader.into_found();
    let report = Report::new(source, found);
    match (job, documents.roots.into_iter().next()) {
        (Some(job), Some(root)) if !failed => {
            let parsed = Parsed { job, source: report.source, warnings: report.diagnostics, root };
            let seen: Vec<_> = parsed.job.tasks.iter().filter_map(|task| parsed.seen_secret(task)).collect();
            if seen.is_empty() { Ok(parsed) } else { Err(parsed.report(seen)) }
        }
        _ => {
            assert!(failed, "a spec that cannot be built has a mistake that says why");
            Err(report)
        }
    }
}

/// Returns the report of [`parse`] for a text beyond [`crate::limits::TEXT_BYTES_MAX`]. This is for callers
/// that do not read such a text. `bytes` is its length, or `None` if its end was not read.
pub fn too_long(name: &str, bytes: Option<u64>) -> Report {
    Report::new(Source::new(name, ""), vec![source::too_long(bytes)])
}

fn read(documents: &Documents, reader: &mut Reader<'_>) -> Option<JobSpec> {
    for problem in &documents.problems {
        reader.note(problem.clone());
    }
    if let [_, second, ..] = documents.roots.as_slice() {
        let message =
            format!("the text holds {}; a spec is one job", counted(documents.roots.len(), "document"));
        let found = Diagnostic::new(Code::WrongDocument, second.span, message);
        reader.note(found.help("put each job into its own file"));
    }
    let Some(root) = documents.roots.first() else {
        if documents.problems.is_empty() {
            reader.note(wrong_document(Span::START, "the document is empty"));
        }
        return None;
    };
    if !matches!(root.value, Value::Map(_)) {
        if documents.problems.is_empty() {
            reader.note(wrong_document(root.span, &format!("the document is {}", root.describe())));
        }
        return None;
    }
    if job::is_foreign(root) {
        job::note_foreign(root, reader);
        return None;
    }
    let mut fields = JobFields::read(root, reader)?;
    gather(&mut fields);
    let graph = check(&fields, reader)?;
    if reader.has_errors() {
        return None;
    }
    build::job(&fields, &graph).inspect(|job| data::check(&fields, job, reader))
}

fn wrong_document(span: Span, what: &str) -> Diagnostic {
    Diagnostic::new(Code::WrongDocument, span, format!("{what}; this server speaks {}", job::API_VERSION))
        .help("a spec begins with `apiVersion: berth/v1`, `kind: Job` and `name: ...`")
}

impl Parsed {
    /// The mistake of a task that has a secret where others would see it.
    fn seen_secret(&self, task: &TaskSpec) -> Option<Diagnostic> {
        let why = task.secret_mistake()?;
        let is_in_env = TaskSpec { env: Vec::new(), ..task.clone() }.secret_mistake().is_none();
        let is_secret = |variable: &Variable| matches!(variable, Variable::Secret(_));
        let variable = task.env.iter().find(|(_, value)| is_in_env && value.variables().any(is_secret));
        let field = variable.map_or("name".to_owned(), |(name, _)| format!("env.{name}"));
        // The tasks of conditions are not in the text. They are named after one that is.
        let of_condition = || self.task_path(task.name.rsplit_once('-')?.0, &field);
        let path = self.task_path(&task.name, &field).or_else(of_condition).unwrap_or_default();
        let message = format!("task {} has a secret where it would be seen", quote(&task.name));
        Some(self.diagnostic_at(Code::IllegalValue, &path, message).why(why))
    }

    /// Whether the text itself has this field, and not only its default.
    pub fn says(&self, field: &str) -> bool {
        self.root.get(field).is_some()
    }

    /// Returns the place in the text of a path such as `tasks[1].resources.cpu`. Tasks are counted as in the
    /// text. If the field is not in the text, this is the place of the nearest part of the path that is.
    pub fn locate(&self, path: &str) -> Span {
        let mut node = &self.root;
        let mut span = Span::START;
        for step in path.split(['.', '[', ']']).filter(|step| !step.is_empty()) {
            if matches!(node.value, Value::List(_)) && step.parse::<usize>().is_err() {
                // A list can stand in the place of a table that has only this list.
                continue;
            }
            let next = match &node.value {
                Value::Map(entries) => {
                    entries.iter().find(|entry| entry.key == step).map(|entry| (&entry.value, entry.key_span))
                }
                Value::List(items) => step
                    .parse::<usize>()
                    .ok()
                    .and_then(|place| items.get(place))
                    .map(|item| (item, item.span)),
                Value::Scalar(_) => None,
            };
            let Some((value, key_span)) = next else { return span };
            span = if value.scalar().is_some() { value.span } else { key_span };
            node = value;
        }
        span
    }

    /// Returns the path of a field of the task with this name, such as `tasks[1].resources.cpu`. The number
    /// is the task's position in the text. Its position in the job may be another.
    pub fn task_path(&self, task: &str, field: &str) -> Option<String> {
        let named = |item: &Arc<Node>| {
            item.get("name").and_then(|name| name.scalar()).is_some_and(|name| name.text == task)
        };
        let (list, place) = ["tasks", "on_failure", "finally"].into_iter().find_map(|list| {
            let Value::List(items) = &self.root.get(list)?.value else { return None };
            Some((list, items.iter().position(named)?))
        })?;
        Some(if field.is_empty() { format!("{list}[{place}]") } else { format!("{list}[{place}].{field}") })
    }

    /// Returns a diagnostic for a mistake that only the cluster could find. `path` gives its place in the
    /// text.
    pub fn diagnostic_at(&self, code: Code, path: &str, message: impl Into<String>) -> Diagnostic {
        Diagnostic::new(code, self.locate(path), message).at_path(path)
    }

    /// Makes a report of the warnings, and of the mistakes that a cluster has added.
    pub fn report(self, added: impl IntoIterator<Item = Diagnostic>) -> Report {
        Report::new(self.source, self.warnings.into_iter().chain(added).collect())
    }
}
