//! Templates: strings with `${...}` variables.

use berth_types::job_spec::CONNECTION_FIELDS;
use berth_types::job_spec::template::{self, PLAIN_VARIABLES, Template};
use berth_types::name::VARIABLE_NAME_RULE;
use berth_types::time::date_math::DateExpression;
use serde_json::{Value, json};

use crate::code::Code;
use crate::diagnostic::Diagnostic;
use crate::diagnostic::wording::{did_you_mean, list, nearest, quote};
use crate::reader::Reader;
use crate::shape::Shape;
use crate::shape::text::FreeText;
use crate::syntax::source::Span;
use crate::syntax::tree::{Node, ScalarKind};

/// A non-empty template.
#[derive(Debug, Clone)]
pub(crate) struct TemplateText(pub(crate) Template);

impl Shape for TemplateText {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let text = reader.string(node, "a string")?;
        if text.is_empty() {
            let message = format!("{} is empty", quote(reader.field()));
            return reader.reject(reader.invalid_value(node.span, message));
        }

        parse(text, node, reader).map(TemplateText)
    }

    fn schema() -> Value {
        json!({ "type": "string", "minLength": 1 })
    }
}

/// A non-empty template that also accepts unquoted numbers and booleans.
#[derive(Debug, Clone)]
pub(crate) struct ValueText(pub(crate) Template);

impl Shape for ValueText {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        match node.scalar() {
            Some(scalar) if matches!(scalar.kind(), ScalarKind::Number | ScalarKind::Bool) => {
                parse(&scalar.text, node, reader).map(ValueText)
            }
            _ => TemplateText::read(node, reader).map(|text| ValueText(text.0)),
        }
    }

    fn schema() -> Value {
        json!({ "type": ["string", "number", "boolean"], "minLength": 1 })
    }
}

/// The value of a parameter, or an argument of a program: a [`ValueText`] or `""`.
#[derive(Debug)]
pub(crate) struct Argument(pub(crate) Template);

impl Shape for Argument {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        if node.scalar().is_some_and(|scalar| scalar.text.is_empty()) {
            return AnyText::read(node, reader).map(|text| Argument(text.0));
        }
        ValueText::read(node, reader).map(|text| Argument(text.0))
    }

    fn schema() -> Value {
        json!({ "type": ["string", "number", "boolean"] })
    }
}

/// A template that may be empty.
#[derive(Debug)]
pub(crate) struct AnyText(pub(crate) Template);

impl Shape for AnyText {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let text = reader.string(node, "a string")?;
        parse(text, node, reader).map(AnyText)
    }

    fn schema() -> Value {
        json!({ "type": "string" })
    }
}

/// A glob, in which `${...}` is text unless it names one of Berth's variables.
#[derive(Debug)]
pub(crate) struct PatternText(pub(crate) Template);

impl Shape for PatternText {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        match Template::parse_pattern(&FreeText::read(node, reader)?.0) {
            Ok(pattern) => Some(PatternText(pattern)),
            Err(template::Error::Undefined { name, .. }) => {
                let span = variable_span(reader, node.span, &name);
                reader.reject(undefined_variable(&name, span))
            }
            Err(error) => reader.reject(Diagnostic::new(Code::Variable, node.span, error.to_string())),
        }
    }

    fn schema() -> Value {
        AnyText::schema()
    }
}

/// A reference to an output, with or without `${...}` around it.
#[derive(Debug)]
pub(crate) struct OutputReference(pub(crate) Template);

impl Shape for OutputReference {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let text = reader.string(node, "an output such as `tasks.NAME.outputs.KEY`")?;
        let text = if text.starts_with("${") { text.to_owned() } else { format!("${{{text}}}") };
        parse(&text, node, reader).map(OutputReference)
    }

    fn schema() -> Value {
        json!({ "type": "string", "minLength": 1 })
    }
}

