//! Validates the drafts of all importers, writes their specs and reports what was not converted.
//!
//! An importer turns each job of another scheduler into a `Draft`: unvalidated spec fields, and a list of
//! differences in behavior. A *blocking* difference is written to a `todo` list in the spec, which cannot be
//! applied until the user has deleted that list. Any other is a *note*, and becomes a YAML comment.

use std::collections::BTreeSet;

use berth_spec::{Code, Parsed, TODO, escape};
use berth_types::job_spec::JobSpec;
use berth_types::job_spec::template::Template;
use serde_json::{Value, json};

use super::draft::{Draft, Unsupported};
use super::files::Files;
use super::job_name::sanitize;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::session::Session;

/// What applies to every task, whichever scheduler it comes from.
const SANDBOX: &str =
    "tasks run on any node, in a sandbox with its own user, files, network and memory limit";

/// The result of converting one job.
#[derive(Debug)]
pub(super) struct Outcome {
    /// Identifies the job in the input.
    source: String,
    pub(super) job: Option<JobSpec>,
    unsupported: Vec<Unsupported>,
}

/// Parses each draft as a job spec. One that is invalid, or whose name is taken, yields an outcome without a
/// job.
pub(super) fn check(drafts: Vec<Draft>, files: &Files) -> Vec<Outcome> {
    let mut names = BTreeSet::new();
    let check = |Draft { source, name, fields, mut unsupported }| {
        let name = sanitize(&name);
        let parsed = if names.insert(name.clone()) {
            fields.and_then(|fields| files.spec(&name, fields))
        } else {
            Err(format!("an earlier job already maps to the name `{name}`; rename one of them"))
        };

        match parsed {
            Ok(parsed) => {
                let job = without_secrets(parsed, &mut unsupported);

                // Report each difference once, even if several tasks have it.
                let mut seen = BTreeSet::new();
                unsupported.retain(|item| seen.insert(item.clone()));
                Outcome { source, job: Some(job), unsupported }
            }
            Err(reason) => {
                Outcome { source, job: None, unsupported: vec![Unsupported::new("the whole job", reason)] }
            }
        }
    };

    drafts.into_iter().map(check).collect()
}

/// Replaces the values of variables that look like secrets with references, because specs are visible to other users.
fn without_secrets(parsed: Parsed, unsupported: &mut Vec<Unsupported>) -> JobSpec {
    let secrets = parsed.warnings.iter().filter(|warning| warning.code == Code::LiteralSecret);
    let names: BTreeSet<&str> = secrets.filter_map(|warning| warning.path.rsplit('.').next()).collect();
    let mut job = parsed.job;

    for (name, value) in job.tasks.iter_mut().flat_map(|task| &mut task.env) {
        if !names.contains(name.as_str()) {
            continue;
        }

        // The servers reject the spec until the secret exists, so this needs no `todo`.
        let secret = format!("{}/{name}", job.name);
        if let Ok(reference) = Template::parse(&format!("${{secrets.{secret}}}")) {
            *value = reference;
            let reason = format!(
                "it looks like a secret; store it with `berth secret set {secret} --tenant {}`",
                job.tenant
            );
            unsupported.push(Unsupported::note(name.as_str(), reason));
        } else {
            *value = Template::literal("");
            unsupported
                .push(Unsupported::new(name.as_str(), "it looks like a secret; use `${secrets.NAME}`"));
        }
    }
    job
}

/// Writes the converted specs and prints a report. Returns `Exit::InvalidSpec` unless every job has a spec
/// that can be applied.
pub(super) fn write(outcomes: &[Outcome], files: &Files, session: &Session) -> Result<Exit, Failure> {
    let specs = outcomes.iter().filter_map(|outcome| Some((outcome.job.as_ref()?, outcome.spec()?)));
    files.write(specs)?;

    let text = || outcomes.iter().map(|outcome| outcome.summary(files)).collect();
    session.output.data(text, || json(outcomes, files))?;

    let written = || outcomes.iter().filter(|outcome| outcome.job.is_some());
    if !written().all(Outcome::is_complete) {
        session
            .output
            .warn(&format!("a spec cannot be applied until its `{TODO}` list is resolved and deleted"));
    }
    if written().next().is_some() {
        let next_step = "review each spec, then register it with `berth job apply FILE`";
        session.output.info(&format!("{SANDBOX}\n{next_step}"));
    } else {
        session.output.info("no specs written");
    }

    Ok(if outcomes.iter().all(Outcome::is_complete) { Exit::Ok } else { Exit::InvalidSpec })
}

impl Outcome {
    /// Returns true if the job has a spec that can be applied as it is.
    pub(super) fn is_complete(&self) -> bool {
        self.items(true).next().is_none()
    }

    /// The spec as YAML. It starts with the notes as comments, followed by the `todo` list.
    pub(super) fn spec(&self) -> Option<String> {
        let job = berth_spec::to_yaml(self.job.as_ref()?);
        let notes: String = self.items(false).map(|item| format!("# Note: {item}\n")).collect();
        let items: String = self.items(true).map(|item| format!("  - {}\n", json!(item))).collect();
        let todo = if items.is_empty() { items } else { format!("{TODO}:\n{items}\n") };
        Some(format!("# Imported from {}.\n# Note: {SANDBOX}\n{notes}{todo}{job}", escape(&self.source)))
    }

    pub(super) fn summary(&self, files: &Files) -> String {
        let path = self.job.as_ref().map_or("no spec".into(), |job| files.path(job));
        let todo = self.items(true).map(|item| format!("  {TODO}: {item}\n"));
        let notes = self.items(false).map(|item| format!("  note: {item}\n"));
        format!("{}: {}\n{}", escape(&self.source), path.display(), todo.chain(notes).collect::<String>())
    }

    /// Describes either the blocking differences or the notes.
    fn items(&self, is_blocking: bool) -> impl Iterator<Item = String> {
        let items = self.unsupported.iter().filter(move |item| item.is_blocking == is_blocking);
        items.map(|item| escape(&format!("{}: {}", item.what, item.reason)))
    }
}

fn json(outcomes: &[Outcome], files: &Files) -> Value {
    let mut specs = Vec::new();
    let mut not_converted = Vec::new();
    for outcome @ Outcome { source, job, unsupported } in outcomes {
        if let Some(job) = job {
            let file = files.path(job).display().to_string();
            specs.push(json!({
                "from": source,
                "tenant": job.tenant,
                "job": job.name,
                "file": file,
                "complete": outcome.is_complete(),
            }));
        }

        for Unsupported { what, reason, is_blocking } in unsupported {
            let item = json!({ "from": source, "what": what, "reason": reason, "blocking": is_blocking });
            not_converted.push(item);
        }
    }

    json!({ "specs": specs, "not_converted": not_converted })
}
