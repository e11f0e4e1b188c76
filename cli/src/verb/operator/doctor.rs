//! `berth operator doctor`

use berth_spec::escape;
use berth_types::name::counted;
use serde_json::json;

use crate::checkup::finding::{Finding, Severity};
use crate::checkup::judge::judge;
use crate::checkup::survey::Survey;
use crate::exit::Exit;
use crate::failure::Failure;
use crate::session::Session;

pub(super) async fn run(session: &Session) -> Result<Exit, Failure> {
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
