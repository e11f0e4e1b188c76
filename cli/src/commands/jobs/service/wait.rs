//! Waits for a change to a service, and reports its progress and its failure.

use std::time::Duration;

use berth_client::api::{ServiceFailureView, ServiceOutcome, ServiceView};
use berth_client::{Client, LogQuery};
use berth_spec::Code;
use clap::Args;

use crate::args::duration::DurationArg;
use crate::commands::runs::run::last_lines;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::labels::short_id;
use crate::output::units;
use crate::session::Session;
use crate::view::service::{self as view, Progress};

#[derive(Debug, Clone, Copy, Default, Args)]
pub(crate) struct WaitTimeout {
    /// Exit with code 8 after waiting this long for a service; the change continues
    #[arg(long, value_name = "DURATION")]
    timeout: Option<DurationArg>,
}

#[derive(Debug, Clone, Copy, Default, Args)]
pub(crate) struct WaitArgs {
    /// Return as soon as the servers have accepted the change
    #[arg(long, conflicts_with = "timeout")]
    no_wait: bool,
    #[command(flatten)]
    limit: WaitTimeout,
}

impl From<WaitTimeout> for WaitArgs {
    fn from(limit: WaitTimeout) -> WaitArgs {
        WaitArgs { no_wait: false, limit }
    }
}

impl WaitArgs {
    /// Waits as [`Client::wait_for_service`] does, and fails unless the change has succeeded.
    pub(crate) async fn wait(
        self,
        session: &Session,
        client: &Client,
        tenant: &str,
        name: &str,
        version: Option<u64>,
    ) -> Result<ServiceView, Failure> {
        let resume =
            format!("the change continues; resume waiting with `berth service wait {tenant}/{name}`");
        let unanswered = |error: berth_client::Error| {
            Failure::from(error).after_write(format!("cannot reach a leader; {resume}"))
        };
        if self.no_wait {
            return client.service(tenant, name).await.map_err(unanswered);
        }

        let mut progress = Progress::default();
        let report = |service: &ServiceView| {
            let time = units::time_of_day(units::now_ms());
            for line in progress.lines(service) {
                session.output.info(&format!("{time}  {line}"));
            }
        };
        let timeout = self.limit.timeout.map_or(Duration::MAX, DurationArg::get);
        let service = tokio::select! {
            service = client.wait_for_service(tenant, name, version, report) => service.map_err(unanswered)?,
            () = tokio::time::sleep(timeout) => {
                let message = format!("timed out waiting for {tenant}/{name}; {resume}");
                return Err(Failure::new(Exit::TimedOut, None, message).help(format!("see `berth why {tenant}/{name}`")));
            }
            _ = tokio::signal::ctrl_c() => {
                session.output.info(&format!("\n{resume}"));
                return Err(Failure::silent(Exit::Interrupted));
            }
        };

        match service.outcome() {
            ServiceOutcome::Succeeded => Ok(service),
            ServiceOutcome::Superseded => {
                let message = format!("the update of {tenant}/{name} was superseded by a later change");
                Err(Failure::new(Exit::QuotaOrConflict, Code::Conflict, message).note(view::status(&service)))
            }
            _ => Err(Box::pin(describe_failure(client, &service)).await),
        }
    }
}

async fn describe_failure(client: &Client, service: &ServiceView) -> Failure {
    let ServiceView { tenant, name, failure: cause, .. } = service;
    let update = service.update.as_ref().filter(|update| update.failure == *cause);
    let reason = match (update, cause) {
        (Some(update), _) => view::update(update),
        (None, Some(cause)) => cause.reason.clone(),
        (None, None) => String::new(),
    };

    let mut failure = Failure::new(Exit::RunFailed, None, format!("{tenant}/{name}: {reason}"));
    if let Some(cause) = cause {
        for line in failure_output(client, service, cause).await {
            failure = failure.note(line);
        }
    }
    failure
        .note(view::status(service))
        .help(view::next_step(service).unwrap_or_else(|| "fix the cause and apply again".to_owned()))
}

/// Returns the last lines that a failed instance wrote, followed by the command that prints all of them.
pub(crate) async fn failure_output(
    client: &Client,
    service: &ServiceView,
    failure: &ServiceFailureView,
) -> Vec<String> {
    let query = LogQuery { attempt: failure.attempt, ..LogQuery::new(&failure.run, &service.name) };
    let mut lines = last_lines(client, &query).await.render();

    let attempt = failure.attempt.map(|number| format!(" --attempt {number}")).unwrap_or_default();
    lines.push(format!("full output: berth logs {}{attempt}", short_id(&failure.run)));
    lines
}
