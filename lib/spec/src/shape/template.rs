//! Text with variables.

use berth_types::job_spec::template::{self, PLAIN_VARIABLES, Template};
use serde_json::{Value, json};

use crate::code::Code;
use crate::diagnostic::Diagnostic;
use crate::diagnostic::wording::{did_you_mean, list, nearest, quote};
use crate::reader::Reader;
use crate::shape::Shape;
use crate::syntax::source::Span;
use crate::syntax::tree::{Meaning, Node};

/// A text in which `${...}` is replaced.
#[derive(Debug, Clone)]
pub(crate) struct TemplateText(pub(crate) Template);

impl Shape for TemplateText {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let text = reader.text(node, "a text")?;
        if text.is_empty() {
            let message = format!("{} is empty", quote(reader.field()));
            return reader.refuse(reader.illegal(node.span, message));
        }
        parse(text, node, reader).map(TemplateText)
    }

    fn schema() -> Value {
        json!({ "type": "string", "minLength": 1 })
    }
}

/// A text in which `${...}` is replaced. Numbers and `true` need no quotes.
#[derive(Debug, Clone)]
pub(crate) struct ValueText(pub(crate) Template);

impl Shape for ValueText {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        match node.scalar() {
            Some(scalar) if matches!(scalar.meaning(), Meaning::Number | Meaning::Truth) => {
                parse(&scalar.text, node, reader).map(ValueText)
            }
            _ => TemplateText::read(node, reader).map(|text| ValueText(text.0)),
        }
    }

    fn schema() -> Value {
        json!({ "type": ["string", "integer", "boolean"], "minLength": 1 })
    }
}

/// A text in which `${...}` is replaced, and which may be empty.
#[derive(Debug)]
pub(crate) struct AnyText(pub(crate) Template);

impl Shape for AnyText {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let text = reader.text(node, "a text")?;
        parse(text, node, reader).map(AnyText)
    }

    fn schema() -> Value {
        json!({ "type": "string" })
    }
}

/// Parses a template and notes every variable that does not exist.
pub(crate) fn parse(text: &str, node: &Node, reader: &mut Reader<'_>) -> Option<Template> {
    if let Some(at) = text.find('\0') {
        let message = format!("the text holds a zero byte after {at} bytes, which no program can be given");
        return reader.refuse(reader.illegal(node.span, message));
    }
    let mut rest = text;
    while !reader.is_full() {
        match Template::parse(rest) {
            Ok(template) => return (rest.len() == text.len()).then_some(template),
            Err(template::Error::Unclosed { at }) => {
                let shown: String = rest[at..].chars().take(20).collect();
                let span =
                    reader.source.after(node.span, shown.lines().next().unwrap_or("${")).unwrap_or(node.span);
                let found = Diagnostic::new(Code::Variable, span, "`${` has no closing `}`");
                return reader.refuse(found.help("close it with `}`; for a literal `${` write `$${`"));
            }
            Err(template::Error::Undefined { at, name }) => {
                let span = place_within(reader, node.span, &name);
                reader.note(undefined(&name, span));
                rest = &rest[at + name.len() + 1..];
            }
        }
    }
    None
}

/// Returns the place of a variable within a span.
pub(crate) fn place_within(reader: &Reader<'_>, span: Span, name: &str) -> Span {
    match reader.source.after(span, &format!("${{{name}}}")) {
        Some(found) => Span { column: found.column + 2, length: found.length.saturating_sub(3), ..found },
        None => span,
    }
}

fn undefined(name: &str, span: Span) -> Diagnostic {
    let known = PLAIN_VARIABLES.iter().map(|(name, _)| *name);
    let mut found = Diagnostic::new(Code::Variable, span, format!("undefined variable {}", quote(name)))
        .why(format!("defined are {}, and `tasks.NAME.outputs.KEY` of an earlier task", list(known.clone())));
    if !name.is_empty() && name.chars().all(|c| c.is_ascii_uppercase() || c.is_ascii_digit() || c == '_') {
        found = found.help(format!("if a shell is to replace it, write `$${{{name}}}`"));
    } else if name == "window" || name.starts_with("window:") {
        found =
            found.help("write a format with `%Y`, `%m`, `%d`, `%H` or `%M`, such as `${window:%Y/%m/%d}`");
    } else if name.starts_with("tasks.") {
        found = found.help(
            "write `tasks.NAME.outputs.KEY`, for one of its values `tasks.NAME.outputs.KEY[0]` or `[index]`",
        );
    } else if let Some(meant) = nearest(name, known.clone()).or_else(|| by_last_part(name)) {
        found = found.help(did_you_mean(meant));
    }
    found
}

/// Finds a variable by its last part: `dir` gives `run.dir`, `BERTH_TASK_INDEX` and `job.index` give
/// `task.index`.
fn by_last_part(name: &str) -> Option<&'static str> {
    let last = name.to_lowercase();
    let last = last.rsplit(['.', '_']).next().filter(|last| !last.is_empty())?;
    let mut named =
        PLAIN_VARIABLES.iter().map(|(name, _)| *name).filter(|known| known.rsplit('.').next() == Some(last));
    let first = named.next()?;
    named.next().is_none().then_some(first)
}
