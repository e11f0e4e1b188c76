//! `POST /v1/live`: polls many GET targets (topics) and streams each response whenever it changes. Browsers open only
//! six connections per host, so all tabs share this one.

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
use crate::rest::routes::{Render, Reply};

pub(crate) const TOPICS_MAX: usize = 200;
/// How many topics of a connection are read at the same time. The others wait, so only so many answers are in memory.
const READS_AT_ONCE: usize = 6;
/// The shortest and the longest pause between two reads of a topic.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// A pause is so many times as long as the read before it, so that a busy server is asked less often.
const PAUSE_FACTOR: u32 = 10;
/// After so long the reader hears that an answer is late. The read goes on.
const LATE_AFTER: Duration = Duration::from_secs(5);
/// How often an empty line tells the reader that the connection works.
const HEARTBEAT: Duration = Duration::from_secs(5);
/// How fast one log is sent. A task that floods its log must not freeze the browser.
const LOG_BYTES_PER_MS: usize = 2_000;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Subscription {
    /// Paths for `GET` with their queries, under names that the caller chooses.
    topics: BTreeMap<String, String>,
}

/// Lines with `topic` and either `data` or `error`, without end.
pub(crate) async fn follow(
    caller: Caller,
    JsonBody(wanted): JsonBody<Subscription>,
) -> Result<Response, ApiError> {
    if wanted.topics.len() > TOPICS_MAX {
        return Err(ApiError::invalid(format!(
            "one connection follows at most {TOPICS_MAX} topics; close some tabs"
        )));
    }
    let turns = Arc::new(Semaphore::new(READS_AT_ONCE));
    let topics = wanted.topics.into_iter().map(|(name, target)| {
        answers(&caller.client, &target, &turns).map(move |answer| {
            let mut line = answer.map_or_else(ApiError::into_json, |data| Value::from_iter([("data", data)]));
            line["topic"] = name.as_str().into();
            line
        })
    });
    let heartbeats = stream::repeat(()).then(|()| sleep(HEARTBEAT)).map(|()| json!({}));
    let lines = stream::select(stream::select_all(topics), heartbeats);
    Ok(response::lines(lines.take_until(caller.signed_out())))
}

fn answers(
    client: &Client,
    target: &str,
    turns: &Arc<Semaphore>,
) -> BoxStream<'static, Result<Value, ApiError>> {
    match Call::for_topic(target) {
        Err(problem) => stream::iter([Err(problem)]).boxed(),
        Ok(call) => match call.route.reply {
            Reply::One(render) => {
                let topic = Topic {
                    client: client.clone(),
                    call: Arc::new(call),
                    late: None,
                    render,
                    turns: Arc::clone(turns),
                    last: None,
                    pause: Duration::ZERO,
                };
                stream::unfold(topic, |mut topic| async { Some((topic.changed().await, topic)) }).boxed()
            }
            Reply::Log => logs::read_patiently(client.clone(), &call).then(paced).boxed(),
            Reply::Token => unreachable!("GET makes no token"),
        },
    }
}

/// A read under way. It gives the answer, and how long it took.
type Read = BoxFuture<'static, (Result<Value, ApiError>, Duration)>;

/// A read that is repeated. Each passes the server's door, so a revoked token gets no further answer.
struct Topic {
    client: Client,
    call: Arc<Call>,
    late: Option<Read>,
    render: Render,
    turns: Arc<Semaphore>,
    /// The hash of the answer that was sent last.
    last: Option<u64>,
    pause: Duration,
}

impl Topic {
    /// Reads until the answer differs from the one before.
    async fn changed(&mut self) -> Result<Value, ApiError> {
        loop {
            let answer = self.next().await;
            let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(&answer);
            if self.last.replace(hash) != Some(hash) {
                return answer;
            }
        }
    }

    async fn next(&mut self) -> Result<Value, ApiError> {
        let mut read = match self.late.take() {
            Some(read) => read,
            None => self.begin().await,
        };
        let Ok((answer, took)) = timeout(LATE_AFTER, &mut read).await else {
            self.late = Some(read);
            let message = "the cluster does not answer in time; `berth operator doctor` says why";
            return Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, message));
        };
        self.pause = (took * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX);
        answer
    }

    async fn begin(&mut self) -> Read {
        sleep(self.pause).await;
        let turn = Arc::clone(&self.turns).acquire_owned().await;
        let (client, call, render) = (self.client.clone(), Arc::clone(&self.call), self.render);
        Box::pin(async move {
            let (_turn, began) = (turn, Instant::now());
            (call.send(&client, render, None).await, began.elapsed())
        })
    }
}

async fn paced(line: Result<Value, ApiError>) -> Result<Value, ApiError> {
    let line = line?;
    let ms = line["text"].as_str().map_or(0, str::len) / LOG_BYTES_PER_MS;
    if ms > 0 {
        sleep(Duration::from_millis(ms as u64)).await;
    }
    Ok(line)
}
