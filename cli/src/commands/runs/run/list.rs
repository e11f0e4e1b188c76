//! `berth run list`

use std::io::{self, IsTerminal};
use std::time::Duration;

use berth_client::api::{RunStatus, RunView};
use berth_client::{Client, RunFilter};
use clap::ValueEnum;
use futures_util::{StreamExt, TryStreamExt};
use serde_json::json;

use crate::args::selector;
use crate::args::timestamp::PastTimestampArg;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::json;
use crate::output::{terminal, units};
use crate::session::Session;
use crate::session::contexts::scope;
use crate::view::run as view;

#[derive(Debug, clap::Args)]
pub(crate) struct List {
    /// Only list this tenant's runs
    #[arg(long, env = "BERTH_TENANT")]
    tenant: Option<String>,
    /// Only list this job's runs (NAME or TENANT/NAME)
    #[arg(long)]
    job: Option<String>,
    /// Only list the runs of jobs whose labels match (e.g. team=data,tier!=3)
    #[arg(short = 'l', long, value_parser = selector::parse)]
    selector: Option<String>,
    /// Only list runs in these states (repeatable or comma-separated)
    #[arg(long, value_name = "STATE", value_delimiter = ',')]
    state: Vec<State>,
    /// Omit runs that finished before this timestamp, or more than this long ago (e.g. 1d)
    #[arg(long, value_name = "TIME")]
    since: Option<PastTimestampArg>,
    /// Omit runs created after this timestamp, or less than this long ago (e.g. 12h)
    #[arg(long, value_name = "TIME")]
    until: Option<PastTimestampArg>,
    /// Maximum number of runs to list
    #[arg(long, default_value_t = 50, value_name = "N", value_parser = parse_count)]
    limit: usize,
    /// Refresh the list every two seconds until Ctrl-C
    #[arg(long)]
    watch: bool,
}

/// Refresh interval for `--watch`.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) fn parse_count(text: &str) -> Result<usize, &'static str> {
    text.parse().map_err(|_| "expected an integer, such as 20")
}

/// Run states accepted by `--state`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum State {
    /// Not started yet
    Waiting,
    /// Started but not finished
    Running,
    Succeeded,
    /// Finished unsuccessfully, without being cancelled or skipped
    Failed,
    Cancelled,
    /// Finished without having started
    Skipped,
}

impl State {
    fn status(self) -> RunStatus {
        match self {
            State::Waiting => RunStatus::Waiting,
            State::Running => RunStatus::Running,
            State::Succeeded => RunStatus::Succeeded,
            State::Failed => RunStatus::Failed,
            State::Cancelled => RunStatus::Cancelled,
            State::Skipped => RunStatus::Skipped,
        }
    }
}

impl List {
    pub(super) async fn run(self, session: &Session, client: &Client) -> Result<Exit, Failure> {
        let filter = self.filter();
        if self.watch && !session.output.is_json() && io::stdout().is_terminal() {
            let client = client.reconnecting();
            loop {
                let rows = usize::from(terminal::size().0).saturating_sub(2).min(self.limit);
                let runs: Vec<RunView> = client.runs(filter.clone()).take(rows).try_collect().await?;
                let list = view::list(&runs, units::now_ms());
                session.output.raw(format!("{}{list}", terminal::CLEAR).as_bytes())?;
                tokio::time::sleep(REFRESH_INTERVAL).await;
            }
        }

        // Fetch one extra run to detect whether more exist.
        let fetch_limit = self.limit.saturating_add(1);
        let mut runs: Vec<RunView> = client.runs(filter.clone()).take(fetch_limit).try_collect().await?;
        let has_more = runs.len() > self.limit;
        runs.truncate(self.limit);

        let json = || json!({ "runs": json::render_all(&runs) });
        session.output.data(|| view::list(&runs, units::now_ms()), json)?;

        if has_more {
            let larger_limit = self.limit.saturating_mul(10);
            session.output.info(&format!("older runs exist; use --limit {larger_limit} to see more"));
        } else if runs.is_empty() {
            if let Some(tenant) = &filter.tenant {
                // Report a tenant that does not exist as an error, rather than as one without runs.
                client.tenant(tenant).await?;
            }
            session.output.info(&self.empty_message(&filter));
        }
        Ok(Exit::Ok)
    }

    fn filter(&self) -> RunFilter {
        let (tenant, job) = scope(self.tenant.as_deref(), self.job.as_deref());
        RunFilter {
            tenant,
            job,
            selector: self.selector.clone(),
            statuses: self.state.iter().map(|state| state.status()).collect(),
            since_ms: self.since.map_or(0, |since| since.0),
            until_ms: self.until.map(|until| until.0),
            ..RunFilter::default()
        }
    }

    /// The message for an empty result, which restates the filter.
    fn empty_message(&self, filter: &RunFilter) -> String {
        let states = self.state.iter().filter_map(ValueEnum::to_possible_value);
        let states: Vec<String> = states.map(|state| state.get_name().to_owned()).collect();

        let owner = match (&filter.tenant, &filter.job) {
            (Some(tenant), Some(job)) => format!(" for job {tenant}/{job}"),
            (Some(tenant), None) => format!(" for tenant {tenant}"),
            (None, _) => String::new(),
        };
        let states = if states.is_empty() { String::new() } else { format!(" {}", states.join(" or ")) };
        let since =
            self.since.map(|since| format!(" since {}", units::timestamp(since.0))).unwrap_or_default();
        let until =
            self.until.map(|until| format!(" until {}", units::timestamp(until.0))).unwrap_or_default();
        let labels = self.selector.as_ref().map(|labels| format!(" matching {labels}")).unwrap_or_default();

        format!("no{states} runs found{owner}{labels}{since}{until}")
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct ListCommand {
        #[command(flatten)]
        list: List,
    }

    fn parse_list(line: &str) -> List {
        ListCommand::try_parse_from(line.split(' ')).unwrap().list
    }

    #[test]
    fn empty_message_restates_filter() {
        let list =
            parse_list("list --state failed,cancelled --job acme/nightly --since 2026-07-31T12:00:00Z");
        let text = list.empty_message(&list.filter());
        assert_eq!(text, "no failed or cancelled runs found for job acme/nightly since 2026-07-31T12:00:00Z");
        let list = parse_list("list --state waiting,running --tenant acme");
        assert_eq!(list.empty_message(&list.filter()), "no waiting or running runs found for tenant acme");
    }
}
