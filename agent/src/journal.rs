//! What the agent knows across restarts.
//!
//! ```text
//! journal              id, cluster, epochs, term: synced before the agent acts on them
//! reported             the last acknowledged report: not synced
//! attempts/<name>/
//!   spec               the order, synced before anything runs; never changed
//!   state              since when it runs, and why it was asked to stop: not synced
//!   end                how it ended: not synced, because the executor can report it again
//!   forgotten          the server needs nothing more of it; the logs stay a while
//! ```
//! Files that are not synced survive the end of the process, but perhaps not a loss of power. After a loss of
//! power nothing runs any more: an attempt has ended as its executor reports, or with its node.
//!
//! A file with a wrong checksum counts as absent if a crash can have torn it. The agent does not start in two
//! cases: when no crash can have damaged the file, because it was synced before anything relied on it, and
//! when a file is whole and this release does not understand it.

use std::collections::BTreeSet;
use std::io;

use berth_proto::agent as wire;
use berth_proto::convert::{order, report};
use berth_shim::record::{self, Record};
use berth_types::command::AttemptUpdate;
use berth_types::id::{AttemptHandle, JournalId};
use berth_types::time::Timestamp;
use prost::Message;

pub use records::{State, StopCause};

use crate::disk::{Disk, Durability, NewDir};
use crate::protocol::{FolderPart, HighestFence, Order};
use records::{Forgotten, Head, Reported};

mod frame;
mod records;
#[cfg(test)]
mod tests;
pub mod traces;

/// The directory that holds the directories of attempts.
pub const ATTEMPTS: &str = "attempts";
/// The directory that holds the directories of volumes.
pub const VOLUMES: &str = "volumes";
/// The directory that holds the folders that came along with specs.
pub const UPLOADS: &str = "uploads";
/// The process has too many open files.
const EMFILE: i32 = 24;
/// The machine has too many open files.
const ENFILE: i32 = 23;
const JOURNAL: &str = "journal";
const REPORTED: &str = "reported";
const SPEC: &str = "spec";
const STATE: &str = "state";
const END: &str = "end";
const FORGOTTEN: &str = "forgotten";
/// The file that is written to test whether the disk accepts data.
const TRIAL: &str = "trial";
const TRIAL_BYTES: usize = 1 << 20;
/// The number of a report that was not sent yet.
const NOT_SENT: u64 = 0;

/// Why the journal cannot be used. The agent may do nothing without it, so the agent ends.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot read `{path}` in the agent's data directory")]
    Read {
        path: String,
        #[source]
        source: io::Error,
    },
    /// A file is whole, and this release does not understand it. If the agent ignored the file, it could
    /// start something a second time, or obey a former leader.
    #[error(
        "`{path}` in the agent's data directory is whole but not understood by this release ({why}): start the release that \
         wrote it, or, once nothing of this node runs any more, move the data directory aside and start anew"
    )]
    NotUnderstood { path: String, why: String },
    /// A file is damaged, and no crash can have done that. If the agent ignored the damage, it could start
    /// something a second time, or obey a former leader.
    #[error(
        "`{path}` in the agent's data directory is damaged, and not by a crash ({why}): look at the disk; once nothing of this \
         node runs any more, move the data directory aside and start anew"
    )]
    Damaged { path: String, why: String },
    #[error("cannot write `{path}` in the agent's data directory")]
    Write {
        path: String,
        #[source]
        source: io::Error,
    },
}

/// What the journal holds of an attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Kept {
    pub order: Order,
    /// The boot of the machine in which the agent took it on.
    pub boot_id: String,
    pub state: State,
    pub end: Option<AttemptUpdate>,
    /// Since when the server needs nothing more of it.
    pub forgotten: Option<Timestamp>,
}

/// The journal of one data directory.
#[derive(Debug)]
pub struct Journal<D> {
    disk: D,
    boot_id: String,
    id: JournalId,
    known: HighestFence,
    reported: u64,
}

/// Returns the id of the journal in a directory. Begins a journal with the id `fresh` if there is none.
///
/// # Errors
/// See [`Journal::open`].
pub fn identity(disk: &mut impl Disk, fresh: JournalId) -> Result<JournalId, Error> {
    if let Some(head) = read_head(disk)? {
        return Ok(head.id);
    }
    write_head(disk, &Head { id: fresh, known: HighestFence::default() })?;
    Ok(fresh)
}

