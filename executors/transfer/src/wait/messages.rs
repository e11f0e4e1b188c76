//! The queue poller, which turns the messages of a queue into a job's events (`docs/design/schedules.md#queue-triggers`).
//!
//! A run reports messages and a checkpoint. The servers accept both or neither, and pass the last checkpoint that
//! they accepted to the next run. If a message of an Azure queue contains a secret, they accept the others, and append
//! its ID to the checkpoint.

mod azure;
mod kafka;

use std::path::Path;

use berth_transfer_spec::Store;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::error::{Error, Kind};

/// The number of rejected IDs that a checkpoint passes on. The servers reject a forgotten message again.
const REJECTED_MAX: usize = 64;
/// The space that a checkpoint has for the offsets of the job's former topics, in bytes.
const FORMER_BYTES_MAX: usize = 16 << 10;

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Messages {
    location: String,
    pub(super) is_base64: bool,
    checkpoint: Option<String>,
    /// The checkpoints of the other topics that the job has read, newest first, in case it returns to one.
    former: Vec<Checkpoint<Value>>,
    /// The IDs of the messages that the servers have rejected, oldest first.
    rejected: Vec<String>,
    report: String,
}

/// The events that one poll has found.
struct Batch<T> {
    /// The ID and the data of each event.
    events: Vec<(String, String)>,
    /// What the next run needs in order to continue after these events.
    state: T,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Checkpoint<T> {
    #[serde(rename = "location")]
    location: String,
    #[serde(rename = "state")]
    state: T,
    #[serde(rename = "former", default, skip_serializing_if = "Vec::is_empty")]
    former: Vec<Checkpoint<Value>>,
}

impl Checkpoint<Value> {
    /// Lists this checkpoint and its former ones, newest first.
    fn flatten(mut self) -> impl Iterator<Item = Checkpoint<Value>> {
        let former = std::mem::take(&mut self.former);
        std::iter::once(self).chain(former)
    }

    fn bytes(&self) -> usize {
        serde_json::to_string(self).map_or(0, |text| text.len())
    }
}

impl Messages {
    pub(super) fn new(location: &str) -> Messages {
        Messages { location: location.to_owned(), ..Messages::default() }
    }

    /// Parses a checkpoint: a JSON object, followed by the rejected IDs.
    pub(super) fn set_checkpoint(&mut self, text: &str) {
        let (checkpoint, rejected) = text.split_at(text.rfind('}').map_or(0, |end| end + 1));
        self.checkpoint = (!checkpoint.is_empty()).then(|| checkpoint.to_owned());
        self.rejected = rejected.split_whitespace().map(str::to_owned).collect();

        // `state` reports a checkpoint that cannot be read. An Azure queue keeps its own position.
        let all =
            serde_json::from_str::<Checkpoint<Value>>(checkpoint).into_iter().flat_map(Checkpoint::flatten);
        let topics = all.filter(|other| {
            other.location != self.location && Store::of(&other.location) == Some(Store::Kafka)
        });
        let mut bytes = 0;
        let fitting = topics.take_while(|topic| {
            bytes += topic.bytes();
            bytes <= FORMER_BYTES_MAX
        });
        self.former = fitting.collect();
    }

    /// Returns the space that the former topics take in the report.
    fn former_bytes(&self) -> usize {
        self.former.iter().map(Checkpoint::bytes).sum()
    }

    pub(super) fn report(&self) -> &str {
        &self.report
    }

    /// Polls the queue. Returns `None` if there are events to report, or else the reason to keep waiting.
    pub(super) fn poll(&mut self, dir: &Path) -> Result<Option<String>, Error> {
        let polled = if Store::of(&self.location) == Some(Store::Kafka) {
            kafka::poll(self, dir).and_then(|batch| self.set_report(batch))
        } else {
            azure::poll(self, dir).and_then(|batch| self.set_report(batch))
        };
        match polled {
            Err(Error { kind: Kind::NotFound, .. }) => Ok(Some(format!("{} does not exist", self.location))),
            Ok(()) if self.report.is_empty() => Ok(Some(format!("{} has no new messages", self.location))),
            result => result.map(|()| None),
        }
    }

    /// Returns the state that the checkpoint has for this queue.
    fn state<T: DeserializeOwned>(&self) -> Result<Option<T>, Error> {
        let Some(text) = &self.checkpoint else { return Ok(None) };
        let unreadable = |error| {
            let remedy = "to start over, delete the job, and apply it again";
            Error::invalid(format!("cannot read the checkpoint of {}: {error}; {remedy}", self.location))
        };

        // The state of another queue may have another type.
        let checkpoint: Checkpoint<Value> = serde_json::from_str(text).map_err(unreadable)?;
        let Some(own) = checkpoint.flatten().find(|known| known.location == self.location) else {
            return Ok(None);
        };
        serde_json::from_value(own.state).map(Some).map_err(unreadable)
    }

    fn set_report(&mut self, Batch { events, state }: Batch<impl Serialize>) -> Result<(), Error> {
        if !events.is_empty() {
            let checkpoint =
                Checkpoint { location: self.location.clone(), state, former: self.former.clone() };
            let mut words = vec![serde_json::to_string(&checkpoint).map_err(Error::invalid)?];
            words.extend_from_slice(&self.rejected[self.rejected.len().saturating_sub(REJECTED_MAX)..]);
            self.report = format!("checkpoint={}\n", words.join(" "));
            self.report.extend(events.iter().map(|(id, data)| format!("message={id} {data}\n")));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn job_that_returns_to_a_topic_continues_there() {
        let mut checkpoint = String::new();
        let mut poll = |location, next: u64| {
            let mut messages = Messages::new(location);
            messages.set_checkpoint(&checkpoint);
            let before = messages.state::<u64>().unwrap();

            messages.set_report(Batch { events: vec![("id".into(), "data".into())], state: next }).unwrap();
            checkpoint = messages.report().lines().next().unwrap().replace("checkpoint=", "");
            before
        };

        assert_eq!(poll("kafka://a/t", 1), None);
        assert_eq!(poll("kafka://a/u", 2), None);
        assert_eq!(poll("azqueue://a/q", 3), None);
        assert_eq!(poll("kafka://a/t", 4), Some(1));
        assert_eq!(poll("kafka://a/u", 5), Some(2));
        assert_eq!(poll("kafka://a/t", 6), Some(4));
    }

    #[test]
    fn unreadable_checkpoint_is_an_error() {
        let state = |checkpoint| {
            let mut messages = Messages::new("kafka://a/t");
            messages.set_checkpoint(checkpoint);
            messages.state::<u64>()
        };

        assert_eq!(state(r#"{"location":"kafka://a/t","state":7} rejected"#), Ok(Some(7)));
        assert_eq!(state(r#"{"location":"azqueue://a/q","state":[]}"#), Ok(None));
        assert!(state(r#"{"location":"kafka://a/t","state":[]}"#).is_err());
        assert!(state(r#"{"queue":"kafka://a/t","state":7}"#).is_err());
    }
}
