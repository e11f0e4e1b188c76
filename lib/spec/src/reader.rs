//! Walks through a tree and notes every mistake. It always goes on, so a wrong field never hides another.

mod map;
pub(crate) mod object;

use crate::code::{Code, Severity};
use crate::diagnostic::Diagnostic;
use crate::diagnostic::wording::quote;
use crate::shape::Shape;
use crate::syntax::source::{Source, Span};
use crate::syntax::tree::{Meaning, Node, Scalar, Value};

/// The most mistakes that are noted. Nobody reads more, and a hostile text could cause millions.
const NOTED_MAX: usize = 1_000;

/// A value with its place.
#[derive(Debug, Clone)]
pub(crate) struct At<T> {
    pub(crate) value: T,
    /// The place of the value in the text.
    pub(crate) span: Span,
    /// The place of the key in the text. For an item of a list, the place of the value.
    pub(crate) key: Span,
    /// The path in the tree.
    pub(crate) path: String,
}

impl<T> At<T> {
    /// A mistake at this place.
    pub(crate) fn mistake(&self, code: Code, message: impl Into<String>) -> Diagnostic {
        Diagnostic::new(code, self.span, message).at_path(&self.path)
    }

    /// Another value with this place.
    pub(crate) fn with<U>(&self, value: U) -> At<U> {
        At { value, span: self.span, key: self.key, path: self.path.clone() }
    }
}

/// What was found for a field.
#[derive(Debug, Clone)]
pub(crate) enum Slot<T> {
    /// Nothing, and the field has no default.
    Absent,
    /// Something wrong, which was noted already.
    Bad,
    /// The value, or the field's default.
    Good(At<T>),
}

impl<T> Slot<T> {
    pub(crate) fn good(&self) -> Option<&At<T>> {
        match self {
            Slot::Good(at) => Some(at),
            Slot::Absent | Slot::Bad => None,
        }
    }

    pub(crate) fn value(&self) -> Option<&T> {
        self.good().map(|at| &at.value)
    }
}

/// Notes mistakes while a tree is read.
#[derive(Debug)]
pub(crate) struct Reader<'s> {
    pub(crate) source: &'s Source,
    found: Vec<Diagnostic>,
    /// True if one of the mistakes is an error.
    failed: bool,
    path: String,
    /// The position in `path` at which the innermost field begins.
    field_start: usize,
    task: Option<String>,
}

