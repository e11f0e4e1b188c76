//! `berth job apply`: registers the jobs that files and directories define.
//!
//! All specs are validated, alone and together, and their files are uploaded before any is applied. They are then
//! submitted one at a time in dependency order, so an outage leaves the earlier ones applied.
//!
//! A job that comes from a directory argument (a `Checkout`) records its repository and file as its *source*.
//! That is how `--prune` finds *orphans*, the jobs that the directory once defined but no longer does. It
//! also reveals a *takeover*, in which a spec replaces a job of the same name from another repository.

pub(super) mod services;

use std::collections::BTreeSet;
use std::path::Path;

use berth_client::{Client, Error, IdempotencyKey, Submit, Submitted, Validation};
use berth_proto::convert::job_spec;
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use serde_json::{Value, json};

use super::checkout::Checkout;
use super::files::SpecFiles;
use super::prune::{self, Orphan};
use super::specs::upload_all;
use super::{registered_spec, versions};
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::json;
use crate::session::Session;
use crate::spec_file::{Spec, UploadArgs};
use crate::view;

#[derive(Debug, Args)]
pub(crate) struct Apply {
    #[command(flatten)]
    specs: SpecFiles,
    /// Show the diff and what a run would start and preempt right now, without applying anything; exits with
    /// code 10 if a job would change
    #[arg(long)]
    plan: bool,
    /// Delete the jobs that were applied from these directories and that they no longer define
    #[arg(long, conflicts_with_all = ["jobs", "key"])]
    prune: bool,
    /// Name by which --prune recognizes the directory [default: its Git remote and path]
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    source: Option<String>,
    /// Idempotency key, to safely retry a request whose outcome is unknown (error E904)
    #[arg(long = "idempotency-key", value_name = "KEY", conflicts_with = "plan")]
    key: Option<IdempotencyKey>,
    #[command(flatten)]
    upload: UploadArgs,
}

impl Apply {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
        let checkouts = self.identify()?;
        let mut batch = self.specs.load(session.output, self.upload.clone(), self.prune)?;
        if self.key.is_some() && batch.count() > 1 {
            return Err(Failure::usage("--idempotency-key can only be used with a single job"));
        }

        let skipped = std::mem::take(&mut batch.skipped);
        // This fails unless every file has loaded, so a broken file never causes its jobs to be pruned.
        let (mut specs, mut validations): (Vec<_>, Vec<_>) =
            batch.validate(session, &client).await?.into_iter().unzip();

        let mut orphans = Vec::new();
        let mut kept = BTreeSet::new();
        if self.prune {
            (orphans, kept) =
                Box::pin(prune::find(&client, &checkouts, &specs, self.specs.tenant.as_deref())).await?;
        }

        let takeovers =
            Box::pin(compare_sources(session, &client, &checkouts, &mut specs, &mut validations)).await?;
        let has_changes = !orphans.is_empty() || validations.iter().any(|validation| validation.changes);

        if !self.plan {
            Box::pin(upload_all(&client, &mut specs)).await?;
        }
        let mut jobs = self.apply_all(session, &client, specs, &validations, &checkouts).await?;
        let (pruned, failures) = self.prune(session, &client, &orphans).await?;
        for job in &kept {
            session.output.warn(&format!(
                "kept {job}, because no spec names its tenant; if it is obsolete, run `berth job delete {job}`"
            ));
        }

        let json = if self.specs.is_one_job() {
            jobs.remove(0)
        } else {
            json!({ "jobs": jobs, "pruned": pruned, "kept": kept, "takeovers": takeovers, "skipped": skipped })
        };
        session.output.data(String::new, || json)?;

