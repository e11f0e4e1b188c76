//! Cluster diagnostics: [`survey`] collects data, [`checks`] derives findings from it, and [`bundle`] selects what a
//! bug report may contain. Only the survey does I/O.

pub(crate) mod survey;
pub(crate) mod checks;
pub(crate) mod bundle;

use serde::Serialize;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Severity {
    /// An operator has to act.
    Problem,
    /// It may be intended.
    Note,
}

/// Something that an operator should know about a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Finding {
    pub(crate) severity: Severity,
    /// A word for scripts. It never changes.
    pub(crate) check: &'static str,
    pub(crate) text: String,
    /// An error as others have worded it. It may quote a spec or a receiver, so a bundle leaves it out.
    pub(crate) cause: Option<String>,
    pub(crate) way_out: String,
}

impl Finding {
    fn problem(check: &'static str, text: impl Into<String>, way_out: impl Into<String>) -> Finding {
        Finding {
            severity: Severity::Problem,
            check,
            text: text.into(),
            cause: None,
            way_out: way_out.into(),
        }
    }

    fn note(check: &'static str, text: impl Into<String>, way_out: impl Into<String>) -> Finding {
        Finding { severity: Severity::Note, ..Finding::problem(check, text, way_out) }
    }

    fn because(self, cause: &str) -> Finding {
        Finding { cause: Some(cause.to_owned()), ..self }
    }
}
