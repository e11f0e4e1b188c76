//! `berth run cancel`

use berth_client::api::RunView;
use berth_client::{Client, RequestKey};
use clap::Args;
use serde_json::{Value, json};

use super::{NamedRuns, is_over};
use crate::exit::Exit;
use crate::failure::Failure;
use crate::session::Session;
use crate::words;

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
