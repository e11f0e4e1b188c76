//! `berth job apply`

use berth_client::{Client, Error, RequestKey, Validation};
use berth_spec::Change;
use clap::Args;
use serde_json::{Value, json};

use super::files::{SpecFiles, Upload};
use super::registered_spec;
use super::specs::{self, Spec};
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::session::Session;
use crate::view;

#[derive(Debug, Args)]
pub(crate) struct Apply {
    #[command(flatten)]
    specs: SpecFiles,
    /// Only say what it would change, and what a run would start and preempt now; exits 10 if the job would change
    #[arg(long, alias = "dry-run")]
    plan: bool,
    /// Repeat a request whose outcome is not known (E504) with its key, so that it counts only once
    #[arg(long, value_name = "KEY", conflicts_with = "plan")]
    key: Option<RequestKey>,
    #[command(flatten)]
    upload: Upload,
}

impl Apply {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
        let files = self.specs.find()?;
        if self.key.is_some() && files.len() > 1 {
            return Err(Failure::usage("--key is that of one request, so it takes one file"));
        }
        let wanted = (files.as_slice(), self.specs.tenant.as_deref(), &self.upload);
        let checked = specs::checked(session, &client, wanted).await?;
        let (mut documents, mut names, mut exit) = (Vec::new(), Vec::new(), Exit::Ok);
        for (spec, answer) in checked {
            let name = format!("{}/{}", spec.parsed.job.tenant, spec.parsed.job.name);
            let done = if self.plan {
                Box::pin(plan(&client, &spec, &answer)).await
            } else {
                Box::pin(apply(session, &client, (spec, &answer), self.key)).await
            };
            let (text, json) = done.map_err(|failure| match names.as_slice() {
                [] => failure,
                names => failure.note(format!("done before it: {}", names.join(", "))),
            })?;
            if self.plan && answer.changes {
                exit = Exit::PlanHasChanges;
            }
            names.push(name);
            documents.push(json);
            if !session.output.is_json() {
                session.output.raw(text.as_bytes())?;
            }
        }
        if session.output.is_json() {
            let is_one = self.specs.is_one_file();
            session.output.data(String::new, || specs::document(documents, is_one, "jobs"))?;
        }
        Ok(exit)
    }
}

/// Registers a job. Returns what to print, for people and for programs.
async fn apply(
    session: &Session,
    client: &Client,
    (spec, answer): (Spec, &Validation),
    key: Option<RequestKey>,
) -> Result<(String, Value), Failure> {
    let key = key.unwrap_or_else(RequestKey::random);
    let (tenant, name) = (spec.parsed.job.tenant.clone(), spec.parsed.job.name.clone());
    let applied = spec.submit(session, client, answer, |submit| submit.key(key)).await;
    let (submitted, warnings) = applied.map_err(|failure| failure.of_request(key))?;
    let what = if submitted.changed { "registered" } else { "unchanged" };
    let json = json!({
        "tenant": tenant,
        "job": name,
        "version": submitted.version,
        "changed": submitted.changed,
        "index": submitted.index,
        "warnings": warnings,
    });
    Ok((format!("{tenant}/{name}: {what}, version {}\n", submitted.version), json))
}

/// Finds what a spec would change. Returns what to print, for people and for programs.
async fn plan(client: &Client, spec: &Spec, answer: &Validation) -> Result<(String, Value), Failure> {
    let spec = &spec.parsed.job;
    let registered = match client.job(&spec.tenant, &spec.name, 0).await {
        Ok(job) => registered_spec(&job)?,
        Err(Error::NotFound { .. }) => None,
        Err(error) => return Err(error.into()),
    };
    let changes = registered.as_ref().map(|before| berth_spec::changes(before, spec)).unwrap_or_default();
    let what = match (answer.changes, &registered) {
        (false, _) => "is as registered",
        (true, None) => "would be new",
        (true, Some(_)) if changes.is_empty() => {
            "would be enabled again, or differ in the order of its tasks"
        }
        (true, Some(_)) => "would change",
    };
    let run = client.plan(spec).await?;
    let lines: String = changes.iter().map(|change| format!("  {}\n", change.line())).collect();
    let json = json!({
        "tenant": spec.tenant,
        "job": spec.name,
        "changes": answer.changes,
        "registered": registered.is_some(),
        "differences": changes.iter().map(Change::to_json).collect::<Vec<Value>>(),
        "run": run,
    });
    Ok((format!("{}/{}: {what}\n{lines}{}", spec.tenant, spec.name, view::why::plan(&run)), json))
}
