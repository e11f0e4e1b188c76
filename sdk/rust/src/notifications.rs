//! Lists and retries notifications, and sends test notifications to channels.

use std::time::Duration;

use berth_api::v1::notifications_client::NotificationsClient;
use berth_api::v1::{
    GetNotificationRequest, ListNotificationsRequest, NotificationState, NotificationView,
    RetryNotificationsRequest, TestChannelRequest,
};
use tokio::time::{Instant, sleep, timeout_at};

use crate::client::idempotency_key::IdempotencyKey;
use crate::client::pagination::Pages;
use crate::client::{Client, call};
use crate::error::Error;

/// Poll interval for the result of a channel test.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A filter for notifications. The default selects all visible ones.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NotificationFilter {
    pub tenant: Option<String>,
    pub job: Option<String>,
    pub channel: Option<String>,
    /// Selects only notifications whose delivery was abandoned or whose last delivery attempt failed.
    pub failed_only: bool,
}

impl Client {
    /// Lists the retained notifications, newest first.
    pub fn notifications(&self, filter: NotificationFilter) -> Pages<NotificationView> {
        Pages::new(self, filter, |client, filter, page_token| async move {
            let request = ListNotificationsRequest {
                tenant: filter.tenant.unwrap_or_default(),
                job: filter.job.unwrap_or_default(),
                channel: filter.channel.unwrap_or_default(),
                failed_only: filter.failed_only,
                page_size: 0,
                page_token,
                stale_ok: client.stale_ok(),
            };
            let reply = client.read(call!(NotificationsClient::list, request)).await?;
            Ok((reply.notifications, reply.next_page_token))
        })
    }

    /// Returns a notification and its delivery state.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the notification does not exist.
    pub async fn notification(&self, id: u64) -> Result<NotificationView, Error> {
        let request = GetNotificationRequest { id, stale_ok: self.stale_ok() };
        let reply = self.read(call!(NotificationsClient::get, request)).await?;
        reply.notification.ok_or(Error::Malformed { what: "the notification" })
    }

    /// Retries notifications immediately. Returns the IDs of those that had not been delivered.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if a notification does not exist.
    pub async fn retry_notifications(&self, ids: Vec<u64>) -> Result<Vec<u64>, Error> {
        self.send_retry(RetryNotificationsRequest { ids, all: false, tenant: String::new() }).await
    }

    /// Retries the undelivered notifications of a tenant, or of all visible tenants, and returns their IDs.
    pub async fn retry_all_notifications(&self, tenant: Option<&str>) -> Result<Vec<u64>, Error> {
        let tenant = crate::error::narrowing("tenant", tenant)?;
        self.send_retry(RetryNotificationsRequest { ids: Vec::new(), all: true, tenant }).await
    }

    async fn send_retry(&self, request: RetryNotificationsRequest) -> Result<Vec<u64>, Error> {
        // Safe to retry without an idempotency key, because receivers discard duplicates.
        Ok(self.write(IdempotencyKey::random(), call!(NotificationsClient::retry, request)).await?.ids)
    }

    /// Sends a test notification to a channel and waits up to `timeout` for the result. On timeout, the
    /// returned state is [`NotificationState::Waiting`]. An empty `tenant` stands for the caller's.
    pub async fn test_channel(
        &self,
        tenant: &str,
        name: &str,
        timeout: Duration,
    ) -> Result<NotificationView, Error> {
        let deadline = Instant::now() + timeout;
        let key = IdempotencyKey::random();
        let request = TestChannelRequest {
            tenant: tenant.to_owned(),
            channel: name.to_owned(),
            idempotency_key: key.wire(),
        };
        let reply = self.write(key, call!(NotificationsClient::test, request)).await?;

        let mut notification = self.notification(reply.id).await?;
        let client = self.reconnecting();
        while notification.state() == NotificationState::Waiting && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
            let Ok(latest) = timeout_at(deadline, client.notification(reply.id)).await else { break };
            notification = latest?;
        }
        Ok(notification)
    }
}
