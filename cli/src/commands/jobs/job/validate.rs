//! `berth job validate`: checks specs without registering them.
//!
//! Loading a file performs the offline checks. The cluster then checks what depends on its state. If a
//! request to it fails, that spec and all later ones get only the offline checks, and the output says so.

use std::time::Duration;

use berth_client::{Client, Error, Validation};
use clap::Args;
use serde_json::{Value, json};

use super::files::SpecFiles;
use super::specs::{Batch, BatchTriggers, find_rejected};
use crate::commands::jobs::job::largest_node;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::color;
use crate::session::Session;
use crate::spec_file::{self, Pinner, Spec, UploadArgs};

/// How long to wait for the cluster to respond before falling back to offline validation.
const TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Args)]
pub(crate) struct Validate {
    #[command(flatten)]
    specs: SpecFiles,
    /// Validate without contacting a server
    #[arg(long)]
    offline: bool,
}

/// Validates specs, against the cluster if it is reachable.
enum Validator {
    Cluster(Client),
    /// Validates offline only. Holds the reason the cluster did not respond, or `None` if `--offline` was
    /// given.
    Offline(Option<String>),
}

impl Validate {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let batch = self.specs.load(session.output, UploadArgs::default(), false)?;
        let total = batch.count();
        let Batch { specs, mut failures, skipped } = batch;

        let mut validator = Validator::Offline(None);
        if !self.offline {
            validator = Validator::Cluster(session.client_with_timeout(TIMEOUT)?);
            largest_node::annotate(session, &mut failures).await;
        }

        let batch = BatchTriggers::of(&specs);
        let mut pinner = Pinner::default();
        let mut checked = Vec::new();
        for mut spec in specs {
            match validator.check(session, &mut spec, &batch, &mut pinner).await {
                Ok(validation) => checked.push((spec, validation)),
                Err(failure) => failures.push(failure),
            }
        }
        if failures.is_empty() {
            validator.check_together(session, &mut checked).await;
        }

        let mut valid = Vec::new();
        for (spec, validation) in checked {
            match validator.report(session, spec, validation) {
                Ok(json) => valid.push(json),
                Err(failure) => failures.push(failure),
            }
        }

        if session.output.is_json() {
            return print_json(session, valid, failures, &skipped, self.specs.is_one_job());
        }
        if failures.is_empty() {
            return Ok(Exit::Ok);
        }
        let message = format!("{} of {total} specs are invalid", failures.len());
        Err(Failure::several(failures, total, message))
    }
}

impl Validator {
    /// Validates a spec on its own. Returns `None` if the cluster was not asked.
    async fn check(
        &mut self,
        session: &Session,
        spec: &mut Spec,
        batch: &BatchTriggers,
        pinner: &mut Pinner,
    ) -> Result<Option<Validation>, Failure> {
        if let Validator::Cluster(client) = self {
            // Resolve the dependencies of Python tasks, as applying would. Only an invalid spec is an error
            // here, because `validate_remotely` handles an unreachable cluster.
            let pinned = Box::pin(pinner.pin(client, spec)).await;
            if let Err(failure) = pinned
                && failure.exit() == Exit::InvalidSpec
            {
                return Err(failure);
            }
        }

        Ok(self.validate_remotely(session, spec, batch).await)
    }

    /// If all specs are valid on their own, adds an error to the first that cannot be applied together with the others.
    async fn check_together(&self, session: &Session, checked: &mut [(Spec, Option<Validation>)]) {
        let Validator::Cluster(client) = self else { return };
        let mut violations = checked.iter().flat_map(|(_, found)| found).flat_map(|found| &found.violations);
        if violations.any(|violation| !violation.warning) {
            return;
        }

        let specs =
            checked.iter().map(|(spec, found)| (spec, found.as_ref().is_some_and(|found| found.changes)));
        match find_rejected(client, specs).await {
            Ok(Some((position, violation))) => {
                if let Some(validation) = &mut checked[position].1 {
                    validation.violations.push(violation);
                }
            }
            Ok(None) => {}
            Err(error) => {
                let reason = Failure::from(error).summary();
                session.output.warn(&format!("cannot validate the specs together: {reason}"));
            }
        }
    }

    /// Prints the verdict on a spec. Returns the same information as JSON.
    fn report(
        &self,
        session: &Session,
        spec: Spec,
        validation: Option<Validation>,
    ) -> Result<Value, Failure> {
        let warnings = spec.print_project_warnings(session.output);
        let checked = validation.is_some();
        let Validation { violations, changes } =
            validation.unwrap_or(Validation { violations: Vec::new(), changes: false });

        let Spec { file, parsed, .. } = spec;
        let file = if spec_file::is_python(&file) { format!("{file} ({})", parsed.job.name) } else { file };
        let report = spec_file::report(parsed, &violations);
        if report.has_errors() {
            return Err(Failure::spec(report));
        }

        if !report.diagnostics.is_empty() {
            session.output.info(&report.render(color()));
        }
        if !session.output.is_json() {
            let verdict = if checked { "valid" } else { "valid (offline checks only)" };
            session.output.raw(format!("{}: {verdict}\n", berth_spec::escape(&file)).as_bytes())?;
        }

        let offline_reason = match self {
            Validator::Offline(reason) => reason.clone(),
            Validator::Cluster(_) => None,
        };
        let mut json = report.to_json();
        json["code"] = Value::Null;
        json["valid"] = true.into();
        if !warnings.is_empty() {
            json["warnings"] = warnings.into();
        }
        json["checked_by_cluster"] = checked.into();
        json["offline_reason"] = offline_reason.into();
        json["changes"] = checked.then_some(changes).into();
        Ok(json)
    }

    /// Returns the cluster's verdict. On failure, returns `None` and switches to offline mode.
    async fn validate_remotely(
        &mut self,
        session: &Session,
        spec: &Spec,
        batch: &BatchTriggers,
    ) -> Option<Validation> {
        let Validator::Cluster(client) = self else { return None };
        match spec.check(client, batch).await {
            Ok(validation) => Some(validation),
            Err(Error::Invalid { violations, .. }) if !violations.is_empty() => {
                Some(Validation { violations, changes: true })
            }
            Err(error) => {
                let reason = Failure::from(error).summary();
                session.output.warn(&format!("cannot validate against the cluster: {reason}"));
                *self = Validator::Offline(Some(reason));
                None
            }
        }
    }
}

/// Prints the results as JSON. Invalid specs are a normal outcome of this command, so they go to stdout as
/// well.
fn print_json(
    session: &Session,
    mut results: Vec<Value>,
    mut failures: Vec<Failure>,
    skipped: &[String],
    is_one_job: bool,
) -> Result<Exit, Failure> {
    if let Some(other) = failures.iter().position(|failure| failure.exit() != Exit::InvalidSpec) {
        return Err(failures.swap_remove(other));
    }

    results.extend(failures.iter().map(|failure| {
        let mut json = failure.to_json()["error"].take();
        json["valid"] = false.into();
        json
    }));

    let json = if is_one_job { results.remove(0) } else { json!({ "specs": results, "skipped": skipped }) };
    session.output.data(String::new, || json)?;
    Ok(if failures.is_empty() { Exit::Ok } else { Exit::InvalidSpec })
}
