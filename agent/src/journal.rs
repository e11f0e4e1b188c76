//! The journal: agent state that persists across restarts (`docs/design/agent.md#the-journal`).
//!
//! ```text
//! journal              ID, cluster, epochs and term; fsynced before the agent acts on them
//! attempts.log         assignments, states, results and acknowledgments; fsynced before an assignment runs
//! occupant             whose tasks have run here; fsynced before an assignment changes that
//! attempts/<name>/     the executor's files
//!   assignment         only if it is too large for the log; fsynced
//!   result             only if it is too large for the log; not fsynced, because the executor can report it again
//! ```
//! Unsynced records survive a process crash, but may be lost in a power failure. A power failure also
//! kills every attempt, so each one then gets the result that its executor reports, or counts as lost.
//!
//! A record with a bad checksum is treated as missing if a crash could have torn it. The agent refuses to start
//! if one is corrupt although it was fsynced before anything depended on it, or if an intact one has a
//! format that this release does not support.
//!
//! An *assignment* is the leader's instruction to run an attempt, which is one execution of a task. Tasks
//! outlive the agent, so a restarted agent replays the log to adopt them and to avoid starting any twice. An
//! attempt's records follow this order:
//!
//! 1. `Accepted`, before it starts.
//! 2. `Progressed`, when it starts, restarts or is told to stop.
//! 3. `Ended`, with its result.
//! 4. `Forgotten`, when the servers no longer track it. Its directory stays, so that its logs can be read.
//! 5. `Removed`, when the directory is deleted. The next compaction rewrites the log without the attempt.

use std::collections::BTreeSet;
use std::io;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use berth_proto::agent as wire;
use berth_proto::convert::{assignment, report};
use berth_shim::log::LOG_DIR;
use berth_shim::record::{self, Record};
use berth_types::assignment::TenantKey;
use berth_types::command::AttemptUpdate;
use berth_types::id::{AttemptHandle, JournalId};
use berth_types::model::Occupant;
use berth_types::time::Timestamp;
use prost::Message;

pub use records::{RestartState, State, StopCause};

use crate::disk::{Disk, Durability, NewDir, VOLUMES};
use crate::protocol::{Assignment, HighestFence, Intent};
use log::{Change, Contents, LoggedAttempt, Payload};
use records::Header;

mod log;
mod records;
#[cfg(test)]
mod tests;
pub mod traces;

