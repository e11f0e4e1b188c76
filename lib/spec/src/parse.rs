//! The parser's entry point: turns a document into a `JobSpec` or a report of all its errors.
//!
//! A job spec passes through these stages, which collect diagnostics instead of stopping at the first error:
//!
//! 1. The text is parsed as YAML, into a tree in which every value has its location.
//! 2. The tree is rewritten to replace `${spec.dir}`, to expand `duckdb` tasks and to copy `defaults` into the tasks.
//! 3. The tree is read into typed fields, and all services, groups and handlers become one list of tasks.
//! 4. Names are resolved, cycles are rejected, and the `JobSpec` is built.
//! 5. The built job is checked with the same rules that the server applies.
//!
//! A `JobSpec` has no locations, so `Parsed` keeps the tree, in which later errors are located by field path.

use std::collections::{BTreeMap, BTreeSet};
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
use crate::shape::template::variable_span;
use crate::shape::{Shape, job};
use crate::syntax::source::{self, Origin, Source, Span};
use crate::syntax::tree::{Node, Value};
use crate::syntax::yaml::{self, Documents};
use crate::write::count_field;
use crate::{defaults, duckdb, jinja, spec_dir};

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

    let errors = parsed.check_rules();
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

/// Returns the first string at or below `node` that contains `text`, with its path from `node`.
fn find_text(node: &Node, text: &str) -> Option<(Span, String)> {
    match &node.value {
        Value::Scalar(scalar) => scalar.text.contains(text).then(|| (node.span, String::new())),
        Value::List(items) => items.iter().enumerate().find_map(|(index, item)| {
            let (span, path) = find_text(item, text)?;
            Some((span, format!("[{index}]{path}")))
        }),
        Value::Map(entries) => entries.iter().find_map(|entry| {
            let (span, path) = find_text(&entry.value, text)?;
            Some((span, format!(".{}{path}", entry.key)))
        }),
    }
}

fn wrong_document(span: Span, what: &str) -> Diagnostic {
    Diagnostic::new(Code::WrongDocument, span, format!("{what}; expected a {} spec", job::API_VERSION))
        .help("start the spec with `apiVersion: berth/v1`, `kind: Job` and `name: ...`")
}

impl Parsed {
    /// Adds the warnings that need the built job.
    fn with_lints(mut self) -> Parsed {
        self.warnings.extend(jinja::warnings(&self.root, &self.source));

        // A report puts its diagnostics in source order.
        let Report { source, diagnostics: warnings, .. } = Report::new(self.source, self.warnings);
        Parsed { source, warnings, ..self }
    }

    /// Applies the rules that the server applies, so that a spec that parses breaks none of them.
    fn check_rules(&self) -> Vec<Diagnostic> {
        let mut errors = Vec::new();
        let mut seen = BTreeSet::new();
        for violation in self.job.violations() {
            let diagnostic = self.to_diagnostic(&violation);

            // One line of `defaults`, or of the program that generated the spec, can put a mistake in many tasks.
            let place = match self.source.origin(diagnostic.span) {
                Some(origin) => (origin.source.name(), origin.span),
                None => (self.source.name(), diagnostic.span),
            };
            if seen.insert((place, violation.field, violation.message)) {
                errors.push(diagnostic);
            }
        }
        errors
    }

    fn to_diagnostic(&self, violation: &Violation) -> Diagnostic {
        let (path, subject) = match violation.task {
            Some(position) => self.describe_field(&self.job.tasks[position], &violation.field),
            None => (violation.field.clone(), violation.field.clone()),
        };
        let in_string =
            violation.variable.as_deref().and_then(|variable| self.locate_variable(&path, variable));
        let (span, path) = in_string.unwrap_or_else(|| (self.locate(&path), path));

        let message = escape(&format!("{subject}: {}", violation.message));
        let help = violation.help.as_deref().map(escape);
        Diagnostic::new(violation.code, span, message).at_path(path).maybe_help(help)
    }

