//! Rewrites each `duckdb` task as a group of ordinary tasks, before the job is read (`docs/design/row-transfers.md`).
//!
//! ```text
//!   NAME.INPUT (transfer to Parquet) ──> NAME.query (python) ──> NAME.load (transfer)
//! ```
//!
//! A `duckdb` task runs one SQL query over data from other stores. Each input is copied to a Parquet file in
//! the run's directory, a bundled Python script runs the query on those files, and a last transfer loads the
//! result. The rewrite works on the YAML tree, so the generated tasks get defaults and are validated like any
//! others.

use std::sync::Arc;

use berth_types::job_spec::TaskRole;
use berth_types::job_spec::template::{Piece, Template};
use berth_types::name::NAME_MAX;

use crate::code::Code;
use crate::diagnostic::Diagnostic;
use crate::diagnostic::wording::{list, quote};
use crate::fields::DuckDbFields;
use crate::limits::{EXPANDED_BYTES_MAX, NODES_MAX};
use crate::reader::{Reader, Spanned};
use crate::shape::Shape;
use crate::shape::amount::Memory;
use crate::shape::text::Name;
use crate::syntax::source::Span;
use crate::syntax::tree::{Entry, Node, Scalar, Value};

const SCRIPT: &str = include_str!("duckdb/query.py");
const DEFAULT_MEMORY: &str = "1Gi";
/// The task fields that move to the group.
const GROUP_FIELDS: [&str; 5] = ["name", "after", "trigger_rule", "if", "allow_failure"];
/// The task fields that every generated task gets.
const SHARED_FIELDS: [&str; 6] = ["constraints", "network", "retry", "semaphores", "timeout", "volumes"];

/// Returns the document without `duckdb` tasks, or `None` after reporting an error.
pub(crate) fn expand(root: &Arc<Node>, reader: &mut Reader<'_>) -> Option<Arc<Node>> {
    let default_memory = root.get("defaults").and_then(|defaults| defaults.get("resources")?.get("memory"));
    let mut expander = Expander { default_memory, nodes: root.nodes, bytes: root.bytes };
    expander.expand_lists(root, "", false, reader)
}

struct Expander<'a> {
    default_memory: Option<&'a Arc<Node>>,
    /// The size of the document so far, as in [`Node`].
    nodes: u64,
    bytes: u64,
}

impl Expander<'_> {
    /// Expands the lists of tasks of a job or a group. `scope` has the names of the groups around them, each followed by a
    /// dot. `is_mapped` is true inside a group with items.
    fn expand_lists(
        &mut self,
        parent: &Arc<Node>,
        scope: &str,
        is_mapped: bool,
        reader: &mut Reader<'_>,
    ) -> Option<Arc<Node>> {
        let Value::Map(fields) = &parent.value else { return Some(Arc::clone(parent)) };
        let is_mapped = is_mapped || parent.get("count").or(parent.get("for_each")).is_some();

        let mut fields = fields.clone();
        for field in &mut fields {
            if let Value::List(tasks) = &field.value.value
                && TaskRole::ALL.iter().any(|role| role.as_str() == field.key)
            {
                let tasks = tasks.iter().enumerate().map(|(index, task)| {
                    reader.inside(&format!("{}[{index}]", field.key), |reader| {
                        self.expand_task(task, scope, is_mapped, reader)
                    })
                });
                field.value = field.value.with_value(Value::List(tasks.collect::<Option<_>>()?));
            }
        }

        Some(parent.with_value(Value::Map(fields)))
    }

    fn expand_task(
        &mut self,
        task: &Arc<Node>,
        scope: &str,
        is_mapped: bool,
        reader: &mut Reader<'_>,
    ) -> Option<Arc<Node>> {
        // Any other task may be a group that contains `duckdb` tasks, so descend into it. A `duckdb` task
        // without a name is left as it is, and reported when the job is read.
        let (Some(body), Some(name)) = (task.get("duckdb"), task.get("name")) else {
            let name = task.get("name").and_then(|name| name.scalar()).map_or("", |name| &name.text);
            let name = &name[..name.floor_char_boundary(NAME_MAX)];
            return self.expand_lists(task, &format!("{scope}{name}."), is_mapped, reader);
        };

        if is_mapped {
            let message = "a `duckdb` task cannot be in a group with `count` or `for_each`";
            return reader.reject(reader.invalid_value(name.span, message).help("move it to a child job"));
        }

        check_task_fields(task, reader)?;
        let name = reader.inside("name", |reader| Name::read(name, reader))?.0;
        let fields = reader.inside("duckdb", |reader| DuckDbFields::read(body, reader))?;
        let dir = format!("${{run.dir}}/duckdb-{scope}{name}");
        let builder = Builder { task, span: body.span, dir, name };
        let group = builder.group(&fields, self.default_memory, reader)?;

        self.nodes += group.nodes;
        self.bytes += group.bytes;
        if self.nodes > NODES_MAX || self.bytes > EXPANDED_BYTES_MAX {
            let message = "the job is too large once its `duckdb` tasks are expanded";
            return reader.reject(Diagnostic::new(Code::TooLarge, body.span, message).help("split the job"));
        }

        Some(group)
    }
}

