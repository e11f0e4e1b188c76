//! The certificates of a connection, for drivers that read them only from files.

use std::io::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use berth_connector::Error;
use tempfile::NamedTempFile;

use crate::server::{Result, disk_failure};

/// Returns the PEM in the setting `ca` or `client_cert`.
pub(crate) fn decode(setting: &str) -> Result<Vec<u8>> {
    BASE64
        .decode(setting)
        .map_err(|_| Error::invalid("a certificate is malformed; set it again with `berth connection set`"))
}

/// Writes the certificates of a setting, and a key, to a file that only this user can read.
pub(crate) fn file(setting: &str, key: &str) -> Result<NamedTempFile> {
    let content = [&decode(setting)?, key.as_bytes()].join(&b'\n');
    let written =
        NamedTempFile::with_suffix(".pem").and_then(|mut file| file.write_all(&content).map(|()| file));
    written.map_err(disk_failure)
}
