//! A task's secrets. The launch spec contains only their names. The values are in a tmpfs directory that is
//! deleted with the attempt:
//!
//! ```text
//! values    all values; readable only by the agent's user
//! files/    the task's inline files that contain secrets; owned by the task's user, and mounted read-only
//! ```

use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, chown};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::record::Part;
use crate::record::format::Record;

/// Maximum length of a string with its secrets substituted, in bytes. The servers refuse to send secrets that
/// would expand to half of this.
const SUBSTITUTED_MAX_LEN: usize = 2 << 20;
const VALUES: &str = "values";
const FILES: &str = "files";

/// A task's secrets as `(name, value)` pairs.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SecretValues(pub Vec<(String, String)>);

impl std::fmt::Debug for SecretValues {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.0.iter().map(|(name, _)| name)).finish()
    }
}

impl Record for SecretValues {
    const KIND: &'static str = "secrets";
}

impl SecretValues {
    /// Returns true if one of the values is a connection of an ancestor, which the task's author must not read.
    pub fn has_inherited(&self) -> bool {
        self.0.iter().any(|(name, _)| is_inherited(name))
    }

    /// Concatenates `parts`, with the value of each secret in its place.
    pub(crate) fn substitute(&self, parts: &[Part]) -> io::Result<String> {
        let mut text = String::new();
        for part in parts {
            text.push_str(match part {
                Part::Text(text) => text,
                Part::Secret(name) => {
                    let missing = || io::Error::other(format!("the servers did not send secret `{name}`"));
                    &self.0.iter().find(|(key, _)| key == name).ok_or_else(missing)?.1
                }
            });

            if text.len() > SUBSTITUTED_MAX_LEN {
                return Err(io::Error::other(format!(
                    "a variable or file exceeds {SUBSTITUTED_MAX_LEN} bytes after substituting secrets"
                )));
            }
        }
        Ok(text)
    }
}

/// The directory that holds an attempt's secrets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretDir(pub PathBuf);

impl SecretDir {
    /// Creates the directory. Other users can traverse it to reach their own files, but cannot list it.
    ///
    /// # Errors
    /// Returns an error if the directory cannot be written.
    pub fn create(&self, values: &SecretValues) -> io::Result<()> {
        DirBuilder::new().mode(0o711).create(&self.0)?;
        DirBuilder::new().mode(0o700).create(self.files())?;
        self.set_values(values)
    }

    /// Replaces the secret values. The task must not have started.
    ///
    /// # Errors
    /// Returns an error if the directory cannot be written.
    pub fn set_values(&self, values: &SecretValues) -> io::Result<()> {
        self.write_private(VALUES, &values.encode())
    }

    /// Writes a file that only the agent's user can read.
    ///
    /// # Errors
    /// Returns an error if the directory cannot be written.
    pub fn write_private(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        write(&self.0.join(name), bytes, 0o600)
    }

    /// Atomically replaces the content of an inline file of a running task, if it differs. `number` is the
    /// file's position in the launch spec.
    ///
    /// # Errors
    /// Returns `NotFound` if the file has not been written yet, or the attempt has finished.
    pub fn replace_file(&self, number: usize, bytes: &[u8]) -> io::Result<()> {
        let file = self.files().join(number.to_string());
        if fs::read(&file)? == bytes {
            return Ok(());
        }

        let new = self.0.join("new");
        write(&new, bytes, 0o600)?;
        let owner = fs::metadata(self.files())?;
        chown(&new, Some(owner.uid()), Some(owner.gid()))?;
        fs::rename(new, file)
    }

    /// Reads the secret values from the directory.
    ///
    /// # Errors
    /// Returns an error if the values no longer exist, for example after a reboot.
    pub fn values(&self) -> io::Result<SecretValues> {
        SecretValues::decode(&fs::read(self.0.join(VALUES))?).map_err(io::Error::other)
    }

    /// Returns the subdirectory for inline files that contain secrets. It is mounted in the sandbox.
    pub fn files(&self) -> PathBuf {
        self.0.join(FILES)
    }
}

pub(crate) fn is_inherited(name: &str) -> bool {
    name.starts_with(&berth_types::assignment::inherited_secret_name(""))
}

pub(crate) fn write(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    OpenOptions::new().write(true).create(true).truncate(true).mode(mode).open(path)?.write_all(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn substitutes_values() {
        let values = SecretValues(vec![("db/pw".into(), "a\nb\0c".into()), ("x".into(), String::new())]);
        let parts = [Part::Text("\0db/pw\0:".into()), Part::Secret("db/pw".into()), Part::Secret("x".into())];
        assert_eq!(values.substitute(&parts).unwrap(), "\0db/pw\0:a\nb\0c");
        assert!(values.substitute(&[Part::Secret("unknown".into())]).is_err());
        assert_eq!(SecretValues::decode(&values.encode()).unwrap(), values);
        assert!(!format!("{values:?}").contains('a'));
    }

    #[test]
    fn substitution_stops_at_the_limit() {
        let values = SecretValues(vec![("a".into(), "x".repeat(64 << 10))]);
        let error = values.substitute(&vec![Part::Secret("a".into()); 60_000]).unwrap_err();
        assert!(error.to_string().contains("after substituting secrets"), "{error}");
    }
}
