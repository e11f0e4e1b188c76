//! Checks drafts, writes their specs, and says what was not carried over.

use std::collections::BTreeSet;

use berth_client::JobSpec;
use berth_spec::{Code, Parsed, escape};
use serde_json::{Value, json};

use super::draft::{Draft, Lost};
use super::files::Files;
use super::job_name::adapt;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::session::Session;

/// What has become of one job.
#[derive(Debug)]
pub(super) struct Outcome {
    /// As the other scheduler writes it.
    name: String,
    pub(super) job: Option<JobSpec>,
    lost: Vec<Lost>,
}

pub(super) fn check(drafts: Vec<Draft>, files: &Files) -> Vec<Outcome> {
    let mut names = BTreeSet::new();
    let check = |Draft { name, fields, mut lost }| {
        let own = adapt(&name);
        let parsed = match names.insert(own.clone()) {
            true => fields.and_then(|fields| files.spec(&own, fields)),
            false => Err(format!("an earlier job has got the name `{own}`: rename one of them")),
        };
        match parsed {
            Ok(parsed) => Outcome { name, job: Some(without_secrets(parsed, &mut lost)), lost },
            Err(why) => Outcome { name, job: None, lost: vec![Lost::new("the whole job", why)] },
        }
    };
    drafts.into_iter().map(check).collect()
}

/// Removes the variables that look like secrets, because many people can read a spec.
fn without_secrets(parsed: Parsed, lost: &mut Vec<Lost>) -> JobSpec {
    let secrets = parsed.warnings.iter().filter(|warning| warning.code == Code::LiteralSecret);
    let names: BTreeSet<&str> = secrets.filter_map(|warning| warning.path.rsplit('.').next()).collect();
    let mut job = parsed.job;
    for task in &mut job.tasks {
        task.env.retain(|(name, _)| !names.contains(name.as_str()));
    }
    let why = "it looks like a secret: keep it with `berth secret set`, and name it in the spec";
    lost.extend(names.into_iter().map(|name| Lost::new(name, why)));
    job
}

/// Ends with a failure if a job has got no spec.
pub(super) fn write(outcomes: &[Outcome], files: &Files, session: &Session) -> Result<Exit, Failure> {
    files.write(outcomes.iter().filter_map(|outcome| Some((outcome.job.as_ref()?, outcome.spec()?))))?;
    let text = || outcomes.iter().map(|outcome| outcome.summary(files)).collect();
    session.output.data(text, || json(outcomes, files))?;
    if outcomes.iter().any(|outcome| outcome.job.is_some()) {
        session.output.say("read each spec; `berth job apply FILE` registers it");
    }
    Ok(if outcomes.iter().all(|outcome| outcome.job.is_some()) { Exit::Ok } else { Exit::InvalidSpec })
}

impl Outcome {
    /// The spec, with what it lacks as comments.
    pub(super) fn spec(&self) -> Option<String> {
        Some(self.losses("# ") + &berth_spec::to_yaml(self.job.as_ref()?))
    }

    pub(super) fn summary(&self, files: &Files) -> String {
        let path = self.job.as_ref().map_or("no spec".into(), |job| files.path(job));
        format!("{}: {}\n{}", escape(&self.name), path.display(), self.losses("  "))
    }

    fn losses(&self, margin: &str) -> String {
        let lines = self.lost.iter().map(|Lost { what, why }| format!("  {}: {}", escape(what), escape(why)));
        let heading = (!self.lost.is_empty()).then(|| "not carried over:".to_owned());
        heading.into_iter().chain(lines).map(|line| format!("{margin}{line}\n")).collect()
    }
}

fn json(outcomes: &[Outcome], files: &Files) -> Value {
    let (mut specs, mut losses) = (Vec::new(), Vec::new());
    for Outcome { name, job, lost } in outcomes {
        specs.extend(job.iter().map(|job| {
            let file = files.path(job).display().to_string();
            json!({ "from": name, "tenant": job.tenant, "job": job.name, "file": file })
        }));
        losses
            .extend(lost.iter().map(|Lost { what, why }| json!({ "from": name, "what": what, "why": why })));
    }
    json!({ "specs": specs, "not_carried_over": losses })
}
