//! Connects to Kafka, looks up and reads topics, and classifies librdkafka's errors.
//!
//! The consumer is assigned explicit ranges of offsets, and commits none to Kafka, because a transfer stores
//! its position at its destination.
//!
//! When librdkafka cannot connect, for example because of a wrong password, requests merely time out, and the
//! cause is reported to a callback. `Diagnosis` records that cause, so that it can be returned in place of
//! the timeout.

use std::collections::BTreeMap;
use std::ffi::CString;
use std::ops::{ControlFlow, Range};
use std::pin::pin;
use std::sync::{Mutex, PoisonError};
use std::task::{Context, Poll, Waker};
use std::thread;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use berth_connector::{Connection, Error, ErrorKind};
use rdkafka::admin::{AdminClient, AdminOptions, ResourceSpecifier};
use rdkafka::consumer::{BaseConsumer, Consumer as _, ConsumerContext};
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use rdkafka::message::BorrowedMessage;
use rdkafka::metadata::Metadata;
use rdkafka::{ClientConfig, ClientContext, Message as _, Offset, TopicPartitionList};

use super::topic_id;
use crate::pem;
use crate::server::Result;

/// Longer than the election of a new leader usually takes.
pub(super) const TIMEOUT: Duration = Duration::from_secs(30);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a request waits before it looks for an error that retrying cannot cure.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
const MECHANISMS: [&str; 3] = ["plain", "scram-sha-256", "scram-sha-512"];

const CONSUMER: [(&str, &str); 11] = [
    // librdkafka requires a group, but it is never joined, and no offsets are committed to it.
    ("group.id", "berth"),
    ("enable.auto.commit", "false"),
    // If the requested offset has been deleted, the default jumps to the end of the partition, and so
    // silently skips the remaining records too.
    ("auto.offset.reset", "error"),
    ("isolation.level", "read_committed"),
    ("enable.partition.eof", "true"),
    ("check.crcs", "true"),
    ("queued.max.messages.kbytes", "8192"),
    // A response is decompressed as a whole, and may grow a hundredfold. A larger record is still returned.
    ("fetch.max.bytes", "262144"),
    ("message.max.bytes", "262144"),
    ("fetch.queue.backoff.ms", "10"),
    ("fetch.wait.max.ms", "100"),
];

/// Records the latest reason why a broker could not be reached.
#[derive(Default)]
struct Diagnosis(Mutex<Option<Error>>);

impl ClientContext for Diagnosis {
    fn error(&self, error: KafkaError, reason: &str) {
        let code = error.rdkafka_error_code();
        if is_refusal(&error) || matches!(code, Some(Code::BrokerTransportFailure | Code::Resolve)) {
            *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(explain(code, reason));
        }
    }
}

impl ConsumerContext for Diagnosis {}

/// A topic that exists.
pub(super) struct Topic<'a> {
    pub(super) name: &'a str,
    /// The topic's ID in Base64, as Kafka's tools print it. A broker without topic IDs reports zero for all
    /// topics.
    pub(super) id: String,
    partitions: Range<i32>,
}

impl Topic<'_> {
    pub(super) fn has_id(&self) -> bool {
        self.id != URL_SAFE_NO_PAD.encode(0_u128.to_be_bytes())
    }
}

pub(super) struct Cluster {
    /// The settings that all clients share.
    pub(super) config: ClientConfig,
    consumer: BaseConsumer<Diagnosis>,
}

impl Cluster {
    pub(super) fn connect(connection: &Connection) -> Result<Cluster> {
        Cluster::with_config(configure(connection)?, &[])
    }

    /// Returns a client that also sees uncommitted records. Its end offsets include open transactions,
    /// whereas those of `self` stop at the first one.
    pub(super) fn uncommitted(&self) -> Result<Cluster> {
        Cluster::with_config(self.config.clone(), &[("isolation.level", "read_uncommitted")])
    }

    fn with_config(config: ClientConfig, overrides: &[(&str, &str)]) -> Result<Cluster> {
        let mut consumer = config.clone();
        for (name, value) in CONSUMER.iter().chain(overrides) {
            consumer.set(*name, *value);
        }
        Ok(Cluster { config, consumer: consumer.create_with_context(Diagnosis::default()).map_err(failure)? })
    }