    /// Returns the path of a task's field in the source, and the words that name it in a message.
    fn describe_field(&self, task: &TaskSpec, field: &str) -> (String, String) {
        let field = if field == "count" { count_field(&self.job, &task.count) } else { field };

        // Precondition and postcondition tasks are not in the source, which has the task they were generated for.
        let parent = task.name.rsplit_once('-').map(|(parent, _)| parent);
        let mut names = std::iter::once(task.name.as_str()).chain(parent);
        let in_source = names.find_map(|name| Some((name, self.task_path(name, field)?)));
        let (name, path) = in_source.unwrap_or((task.name.as_str(), String::new()));

        let noun = match task.boundary() {
            Some(_) => "group",
            None if task.service.is_some() => "service",
            None => "task",
        };
        (path, format!("{noun} {} {field}", quote(name)).trim_end().to_owned())
    }

    /// Returns the span and path of the first use of a variable in the field at `path`.
    fn locate_variable(&self, path: &str, variable: &str) -> Option<(Span, String)> {
        let (node, _) = self.descend(path);
        let (string, rest) = find_text(node?, &format!("${{{variable}}}"))?;
        let span = variable_span(&Reader::new(&self.source), string, variable);
        Some((span, format!("{path}{rest}").trim_start_matches('.').to_owned()))
    }

    /// Returns true if the top-level field is set explicitly rather than defaulted.
    pub fn has_field(&self, field: &str) -> bool {
        self.root.get(field).is_some()
    }

    /// Returns the source span for a path such as `tasks[1].resources.cpu`. Task indexes refer to source
    /// order. If the field is absent, returns the span of its closest ancestor.
    pub fn locate(&self, path: &str) -> Span {
        let (_, span) = self.descend(path);
        span
    }

    /// Returns the value at a path, unless it is absent, and the span that [`Parsed::locate`] gives for it.
    fn descend(&self, path: &str) -> (Option<&Node>, Span) {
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

            let Some((value, key_span)) = next else { return (None, span) };
            span = if value.scalar().is_some() { value.span } else { key_span };
            node = value;
        }
        (Some(&**node), span)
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
    use crate::Diagnostic;
    use crate::limits::DIAGNOSTICS_MAX;

    fn errors(fields: &str) -> Vec<Diagnostic> {
        let text = format!("apiVersion: berth/v1\nkind: Job\nname: j\n{fields}\n");
        crate::parse(text.as_bytes(), "job.yaml").map(|parsed| parsed.job).expect_err(fields).diagnostics
    }

    fn errors_if_any(fields: &str) -> Vec<Diagnostic> {
        let text = format!("apiVersion: berth/v1\nkind: Job\nname: j\n{fields}\n");
        crate::parse(text.as_bytes(), "job.yaml").err().map_or_default(|report| report.diagnostics)
    }

    #[test]
    fn reports_all_violations_at_their_variables() {
        let found = errors(
            "tasks:
- { name: a, exec: { command: [x, 'y ${params.p}'] }, gang_timeout: 1m }
- { name: b, fake: {}, env: { V: '${task.value}' } }",
        );
        let places = Vec::from_iter(found.iter().map(|error| (error.path.as_str(), error.span.line)));
        assert_eq!(
            places,
            [("tasks[0].exec.command[1]", 5), ("tasks[0].gang_timeout", 5), ("tasks[1].env.V", 6)]
        );
        assert_eq!((found[0].span.column, found[0].span.length), (40, 8));
    }

    #[test]
    fn mistake_in_for_each_of_a_group_is_reported_once() {
        for (source, expected) in [("nope", "unknown task"), ("later", "runs after"), ("g.a", "runs after")] {
            let found = errors(&format!(
                "tasks:
- {{ name: g, for_each: '${{tasks.{source}.outputs.k}}', tasks: [{{ name: a, fake: {{}} }}] }}
- {{ name: later, after: [g], fake: {{}} }}"
            ));
            assert!(matches!(&found[..], [only] if only.message.contains(expected)), "{found:?}");
        }
    }

