//! `berth tenant usage`

use berth_client::Client;
use clap::Args;
use clap_complete::engine::ArgValueCandidates;

use crate::commands::completion;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::session::Session;
use crate::view::tenant::usage as view;
use crate::{json, output};

#[derive(Debug, Args)]
pub(crate) struct Usage {
    /// Report only this tenant and its descendants
    #[arg(add = ArgValueCandidates::new(completion::tenants))]
    name: Option<String>,
    /// The first day (UTC), such as 2027-01-01; by default, seven days are reported
    #[arg(long, value_name = "DAY")]
    from: Option<String>,
    /// The last day to include; by default, today
    #[arg(long, value_name = "DAY")]
    to: Option<String>,
    /// Print CSV with exact amounts
    #[arg(long)]
    csv: bool,
}

impl Usage {
    pub(super) async fn run(self, session: &Session, client: &Client) -> Result<Exit, Failure> {
        if self.csv && session.output.is_json() {
            return Err(Failure::usage("cannot print both CSV and JSON; remove `--csv` or `-o json`"));
        }

        let usage = client.tenant_usage(self.name, self.from, self.to.clone()).await?;
        if self.to.is_some_and(|day| day != usage.last_day) && !session.output.is_json() {
            output::info(&format!("note: the report ends today, {} (UTC)", usage.last_day));
        }

        let text = || if self.csv { view::csv(&usage.rows) } else { view::table(&usage) };
        session.output.data(text, || json::render(&usage))
    }
}
