//! `berth operator skip-entry`

use berth_scheduler::recovery::skip_entry::{Evidence, Plan};
use clap::Args;
use serde_json::json;

use super::restore::{StoppedServer, with_causes};
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::terminal::confirm;
use crate::session::Session;

#[derive(Debug, Args)]
pub(crate) struct SkipEntry {
    /// Index of the log entry, from the error that the server logs when it starts
    index: u64,
    #[command(flatten)]
    server: StoppedServer,
    /// Skip the entry although this server did not crash at it
    #[arg(long)]
    force: bool,
    /// Skip the prompt, confirming that all servers of the cluster will skip the entry
    #[arg(long)]
    yes: bool,
}

impl SkipEntry {
    pub(super) fn run(self, session: &Session) -> Result<Exit, Failure> {
        let index = self.index;
        let data_dir = self.server.config()?.data_dir;
        let evidence = if self.force { Evidence::Forced } else { Evidence::Crashed };
        let plan = Plan::new(&data_dir, index, evidence).map_err(|error| with_causes(&error))?;

        let command = plan.command.clone();
        let description = command.as_deref().unwrap_or("not in this server's log");
        session.output.info(&format!("log entry {index}: {description}"));
        confirm("Every server of this cluster must skip the entry. Are they all stopped?", self.yes)?;

        plan.execute().map_err(|error| with_causes(&error))?;
        let text = format!(
            "this server will skip log entry {index}; do the same on the others, then start them all\n"
        );
        session.output.data(|| text, || json!({ "index": index, "command": command }))
    }
}
