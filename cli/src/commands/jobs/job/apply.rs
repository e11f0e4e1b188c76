//! `berth job apply`

use berth_client::{Client, Error, IdempotencyKey, Validation};
use berth_spec::Change;
use clap::Args;
use serde_json::{Value, json};

use super::files::{SpecFiles, UploadArgs};
use super::registered_spec;
use super::specs::{self, Spec};
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::json;
use crate::session::Session;
use crate::view;

#[derive(Debug, Args)]
pub(crate) struct Apply {
    #[command(flatten)]
    specs: SpecFiles,
    /// Show the diff and what a run would start and preempt right now, without applying anything; exits with
    /// code 10 if the job would change
    #[arg(long)]
    plan: bool,
    /// Idempotency key, to safely retry a request whose outcome is unknown (error E504)
    #[arg(long = "idempotency-key", value_name = "KEY", conflicts_with = "plan")]
    key: Option<IdempotencyKey>,
    #[command(flatten)]
    upload: UploadArgs,
}

impl Apply {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
        let files = self.specs.find()?;
        if self.key.is_some() && files.len() > 1 {
            return Err(Failure::usage("--idempotency-key can only be used with a single file"));
        }
        let sources = (files.as_slice(), self.specs.tenant.as_deref(), &self.upload);
        let checked = specs::read_and_validate(session, &client, sources).await?;
        let (mut documents, mut names, mut exit) = (Vec::new(), Vec::new(), Exit::Ok);
        for (spec, validation) in checked {
            let name = format!("{}/{}", spec.parsed.job.tenant, spec.parsed.job.name);
            let result = if self.plan {
                Box::pin(plan(&client, &spec, &validation)).await
            } else {
                Box::pin(apply(session, &client, spec, &validation, self.key)).await
            };
            let (text, json) = result.map_err(|failure| match names.as_slice() {
                [] => failure,
                names => failure.note(format!("already processed: {}", names.join(", "))),
            })?;
            if self.plan && validation.changes {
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

/// Registers a job. Returns the output as text and as JSON.
async fn apply(
    session: &Session,
    client: &Client,
    spec: Spec,
    validation: &Validation,
    key: Option<IdempotencyKey>,
) -> Result<(String, Value), Failure> {
    let (tenant, name) = (spec.parsed.job.tenant.clone(), spec.parsed.job.name.clone());
    let (submitted, warnings) = spec.submit(session, client, validation, |submit| submit.key(key)).await?;
    let outcome = if submitted.changed { "registered" } else { "unchanged" };
    let json = json!({
        "tenant": tenant,
        "job": name,
        "version": submitted.version,
        "changed": submitted.changed,
        "index": submitted.index,
        "warnings": warnings,
    });
    Ok((format!("{tenant}/{name}: {outcome}, version {}\n", submitted.version), json))
}

/// Computes what applying a spec would change. Returns the output as text and as JSON.
async fn plan(client: &Client, spec: &Spec, validation: &Validation) -> Result<(String, Value), Failure> {
    let spec = &spec.parsed.job;
    let registered = match client.job(&spec.tenant, &spec.name, 0).await {
        Ok(job) => registered_spec(&job)?,
        Err(Error::NotFound { .. }) => None,
        Err(error) => return Err(error.into()),
    };
    let changes = registered.as_ref().map(|before| berth_spec::changes(before, spec)).unwrap_or_default();
    let outcome = match (validation.changes, &registered) {
        (false, _) => "unchanged",
        (true, None) => "would be created",
        (true, Some(_)) if changes.is_empty() => "would be re-enabled or have its tasks reordered",
        (true, Some(_)) => "would change",
    };
    let run = client.plan(spec).await?;
    let lines: String = changes.iter().map(|change| format!("  {}\n", change.line())).collect();
    let json = json!({
        "tenant": spec.tenant,
        "job": spec.name,
        "changes": validation.changes,
        "registered": registered.is_some(),
        "differences": changes.iter().map(Change::to_json).collect::<Vec<Value>>(),
        "run": json::render(&run),
    });
    Ok((format!("{}/{}: {outcome}\n{lines}{}", spec.tenant, spec.name, view::why::plan(&run)), json))
}
