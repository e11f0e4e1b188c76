//! A partial file: a large file that is being uploaded in parts.
//!
//! ```text
//! .big.csv.ORIGIN.berth-part      the partial file; ORIGIN identifies its source
//! .big.csv.berth-parts            the manifest of the parts that are on disk
//! ```
//! SFTP has no locks. Transfers from different sources write different partial files, so their data cannot
//! mix.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, PoisonError, TryLockError};

use blake3::hazmat::ChainingValue;
use russh_sftp::protocol::StatusCode;

use super::error::{SftpError, unless};
use super::handle::OpenMode;
use super::session::{Session, Symlinks};
use super::{Sftp, version};
use crate::error::{Error, Kind};
use crate::store::files::walk::{MANIFEST_SUFFIX, PARTIAL_SUFFIX, manifest_line, parse_manifest_line};
use crate::store::{Entry, Parts, WriteOutcome};

/// Maximum size in bytes of the manifest that lists the uploaded parts. This is enough for 10,000 parts, the
/// maximum per file.
const MAX_MANIFEST_SIZE: u64 = 2 << 20;
/// Maximum number of bytes of a file's name to include in the name of its partial file, which must stay
/// within the server's length limit.
const MAX_NAME_PREFIX: usize = 180;
/// Length of the digest in the name of a partial file.
const HASH_DIGITS: usize = 16;

/// Returns the path of a partial file or manifest. It includes a digest of the name, because long names are
/// truncated.
pub(super) fn hidden_sibling(path: &str, fingerprint: &str, suffix: &str) -> String {
    let (parent, name) = path.split_at(path.rfind('/').map_or(0, |slash| slash + 1));
    let hash = blake3::hash(format!("{name}/{fingerprint}").as_bytes()).to_hex();
    format!(
        "{parent}.{}.{}{suffix}",
        &name[..name.floor_char_boundary(MAX_NAME_PREFIX)],
        &hash[..HASH_DIGITS]
    )
}

#[derive(Debug)]
pub(super) struct PartialFile<'a> {
    store: &'a Sftp,
    path: String,
    partial_path: String,
    manifest_path: String,
    source: Entry,
    part: u64,
    completed: BTreeMap<u32, ChainingValue>,
    /// Manifest lines for the parts that have been written but not yet synced to disk.
    unsynced: Mutex<String>,
    /// Length of the manifest in bytes.
    manifest_len: Mutex<u64>,
}

impl<'a> PartialFile<'a> {
    pub(super) fn begin(
        store: &'a Sftp,
        path: String,
        source: &Entry,
        part: u64,
    ) -> Result<PartialFile<'a>, Error> {
        let partial_path = hidden_sibling(&path, &source.fingerprint(), PARTIAL_SUFFIX);
        let manifest_path = hidden_sibling(&path, "", MANIFEST_SUFFIX);
        let header = format!("{} {part}", source.fingerprint());

        let opened = store.server.run(|session| {
            let text = read_manifest(session, &manifest_path)?;

            // Delete the partial files of other versions of the source.
            let fingerprints: BTreeSet<&str> =
                text.lines().filter_map(|line| line.split(' ').next()).collect();
            for other in fingerprints.into_iter().filter(|other| *other != source.fingerprint()) {
                ignore_not_found(session.remove(&hidden_sibling(&path, other, PARTIAL_SUFFIX)))?;
            }

            // Trust a manifest entry only if the partial file is long enough to contain that part.
            let found = ignore_not_found(session.stat(&partial_path, Symlinks::NoFollow))?;
            let size = found.map_or(0, |found| found.size);
            let mut completed: BTreeMap<u32, ChainingValue> = text
                .lines()
                .filter_map(|line| parse_manifest_line(line.strip_prefix(&header)?.strip_prefix(' ')?))
                .collect();
            let end = |number: u32| (u64::from(number) + 1).saturating_mul(part).min(source.size);
            completed.retain(|number, _| end(*number) <= size);

            // Rewrite the manifest with only these parts.
            let lines: String = completed
                .iter()
                .map(|(number, value)| format!("{header} {}", manifest_line(*number, value)))
                .collect();
            let text = format!("{header}\n{lines}");
            session
                .open_file(&manifest_path, OpenMode::Truncate { mode: source.remote_mode() })?
                .write(0, text.as_bytes())?;
            session.open_file(&partial_path, OpenMode::Create { mode: source.remote_mode() })?;
            Ok((completed, text.len() as u64))
        })?;