/// Parses a template, reporting every undefined variable.
pub(crate) fn parse(text: &str, node: &Node, reader: &mut Reader<'_>) -> Option<Template> {
    if let Some(at) = text.find('\0') {
        let message =
            format!("the string contains a NUL byte at offset {at}, which cannot be passed to a process");
        return reader.reject(reader.invalid_value(node.span, message));
    }

    // Parsing stops at the first undefined variable, so it resumes after each one to find the others.
    let mut rest = text;
    while !reader.is_full() {
        match Template::parse(rest) {
            Ok(template) if rest.len() == text.len() => return Some(template),
            // The remainder is valid, but an undefined variable before it has been reported.
            Ok(_) => return None,
            Err(template::Error::Unclosed { at }) => {
                let shown: String = rest[at..].chars().take(20).collect();
                let first_line = shown.lines().next().unwrap_or("${");
                let span = reader.source.find_from(node.span, first_line).unwrap_or(node.span);

                let diagnostic = Diagnostic::new(Code::Variable, span, "unclosed `${`");
                return reader
                    .reject(diagnostic.help("add the closing `}`, or escape a literal `${` as `$${`"));
            }
            Err(template::Error::Undefined { at, name }) => {
                let span = variable_span(reader, node.span, &name);
                reader.report(undefined_variable(&name, span));
                rest = &rest[at + name.len() + 1..];
            }
        }
    }
    None
}

/// Narrows `span` to the named variable, if it can be found.
pub(crate) fn variable_span(reader: &Reader<'_>, span: Span, name: &str) -> Span {
    match reader.source.find_from(span, &format!("${{{name}}}")) {
        Some(matched) => {
            // Leave out the `${` before the name and the `}` after it.
            Span { column: matched.column + 2, length: matched.length.saturating_sub(3), ..matched }
        }
        None => span,
    }
}

fn undefined_variable(name: &str, span: Span) -> Diagnostic {
    if let Some(Err(error)) = DateExpression::parse(name) {
        return Diagnostic::new(Code::Variable, span, format!("invalid date expression {}", quote(name)))
            .help(error.to_string());
    }

    let known = PLAIN_VARIABLES.iter().map(|(name, _)| *name);
    let mut diagnostic = Diagnostic::new(Code::Variable, span, format!("undefined variable {}", quote(name)))
        .why(format!(
            "available variables: {}, `params.NAME`, `vars.NAME`, `previous.date:-DEFAULT`, and `tasks.NAME.outputs.KEY` for \
             upstream tasks; `raw:NAME` substitutes one as code",
            list(known.clone())
        ));

    let resembles_shell_variable =
        !name.is_empty() && name.chars().all(|c| c.is_ascii_uppercase() || c.is_ascii_digit() || c == '_');
    if resembles_shell_variable {
        diagnostic = diagnostic.help(format!("to let the shell expand it, escape it as `$${{{name}}}`"));
    } else if name == "window" || name.starts_with("window:") {
        diagnostic =
            diagnostic.help("use a format with `%Y`, `%m`, `%d`, `%H` or `%M`, such as `${window:%Y/%m/%d}`");
    } else if name.starts_with("connections.") {
        diagnostic = diagnostic
            .help(format!("use `connections.NAME.FIELD`, with a field such as {}", list(CONNECTION_FIELDS)));
    } else if name.starts_with("previous") || name.starts_with("run.prev") {
        diagnostic = diagnostic.help(
            "use `previous.date`, `previous.logical_date` or `previous.tasks.NAME.outputs.KEY`, followed by `:-` and the \
             text for the first run, as in `${previous.date:-2020-01-01}`",
        );
    } else if name.starts_with("vars.") && name.contains(":-") {
        diagnostic = diagnostic.help("a variable has no default; set it in the parent tenant with `--shared`, and override it in a child");
    } else if ["var.", "vars.", "variables.", "env."].iter().any(|prefix| name.starts_with(prefix)) {
        diagnostic = diagnostic.help(format!(
            "use `vars.NAME` for a variable of the tenant, whose name has {VARIABLE_NAME_RULE}"
        ));
    } else if name.starts_with("tasks.") {
        diagnostic = diagnostic
            .help("use `tasks.NAME.outputs.KEY`, or append `[0]` or `[index]` to select one of its values");
    } else if let Some(suggested) = nearest(name, known.clone()).or_else(|| find_by_last_component(name)) {
        diagnostic = diagnostic.help(did_you_mean(suggested));
    }
    diagnostic
}

/// Suggests a variable for a misspelled name, if exactly one variable has the same last component. For
/// example, `dir` matches `run.dir`, and both `BERTH_TASK_INDEX` and `job.index` match `task.index`.
fn find_by_last_component(name: &str) -> Option<&'static str> {
    let lowercase = name.to_lowercase();
    let last = lowercase.rsplit(['.', '_']).next().filter(|last| !last.is_empty())?;

    let mut matches =
        PLAIN_VARIABLES.iter().map(|(name, _)| *name).filter(|known| known.rsplit('.').next() == Some(last));
    let first = matches.next()?;
    matches.next().is_none().then_some(first)
}
