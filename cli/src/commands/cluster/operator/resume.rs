//! `berth operator resume`: restarts scheduling after a restore from backup or the promotion of a standby
//! server.
//!
//! Such a cluster may lack its latest history, and could run finished work again. It therefore stays paused
//! while the nodes report what they have run. This command prints the *forecast*, the server's preview of
//! what resuming would start, stop and skip, and resumes once the operator has confirmed it.

use std::time::Duration;

use berth_client::api::{DivergedJob, PendingRun, PlanResumeReply, SkippedTimes};
use berth_client::{Client, Config, time};
use berth_spec::escape;
use berth_types::time::{Millis, Timestamp};
use clap::Args;

use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::json;
use crate::output::labels;
use crate::output::table::{Table, key_values};
use crate::output::terminal::confirm;
use crate::session::Session;

/// Timeout for previewing what a resume would do. It is long because the server replays everything the nodes
/// have run since the backup, which can be millions of tasks.
const FORECAST_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Debug, Args)]
pub(crate) struct Resume {
    /// Show what would happen, without changing anything
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Skip the confirmation prompt
    #[arg(long)]
    pub(super) yes: bool,
    /// Resume even if some nodes have not reported what they ran since the backup; tasks known only to those
    /// nodes run again
    #[arg(long)]
    force: bool,
    /// After a promotion, apply each schedule's `catch_up` to the times that the lost site may have fired,
    /// instead of skipping them
    #[arg(long)]
    pub(super) catch_up: bool,
}

/// Returns a client that waits long enough for a forecast.
pub(super) fn for_forecasts(client: &Client) -> Result<Client, Failure> {
    let config = Config { attempt_timeout: FORECAST_TIMEOUT, ..client.config().clone() };
    Ok(Client::connect(config.deadline(FORECAST_TIMEOUT))?)
}

impl Resume {
    pub(super) async fn run(self, session: &Session, client: &Client) -> Result<Exit, Failure> {
        // Make a quick request first, so that a missing leader is reported after the normal timeout instead
        // of the long one.
        client.members().await?;

        let forecast = self.forecast(session, &for_forecasts(client)?).await?;
        session.output.data(|| render(&forecast), || json::render(&forecast))?;
        if self.dry_run || !forecast.waiting {
            return Ok(Exit::Ok);
        }

        if !forecast.disconnected_nodes.is_empty() && !self.force {
            let message = "some nodes have not reported the tasks they ran since the backup";
            let help = "reconnect their agents to this server, or pass --force to run those tasks again";
            return Err(Failure::new(Exit::QuotaOrConflict, None, message).help(help));
        }

        confirm("Resume the cluster?", self.yes)?;
        client.resume(self.force, self.catch_up).await?;
        session.output.info("resumed: schedules and task placement are active again");
        Ok(Exit::Ok)
    }

    /// Returns the forecast. After a promotion, the old site may keep serving until its `fence_after`
    /// timeout. Unless this is a dry run, waits for that first, so that the two sites never schedule at the
    /// same time.
    async fn forecast(&self, session: &Session, client: &Client) -> Result<PlanResumeReply, Failure> {
        loop {
            let forecast = client.plan_resume(self.catch_up).await?;
            let wait_ms =
                forecast.promotion.as_ref().map_or(0, |promotion| time::duration_ms(promotion.fence_wait));
            if wait_ms == 0 || self.dry_run {
                return Ok(forecast);
            }

            let wait = Millis::from_secs(wait_ms.div_ceil(1_000));
            session.output.info(&format!("waiting {wait}, until the former servers have stopped serving"));
            tokio::time::sleep(Duration::from_millis(wait_ms + 1)).await;
        }
    }
}

