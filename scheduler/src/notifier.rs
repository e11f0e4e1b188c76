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
mod delivery_error;
mod email;
mod failure_excerpt;
mod http_client;
mod in_flight;
mod message;
mod pagerduty;
mod preflight;
pub(crate) mod signature;
#[cfg(test)]
mod test_tls;
mod unusable_channels;
mod webhook;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use berth_state::State;
use berth_types::command::{Command, Delivery, DeliveryResult};
use berth_types::id::{ClusterId, NotificationHandle};
use berth_types::model::{Notification, NotificationEvent};
use berth_types::time::Millis;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use crate::auth::vault::{Mask, Origin, Vault};
use crate::leader::runner::{propose_once, run_while_leader};
use crate::logs::hub::LogHub;
use crate::raft_log::Log;
use channels::{Channel, Channels, TenantChannel, Webhook};
use delivery_error::{DeliveryError, Outlook};
use email::{Email, Receipts};
use failure_excerpt::FailureExcerpt;
use http_client::HttpRequest;
pub use in_flight::InFlight;
use message::{Letter, Message};

pub(crate) use channels::{
    Error as FileError, channel_settings, check_keys, check_tenant_channel, operator_feature,
};
pub(crate) use email::RecipientError;
pub(crate) use http_client::{Error as HttpError, HttpClient};
pub(crate) use in_flight::Sequence;
pub(crate) use preflight::{Obstacle, Preflight, Sender};
pub use unusable_channels::ChannelsInSpecs;
pub(crate) use unusable_channels::{alarms, channels_of};
pub(crate) use webhook::WebhookClient;

