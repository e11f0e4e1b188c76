//! Delivers the notifications in the outbox by webhook, PagerDuty or email. It runs on the leader.
//!
//! ```text
//!   outbox ──due──> Notifier ──> message ──> webhook or email ──> receiver
//!      ^                                           │
//!      └───────────── RecordDeliveries ────────────┘
//! ```
//! Delivery is at least once. If the leader fails after sending a notification and before recording that, the next leader
//! sends it again with the same ID.

mod address;
mod channels;
mod email;
mod failure_excerpt;
mod http_client;
mod in_flight;
mod message;
mod pagerduty;
pub(crate) mod signature;
#[cfg(test)]
mod test_tls;
mod unusable_channels;
mod webhook;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use berth_daemon::tasks::with_causes;
use berth_state::State;
use berth_types::command::{Command, Delivery, DeliveryResult};
use berth_types::id::{ClusterId, NotificationHandle};
use berth_types::model::{Notification, NotificationEvent};
use berth_types::time::Millis;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use crate::auth::vault::{Mask, Vault};
use crate::leader::runner::{propose_once, run_while_leader};
use crate::logs::hub::LogHub;
use crate::raft_log::Log;
use channels::{Channel, Channels, Webhook};
use email::{Email, Receipts};
use failure_excerpt::FailureExcerpt;
use http_client::HttpRequest;
pub use in_flight::InFlight;
use message::Message;

pub(crate) use channels::{Error as FileError, check_keys, check_tenant_channel, operator_feature};
pub(crate) use http_client::{Error as HttpError, HttpClient};
pub(crate) use in_flight::Sequence;
pub use unusable_channels::ChannelsInSpecs;
pub(crate) use unusable_channels::{alarms, spec_warnings};
pub(crate) use webhook::WebhookClient;

/// Outbox polling interval.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Timeout for one delivery attempt, including all its steps.
const SEND_TIMEOUT: Duration = Duration::from_secs(30);
/// Retry delay after a rejected proposal.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Maximum length of a recorded error.
const ERROR_BYTES_MAX: usize = 400;

/// Delivers notifications while this member is the leader.
#[derive(Debug)]
pub struct Notifier {
    log: Log,
    hub: LogHub,
    /// Decrypts secrets, so that they can be masked in messages.
    vault: Option<Arc<Vault>>,
    cluster: ClusterId,
    /// Path of the channels file.
    channels: Option<PathBuf>,
    /// The web UI's base URL, for links.
    ui_url: Option<String>,
    http: HttpClient,
    receipts: Receipts,
}

impl Notifier {
    pub fn new(
        log: Log,
        hub: LogHub,
        vault: Option<Arc<Vault>>,
        channels: Option<PathBuf>,
        ui_url: Option<String>,
    ) -> Notifier {
        let cluster = ClusterId(log.node().identity().cluster.0);
        Notifier {
            log,
            hub,
            vault,
            cluster,
            channels,
            ui_url,
            http: HttpClient::default(),
            receipts: Receipts::default(),
        }
    }

    /// Runs until the server stops.
    pub async fn run(self) {
        run_while_leader(&self.log, |term| self.serve(term)).await;
    }

    /// Delivers due notifications during one term and commits the results.
    async fn serve(&self, term: u64) {
        let mut in_flight = InFlight::default();
        let mut sending = FuturesUnordered::new();
        let mut results: Vec<Delivery> = Vec::new();
        // At most one proposal is in flight. Results that arrive meanwhile are batched into the next one.
        let mut committing = FuturesUnordered::new();
        let mut tick = interval(POLL_INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Skip);

        loop {
            tokio::select! {
                _ = tick.tick() => {
                    let view = self.log.latest();
                    let now = self.log.clocks().cluster_time(&view.state);
                    for (handle, notification) in in_flight.start_due(&view.state, now) {
                        sending.push(self.deliver(handle, notification));
                    }
                }
                Some(delivery) = sending.next() => results.push(delivery),
                Some(committed) = committing.next() => {
                    for notification in committed {
                        in_flight.finish(notification);
                    }
                    // Later notifications of the same jobs were waiting for these.
                    tick.reset_immediately();
                }
            }

            if committing.is_empty() && !results.is_empty() {
                committing.push(self.record(term, std::mem::take(&mut results)));
            }
        }
    }

    /// Commits delivery results to the Raft log. Returns the handles of their notifications once the local
    /// view includes the results.
    async fn record(&self, term: u64, deliveries: Vec<Delivery>) -> Vec<NotificationHandle> {
        // The caller drops this future when the term ends.
        while !propose_once(&self.log, term, Command::RecordDeliveries(deliveries.clone())).await {
            sleep(RETRY_DELAY).await;
        }

        deliveries.into_iter().map(|delivery| delivery.notification).collect()
    }

    /// Makes one delivery attempt.
    async fn deliver(&self, handle: NotificationHandle, notification: Arc<Notification>) -> Delivery {
        let sent = timeout(SEND_TIMEOUT, self.send(handle, &notification)).await;
        let timed_out = |_| DeliveryError::new(format!("timed out after {} s", SEND_TIMEOUT.as_secs()));

        let result = match sent.map_err(timed_out).flatten() {
            Ok(result) => result,
            Err(DeliveryError { message, wait }) => {
                tracing::warn!(
                    channel = notification.channel,
                    job = notification.job,
                    error = message,
                    "cannot deliver a notification"
                );
                DeliveryResult::Failed { error: message, wait }
            }
        };

        Delivery { notification: handle, result }
    }

