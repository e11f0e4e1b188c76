//! Writes rows to a topic in one Kafka transaction, which is called a load.
//!
//! All loads into a topic use the same transactional ID. When a new load starts, Kafka therefore aborts any
//! transaction that a killed load has left open, and fences a running load, so that it cannot commit.
//!
//! An incremental transfer records how far it has read its source in checkpoints, which must be committed
//! together with the rows. They are written in the same transaction, as a record in the compacted topic
//! `berth-load.TOPIC`. The offsets of a consumer group could hold them too, but would expire.
//!
//! A merge relies on compaction as well: a row's primary key becomes the record's key, and a deletion becomes
//! a tombstone.

use std::ops::ControlFlow;
use std::rc::Rc;
use std::time::Duration;

use berth_connector::{Checkpoints, Column, Commit, Error, Mode, Rejection, Row};
use rdkafka::Message as _;
use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _, PurgeConfig};

use super::client::{Cluster, TIMEOUT, Topic, block_on, failure, wait_for};
use super::record;
use crate::server::{self, Load, Result};

/// Precedes the destination's name in the transactional ID, and in the name of the topic of its checkpoints.
const PREFIX: &str = "berth-load.";
/// Leaves the number of partitions or replicas to the broker.
const BROKER_DEFAULT: i32 = -1;
const ABORT_TIMEOUT: Duration = Duration::from_secs(5);
const FULL_QUEUE_PAUSE: Duration = Duration::from_millis(5);

const PRODUCER: [(&str, &str); 5] = [
    // The most that a broker permits by default.
    ("transaction.timeout.ms", "900000"),
    ("message.timeout.ms", "120000"),
    // Puts a key in the same partition as the Java client does.
    ("partitioner", "murmur2_random"),
    ("queue.buffering.max.kbytes", "32768"),
    ("delivery.report.only.error", "true"),
];

/// The only producer that can commit loads to a topic, until the next one starts.
pub(super) struct Writer {
    cluster: Rc<Cluster>,
    producer: BaseProducer,
    topic: String,
    checkpoint_topic: String,
}

impl Writer {
    pub(super) fn start(cluster: Rc<Cluster>, topic: &str) -> Result<Writer> {
        // Test the connection first, because the producer's errors do not say why a broker cannot be reached.
        cluster.metadata(Some(topic))?;

        let mut config = cluster.config.clone();
        let id = format!("{PREFIX}{topic}");
        config.extend(PRODUCER.map(|(name, value)| (name.to_owned(), value.to_owned())));
        let producer: BaseProducer = config.set("transactional.id", &id).create().map_err(failure)?;
        producer.init_transactions(2 * TIMEOUT).map_err(failure)?;
        Ok(Writer { cluster, producer, topic: topic.to_owned(), checkpoint_topic: id })
    }

    /// Returns the last committed checkpoints.
    ///
    /// Their record's key is the ID of the destination topic, not its name. A topic that was deleted and
    /// created again therefore starts without checkpoints.
    pub(super) fn checkpoints(&self) -> Result<Checkpoints> {
        let (Some(destination), Some(topic)) =
            (self.cluster.topic(&self.topic)?, self.cluster.topic(&self.checkpoint_topic)?)
        else {
            return Ok(Checkpoints::new());
        };

        let mut unread = self.cluster.uncommitted()?.offsets(&topic)?;

        // Kafka writes a transaction's commit marker to the partitions asynchronously, so reading at once
        // could miss the latest checkpoints. Wait until the committed end has caught up with the actual end.
        wait_for("the previous transaction to end", || {
            let committed = self.cluster.offsets(&topic)?;
            let has_ended = committed.iter().zip(&unread).all(|(committed, all)| committed.end >= all.end);
            Ok(has_ended.then_some(()))
        })?;

        // Compaction may not have removed older records yet, so the last one wins.
        let mut stored = None;
        let _ = self.cluster.read(&topic, &mut unread, |record| {
            if record.key() == Some(destination.id.as_bytes()) {
                stored = record.payload().map(serde_json::from_slice);
            }
            Ok(ControlFlow::Continue(()))
        })?;

        let malformed =
            |error| Error::invalid(format!("{} is malformed: {error}; delete that topic", topic.name));
        Ok(stored.transpose().map_err(malformed)?.unwrap_or_default())
    }

