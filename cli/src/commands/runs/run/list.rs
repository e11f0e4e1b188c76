//! `berth run list`

use std::io::{self, IsTerminal};
use std::time::Duration;

use berth_client::api::{RunStatus, RunView};
use berth_client::{Client, RunFilter};
use clap::ValueEnum;
use futures_util::{StreamExt, TryStreamExt};
use serde_json::{Value, json};

use crate::args::timestamp::Past;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::json;
use crate::output::{terminal, units};
use crate::session::Session;
use crate::session::contexts::scope;
use crate::view::run as view;

#[derive(Debug, clap::Args)]
pub(crate) struct List {
    /// Only of this tenant
    #[arg(long, env = "BERTH_TENANT")]
    tenant: Option<String>,
    /// Only of this job, as NAME or TENANT/NAME
    #[arg(long)]
    job: Option<String>,
    /// Only these; repeat it, or separate them by commas
    #[arg(long, value_name = "STATE", value_delimiter = ',')]
    state: Vec<State>,
    /// Leave out runs that were over before this instant, or this time ago, such as 1d
    #[arg(long, value_name = "TIME")]
    since: Option<Past>,
    /// Leave out runs that were created after this instant, or less than this time ago, such as 12h
    #[arg(long, value_name = "TIME")]
    until: Option<Past>,
    /// The most runs to list
    #[arg(long, default_value_t = 50, value_name = "N", value_parser = count)]
    limit: usize,
    /// Show the list again every two seconds, until Ctrl-C
    #[arg(long)]
    watch: bool,
}

/// How often a list that is watched is shown anew.
const EVERY: Duration = Duration::from_secs(2);

/// Reads a number of things.
pub(crate) fn count(text: &str) -> Result<usize, &'static str> {
    text.parse().map_err(|_| "write a whole number, such as 20")
}

/// Where a run stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum State {
    /// Has not begun
    Waiting,
    /// Has begun and is not over
    Running,
    Succeeded,
    /// Ended without success, and nobody had cancelled it
    Failed,
    Cancelled,
}

impl State {
    fn status(self) -> RunStatus {
        match self {
            State::Waiting => RunStatus::Waiting,
            State::Running => RunStatus::Running,
            State::Succeeded => RunStatus::Succeeded,
            State::Failed => RunStatus::Failed,
            State::Cancelled => RunStatus::Cancelled,
        }
    }
}

impl List {
    pub(super) async fn run(self, session: &Session, client: &Client) -> Result<Exit, Failure> {
        let filter = self.filter();
        if self.watch && !session.output.is_json() && io::stdout().is_terminal() {
            loop {
                let rows = usize::from(terminal::size().0).saturating_sub(2).min(self.limit);
                let runs: Vec<RunView> = client.runs(filter.clone()).take(rows).try_collect().await?;
                let list = view::list(&runs, units::now_ms());
                session.output.raw(format!("{}{list}", terminal::CLEAR).as_bytes())?;
                tokio::time::sleep(EVERY).await;
            }
        }
        // One more, to know whether there are others.
        let most = self.limit.saturating_add(1);
        let mut runs: Vec<RunView> = client.runs(filter.clone()).take(most).try_collect().await?;
        let more = runs.len() > self.limit;
        runs.truncate(self.limit);
        let json = || json!({ "runs": runs.iter().map(json::run).collect::<Vec<Value>>() });
        session.output.data(|| view::list(&runs, units::now_ms()), json)?;
        if more {
            session.output.say(&format!("there are older ones: --limit {}", self.limit.saturating_mul(10)));
        } else if runs.is_empty() {
            if let Some(tenant) = &filter.tenant {
                // Says so if there is no such tenant.
                client.tenant(tenant).await?;
            }
            session.output.say(&self.none(&filter));
        }
        Ok(Exit::Ok)
    }

    fn filter(&self) -> RunFilter {
        let (tenant, job) = scope(self.tenant.as_deref(), self.job.as_deref());
        RunFilter {
            tenant,
            job,
            statuses: self.state.iter().map(|state| state.status()).collect(),
            since_ms: self.since.map_or(0, |since| since.0),
            until_ms: self.until.map(|until| until.0),
            ..RunFilter::default()
        }
    }

    /// Says what was looked for, because nothing was found.
    fn none(&self, filter: &RunFilter) -> String {
        let states = self.state.iter().filter_map(ValueEnum::to_possible_value);
        let states: Vec<String> = states.map(|state| state.get_name().to_owned()).collect();
        let of = match (&filter.tenant, &filter.job) {
            (Some(tenant), Some(job)) => format!(" of job {tenant}/{job}"),
            (Some(tenant), None) => format!(" of tenant {tenant}"),
            (None, _) => String::new(),
        };
        let states = if states.is_empty() { String::new() } else { format!(" {}", states.join(" or ")) };
        let since = self.since.map(|since| format!(" since {}", units::instant(since.0))).unwrap_or_default();
        let until = self.until.map(|until| format!(" until {}", units::instant(until.0))).unwrap_or_default();
        format!("there is no{states} run{of}{since}{until}")
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(flatten)]
        list: List,
    }

    fn parsed(line: &str) -> List {
        Line::try_parse_from(line.split(' ')).unwrap().list
    }

    #[test]
    fn an_empty_list_says_what_was_looked_for() {
        let list = parsed("list --state failed,cancelled --job acme/nightly --since 2026-07-31T12:00:00Z");
        let text = list.none(&list.filter());
        assert_eq!(
            text,
            "there is no failed or cancelled run of job acme/nightly since 2026-07-31T12:00:00Z"
        );
        let list = parsed("list --state waiting,running --tenant acme");
        assert_eq!(list.none(&list.filter()), "there is no waiting or running run of tenant acme");
    }
}