impl<'s> Reader<'s> {
    pub(crate) fn new(source: &'s Source) -> Reader<'s> {
        Reader { source, found: Vec::new(), failed: false, path: String::new(), field_start: 0, task: None }
    }

    /// Notes a mistake. If it has no path, it gets the path of the reader.
    pub(crate) fn note(&mut self, mut found: Diagnostic) {
        let first_error = found.severity == Severity::Error && !self.failed;
        if self.found.len() < NOTED_MAX || first_error {
            if found.path.is_empty() {
                found.path.clone_from(&self.path);
            }
            self.failed |= first_error;
            self.found.push(found);
        }
    }

    /// Notes why there is no value.
    pub(crate) fn refuse<T>(&mut self, found: Diagnostic) -> Option<T> {
        self.note(found);
        None
    }

    /// True if no more mistakes are noted. Then there is no need to search for helpful words.
    pub(crate) fn is_full(&self) -> bool {
        self.failed && self.found.len() >= NOTED_MAX
    }

    pub(crate) fn has_errors(&self) -> bool {
        self.failed
    }

    pub(crate) fn into_found(self) -> Vec<Diagnostic> {
        self.found
    }

    /// The path in the tree of what is being read.
    pub(crate) fn path(&self) -> &str {
        &self.path
    }

    /// The name of the innermost field or item that is being read.
    pub(crate) fn field(&self) -> &str {
        &self.path[self.field_start..]
    }

    /// Calls `read`, while messages name this task.
    pub(crate) fn in_task<R>(&mut self, name: Option<&str>, read: impl FnOnce(&mut Self) -> R) -> R {
        let before = std::mem::replace(&mut self.task, name.map(ToOwned::to_owned));
        let result = read(self);
        self.task = before;
        result
    }

    /// Calls `read` one step deeper in the tree.
    pub(crate) fn inside<R>(&mut self, step: &str, read: impl FnOnce(&mut Self) -> R) -> R {
        let (length, field_start) = (self.path.len(), self.field_start);
        if length > 0 && !step.starts_with('[') {
            self.path.push('.');
        }
        // An item of a list has no name.
        self.field_start = self.path.len() + if step.starts_with('[') { step.len() } else { 0 };
        self.path.push_str(step);
        let result = read(self);
        self.path.truncate(length);
        self.field_start = field_start;
        result
    }

    /// Calls `read` for an item of a field that takes one value or a list. Messages name both: `cron[1]`.
    pub(crate) fn in_item<R>(&mut self, place: usize, read: impl FnOnce(&mut Self) -> R) -> R {
        let length = self.path.len();
        self.path.push_str(&format!("[{place}]"));
        let result = read(self);
        self.path.truncate(length);
        result
    }

    /// Reads every item of a list. Wrong items are noted and left out.
    pub(crate) fn items<T: Shape>(&mut self, node: &Node, wanted: &str) -> Option<Vec<At<T>>> {
        let Value::List(items) = &node.value else {
            let help = match node.scalar() {
                Some(scalar) if scalar.meaning() != Meaning::Nothing => {
                    Some(format!("write a list: [{}]", scalar.text))
                }
                _ => None,
            };
            return self.refuse(self.type_mistake(node, wanted).maybe_help(help));
        };
        let read = (0usize..).zip(items).filter_map(|(place, item)| {
            self.inside(&format!("[{place}]"), |reader| {
                let value = T::read(item, reader)?;
                Some(At { value, span: item.span, key: item.span, path: reader.path.clone() })
            })
        });
        Some(read.collect())
    }

    /// Reads a text. It must be in quotes if it looks like a number, a truth value or null.
    pub(crate) fn text<'n>(&mut self, node: &'n Node, wanted: &str) -> Option<&'n str> {
        match node.scalar() {
            Some(scalar) if scalar.meaning() == Meaning::Text => Some(&scalar.text),
            Some(scalar) if scalar.meaning() != Meaning::Nothing => {
                let help = format!("put it in quotes: \"{}\"", scalar.text);
                self.refuse(self.type_mistake(node, wanted).help(help))
            }
            _ => {
                let is_pair = matches!(&node.value, Value::Map(entries) if entries.len() == 1);
                let help = is_pair.then(|| "put a text that contains `: ` in quotes".to_owned());
                self.refuse(self.type_mistake(node, wanted).maybe_help(help))
            }
        }
    }

    /// Reads any value without parts, as it was written. Refuses null.
    pub(crate) fn scalar<'n>(&mut self, node: &'n Node, wanted: &str) -> Option<&'n Scalar> {
        let scalar = node.scalar().filter(|scalar| scalar.meaning() != Meaning::Nothing);
        scalar.or_else(|| self.refuse(self.type_mistake(node, wanted)))
    }

    /// Returns the diagnostic that something else was expected. The caller can add help.
    pub(crate) fn type_mistake(&self, node: &Node, wanted: &str) -> Diagnostic {
        let field = self.field();
        let subject = if field.is_empty() { String::new() } else { format!("{}: ", quote(field)) };
        Diagnostic::new(
            Code::WrongType,
            node.span,
            format!("{subject}expected {wanted}, found {}", node.describe()),
        )
    }

    /// Returns the diagnostic that a value is not legal. The caller can add help.
    pub(crate) fn illegal(&self, span: Span, message: impl Into<String>) -> Diagnostic {
        Diagnostic::new(Code::IllegalValue, span, message).at_path(self.path.clone())
    }
}
