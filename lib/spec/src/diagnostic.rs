//! A mistake in a spec, with its place and with what to do about it.

use serde::Serialize;

use crate::code::{Code, Severity};
use crate::source::Span;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Diagnostic {
    pub code: Code,
    pub severity: Severity,
    /// What is wrong, in one line.
    pub message: String,
    /// The path in the tree, such as `tasks[1].resources.cpu`. Empty for the document itself.
    pub path: String,
    /// The place in the text.
    pub span: Span,
    /// Other places that belong to the mistake.
    pub related: Vec<Related>,
    /// Why this is a mistake, in one sentence each.
    pub why: Vec<String>,
    /// What the user can do.
    pub help: Option<String>,
    /// Places that excerpts must not show, because they may hold a secret.
    pub hidden: Vec<Span>,
}

/// Another place that belongs to a mistake.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Related {
    #[serde(flatten)]
    pub span: Span,
    /// Says what stands at this place.
    pub label: String,
}

impl Diagnostic {
    /// Returns a diagnostic with the default severity of its code.
    pub fn new(code: Code, span: Span, message: impl Into<String>) -> Diagnostic {
        Diagnostic {
            code,
            severity: code.severity(),
            message: message.into(),
            path: String::new(),
            span,
            related: Vec::new(),
            why: Vec::new(),
            help: None,
            hidden: Vec::new(),
        }
    }

    /// Sets the path in the tree.
    #[must_use]
    pub fn at_path(mut self, path: impl Into<String>) -> Diagnostic {
        self.path = path.into();
        self
    }

    #[must_use]
    pub fn why(mut self, why: impl Into<String>) -> Diagnostic {
        self.why.push(why.into());
        self
    }

    /// Sets what the user can do.
    #[must_use]
    pub fn help(mut self, help: impl Into<String>) -> Diagnostic {
        self.help = Some(help.into());
        self
    }

    /// Sets what the user can do, if there is something.
    #[must_use]
    pub fn maybe_help(mut self, help: Option<String>) -> Diagnostic {
        self.help = help.or(self.help);
        self
    }

    /// Adds another place that belongs to the mistake.
    #[must_use]
    pub fn related(mut self, span: Span, label: impl Into<String>) -> Diagnostic {
        self.related.push(Related { span, label: label.into() });
        self
    }

    /// Keeps a place out of excerpts.
    #[must_use]
    pub fn hiding(mut self, span: Span) -> Diagnostic {
        self.hidden.push(span);
        self
    }

    /// Returns the mistake for programs: code, severity, message, path, line, column, length, why, help and
    /// related.
    pub fn to_json(&self) -> serde_json::Value {
        serde_json::json!({
            "code": self.code.as_str(),
            "severity": self.severity.word(),
            "message": self.message,
            "path": self.path,
            "line": self.span.line,
            "column": self.span.column,
            "length": self.span.length,
            "why": self.why,
            "help": self.help,
            "related": self.related,
        })
    }
}
