//! One-off jobs: each runs once on a node, its output is printed, and it is deleted.

use std::io::IsTerminal;
use std::time::Duration;

use berth_client::{Client, JobSpec, LogQuery, Submit, TaskFilter};
use futures_util::{StreamExt, TryStreamExt};

use crate::commands::runs::logs::Printer;
use crate::commands::runs::run::exit_of;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::run_progress::{self, Followed};
use crate::output::words::{self, short};
use crate::session::Session;

/// The most tasks whose output is shown.
const TASKS_MAX: usize = 100;

/// Runs a job and shows what it says. `limit` is for nodes that do not come to it.
pub(crate) async fn ask(
    session: &Session,
    client: &Client,
    spec: JobSpec,
    how: impl FnOnce(Submit) -> Submit,
    limit: Option<Duration>,
) -> Result<Exit, Failure> {
    let (tenant, name) = (spec.tenant.clone(), spec.name.clone());
    let submitted = client.submit(how(Submit::spec(spec).start())).await?;
    let run = submitted.run.unwrap_or_default();
    let ended = match run_progress::follow(client, &run, limit, session.output.is_json()).await? {
        Followed::Ended(run) => run,
        Followed::Interrupted | Followed::TimedOut => {
            let waits =
                format!("no node has answered; `berth run show {}` says what it waits for", short(&run));
            client.cancel(run.as_str()).await?;
            return Err(Failure::new(Exit::TimedOut, None, waits));
        }
    };
    let tasks: Vec<_> = client.tasks(&run, TaskFilter::default()).take(TASKS_MAX).try_collect().await?;
    for task in tasks.iter().filter(|task| !task.attempts.is_empty()) {
        let escapes = std::io::stdout().is_terminal();
        let mut printer = Printer::new(session.output, escapes, &task.name, task.index);
        if tasks.len() > 1 {
            printer = printer.behind(&words::task(&task.name, task.index, task.array));
        }
        let query = LogQuery { index: task.index, ..LogQuery::of(run.as_str(), &task.name) };
        printer.print(client, query).await?;
    }
    // What it said was shown, so nobody needs it any more. If it stays, it does no harm.
    if tasks.iter().any(|task| !task.attempts.is_empty()) {
        let _ = client.delete_job(&tenant, &name).await;
    } else {
        session.output.say(&format!("it never began: berth run show {}", short(&run)));
    }
    Ok(exit_of(&ended))
}
