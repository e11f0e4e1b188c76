//! What can go wrong between this program and an SFTP server.

use crate::error::Error;

/// Why there is no answer, or not the one that was hoped for.
#[derive(Debug)]
pub(super) enum SftpError {
    /// The connection is lost. Another one may do better.
    Lost(String),
    /// The server says no.
    No(No),
    /// No other try helps.
    Fatal(Error),
}

/// How a server says no: a number, and a few words.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct No {
    pub(super) code: u32,
    pub(super) words: String,
}

impl No {
    pub(super) const END: u32 = 1;
    pub(super) const ABSENT: u32 = 2;
    pub(super) const DENIED: u32 = 3;
    /// Also for names that are too long.
    pub(super) const SENSELESS: u32 = 5;

    pub(super) fn is_absent(&self) -> bool {
        self.code == No::ABSENT
    }
}

pub(super) fn senseless() -> SftpError {
    SftpError::Lost("the server gives an answer that makes no sense".to_owned())
}
