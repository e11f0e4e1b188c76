//! Walks the document tree and collects diagnostics. Reading continues after an error, so one invalid field
//! never hides another.
//!
//! Each type of value in a job spec implements `Shape`, whose `read` gets a YAML node and the `Reader`. The
//! reader tracks the path to that node, such as `tasks[1].resources.cpu`, for use in messages. By convention,
//! a function that returns `None` has already reported why. `Some` does not imply the absence of errors,
//! because a list skips its invalid items, so the parser finally asks `has_errors`.

mod map;
mod misplaced;
pub(crate) mod object;

use crate::code::{Code, Severity};
use crate::diagnostic::Diagnostic;
use crate::diagnostic::wording::quote;
use crate::shape::Shape;
use crate::syntax::source::{Source, Span};
use crate::syntax::tree::{Node, Scalar, ScalarKind, Value};

pub(crate) use map::CheckedMap;

/// Maximum number of diagnostics to collect. A malicious document could otherwise produce millions.
const COLLECTED_MAX: usize = 1_000;

/// Maximum length of a key in a path or of a task name in a message, in bytes. No valid key is longer, and each
/// diagnostic holds a copy.
const KEY_BYTES_MAX: usize = 2_048;

/// Maximum length of the path in a [`Spanned`], in bytes. Every value holds a copy of the keys that lead to it.
const SPANNED_PATH_BYTES_MAX: usize = 256;

/// A value with its source location.
#[derive(Debug, Clone)]
pub(crate) struct Spanned<T> {
    pub(crate) value: T,
    /// Span of the value.
    pub(crate) span: Span,
    /// Span of the key, or of the value for a list item.
    pub(crate) key: Span,
    /// Field path, such as `tasks[1].name`.
    pub(crate) path: String,
}

impl<T> Spanned<T> {
    /// Creates a diagnostic at this location.
    pub(crate) fn diagnostic(&self, code: Code, message: impl Into<String>) -> Diagnostic {
        Diagnostic::new(code, self.span, message).at_path(&self.path)
    }

    /// Returns true if this field has its default value because the spec does not set it.
    pub(crate) fn is_default(&self) -> bool {
        // A default has no text, so both spans are that of the enclosing map.
        self.span == self.key
    }

    /// Attaches this location to another value.
    pub(crate) fn with<U>(&self, value: U) -> Spanned<U> {
        Spanned { value, span: self.span, key: self.key, path: self.path.clone() }
    }
}

/// The result of reading a field.
#[derive(Debug, Clone, Default)]
pub(crate) enum Slot<T> {
    /// The field is not set and has no default.
    #[default]
    Absent,
    /// The field is invalid, and the error has been reported.
    Invalid,
    /// The field's value or default.
    Valid(Spanned<T>),
}

impl<T> Slot<T> {
    pub(crate) fn valid(&self) -> Option<&Spanned<T>> {
        match self {
            Slot::Valid(at) => Some(at),
            Slot::Absent | Slot::Invalid => None,
        }
    }

    pub(crate) fn value(&self) -> Option<&T> {
        self.valid().map(|at| &at.value)
    }
}

fn shorten(key: &str) -> &str {
    &key[..key.floor_char_boundary(KEY_BYTES_MAX)]
}

/// Tracks the current path and collects diagnostics while a document is read.
#[derive(Debug)]
pub(crate) struct Reader<'s> {
    pub(crate) source: &'s Source,
    diagnostics: Vec<Diagnostic>,
    /// True once an error has been reported.
    failed: bool,
    path: String,
    /// Byte offset in `path` of the innermost field name.
    field_start: usize,
    /// The name of the task being read, for messages.
    task: Option<String>,
}

