//! The journal: agent state that persists across restarts.
//!
//! ```text
//! journal              ID, cluster, epochs and term; fsynced before the agent acts on them
//! reported             the last acknowledged report; not fsynced
//! attempts/<name>/
//!   spec               the assignment; fsynced before anything runs, then immutable
//!   state              start time and stop cause; not fsynced
//!   end                the result; not fsynced, because the executor can report it again
//!   forgotten          the server no longer tracks the attempt; its logs are retained for a while
//! ```
//! Unsynced files survive a process crash, but may be lost in a power failure. A power failure also
//! kills every attempt, so each one then gets the result that its executor reports, or counts as lost.
//!
//! A file with a bad checksum is treated as missing if a crash could have torn it. The agent refuses to start
//! if a file is corrupt although it was fsynced before anything depended on it, or if an intact file has a
//! format that this release does not support.

use std::io;

use berth_proto::agent as wire;
use berth_proto::convert::{assignment, report};
use berth_shim::record::{self, Record};
use berth_types::command::AttemptUpdate;
use berth_types::id::{AttemptHandle, JournalId};
use berth_types::time::Timestamp;
use prost::Message;

pub use records::{State, StopCause};

use crate::disk::{Disk, Durability, NewDir};
use crate::protocol::{Assignment, HighestFence};
use records::{Forgotten, Header, Reported};

mod frame;
mod records;
#[cfg(test)]
mod tests;
pub mod traces;

/// Parent of the attempt directories.
pub const ATTEMPTS: &str = "attempts";
/// Parent of the volume directories.
pub const VOLUMES: &str = "volumes";
/// The directory of cached Python environments.
pub const VENVS: &str = "venvs";
/// The cache of the images that the sandbox runs.
pub const LAYERS: &str = "layers";
/// Parent of the directories that users uploaded along with their job specs.
pub const UPLOADS: &str = "uploads";
/// Per-process limit on open files reached.
const EMFILE: i32 = 24;
/// System-wide limit on open files reached.
const ENFILE: i32 = 23;
const JOURNAL: &str = "journal";
const REPORTED: &str = "reported";
const SPEC: &str = "spec";
const STATE: &str = "state";
const END: &str = "end";
const FORGOTTEN: &str = "forgotten";
/// Scratch file for checking that the disk is writable.
const SELF_TEST_FILE: &str = "trial";
const SELF_TEST_BYTES: usize = 1 << 20;
/// Placeholder sequence number for a report that has not been sent.
const NOT_SENT: u64 = 0;

/// A journal error. These are fatal, because the agent cannot act safely without its journal.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot read `{path}` in the agent's data directory")]
    Read {
        path: String,
        #[source]
        source: io::Error,
    },
    /// The file is intact, but this release cannot parse it. Ignoring it could make the agent start an
    /// attempt twice or obey a stale leader.
    #[error(
        "`{path}` in the agent's data directory has an unsupported format ({reason}): start the \
         release that wrote it, or stop all of this node's tasks, move the data directory aside and \
         restart"
    )]
    Unsupported { path: String, reason: String },
    /// The file is corrupt in a way that a crash cannot explain. Ignoring it could make the agent start an
    /// attempt twice or obey a stale leader.
    #[error(
        "`{path}` in the agent's data directory is corrupt ({reason}): check the disk, then stop all \
         of this node's tasks, move the data directory aside and restart"
    )]
    Corrupt { path: String, reason: String },
    #[error("cannot write `{path}` in the agent's data directory")]
    Write {
        path: String,
        #[source]
        source: io::Error,
    },
}

/// Everything the journal stores about one attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JournalEntry {
    pub assignment: Assignment,
    /// ID of the host boot during which the agent accepted the attempt.
    pub boot_id: String,
    pub state: State,
    pub end: Option<AttemptUpdate>,
    /// When the server stopped tracking the attempt.
    pub forgotten: Option<Timestamp>,
}

/// The journal of one data directory.
#[derive(Debug)]
pub struct Journal<D> {
    disk: D,
    boot_id: String,
    header: Header,
    reported: u64,
}

/// Returns the ID of the journal on `disk`, creating a journal with `new_id` if none exists.
///
/// # Errors
/// See [`Journal::open`].
pub fn load_or_create_id(disk: &mut impl Disk, new_id: JournalId) -> Result<JournalId, Error> {
    if let Some(header) = read_header(disk)? {
        return Ok(header.id);
    }
    write_header(disk, &Header::new(new_id))?;
    Ok(new_id)
}