    async fn send(
        &self,
        handle: NotificationHandle,
        notification: &Notification,
    ) -> Result<DeliveryResult, DeliveryError> {
        let channel = self.channel(&notification.tenant, &notification.channel).await?;

        let (mut found, epoch) = {
            // Release the view before sending, because an old view pins a lot of memory.
            let state = &self.log.latest().state;
            (self.find_excerpt(state, &notification.event), state.tables().header.cluster_epoch)
        };
        if let Some((excerpt, mask)) = &mut found {
            excerpt.read_output(&self.hub, mask).await;
        }
        let excerpt = found.map(|(excerpt, _)| excerpt);

        // Include the epoch, because a restored cluster reuses notification numbers.
        let id = format!("{}-{epoch}-{handle}", self.cluster);
        let content =
            Message { id, cluster: self.cluster, notification, excerpt, ui_url: self.ui_url.as_deref() };

        match channel {
            Channel::Webhook(webhook) => self.send_webhook(&webhook, &content).await?,
            Channel::PagerDuty(pagerduty) => {
                for request in pagerduty.requests(&content) {
                    self.post(request).await?;
                }
            }
            Channel::Email(mail) => return send_email(&mail, &content, &self.receipts).await,
        }
        Ok(DeliveryResult::Delivered)
    }

    /// Finds the task whose output a notification quotes, and the mask for the secrets in that output. Returns
    /// `None` if there is no such task or no mask, in which case the notification is sent without an excerpt.
    fn find_excerpt(&self, state: &State, event: &NotificationEvent) -> Option<(FailureExcerpt, Mask)> {
        if matches!(event, NotificationEvent::ApprovalRequested { .. }) {
            return None;
        }

        let run = event.run()?;
        let excerpt = if event.is_success() {
            FailureExcerpt::last_task(state, run)?
        } else {
            FailureExcerpt::first_failure(state, run)?
        };

        let mask = match excerpt.origin(state, run) {
            Some(origin) => Mask::for_stream(state, origin, self.vault.as_deref())?,
            None => Mask::default(),
        };
        Some((excerpt, mask))
    }

    /// Finds a channel among the tenant's own, or else in this server's channels file.
    async fn channel(&self, tenant: &str, name: &str) -> Result<Channel, DeliveryError> {
        let own = channels::tenant_channel(&self.log.latest().state, self.vault.as_deref(), tenant, name);
        if let Some(channel) = own {
            return channel.map_err(DeliveryError::new);
        }

        let file = self.channels.clone();
        let name = name.to_owned();
        let read = move || Channels::read(file.as_deref())?.get(&name);
        let found = tokio::task::spawn_blocking(read).await;

        let stopping = |_| DeliveryError::new("the server is shutting down".to_owned());
        let member = self.log.node().identity().member;
        found
            .map_err(stopping)?
            .map_err(|error| DeliveryError::new(format!("server {member}: {}", with_causes(&error))))
    }

    async fn send_webhook(&self, webhook: &Webhook, content: &Message<'_>) -> Result<(), DeliveryError> {
        let (kind, body) = match &webhook.template {
            Some(template) => (webhook::JSON, template.render(content)),
            None => (webhook::CLOUD_EVENT, webhook::body(content)),
        };
        self.post(webhook.request(&content.id, self.log.time().time, kind, body)).await
    }

    async fn post(&self, request: HttpRequest<'_>) -> Result<(), DeliveryError> {
        self.http.send(request).await.map_err(|error| {
            let wait = match &error {
                HttpError::Status { retry_after, .. } => *retry_after,
                _ => Duration::ZERO,
            };
            let wait = Millis(u64::try_from(wait.as_millis()).unwrap_or(u64::MAX));
            DeliveryError { wait, ..DeliveryError::new(with_causes(&error)) }
        })
    }
}

async fn send_email(
    mail: &Email,
    content: &Message<'_>,
    receipts: &Receipts,
) -> Result<DeliveryResult, DeliveryError> {
    let rejected =
        mail.send(content, receipts).await.map_err(|error| DeliveryError::new(with_causes(&error)))?;
    if rejected.is_empty() {
        return Ok(DeliveryResult::Delivered);
    }

    let error = DeliveryError::new(rejected.to_string()).message;
    tracing::warn!(
        channel = content.notification.channel,
        error,
        "cannot deliver an email to all recipients"
    );
    Ok(DeliveryResult::PartlyDelivered { error })
}

/// A failed delivery, with the retry delay that the receiver requested, if any.
#[derive(Debug)]
struct DeliveryError {
    message: String,
    wait: Millis,
}

impl DeliveryError {
    fn new(mut message: String) -> DeliveryError {
        message.truncate(message.floor_char_boundary(ERROR_BYTES_MAX));
        DeliveryError { message, wait: Millis(0) }
    }
}

/// Reads a TOML file that contains secrets, with the same checks as the channels file. Blocks on file I/O.
pub(crate) fn read_sections(file: &Path) -> Result<toml::Table, FileError> {
    Channels::read(Some(file)).map(|file| file.sections)
}
