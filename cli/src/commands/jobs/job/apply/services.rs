//! `berth service apply`: applies specs as `berth job apply` does, and then watches their updates.

use std::path::Path;

use berth_client::api::ServiceView;
use berth_client::{Client, Submitted};
use clap::Args;
use serde_json::{Value, json};

use super::{Checkout, SpecFiles, compare_sources, plan, print_text, submit};
use crate::commands::jobs::job::specs::Batch;
use crate::commands::jobs::service::WaitArgs;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::session::Session;
use crate::spec_file::{Spec, UploadArgs};
use crate::{json, view};

#[derive(Debug, Args)]
pub(crate) struct ApplyServices {
    #[command(flatten)]
    specs: SpecFiles,
    /// Show the diff without applying anything; exits with code 10 if a service would change
    #[arg(long, conflicts_with_all = ["no_wait", "timeout"])]
    plan: bool,
    #[command(flatten)]
    upload: UploadArgs,
    #[command(flatten)]
    wait: WaitArgs,
}

impl ApplyServices {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
        let dirs = self.specs.paths.iter().map(Path::new).filter(|path| path.is_dir());
        let checkouts = dirs.map(|dir| Checkout::identify(dir, None)).collect::<Result<Vec<_>, _>>()?;

        let mut batch = self.load(session)?;
        let skipped = std::mem::take(&mut batch.skipped);
        let (mut specs, mut validations): (Vec<_>, Vec<_>) =
            batch.validate(session, &client).await?.into_iter().unzip();
        let takeovers =
            Box::pin(compare_sources(session, &client, &checkouts, &mut specs, &mut validations)).await?;

        if !self.plan {
            Box::pin(super::upload_all(&client, &mut specs)).await?;
        }

        // Services may need each other to become ready, so all are submitted before any is awaited.
        let mut documents = Vec::new();
        let mut updates = Vec::new();
        let mut failures = Vec::new();
        for (spec, validation) in specs.into_iter().zip(&validations) {
            if self.plan {
                let (text, mut document) = Box::pin(plan(&client, &spec, validation)).await?;
                document["warnings"] = spec.print_warnings(session, validation).into();
                print_text(session, &text)?;
                documents.push(document);
                continue;
            }

            let tenant = spec.parsed.job.tenant.clone();
            let name = spec.parsed.job.name.clone();
            match Box::pin(submit(session, &client, spec, validation, &checkouts, None)).await {
                Ok((submitted, warnings)) => {
                    let outcome = if submitted.changed { "applied" } else { "unchanged" };
                    let version = submitted.version;
                    session.output.info(&format!("{tenant}/{name}: {outcome}, version {version}"));
                    updates.push((tenant, name, submitted, warnings));
                }
                Err(failure) => failures.push(failure),
            }
        }

        for (tenant, name, submitted, warnings) in updates {
            match Box::pin(self.wait.wait(session, &client, &tenant, &name, Some(submitted.version))).await {
                Ok(service) => documents.push(report_update(session, &service, &submitted, warnings)?),
                Err(failure) if failure.is_silent() => return Err(failure),
                Err(failure) => failures.push(failure),
            }
        }

        if !failures.is_empty() {
            let message = format!("cannot update {} of {} services", failures.len(), validations.len());
            return Err(Failure::several(failures, validations.len(), message));
        }

        let document = if self.specs.is_one_job() {
            documents.remove(0)
        } else {
            json!({ "services": documents, "takeovers": takeovers, "skipped": skipped })
        };
        session.output.data(String::new, || document)?;

        let has_changes = validations.iter().any(|validation| validation.changes);
        Ok(if self.plan && has_changes { Exit::PlanHasChanges } else { Exit::Ok })
    }

    /// Loads the services. Jobs in a directory are skipped, and naming the file of one is an error.
    fn load(&self, session: &Session) -> Result<Batch, Failure> {
        let mut batch = self.specs.load(session.output, self.upload.clone(), false)?;
        let jobs: Vec<Spec> = batch.specs.extract_if(.., |spec| spec.parsed.job.service.is_none()).collect();
        for Spec { file, .. } in jobs {
            if batch.count() == 0 || self.specs.paths.contains(&file) {
                return Err(Failure::usage(format!("`{file}` defines a job, not a service"))
                    .help("set `kind: Service`, or use `berth job apply`"));
            }

            session.output.info(&format!("note: skipped the job in {}", berth_spec::escape(&file)));
            batch.skipped.push(file);
        }
        Ok(batch)
    }
}

/// Prints a service whose update has finished, and returns it as JSON. `warnings` have been shown already.
fn report_update(
    session: &Session,
    service: &ServiceView,
    submitted: &Submitted,
    warnings: Vec<Value>,
) -> Result<Value, Failure> {
    // A user who applies an unchanged spec may expect it to pick up a new secret or image. The service's
    // warnings explain why it has not, so print those that were not shown yet.
    if !submitted.changed {
        let is_new = |text: &&String| warnings.iter().all(|shown| shown["message"] != **text);
        for warning in service.warnings.iter().filter(is_new) {
            session.output.warn(&berth_spec::escape(warning));
        }
    }

    print_text(session, &view::service::summary(service))?;
    let mut document: Value = json::render(service);
    document["changed"] = submitted.changed.into();
    document["spec_warnings"] = warnings.into();
    Ok(document)
}

/// Applies one service and waits until it is ready.
pub(crate) async fn deploy(session: &Session, client: &Client, spec: Spec) -> Result<ServiceView, Failure> {
    let tenant = spec.parsed.job.tenant.clone();
    let name = spec.parsed.job.name.clone();
    let batch = Batch { specs: vec![spec], ..Batch::default() };
    let (spec, validation) = batch.validate(session, client).await?.remove(0);

    let (submitted, _) = Box::pin(submit(session, client, spec, &validation, &[], None)).await?;
    Box::pin(WaitArgs::default().wait(session, client, &tenant, &name, Some(submitted.version))).await
}