impl<D: Disk> Journal<D> {
    /// Opens the journal on `disk`, or creates one with `new_id`. Removes attempts whose spec was never fully
    /// written, since they cannot have started.
    ///
    /// # Errors
    /// Returns an error if the directory cannot be read or written, is corrupt, or has a format that this
    /// release does not support.
    pub fn open(
        mut disk: D,
        new_id: JournalId,
        boot_id: &str,
    ) -> Result<(Journal<D>, Vec<JournalEntry>), Error> {
        let header = read_header(&disk)?;
        let existed = header.is_some();
        let header = header.unwrap_or(Header::new(new_id));
        let reported =
            read::<Reported>(&disk, REPORTED)?.filter(|_| existed).map_or(0, |reported| reported.0);
        let mut attempts = Vec::new();
        for name in disk.list(ATTEMPTS).map_err(|source| read_error(ATTEMPTS, source))? {
            match read_attempt(&disk, &name)? {
                Some(entry) => attempts.push(entry),
                // A failed removal is not fatal: the directory only wastes space, and the next startup tries
                // again.
                None => {
                    if let Err(error) = remove(&mut disk, &name) {
                        let error = &error as &dyn std::error::Error;
                        tracing::warn!(attempt = name, error, "cannot remove the attempt directory");
                    }
                }
            }
        }
        if !existed {
            write_header(&mut disk, &header)?;
        }
        Ok((Journal { disk, boot_id: boot_id.to_owned(), header, reported }, attempts))
    }

    pub fn id(&self) -> JournalId {
        self.header.id
    }

    pub fn boot_id(&self) -> &str {
        &self.boot_id
    }

    /// Returns the highest fencing token that the agent has seen.
    pub fn fence(&self) -> &HighestFence {
        &self.header.fence
    }

    /// The sequence number of the last acknowledged report.
    pub fn reported(&self) -> u64 {
        self.reported
    }

    /// Durably records the highest fencing token seen so far.
    ///
    /// # Errors
    /// Returns an error if the token cannot be written. The previous one then remains in effect.
    pub fn persist_fence(&mut self, fence: HighestFence) -> Result<(), Error> {
        self.set_header(Header { fence, ..self.header.clone() })
    }

    /// Records the sequence number of the last acknowledged report.
    ///
    /// # Errors
    /// Returns an error if the journal cannot be written.
    pub fn record_ack(&mut self, up_to: u64) -> Result<(), Error> {
        self.reported = up_to;
        self.write(REPORTED, &Reported(up_to).encode())
    }

    /// Records new assignments so that none can start twice, even after a power failure. Their attempts may start once this returns.
    ///
    /// # Errors
    /// Returns an error if the assignments cannot be written. None of the attempts may then be started.
    pub fn persist_assignments(&mut self, assignments: &[&Assignment]) -> Result<(), Error> {
        let dirs: Vec<NewDir> = assignments
            .iter()
            .map(|assignment| NewDir {
                dir: format!("{ATTEMPTS}/{}", assignment.name),
                file: SPEC,
                bytes: frame::encode(
                    &self.boot_id,
                    &assignment::to_proto(assignment, u32::MAX).encode_to_vec(),
                ),
            })
            .collect();
        if dirs.is_empty() {
            return Ok(());
        }
        self.disk
            .create(&dirs, Durability::Synced)
            .map_err(|source| Error::Write { path: format!("{ATTEMPTS}/*/{SPEC}"), source })
    }

    /// Records an attempt's start time and stop cause.
    ///
    /// # Errors
    /// Returns an error if the journal cannot be written.
    pub fn record_state(&mut self, name: &str, state: &State) -> Result<(), Error> {
        self.write(&path(name, STATE), &state.encode())
    }

    /// Records an attempt's result.
    ///
    /// # Errors
    /// Returns an error if the journal cannot be written.
    pub fn record_result(
        &mut self,
        name: &str,
        attempt: AttemptHandle,
        end: &AttemptUpdate,
    ) -> Result<(), Error> {
        let end = wire::AttemptReport {
            sequence: NOT_SENT,
            attempt: attempt.0,
            update: Some(report::update_to_proto(end)),
        };
        let bytes = frame::encode(&self.boot_id, &end.encode_to_vec());
        self.write(&path(name, END), &bytes)
    }

