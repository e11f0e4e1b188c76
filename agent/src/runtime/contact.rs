//! The file with the time of the last contact with the servers. Shims read it, and so does the agent after a restart.
//!
//! The file is in memory: the agent must be able to note contact while the disk does not answer, or tasks
//! would be stopped because of the disk.

use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use berth_shim::record::{Contact, Record};
use berth_types::id::JournalId;

use crate::clock::Boot;

/// A directory whose files are in memory.
const MEMORY: &str = "/dev/shm";

#[derive(Debug)]
pub(super) struct ContactFile {
    path: PathBuf,
    boot_id: String,
}

impl ContactFile {
    /// Opens the file, or makes one without a contact. On a machine without files in memory, it is in the
    /// data directory.
    pub(super) fn open(journal: JournalId, data_dir: &Path, boot_id: &str) -> ContactFile {
        let places = [Path::new(MEMORY).join(format!("berth-{journal}")), data_dir.join("contact")];
        let usable = |path: &PathBuf| open(path).is_ok();
        let path = places.iter().find(|path| usable(path)).unwrap_or(&places[1]).clone();
        ContactFile { path, boot_id: boot_id.to_owned() }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the last contact, if there was one since the machine started.
    pub(super) fn read(&self) -> Option<Boot> {
        let contact = Contact::read(&self.path).ok().flatten()?;
        (contact.boot_id == self.boot_id).then_some(Boot(contact.at_ms))
    }

    /// Writes a contact. A reader that sees an incomplete one reads again.
    pub(super) fn note(&self, at: Boot) {
        let bytes = Contact { at_ms: at.0, boot_id: self.boot_id.clone() }.encode();
        let written = open(&self.path).and_then(|file| {
            file.write_all_at(&bytes, 0)?;
            file.set_len(u64::try_from(bytes.len()).map_err(io::Error::other)?)
        });
        if let Err(error) = written {
            let path = self.path.display();
            tracing::error!(%path, %error, "attempts cannot be told that there is contact, and may be stopped");
        }
    }

    /// Removes the file. Nothing of the agent may run any more.
    pub(super) fn remove(&self) {
        // A file that stays uses a few bytes until the next boot.
        let _ = fs::remove_file(&self.path);
    }
}

fn open(path: &Path) -> io::Result<fs::File> {
    OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_agent_of_the_same_boot_finds_the_last_contact() {
        let dir = tempfile::tempdir().unwrap();
        let journal = JournalId(u128::from(std::process::id()) << 64 | 0xc0417ac7);
        let file = ContactFile::open(journal, dir.path(), "this boot");
        assert_eq!(file.read(), None);
        for at in [Boot(1_234_567), Boot(99)] {
            file.note(at);
            assert_eq!(ContactFile::open(journal, dir.path(), "this boot").read(), Some(at));
        }
        assert_eq!(ContactFile::open(journal, dir.path(), "another boot").read(), None);
        file.remove();
        assert!(!file.path().exists());
    }
}