impl<D: Disk> Journal<D> {
    /// Reads the journal in a directory, or begins one with the id `fresh`. Removes what is left of attempts
    /// whose spec was never complete, because nothing of them ran.
    ///
    /// # Errors
    /// The directory cannot be read or written, is damaged, or was written by a release that this one does
    /// not understand.
    pub fn open(mut disk: D, fresh: JournalId, boot_id: &str) -> Result<(Journal<D>, Vec<Kept>), Error> {
        let head = read_head(&disk)?;
        let begun = head.is_some();
        let head = head.unwrap_or(Head { id: fresh, known: HighestFence::default() });
        let reported = read::<Reported>(&disk, REPORTED)?.filter(|_| begun).map_or(0, |reported| reported.0);
        let mut attempts = Vec::new();
        for name in disk.list(ATTEMPTS).map_err(|source| failed_read(ATTEMPTS, source))? {
            match read_attempt(&disk, &name)? {
                Some(kept) => attempts.push(kept),
                // What is left only takes up space, and the next agent tries again.
                None => {
                    if let Err(error) = remove(&mut disk, &name) {
                        let error = &error as &dyn std::error::Error;
                        tracing::warn!(attempt = name, error, "what is left of an attempt cannot be removed");
                    }
                }
            }
        }
        let boot_id = boot_id.to_owned();
        let mut journal = Journal { disk, boot_id, id: head.id, known: head.known, reported };
        if !begun {
            journal.write_head()?;
        }
        Ok((journal, attempts))
    }

    pub fn id(&self) -> JournalId {
        self.id
    }

    pub fn boot_id(&self) -> &str {
        &self.boot_id
    }

    /// The highest fence that the agent has seen.
    pub fn known(&self) -> &HighestFence {
        &self.known
    }

    /// The number of the last acknowledged report.
    pub fn reported(&self) -> u64 {
        self.reported
    }

    /// Records the highest fence. It is durable when the call returns.
    ///
    /// # Errors
    /// The fence cannot be written. The journal then keeps the one before.
    pub fn learn(&mut self, known: HighestFence) -> Result<(), Error> {
        if self.known == known {
            return Ok(());
        }
        let before = std::mem::replace(&mut self.known, known);
        self.write_head().inspect_err(|_| self.known = before)
    }

    /// Records the number of the last acknowledged report.
    ///
    /// # Errors
    /// The journal cannot be written.
    pub fn note_reported(&mut self, up_to: u64) -> Result<(), Error> {
        self.reported = up_to;
        self.write(REPORTED, &Reported(up_to).encode())
    }

    /// Records new orders. All are durable when the call returns, so that their attempts can be started.
    ///
    /// # Errors
    /// The orders cannot be written. Then none of their attempts may be started.
    pub fn take_on(&mut self, orders: &[&Order]) -> Result<(), Error> {
        let dirs: Vec<NewDir> = orders
            .iter()
            .map(|order| NewDir {
                dir: format!("{ATTEMPTS}/{}", order.name),
                file: SPEC,
                bytes: frame::seal(&self.boot_id, &order::to_proto(order, u32::MAX).encode_to_vec()),
            })
            .collect();
        if dirs.is_empty() {
            return Ok(());
        }
        self.disk
            .create(&dirs)
            .map_err(|source| Error::Write { path: format!("{ATTEMPTS}/*/{SPEC}"), source })
    }

    /// Records since when an attempt runs, and why it was asked to stop.
    ///
    /// # Errors
    /// The journal cannot be written.
    pub fn note_state(&mut self, name: &str, state: &State) -> Result<(), Error> {
        self.write(&path(name, STATE), &state.encode())
    }

    /// Records how an attempt ended.
    ///
    /// # Errors
    /// The journal cannot be written.
    pub fn note_end(&mut self, name: &str, attempt: AttemptHandle, end: &AttemptUpdate) -> Result<(), Error> {
        let end = wire::AttemptReport {
            sequence: NOT_SENT,
            attempt: attempt.0,
            update: Some(report::update_to_proto(end)),
        };
        let bytes = frame::seal(&self.boot_id, &end.encode_to_vec());
        self.write(&path(name, END), &bytes)
    }

    /// Records that the server needs nothing more of an attempt.
    ///
    /// # Errors
    /// The journal cannot be written.
    pub fn note_forgotten(&mut self, name: &str, at: Timestamp) -> Result<(), Error> {
        self.write(&path(name, FORGOTTEN), &Forgotten(at).encode())
    }