    /// Records that the server no longer tracks an attempt.
    ///
    /// # Errors
    /// Returns an error if the journal cannot be written.
    pub fn record_forgotten(&mut self, name: &str, at: Timestamp) -> Result<(), Error> {
        self.write(&path(name, FORGOTTEN), &Forgotten(at).encode())
    }

    /// Checks that the disk is writable by writing enough data for a few attempts and freeing it again.
    ///
    /// # Errors
    /// Returns an error if the write fails.
    pub fn self_test(&mut self) -> io::Result<()> {
        let written = self.disk.write(SELF_TEST_FILE, &vec![b'x'; SELF_TEST_BYTES], Durability::Synced);
        // Truncate the file even if the write failed partway.
        let emptied = self.disk.write(SELF_TEST_FILE, b"", Durability::Synced);
        written.and(emptied)
    }

    /// Removes an attempt's directory. The contents are deleted in the background.
    ///
    /// # Errors
    /// Returns an error if the directory cannot be removed. The journal remains usable.
    pub fn remove(&mut self, name: &str) -> Result<(), Error> {
        remove(&mut self.disk, name)
    }

    /// Removes the node's copy of an uploaded directory.
    pub fn remove_upload(&mut self, upload: &str) {
        if let Err(error) = self.disk.remove(&format!("{UPLOADS}/{upload}")) {
            tracing::warn!(upload, %error, "cannot delete the files of an uploaded directory");
        }
    }

    /// Removes all volumes except the given ones. Failed removals are retried the next time the leader sends
    /// the full desired state.
    pub fn retain_volumes(&mut self, volumes: &[String]) {
        let existing = self.disk.list(VOLUMES).unwrap_or_default();
        for volume in existing.iter().filter(|volume| !volumes.contains(volume)) {
            match self.disk.remove(&format!("{VOLUMES}/{volume}")) {
                Ok(()) => tracing::info!(volume, "deleted the volume's files"),
                Err(error) => tracing::warn!(volume, %error, "cannot delete the volume's files"),
            }
        }
    }

    /// Returns the disk, so that the simulation can reuse it after a crash.
    pub fn into_disk(self) -> D {
        self.disk
    }

    #[cfg(test)]
    pub(crate) fn disk_mut(&mut self) -> &mut D {
        &mut self.disk
    }

    /// Durably replaces the header. After an error, the previous one remains in effect.
    fn set_header(&mut self, header: Header) -> Result<(), Error> {
        if self.header != header {
            write_header(&mut self.disk, &header)?;
            self.header = header;
        }
        Ok(())
    }

    /// Writes a file without fsync. Its contents can be reconstructed, so a full disk is not an error.
    ///
    /// A missing attempt directory is not an error either. It means that the attempt was rejected because the
    /// disk was full, and the supervisor has not been notified yet.
    fn write(&mut self, path: &str, bytes: &[u8]) -> Result<(), Error> {
        match self.disk.write(path, bytes, Durability::Buffered) {
            Err(source) if is_resource_exhausted(&source) => {
                tracing::warn!(path, %source, "cannot write the agent's journal");
                Ok(())
            }
            Err(source) if source.kind() == io::ErrorKind::NotFound && path.starts_with(ATTEMPTS) => Ok(()),
            result => result.map_err(|source| Error::Write { path: path.to_owned(), source }),
        }
    }
}

fn write_header(disk: &mut impl Disk, header: &Header) -> Result<(), Error> {
    let written = disk.write(JOURNAL, &header.encode(), Durability::Synced);
    written.map_err(|source| Error::Write { path: JOURNAL.to_owned(), source })
}

/// Returns true for `ENOSPC` and `EDQUOT`.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Returns true if a write failed for lack of disk space or file descriptors, which may be temporary.
pub fn is_resource_exhausted(error: &io::Error) -> bool {
    is_full(error) || matches!(error.raw_os_error(), Some(EMFILE | ENFILE))
}

fn path(name: &str, file: &str) -> String {
    format!("{ATTEMPTS}/{name}/{file}")
}

fn read_error(path: &str, source: io::Error) -> Error {
    Error::Read { path: path.to_owned(), source }
}

fn unsupported(path: &str, reason: impl std::fmt::Display) -> Error {
    Error::Unsupported { path: path.to_owned(), reason: reason.to_string() }
}

