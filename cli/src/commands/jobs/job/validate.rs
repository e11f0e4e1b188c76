//! `berth job validate`

use std::time::Duration;

use berth_client::{Client, Error, Validation};
use clap::Args;
use serde_json::Value;

use super::files::{SpecFiles, Upload};
use super::specs::{self, Names, Spec};
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::failure::largest_node;
use crate::output::color;
use crate::session::Session;
use crate::spec_file;

/// How long to wait for the cluster. Without an answer only the text is checked.
const PATIENCE: Duration = Duration::from_secs(3);

#[derive(Debug, Args)]
pub(crate) struct Validate {
    #[command(flatten)]
    specs: SpecFiles,
    /// Check the text alone, and ask no server
    #[arg(long)]
    offline: bool,
}

/// The cluster that is asked about specs.
enum Judge {
    Cluster(Client),
    /// It has not answered, for this reason; `None` if it is not to be asked.
    Silent(Option<String>),
}

impl Validate {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let files = self.specs.find()?;
        let wanted = (files.as_slice(), self.specs.tenant.as_deref(), &Upload::default());
        let (specs, mut failures) = specs::read(wanted)?;
        let mut judge = Judge::Silent(None);
        if !self.offline {
            judge = Judge::Cluster(session.impatient_client(PATIENCE)?);
            largest_node::add(session, &mut failures).await;
        }
        let (coming, mut valid) = (specs::names(&specs), Vec::new());
        for spec in specs {
            match judge.check(session, spec, &coming).await {
                Ok(answer) => valid.push(answer),
                Err(failure) => failures.push(failure),
            }
        }
        if session.output.is_json() {
            return print_json(session, valid, failures, self.specs.is_one_file());
        }
        if failures.is_empty() {
            return Ok(Exit::Ok);
        }
        let message = format!("{} of {} specs cannot be used", failures.len(), files.len());
        Err(Failure::several(failures, files.len(), message))
    }
}

impl Judge {
    /// Checks a spec and says for people that it is valid. Returns the same for programs.
    async fn check(&mut self, session: &Session, spec: Spec, coming: &Names) -> Result<Value, Failure> {
        let answer = self.ask(session, &spec, coming).await;
        let checked = answer.is_some();
        let Validation { violations, changes } =
            answer.unwrap_or(Validation { violations: Vec::new(), changes: false });
        let Spec { file, parsed, .. } = spec;
        let report = spec_file::report(parsed, &violations);
        if report.has_errors() {
            return Err(Failure::spec(report));
        }
        if !report.diagnostics.is_empty() {
            session.output.say(&report.render(color()));
        }
        if !session.output.is_json() {
            let by = if checked { "valid" } else { "valid, as far as the text alone tells" };
            session.output.raw(format!("{}: {by}\n", berth_spec::escape(&file)).as_bytes())?;
        }
        let silent = match self {
            Judge::Silent(why) => why.clone(),
            Judge::Cluster(_) => None,
        };
        let mut json = report.to_json();
        json["code"] = None::<&str>.into();
        json["valid"] = true.into();
        json["asked_cluster"] = checked.into();
        json["not_asked"] = silent.into();
        json["changes"] = checked.then_some(changes).into();
        Ok(json)
    }

    /// The cluster's answer; `None` without one. It is not asked again then.
    async fn ask(&mut self, session: &Session, spec: &Spec, coming: &Names) -> Option<Validation> {
        let Judge::Cluster(client) = self else { return None };
        match spec.check(client, coming).await {
            Ok(answer) => Some(answer),
            Err(Error::Invalid { violations, .. }) if !violations.is_empty() => {
                Some(Validation { violations, changes: true })
            }
            Err(error) => {
                let why = Failure::from(error).in_short();
                session.output.warn(&format!("not checked against a cluster: {why}"));
                *self = Judge::Silent(Some(why));
                None
            }
        }
    }
}

/// An invalid spec is a normal answer of this command, so its JSON goes to stdout.
fn print_json(
    session: &Session,
    mut answers: Vec<Value>,
    mut failures: Vec<Failure>,
    is_one_file: bool,
) -> Result<Exit, Failure> {
    if let Some(other) = failures.iter().position(|failure| failure.exit() != Exit::InvalidSpec) {
        return Err(failures.swap_remove(other));
    }
    answers.extend(failures.iter().map(|failure| {
        let mut json = failure.to_json()["error"].take();
        json["valid"] = false.into();
        json
    }));
    session.output.data(String::new, || specs::document(answers, is_one_file, "specs"))?;
    Ok(if failures.is_empty() { Exit::Ok } else { Exit::InvalidSpec })
}
