//! The error type of a transfer. Its kind becomes the process's exit code, which the servers use to decide
//! whether to retry.

use std::fmt;
use std::io;

use rustix::io::Errno;

/// Maximum number of attempts to send or read data that keeps arriving corrupted.
pub(crate) const MAX_CORRUPTION_ATTEMPTS: u32 = 5;
/// Maximum number of rejection reasons shown to the user.
const MAX_SHOWN: usize = 10;
/// Maximum number of rejection reasons stored for deduplication.
const MAX_STORED: usize = 1000;

/// Reasons for per-item failures that did not stop the transfer.
#[derive(Debug, Default)]
pub(crate) struct Rejections {
    reasons: Vec<String>,
    overflowed: bool,
}

impl Rejections {
    /// Records a reason, ignoring duplicates.
    pub(crate) fn add(&mut self, reason: String) {
        // Names come from outside, and must not add lines or terminal escape sequences to a message.
        let reason = reason.replace(char::is_control, "\u{fffd}");
        match self.reasons.len() < MAX_STORED {
            _ if self.reasons.contains(&reason) => {}
            true => self.reasons.push(reason),
            false => self.overflowed = true,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.reasons.is_empty()
    }

    /// Returns `true` if there are more reasons than are stored.
    pub(crate) fn has_overflowed(&self) -> bool {
        self.overflowed
    }

    /// Formats the count: `3`, or `more than 1000`.
    pub(crate) fn count(&self) -> String {
        let more = if self.overflowed { "more than " } else { "" };
        format!("{more}{}", self.reasons.len())
    }

    /// Formats the first reasons, one per line.
    pub(crate) fn examples(&self) -> String {
        self.reasons.iter().take(MAX_SHOWN).cloned().collect::<Vec<_>>().join("\n  ")
    }
}

/// The category of an error. Its value is the exit code, which determines whether the task is retried.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The remote job or command failed.
    Failed = 1,
    /// The request is invalid.
    Invalid = 64,
    /// The source does not exist.
    NotFound = 66,
    /// A service was unreachable or throttled requests for too long. The next attempt resumes the transfer.
    Unavailable = 69,
    /// Another writer modified the destination.
    Conflict = 73,
    /// The local disk is full or failing.
    Disk = 74,
    /// Shutdown was requested. The next attempt resumes the transfer.
    Stopped = 75,
    /// The service rejected the credentials.
    AccessDenied = 77,
    /// Some files could not be copied. All others were.
    Rejected = 79,
    /// A condition was not met in time.
    TimedOut = 80,
}

/// What reported an error. Callers decide by this and by the [`Kind`], never by the message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// A service responded with this status.
    Http {
        status: u16,
    },
    /// A service refuses every request, whichever object it is for, as with expired credentials.
    Account,
    /// The file system of this host.
    FileSystem,
    /// A check has found that content is missing, or has the wrong size or checksum.
    IntegrityCheck,
    Other,
}

/// An error with a message for the job's owner.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    pub kind: Kind,
    pub origin: Origin,
    pub message: String,
}

impl From<berth_transfer_spec::Error> for Error {
    fn from(error: berth_transfer_spec::Error) -> Error {
        Error::invalid(error)
    }
}

impl Error {
    pub fn new(kind: Kind, message: impl fmt::Display) -> Error {
        Error { kind, origin: Origin::Other, message: message.to_string() }
    }

    pub(crate) fn with_origin(self, origin: Origin) -> Error {
        Error { origin, ..self }
    }

    pub fn invalid(message: impl fmt::Display) -> Error {
        Error::new(Kind::Invalid, message)
    }

    pub fn stopped() -> Error {
        Error::new(Kind::Stopped, "stopped on request; the next attempt will resume where this one stopped")
    }

    /// Returns the error for an upload that arrived corrupted on every attempt.
    pub(crate) fn corrupted_upload(service: &str) -> Error {
        let reason = format!(
            "{service} received corrupted data {MAX_CORRUPTION_ATTEMPTS} times; check the network path and any \
             proxies"
        );
        // Object stores answer a wrong checksum with this status.
        Error::new(Kind::Unavailable, reason).with_origin(Origin::Http { status: 400 })
    }

    /// Returns the error for a download that did not match the store's checksum on any attempt.
    pub(crate) fn checksum_mismatch(name: &str) -> Error {
        let reason = "the file is corrupted at the source or is being corrupted in transit";
        Error::new(
            Kind::Rejected,
            format!("{name} does not match its checksum after {MAX_CORRUPTION_ATTEMPTS} reads: {reason}"),
        )
        .with_origin(Origin::IntegrityCheck)
    }

    /// Converts a read error, unwrapping it if it carries an [`Error`] from the source.
    pub(crate) fn from_read(error: io::Error) -> Error {
        let kind = error.kind();
        match error.downcast::<Error>() {
            Ok(inner) => inner,
            Err(error) if kind == io::ErrorKind::InvalidData => Error::new(Kind::Rejected, error),
            Err(error) => Error::new(Kind::Unavailable, format!("cannot read from the source: {error}")),
        }
    }

    /// Converts a file system error. `operation` completes the phrase "cannot ...".
    pub fn from_disk(operation: impl fmt::Display, error: &io::Error) -> Error {
        let kind = match error.kind() {
            io::ErrorKind::NotFound => Kind::NotFound,
            io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => Kind::AccessDenied,
            _ => Kind::Disk,
        };
        Error::new(kind, format!("cannot {operation}: {error}")).with_origin(Origin::FileSystem)
    }
}

/// Turns the result of a lookup into `None` if the path does not exist, or if this process may not or cannot follow it.
/// Any other error, such as `EIO` or `EMFILE`, leaves that open (`docs/design/agent.md#io-errors`).
pub(crate) fn if_visible<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    let answers = [
        Errno::NOENT,
        Errno::NOTDIR,
        Errno::ISDIR,
        Errno::ACCESS,
        Errno::PERM,
        Errno::LOOP,
        Errno::NAMETOOLONG,
    ];
    match result {
        Err(error) if Errno::from_io_error(&error).is_some_and(|errno| !answers.contains(&errno)) => {
            Err(error)
        }
        result => Ok(result.ok()),
    }
}
