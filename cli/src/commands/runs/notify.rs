//! `berth notify deliveries | retry | test`

use std::time::Duration;

use berth_client::NoticeFilter;
use berth_client::api::{NoticeState, NoticeView};
use clap::{Args, Subcommand};
use futures_util::{StreamExt, TryStreamExt};
use serde_json::{Value, json};

use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::json;
use crate::output::units;
use crate::session::Session;
use crate::session::contexts::scope;
use crate::view::notification as view;

/// How long a test may take. A receiver has 30 s to answer.
const TESTED_WITHIN: Duration = Duration::from_secs(40);

#[derive(Debug, Subcommand)]
pub(crate) enum Notify {
    /// List the notices and what became of each, newest first
    Deliveries(Deliveries),
    /// Send undelivered notices again now
    Retry {
        /// Their numbers, as `berth notify deliveries` shows them
        #[arg(value_name = "ID", required_unless_present = "all", conflicts_with = "all")]
        ids: Vec<u64>,
        /// All that are not delivered
        #[arg(long)]
        all: bool,
    },
    /// Send a test notice through a channel, as the leading server sends real ones; exits 1 when it is not delivered
    Test {
        /// Its name in the servers' files of channels
        channel: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Deliveries {
    /// Only about jobs of this tenant
    #[arg(long, env = "BERTH_TENANT")]
    tenant: Option<String>,
    /// Only about this job, as NAME or TENANT/NAME
    #[arg(long)]
    job: Option<String>,
    /// Only through this channel
    #[arg(long)]
    channel: Option<String>,
    /// Only those that were given up, or whose last try failed
    #[arg(long)]
    failed: bool,
    /// The most notices to list
    #[arg(long, default_value_t = 50, value_name = "N")]
    limit: usize,
}

impl Notify {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
        match self {
            Notify::Deliveries(deliveries) => {
                let limit = deliveries.limit;
                let notices: Vec<NoticeView> =
                    client.notices(deliveries.filter()).take(limit).try_collect().await?;
                let json =
                    || json!({ "deliveries": notices.iter().map(json::notice).collect::<Vec<Value>>() });
                session.output.data(|| view::list(&notices, units::now_ms()), json)
            }
            Notify::Retry { ids, all } => {
                let sent = match all {
                    true => client.retry_all_notices().await?,
                    false => client.retry_notices(ids.clone()).await?,
                };
                session.output.data(|| view::retried(&ids, &sent), || json!({ "sent_again": sent }))
            }
            Notify::Test { channel } => {
                let notice = client.test_channel(&channel, TESTED_WITHIN).await?;
                session.output.data(|| view::tested(&notice), || json::notice(&notice))?;
                Ok(match notice.state() {
                    NoticeState::Delivered => Exit::Ok,
                    NoticeState::Waiting => Exit::TimedOut,
                    NoticeState::GivenUp | NoticeState::Unspecified => Exit::Other,
                })
            }
        }
    }
}

impl Deliveries {
    fn filter(self) -> NoticeFilter {
        let (tenant, job) = scope(self.tenant.as_deref(), self.job.as_deref());
        NoticeFilter { tenant, job, channel: self.channel, failed_only: self.failed }
    }
}
