//! All mistakes of one text.

use berth_types::name::counted;

use crate::code::{Code, Severity};
use crate::diagnostic::Diagnostic;
use crate::limits::DIAGNOSTICS_MAX;
use crate::quote::escape;
use crate::source::Source;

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