        let (completed, manifest_len) = opened.map_err(|status| store.write_error(&path, &status))?;
        let source = source.clone();
        let unsynced = Mutex::default();
        let manifest_len = Mutex::new(manifest_len);
        Ok(PartialFile {
            store,
            path,
            partial_path,
            manifest_path,
            source,
            part,
            completed,
            unsynced,
            manifest_len,
        })
    }

    fn take_unsynced(&self) -> String {
        std::mem::take(&mut *self.unsynced.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Syncs the written parts to disk, then records them in the manifest. One worker does this for all
    /// pending parts.
    fn sync(&self, session: &Session) -> Result<(), SftpError> {
        loop {
            let mut manifest_len = match self.manifest_len.try_lock() {
                Ok(manifest_len) => manifest_len,
                Err(TryLockError::Poisoned(manifest_len)) => manifest_len.into_inner(),
                Err(TryLockError::WouldBlock) => return Ok(()),
            };
            let lines = self.take_unsynced();
            if lines.is_empty() {
                return Ok(());
            }

            session.open_file(&self.partial_path, OpenMode::Write)?.sync()?;
            session
                .open_file(&self.manifest_path, OpenMode::Append)?
                .write(*manifest_len, lines.as_bytes())?;
            *manifest_len += lines.len() as u64;
        }
    }
}

/// Maps "no such file" to `None`.
fn ignore_not_found<T>(result: Result<T, SftpError>) -> Result<Option<T>, SftpError> {
    unless(StatusCode::NoSuchFile, result)
}

fn read_manifest(session: &Session, manifest_path: &str) -> Result<String, SftpError> {
    let Some(file) = ignore_not_found(session.open_file(manifest_path, OpenMode::Read))? else {
        return Ok(String::new());
    };

    let size = file.stat()?.size.min(MAX_MANIFEST_SIZE);
    let mut bytes = vec![0; usize::try_from(size).unwrap_or_default()];
    // If the manifest is truncated concurrently, the rest of the buffer stays zeroed and does not parse as
    // valid lines.
    file.read(0, &mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

impl Parts for PartialFile<'_> {
    fn completed(&self) -> BTreeMap<u32, ChainingValue> {
        self.completed.clone()
    }

    fn put(&self, number: u32, bytes: &[u8], value: ChainingValue) -> Result<(), Error> {
        let header = format!("{} {}", self.source.fingerprint(), self.part);
        let written = self.store.server.run(|session| {
            let file = session.open_file(&self.partial_path, OpenMode::Write)?;
            file.write(u64::from(number) * self.part, bytes)?;
            file.close()?;

            let line = format!("{header} {}", manifest_line(number, &value));
            self.unsynced.lock().unwrap_or_else(PoisonError::into_inner).push_str(&line);
            self.sync(session)
        })?;

        match written {
            Err(status) if status.is_not_found() => {
                Err(Error::new(Kind::Conflict, format!("another transfer is writing {}", self.path)))
            }
            // Leave the partial file for the next attempt.
            written => written.map_err(|status| self.store.write_error(&self.path, &status)),
        }
    }

    fn finish(&self, _: &[ChainingValue], _: &blake3::Hash) -> Result<WriteOutcome, Error> {
        let completed = self.store.server.run(|session| {
            let file = session.open_file(&self.partial_path, OpenMode::Write)?;
            let is_complete = file.stat()?.size == self.source.size;
            if is_complete {
                file.finish(version::times_for(&self.source))?;
            }
            Ok(is_complete)
        })?;

        let finished = match completed {
            Ok(true) => self.store.commit(&self.partial_path, &self.path)?,
            Ok(false) => Ok(WriteOutcome::Changed),
            Err(status) => Err(status),
        };

        match finished {
            Ok(outcome) => {
                let removed =
                    self.store.server.run(|session| ignore_not_found(session.remove(&self.manifest_path)))?;
                removed.map_err(|status| self.store.write_error(&self.path, &status))?;
                Ok(outcome)
            }
            // Another transfer has completed or discarded the file. The next pass compares it again.
            Err(status) if status.is_not_found() => Ok(WriteOutcome::Changed),
            Err(status) => Err(self.store.write_error(&self.path, &status)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::CHAINING_VALUE_LEN;

    #[test]
    fn parses_only_complete_manifest_lines() {
        let whole = format!("origin 8 {}", manifest_line(3, &[7; CHAINING_VALUE_LEN]));
        let rest = whole.strip_prefix("origin 8 ").unwrap().trim_end();
        assert_eq!(parse_manifest_line(rest), Some((3, [7; CHAINING_VALUE_LEN])));
        assert!((0..rest.len()).all(|end| parse_manifest_line(&rest[..end]).is_none()));
        assert_eq!(parse_manifest_line(&rest.replace('3', "99999999999")), None);
    }

    #[test]
    fn partial_names_are_unique_and_bounded() {
        let long = format!("a/{}", "ü".repeat(127));
        let paths = [("a/b", "1"), ("a/b", "2"), ("a/c", "1"), (&long, "1"), (&format!("{long}x"), "1")]
            .map(|(path, fingerprint)| hidden_sibling(path, fingerprint, PARTIAL_SUFFIX));
        assert!(paths.iter().all(|partial_path| partial_path.starts_with("a/.") && partial_path.len() < 255));
        assert_eq!(paths.iter().collect::<BTreeSet<_>>().len(), paths.len());
    }
}
