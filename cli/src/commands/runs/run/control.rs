//! `berth run cancel | mark | retry`

use std::time::Instant;

use berth_client::api::RunView;
use berth_client::{Client, RequestKey};
use clap::{Args, ValueEnum};
use serde_json::{Value, json};

use super::{NamedRun, NamedRuns, is_over, wait};
use crate::args::duration::Span;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::words;
use crate::session::Session;

#[derive(Debug, Args)]
pub(crate) struct Cancel {
    #[command(flatten)]
    runs: NamedRuns,
    /// Repeat a request whose outcome is not known (E504) with its key, so that it counts only once
    #[arg(long, value_name = "KEY")]
    key: Option<RequestKey>,
}

impl Cancel {
    pub(crate) async fn run(self, session: &Session, client: &Client) -> Result<Exit, Failure> {
        let runs = self.runs.find(client).await?;
        let mut answers = Vec::new();
        for run in &super::with_one_key(&runs, self.key)? {
            answers.push(cancel(session, client, run, runs.len() > 1).await?);
        }
        let text = || runs.iter().map(|run| format!("{}\n", run.id)).collect();
        session.output.data(text, || super::document(answers))
    }
}

async fn cancel(
    session: &Session,
    client: &Client,
    (run, key): &(&RunView, RequestKey),
    is_one_of_several: bool,
) -> Result<Value, Failure> {
    let cancelled = client.cancel_with_key(&run.id, *key).await;
    let id = cancelled.map_err(|error| Failure::from(error).of_request(*key))?;
    let short = words::short(&id);
    // The cancellation was applied in any case, so this may fail.
    let now = client.run(&id).await.ok();
    let end = now.as_ref().filter(|run| is_over(run)).map(words::run);
    let said = match &end {
        Some(end) if is_over(run) => format!("it was over already: {end}"),
        Some(end) => format!("it is over now: {end}"),
        None => format!("it is asked to end; follow it: berth run wait {short}"),
    };
    session.output.say(&if is_one_of_several { format!("{short}: {said}") } else { said });
    Ok(json!({ "run": id, "end": end }))
}

#[derive(Debug, Args)]
pub(crate) struct Mark {
    #[command(flatten)]
    run: NamedRun,
    /// The task's name
    task: String,
    /// How the task has ended from now on
    end: End,
    /// Why, for other people
    #[arg(long, value_name = "TEXT")]
    note: String,
    /// Repeat a request whose outcome is not known (E504) with its key, so that it counts only once
    #[arg(long, value_name = "KEY")]
    key: Option<RequestKey>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum End {
    /// The tasks that waited for it go on
    Succeeded,
    /// `berth run retry` repeats it with all that comes after it
    Failed,
}

impl Mark {
    pub(crate) async fn run(self, session: &Session, client: &Client) -> Result<Exit, Failure> {
        let key = self.key.unwrap_or_else(RequestKey::random);
        let succeeded = self.end == End::Succeeded;
        let run = self.run.find(client).await?.id;
        let marked = client.mark_task(&run, &self.task, succeeded, &self.note, key).await;
        let id = marked.map_err(|error| Failure::from(error).of_request(key))?;
        let next = match self.end {
            End::Succeeded => "what waited for it goes on; see berth run show",
            End::Failed => "repeat it with all that comes after it: berth run retry",
        };
        session.output.say(&format!("{next} {}", words::short(&id)));
        session.output.data(|| format!("{id}\n"), || json!({ "run": id }))
    }
}

#[derive(Debug, Args)]
pub(crate) struct Retry {
    #[command(flatten)]
    runs: NamedRuns,
    /// Also repeat this task and all that comes after it, even if they succeeded; may be given several times
    #[arg(long, value_name = "TASK")]
    from: Vec<String>,
    /// Go on with the newest version of the job instead of the run's own
    #[arg(long)]
    current: bool,
    /// When it has succeeded, repeat the runs of other jobs that follow it, and repair what was made from its window
    #[arg(long)]
    downstream: bool,
    /// Follow the runs to their end; exits 20 when one does not succeed
    #[arg(long)]
    wait: bool,
    /// Repeat a request whose outcome is not known (E504) with its key, so that it counts only once
    #[arg(long, value_name = "KEY")]
    key: Option<RequestKey>,
    /// With --wait: exit 8 after this time; the runs go on
    #[arg(long, requires = "wait", value_name = "TIME")]
    wait_timeout: Option<Span>,
}

impl Retry {
    pub(crate) async fn run(self, session: &Session, client: &Client) -> Result<Exit, Failure> {
        let retry =
            berth_client::Retry { from: self.from, current: self.current, downstream: self.downstream };
        let runs = self.runs.find(client).await?;
        let (mut ids, mut failures) = (Vec::new(), Vec::new());
        for (run, key) in super::with_one_key(&runs, self.key)? {
            match client.retry_with_key(&run.id, retry.clone(), key).await {
                Ok(id) => ids.push(id),
                Err(error) => failures.push(Failure::from(error).of_request(key)),
            }
        }
        for id in &ids {
            let next = if self.wait {
                String::new()
            } else {
                format!("; follow it: berth run wait {}", words::short(id))
            };
            session.output.say(&format!("run {id} goes on{next}"));
        }
        if !failures.is_empty() {
            let message = format!("{} of {} runs cannot go on", failures.len(), runs.len());
            return Err(Failure::several(failures, runs.len(), message));
        }
        if !self.wait {
            let text = || ids.iter().map(|id| format!("{id}\n")).collect();
            let documents = ids.iter().map(|id| json!({ "run": id })).collect();
            return session.output.data(text, || super::document(documents));
        }
        let until = self.wait_timeout.map(|limit| Instant::now() + limit.get());
        let mut worst = Exit::Ok;
        for id in &ids {
            let limit = until.map(|until| until.saturating_duration_since(Instant::now()));
            let exit = Box::pin(wait(session, client, id, limit, &[])).await?;
            worst = if worst == Exit::Ok { exit } else { worst };
        }
        Ok(worst)
    }
}
