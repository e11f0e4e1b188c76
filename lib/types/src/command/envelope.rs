//! What a log entry holds: a command, and what has to be known about it.

use crate::command::Command;
use crate::encoding::canonical::canonical;
use crate::encoding::stored::{self, Reader, Stored, Writer};
use crate::id::RequestId;
use crate::model::Deed;
use crate::time::Timestamp;

/// The number at the start of each log entry. It rises when an older release could no longer read what
/// follows.
const FORMAT: u64 = 2;

/// A command, and the fields that every command has.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Envelope {
    /// The feature level of the cluster when the command was proposed.
    pub feature_level: u32,
    /// Rises when the cluster is restored from a backup.
    pub cluster_epoch: u64,
    /// The proposer's term. If the entry has another term, the command does nothing.
    pub term: u64,
    /// The time on the proposer's clock.
    pub time: Timestamp,
    /// Makes the request safe to repeat: a second request with the same key gets the reply to the first.
    /// `None` for commands that are safe to repeat by themselves.
    pub request: Option<RequestId>,
    /// The user or program that asked for the command.
    pub actor: String,
    pub origin: Origin,
    pub command: Command,
    /// The address from which a client's request came, or `local`. Empty if it is not known.
    pub from: String,
    /// What people are shown who ask what a client has done. `None` if that is nothing.
    pub deed: Option<Deed>,
}

canonical!(Envelope {
    1: feature_level,
    2: cluster_epoch,
    3: term,
    4: time,
    5: request,
    6: actor,
    7: origin,
    8: command,
    9: from,
    10: deed,
});

impl Envelope {
    /// Returns the bytes of the log entry.
    pub fn encode(&self) -> Vec<u8> {
        self.written().into_bytes()
    }

    /// Like [`Envelope::encode`], and makes sure that every member can read the bytes.
    ///
    /// # Errors
    /// The level that the command needs, if it has a variant above the envelope's level.
    pub fn encode_for_all(&self) -> Result<Vec<u8>, u32> {
        let to = self.written();
        if to.needs() <= self.feature_level { Ok(to.into_bytes()) } else { Err(to.needs()) }
    }

    fn written(&self) -> Writer {
        let mut to = Writer::new(self.feature_level);
        to.number(FORMAT);
        self.write(&mut to);
        to
    }

    /// Reads the envelope from the bytes of a log entry.
    ///
    /// # Errors
    /// When the bytes are damaged, or when the release that wrote them has another format or parts of
    /// commands that this release does not know.
    pub fn decode(entry: &[u8]) -> Result<Envelope, stored::Error> {
        let mut from = Reader::new(entry);
        match from.number()? {
            FORMAT => from.last(),
            number => Err(stored::Error::Unknown { of: "the list of formats", number }),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// A client, through the public API.
    Client,
    Agent,
    /// The leader, as one of its duties.
    Leader,
}

canonical!(enum Origin { 1: Client, 2: Agent, 3: Leader });