    pub(super) fn metadata(&self, topic: Option<&str>) -> Result<Metadata> {
        let started = Instant::now();
        let mut timeout = ATTEMPT_TIMEOUT;
        loop {
            let error = match self.consumer.fetch_metadata(topic, timeout) {
                Ok(metadata) => return Ok(metadata),
                Err(error) => error,
            };

            // The request itself only times out. Why the connection failed arrives as a separate event.
            let mut is_final = started.elapsed() > TIMEOUT / 2;
            while !is_final && let Some(Err(error)) = self.consumer.poll(POLL_INTERVAL) {
                is_final = is_refusal(&error);
            }
            if is_final {
                return Err(self.diagnose(error));
            }
            timeout += ATTEMPT_TIMEOUT;
        }
    }

    fn diagnose(&self, error: KafkaError) -> Error {
        let known = self.consumer.context().0.lock().unwrap_or_else(PoisonError::into_inner).take();
        known.unwrap_or_else(|| failure(error))
    }

    /// Returns `None` if the topic does not exist.
    pub(super) fn topic<'a>(&self, name: &'a str) -> Result<Option<Topic<'a>>> {
        let metadata = self.metadata(Some(name))?;
        let Some(topic) = metadata.topics().first() else { return Ok(None) };
        match topic.error().map(Code::from) {
            None => {}
            Some(Code::UnknownTopicOrPartition) => return Ok(None),
            Some(code) => return Err(failure(KafkaError::MetadataFetch(code))),
        }

        let timeout_ms = TIMEOUT.as_millis().try_into().unwrap_or(i32::MAX);
        let id =
            topic_id::fetch(self.consumer.client(), &CString::new(name).map_err(Error::invalid)?, timeout_ms);
        let id = id.ok_or_else(|| explain(None, "the broker does not describe the topic"))?;
        let partitions = 0..topic.partitions().len().try_into().map_err(Error::invalid)?;
        Ok(Some(Topic { name, id: URL_SAFE_NO_PAD.encode(id.to_be_bytes()), partitions }))
    }

    /// Returns how long a topic keeps tombstones, if it is compacted and the user may see its settings.
    pub(super) fn tombstone_retention(&self, topic: &str) -> Result<Option<Duration>> {
        let admin: AdminClient<_> = self.config.create().map_err(failure)?;
        let results =
            block_on(admin.describe_configs([&ResourceSpecifier::Topic(topic)], &AdminOptions::new()))?;

        let setting = |name| results.first()?.as_ref().ok()?.get(name)?.value.as_deref();
        let is_compacted = setting("cleanup.policy").is_some_and(|policies| policies.contains("compact"));
        if !is_compacted {
            return Ok(None);
        }

        let millis = setting("delete.retention.ms").and_then(|millis| millis.parse().ok());
        Ok(millis.map(Duration::from_millis))
    }

    /// Returns the offsets that each partition retains, up to its first open transaction.
    pub(super) fn offsets(&self, topic: &Topic<'_>) -> Result<Vec<Range<i64>>> {
        let look_up = |bound| {
            let request =
                partition_list(topic, topic.partitions.clone().map(|partition| (partition, bound)))?;
            let found = self.consumer.offsets_for_times(request, TIMEOUT).map_err(failure)?;
            let offset = |partition| match found.find_partition(topic.name, partition) {
                Some(entry) if entry.error().is_ok() => entry.offset().to_raw().filter(|offset| *offset >= 0),
                _ => None,
            };
            let offsets: Option<Vec<i64>> = topic.partitions.clone().map(offset).collect();
            offsets.ok_or_else(|| explain(None, "a partition has no leader"))
        };

        let starts = look_up(Offset::Beginning)?;
        let ends = look_up(Offset::End)?;
        Ok(starts.into_iter().zip(ends).map(|(start, end)| start..end).collect())
    }

    /// Calls `visit` for the committed records in a range of each partition, until it breaks. Afterwards, each
    /// range starts at the first offset that was not consumed.
    ///
    /// `ranges` is indexed by partition number. The result is `Break` if `visit` stopped the read. Even after
    /// `Continue`, a range is not empty if its partition ended before the range did.
    pub(super) fn read(
        &self,
        topic: &Topic<'_>,
        ranges: &mut [Range<i64>],
        mut visit: impl FnMut(&BorrowedMessage<'_>) -> Result<ControlFlow<()>>,
    ) -> Result<ControlFlow<()>> {
        let mut open: BTreeMap<i32, &mut Range<i64>> =
            (0..).zip(ranges).filter(|(_, range)| !range.is_empty()).collect();
        let starts = open.iter().map(|(partition, range)| (*partition, Offset::Offset(range.start)));
        self.consumer.assign(&partition_list(topic, starts)?).map_err(failure)?;

        let mut flow = ControlFlow::Continue(());
        let mut last_progress = Instant::now();
        while !open.is_empty() && flow.is_continue() {
            // Offsets have gaps, so a partition may end without a record at its last offset.
            let finished_partition = match self.consumer.poll(POLL_INTERVAL) {
                Some(Ok(record)) => {
                    let Some(range) = open.get_mut(&record.partition()) else { continue };
                    if record.offset() < range.end {
                        flow = visit(&record)?;
                    }

                    // The record at which `visit` breaks is not consumed.
                    let next_offset = if flow.is_continue() { record.offset() + 1 } else { record.offset() };
                    range.start = range.end.min(next_offset);
                    range.is_empty().then_some(record.partition())
                }
                Some(Err(KafkaError::PartitionEOF(partition))) => {
                    if let Some(Offset::Offset(position)) = self.position(topic, partition)?
                        && let Some(range) = open.get_mut(&partition)
                    {
                        range.start = position.clamp(range.start, range.end);
                    }
                    Some(partition)
                }
                Some(Err(error)) if !is_transient(&error) => return Err(failure(error)),
                _ if last_progress.elapsed() > TIMEOUT => {
                    return Err(self.diagnose(KafkaError::NoMessageReceived));
                }
                _ => continue,
            };

            if let Some(partition) = finished_partition
                && open.remove(&partition).is_some()
            {
                self.consumer
                    .incremental_unassign(&partition_list(topic, [(partition, Offset::Invalid)])?)
                    .map_err(failure)?;
            }
            last_progress = Instant::now();
        }

        self.consumer.unassign().map_err(failure)?;
        Ok(flow)
    }

    /// Returns the offset that the consumer would read next in a partition.
    fn position(&self, topic: &Topic<'_>, partition: i32) -> Result<Option<Offset>> {
        let positions = self.consumer.position().map_err(failure)?;
        Ok(positions.find_partition(topic.name, partition).map(|entry| entry.offset()))
    }
}

