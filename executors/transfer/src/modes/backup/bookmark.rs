//! Keeps all attempts of a restore on one generation, although `latest` or a time may select another one meanwhile.
//!
//! Like the rest of a transfer's progress, the choice is kept at the destination: in a hidden file that is written
//! before the first restored file, and deleted after the last.

use std::fs::File;

use serde::{Deserialize, Serialize};

use super::short_hash;
use crate::error::{Error, Kind};
use crate::spec::{TransferSpec, location};
use crate::store::{Entry, Sink};
use crate::task;

const PREFIX: &str = ".berth-restore-";
/// The length in bytes above which a file is no bookmark.
const MAX_LEN: u64 = 1024;

#[derive(Debug, Serialize, Deserialize)]
struct Content {
    #[serde(rename = "restore")]
    restore: String,
    #[serde(rename = "generation")]
    generation: String,
}

/// The bookmark of one restore, whether or not it exists.
#[derive(Debug)]
pub(crate) struct Bookmark {
    /// Copies the destination to itself.
    destination: TransferSpec,
    path: String,
    /// Identifies the restore: all of its attempts, but not those of another run.
    restore: String,
}

pub(super) fn is_bookmark(entry: &Entry) -> bool {
    entry.path.starts_with(PREFIX) && !entry.path.contains('/')
}

impl Bookmark {
    pub(super) fn of(spec: &TransferSpec, selector: &str) -> Bookmark {
        // Restores of other files can share the destination.
        let options = &spec.options;
        let files = serde_json::json!([spec.from.trim_end_matches('/'), options.include, options.exclude]);
        let restore = serde_json::json!([selector, options.series, task::caller_key()]);

        let to = super::as_directory(&spec.to);
        Bookmark {
            destination: TransferSpec { from: to.clone(), to, ..spec.clone() },
            path: format!("{PREFIX}{}", short_hash(&files.to_string())),
            restore: short_hash(&restore.to_string()),
        }
    }

    pub(super) fn location(&self) -> String {
        format!("{}{}", self.destination.to, self.path)
    }

    fn find(&self) -> Result<Option<Entry>, Error> {
        match location::find_file(&self.destination, &Entry::at(self.path.clone().into())) {
            // A destination may accept files without showing them. Only a retry depends on the bookmark.
            Err(error) if error.kind == Kind::AccessDenied && task::attempt().is_none_or(|it| it == 1) => {
                Ok(None)
            }
            found => found,
        }
    }

    /// Returns the generation that an earlier attempt has begun to restore.
    pub(super) fn read(&self) -> Result<Option<String>, Error> {
        let Some(file) = self.find()?.filter(|file| (1..=MAX_LEN).contains(&file.size)) else {
            return Ok(None);
        };
        let mut bytes = super::manifest::buffer_of(file.size);
        if location::source(&self.destination)?.read(&file, 0, &mut bytes)?.is_none() {
            let message = format!("cannot restore to {}: another restore writes to it", self.destination.to);
            return Err(Error::new(Kind::Conflict, message));
        }

        let content = serde_json::from_slice::<Content>(&bytes).ok();
        Ok(content.filter(|content| content.restore == self.restore).map(|content| content.generation))
    }

    /// Writes the bookmark durably. `sink` is that of the restore, because this may create its directory.
    pub(super) fn write(&self, sink: &dyn Sink, generation: &str) -> Result<(), Error> {
        let content = Content { restore: self.restore.clone(), generation: generation.to_owned() };
        self.put(sink, &serde_json::to_vec(&content).expect("strings can be serialized"))
    }

    fn put(&self, sink: &dyn Sink, bytes: &[u8]) -> Result<(), Error> {
        let named = Entry::at(self.path.clone().into());
        let entry = Entry { size: bytes.len() as u64, version: super::random_id(), ..named };
        let existing = self.find()?;
        self.keeping_time(|| sink.put(&entry, bytes, existing.as_ref()))?;
        sink.sync()
    }

    /// Deletes the bookmark, or empties it if the credentials cannot delete.
    pub(super) fn remove(&self, sink: &dyn Sink) -> Result<(), Error> {
        let Some(file) = self.find()? else { return Ok(()) };
        match self.keeping_time(|| sink.remove(&file)) {
            Err(error) if super::retention::is_refusal(&error) => self.put(sink, b"\n"),
            removed => removed.and_then(|()| sink.sync()),
        }
    }

    /// Makes a change that leaves the modification time of a local destination as it is, if that is permitted.
    fn keeping_time<T>(&self, change: impl FnOnce() -> T) -> T {
        let dir = File::open(super::local_path(&self.destination.to));
        let before = dir.and_then(|dir| Ok((dir.metadata()?.modified()?, dir)));
        let result = change();
        if let Ok((time, dir)) = before {
            let _ = dir.set_modified(time);
        }
        result
    }
}