        if !failures.is_empty() {
            let message = format!("cannot prune {} of {} jobs", failures.len(), orphans.len());
            return Err(Failure::several(failures, orphans.len(), message));
        }
        Ok(if self.plan && has_changes { Exit::PlanHasChanges } else { Exit::Ok })
    }

    /// Applies or plans the specs in order, up to the first failure. Returns the JSON output of each.
    async fn apply_all(
        &self,
        session: &Session,
        client: &Client,
        specs: Vec<Spec>,
        validations: &[Validation],
        checkouts: &[Checkout],
    ) -> Result<Vec<Value>, Failure> {
        let mut jobs = Vec::new();
        let mut names = Vec::new();
        for (spec, validation) in specs.into_iter().zip(validations) {
            let name = format!("{}/{}", spec.parsed.job.tenant, spec.parsed.job.name);
            let starts_update = spec.parsed.job.service.is_some() && validation.changes && !self.plan;

            let result = if self.plan {
                let planned = Box::pin(plan(client, &spec, validation)).await;
                planned.map(|(text, mut json)| {
                    json["warnings"] = spec.print_warnings(session, validation).into();
                    (text, json)
                })
            } else {
                Box::pin(apply(session, client, spec, validation, checkouts, self.key)).await
            };
            let (text, json) = result.map_err(|failure| match names.as_slice() {
                [] => failure,
                names => failure.note(format!("already processed: {}", names.join(", "))),
            })?;

            print_text(session, &text)?;
            if starts_update {
                let hint = format!("the update continues; to see its result: berth service wait {name}");
                session.output.info(&hint);
            }
            names.push(name);
            jobs.push(json);
        }
        Ok(jobs)
    }

    /// Identifies the directories among the arguments.
    fn identify(&self) -> Result<Vec<Checkout>, Failure> {
        let dirs: Vec<&Path> = self.specs.paths.iter().map(Path::new).filter(|path| path.is_dir()).collect();
        if self.source.is_some() && dirs.len() != 1 {
            return Err(Failure::usage("--source requires exactly one directory"));
        }
        if self.prune && dirs.is_empty() {
            return Err(Failure::usage("--prune requires a directory that exists"));
        }

        dirs.into_iter().map(|dir| Checkout::identify(dir, self.source.as_deref())).collect()
    }

    /// Deletes as many orphans as possible, or only describes them. Returns the JSON output and the failures.
    async fn prune(
        &self,
        session: &Session,
        client: &Client,
        orphans: &[Orphan],
    ) -> Result<(Vec<Value>, Vec<Failure>), Failure> {
        let mut pruned = Vec::new();
        let mut failures = Vec::new();
        for orphan in orphans {
            let result = if self.plan { Ok(orphan.plan()) } else { orphan.delete(client).await };
            match result {
                Ok((text, json)) => {
                    print_text(session, &text)?;
                    pruned.push(json);
                }
                Err(failure) => failures.push(failure),
            }
        }
        Ok((pruned, failures))
    }
}

fn print_text(session: &Session, text: &str) -> Result<(), Failure> {
    if session.output.is_json() { Ok(()) } else { session.output.raw(text.as_bytes()) }
}

/// Compares the specs that come from directories with the registered jobs. Warns about takeovers, and returns
/// them as JSON.
///
/// Applying a directory does not start a job that someone has stopped. For such a job, this adds a warning to
/// the spec, and corrects its validation to report a change only if the spec itself differs.
async fn compare_sources(
    session: &Session,
    client: &Client,
    checkouts: &[Checkout],
    specs: &mut [Spec],
    validations: &mut [Validation],
) -> Result<Vec<Value>, Failure> {
    let mut takeovers = Vec::new();
    for (spec, validation) in specs.iter_mut().zip(validations) {
        let Some(source) = checkouts.iter().find_map(|checkout| checkout.source_of(spec)) else { continue };
        let tenant = &spec.parsed.job.tenant;
        let name = &spec.parsed.job.name;
        let to = source.repository;
        let registered = match client.job(tenant, name, 0).await {
            Err(Error::NotFound { .. }) => continue,
            found => found?,
        };

        if !registered.enabled {
            validation.changes = registered_spec(&registered)?.as_ref() != Some(&spec.parsed.job);
            let remedy = match spec.parsed.job.service {
                None => Some(format!("berth job resume {tenant}/{name}")),
                // A changed spec starts the service again.
                Some(_) if validation.changes => None,
                Some(_) => Some(format!("berth service apply {}", spec.file)),
            };
            if let Some(command) = remedy {
                spec.warnings.push(format!("{tenant}/{name} stays stopped; to start it, run `{command}`"));
            }
        }

        let previous = registered.source.map(|source| source.repository);
        if let Some(from) = previous
            && from != to
        {
            session.output.warn(&berth_spec::escape(&format!(
                "{tenant}/{name} was last applied from `{from}`, and applying it from `{to}` replaces it; \
                 if these are different jobs, rename one"
            )));
            takeovers.push(json!({ "tenant": tenant, "job": name, "from": from, "to": to }));
        }
    }
    Ok(takeovers)
}

