//! Diagnostics: an error or warning with its span and remedy, and the report that collects them for one spec.

mod render;
pub(crate) mod wording;

use berth_types::name::counted;
use serde::Serialize;

use crate::code::{Code, Severity};
use crate::limits::DIAGNOSTICS_MAX;
use crate::syntax::source::{Source, Span};
use wording::escape;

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

/// All mistakes of a text, in the order of the text. If reading failed, at least one of them is an error.
#[derive(Debug, Clone)]
pub struct Report {
    pub source: Source,
    pub diagnostics: Vec<Diagnostic>,
    /// How many more mistakes there are, at least.
    pub unlisted: usize,
}

impl Report {
    /// Sorts mistakes in the order of the text, and removes repeated ones. Keeps at most [`DIAGNOSTICS_MAX`].
    pub fn new(source: Source, mut found: Vec<Diagnostic>) -> Report {
        found.sort_by(|a, b| (a.span, a.code, &a.message).cmp(&(b.span, b.code, &b.message)));
        found.dedup_by(|a, b| (a.span, a.code, &a.message) == (b.span, b.code, &b.message));
        let unlisted = found.len().saturating_sub(DIAGNOSTICS_MAX);
        if unlisted > 0 {
            // If there are too many, warnings are left out before errors.
            found.sort_by_key(|found| found.severity);
            found.truncate(DIAGNOSTICS_MAX);
            found.sort_by_key(|found| found.span);
        }
        hide_everywhere(&mut found);
        Report { source, diagnostics: found, unlisted }
    }

    /// Counts the listed mistakes with this severity.
    pub fn count(&self, severity: Severity) -> usize {
        self.diagnostics.iter().filter(|found| found.severity == severity).count()
    }

    pub fn has_errors(&self) -> bool {
        self.count(Severity::Error) > 0
    }

    /// For example `3 errors, 1 warning in job.yaml`.
    pub fn summary(&self) -> String {
        let counts: Vec<String> = [Severity::Error, Severity::Warning]
            .iter()
            .map(|&severity| (self.count(severity), severity.word()))
            .filter(|(n, _)| *n > 0)
            .map(|(n, word)| counted(n, word))
            .collect();
        let counts = if counts.is_empty() { "no mistakes".to_owned() } else { counts.join(", ") };
        let more =
            if self.unlisted == 0 { String::new() } else { format!(", and at least {} more", self.unlisted) };
        format!("{counts}{more} in {}", escape(self.source.name()))
    }

    /// Formats everything for people, with the summary at the end.
    pub fn render(&self, color: bool) -> String {
        let mut text = String::new();
        for found in &self.diagnostics {
            text.push_str(&found.render(&self.source, color));
            text.push('\n');
        }
        text.push_str(&self.summary());
        text.push('\n');
        text
    }

    /// Returns everything for programs. The code is that of the only mistake, or E106 if there are several.
    pub fn to_json(&self) -> serde_json::Value {
        let code = match self.diagnostics.as_slice() {
            [only] => only.code,
            _ => Code::Several,
        };
        serde_json::json!({
            "code": code.as_str(),
            "message": self.summary(),
            "file": self.source.name(),
            "errors": self.count(Severity::Error),
            "warnings": self.count(Severity::Warning),
            "unlisted": self.unlisted,
            "diagnostics": self.diagnostics.iter().map(Diagnostic::to_json).collect::<Vec<_>>(),
        })
    }
}

/// Hides a place in the excerpts of all mistakes if one mistake hides it.
fn hide_everywhere(found: &mut [Diagnostic]) {
    let hidden: Vec<_> = found.iter().flat_map(|found| found.hidden.iter().copied()).collect();
    for found in found {
        let lines =
            |line| found.span.line == line || found.related.iter().any(|related| related.span.line == line);
        found.hidden = hidden.iter().copied().filter(|hidden| lines(hidden.line)).collect();
    }
}
