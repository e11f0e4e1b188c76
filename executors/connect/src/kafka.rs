//! Apache Kafka, through librdkafka. A topic is a stream of records whose values are JSON objects.

mod client;
mod gaps;
mod headers;
mod load;
mod record;
mod source;
mod topic_id;

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use berth_connector::{
    Batch, Capability, Checkpoints, Column, Error, Hello, Mode, Omission, Range, Selection, Since,
};

use crate::server::{Connector, Emit, Load, Replay, Result};
use crate::stream;
use client::Cluster;
use load::Writer;

pub(crate) struct Kafka {
    cluster: Rc<Cluster>,
    topic: String,
    /// Created by the first request that concerns a load.
    writer: OnceCell<Rc<Writer>>,
    history: RefCell<Option<source::History>>,
}

impl Kafka {
    pub(crate) fn open(hello: &Hello) -> Result<Kafka> {
        if !hello.table.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c)) {
            return Err(Error::invalid("it is not the name of a topic; use kafka://CONNECTION/TOPIC"));
        }
        let cluster = Rc::new(Cluster::connect(&hello.connection)?);
        Ok(Kafka {
            cluster,
            topic: hello.table.clone(),
            writer: OnceCell::new(),
            history: RefCell::default(),
        })
    }

    fn writer(&self) -> Result<&Rc<Writer>> {
        if let Some(writer) = self.writer.get() {
            return Ok(writer);
        }
        let writer = Rc::new(Writer::start(Rc::clone(&self.cluster), &self.topic)?);
        Ok(self.writer.get_or_init(|| writer))
    }
}

impl Connector for Kafka {
    fn capabilities(&self) -> Vec<Capability> {
        use Capability::{Append, Checkpoints, Delete, Documents, Merge, Read, Stream};
        vec![Read, Documents, Stream, Append, Merge, Delete, Checkpoints]
    }

    fn check(&self) -> Result<()> {
        self.cluster.metadata(None).map(drop)
    }

    fn describe(&self, _: Option<&Since>) -> Result<Option<Vec<Column>>> {
        Err(not_a_table())
    }

    /// Returns nothing, because every part of a record has a column.
    fn omissions(&self) -> Result<Vec<Omission>> {
        Ok(Vec::new())
    }

    /// Counts all offsets that were ever used, so that retention does not look like a loss of rows to an
    /// incremental load.
    fn count(&self) -> Result<u64> {
        let Some(topic) = self.cluster.topic(&self.topic)? else { return Ok(0) };
        Ok(self.cluster.offsets(&topic)?.iter().map(|retained| retained.end.unsigned_abs()).sum())
    }

    fn position(&self) -> Result<String> {
        stream::format_position(&source::end(&self.cluster, &self.topic)?)
    }

    fn stream_id(&self) -> Result<Option<String>> {
        Ok(self.cluster.topic(&self.topic)?.filter(client::Topic::has_id).map(|topic| topic.id))
    }

    fn batch(&self, range: &Range) -> Result<(Batch, Replay)> {
        source::batch(&self.cluster, &self.topic, range, &mut self.history.borrow_mut())
    }

    fn read(&self, _: &Selection, _: &mut Emit<'_>) -> Result<()> {
        Err(not_a_table())
    }

    fn map(&self, columns: Vec<Column>, _: &BTreeMap<String, String>) -> Result<Vec<Column>> {
        let metadata: Vec<&str> = columns
            .iter()
            .filter(|column| record::is_metadata(column))
            .map(|column| column.name.as_str())
            .collect();
        if metadata.is_empty() {
            return Ok(columns);
        }
        let remedy = "`drop` or `rename` these columns, or use MirrorMaker to copy records unchanged";
        Err(Error::invalid(format!(
            "`{}` would move into the records' values; {remedy}",
            metadata.join("`, `")
        )))
    }

    fn checkpoints(&self) -> Result<Checkpoints> {
        self.writer()?.checkpoints()
    }

    fn write(&self, columns: Vec<Column>, mode: Mode) -> Result<Box<dyn Load>> {
        Ok(Box::new(load::Transaction::begin(Rc::clone(self.writer()?), columns, mode)?))
    }
}

fn not_a_table() -> Error {
    Error::invalid("a topic can only be read as a stream; copy it to a table first")
}
