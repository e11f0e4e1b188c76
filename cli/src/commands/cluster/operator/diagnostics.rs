//! `berth operator doctor | debug`

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use berth_client::RunFilter;
use berth_spec::escape;
use berth_types::name::counted;
use clap::Args;
use serde_json::json;

use crate::doctor::bundle::{Work, bundle};
use crate::doctor::checks::judge;
use crate::doctor::survey::Survey;
use crate::doctor::{Finding, Severity};
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::units;
use crate::session::Session;

pub(super) async fn run_doctor(session: &Session) -> Result<Exit, Failure> {
    let survey = Box::pin(Survey::take(&session.client()?)).await?;
    let findings = judge(&survey);
    let problems = findings.iter().filter(|finding| finding.severity == Severity::Problem).count();
    let text = || findings.iter().map(paragraph).chain([summary(&survey, problems)]).collect();
    session.output.data(text, || json!({ "problems": problems, "findings": findings }))?;
    Ok(if problems == 0 { Exit::Ok } else { Exit::Unwell })
}

fn paragraph(finding: &Finding) -> String {
    let severity = match finding.severity {
        Severity::Problem => "problem",
        Severity::Note => "note",
    };
    let cause =
        finding.cause.as_ref().map(|cause| format!("  cause: {}\n", escape(cause))).unwrap_or_default();
    format!("{severity}: {}\n{cause}  help: {}\n\n", escape(&finding.text), escape(&finding.way_out))
}

fn summary(survey: &Survey, problems: usize) -> String {
    let found = if problems == 0 { "no problem".to_owned() } else { counted(problems, "problem") };
    format!("{found} found; servers examined: {} of {}\n", survey.servers.len(), survey.members.len())
}

#[derive(Debug, Args)]
pub(crate) struct DebugBundle {
    /// A new file, or - for stdout [default: berth-debug-TIME.json]
    file: Option<PathBuf>,
}

impl DebugBundle {
    pub(super) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let mut survey = Box::pin(Survey::take(&session.client()?)).await?;
        let client = session.client()?.reading_stale();
        let work = Work {
            tenants: survey.first_of("the tenants", client.tenants()).await,
            jobs: survey.first_of("the jobs", client.jobs(None)).await,
            runs: survey.first_of("the runs", client.runs(RunFilter::default())).await,
        };
        let gaps: BTreeMap<_, _> = survey.gaps.iter().map(|(what, gap)| (what, gap.why())).collect();
        for (what, why) in &gaps {
            session.output.warn(&escape(&format!("the bundle lacks {what}: {why}")));
        }
        let now_ms = units::now_ms();
        let text = format!("{:#}\n", bundle(&survey, &work, now_ms));
        let path = self.file.unwrap_or_else(|| format!("berth-debug-{}.json", now_ms / 1000).into());
        if path == Path::new("-") {
            return session.output.raw(text.as_bytes()).map(|()| Exit::Ok);
        }
        let name = path.display().to_string();
        let file = File::options().write(true).create_new(true).mode(0o600).open(&path);
        file.and_then(|mut file| file.write_all(text.as_bytes()))
            .map_err(|error| Failure::cannot_write(&path, &error).help("name a new file, or - for stdout"))?;
        session
            .output
            .say("this file has names, addresses and numbers, and no secrets, specs, parameters or logs:");
        session.output.data(|| format!("{name}\n"), || json!({ "file": name, "gaps": gaps }))
    }
}