/// Parent of the attempt directories.
pub const ATTEMPTS: &str = "attempts";
/// The directory of the run directories, unless they are on a shared file system.
pub(crate) const RUNS: &str = "runs";
/// The directory of cached Python environments.
pub const VENVS: &str = "venvs";
/// The cache of the images that the sandbox runs.
pub const LAYERS: &str = "layers";
/// Parent of the directories that users uploaded along with their job specs.
pub const UPLOADS: &str = "uploads";
/// The file in the directory of a service's attempt that holds the digest of its image.
pub(crate) const IMAGE_DIGEST: &str = "image-digest";
/// Per-process limit on open files reached.
const EMFILE: i32 = 24;
/// System-wide limit on open files reached.
const ENFILE: i32 = 23;
const JOURNAL: &str = "journal";
const LOG: &str = "attempts.log";
const OCCUPANT: &str = "occupant";
const ASSIGNMENT: &str = "assignment";
const RESULT: &str = "result";
/// The size of the largest assignment that is stored in the log itself.
const INLINE_ASSIGNMENT_BYTES_MAX: usize = 4 << 10;
/// The size of the largest result that is stored in the log itself. It is lower, because a result file needs no fsync.
const INLINE_RESULT_BYTES_MAX: usize = 1 << 10;
/// The log grows by at least this much between two compactions.
const GROWTH_BYTES_MIN: usize = 1 << 20;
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
    occupant: Occupant,
    /// What the disk has. It differs from `occupant` after a failed write.
    stored_occupant: Occupant,
    /// The attempts that have been accepted and not removed.
    names: BTreeSet<String>,
    bytes_until_compaction: usize,
    /// False if the log may have records of removed attempts.
    is_purged: bool,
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
    /// Opens the journal on `disk`, or creates one with `new_id`. Removes attempts whose assignment was never fully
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
        let header = match read_header(&disk)? {
            Some(header) => header,
            None => {
                let header = Header::new(new_id);
                write_header(&mut disk, &header)?;
                header
            }
        };

        let contents = read_log(&disk)?;
        let dirs = list_attempts(&disk)?;
        let mut entries = read_entries(&disk, &contents, &dirs)?;
        // Only a power failure can lose a directory. If one from the current boot is missing, the agent
        // removed it on purpose, although a full disk may have prevented the `Removed` record. Drop such
        // attempts.
        entries.retain(|entry| entry.boot_id != boot_id || dirs.contains(&entry.assignment.name));

        // A directory without an assignment is normally left from a crash in `persist_assignments`. Rule out
        // corruption before changing anything on the disk.
        let mut names: BTreeSet<String> = entries.iter().map(|entry| entry.assignment.name.clone()).collect();
        let unassigned: Vec<String> = dirs.difference(&names).cloned().collect();
        for name in &unassigned {
            check_discardable(&disk, &contents, name)?;
        }

        // A power failure can lose a directory in which nothing was synced.
        let missing: Vec<String> = names.difference(&dirs).map(|name| attempt_dir(name)).collect();
        tolerate_shortage(ATTEMPTS, disk.create_empty(&missing))?;

        for name in unassigned {
            // The directory only wastes space, and the next startup tries again.
            if let Err(error) = disk.remove(&attempt_dir(&name)) {
                tracing::warn!(attempt = name.as_str(), %error, "cannot remove the attempt directory");
                names.insert(name);
            }
        }

        let stored_occupant = read_occupant(&disk)?;
        let earlier =
            if stored_occupant == Occupant::Nobody { occupant_by_files(&disk)? } else { stored_occupant };
        let occupant = with_tenants_of(earlier, entries.iter().map(|entry| &entry.assignment));
        let mut journal = Journal {
            disk,
            occupant,
            stored_occupant,
            boot_id: boot_id.to_owned(),
            header,
            reported: contents.reported,
            names,
            bytes_until_compaction: GROWTH_BYTES_MIN,
            is_purged: false,
        };
        tolerate_shortage(OCCUPANT, journal.store_occupant())?;
        if !contents.attempts.is_empty() {
            tolerate_shortage(LOG, journal.compact(contents))?;
        }
        Ok((journal, entries))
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

    /// Returns whose tasks have run with this data directory.
    pub fn occupant(&self) -> Occupant {
        self.occupant
    }

    /// Records that the files of the only tenant are gone.
    ///
    /// # Errors
    /// Returns an error if the journal cannot be written.
    pub fn vacate(&mut self) -> Result<(), Error> {
        self.occupant = Occupant::Nobody;
        tolerate_shortage(OCCUPANT, self.store_occupant())
    }

    fn store_occupant(&mut self) -> io::Result<()> {
        if self.stored_occupant != self.occupant {
            self.disk.write(OCCUPANT, self.occupant.to_string().as_bytes(), Durability::Synced)?;
            self.stored_occupant = self.occupant;
        }
        Ok(())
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
        self.record(&Change::Acknowledged { up_to })
    }

    /// Records new assignments so that none can start twice, even after a power failure. Their attempts may start once this returns.
    ///
    /// # Errors
    /// Returns an error if the assignments cannot be written. None of the attempts may then be started.
    pub fn persist_assignments(&mut self, assignments: &[&Assignment]) -> Result<(), Error> {
        self.occupant = with_tenants_of(self.occupant, assignments.iter().copied());
        self.store_occupant().map_err(|source| write_error(OCCUPANT, source))?;

        let mut lines = Vec::new();
        let mut empty_dirs = Vec::new();
        let mut dirs_with_file = Vec::new();

        for accepted in assignments {
            let dir = attempt_dir(&accepted.name);
            let bytes = assignment::to_proto(accepted, u32::MAX).encode_to_vec();
            let assignment = if bytes.len() <= INLINE_ASSIGNMENT_BYTES_MAX {
                empty_dirs.push(dir);
                Payload::Base64(BASE64.encode(bytes))
            } else {
                let crc = crc32c::crc32c(&bytes);
                dirs_with_file.push(NewDir { dir, file: ASSIGNMENT, bytes });
                Payload::File { crc }
            };

            let name = accepted.name.clone();
            Change::Accepted { name, boot_id: self.boot_id.clone(), assignment }.encode_into(&mut lines);
        }

        // Create the directories and files first, so that a durable record never refers to an incomplete
        // file.
        self.disk.create_empty(&empty_dirs).map_err(|source| write_error(ATTEMPTS, source))?;
        if !dirs_with_file.is_empty() {
            self.disk
                .create(&dirs_with_file, Durability::Synced)
                .map_err(|source| write_error(ATTEMPTS, source))?;
        }

        self.append(&lines, Durability::Synced).map_err(|source| write_error(LOG, source))?;
        self.names.extend(assignments.iter().map(|accepted| accepted.name.clone()));
        Ok(())
    }

    /// Records an attempt's start time and stop cause.
    ///
    /// # Errors
    /// Returns an error if the journal cannot be written.
    pub fn record_state(&mut self, name: &str, state: &State) -> Result<(), Error> {
        self.record(&Change::Progressed { name: name.to_owned(), state: *state })
    }

    /// Discards the files of an attempt's last process, except for its log, and records that the next one starts. That needs
    /// no fsync, because nothing is restarted after a reboot.
    ///
    /// # Errors
    /// Returns an error if either fails. The process must then not be started.
    pub fn prepare_restart(&mut self, name: &str, state: &State) -> io::Result<()> {
        for file in self.disk.list(&attempt_dir(name))? {
            if ![ASSIGNMENT, IMAGE_DIGEST, LOG_DIR].contains(&file.as_str()) {
                self.disk.remove(&path(name, &file))?;
            }
        }

        let mut line = Vec::new();
        Change::Progressed { name: name.to_owned(), state: *state }.encode_into(&mut line);
        self.append(&line, Durability::Buffered)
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
        let bytes = end.encode_to_vec();

        let result = if bytes.len() <= INLINE_RESULT_BYTES_MAX {
            Payload::Base64(BASE64.encode(bytes))
        } else {
            let file = path(name, RESULT);
            match self.disk.write(&file, &bytes, Durability::Buffered) {
                // The attempt was rejected because the disk was full, and the supervisor does not know yet.
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
                written => tolerate_shortage(&file, written)?,
            }
            Payload::File { crc: crc32c::crc32c(&bytes) }
        };
        self.record(&Change::Ended { name: name.to_owned(), result })
    }

    /// Records that the server no longer tracks an attempt.
    ///
    /// # Errors
    /// Returns an error if the journal cannot be written.
    pub fn record_forgotten(&mut self, name: &str, at: Timestamp) -> Result<(), Error> {
        self.record(&Change::Forgotten { name: name.to_owned(), at })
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

    /// Removes an attempt's directory. The contents are deleted in the background, and its records by the next compaction.
    ///
    /// # Errors
    /// Returns an error if the directory cannot be removed. The journal remains usable.
    pub fn remove(&mut self, name: &str) -> Result<(), Error> {
        let dir = attempt_dir(name);
        self.disk.remove(&dir).map_err(|source| write_error(&dir, source))?;

        self.names.remove(name);
        self.is_purged = false;
        self.record(&Change::Removed { name: name.to_owned() })
    }

    /// Durably deletes the records of all removed attempts.
    ///
    /// # Errors
    /// Returns an error if the log cannot be replaced, also if the disk is merely full.
    pub fn purge(&mut self) -> Result<(), Error> {
        if self.is_purged {
            return Ok(());
        }

        let contents = read_log(&self.disk)?;
        self.compact(contents).map_err(|source| write_error(LOG, source))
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
        let existing = match self.disk.list(VOLUMES) {
            Ok(existing) => existing,
            Err(error) => return tracing::warn!(%error, "cannot list the volumes"),
        };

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

    /// Appends a change without fsync, and compacts the log if that is due.
    fn record(&mut self, change: &Change) -> Result<(), Error> {
        let mut line = Vec::new();
        change.encode_into(&mut line);
        tolerate_shortage(LOG, self.append(&line, Durability::Buffered))?;
        if self.bytes_until_compaction > 0 {
            return Ok(());
        }

        match read_log(&self.disk) {
            Err(Error::Read { source, .. }) if is_resource_exhausted(&source) => Ok(()),
            contents => tolerate_shortage(LOG, self.compact(contents?)),
        }
    }

    fn append(&mut self, lines: &[u8], durability: Durability) -> io::Result<()> {
        self.disk.append(LOG, lines, durability)?;
        self.bytes_until_compaction = self.bytes_until_compaction.saturating_sub(lines.len());
        Ok(())
    }

    /// Replaces the log with one that lacks the removed attempts. If the disk is full, the old one stays in use.
    fn compact(&mut self, mut contents: Contents) -> io::Result<()> {
        contents.attempts.retain(|name, _| self.names.contains(name));
        let lines = contents.encode();
        self.bytes_until_compaction = lines.len().max(GROWTH_BYTES_MIN);

        // Make the removals of directories durable before dropping their records. Otherwise a power failure
        // could bring back a directory that has no assignment, which `check_discardable` would take for
        // corruption.
        self.disk.sync_dir(ATTEMPTS)?;
        self.disk.write(LOG, &lines, Durability::Synced)?;
        self.is_purged = true;
        Ok(())
    }
}

fn read_occupant(disk: &impl Disk) -> Result<Occupant, Error> {
    let bytes = disk.read(OCCUPANT).map_err(|source| Error::Read { path: OCCUPANT.to_owned(), source })?;
    Ok(bytes.map_or(Occupant::Nobody, |bytes| Occupant::parse(&String::from_utf8_lossy(&bytes))))
}

/// Returns whose files a data directory has. One of feature level 1 has no record of its occupant.
fn occupant_by_files(disk: &impl Disk) -> Result<Occupant, Error> {
    let mut occupant = Occupant::Nobody;
    for dir in [RUNS, UPLOADS, VENVS] {
        let names = disk.list(dir).map_err(|source| Error::Read { path: dir.to_owned(), source })?;
        for owner in names.iter().filter_map(|name| TenantKey::of_entry(name)) {
            occupant = occupant.with(owner.id);
        }
    }
    Ok(occupant)
}

fn with_tenants_of<'a>(occupant: Occupant, assignments: impl Iterator<Item = &'a Assignment>) -> Occupant {
    assignments.fold(occupant, |occupant, assignment| match &assignment.intent {
        Intent::Start(launch) => occupant.with(launch.labels.tenant_id),
        Intent::Stop { .. } => occupant,
    })
}