    /// Tests the disk: writes as much as a few attempts need, and frees the space again.
    ///
    /// # Errors
    /// The disk does not accept the data.
    pub fn try_out(&mut self) -> io::Result<()> {
        let written = self.disk.write(TRIAL, &vec![b'x'; TRIAL_BYTES], Durability::Now);
        // An empty file stays, even if the disk did not accept all the data.
        let emptied = self.disk.write(TRIAL, b"", Durability::Now);
        written.and(emptied)
    }

    /// Removes the directory of an attempt. Its content is deleted later.
    ///
    /// # Errors
    /// The directory cannot be removed. The journal can still be used.
    pub fn remove(&mut self, name: &str) -> Result<(), Error> {
        remove(&mut self.disk, name)
    }

    /// Writes down a part of a folder. An attempt that needs it does not start if this fails, and says why.
    pub fn keep_folder(&mut self, part: FolderPart) {
        let dir = format!("{UPLOADS}/{}", part.name);
        let written = match part.part {
            0 => self.disk.create(&[NewDir { dir, file: "0", bytes: part.data.into() }]),
            place => self.disk.write(&format!("{dir}/{place}"), &part.data, Durability::Later),
        };
        if let Err(error) = written {
            tracing::warn!(folder = part.name, %error, "an uploaded folder cannot be written");
        }
    }

    /// Removes all folders that came along with specs but these.
    pub fn keep_folders(&mut self, folders: &BTreeSet<String>) {
        for folder in
            self.disk.list(UPLOADS).unwrap_or_default().iter().filter(|name| !folders.contains(*name))
        {
            if let Err(error) = self.disk.remove(&format!("{UPLOADS}/{folder}")) {
                tracing::warn!(folder, %error, "an uploaded folder cannot be deleted");
            }
        }
    }

    /// Removes all volumes but these. What cannot be removed now is tried again with the next whole set.
    pub fn keep_volumes(&mut self, volumes: &[String]) {
        let there = self.disk.list(VOLUMES).unwrap_or_default();
        for volume in there.iter().filter(|volume| !volumes.contains(volume)) {
            match self.disk.remove(&format!("{VOLUMES}/{volume}")) {
                Ok(()) => tracing::info!(volume, "the files of a volume are deleted"),
                Err(error) => tracing::warn!(volume, %error, "the files of a volume cannot be deleted"),
            }
        }
    }

    /// Returns the disk, so that a simulation can use it after a crash.
    pub fn into_disk(self) -> D {
        self.disk
    }

    #[cfg(test)]
    pub(crate) fn disk_mut(&mut self) -> &mut D {
        &mut self.disk
    }

    fn write_head(&mut self) -> Result<(), Error> {
        write_head(&mut self.disk, &Head { id: self.id, known: self.known })
    }

    /// Writes a file that need not be durable, because its content can be found out again. A full disk is
    /// therefore no error. Nor is an attempt without a directory: a full disk has refused it, and the
    /// supervisor learns of that later.
    fn write(&mut self, path: &str, bytes: &[u8]) -> Result<(), Error> {
        match self.disk.write(path, bytes, Durability::Later) {
            Err(source) if is_shortage(&source) => {
                tracing::warn!(path, %source, "the agent's journal cannot be written");
                Ok(())
            }
            Err(source) if source.kind() == io::ErrorKind::NotFound && path.starts_with(ATTEMPTS) => Ok(()),
            result => result.map_err(|source| Error::Write { path: path.to_owned(), source }),
        }
    }
}

fn write_head(disk: &mut impl Disk, head: &Head) -> Result<(), Error> {
    let written = disk.write(JOURNAL, &head.encode(), Durability::Now);
    written.map_err(|source| Error::Write { path: JOURNAL.to_owned(), source })
}

/// Returns true when a write failed because the disk or its quota is full.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Returns true when a write failed for want of space or file descriptors, which can become free again.
pub fn is_shortage(error: &io::Error) -> bool {
    is_full(error) || matches!(error.raw_os_error(), Some(EMFILE | ENFILE))
}

fn path(name: &str, file: &str) -> String {
    format!("{ATTEMPTS}/{name}/{file}")
}

fn failed_read(path: &str, source: io::Error) -> Error {
    Error::Read { path: path.to_owned(), source }
}

fn not_understood(path: &str, why: impl std::fmt::Display) -> Error {
    Error::NotUnderstood { path: path.to_owned(), why: why.to_string() }
}

