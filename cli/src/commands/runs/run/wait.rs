//! Waits for runs to finish and prints their results.

use std::time::{Duration, Instant};

use berth_client::Client;
use berth_client::api::{RunView, SkipReason, WaitReason};
use berth_spec::escape;
use serde_json::Value;

use super::{RunArg, failed_tasks, suggest_retry};
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::labels::{self, short_id};
use crate::output::units;
use crate::progress::run_progress::{self, WaitOutcome};
use crate::session::Session;
use crate::{json, view};

/// Even a very short wait has time to find out that its run does not exist.
const LOOKUP_TIMEOUT_MIN: Duration = Duration::from_secs(2);

/// Tells the user if a run that was just created or retried cannot start yet, and returns the reason.
pub(crate) async fn report_waiting(session: &Session, client: &Client, run: &str) -> Option<WaitReason> {
    // Ignore a failure to fetch the run, because the request has already been applied.
    let view = client.run(run).await.ok()?;
    let reason = view::run::wait_reason(&view)?;

    let text = labels::wait(Some(reason), units::now_ms());
    session.output.info(&format!("run {} is waiting ({})", short_id(run), escape(&text)));
    Some(reason.clone())
}

/// Looks up a run and waits for it. The timeout covers both, including their retries.
pub(super) async fn find_and_wait(
    session: &Session,
    client: &Client,
    run: &RunArg,
    timeout: Option<Duration>,
) -> Result<Exit, Failure> {
    let started = Instant::now();
    let lookup = Box::pin(async {
        let named = run.resolve_waiting(session, client).await?;
        named.into_run(client).await
    });
    let limit = timeout.unwrap_or(Duration::MAX).max(LOOKUP_TIMEOUT_MIN);
    let run = match tokio::time::timeout(limit, lookup).await {
        Ok(found) => found?.id,
        Err(_) => return Err(Failure::new(Exit::TimedOut, None, "timed out looking up the run")),
    };

    let remaining = timeout.map(|timeout| timeout.saturating_sub(started.elapsed()));
    Box::pin(wait(session, client, &run, remaining, &[])).await
}

/// Waits for a run to finish and prints its result. `warnings` are the spec's warnings, for JSON output.
pub(crate) async fn wait(
    session: &Session,
    client: &Client,
    run: &str,
    timeout: Option<Duration>,
    warnings: &[Value],
) -> Result<Exit, Failure> {
    match run_progress::follow(client, run, timeout, session.output.is_json()).await? {
        WaitOutcome::Ended(view) => print_result(session, client, &view, warnings).await,
        WaitOutcome::Interrupted => {
            session.output.info(&format!(
                "\nthe run continues. Wait: berth run wait {0}   cancel: berth run cancel {0}",
                short_id(run)
            ));
            Err(Failure::silent(Exit::Interrupted))
        }
        WaitOutcome::TimedOut => {
            let message = format!("timed out waiting for run {}; the run continues", escape(run));
            let help = format!("resume waiting with `berth run wait {}`", escape(short_id(run)));
            Err(Failure::new(Exit::TimedOut, None, message).help(help))
        }
    }
}

/// Prints a finished run. The exit code reflects whether it succeeded.
pub(crate) async fn print_result(
    session: &Session,
    client: &Client,
    view: &RunView,
    warnings: &[Value],
) -> Result<Exit, Failure> {
    let failed = failed_tasks(client, view).await;
    let json = || {
        let mut value = json::render(view);
        value["failed_tasks"] = view::task::failed_to_json(&failed);
        value["warnings"] = warnings.into();
        value
    };

    session.output.data(|| view::run::show(view, &failed, units::now_ms()), json)?;
    suggest_retry(session, client, view).await;
    Ok(exit_code(view))
}

/// A run that was skipped because its logical date had already succeeded counts as a success.
pub(crate) fn exit_code(run: &RunView) -> Exit {
    let succeeded = run.reason.as_ref().is_some_and(|reason| {
        labels::reason_kind(reason) == "succeeded" || reason.skip() == SkipReason::AlreadySucceeded
    });
    if succeeded { Exit::Ok } else { Exit::RunFailed }
}