/// Ignores a lack of space or file descriptors, for a write that the agent can do without.
fn tolerate_shortage(path: &str, written: io::Result<()>) -> Result<(), Error> {
    match written {
        Err(source) if is_resource_exhausted(&source) => {
            tracing::warn!(path, %source, "cannot write the agent's journal");
            Ok(())
        }
        written => written.map_err(|source| write_error(path, source)),
    }
}

fn write_header(disk: &mut impl Disk, header: &Header) -> Result<(), Error> {
    let written = disk.write(JOURNAL, &header.encode(), Durability::Synced);
    written.map_err(|source| write_error(JOURNAL, source))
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

fn attempt_dir(name: &str) -> String {
    format!("{ATTEMPTS}/{name}")
}

fn write_error(path: &str, source: io::Error) -> Error {
    Error::Write { path: path.to_owned(), source }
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
    if let Some(bytes) = read(disk, JOURNAL)? {
        return match Header::decode(&bytes) {
            Ok(header) => Ok(Some(header)),
            Err(record::Error::Torn) => {
                Err(Error::Corrupt { path: JOURNAL.to_owned(), reason: "checksum mismatch".to_owned() })
            }
            Err(error) => Err(unsupported(JOURNAL, error)),
        };
    }

    // The header is always written before the first attempt, so attempts without a header indicate
    // corruption. Creating a new journal would restart report numbering, and the servers would mark the
    // existing attempts as lost.
    if !list_attempts(disk)?.is_empty() || read(disk, LOG)?.is_some() {
        let reason = "the file is missing, but attempts have been recorded".to_owned();
        return Err(Error::Corrupt { path: JOURNAL.to_owned(), reason });
    }
    Ok(None)
}

fn read(disk: &impl Disk, path: &str) -> Result<Option<Vec<u8>>, Error> {
    disk.read(path).map_err(|source| read_error(path, source))
}

fn read_log(disk: &impl Disk) -> Result<Contents, Error> {
    let lines = read(disk, LOG)?.unwrap_or_default();
    Contents::decode(&lines).map_err(|_| unsupported(LOG, "it has an unknown kind of record"))
}

fn list_attempts(disk: &impl Disk) -> Result<BTreeSet<String>, Error> {
    let names = disk.list(ATTEMPTS).map_err(|source| read_error(ATTEMPTS, source))?;
    Ok(names.into_iter().collect())
}

/// Returns the attempts that have an intact assignment and have not been removed. `dirs` are the existing directories.
fn read_entries(
    disk: &impl Disk,
    contents: &Contents,
    dirs: &BTreeSet<String>,
) -> Result<Vec<JournalEntry>, Error> {
    let mut entries = Vec::new();
    for (name, logged) in &contents.attempts {
        // A power failure can undo the removal of a directory, which then has to be repeated.
        if !logged.is_removed || dirs.contains(name) {
            entries.extend(read_entry(disk, name, logged)?);
        }
    }
    Ok(entries)
}

fn read_entry(disk: &impl Disk, name: &str, logged: &LoggedAttempt) -> Result<Option<JournalEntry>, Error> {
    let Some((boot_id, payload)) = &logged.accepted else { return Ok(None) };
    let Some(message) = read_message::<wire::Assignment>(disk, payload, &path(name, ASSIGNMENT))? else {
        return Ok(None);
    };
    let assignment = assignment::from_proto(message).map_err(|error| unsupported(LOG, error))?;
    if assignment.name != name {
        return Err(unsupported(LOG, format!("attempt {name} has the assignment of {}", assignment.name)));
    }

    let mut end = None;
    if let Some(payload) = &logged.result
        && let Some(result) = read_message::<wire::AttemptReport>(disk, payload, &path(name, RESULT))?
        && result.attempt == assignment.attempt.0
    {
        end = Some(report::update_from_proto(result.update).map_err(|error| unsupported(LOG, error))?);
    }

    let state = logged.state.unwrap_or_default();
    Ok(Some(JournalEntry { assignment, boot_id: boot_id.clone(), state, end, forgotten: logged.forgotten }))
}

/// Decodes a payload. Returns `None` if it is stored in `file`, and that is missing or torn.
fn read_message<M: Message + Default>(
    disk: &impl Disk,
    payload: &Payload,
    file: &str,
) -> Result<Option<M>, Error> {
    let bytes = match payload {
        Payload::Base64(text) => BASE64.decode(text).map_err(|error| unsupported(LOG, error))?,
        Payload::File { crc } => match read(disk, file)? {
            Some(bytes) if crc32c::crc32c(&bytes) == *crc => bytes,
            Some(_) | None => return Ok(None),
        },
    };
    M::decode(bytes.as_slice()).map(Some).map_err(|error| unsupported(LOG, error))
}

/// Checks that the attempt of a directory without an assignment either never started or is no longer needed.
fn check_discardable(disk: &impl Disk, contents: &Contents, name: &str) -> Result<(), Error> {
    if contents.attempts.get(name).is_some_and(|logged| logged.forgotten.is_some()) {
        return Ok(());
    }

    // An assignment is fsynced before an executor sees it. Any file other than the journal's own therefore
    // proves that the attempt was started, and that its assignment was damaged later instead of torn by a
    // crash.
    let dir = attempt_dir(name);
    for file in disk.list(&dir).map_err(|source| read_error(&dir, source))? {
        if ![ASSIGNMENT, RESULT].contains(&file.trim_end_matches(".new")) {
            let reason = format!("attempt {name} has no intact assignment, but already wrote `{file}`");
            return Err(Error::Corrupt { path: LOG.to_owned(), reason });
        }
    }
    Ok(())
}
