//! One-off jobs: run once on a node, print the output, then delete the job.

use std::io::IsTerminal;
use std::time::Duration;

use berth_client::{Client, LogQuery, Submit, TaskFilter};
use berth_proto::convert::job_spec;
use berth_types::job_spec::JobSpec;
use berth_types::name::NAME_MAX;
use futures_util::{StreamExt, TryStreamExt};

use crate::commands::runs::logs::Printer;
use crate::commands::runs::run::exit_code;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::labels::{self, short_id};
use crate::progress::run_progress::{self, WaitOutcome};
use crate::session::Session;

/// Maximum number of tasks whose output is printed.
const TASKS_MAX: usize = 100;
/// Keeps a one-off job from replacing, and then deleting, a user's job with a name such as `orders-verify`. It is
/// not random, so that a command reuses the job that an interrupted one has left behind.
const NAME_SUFFIX: &str = "-berth-one-off";

/// Runs a job and prints its output. Cancels the run after `timeout`, in case no node picks it up.
pub(crate) async fn run_once(
    session: &Session,
    client: &Client,
    mut spec: JobSpec,
    configure: impl FnOnce(Submit) -> Submit,
    timeout: Option<Duration>,
) -> Result<Exit, Failure> {
    spec.name.truncate(NAME_MAX - NAME_SUFFIX.len());
    spec.name.push_str(NAME_SUFFIX);

    let tenant = spec.tenant.clone();
    let name = spec.name.clone();
    let request = configure(Submit::spec(job_spec::to_proto(&spec)).start());
    let submitted = client.submit(request).await?;
    let run = submitted.run.unwrap_or_default();

    let finished = match run_progress::follow(client, &run, timeout, session.output.is_json()).await? {
        WaitOutcome::Ended(run) => run,
        WaitOutcome::Interrupted => {
            client.cancel(run.as_str()).await?;
            let message = format!("interrupted; cancelled run {}", short_id(&run));
            return Err(Failure::new(Exit::Interrupted, None, message));
        }
        WaitOutcome::TimedOut => {
            let message =
                format!("timed out waiting for a node; run `berth run show {}` to see why", short_id(&run));
            client.cancel(run.as_str()).await?;
            return Err(Failure::new(Exit::TimedOut, None, message));
        }
    };

    let reader = client.reconnecting();
    let tasks: Vec<_> = reader.tasks(&run, TaskFilter::default()).take(TASKS_MAX).try_collect().await?;
    for task in tasks.iter().filter(|task| !task.attempts.is_empty()) {
        let escapes = std::io::stdout().is_terminal();
        let mut printer = Printer::new(session.output, escapes, &task.name, task.index);
        if tasks.len() > 1 {
            printer = printer.with_prefix(&labels::task(&task.name, task.index, &task.value, task.array));
        }
        let query = LogQuery { index: task.index, ..LogQuery::new(run.as_str(), &task.name) };
        printer.print(&reader, query).await?;
    }

    // The output has been printed, so the job is no longer needed. A failed delete is harmless.
    if tasks.iter().any(|task| !task.attempts.is_empty()) {
        let _ = client.delete_job(&tenant, &name).await;
    } else {
        session.output.info(&format!("the run never started; see `berth run show {}`", short_id(&run)));
    }
    Ok(exit_code(&finished))
}