pub(super) fn render(forecast: &PlanResumeReply) -> String {
    if !forecast.waiting {
        return "the cluster is already running; nothing to resume\n".to_owned();
    }

    let list = |names: &[String]| if names.is_empty() { "none".to_owned() } else { names.join(", ") };
    let mut text = key_values([
        ("state as of", Timestamp(time::timestamp_ms(forecast.as_of)).rfc3339()),
        ("nodes reported", list(&forecast.reported_nodes)),
        ("nodes not reported", list(&forecast.disconnected_nodes)),
        ("tasks still running", forecast.tasks_running.to_string()),
        ("tasks already finished", forecast.tasks_ended.to_string()),
    ]);

    let lines = |names: &[String]| names.iter().map(|name| escape(name) + "\n").collect::<String>();
    let mut section = |rows: usize, title: &str, body: String| {
        if rows > 0 {
            text.push_str(&format!("\n{title}\n{body}"));
        }
    };

    let PlanResumeReply { pending_runs, diverged_jobs, unknown_volumes, tokens, pending_run_count, .. } =
        forecast;
    let title = format!(
        "These runs will start tasks whose outcome is unknown. No node has reported a result, but they may \
            have run ({pending_run_count} runs in total):"
    );
    section(pending_runs.len(), &title, runs(pending_runs));

    section(
        diverged_jobs.len(),
        "The tasks that the nodes ran for these jobs do not match the backup. To keep that work, run \
            `berth job apply` before resuming:",
        jobs(diverged_jobs),
    );
    section(
        unknown_volumes.len(),
        "These volumes are unknown to the cluster. Their files remain on the nodes:",
        lines(unknown_volumes),
    );
    section(
        tokens.len(),
        "These tokens are valid. If you revoked any of them after the time of this state, repeat \
         `berth token revoke`:",
        lines(tokens),
    );
    section(
        forecast.cancelled_runs.len(),
        "These runs were cancelled after the backup and remain cancelled:",
        lines(&forecast.cancelled_runs),
    );

    if let Some(promotion) = &forecast.promotion {
        let title = format!(
            "These scheduled times may have fired at the lost site. They and any others before the resume are \
             skipped, unless you pass --catch-up ({} jobs in total):",
            promotion.skipped_job_count
        );
        section(promotion.skipped.len(), &title, skipped(&promotion.skipped));
    }

    text.push_str(
        "\nCertificates, node bindings and secrets are also as of this state. Repeat any later \
         `berth node revoke` or `berth node bind`, and any change to a secret or connection.\n",
    );
    text.push_str(
        "\nA tenant that was deleted or erased after this state is back, with its schedules and tokens. Repeat any \
         later `berth tenant delete` or `berth tenant erase`.\n",
    );
    text.push_str(
        "\nJobs with `events` have forgotten the files, offsets and event IDs that they saw after this state, so \
         those can start a second run. Later events that had not started a run must be sent again.\n",
    );
    text.push_str(
        "\nNodes report only the attempts that they retain, by default up to 50,000 from the last 7 days. Other \
         work since this state can run again.\n",
    );
    text
}

fn skipped(jobs: &[SkippedTimes]) -> String {
    let mut table = Table::new(["JOB", "TIMES", "FIRST", "LAST"]).right([1]);
    for times in jobs {
        table.row([
            format!("{}/{}", times.tenant, times.job),
            times.count.to_string(),
            Timestamp(time::timestamp_ms(times.first_at)).rfc3339(),
            Timestamp(time::timestamp_ms(times.last_at)).rfc3339(),
        ]);
    }
    table.render()
}

fn runs(runs: &[PendingRun]) -> String {
    let mut table = Table::new(["JOB", "RUN", "LOGICAL DATE", "TASKS"]);
    for run in runs {
        let task = |(name, count): (&String, &u32)| {
            if *count > 1 { format!("{name} ({count})") } else { name.clone() }
        };

        table.row([
            format!("{}/{}", run.tenant, run.job),
            labels::short_id(&run.run).to_owned(),
            Timestamp(time::timestamp_ms(run.logical_date)).rfc3339(),
            run.tasks.iter().map(task).collect::<Vec<_>>().join(", "),
        ]);
    }
    table.render()
}

fn jobs(jobs: &[DivergedJob]) -> String {
    let mut table = Table::new(["JOB", "WILL BE STOPPED", "OMITTED FROM HISTORY", "REASON"]).right([1, 2]);
    for job in jobs {
        let reason = match (job.unknown, job.changed) {
            (true, _) => "the job is not in the backup",
            (false, true) if job.backfill => {
                "the job changed after the backup, and a backfill or repair is lost; apply the job, and repeat that after resuming"
            }
            (false, true) => "the job changed after the backup; its runs would continue with the older spec",
            (false, false) if job.backfill => {
                "a backfill or repair started after the backup; repeat it after resuming, unless it had finished"
            }
            (false, false) => "the tasks have already finished, or are not in their run's spec",
        };

        table.row([
            format!("{}/{}", job.tenant, job.job),
            job.stopped.to_string(),
            job.dropped.to_string(),
            reason.to_owned(),
        ]);
    }
    table.render()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_what_the_operator_has_to_repeat() {
        for changed in [false, true] {
            let job = DivergedJob { changed, backfill: true, ..DivergedJob::default() };
            let plan = PlanResumeReply { waiting: true, diverged_jobs: vec![job], ..Default::default() };
            let text = render(&plan);
            assert!(text.contains("or repair") && text.contains("berth node revoke"), "{text}");
            assert!(text.contains("berth tenant erase"), "{text}");
            assert!(text.contains("`events`") && text.contains("that they retain"), "{text}");
        }

        assert!(!render(&PlanResumeReply::default()).contains("revoke"));
    }
}
