//! Checks that tasks only reference the outputs of their upstream tasks.
//!
//! A reference such as `${tasks.count.outputs.rows}` has a value only once `count` has run. The task that
//! uses it must therefore depend on `count`, directly or through other tasks. References occur in templates,
//! in `if` and in `for_each`.

use berth_types::job_spec::template::{Template, Variable};
use berth_types::job_spec::{Boundary, scope_of};

use crate::check::graph::Graph;
use crate::check::task::describe_task;
use crate::code::Code;
use crate::diagnostic::Diagnostic;
use crate::diagnostic::wording::quote;
use crate::fields::TaskFields;
use crate::reader::Reader;
use crate::shape::job::TaskList;
use crate::shape::program::Command;
use crate::shape::task::CountShape;
use crate::shape::template::variable_span;
use crate::syntax::source::Span;

/// A reference to a task's output.
struct OutputRef<'a> {
    task: &'a str,
    /// False if `task` is as the user wrote it, and so may be relative to a group around the referring task.
    is_full_name: bool,
    variable: String,
    span: Span,
    path: &'a str,
}

/// Reports references to tasks that do not exist or are not upstream.
pub(super) fn check(list: &TaskList, graph: &Graph, reader: &mut Reader<'_>) {
    // A group's `for_each` has been copied to its members and to its exit, the generated task that ends the
    // group. Only the original is checked, so that a mistake is reported once.
    let is_inherited = |task: &TaskFields| {
        let group = scope_of(task.full_name()).and_then(|scope| graph.position(scope));
        task.boundary() == Some(Boundary::Exit)
            || group.is_some_and(|exit| list.tasks[exit].value.count.valid().is_some())
    };
    let output_refs: Vec<Vec<OutputRef<'_>>> =
        list.tasks.iter().map(|task| output_refs(&task.value, is_inherited(&task.value))).collect();
    if output_refs.iter().all(Vec::is_empty) {
        return;
    }

    let ancestors = Ancestors::new(graph);
    for (task, output_refs) in output_refs.iter().enumerate() {
        for reference in output_refs {
            let name = quote(reference.task);
            let fields = &list.tasks[task].value;
            let source = if reference.is_full_name {
                graph.position(reference.task)
            } else {
                graph.resolve(fields, reference.task)
            };

            let (reason, help) = match source {
                None if !list.complete => continue,
                None => (format!("unknown task {name}"), graph.suggest(fields, reference.task)),
                Some(other) if ancestors.is_upstream(other, task) => continue,
                Some(other) if other == task => (
                    "a task cannot use its own output".to_owned(),
                    Some("use the output of an upstream task".to_owned()),
                ),
                Some(other) if ancestors.is_upstream(task, other) => {
                    (format!("{name} runs after {}", describe_task(fields)), None)
                }
                Some(_) => (
                    format!("{name} is not upstream of this task"),
                    Some(format!("add `{}` to `after` in {}", reference.task, describe_task(fields))),
                ),
            };

            let noun = if reference.variable.contains(".outputs.") { "output " } else { "" };
            let message = format!("cannot use {noun}{} here: {reason}", quote(&reference.variable));
            let span = variable_span(reader, reference.span, &reference.variable);
            reader.report(
                Diagnostic::new(Code::Variable, span, message).at_path(reference.path).maybe_help(help),
            );
        }
    }
}

const WORD_BITS: usize = u64::BITS as usize;

/// Transitive closure of the dependency graph, as one bitset of ancestors per task.
struct Ancestors(Vec<Vec<u64>>);

impl Ancestors {
    fn new(graph: &Graph) -> Ancestors {
        let words = graph.order().len().div_ceil(WORD_BITS);
        let mut before = vec![vec![0u64; words]; graph.order().len()];

        // In topological order, the ancestors of a task's dependencies are complete before they are needed.
        for &task in graph.order() {
            let mut own = vec![0u64; words];
            for from in graph.after(task) {
                own[from / WORD_BITS] |= 1 << (from % WORD_BITS);
                for (word, more) in own.iter_mut().zip(&before[from]) {
                    *word |= more;
                }
            }
            before[task] = own;
        }
        Ancestors(before)
    }

    fn is_upstream(&self, earlier: usize, later: usize) -> bool {
        self.0[later][earlier / WORD_BITS] & (1 << (earlier % WORD_BITS)) != 0
    }
}

impl TaskFields {
    /// Returns every template in the task, with its span and path.
    pub(super) fn templates(&self) -> Vec<(&Template, Span, &str)> {
        let mut found = Vec::new();
        let exec = self.exec.value().and_then(|exec| exec.command.value());
        let container = self.container.value();
        let in_container = container.and_then(|container| container.command.value());
        for argument in exec.into_iter().chain(in_container).flat_map(|Command(arguments)| arguments) {
            found.push((&argument.value.0, argument.span, argument.path.as_str()));
        }

        let python_args = self.python.value().and_then(|python| python.fields.args.value());
        for argument in python_args.into_iter().flatten() {
            found.push((&argument.value.0, argument.span, argument.path.as_str()));
        }
        if let Some(image) = container.and_then(|container| container.image.valid()) {
            found.push((&image.value.0, image.span, image.path.as_str()));
        }

        if let Some(sql) = self.sql.valid() {
            found.extend(
                sql.value.0.statements.iter().map(|statement| (statement, sql.span, sql.path.as_str())),
            );
        }
        if let Some(awaited) = self.wait_for_run.valid() {
            found.extend(awaited.value.0.date.iter().map(|date| (date, awaited.span, awaited.path.as_str())));
        }
        if let Some(message) = self.approval.value().and_then(|approval| approval.message.valid()) {
            found.push((&message.value.0, message.span, message.path.as_str()));
        }

        let child_params = self.job.value().and_then(|job| job.params.value());
        for (_, value) in child_params.into_iter().flat_map(|params| &params.0) {
            found.push((&value.value.0, value.span, value.path.as_str()));
        }
        for (_, value) in self.env.value().into_iter().flat_map(|env| &env.0) {
            found.push((&value.value.0, value.span, value.path.as_str()));
        }
        found
    }
}

/// Returns a task's references to other tasks. With `is_inherited`, its `for_each` is a copy and is left out.
fn output_refs(task: &TaskFields, is_inherited: bool) -> Vec<OutputRef<'_>> {
    let mut found = Vec::new();
    for (template, span, path) in task.templates() {
        for variable in template.variables() {
            if let Variable::Output { task, .. } = variable {
                found.push(OutputRef {
                    task,
                    is_full_name: false,
                    variable: variable.to_string(),
                    span,
                    path,
                });
            }
        }
    }

    if let Some(condition) = task.condition.valid() {
        found.extend(condition.value.0.sources().map(|task| OutputRef {
            task,
            is_full_name: false,
            variable: format!("tasks.{task}"),
            span: condition.span,
            path: &condition.path,
        }));
    }

    if let Some(count) = task.count.valid()
        && !is_inherited
        && let CountShape::LengthOf { task, key } = &count.value
    {
        let variable = format!("tasks.{task}.outputs.{key}");
        found.push(OutputRef { task, is_full_name: true, variable, span: count.span, path: &count.path });
    }
    found
}
