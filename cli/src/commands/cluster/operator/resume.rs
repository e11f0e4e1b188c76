//! `berth operator resume`

use std::time::Duration;

use berth_client::api::{ForecastReply, RunToRun, StrayJob};
use berth_client::{Client, Config};
use berth_spec::escape;
use berth_types::time::Timestamp;
use clap::Args;
use serde_json::json;

use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::table::{Table, facts};
use crate::output::terminal::confirm;
use crate::output::words;
use crate::session::Session;

/// The server tries all that nodes have done since the backup, and that can be millions of tasks.
const FORECAST_WITHIN: Duration = Duration::from_secs(300);

#[derive(Debug, Args)]
pub(crate) struct Resume {
    /// Only list what would happen
    #[arg(long)]
    dry_run: bool,
    /// Do not ask
    #[arg(long)]
    yes: bool,
    /// Also if nodes have not answered; what only they know then runs again
    #[arg(long)]
    force: bool,
}

impl Resume {
    pub(super) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        // This fails in the usual time if there is no leader.
        let client = session.client()?;
        client.members().await?;
        let patient = Config { attempt_timeout: FORECAST_WITHIN, ..client.config().clone() };
        let forecast = Client::connect(patient.deadline(FORECAST_WITHIN))?.forecast().await?;
        session.output.data(|| render(&forecast), || json!(forecast))?;
        if self.dry_run || !forecast.waiting {
            return Ok(Exit::Ok);
        }
        if !forecast.silent_nodes.is_empty() && !self.force {
            return Err(Failure::new(Exit::QuotaOrConflict, None, "not all nodes have said what they ran since the backup")
                .help("let their agents reach this server, or resume with --force: what only they know then runs again"));
        }
        confirm("Resume the cluster?", self.yes)?;
        client.resume(self.force).await?;
        session.output.say("resumed: schedules fire and tasks are placed again");
        Ok(Exit::Ok)
    }
}

fn render(forecast: &ForecastReply) -> String {
    if !forecast.waiting {
        return "the cluster works, and does not wait for a resume\n".to_owned();
    }
    let list = |names: &[String]| if names.is_empty() { "none".to_owned() } else { names.join(", ") };
    let mut text = facts([
        ("state of", Timestamp(forecast.as_of_ms).rfc3339()),
        ("nodes that answered", list(&forecast.answered_nodes)),
        ("nodes that did not answer", list(&forecast.silent_nodes)),
        ("tasks that go on", forecast.tasks_going_on.to_string()),
        ("tasks that count as ended", forecast.tasks_ended.to_string()),
    ]);
    let lines = |names: &[String]| names.iter().fold(String::new(), |text, name| text + &escape(name) + "\n");
    let mut section = |rows: usize, title: &str, body: String| {
        if rows > 0 {
            text.push_str(&format!("\n{title}\n{body}"));
        }
    };
    let ForecastReply { to_run, strays, unknown_volumes, tokens, runs_to_run, .. } = forecast;
    let title = format!(
        "These runs will start tasks that no node has finished, perhaps a second time ({runs_to_run} in all):"
    );
    section(to_run.len(), &title, runs(to_run));
    section(
        strays.len(),
        "Nodes ran these jobs otherwise than the cluster knows them. `berth job apply` before the resume keeps their work:",
        jobs(strays),
    );
    section(
        unknown_volumes.len(),
        "The cluster does not know these volumes. Their files stay on the nodes:",
        lines(unknown_volumes),
    );
    section(
        tokens.len(),
        "These tokens are valid, even if they were revoked after the backup. `berth token revoke` ends one:",
        lines(tokens),
    );
    section(
        forecast.cancelled_runs.len(),
        "These runs were cancelled after the backup, and that counts:",
        lines(&forecast.cancelled_runs),
    );
    text
}

fn runs(runs: &[RunToRun]) -> String {
    let mut table = Table::new(["JOB", "RUN", "INSTANT", "TASKS"]);
    for run in runs {
        let task = |(name, count): (&String, &u32)| {
            if *count > 1 { format!("{name} ({count})") } else { name.clone() }
        };
        table.row([
            format!("{}/{}", run.tenant, run.job),
            words::short(&run.run).to_owned(),
            Timestamp(run.nominal_ms).rfc3339(),
            run.tasks.iter().map(task).collect::<Vec<_>>().join(", "),
        ]);
    }
    table.render()
}

fn jobs(jobs: &[StrayJob]) -> String {
    let mut table = Table::new(["JOB", "WILL BE STOPPED", "LEFT OUT OF HISTORY", "WHY"]).right([1, 2]);
    for job in jobs {
        let why = match (job.unknown, job.changed) {
            (true, _) => "the backup does not have the job",
            (false, true) => "the job was changed after the backup; its runs would go on with the older spec",
            (false, false) if job.backfill => "a backfill began after the backup, and will not go on",
            (false, false) => "the tasks are over here, or not in the spec of their run",
        };
        table.row([
            format!("{}/{}", job.tenant, job.job),
            job.stopped.to_string(),
            job.dropped.to_string(),
            why.to_owned(),
        ]);
    }
    table.render()
}