/// Reads the head of the journal; `None` when the directory has no journal yet. A crash cannot tear this
/// file, because it is replaced only when its new content is on the disk.
fn read_head(disk: &impl Disk) -> Result<Option<Head>, Error> {
    let head = read::<Head>(disk, JOURNAL)?;
    if head.is_none() && disk.read(JOURNAL).map_err(|source| failed_read(JOURNAL, source))?.is_some() {
        let why = "its checksum is wrong".to_owned();
        return Err(Error::Damaged { path: JOURNAL.to_owned(), why });
    }
    // The file exists before the first attempt does. A new one would number reports from the start, and the
    // servers count the attempts of another journal as lost.
    if head.is_none() && !disk.list(ATTEMPTS).map_err(|source| failed_read(ATTEMPTS, source))?.is_empty() {
        let why = format!("it is not there, and yet there are attempts in `{ATTEMPTS}`");
        return Err(Error::Damaged { path: JOURNAL.to_owned(), why });
    }
    Ok(head)
}

/// Reads a record; `None` when the file does not exist or is torn.
fn read<R: Record>(disk: &impl Disk, path: &str) -> Result<Option<R>, Error> {
    let Some(bytes) = disk.read(path).map_err(|source| failed_read(path, source))? else { return Ok(None) };
    match R::decode(&bytes) {
        Ok(record) => Ok(Some(record)),
        Err(record::Error::Torn) => Ok(None),
        Err(error) => Err(not_understood(path, error)),
    }
}

/// Reads a message and the boot in which it was written; `None` when the file does not exist or is torn.
fn read_message<M: Message + Default>(disk: &impl Disk, path: &str) -> Result<Option<(String, M)>, Error> {
    let Some(bytes) = disk.read(path).map_err(|source| failed_read(path, source))? else { return Ok(None) };
    match frame::open(&bytes) {
        Ok((boot_id, body)) => {
            let message = M::decode(body).map_err(|error| not_understood(path, error))?;
            Ok(Some((boot_id.to_owned(), message)))
        }
        Err(frame::Error::Torn) => Ok(None),
        Err(frame::Error::Version(version)) => Err(not_understood(path, format!("its form is {version}"))),
    }
}

fn remove(disk: &mut impl Disk, name: &str) -> Result<(), Error> {
    let dir = format!("{ATTEMPTS}/{name}");
    disk.remove(&dir).map_err(|source| Error::Write { path: dir.clone(), source })
}

/// Returns true for the files that the journal writes into an attempt's directory.
fn is_own(file: &str) -> bool {
    [SPEC, STATE, END, FORGOTTEN].contains(&file.strip_suffix(".new").unwrap_or(file))
}

/// Reads an attempt; `None` when it was never taken on, or when it is forgotten and its spec cannot be read.
fn read_attempt(disk: &impl Disk, name: &str) -> Result<Option<Kept>, Error> {
    let spec = path(name, SPEC);
    let forgotten = read::<Forgotten>(disk, &path(name, FORGOTTEN))?.map(|forgotten| forgotten.0);
    let Some((boot_id, order)) = read_message::<wire::Order>(disk, &spec)? else {
        // The spec is on the disk before an executor learns of the attempt, so a file of an executor proves
        // that the spec was complete. The journal's own files prove nothing: if an agent dies before it has
        // synced the spec, the next agent can still read the spec, and records an end.
        let dir = format!("{ATTEMPTS}/{name}");
        let files = disk.list(&dir).map_err(|source| failed_read(&dir, source))?;
        return match files.iter().find(|file| !is_own(file)) {
            Some(file) if forgotten.is_none() => {
                let why = format!("it is not whole, and yet the attempt has left `{file}`");
                Err(Error::Damaged { path: spec, why })
            }
            Some(_) | None => Ok(None),
        };
    };
    let order = order::from_proto(order).map_err(|error| not_understood(&spec, error))?;
    if order.name != name {
        return Err(not_understood(&spec, format!("it is the order of {}", order.name)));
    }
    let end = path(name, END);
    let end = match read_message::<wire::AttemptReport>(disk, &end)? {
        Some((_, written)) => {
            let update = report::update_from_proto(written.update);
            let update = update.map_err(|error| not_understood(&end, error))?;
            (written.attempt == order.attempt.0).then_some(update)
        }
        None => None,
    };
    let state = read(disk, &path(name, STATE))?.unwrap_or_default();
    Ok(Some(Kept { order, boot_id, state, end, forgotten }))
}
