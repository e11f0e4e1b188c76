//! `berth lineage`: shows where data came from and what was derived from it.
//!
//! A job that declares its outputs produces a *dataset*, and each run writes one time *window* of it, such as
//! a day. The servers trace the dependencies between windows; this command only selects and prints them.

use clap::Args;
use clap_complete::engine::ArgValueCandidates;
use serde_json::json;

use crate::commands::completion;
use crate::commands::jobs::job::split_qualified;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::json;
use crate::session::Session;
use crate::session::contexts::default_tenant;
use crate::view::lineage as view;

#[derive(Debug, Args)]
pub(crate) struct Lineage {
    /// File or directory URI, run ID or job; if omitted, lists all jobs that declare inputs or outputs
    #[arg(value_name = "URI|RUN|JOB", add = ArgValueCandidates::new(completion::runs_and_jobs))]
    subject: Option<String>,
    /// Time window of the job's output, in UTC: 2026-03-01T05, 2026-03-01, 2026-03 or FIRST..LAST [default:
    /// the latest]
    #[arg(long, requires = "subject")]
    window: Option<String>,
    /// List every time window and the run that produced it
    #[arg(long, requires = "subject")]
    all: bool,
    /// Print the graph in Graphviz DOT format
    #[arg(long, conflicts_with = "all")]
    dot: bool,
    /// Tenant of an unqualified job name; when listing, only show this tenant's jobs
    #[arg(long, env = "BERTH_TENANT")]
    tenant: Option<String>,
}

impl Lineage {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
        let Some(subject) = &self.subject else {
            let datasets = client.datasets(self.tenant.as_deref().unwrap_or_default()).await?;
            if datasets.is_empty() {
                session.output.info("no job declares inputs or outputs; see `berth explain outputs`");
            }
            let text = || if self.dot { view::datasets_as_dot(&datasets) } else { view::datasets(&datasets) };
            return session.output.data(text, || json!({ "datasets": json::render_all(&datasets) }));
        };

        let (tenant, subject) = if is_uri(subject, self.window.as_deref())? {
            ("", subject.as_str())
        } else {
            split_qualified(subject, self.tenant.as_deref().unwrap_or(default_tenant()))
        };

        let lineage = client.lineage(tenant, subject, self.window.as_deref().unwrap_or_default()).await?;
        let text =
            || if self.dot { view::lineage_as_dot(&lineage) } else { view::lineage(&lineage, self.all) };
        session.output.data(text, || json::render(&lineage))
    }
}

/// Returns true if the subject is a URI. Fails if a URI is combined with `window`.
pub(super) fn is_uri(subject: &str, window: Option<&str>) -> Result<bool, Failure> {
    let is_uri = subject.starts_with('/') || subject.contains("://");
    if is_uri && window.is_some() {
        return Err(Failure::usage(
            "--window cannot be used with a URI, which already identifies its time window",
        ));
    }
    Ok(is_uri)
}
