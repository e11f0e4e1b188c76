//! Delivers the notifications in the outbox by webhook or email. It runs on the leader.
//!
//! ```text
//!   outbox ──due──> Notifier ──> message ──> webhook or email ──> receiver
//!      ^                                           │
//!      └────────────── NoteDeliveries ─────────────┘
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
pub(crate) mod signature;
#[cfg(test)]
mod test_tls;
mod unusable_channels;
mod webhook;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use berth_daemon::tasks::with_causes;
use berth_types::command::{Command, Delivery, DeliveryResult};
use berth_types::id::{ClusterId, NoticeHandle};
use berth_types::model::{News, Notice};
use berth_types::time::Millis;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use crate::auth::vault::{Mask, Vault};
use crate::leader::runner::{in_each_term, propose_once};
use crate::logs::hub::LogHub;
use crate::raft_log::Log;
use channels::{Channel, Channels, Webhook};
use failure_excerpt::FailureExcerpt;
use in_flight::InFlight;
use message::Message;

pub(crate) use channels::check_keys;
pub(crate) use http_client::HttpClient;
pub use unusable_channels::ChannelsInSpecs;
pub(crate) use unusable_channels::{alarms, doubts};
pub(crate) use webhook::Hook;

/// The interval between two looks into the outbox.
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// How long one try may take, with all that belongs to it.
const SENT_WITHIN: Duration = Duration::from_secs(30);
/// How long to wait before a refused proposal is made again.
const PAUSE: Duration = Duration::from_millis(200);
/// The most bytes of an error that are noted.
const ERROR_BYTES_MAX: usize = 400;

/// Sends notices while this member leads.
#[derive(Debug)]
pub struct Notifier {
    log: Log,
    hub: LogHub,
    /// Opens secrets, so that no message has them.
    vault: Option<Arc<Vault>>,
    cluster: ClusterId,
    /// The file that says what the channels are.
    channels: Option<PathBuf>,
    /// The address of the page, for links.
    page_url: Option<String>,
    post: HttpClient,
}

impl Notifier {
    pub fn new(
        log: Log,
        hub: LogHub,
        vault: Option<Arc<Vault>>,
        channels: Option<PathBuf>,
        page_url: Option<String>,
    ) -> Notifier {
        let cluster = ClusterId(log.node().identity().cluster.0);
        Notifier { log, hub, vault, cluster, channels, page_url, post: HttpClient::default() }
    }

    /// Runs until the server stops.
    pub async fn run(self) {
        in_each_term(&self.log, |term| self.serve(term)).await;
    }

    /// Sends what is due during one term, and has noted what became of it.
    async fn serve(&self, term: u64) {
        let mut in_flight = InFlight::default();
        let mut sending = FuturesUnordered::new();
        let mut results: Vec<Delivery> = Vec::new();
        // Holds one proposal at most. Results that come meanwhile go into the next entry of the log together.
        let mut noting = FuturesUnordered::new();
        let mut tick = interval(LOOK_EVERY);
        tick.set_missed_tick_behavior(MissedTickBehavior::Skip);
        loop {
            tokio::select! {
                _ = tick.tick() => {
                    let view = self.log.latest();
                    let now = self.log.time().time.max(view.state.time());
                    for (handle, notice) in in_flight.begin_due(&view.state, now) {
                        sending.push(self.deliver(handle, notice));
                    }
                }
                Some(delivery) = sending.next() => results.push(delivery),
                Some(noted) = noting.next() => {
                    for notice in noted {
                        in_flight.end(notice);
                    }
                }
            }
            if noting.is_empty() && !results.is_empty() {
                noting.push(self.note(term, std::mem::take(&mut results)));
            }
        }
    }

    /// Has results applied. Returns their notices as soon as the views of this member include that.
    async fn note(&self, term: u64, deliveries: Vec<Delivery>) -> Vec<NoticeHandle> {
        // If the term is over, the caller drops this future.
        while !propose_once(&self.log, term, Command::NoteDeliveries(deliveries.clone())).await {
            sleep(PAUSE).await;
        }
        deliveries.into_iter().map(|delivery| delivery.notice).collect()
    }

