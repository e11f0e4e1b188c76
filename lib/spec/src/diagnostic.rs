//! Diagnostics: an error or warning with its span and remedy, and the report that collects them for one spec.

mod render;
pub(crate) mod wording;

use std::collections::BTreeSet;

use berth_transfer_spec::azure;
use berth_types::name::pluralize;
use serde::Serialize;

use crate::code::{Code, Severity};
use crate::limits::DIAGNOSTICS_MAX;
use crate::syntax::source::{Origin, Source, Span};
use wording::escape;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Diagnostic {
    pub code: Code,
    pub severity: Severity,
    /// One-line description of the problem.
    pub message: String,
    /// Path of the field, such as `tasks[1].resources.cpu`. Empty for the document itself.
    pub path: String,
    /// Primary location in the source.
    pub span: Span,
    /// Secondary locations.
    pub related: Vec<Related>,
    /// Explanatory notes, one sentence each.
    pub why: Vec<String>,
    /// Suggested fix.
    pub help: Option<String>,
    /// Spans to mask in source excerpts because they may contain a secret.
    pub hidden: Vec<Span>,
}

/// A secondary location of a diagnostic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Related {
    #[serde(flatten)]
    pub span: Span,
    /// Text shown next to the underline.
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

    /// Sets the field path.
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

    /// Sets the suggested fix.
    #[must_use]
    pub fn help(mut self, help: impl Into<String>) -> Diagnostic {
        self.help = Some(help.into());
        self
    }

    /// Sets the suggested fix if `help` is `Some`.
    #[must_use]
    pub fn maybe_help(mut self, help: Option<String>) -> Diagnostic {
        self.help = help.or(self.help);
        self
    }

    /// Adds a secondary location.
    #[must_use]
    pub fn related(mut self, span: Span, label: impl Into<String>) -> Diagnostic {
        self.related.push(Related { span, label: label.into() });
        self
    }

    /// Masks `span` in source excerpts.
    #[must_use]
    pub fn mask(mut self, span: Span) -> Diagnostic {
        self.hidden.push(span);
        self
    }

    /// Returns a JSON object with the keys code, severity, message, path, line, column, length, why, help and
    /// related.
    pub fn to_json(&self) -> serde_json::Value {
        serde_json::json!({
            "code": self.code.as_str(),
            "severity": self.severity.as_str(),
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

/// All diagnostics for a spec, in source order. If parsing failed, at least one is an error.
#[derive(Debug, Clone)]
pub struct Report {
    pub source: Source,
    pub diagnostics: Vec<Diagnostic>,
    /// Lower bound on the number of omitted diagnostics.
    pub unlisted: usize,
}

impl Report {
    /// Sorts the diagnostics by position, removes duplicates and keeps at most [`DIAGNOSTICS_MAX`].
    pub fn new(source: Source, mut diagnostics: Vec<Diagnostic>) -> Report {
        diagnostics.sort_by(|a, b| (a.span, a.code, &a.message).cmp(&(b.span, b.code, &b.message)));

        // One line of a program can generate the same mistake in many tasks.
        let mut seen = BTreeSet::new();
        diagnostics.retain(|diagnostic| {
            let place = match source.origin(diagnostic.span) {
                Some(origin) => (origin.source.name(), origin.span),
                None => (source.name(), diagnostic.span),
            };
            seen.insert((place, diagnostic.code, diagnostic.message.clone()))
        });

        let unlisted = diagnostics.len().saturating_sub(DIAGNOSTICS_MAX);
        if unlisted > 0 {
            // Drop warnings before errors.
            diagnostics.sort_by_key(|diagnostic| diagnostic.severity);
            diagnostics.truncate(DIAGNOSTICS_MAX);
            diagnostics.sort_by_key(|diagnostic| diagnostic.span);
        }

        // Keep secrets out of both the source excerpts and the messages.
        propagate_masks(&mut diagnostics);
        for Diagnostic { message, why, help, .. } in &mut diagnostics {
            for text in why.iter_mut().chain(help).chain([message]) {
                *text = azure::redact(text);
            }
        }
        Report { source, diagnostics, unlisted }
    }

    /// Counts the listed diagnostics of the given severity.
    pub fn count(&self, severity: Severity) -> usize {
        self.diagnostics.iter().filter(|diagnostic| diagnostic.severity == severity).count()
    }

    pub fn has_errors(&self) -> bool {
        self.count(Severity::Error) > 0
    }

    /// Returns a summary such as `3 errors, 1 warning in job.yaml`.
    pub fn summary(&self) -> String {
        let counts: Vec<String> = [Severity::Error, Severity::Warning]
            .iter()
            .map(|&severity| (self.count(severity), severity.as_str()))
            .filter(|(n, _)| *n > 0)
            .map(|(n, word)| pluralize(n, word))
            .collect();
        let counts = if counts.is_empty() { "no errors".to_owned() } else { counts.join(", ") };

        let more =
            if self.unlisted == 0 { String::new() } else { format!(", and at least {} more", self.unlisted) };
        format!("{counts}{more} in {}", escape(self.source.name()))
    }

    /// Renders all diagnostics as text, followed by the summary.
    pub fn render(&self, color: bool) -> String {
        let mut text = String::new();
        for diagnostic in &self.diagnostics {
            text.push_str(&match self.at_origin(diagnostic) {
                Some((moved, program)) => moved.render(&program, color),
                None => diagnostic.render(&self.source, color),
            });
            text.push('\n');
        }
        text.push_str(&self.summary());
        text.push('\n');
        text
    }

    /// Returns the report as JSON. `code` is the diagnostic's code if there is exactly one, and E706
    /// otherwise.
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
            "diagnostics": self.diagnostics_to_json(),
        })
    }

    /// Returns the diagnostics as JSON. Those of a generated spec also have the `file` of their origin.
    pub fn diagnostics_to_json(&self) -> Vec<serde_json::Value> {
        let to_json = |diagnostic: &Diagnostic| {
            let Some((moved, program)) = self.at_origin(diagnostic) else { return diagnostic.to_json() };
            let mut json = moved.to_json();
            json["file"] = program.name().into();
            json
        };
        self.diagnostics.iter().map(to_json).collect()
    }

    /// Moves a diagnostic of a generated spec to the program that produced it, and returns that program too.
    fn at_origin(&self, diagnostic: &Diagnostic) -> Option<(Diagnostic, Source)> {
        let Origin { source: program, span } = self.source.origin(diagnostic.span)?;
        let related = diagnostic.related.iter().filter_map(|related| {
            let origin = self.source.origin(related.span)?;
            let is_same_file = origin.source.name() == program.name();
            is_same_file.then(|| Related { span: origin.span, label: related.label.clone() })
        });
        let moved = Diagnostic { span: *span, related: related.collect(), ..diagnostic.clone() };

        // A secret's position in the program is unknown, so any excerpt could show it.
        if self.diagnostics.iter().any(|other| !other.hidden.is_empty()) {
            return Some((moved, Source::new(program.name(), "")));
        }
        Some((moved, program.clone()))
    }
}

/// Copies each diagnostic's masked spans to all other diagnostics, because their source excerpts may show the
/// same secret.
fn propagate_masks(diagnostics: &mut [Diagnostic]) {
    let hidden: Vec<_> =
        diagnostics.iter().flat_map(|diagnostic| diagnostic.hidden.iter().copied()).collect();
    for diagnostic in diagnostics {
        let shows = |line| {
            diagnostic.span.line == line || diagnostic.related.iter().any(|related| related.span.line == line)
        };
        diagnostic.hidden = hidden.iter().copied().filter(|hidden| shows(hidden.line)).collect();
    }
}
