//! `berth operator doctor | debug`

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use berth_client::RunFilter;
use berth_spec::escape;
use berth_types::name::pluralize;
use clap::Args;
use serde_json::json;

use crate::doctor::bundle::{Workload, bundle};
use crate::doctor::checks::run_checks;
use crate::doctor::survey::Survey;
use crate::doctor::{Finding, Severity};
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::units;
use crate::session::Session;

pub(super) async fn run_doctor(session: &Session) -> Result<Exit, Failure> {
    let survey = Box::pin(Survey::collect(&session.client()?)).await?;
    let findings = run_checks(&survey);
    let problems = findings.iter().filter(|finding| finding.severity == Severity::Problem).count();

    let text = || findings.iter().map(format_finding).chain([summary(&survey, problems)]).collect();
    session.output.data(text, || json!({ "problems": problems, "findings": findings }))?;
    Ok(if problems == 0 { Exit::Ok } else { Exit::Unhealthy })
}

fn format_finding(finding: &Finding) -> String {
    let severity = match finding.severity {
        Severity::Problem => "problem",
        Severity::Note => "note",
    };
    let cause =
        finding.cause.as_ref().map(|cause| format!("  cause: {}\n", escape(cause))).unwrap_or_default();
    format!("{severity}: {}\n{cause}  help: {}\n\n", escape(&finding.text), escape(&finding.remedy))
}

fn summary(survey: &Survey, problems: usize) -> String {
    let found = if problems == 0 { "no problems".to_owned() } else { pluralize(problems, "problem") };
    format!("{found} found; checked {} of {} servers\n", survey.servers.len(), survey.members.len())
}

#[derive(Debug, Args)]
pub(crate) struct DebugBundle {
    /// File to create, or - for stdout [default: berth-debug-TIME.json]
    file: Option<PathBuf>,
}

impl DebugBundle {
    pub(super) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let mut survey = Box::pin(Survey::collect(&session.client()?)).await?;
        let client = session.client()?.with_stale_reads();
        let work = Workload {
            tenants: survey.read_prefix("the tenants", client.tenants()).await,
            jobs: survey.read_prefix("the jobs", client.jobs(None)).await,
            runs: survey.read_prefix("the runs", client.runs(RunFilter::default())).await,
        };

        let gaps: BTreeMap<_, _> = survey.errors.iter().map(|(what, gap)| (what, gap.reason())).collect();
        for (what, reason) in &gaps {
            session.output.warn(&escape(&format!("cannot include {what} in the bundle: {reason}")));
        }

        let now_ms = units::now_ms();
        let text = format!("{:#}\n", bundle(&survey, &work, now_ms));
        let path = self.file.unwrap_or_else(|| format!("berth-debug-{}.json", now_ms / 1000).into());
        if path == Path::new("-") {
            session.output.raw(text.as_bytes())?;
            return Ok(Exit::Ok);
        }

        let name = path.display().to_string();
        let file = File::options().write(true).create_new(true).mode(0o600).open(&path);
        file.and_then(|mut file| file.write_all(text.as_bytes())).map_err(|error| {
            Failure::cannot_write(&path, &error)
                .help("specify a file that does not exist yet, or - for stdout")
        })?;

        session.output.info(
            "the bundle contains names, addresses and statistics, but no secrets, specs, parameters \
             or logs:",
        );
        session.output.data(|| format!("{name}\n"), || json!({ "file": name, "gaps": gaps }))
    }
}