impl<'s> Reader<'s> {
    pub(crate) fn new(source: &'s Source) -> Reader<'s> {
        Reader {
            source,
            diagnostics: Vec::new(),
            failed: false,
            path: String::new(),
            field_start: 0,
            task: None,
        }
    }

    /// Records a diagnostic. Its path defaults to the current path.
    pub(crate) fn report(&mut self, mut diagnostic: Diagnostic) {
        // The first error is kept even beyond the limit, so that warnings cannot hide it.
        let first_error = diagnostic.severity == Severity::Error && !self.failed;
        if self.diagnostics.len() >= COLLECTED_MAX && !first_error {
            return;
        }

        if diagnostic.path.is_empty() {
            diagnostic.path.clone_from(&self.path);
        }
        self.failed |= first_error;
        self.diagnostics.push(diagnostic);
    }

    /// Records a diagnostic and returns `None`.
    pub(crate) fn reject<T>(&mut self, diagnostic: Diagnostic) -> Option<T> {
        self.report(diagnostic);
        None
    }

    /// Returns true once further diagnostics would be dropped, so callers can skip computing suggestions.
    pub(crate) fn is_full(&self) -> bool {
        self.failed && self.diagnostics.len() >= COLLECTED_MAX
    }

    pub(crate) fn has_errors(&self) -> bool {
        self.failed
    }

    pub(crate) fn into_diagnostics(self) -> Vec<Diagnostic> {
        self.diagnostics
    }

    /// Returns the path of the value being read.
    pub(crate) fn path(&self) -> &str {
        &self.path
    }

    /// Returns the path of the value being read, shortened for a [`Spanned`].
    pub(crate) fn spanned_path(&self) -> String {
        self.path[..self.path.floor_char_boundary(SPANNED_PATH_BYTES_MAX)].to_owned()
    }

    /// Returns the name of the innermost field or item being read.
    pub(crate) fn field(&self) -> &str {
        &self.path[self.field_start..]
    }

    /// Calls `read`, attributing any diagnostics to the task called `name`.
    pub(crate) fn in_task<R>(&mut self, name: Option<&str>, read: impl FnOnce(&mut Self) -> R) -> R {
        let before = std::mem::replace(&mut self.task, name.map(|name| shorten(name).to_owned()));
        let result = read(self);
        self.task = before;
        result
    }

    /// Calls `read` with the segment `step` appended to the current field path.
    pub(crate) fn inside<R>(&mut self, step: &str, read: impl FnOnce(&mut Self) -> R) -> R {
        let length = self.path.len();
        let field_start = self.field_start;

        if length > 0 && !step.starts_with('[') {
            self.path.push('.');
        }
        // List items have no field name.
        self.field_start = self.path.len() + if step.starts_with('[') { step.len() } else { 0 };
        self.path.push_str(shorten(step));

        let result = read(self);
        self.path.truncate(length);
        self.field_start = field_start;
        result
    }

    /// Calls `read` for one item of a field that accepts a value or a list. Messages show the field and the
    /// index: `cron[1]`.
    pub(crate) fn in_item<R>(&mut self, index: usize, read: impl FnOnce(&mut Self) -> R) -> R {
        let length = self.path.len();
        self.path.push_str(&format!("[{index}]"));
        let result = read(self);
        self.path.truncate(length);
        result
    }

    /// Reads all items of a list. Invalid items are reported and skipped.
    pub(crate) fn items<T: Shape>(&mut self, node: &Node, expected: &str) -> Option<Vec<Spanned<T>>> {
        // For some types, a single string stands for a list of one item, as in `after: build`.
        if T::CAN_OMIT_LIST && node.scalar().is_some_and(|scalar| scalar.kind() == ScalarKind::String) {
            let value = T::read(node, self)?;
            return Some(vec![Spanned { value, span: node.span, key: node.span, path: self.spanned_path() }]);
        }

        let Value::List(items) = &node.value else {
            let help = match node.scalar() {
                Some(scalar) if scalar.kind() != ScalarKind::Null => {
                    Some(format!("use a list: [{}]", scalar.text))
                }
                _ => None,
            };
            return self.reject(self.type_error(node, expected).maybe_help(help));
        };

        let mut valid = Vec::new();
        for (index, item) in items.iter().enumerate() {
            self.inside(&format!("[{index}]"), |reader| {
                if let Some(value) = T::read(item, reader) {
                    valid.push(Spanned {
                        value,
                        span: item.span,
                        key: item.span,
                        path: reader.spanned_path(),
                    });
                }
            });
        }
        Some(valid)
    }

    /// Reads a string. Strings that look like a number, a boolean or null must be quoted.
    pub(crate) fn string<'n>(&mut self, node: &'n Node, expected: &str) -> Option<&'n str> {
        match node.scalar() {
            Some(scalar) if scalar.kind() == ScalarKind::String => Some(&scalar.text),
            Some(scalar) if scalar.kind() != ScalarKind::Null => {
                let help = format!("quote the value: \"{}\"", scalar.text);
                self.reject(self.type_error(node, expected).help(help))
            }
            _ => {
                let is_pair = matches!(&node.value, Value::Map(entries) if entries.len() == 1);
                let help = is_pair.then(|| "quote strings that contain `: `".to_owned());
                self.reject(self.type_error(node, expected).maybe_help(help))
            }
        }
    }

    /// Reads any scalar except null, exactly as written.
    pub(crate) fn scalar<'n>(&mut self, node: &'n Node, expected: &str) -> Option<&'n Scalar> {
        match node.scalar() {
            Some(scalar) if scalar.kind() != ScalarKind::Null => Some(scalar),
            _ => self.reject(self.type_error(node, expected)),
        }
    }

    /// Creates an "expected X, found Y" diagnostic.
    pub(crate) fn type_error(&self, node: &Node, expected: &str) -> Diagnostic {
        let field = self.field();
        let subject = if field.is_empty() { String::new() } else { format!("{}: ", quote(field)) };
        Diagnostic::new(
            Code::WrongType,
            node.span,
            format!("{subject}expected {expected}, found {}", node.describe()),
        )
    }

    /// Creates an invalid-value diagnostic at the current path.
    pub(crate) fn invalid_value(&self, span: Span, message: impl Into<String>) -> Diagnostic {
        Diagnostic::new(Code::IllegalValue, span, message).at_path(self.path.clone())
    }
}
