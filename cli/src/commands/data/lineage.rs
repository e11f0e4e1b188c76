//! `berth lineage`

use clap::Args;
use clap_complete::engine::ArgValueCandidates;
use serde_json::json;

use crate::args::completion;
use crate::commands::jobs::job::parts;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::session::Session;
use crate::session::contexts::usual_tenant;
use crate::view::lineage as view;

#[derive(Debug, Args)]
pub(crate) struct Lineage {
    /// The URI of a file or folder, the id of a run, or a job; without it, all jobs that declare data are listed
    #[arg(value_name = "URI|RUN|JOB", add = ArgValueCandidates::new(completion::runs_and_jobs))]
    subject: Option<String>,
    /// For a job: 2026-03-01T05 (in UTC), 2026-03-01, 2026-03, or FIRST..LAST [default: its newest]
    #[arg(long, requires = "subject")]
    window: Option<String>,
    /// Show a line for each window, with its run
    #[arg(long, requires = "subject")]
    all: bool,
    /// Print a graph for Graphviz
    #[arg(long, conflicts_with = "all")]
    dot: bool,
    /// The tenant of a job given without one; in the list, only the jobs of this tenant
    #[arg(long, env = "BERTH_TENANT")]
    tenant: Option<String>,
}

impl Lineage {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
        let Some(subject) = &self.subject else {
            let stages = client.stages(self.tenant.as_deref().unwrap_or_default()).await?;
            if stages.is_empty() {
                session.output.say("no job declares data; `berth explain outputs` says how");
            }
            let text = || if self.dot { view::stages_as_dot(&stages) } else { view::stages(&stages) };
            return session.output.data(text, || json!({ "stages": stages }));
        };
        let (tenant, subject) = if is_uri(subject, self.window.as_deref())? {
            ("", &**subject)
        } else {
            parts(subject, self.tenant.as_deref().unwrap_or(usual_tenant()))
        };
        let trace = client.lineage(tenant, subject, self.window.as_deref().unwrap_or_default()).await?;
        let text = || if self.dot { view::trace_as_dot(&trace) } else { view::trace(&trace, self.all) };
        session.output.data(text, || json!(trace))
    }
}

/// Whether the subject is a URI. Refuses a `window` beside one.
pub(super) fn is_uri(subject: &str, window: Option<&str>) -> Result<bool, Failure> {
    let is_uri = subject.starts_with('/') || subject.contains("://");
    if is_uri && window.is_some() {
        return Err(Failure::usage("a URI says its window itself; --window is for a job"));
    }
    Ok(is_uri)
}
