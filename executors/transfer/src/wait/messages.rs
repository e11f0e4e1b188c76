//! The queue poller, which turns the messages of a queue into a job's events (ADR 98).
//!
//! A run reports messages and a checkpoint. The servers accept both or neither, and pass the last checkpoint that
//! they accepted to the next run.

mod azure;
mod kafka;

use std::path::Path;

use berth_transfer_spec::Store;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::error::{Error, Kind};

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Messages {
    location: String,
    pub(super) is_base64: bool,
    pub(super) checkpoint: Option<String>,
    report: String,
}

/// The events that one poll has found.
struct Batch<T> {
    /// The ID and the data of each event.
    events: Vec<(String, String)>,
    /// What the next run needs in order to continue after these events.
    state: T,
}

#[derive(Serialize, Deserialize)]
struct Checkpoint<T> {
    location: String,
    state: T,
}

impl Messages {
    pub(super) fn new(location: &str) -> Messages {
        Messages { location: location.to_owned(), ..Messages::default() }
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

    /// Returns the state in the checkpoint, unless the job has switched to another queue since.
    fn state<T: DeserializeOwned>(&self) -> Option<T> {
        let checkpoint: Checkpoint<T> = serde_json::from_str(self.checkpoint.as_ref()?).ok()?;
        (checkpoint.location == self.location).then_some(checkpoint.state)
    }

    fn set_report(&mut self, Batch { events, state }: Batch<impl Serialize>) -> Result<(), Error> {
        if !events.is_empty() {
            let checkpoint = Checkpoint { location: self.location.clone(), state };
            self.report =
                format!("checkpoint={}\n", serde_json::to_string(&checkpoint).map_err(Error::invalid)?);
            self.report.extend(events.iter().map(|(id, data)| format!("message={id} {data}\n")));
        }
        Ok(())
    }
}
