//! The encoding of a record: a header line and a JSON body.
//!
//! ```text
//! berth-record 2 notify 35 8d7f2c1a
//! {"ready":true,"alive_boot_ms":1200}
//! ```
//! The header line holds the format version, the record kind, and the length and CRC-32C of the body. A file
//! torn by a crash fails the check and is treated as missing. Unknown fields are ignored, so that an older
//! agent can read a newer shim's records. Shims outlive an upgrade, so `serde(rename)` pins every stored name, and a new
//! field needs a default.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::fault::with_context;
use crate::record::fsync::sync_parent;

const MAGIC: &str = "berth-record";
const VERSION: &str = "2";

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot access the record")]
    Io(#[from] io::Error),
    /// The file is not a record, is truncated, or has a bad checksum.
    #[error("the record is incomplete or invalid")]
    Torn,
    /// The record has a different kind or version.
    #[error("expected a `{expected}` record, found `{found}`")]
    Kind { expected: &'static str, found: String },
    /// The body is intact, but does not fit the type. Serde's message is dropped, because it can quote a secret.
    #[error("the `{kind}` record has a missing or invalid field at column {column}")]
    Invalid { kind: &'static str, column: usize },
}

/// A value that can be stored as a record.
pub trait Record: Serialize + DeserializeOwned {
    /// The record kind in the header line.
    const KIND: &'static str;

    /// Serializes the record into the contents of its file.
    fn encode(&self) -> Vec<u8> {
        // Only a path that is not UTF-8 can fail. The reader then rejects the empty body as invalid.
        let body = serde_json::to_string(self).unwrap_or_default();
        let crc = crc32c::crc32c(body.as_bytes());
        format!("{MAGIC} {VERSION} {} {} {crc:08x}\n{body}", Self::KIND, body.len()).into_bytes()
    }

    /// Parses a record from the contents of its file.
    ///
    /// # Errors
    /// See [`Error`].
    fn decode(bytes: &[u8]) -> Result<Self, Error> {
        let text = std::str::from_utf8(bytes).map_err(|_| Error::Torn)?;
        let (header, body) = text.split_once('\n').ok_or(Error::Torn)?;
        let header: Vec<&str> = header.split(' ').collect();
        let &[MAGIC, version, kind, length, crc] = header.as_slice() else { return Err(Error::Torn) };
        if version != VERSION || kind != Self::KIND {
            return Err(Error::Kind { expected: Self::KIND, found: format!("{kind} {version}") });
        }
        let intact = length.parse() == Ok(body.len())
            && u32::from_str_radix(crc, 16) == Ok(crc32c::crc32c(body.as_bytes()));
        if !intact {
            return Err(Error::Torn);
        }

        serde_json::from_str(body)
            .map_err(|error| Error::Invalid { kind: Self::KIND, column: error.column() })
    }

    /// Reads a record from a file. Returns `None` if the file is missing or only partially written.
    ///
    /// # Errors
    /// Returns an error if the file cannot be read, or is an intact record of another kind.
    fn read(path: &Path) -> Result<Option<Self>, Error> {
        let Some(bytes) = berth_durable::if_exists(fs::read(path))? else { return Ok(None) };
        match Self::decode(&bytes) {
            Err(Error::Torn) => Ok(None),
            decoded => decoded.map(Some),
        }
    }

    /// Like [`Record::read`], with an error that names the file.
    ///
    /// # Errors
    /// Returns an error if the file cannot be read. It satisfies [`is_unsupported`] if the record is intact.
    fn find(path: &Path) -> io::Result<Option<Self>> {
        Self::read(path).map_err(|error| {
            let cause = match error {
                Error::Io(error) => error,
                Error::Torn | Error::Kind { .. } | Error::Invalid { .. } => {
                    let message = format!("{error}; start the release that wrote it");
                    io::Error::new(io::ErrorKind::InvalidData, message)
                }
            };
            with_context(format!("cannot read {}", path.display()), cause)
        })
    }

    /// Writes the file in place and fsyncs it. A crash during the write leaves a torn file.
    ///
    /// # Errors
    /// Returns an error if the file cannot be written.
    fn write(&self, path: &Path) -> io::Result<()> {
        let mut file = create(path)?;
        file.write_all(&self.encode())?;
        file.sync_data()
    }

    /// Writes the file atomically through a rename. Its name and contents are durable when the call returns.
    ///
    /// # Errors
    /// Returns an error if the file cannot be written.
    fn write_atomically(&self, path: &Path) -> io::Result<()> {
        let temp = path.with_extension("tmp");
        self.write(&temp)?;
        fs::rename(&temp, path)?;
        sync_parent(path)
    }
}

/// Returns true if an error is about an intact record that this release cannot use, which no later read would change.
pub fn is_unsupported(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::InvalidData
}

/// Creates or truncates a file with mode 0600.
pub(crate) fn create(path: &Path) -> io::Result<File> {
    OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)
}