pub(super) fn wait_for<T>(what: &str, mut probe: impl FnMut() -> Result<Option<T>>) -> Result<T> {
    let started = Instant::now();
    while started.elapsed() < TIMEOUT {
        if let Some(found) = probe()? {
            return Ok(found);
        }
        thread::sleep(POLL_INTERVAL);
    }
    Err(Error::new(ErrorKind::Unavailable, format!("timed out waiting for {what}; check the brokers")))
}

/// Waits for the result of an administrative request.
pub(super) fn block_on<T>(request: impl Future<Output = Result<T, KafkaError>>) -> Result<T> {
    let mut request = pin!(request);
    wait_for("a reply", || match request.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => result.map(Some).map_err(failure),
        Poll::Pending => Ok(None),
    })
}

fn partition_list(
    topic: &Topic<'_>,
    offsets: impl IntoIterator<Item = (i32, Offset)>,
) -> Result<TopicPartitionList> {
    let mut list = TopicPartitionList::new();
    for (partition, offset) in offsets {
        list.add_partition_offset(topic.name, partition, offset).map_err(failure)?;
    }
    Ok(list)
}

/// Returns `true` if the credentials or a certificate were not accepted.
fn is_refusal(error: &KafkaError) -> bool {
    matches!(
        error.rdkafka_error_code(),
        Some(Code::Authentication | Code::SaslAuthenticationFailed | Code::SSL)
    )
}

/// Returns `true` if librdkafka recovers from the error without dropping records. Being denied access to the
/// consumer group is harmless, because the group is never joined.
fn is_transient(error: &KafkaError) -> bool {
    use Code::{
        AllBrokersDown, BrokerTransportFailure, GroupAuthorizationFailed, OperationTimedOut, Resolve,
    };
    matches!(
        error.rdkafka_error_code(),
        Some(
            AllBrokersDown | BrokerTransportFailure | GroupAuthorizationFailed | OperationTimedOut | Resolve
        )
    )
}