    /// Creates a topic unless it exists.
    fn ensure_topic<'a>(&self, name: &'a str, partitions: i32, is_compacted: bool) -> Result<Topic<'a>> {
        if let Some(topic) = self.cluster.topic(name)? {
            return Ok(topic);
        }

        let admin: AdminClient<_> = self.cluster.config.create().map_err(failure)?;
        let mut topic = NewTopic::new(name, partitions, TopicReplication::Fixed(BROKER_DEFAULT));
        if is_compacted {
            topic = topic.set("cleanup.policy", "compact");
        }

        let results = block_on(admin.create_topics([&topic], &AdminOptions::new()))?;
        let mut codes = results.into_iter().filter_map(Result::err).map(|(_, code)| code);
        if let Some(code) = codes.find(|code| *code != Code::TopicAlreadyExists) {
            let error = failure(KafkaError::AdminOp(code));
            return Err(Error::new(error.kind, format!("cannot create the topic {name}: {}", error.message)));
        }

        wait_for("the new topic", || self.cluster.topic(name))
    }

    /// Queues a record. If it cannot be delivered later, the commit fails.
    fn send(&self, topic: &str, key: Option<&str>, value: Option<&str>) -> Result<(), KafkaError> {
        let mut record = BaseRecord { key, payload: value, ..BaseRecord::to(topic) };
        loop {
            match self.producer.send(record) {
                Err((KafkaError::MessageProduction(Code::QueueFull), unsent)) => record = unsent,
                result => return result.map_err(|(error, _)| error),
            }
            self.producer.poll(FULL_QUEUE_PAUSE);
        }
    }

    /// Converts the error of [`Writer::send`]. Once the transaction has failed, only a commit tells why.
    fn send_failure(&self, error: KafkaError) -> Error {
        let has_failed = matches!(error.rdkafka_error_code(), Some(Code::State | Code::Fatal));
        if has_failed && let Err(cause) = self.producer.commit_transaction(TIMEOUT) {
            return failure(cause);
        }
        failure(error)
    }
}

pub(super) struct Transaction {
    writer: Rc<Writer>,
    topic_id: String,
    columns: Vec<Column>,
    rows: u64,
    is_committed: bool,
}

impl Transaction {
    pub(super) fn begin(writer: Rc<Writer>, columns: Vec<Column>, mode: Mode) -> Result<Transaction> {
        if mode == Mode::Merge && columns.iter().all(|column| column.key.is_none()) {
            return Err(Error::invalid("the rows have no primary key to merge by; use `rows.mode: append`"));
        }

        let is_compacted = mode == Mode::Merge;
        let topic_id = writer.ensure_topic(&writer.topic, BROKER_DEFAULT, is_compacted)?.id;
        writer.producer.begin_transaction().map_err(failure)?;
        Ok(Transaction { writer, topic_id, columns, rows: 0, is_committed: false })
    }

    /// Sends a row, or returns why it is rejected.
    fn send_row(&self, row: &Row) -> Result<Option<String>> {
        let value = match record::encode(&self.columns, row) {
            Ok(value) => value,
            Err(reason) => return Ok(Some(reason)),
        };

        let key = self.columns.iter().zip(row).filter(|(column, _)| column.key.is_some());
        let key = record::encode_key(key.map(|(_, value)| value.as_deref()));
        match self.writer.send(&self.writer.topic, key.as_deref(), Some(&value)) {
            Ok(()) => Ok(None),
            Err(KafkaError::MessageProduction(Code::MessageSizeTooLarge)) => {
                Ok(Some("the record is larger than 1 MB; `drop` a column, or set `bad_rows`".to_owned()))
            }
            Err(error) => Err(self.writer.send_failure(error)),
        }
    }
}

impl Load for Transaction {
    fn add(&mut self, rows: &[Row]) -> Result<Vec<Rejection>> {
        let mut rejected = Vec::new();
        for (index, row) in rows.iter().enumerate() {
            match self.send_row(row)? {
                Some(reason) => rejected.push(Rejection { index, reason }),
                None => self.rows += 1,
            }
        }
        Ok(rejected)
    }

    fn delete(&mut self, keys: &[Row]) -> Result<()> {
        let writer = &self.writer;
        for key in keys {
            // A record without a value is a tombstone.
            let key = record::encode_key(key.iter().map(Option::as_deref));
            writer.send(&writer.topic, key.as_deref(), None).map_err(|error| writer.send_failure(error))?;
        }
        Ok(())
    }

    fn commit(mut self: Box<Self>, commit: &Commit) -> Result<()> {
        server::ensure_complete(self.rows, commit.rows)?;
        let writer = &self.writer;
        if let Some(update) = &commit.checkpoints {
            if writer.checkpoints()? != update.previous {
                return Err(server::conflict());
            }

            let topic = writer.ensure_topic(&writer.checkpoint_topic, 1, true)?;
            let next = serde_json::to_string(&update.next).map_err(Error::invalid)?;
            writer
                .send(topic.name, Some(&self.topic_id), Some(&next))
                .map_err(|error| writer.send_failure(error))?;
        }

        writer.producer.commit_transaction(4 * TIMEOUT).map_err(failure)?;
        self.is_committed = true;
        Ok(())
    }
}

impl Drop for Transaction {
    /// Aborts the transaction, which holds up the topic's consumers. If this fails, the next load aborts it.
    fn drop(&mut self) {
        if self.is_committed {
            return;
        }

        let producer = &self.writer.producer;
        producer.purge(PurgeConfig::default().queue());
        let aborted = producer.flush(ABORT_TIMEOUT).and_then(|()| producer.abort_transaction(ABORT_TIMEOUT));
        if let Err(error) = aborted {
            tracing::debug!(%error, "cannot abort the transaction");
        }
    }
}
