//! `berth run mark`

use berth_client::{Client, RequestKey};
use clap::{Args, ValueEnum};
use serde_json::json;

use super::NamedRun;
use crate::exit::Exit;
use crate::failure::Failure;
use crate::session::Session;
use crate::words;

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