/// See <https://github.com/confluentinc/librdkafka/blob/master/CONFIGURATION.md>.
fn configure(Connection { settings, secret, client_key }: &Connection) -> Result<ClientConfig> {
    let setting = |name: &str| settings.get(name).map(String::as_str);
    let endpoint = setting("endpoint").filter(|endpoint| !endpoint.contains('/'));
    let endpoint = endpoint
        .ok_or_else(|| Error::invalid("invalid `endpoint`; use HOST:PORT, with commas between brokers"))?;

    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", endpoint).set("client.id", "berth");
    config.set("allow.auto.create.topics", "false").set("enable.metrics.push", "false");

    let transport = if setting("tls") == Some("disable") { "plaintext" } else { "ssl" };
    if let Some(account) = setting("account") {
        let mechanism = setting("sasl").unwrap_or(MECHANISMS[0]);
        if !MECHANISMS.contains(&mechanism) {
            return Err(Error::invalid(format!("invalid `sasl`; use one of: {}", MECHANISMS.join(", "))));
        }
        config
            .set("security.protocol", format!("sasl_{transport}"))
            .set("sasl.mechanism", mechanism.to_uppercase());
        config.set("sasl.username", account).set("sasl.password", secret);
    } else if !secret.is_empty() || setting("sasl").is_some() {
        return Err(Error::invalid("the connection has a password or `sasl`, but no user; set `account`"));
    } else {
        config.set("security.protocol", transport);
    }

    if setting("tls") == Some("require") {
        config
            .set("enable.ssl.certificate.verification", "false")
            .set("ssl.endpoint.identification.algorithm", "none");
    }
    match setting("ca") {
        Some(ca) => config.set("ssl.ca.pem", String::from_utf8_lossy(&pem::decode(ca)?)),
        None => config.set("ssl.ca.location", "probe"),
    };
    if let Some(chain) = setting("client_cert") {
        config
            .set("ssl.certificate.pem", String::from_utf8_lossy(&pem::decode(chain)?))
            .set("ssl.key.pem", client_key);
    }
    Ok(config)
}

pub(super) fn failure(error: KafkaError) -> Error {
    match error {
        // Its own message would show the value, which may be a secret.
        KafkaError::ClientConfig(_, _, name, _) => {
            Error::invalid(format!("invalid `{name}`; correct the connection"))
        }
        KafkaError::ClientCreation(cause) => Error::invalid(format!("{cause}; correct the connection")),
        KafkaError::AdminOp(code) => explain(Some(code), &code.to_string()),
        KafkaError::Transaction(error) => explain(Some(error.code()), &error.string()),
        error => explain(error.rdkafka_error_code(), &error.to_string()),
    }
}

fn explain(code: Option<Code>, cause: &str) -> Error {
    let (kind, remedy) = match code {
        Some(Code::Authentication | Code::SaslAuthenticationFailed) => {
            (ErrorKind::AccessDenied, "check the connection's user, password and `sasl`")
        }
        Some(
            Code::TopicAuthorizationFailed
            | Code::ClusterAuthorizationFailed
            | Code::TransactionalIdAuthorizationFailed,
        ) => (ErrorKind::AccessDenied, "check the user's ACLs"),
        Some(Code::Fenced | Code::ProducerFenced | Code::InvalidProducerEpoch) => (
            ErrorKind::Conflict,
            "another transfer has started to write to the topic, or this one took more than 15 minutes",
        ),
        Some(Code::AutoOffsetReset | Code::OffsetOutOfRange) => {
            (ErrorKind::Unavailable, "records were deleted during the transfer, so run it again")
        }
        Some(Code::InvalidTopic) => (ErrorKind::Invalid, "use kafka://CONNECTION/TOPIC"),
        Some(Code::MessageSizeTooLarge | Code::InvalidRecord) => {
            (ErrorKind::Rejected, "check the topic's `max.message.bytes`, and whether it requires keys")
        }
        _ => (ErrorKind::Unavailable, "check the brokers, and the connection's `endpoint` and `tls`"),
    };
    Error::new(kind, format!("{cause}; {remedy}"))
}
