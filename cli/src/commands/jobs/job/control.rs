//! `berth job pause | resume | dismiss | delete | history`

use berth_client::api::JobView;
use berth_client::{Client, Error, time};
use berth_types::name::pluralize;
use clap_complete::engine::ArgValueCandidates;
use serde_json::{Value, json};

use super::JobArg;
use crate::args::selector;
use crate::args::timestamp::TimestampArg;
use crate::commands::completion;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::json;
use crate::output::units;
use crate::session::Session;
use crate::session::contexts::{default_tenant, split_qualified};
use crate::view::job as view;

#[derive(Debug, clap::Args)]
pub(crate) struct Dismiss {
    #[command(flatten)]
    job: JobArg,
    /// Only dismiss this cause, as named by `berth why` or a notification
    #[arg(long, value_name = "ID")]
    stall: Option<String>,
    /// First day or time to dismiss; by default, the oldest that is stalled
    #[arg(long, value_name = "DATE")]
    from: Option<String>,
    /// Last day or time to dismiss; by default, the newest that is stalled
    #[arg(long, value_name = "DATE")]
    until: Option<String>,
}

pub(super) async fn dismiss(session: &Session, args: &Dismiss) -> Result<Exit, Failure> {
    let (tenant, name) = args.job.parts();
    let dates = session
        .client()?
        .dismiss_dates(tenant, name, args.from.as_deref(), args.until.as_deref(), args.stall.as_deref())
        .await?;

    let text = match dates {
        0 => format!("{tenant}/{name}: silenced the report for as long as its cause lasts\n"),
        _ => format!("{tenant}/{name}: dismissed {}\n", pluralize(dates, "date")),
    };
    session.output.data(|| text, || json!({ "tenant": tenant, "job": name, "dates": dates }))
}

/// One job, or the jobs that match a label selector.
#[derive(Debug, clap::Args)]
pub(crate) struct Selection {
    /// Job (NAME or TENANT/NAME)
    #[arg(value_name = "JOB", required_unless_present = "selector", add = ArgValueCandidates::new(completion::jobs))]
    name: Option<String>,
    /// Select the tenant's jobs whose labels match (e.g. team=data), except stopped jobs
    #[arg(short = 'l', long, value_parser = selector::parse, conflicts_with = "name")]
    selector: Option<String>,
    /// Tenant of an unqualified job name, or of the selected jobs
    #[arg(long, env = "BERTH_TENANT", default_value = default_tenant())]
    tenant: String,
}

impl Selection {
    /// Returns the tenant and the name of each job.
    async fn find(&self, client: &Client) -> Result<Vec<(String, String)>, Failure> {
        if let Some(name) = &self.name {
            let (tenant, name) = split_qualified(name, &self.tenant);
            return Ok(vec![(tenant.to_owned(), name.to_owned())]);
        }

        let mut jobs: Vec<JobView> =
            client.jobs_matching(Some(&self.tenant), self.selector.as_deref()).collect().await?;
        jobs.retain(|job| job.enabled);
        if jobs.is_empty() {
            let message = format!("no job of tenant {} matches the selector", self.tenant);
            return Err(Failure::new(Exit::NotFound, None, message).help("`berth job list` shows the labels"));
        }

        Ok(jobs.into_iter().map(|job| (job.tenant, job.name)).collect())
    }