/// Outbox polling interval.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Timeout for one delivery attempt, including all its steps.
const SEND_TIMEOUT: Duration = Duration::from_secs(30);
/// Retry delay after a rejected proposal.
const RETRY_DELAY: Duration = Duration::from_millis(200);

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
        // The channel and its owner come from one view, so that an error is never shown to the wrong tenant.
        let (stored, ancestor) = {
            let state = &self.log.latest().state;
            let stored = TenantChannel::find(state, &notification.tenant, &notification.channel);
            let owner = stored.map(|stored| &state.tenant(stored.owner).name);
            let ancestor = owner.filter(|owner| **owner != notification.tenant).cloned();
            (stored.map(|stored| stored.decrypt(state, self.vault.as_deref())), ancestor)
        };

        let send = async {
            let channel = match stored {
                Some(channel) => channel.map_err(DeliveryError::new)?,
                None => self.channel_in_file(&notification).await?,
            };
            self.send(handle, &notification, channel).await
        };
        let timed_out = |_| DeliveryError::new(format!("timed out after {} s", SEND_TIMEOUT.as_secs()));
        let Err(failure) = timeout(SEND_TIMEOUT, send).await.map_err(timed_out).flatten() else {
            return Delivery { notification: handle, result: DeliveryResult::Delivered };
        };

        let outlook = failure.outlook;
        tracing::warn!(
            channel = notification.channel,
            job = notification.job,
            error = failure.message,
            is_partly_delivered = outlook == Outlook::PartlyDelivered,
            "cannot deliver a notification"
        );

        let error = failure.into_record(ancestor.as_deref());
        let result = match outlook {
            Outlook::Retry(wait) => DeliveryResult::Failed { error, wait },
            Outlook::PartlyDelivered => DeliveryResult::PartlyDelivered { error },
            // The previous release cannot decode a refusal.
            Outlook::Refused if self.log.latest().state.is_at_level_1() => {
                DeliveryResult::Failed { error, wait: Millis(0) }
            }
            Outlook::Refused => DeliveryResult::Refused { error },
        };
        Delivery { notification: handle, result }
    }

    async fn send(
        &self,
        handle: NotificationHandle,
        notification: &Notification,
        channel: Channel,
    ) -> Result<(), DeliveryError> {
        // An email channel checks them as it chooses them.
        if !matches!(channel, Channel::Email(_)) {
            let refused =
                |error: RecipientError| DeliveryError::refused(error.describe(&notification.channel));
            channel.check_recipients(&notification.to).map_err(refused)?;
        }

        let (letter, retry, mut found, epoch) = {
            // Release the view before sending, because an old view pins a lot of memory.
            let state = &self.log.latest().state;
            let letter = self.find_letter(state, handle, &notification.event)?;
            let has_failed = matches!(notification.event, NotificationEvent::Failed { .. });
            let retry = notification.event.run().filter(|_| has_failed).map(|run| state.retry_arguments(run));
            (
                letter,
                retry,
                self.find_excerpt(state, &notification.event),
                state.tables().header.cluster_epoch,
            )
        };
        if let Some((excerpt, mask)) = &mut found {
            excerpt.read_output(&self.hub, mask).await;
        }
        let excerpt = found.map(|(excerpt, _)| excerpt);

        // Include the epoch, because a restored cluster reuses notification numbers.
        let id = format!("{}-{epoch}-{handle}", self.cluster);
        let content = Message {
            id,
            cluster: self.cluster,
            notification,
            excerpt,
            letter,
            retry,
            ui_url: self.ui_url.as_deref(),
        };

        match channel {
            Channel::Webhook(webhook) => self.send_webhook(&webhook, &content).await?,
            Channel::PagerDuty(pagerduty) => {
                for request in pagerduty.requests(&content) {
                    self.post(request).await?;
                }
            }
            Channel::Email(mail) => send_email(&mail, &content, &self.receipts).await?,
        }
        Ok(())
    }

    /// Returns what a `notify` task has written, with the run's secrets masked, or `None` for another event.
    fn find_letter(
        &self,
        state: &State,
        handle: NotificationHandle,
        event: &NotificationEvent,
    ) -> Result<Option<Letter>, DeliveryError> {
        let NotificationEvent::Message { run, task, .. } = *event else { return Ok(None) };
        let Some(((subject, text), run)) = state.message_content(handle, task).zip(state.run_with_id(run))
        else {
            return Err(DeliveryError::refused("its task has ended".to_owned()));
        };

        let mask = Mask::of(state, Origin::Run(run), self.vault.as_deref());
        Ok(Some(Letter { subject: mask.text(subject), text: mask.text(text) }))
    }

    /// Finds the task whose output a notification quotes, and the mask for the secrets in that output. Returns
    /// `None` if there is no such task or no mask, in which case the notification is sent without an excerpt.
    fn find_excerpt(&self, state: &State, event: &NotificationEvent) -> Option<(FailureExcerpt, Mask)> {
        if matches!(event, NotificationEvent::ApprovalRequested { .. } | NotificationEvent::Message { .. }) {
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

    /// Finds a notification's channel in this server's channels file.
    async fn channel_in_file(&self, notification: &Notification) -> Result<Channel, DeliveryError> {
        let file = self.channels.clone();
        let name = notification.channel.clone();
        let read = move || Channels::read(file.as_deref())?.get(&name);
        let found = tokio::task::spawn_blocking(read).await;

        let stopping = |_| DeliveryError::new("the server is shutting down".to_owned());
        let member = self.log.node().identity().member;
        found.map_err(stopping)?.map_err(|error| {
            let cause = error.describe_to(&notification.tenant, &notification.channel);
            DeliveryError::new(format!("server {member}: {cause}"))
        })
    }

    async fn send_webhook(&self, webhook: &Webhook, content: &Message<'_>) -> Result<(), DeliveryError> {
        let (kind, body) = match &webhook.template {
            Some(template) => (webhook::JSON, template.render(content)),
            None => (webhook::CLOUD_EVENT, webhook::body(content)),
        };
        self.post(webhook.request(&content.id, self.log.time().time, kind, body)).await
    }

    async fn post(&self, request: HttpRequest<'_>) -> Result<(), DeliveryError> {
        self.http.send(request).await.map_err(|error| DeliveryError::from_http(&error))
    }
}

async fn send_email(mail: &Email, content: &Message<'_>, receipts: &Receipts) -> Result<(), DeliveryError> {
    match mail.send(content, receipts).await {
        Ok(rejected) if rejected.is_empty() => Ok(()),
        Ok(rejected) => Err(DeliveryError::from_rejections(&rejected, content.notification)),
        Err(error) => Err(DeliveryError::from_email(&error, content.notification)),
    }
}

/// Reads a TOML file that contains secrets, with the same checks as the channels file. Blocks on file I/O.
pub(crate) fn read_sections(file: &Path) -> Result<toml::Table, FileError> {
    Channels::read(Some(file)).map(|file| file.sections)
}
