//! SFTP errors.

use russh_sftp::protocol::StatusCode;

use crate::error::Error;

#[derive(Debug)]
pub(super) enum SftpError {
    /// The connection was lost. Retrying on a new one may succeed.
    Lost(String),
    /// The server returned an error status.
    Status(Status),
    /// A permanent error that retrying cannot fix.
    Fatal(Error),
}

/// An `SSH_FXP_STATUS` error: a code and a message.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Status {
    pub(super) code: StatusCode,
    pub(super) message: String,
}

impl Status {
    pub(super) fn is_not_found(&self) -> bool {
        self.code == StatusCode::NoSuchFile
    }
}

/// Maps the error status `code` to `None`.
pub(super) fn unless<T>(code: StatusCode, result: Result<T, SftpError>) -> Result<Option<T>, SftpError> {
    match result {
        Err(SftpError::Status(status)) if status.code == code => Ok(None),
        result => result.map(Some),
    }
}

pub(super) fn invalid_response() -> SftpError {
    SftpError::Lost("the server sent an invalid response".to_owned())
}
