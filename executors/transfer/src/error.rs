//! The error type of a transfer. Its kind is the exit code, by which servers decide whether to retry.

use std::fmt;
use std::io;

/// How often something is sent or read that arrives damaged.
pub(crate) const DAMAGED_MAX: u32 = 5;
/// The most that is told of what was refused, and the most that is kept to be told apart.
const NAMED_MAX: usize = 10;
const KEPT_MAX: usize = 1000;

/// What was refused while all else went on, with a reason each.
#[derive(Debug, Default)]
pub(crate) struct Refusals {
    kept: Vec<String>,
    are_more: bool,
}

impl Refusals {
    /// The same reason counts once.
    pub(crate) fn add(&mut self, why: String) {
        match self.kept.len() < KEPT_MAX {
            _ if self.kept.contains(&why) => {}
            true => self.kept.push(why),
            false => self.are_more = true,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.kept.is_empty()
    }

    /// `3`, or `more than 1000`.
    pub(crate) fn count(&self) -> String {
        let more = if self.are_more { "more than " } else { "" };
        format!("{more}{}", self.kept.len())
    }

    /// The first ones, a line each.
    pub(crate) fn named(&self) -> String {
        self.kept.iter().take(NAMED_MAX).cloned().collect::<Vec<_>>().join("\n  ")
    }
}

/// What a fault is about. The number is the exit code, by which retries are decided.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The job elsewhere has failed.
    Failed = 1,
    /// What was asked for makes no sense.
    Invalid = 64,
    /// The source does not exist.
    Absent = 66,
    /// A service cannot be reached, or is busy for too long. The copy goes on with the next attempt.
    Away = 69,
    /// Somebody else writes to the destination.
    Conflict = 73,
    /// The disk of this machine is full or broken.
    Disk = 74,
    /// It was asked to stop. The next attempt goes on.
    Stopped = 75,
    /// The service refuses the key.
    Access = 77,
    /// Some files could not be copied; all others are.
    Refused = 79,
    /// A condition did not hold in time.
    TimedOut = 80,
}

/// A fault, in words for the owner of the job.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct Error {
    pub kind: Kind,
    pub text: String,
}

impl Error {
    pub fn new(kind: Kind, text: impl fmt::Display) -> Error {
        Error { kind, text: text.to_string() }
    }

    pub fn invalid(text: impl fmt::Display) -> Error {
        Error::new(Kind::Invalid, text)
    }

    pub fn stopped() -> Error {
        Error::new(Kind::Stopped, "it was asked to stop; the next attempt goes on where this one was")
    }

    /// What was sent has always arrived damaged.
    pub(crate) fn damaged(service: &str) -> Error {
        let why = format!(
            "{service} has got a damaged copy {DAMAGED_MAX} times: look at what is between here and there"
        );
        Error::new(Kind::Away, why)
    }

    /// What was read has never had the checksum that its store names.
    pub(crate) fn misread(name: &str) -> Error {
        let why = "it is damaged at the source, or by something between there and here";
        Error::new(
            Kind::Refused,
            format!("{name} does not fit its checksum after {DAMAGED_MAX} readings: {why}"),
        )
    }

    /// What has ended a reading: a fault that the source has told, or else a broken source.
    pub(crate) fn of_read(error: io::Error) -> Error {
        let kind = error.kind();
        match error.downcast::<Error>() {
            Ok(fault) => fault,
            Err(error) if kind == io::ErrorKind::InvalidData => Error::new(Kind::Refused, error),
            Err(error) => Error::new(Kind::Away, format!("the source broke off: {error}")),
        }
    }

    /// A fault of the file system, with what was tried.
    pub fn of_disk(what: impl fmt::Display, error: &io::Error) -> Error {
        let kind = match error.kind() {
            io::ErrorKind::NotFound => Kind::Absent,
            io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => Kind::Access,
            _ => Kind::Disk,
        };
        Error::new(kind, format!("cannot {what}: {error}"))
    }
}