/// Reads the journal header, or returns `None` if no journal exists yet. A crash cannot tear this file,
/// because it is replaced by fsync and rename.
fn read_header(disk: &impl Disk) -> Result<Option<Header>, Error> {
    let header = read::<Header>(disk, JOURNAL)?;
    if header.is_none() && disk.read(JOURNAL).map_err(|source| read_error(JOURNAL, source))?.is_some() {
        let reason = "checksum mismatch".to_owned();
        return Err(Error::Corrupt { path: JOURNAL.to_owned(), reason });
    }
    // The header is always written before the first attempt, so attempts without a header indicate
    // corruption. Creating a new journal would restart report numbering, and the servers would mark the
    // existing attempts as lost.
    if header.is_none() && !disk.list(ATTEMPTS).map_err(|source| read_error(ATTEMPTS, source))?.is_empty() {
        let reason = format!("the file is missing, but `{ATTEMPTS}` is not empty");
        return Err(Error::Corrupt { path: JOURNAL.to_owned(), reason });
    }
    Ok(header)
}

/// Reads a record. Returns `None` if the file is missing or torn.
fn read<R: Record>(disk: &impl Disk, path: &str) -> Result<Option<R>, Error> {
    let Some(bytes) = disk.read(path).map_err(|source| read_error(path, source))? else { return Ok(None) };
    match R::decode(&bytes) {
        Ok(record) => Ok(Some(record)),
        Err(record::Error::Torn) => Ok(None),
        Err(error) => Err(unsupported(path, error)),
    }
}

/// Reads a message and the ID of the boot that wrote it. Returns `None` if the file is missing or torn.
fn read_message<M: Message + Default>(disk: &impl Disk, path: &str) -> Result<Option<(String, M)>, Error> {
    let Some(bytes) = disk.read(path).map_err(|source| read_error(path, source))? else { return Ok(None) };
    match frame::decode(&bytes) {
        Ok((boot_id, body)) => {
            let message = M::decode(body).map_err(|error| unsupported(path, error))?;
            Ok(Some((boot_id.to_owned(), message)))
        }
        Err(frame::Error::Torn) => Ok(None),
        Err(frame::Error::Version(version)) => Err(unsupported(path, format!("format version {version}"))),
    }
}

fn remove(disk: &mut impl Disk, name: &str) -> Result<(), Error> {
    let dir = format!("{ATTEMPTS}/{name}");
    disk.remove(&dir).map_err(|source| Error::Write { path: dir.clone(), source })
}

/// Returns true for the files that the journal writes into an attempt's directory.
fn is_journal_file(file: &str) -> bool {
    [SPEC, STATE, END, FORGOTTEN].contains(&file.strip_suffix(".new").unwrap_or(file))
}

/// Reads an attempt from the journal. Returns `None` if it was never accepted, or if its spec is unreadable
/// and either was never synced or is no longer needed.
fn read_attempt(disk: &impl Disk, name: &str) -> Result<Option<JournalEntry>, Error> {
    let spec = path(name, SPEC);
    let forgotten = read::<Forgotten>(disk, &path(name, FORGOTTEN))?.map(|forgotten| forgotten.0);
    let found = read_message::<wire::Assignment>(disk, &spec)?;
    let Some((boot_id, assignment)) = found else {
        // A synced spec is durable before an executor sees the attempt, so any file written by an executor proves
        // that the spec was once complete. The journal's own files prove nothing: if the agent crashes before
        // the fsync, the next agent process can still read the spec from the page cache and record a result.
        let dir = format!("{ATTEMPTS}/{name}");
        let files = disk.list(&dir).map_err(|source| read_error(&dir, source))?;
        return match files.iter().find(|file| !is_journal_file(file)) {
            Some(file) if forgotten.is_none() => {
                let reason = format!("the file is incomplete, but the attempt already wrote `{file}`");
                Err(Error::Corrupt { path: spec, reason })
            }
            Some(_) | None => Ok(None),
        };
    };
    let assignment = assignment::from_proto(assignment).map_err(|error| unsupported(&spec, error))?;
    if assignment.name != name {
        return Err(unsupported(
            &spec,
            format!("it contains the assignment for a different attempt, {}", assignment.name),
        ));
    }
    let end = path(name, END);
    let end = match read_message::<wire::AttemptReport>(disk, &end)? {
        Some((_, written)) => {
            let update = report::update_from_proto(written.update);
            let update = update.map_err(|error| unsupported(&end, error))?;
            (written.attempt == assignment.attempt.0).then_some(update)
        }
        None => None,
    };
    let state = read(disk, &path(name, STATE))?.unwrap_or_default();
    Ok(Some(JournalEntry { assignment, boot_id, state, end, forgotten }))
}
