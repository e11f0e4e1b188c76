//! `berth run retry`

use std::time::Instant;

use berth_client::{Client, RequestKey};
use clap::Args;
use serde_json::json;

use super::{NamedRuns, wait};
use crate::exit::Exit;
use crate::failure::Failure;
use crate::session::Session;
use crate::span::Span;
use crate::words;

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