/// Registers a job. Returns the output as text and as JSON.
async fn apply(
    session: &Session,
    client: &Client,
    spec: Spec,
    validation: &Validation,
    checkouts: &[Checkout],
    key: Option<IdempotencyKey>,
) -> Result<(String, Value), Failure> {
    let tenant = spec.parsed.job.tenant.clone();
    let name = spec.parsed.job.name.clone();
    let (submitted, mut warnings) = submit(session, client, spec, validation, checkouts, key).await?;
    for message in &submitted.date_notes {
        session.output.warn(&berth_spec::escape(message));
        warnings.push(json!({ "severity": "warning", "message": message }));
    }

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

/// Submits a spec together with the file and commit that it comes from. Also returns its warnings as JSON.
async fn submit(
    session: &Session,
    client: &Client,
    spec: Spec,
    validation: &Validation,
    checkouts: &[Checkout],
    key: Option<IdempotencyKey>,
) -> Result<(Submitted, Vec<Value>), Failure> {
    let origin = checkouts.iter().find_map(|checkout| Some((checkout.source_of(&spec)?, &checkout.commit)));
    let configure = |submit: Submit| match origin {
        Some((source, Some(commit))) => submit.source(source).note(format!("commit {commit}")),
        Some((source, None)) => submit.source(source),
        None => submit,
    };
    Box::pin(spec.submit(session, client, validation, |submit| configure(submit.key(key)))).await
}

/// Computes what applying a spec would change. Returns the output as text and as JSON.
async fn plan(client: &Client, spec: &Spec, validation: &Validation) -> Result<(String, Value), Failure> {
    let spec = &spec.parsed.job;

    // A draft is a job that has been run from a file but never applied. Applying it activates its triggers.
    let (registered, activates) = match client.job(&spec.tenant, &spec.name, 0).await {
        Ok(job) => (registered_spec(&job)?, job.draft && spec.has_triggers()),
        Err(Error::NotFound { .. }) => (None, false),
        Err(error) => return Err(error.into()),
    };

    let (lines, changes) =
        registered.as_ref().map(|before| versions::compare(before, spec)).unwrap_or_default();
    let outcome = match (validation.changes, &registered) {
        (false, _) => "unchanged",
        (true, None) => "would be created",
        (true, Some(_)) if activates && changes.is_empty() => "would have its triggers activated",
        (true, Some(_)) if activates => "would change, and have its triggers activated",
        (true, Some(_)) if changes.is_empty() => "would be started again or have its tasks reordered",
        (true, Some(_)) => "would change",
    };

    // Templates and services have no run to simulate. Validation has reported what would be blocked.
    let run = if spec.is_template() || spec.service.is_some() {
        None
    } else {
        Some(client.plan(&job_spec::to_proto(spec)).await?)
    };

    let json = json!({
        "tenant": spec.tenant,
        "job": spec.name,
        "changes": validation.changes,
        "registered": registered.is_some(),
        "differences": changes,
        "run": run.as_ref().map(json::render),
    });
    let run = run.as_ref().map(view::why::plan).unwrap_or_default();
    Ok((format!("{}/{}: {outcome}\n{lines}{run}", spec.tenant, spec.name), json))
}