/// Reports each field that a `duckdb` task cannot have, and returns `None` if there is any.
fn check_task_fields(task: &Node, reader: &mut Reader<'_>) -> Option<()> {
    let known = [&GROUP_FIELDS[..], &["duckdb", "resources"], &SHARED_FIELDS].concat();
    let accepted = reader.entries(task, "a task", "", |entry, reader| {
        if known.contains(&entry.key.as_str()) {
            return Some(());
        }

        let message = format!("a `duckdb` task cannot have {}", quote(&entry.key));
        let why = format!("it has only {}", list(known.iter().copied()));
        reader.reject(reader.invalid_value(entry.key_span, message).why(why))
    })?;

    (accepted.len() == task.entries().len()).then_some(())
}

/// Builds the nodes that replace one task. Copied values keep their spans, so that diagnostics point at the source.
struct Builder<'a> {
    task: &'a Node,
    /// The span of generated values.
    span: Span,
    name: String,
    /// The staging directory, as a template.
    dir: String,
}

impl Builder<'_> {
    /// Builds the group: a transfer for each input, the query, and a transfer for its result.
    fn group(
        &self,
        fields: &DuckDbFields,
        default_memory: Option<&Arc<Node>>,
        reader: &mut Reader<'_>,
    ) -> Option<Arc<Node>> {
        let inputs = &fields.inputs.value()?.0;
        let tables: Vec<&str> = inputs.iter().map(|(table, _)| table.as_str()).collect();
        let mut members = Vec::new();
        for (table, source) in inputs {
            let transfer = self.transfer(&source.value.0, "to", &format!("inputs/{table}"));
            members.push(self.member(table, &[], vec![transfer]));
        }

        let (resources, memory) = self.resources(default_memory, reader)?;
        let query = fields.query.valid()?;
        let args = [self.dir.clone(), memory.to_string(), tables.join(" ")].map(|arg| string(self.span, arg));
        let bound = bind(&query.with(&query.value.0), reader)?.into_iter().map(|arg| string(query.span, arg));

        let version = fields.version.valid()?;
        let requirement = string(version.span, format!("duckdb=={}", version.value.0));
        let mut python = vec![
            self.entry("code", string(self.span, SCRIPT)),
            self.entry("args", self.node(Value::List(args.into_iter().chain(bound).collect()))),
            self.entry("requirements", self.node(Value::List(vec![requirement]))),
        ];
        python.extend(select(self.task.get("duckdb")?, &["index"]));
        let python = self.entry("python", self.node(Value::Map(python)));
        members.push(self.member("query", &tables, vec![python, resources]));

        let transfer = self.transfer(&fields.output.value()?.0, "from", "result");
        members.push(self.member("load", &["query"], vec![transfer]));

        let members = self.entry("tasks", self.node(Value::List(members)));
        let group_fields = select(self.task, &GROUP_FIELDS).chain([members]).collect();
        Some(self.task.with_value(Value::Map(group_fields)))
    }

    /// Returns the query's `resources`, and its memory in bytes.
    fn resources(&self, default_memory: Option<&Arc<Node>>, reader: &mut Reader<'_>) -> Option<(Entry, u64)> {
        let mut resources =
            self.task.get("resources").cloned().unwrap_or_else(|| self.node(Value::Map(Vec::new())));
        let memory = resources.get("memory").or(default_memory).cloned();
        let memory = memory.unwrap_or_else(|| string(self.span, DEFAULT_MEMORY));
        let bytes = reader.inside("resources.memory", |reader| Memory::read(&memory, reader))?.0;

        if let Value::Map(own) = &resources.value
            && resources.get("memory").is_none()
        {
            resources = resources.with_value(Value::Map([own, &[self.entry("memory", memory)][..]].concat()));
        }
        Some((self.entry("resources", resources), bytes))
    }

    /// Completes a transfer with a staged file as its `from` or `to`.
    fn transfer(&self, fields: &[Entry], side: &str, file: &str) -> Entry {
        let staged = self.entry(side, string(self.span, format!("{}/{file}.parquet", self.dir)));
        self.entry("transfer", self.node(Value::Map([fields, &[staged]].concat())))
    }

    fn member(&self, suffix: &str, after: &[&str], mut fields: Vec<Entry>) -> Arc<Node> {
        let name = |suffix: &str| {
            let name = suffix.replace('_', "-");
            // Within a group, a member shadows an outer task with the same name. If the user refers to
            // `${tasks.load.outputs.x}`, for example, the generated `load` is called `NAME-load` instead.
            let would_hide =
                self.task.get("duckdb").is_some_and(|body| mentions(body, &format!("${{tasks.{name}.")));
            string(self.span, if would_hide { format!("{}-{name}", self.name) } else { name })
        };

        fields.push(self.entry("name", name(suffix)));
        if !after.is_empty() {
            let dependencies = after.iter().copied().map(name).collect();
            fields.push(self.entry("after", self.node(Value::List(dependencies))));
        }
        fields.extend(select(self.task, &SHARED_FIELDS));
        self.node(Value::Map(fields))
    }

    fn entry(&self, key: &str, value: Arc<Node>) -> Entry {
        Entry { key: key.to_owned(), key_span: self.span, value }
    }

    fn node(&self, value: Value) -> Arc<Node> {
        Arc::new(Node::new(self.span, value))
    }
}

