//! `berth tenant erase | erasures | release`
//!
//! An *erasure* irreversibly deletes a tenant's records, and then its files on every server and node, which
//! continues in the background. The tenant's name stays reserved until it is *released*, because grants
//! outside the cluster's state go by name and would pass to a new tenant with that name.

use std::io::{self, IsTerminal as _};
use std::time::Duration;

use berth_client::Client;
use berth_client::api::ErasureView;
use berth_spec::escape;
use clap::Args;
use clap_complete::engine::ArgValueCandidates;
use serde_json::json;

use crate::args::duration::DurationArg;
use crate::commands::completion;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::json;
use crate::output::terminal::confirm;
use crate::output::to_stderr;
use crate::session::Session;
use crate::view::erasure as view;

#[derive(Debug, Args)]
pub(crate) struct Erase {
    #[arg(add = ArgValueCandidates::new(completion::tenants))]
    name: String,
    /// Also erase all of the tenant's descendants
    #[arg(long)]
    subtree: bool,
    /// Only show what would be erased
    #[arg(long, conflicts_with_all = ["yes", "wait", "timeout"])]
    dry_run: bool,
    /// Erase without asking for confirmation
    #[arg(long)]
    yes: bool,
    /// Wait until every server and node has deleted the tenant's files
    #[arg(long)]
    wait: bool,
    /// Exit with code 8 after this long; the erasure continues
    #[arg(long, value_name = "DURATION", requires = "wait")]
    timeout: Option<DurationArg>,
}

impl Erase {
    pub(super) async fn run(self, session: &Session, client: &Client) -> Result<Exit, Failure> {
        let name = &self.name;
        let preview = client.preview_erasure(name, self.subtree).await?;
        if !preview.warning.is_empty() {
            session.output.warn(&escape(&preview.warning));
        }
        if self.dry_run {
            return session.output.data(|| view::preview(&preview), || json::render(&preview));
        }

        // A user who is asked to confirm must see what would be erased, even with JSON output.
        let is_asked = !self.yes && io::stdin().is_terminal();
        if is_asked || !session.output.is_json() {
            to_stderr(&view::preview(&preview));
        }
        confirm(&format!("Erase {name}? This cannot be undone."), self.yes)?;

        // Tenants can be created or moved while the prompt is open.
        if is_asked && Box::pin(client.preview_erasure(name, self.subtree)).await?.tenants != preview.tenants
        {
            let message = format!("cannot erase {name}: its descendants have changed since the preview");
            return Err(Failure::new(Exit::QuotaOrConflict, None, message).help("run the command again"));
        }
        client.erase_tenant(name, self.subtree, Some(preview.id.as_str())).await?;

        let erasure = if self.wait {
            Box::pin(self.follow(session, client)).await
        } else {
            client.erasure(name).await.map_err(Failure::from)
        };
        let unknown = format!("the erasure of {name} has begun, but its progress is unknown");
        let erasure = erasure.map_err(|failure| failure.after_write(unknown))?;
        session.output.data(|| view::status(&erasure), || json::render(&erasure))
    }

    /// Prints the progress whenever it changes, until the erasure is complete.
    async fn follow(&self, session: &Session, client: &Client) -> Result<ErasureView, Failure> {
        let name = &self.name;
        let mut last_status = String::new();
        let report = |erasure: &ErasureView| {
            let status = view::status(erasure);
            if status != last_status {
                session.output.info(status.trim_end());
                last_status = status;
            }
        };

        let help = format!("run `berth tenant erasures {name}` to see what it waits for");
        tokio::select! {
            erasure = Box::pin(client.wait_for_erasure(name, report)) => Ok(erasure?),
            () = tokio::time::sleep(self.timeout.map_or(Duration::MAX, DurationArg::get)) => {
                let message = format!("timed out waiting for the erasure of {name}, which continues");
                Err(Failure::new(Exit::TimedOut, None, message).help(help))
            }
            _ = tokio::signal::ctrl_c() => {
                session.output.info(&format!("\nthe erasure continues; {help}"));
                Err(Failure::silent(Exit::Interrupted))
            }
        }
    }
}

pub(super) async fn show(session: &Session, client: &Client, name: Option<&str>) -> Result<Exit, Failure> {
    if let Some(name) = name {
        let erasure = client.erasure(name).await?;
        return session.output.data(|| view::show(&erasure), || json::render(&erasure));
    }

    let erasures = client.erasures().collect().await?;
    session.output.data(|| view::list(&erasures), || json!({ "erasures": json::render_all(&erasures) }))
}

pub(super) async fn release(
    session: &Session,
    client: &Client,
    name: &str,
    yes: bool,
) -> Result<Exit, Failure> {
    let question = format!(
        "The next tenant named {name} gets whatever node policies, host paths and external stores grant to that \
         name. Release it?"
    );
    confirm(&question, yes)?;

    let warning = client.release_tenant_name(name).await?;
    session.output.warn(&escape(&warning));
    let json = || json!({ "tenant": name, "released": true, "warning": warning });
    session.output.data(|| format!("{name}: released\n"), json)
}
