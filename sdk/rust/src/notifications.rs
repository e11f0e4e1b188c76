//! Lists and retries notifications, and tests channels.

use std::time::Duration;

use berth_proto::v1::notices_client::NoticesClient;
use berth_proto::v1::{
    GetNoticeRequest, ListNoticesRequest, NoticeState, NoticeView, RetryNoticesRequest, TestChannelRequest,
};
use tokio::time::{Instant, sleep};

use crate::client::pagination::Pages;
use crate::client::request_key::RequestKey;
use crate::client::{Client, call};
use crate::error::Error;

/// The interval between two questions for the end of a test.
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// Selects messages to people. The default selects all that the caller sees.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NoticeFilter {
    pub tenant: Option<String>,
    pub job: Option<String>,
    pub channel: Option<String>,
    /// Only messages that were given up, or whose last try failed.
    pub failed_only: bool,
}

impl Client {
    /// The messages to people that the cluster still knows, newest first.
    pub fn notices(&self, filter: NoticeFilter) -> Pages<NoticeView> {
        Pages::new(self, filter, |client, filter, page_token| async move {
            let request = ListNoticesRequest {
                tenant: filter.tenant.unwrap_or_default(),
                job: filter.job.unwrap_or_default(),
                channel: filter.channel.unwrap_or_default(),
                failed_only: filter.failed_only,
                page_size: 0,
                page_token,
                stale_ok: client.stale_ok(),
            };
            let reply = client.read(call!(NoticesClient::list, request)).await?;
            Ok((reply.notices, reply.next_page_token))
        })
    }

    /// A message to people, and what became of it.
    ///
    /// # Errors
    /// Those of every read; also [`Error::NotFound`].
    pub async fn notice(&self, id: u64) -> Result<NoticeView, Error> {
        let request = GetNoticeRequest { id, stale_ok: self.stale_ok() };
        let reply = self.read(call!(NoticesClient::get, request)).await?;
        reply.notice.ok_or(Error::Malformed { what: "the message" })
    }

    /// Sends messages again now. Returns the ids of those that were not delivered yet.
    ///
    /// # Errors
    /// Those of every write; also [`Error::NotFound`].
    pub async fn retry_notices(&self, ids: Vec<u64>) -> Result<Vec<u64>, Error> {
        self.retry_notices_of(RetryNoticesRequest { ids, all: false }).await
    }

    /// Sends all messages again now that are not delivered, and returns their ids.
    pub async fn retry_all_notices(&self) -> Result<Vec<u64>, Error> {
        self.retry_notices_of(RetryNoticesRequest { ids: Vec::new(), all: true }).await
    }

    async fn retry_notices_of(&self, request: RetryNoticesRequest) -> Result<Vec<u64>, Error> {
        // Safe to repeat without a key, because receivers drop what they have already.
        Ok(self.write(RequestKey::random(), call!(NoticesClient::retry, request)).await?.ids)
    }

    /// Sends a test through a channel of the servers, and waits up to `patience` for what becomes of it. Its state
    /// is [`NoticeState::Waiting`] if that took longer.
    pub async fn test_channel(&self, name: &str, patience: Duration) -> Result<NoticeView, Error> {
        let deadline = Instant::now() + patience;
        let key = RequestKey::random();
        let request = TestChannelRequest { channel: name.to_owned(), key: key.wire() };
        let reply = self.write(key, call!(NoticesClient::test, request)).await?;
        loop {
            let notice = self.notice(reply.id).await?;
            if notice.state() != NoticeState::Waiting || Instant::now() >= deadline {
                return Ok(notice);
            }
            sleep(LOOK_EVERY).await;
        }
    }
}