    /// Tries once to deliver a notice.
    async fn deliver(&self, handle: NoticeHandle, notice: Arc<Notice>) -> Delivery {
        let sent = timeout(SENT_WITHIN, self.send(handle, &notice)).await;
        let late = |_| Undelivered::new(format!("it took longer than {} s", SENT_WITHIN.as_secs()));
        let result = match sent.map_err(late).flatten() {
            Ok(()) => DeliveryResult::Delivered,
            Err(Undelivered { why, wait }) => {
                tracing::warn!(channel = notice.channel, job = notice.job, why, "a notice was not delivered");
                DeliveryResult::Failed { why, wait }
            }
        };
        Delivery { notice: handle, result }
    }

    async fn send(&self, handle: NoticeHandle, notice: &Notice) -> Result<(), Undelivered> {
        let channel = self.channel(&notice.channel).await?;
        let (mut excerpt, mask, epoch) = {
            // The view is not kept while the message is sent, because an old view holds much memory.
            let state = &self.log.latest().state;
            let find = match notice.news {
                News::Recovered { .. } | News::Succeeded { .. } => FailureExcerpt::last_of,
                _ => FailureExcerpt::first_of,
            };
            let excerpt = notice.news.run().and_then(|run| find(state, run));
            let run = notice.news.run().and_then(|run| state.run_with_id(run));
            let mask = run.map(|run| Mask::of(state, run, self.vault.as_deref()));
            (excerpt, mask.unwrap_or_default(), state.tables().header.cluster_epoch)
        };
        if let Some(excerpt) = &mut excerpt {
            excerpt.read_output(&self.hub, &mask).await;
        }
        // A cluster that was restored from a backup counts its notices again.
        let id = format!("{}-{epoch}-{handle}", self.cluster);
        let message =
            Message { id, cluster: self.cluster, notice, excerpt, page_url: self.page_url.as_deref() };
        match channel {
            Channel::Webhook(webhook) => self.send_webhook(&webhook, &message).await,
            Channel::Email(mail) => {
                mail.send(&message).await.map_err(|error| Undelivered::new(with_causes(&error)))
            }
        }
    }

    async fn channel(&self, name: &str) -> Result<Channel, Undelivered> {
        let (file, name) = (self.channels.clone(), name.to_owned());
        let read = move || Channels::read(file.as_deref())?.get(&name);
        let found = tokio::task::spawn_blocking(read).await;
        let stopping = |_| Undelivered::new("the server is stopping".to_owned());
        let member = self.log.node().identity().member;
        found
            .map_err(stopping)?
            .map_err(|error| Undelivered::new(format!("server {member}: {}", with_causes(&error))))
    }

    async fn send_webhook(&self, webhook: &Webhook, message: &Message<'_>) -> Result<(), Undelivered> {
        let (kind, body) = match &webhook.template {
            Some(template) => (webhook::JSON, template.fill(message)),
            None => (webhook::EVENT, webhook::body(message)),
        };
        let letter = webhook.letter(&message.id, self.log.time().time, kind, body);
        self.post.send(letter).await.map_err(|error| {
            let wait = match &error {
                http_client::Error::Refused { retry_after, .. } => *retry_after,
                _ => Duration::ZERO,
            };
            let wait = Millis(u64::try_from(wait.as_millis()).unwrap_or(u64::MAX));
            Undelivered { wait, ..Undelivered::new(with_causes(&error)) }
        })
    }
}

/// Why a notice was not delivered, and how long its receiver asks to wait.
#[derive(Debug)]
struct Undelivered {
    why: String,
    wait: Millis,
}

impl Undelivered {
    fn new(mut why: String) -> Undelivered {
        why.truncate(why.floor_char_boundary(ERROR_BYTES_MAX));
        Undelivered { why, wait: Millis(0) }
    }
}

/// Reads a file that has secrets, by the rules for the file of channels. This blocks.
pub(crate) fn read_sections(file: &Path) -> Result<toml::Table, String> {
    Channels::read(Some(file)).map(|file| file.sections).map_err(|error| with_causes(&error))
}
