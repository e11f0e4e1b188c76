//! `berth notify deliveries | retry | test`

use std::time::Duration;

use berth_client::NotificationFilter;
use berth_client::api::{NotificationState, NotificationView};
use clap::{Args, Subcommand};
use futures_util::{StreamExt, TryStreamExt};
use serde_json::json;

use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::json;
use crate::output::units;
use crate::session::Session;
use crate::session::contexts::{default_tenant, scope};
use crate::view::notification as view;

/// Timeout for `berth notify test`. Longer than the 30 s that a receiver has to respond.
const TEST_TIMEOUT: Duration = Duration::from_secs(40);

#[derive(Debug, Subcommand)]
pub(crate) enum Notify {
    /// List notifications and their delivery status, newest first
    Deliveries(Deliveries),
    /// Resend undelivered notifications now
    Retry {
        /// Notification IDs, as listed by `berth notify deliveries`
        #[arg(value_name = "ID", required_unless_present = "all", conflicts_with = "all")]
        ids: Vec<u64>,
        /// Resend all undelivered notifications
        #[arg(long)]
        all: bool,
        /// With --all, only resend notifications for this tenant's jobs
        #[arg(long, env = "BERTH_TENANT")]
        tenant: Option<String>,
    },
    /// Have the leader send a test notification to a channel; exits with code 1 if it is not delivered
    Test {
        /// Channel name, as defined with `berth channel set` or in the servers' channels file
        channel: String,
        /// Tenant whose own channels to look in first
        #[arg(long, env = "BERTH_TENANT", default_value = default_tenant())]
        tenant: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Deliveries {
    /// Only list notifications for this tenant's jobs
    #[arg(long, env = "BERTH_TENANT")]
    tenant: Option<String>,
    /// Only list notifications for this job (NAME or TENANT/NAME)
    #[arg(long)]
    job: Option<String>,
    /// Only list notifications sent to this channel
    #[arg(long)]
    channel: Option<String>,
    /// Only list notifications that were abandoned or whose last attempt failed
    #[arg(long)]
    failed: bool,
    /// Maximum number of notifications to list
    #[arg(long, default_value_t = 50, value_name = "N")]
    limit: usize,
}

impl Notify {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
        match self {
            Notify::Deliveries(deliveries) => {
                let limit = deliveries.limit;
                let notifications: Vec<NotificationView> =
                    client.notifications(deliveries.filter()).take(limit).try_collect().await?;
                let json = || json!({ "deliveries": json::render_all(&notifications) });
                session.output.data(|| view::list(&notifications, units::now_ms()), json)
            }
            Notify::Retry { ids, all, tenant } => {
                let sent = if all {
                    client.retry_all_notifications(tenant.as_deref()).await?
                } else {
                    client.retry_notifications(ids.clone()).await?
                };
                session.output.data(|| view::retried(&ids, &sent), || json!({ "retried": sent }))
            }
            Notify::Test { channel, tenant } => {
                let notification = client.test_channel(&tenant, &channel, TEST_TIMEOUT).await?;
                session.output.data(|| view::tested(&notification), || json::render(&notification))?;
                Ok(match notification.state() {
                    NotificationState::Delivered if notification.error.is_empty() => Exit::Ok,
                    NotificationState::Waiting => Exit::TimedOut,
                    NotificationState::Delivered
                    | NotificationState::Abandoned
                    | NotificationState::Unspecified => Exit::Other,
                })
            }
        }
    }
}

impl Deliveries {
    fn filter(self) -> NotificationFilter {
        let (tenant, job) = scope(self.tenant.as_deref(), self.job.as_deref());
        NotificationFilter { tenant, job, channel: self.channel, failed_only: self.failed }
    }
}