/// Returns the query with `$1`, `$2` and so on in place of its variables, followed by the variables.
///
/// The script binds the values as query parameters, so they cannot inject SQL.
fn bind(query: &Spanned<&Template>, reader: &mut Reader<'_>) -> Option<Vec<String>> {
    let mut text = String::new();
    let mut variables = Vec::new();
    for piece in query.value.pieces() {
        match piece {
            Piece::Text(_) | Piece::Raw(_) => text.push_str(&Template::from(piece.clone()).to_string()),
            Piece::Variable(variable) if variable.is_splat() => {
                let diagnostic = query.diagnostic(Code::Variable, "a query cannot use `[*]`");
                let help = "each variable is bound as one value, so remove `[*]`";
                return reader.reject(diagnostic.help(help));
            }
            Piece::Variable(_) => {
                variables.push(Template::from(piece.clone()).to_string());
                text.push_str(&format!("${} ", variables.len()));
            }
        }
    }

    variables.insert(0, text);
    Some(variables)
}

fn mentions(node: &Node, text: &str) -> bool {
    match &node.value {
        Value::Scalar(scalar) => scalar.text.contains(text),
        Value::List(items) => items.iter().any(|item| mentions(item, text)),
        Value::Map(entries) => entries.iter().any(|entry| mentions(&entry.value, text)),
    }
}

fn select<'a>(map: &'a Node, keys: &'a [&str]) -> impl Iterator<Item = Entry> + 'a {
    map.entries().iter().filter(|entry| keys.contains(&entry.key.as_str())).cloned()
}

fn string(span: Span, text: impl Into<String>) -> Arc<Node> {
    Arc::new(Node::new(span, Value::Scalar(Scalar { text: text.into(), plain: false })))
}

#[cfg(test)]
mod tests {
    use crate::{parse, to_yaml};

    const JOB: &str = "apiVersion: berth/v1
kind: Job
name: j
tasks:
  - name: report
    network: host
    duckdb:
      inputs:
        orders: pg://crm/orders
        page_views: { from: 'mongodb://docs/views', rows: { drop: _id } }
      query: SELECT * FROM orders WHERE day = ${run.date}
      output: { to: 'pg://dwh/report', rows: { mode: append } }
  - { name: mail, after: [report], exec: { command: [mail] } }
";

    #[test]
    fn expands_to_transfers_around_a_query_with_bound_variables() {
        let parsed = parse(JOB.as_bytes(), "job.yaml").unwrap();
        assert!(parsed.warnings.is_empty(), "{:?}", parsed.warnings);
        let graph: Vec<_> =
            parsed.job.tasks.iter().map(|task| (task.name.as_str(), &task.after[..])).collect();
        let expected: [(&str, &[u16]); 7] = [
            ("report", &[]),
            ("report.orders", &[0]),
            ("report.page-views", &[0]),
            ("report.query", &[1, 2, 0]),
            ("report.load", &[3, 0]),
            ("report", &[1, 2, 3, 4, 0]),
            ("mail", &[5]),
        ];
        assert_eq!(graph, expected);
        let text = to_yaml(&parsed.job);
        assert!(text.contains("WHERE day = $1") && text.matches("network: host").count() == 4, "{text}");
        assert_eq!(parse(text.as_bytes(), "printed.yaml").unwrap().job, parsed.job);
    }

    #[test]
    fn errors_point_at_the_source() {
        for (valid, invalid, line, message) in [
            ("network: host", "count: 2", 6, "cannot have `count`"),
            ("orders: pg", "Orders!: pg", 9, "invalid table name"),
            ("rows: { drop: _id }", "to: /x", 10, "sets `to` itself"),
            ("drop: _id", "dorp: _id", 10, "dorp"),
            ("run.date", "params.missing", 11, "missing"),
            ("append", "upsert", 12, "upsert"),
        ] {
            let report = parse(JOB.replace(valid, invalid).as_bytes(), "job.yaml").unwrap_err();
            let first = &report.diagnostics[0];
            assert!(first.span.line == line && first.message.contains(message), "{first:?}");
        }
    }
}
