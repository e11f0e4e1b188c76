//! The payload of a log entry: a command and its metadata.

use crate::command::Command;
use crate::encoding::canonical::canonical;
use crate::encoding::stored::{self, Reader, Stored, Writer};
use crate::id::RequestId;
use crate::model::AuditEvent;
use crate::time::Timestamp;

/// The format version at the start of each log entry. Increment it when older releases can no longer decode
/// the rest.
const FORMAT: u64 = 2;

/// A command with the metadata common to all commands.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Envelope {
    /// The feature level of the cluster when the command was proposed.
    pub feature_level: u32,
    /// The cluster epoch, which is incremented when the cluster is restored from a backup.
    pub cluster_epoch: u64,
    /// The proposer's term. The command is a no-op if the log entry has a different term.
    pub term: u64,
    /// The proposer's cluster time, plus [`crate::model::ClockHistory::rewound`].
    pub time: Timestamp,
    /// The idempotency key: a second request with the same key receives the first one's reply. `None` for
    /// commands that are inherently idempotent.
    pub request: Option<RequestId>,
    /// The user or service that issued the command.
    pub actor: String,
    pub origin: Origin,
    pub command: Command,
    /// The client's address, or `local`. Empty if unknown.
    pub from: String,
    /// The audit event to record, if any.
    pub audit_event: Option<AuditEvent>,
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
    10: audit_event,
});

impl Envelope {
    /// Encodes the envelope as a log entry.
    pub fn encode(&self) -> Vec<u8> {
        self.to_writer().into_bytes()
    }

    /// Like [`Envelope::encode`], but checks that every member can decode the result.
    ///
    /// # Errors
    /// Returns the required feature level if the command uses a variant above the envelope's level.
    pub fn encode_checked(&self) -> Result<Vec<u8>, u32> {
        let to = self.to_writer();
        if to.required_level() <= self.feature_level { Ok(to.into_bytes()) } else { Err(to.required_level()) }
    }

    fn to_writer(&self) -> Writer {
        let mut to = Writer::new(self.feature_level);
        to.number(FORMAT);
        self.write(&mut to);
        to
    }

    /// Decodes a log entry.
    ///
    /// # Errors
    /// Fails if the entry is corrupt, or if it uses a format, field or variant that this release does not
    /// support.
    pub fn decode(entry: &[u8]) -> Result<Envelope, stored::Error> {
        let mut from = Reader::new(entry);
        match from.number()? {
            FORMAT => from.last(),
            number => Err(stored::Error::Unknown { of: "the log entry format", number }),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// A client other than an operator, through the public API.
    Client,
    /// An operator, through the public API. Its commands use capacity that tenants cannot take.
    Operator,
    Agent,
    /// One of the leader's background tasks.
    Leader,
}

canonical!(enum Origin { 1: Client, 2: Agent, 3: Leader, 4: Operator });
