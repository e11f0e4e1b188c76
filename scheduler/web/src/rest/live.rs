//! `POST /v1/live`: polls many GET paths (topics) and streams each response whenever it changes. Browsers
//! open only six connections per host, so all tabs share a single stream.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use axum::response::Response;
use berth_client::Client;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};

use crate::auth::Caller;
use crate::body::JsonBody;
use crate::error::ApiError;
use crate::response;
use crate::rest::Call;
use crate::rest::logs;
use crate::rest::routes::Reply;

pub(crate) const TOPICS_MAX: usize = 200;
/// Maximum concurrent reads per connection, which bounds the number of responses held in memory.
const CONCURRENT_READS_MAX: usize = 6;
/// Minimum interval between polls of a topic.
const POLL_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Maximum interval between polls of a topic.
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// The poll interval is this multiple of the last read's latency, so that a busy server is polled less often.
const POLL_INTERVAL_FACTOR: u32 = 10;
/// After this long, the client is told that a response is late. The read itself continues.
const LATE_AFTER: Duration = Duration::from_secs(5);
/// Interval between heartbeat lines.
const HEARTBEAT: Duration = Duration::from_secs(5);
/// Rate limit for each log stream in bytes per millisecond, so that a task that floods its log cannot freeze
/// the browser.
const LOG_BYTES_PER_MS: usize = 2_000;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Subscription {
    /// GET targets (path and query), keyed by caller-chosen topic names.
    topics: BTreeMap<String, String>,
}

/// Streams lines with `topic` and either `data` or `error` until the client disconnects or signs out.
pub(crate) async fn follow(
    caller: Caller,
    JsonBody(subscription): JsonBody<Subscription>,
) -> Result<Response, ApiError> {
    if subscription.topics.len() > TOPICS_MAX {
        return Err(ApiError::invalid(format!(
            "too many topics: the limit is {TOPICS_MAX} per connection; close some browser tabs"
        )));
    }

    let permits = Arc::new(Semaphore::new(CONCURRENT_READS_MAX));
    let topics = subscription.topics.into_iter().map(|(name, target)| {
        topic_updates(&caller.client, &target, &permits).map(move |result| {
            let mut line = match result {
                Ok(data) => Value::from_iter([("data", data)]),
                Err(error) => error.into_json(),
            };
            line["topic"] = name.as_str().into();
            line
        })
    });

    let heartbeats = stream::repeat(()).then(|()| sleep(HEARTBEAT)).map(|()| json!({}));
    let lines = stream::select(stream::select_all(topics), heartbeats);
    Ok(response::lines(lines.take_until(caller.wait_for_sign_out())))
}

fn topic_updates(
    client: &Client,
    target: &str,
    permits: &Arc<Semaphore>,
) -> BoxStream<'static, Result<Value, ApiError>> {
    let call = match Call::for_topic(target) {
        Ok(call) => call,
        Err(error) => return stream::iter([Err(error)]).boxed(),
    };

    match call.route.reply {
        Reply::Message => {
            let topic = Topic {
                client: client.clone(),
                call: Arc::new(call),
                late: None,
                permits: Arc::clone(permits),
                last: None,
                pause: Duration::ZERO,
            };
            stream::unfold(topic, |mut topic| async { Some((topic.changed().await, topic)) }).boxed()
        }
        Reply::Log => logs::read_resuming(client.clone(), &call).then(throttle).boxed(),
        Reply::Targets | Reply::Metrics => {
            let error = ApiError::invalid("this path is for Prometheus and cannot be a topic");
            stream::iter([Err(error)]).boxed()
        }
        Reply::Token | Reply::Files => unreachable!("these routes use POST"),
    }
}

/// An in-flight read. Resolves to the response and its latency.
type Read = BoxFuture<'static, (Result<Value, ApiError>, Duration)>;

/// A GET target that is polled for changes. The server authenticates every poll, so a revoked token stops
/// receiving updates.
struct Topic {
    client: Client,
    call: Arc<Call>,
    /// A read that has exceeded [`LATE_AFTER`]. The next poll continues it.
    late: Option<Read>,
    permits: Arc<Semaphore>,
    /// Hash of the last response sent.
    last: Option<u64>,
    /// The delay before the next read.
    pause: Duration,
}

impl Topic {
    /// Polls until the response differs from the previous one.
    async fn changed(&mut self) -> Result<Value, ApiError> {
        loop {
            let result = self.next().await;
            let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(&result);
            if self.last.replace(hash) != Some(hash) {
                return result;
            }
        }
    }

    async fn next(&mut self) -> Result<Value, ApiError> {
        let mut read = match self.late.take() {
            Some(read) => read,
            None => self.start_read().await,
        };
        let Ok((result, latency)) = timeout(LATE_AFTER, &mut read).await else {
            self.late = Some(read);
            let message =
                "timed out waiting for the cluster; run `berth operator doctor` to diagnose the problem";
            return Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, message));
        };

        self.pause = (latency * POLL_INTERVAL_FACTOR).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX);
        result
    }

    async fn start_read(&mut self) -> Read {
        sleep(self.pause).await;
        let permit = Arc::clone(&self.permits).acquire_owned().await;

        let client = self.client.clone();
        let call = Arc::clone(&self.call);
        Box::pin(async move {
            let _permit = permit;
            let started = Instant::now();
            (call.send(&client, None).await, started.elapsed())
        })
    }
}

async fn throttle(line: Result<Value, ApiError>) -> Result<Value, ApiError> {
    let line = line?;
    let ms = line["text"].as_str().map_or(0, str::len) / LOG_BYTES_PER_MS;
    if ms > 0 {
        sleep(Duration::from_millis(ms as u64)).await;
    }
    Ok(line)
}