    /// Prints the text or the JSON of each change, and fails if any of them has failed.
    fn report(
        &self,
        session: &Session,
        results: Vec<Result<(String, Value), Error>>,
    ) -> Result<Exit, Failure> {
        let total = results.len();
        let mut text = String::new();
        let mut documents = Vec::new();
        let mut failures = Vec::new();
        for result in results {
            match result {
                Ok((line, document)) => {
                    text.push_str(&line);
                    documents.push(document);
                }
                Err(error) => failures.push(Failure::from(error)),
            }
        }

        if !failures.is_empty() {
            for line in text.lines() {
                session.output.info(line);
            }
            let message = format!("cannot change {} of {total} jobs", failures.len());
            return Err(Failure::several(failures, total, message));
        }

        let json = if self.name.is_some() { documents.remove(0) } else { json!({ "jobs": documents }) };
        session.output.data(|| text, || json)
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct Pause {
    #[command(flatten)]
    jobs: Selection,
    /// Reason for pausing, shown with the job
    #[arg(long, default_value = "", hide_default_value = true)]
    note: String,
    /// Resume automatically at this timestamp, or after this duration (e.g. 2h)
    #[arg(long, value_name = "TIME")]
    until: Option<TimestampArg>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct History {
    #[command(flatten)]
    job: JobArg,
    /// Number of scheduled times to show (at most 1,000)
    #[arg(short = 'n', long, value_name = "N", default_value_t = 50)]
    lines: u32,
}

pub(crate) async fn pause(session: &Session, Pause { jobs, note, until }: Pause) -> Result<Exit, Failure> {
    let client = session.client()?;
    let until_ms = until.map(|until| until.0);

    let mut results = Vec::new();
    for (tenant, name) in jobs.find(&client).await? {
        // A selector never shortens a pause, because `--until` would then resume a job that someone has paused for
        // another reason.
        if jobs.selector.is_some()
            && let Some(pause) = client.job(&tenant, &name, 0).await?.pause
            && pause.until.map_or(u64::MAX, time::timestamp_ms) >= until_ms.unwrap_or(u64::MAX)
        {
            let until_ms = pause.until.map(time::timestamp_ms);
            let json = json!({ "tenant": tenant, "job": name, "paused": true, "until_ms": until_ms });
            results.push(Ok((format!("{tenant}/{name}: already paused; unchanged\n"), json)));
            continue;
        }

        let end = match until_ms {
            Some(until) => format!("until {}", units::timestamp(until)),
            None => format!("until `berth job resume {tenant}/{name}`"),
        };
        let text = format!("{tenant}/{name}: paused {end}; active runs continue\n");
        let json = json!({ "tenant": tenant, "job": name, "paused": true, "until_ms": until_ms });
        let paused = client.pause_job(&tenant, &name, &note, until_ms).await;
        results.push(paused.map(|()| (text, json)));
    }

    jobs.report(session, results)
}

pub(crate) async fn resume(session: &Session, jobs: &Selection) -> Result<Exit, Failure> {
    let client = session.client()?;

    let mut results = Vec::new();
    for (tenant, name) in jobs.find(&client).await? {
        if client.job(&tenant, &name, 0).await.is_ok_and(|job| job.triggers_inactive) {
            session.output.warn(&format!("{tenant}/{name}: {}", view::TRIGGERS_INACTIVE));
        }

        let text = format!("{tenant}/{name}: resumed\n");
        let json = json!({ "tenant": tenant, "job": name, "paused": false });
        let resumed = client.resume_job(&tenant, &name).await;
        results.push(resumed.map(|()| (text, json)));
    }

    jobs.report(session, results)
}

pub(crate) async fn delete(session: &Session, job: &JobArg) -> Result<Exit, Failure> {
    let (tenant, name) = job.parts();
    session.client()?.delete_job(tenant, name).await?;

    let text =
        format!("{tenant}/{name}: deleted; `berth run list --job {tenant}/{name}` still shows its runs\n");
    session.output.data(|| text, || json!({ "tenant": tenant, "job": name, "deleted": true }))
}

pub(crate) async fn history(session: &Session, History { job, lines }: History) -> Result<Exit, Failure> {
    let (tenant, name) = job.parts();
    let job = session.client()?.job_with_history(tenant, name, 0, lines).await?;

    let json = || json!({ "tenant": tenant, "job": name, "outcomes": json::render_all(&job.outcomes) });
    session.output.data(|| view::outcomes(&job), json)
}