    /// Each suggestion for a typo takes a comparison with every task, so their number measures the work.
    #[test]
    fn typos_in_a_large_spec_get_a_bounded_number_of_suggestions() {
        for reference in
            ["after: [NAME]", "env: { A: '${tasks.NAME.outputs.k}' }", "for_each: '${tasks.NAME.outputs.k}'"]
        {
            let suggestions = |prefix: &str| {
                let tasks = String::from_iter((0..1_000).map(|number| {
                    let field = reference.replace("NAME", &format!("{prefix}{number}"));
                    format!("\n- {{ name: load-{number}, fake: {{}}, {field} }}")
                }));
                errors(&format!("tasks:{tasks}")).iter().filter(|error| error.help.is_some()).count()
            };

            assert!((1..=20).contains(&suggestions("laod-")), "{reference}");
            assert_eq!(suggestions("load_"), DIAGNOSTICS_MAX, "{reference}");
        }
    }

    #[test]
    fn names_that_give_the_same_variable_are_rejected_only_in_new_specs() {
        for (fields, variable) in [
            ("params: { a-b: {}, NAME: {} }\ntasks: [{ name: t, fake: {} }]", "BERTH_PARAM_A_B"),
            ("tasks: [{ name: t, fake: {}, resources: { a.b: 1, NAME: 1 } }]", "BERTH_A_B"),
            ("tasks: [{ name: t, container: { image: i, ports: { a-b: 80, NAME: 81 } } }]", "BERTH_PORT_A_B"),
        ] {
            let found = errors(&fields.replace("NAME", "a_b"));
            assert!(matches!(&found[..], [only] if only.message.ends_with(variable)), "{found:?}");

            let text = format!("apiVersion: berth/v1\nkind: Job\nname: j\n{}", fields.replace("NAME", "a_c"));
            let mut stored = crate::parse(text.as_bytes(), "job.yaml").unwrap().job;
            if let Some(param) = stored.params.last_mut() {
                param.name = "a_b".to_owned();
                assert_eq!((stored.validate(), stored.violations().len()), (Ok(()), 1));
            }
        }
    }

    #[test]
    fn credentials_in_locations_must_be_secrets() {
        let task = |fields: &str| errors_if_any(&format!("tasks: [{{ name: t, {fields} }}]"));
        let download = format!(
            "exec: {{ command: [ls] }}, files: {{ a: {{ url: 'URL', checksum: 'sha256:{}' }} }}",
            "a".repeat(64)
        );
        for (fields, takes_secrets) in [
            ("transfer: { from: 'URL', to: /out/ }", true),
            ("wait: { exists: 'URL' }", true),
            ("wait: { http: 'URL' }", true),
            ("transfer: { from: 'pipe:curl URL', to: /out/a }", false),
            (&download, false),
        ] {
            let found = task(&fields.replace("URL", "https://ann:hunter2@h/a.csv"));
            assert!(matches!(&found[..], [only] if only.message.contains("has a password")), "{found:?}");

            let found = task(&fields.replace("URL", "https://ann:${secrets.pw}@h/a.csv"));
            assert_eq!(found.is_empty(), takes_secrets, "{found:?}");
        }
        assert_eq!(task("transfer: { from: '${secrets.url}', to: /out/ }").len(), 1);
    }

    #[test]
    fn default_of_a_number_has_no_leading_zero() {
        for (param, is_valid) in [
            ("type: integer, default: '07'", false),
            ("type: integer, default: '${run.date:%m}'", false),
            ("type: float, default: '.5'", false),
            ("type: integer, default: '${run.date:%-m}'", true),
            ("type: integer, default: '${run.date:%Y%m}'", true),
            ("type: float, default: '0.50'", true),
            ("type: text, default: '07'", true),
        ] {
            let found =
                errors_if_any(&format!("params: {{ n: {{ {param} }} }}\ntasks: [{{ name: t, fake: {{}} }}]"));
            assert_eq!(found.is_empty(), is_valid, "{param}: {found:?}");
        }
    }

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
