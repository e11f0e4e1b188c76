//! The file that stores the time of the last contact with the servers. Shims read it, and so does the agent
//! after a restart.
//!
//! It lives on tmpfs, so that a hung disk cannot block updates and cause tasks to be stopped as disconnected.

use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use berth_shim::record::{Contact, Record};
use berth_types::id::JournalId;

const TMPFS_DIR: &str = "/dev/shm";

#[derive(Debug)]
pub(super) struct ContactFile {
    path: PathBuf,
    boot_id: String,
}

impl ContactFile {
    /// Opens the file, or creates an empty one. Falls back to the data directory if `/dev/shm` is
    /// unavailable.
    pub(super) fn open(journal: JournalId, data_dir: &Path, boot_id: &str) -> ContactFile {
        // The name has the journal's ID, so that an agent with a new journal cannot thaw attempts that it does not know.
        let candidates = [
            Path::new(TMPFS_DIR).join(format!("berth-{journal}")),
            data_dir.join(format!("contact-{journal}")),
        ];
        let usable = |path: &PathBuf| open(path).is_ok();
        let path = candidates.iter().find(|path| usable(path)).unwrap_or(&candidates[1]).clone();
        ContactFile { path, boot_id: boot_id.to_owned() }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the last contact during the current boot, if any.
    pub(super) fn read(&self) -> Option<Contact> {
        let contact = Contact::read(&self.path).unwrap_or_else(|error| {
            tracing::warn!(path = %self.path.display(), %error, "cannot read the contact file");
            None
        })?;
        (contact.boot_id == self.boot_id).then_some(contact)
    }

    /// Records the latest contact with the servers. The write is not atomic, so readers retry if
    /// they see a partial write.
    pub(super) fn write(&self, contact: &Contact) {
        let bytes = contact.encode();
        let written = open(&self.path).and_then(|file| {
            file.write_all_at(&bytes, 0)?;
            file.set_len(u64::try_from(bytes.len()).map_err(io::Error::other)?)
        });
        if let Err(error) = written {
            let path = self.path.display();
            tracing::error!(%path, %error, "cannot update the contact file; attempts may be stopped as disconnected");
        }
    }

    /// Removes the file. All attempts must have stopped.
    pub(super) fn remove(&self) {
        // Ignore errors: a leftover file only wastes a few bytes until the next reboot.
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
    fn last_contact_survives_restart_within_same_boot() {
        let dir = tempfile::tempdir().unwrap();
        let journal = JournalId(u128::from(std::process::id()) << 64 | 0xc0417ac7);
        let file = ContactFile::open(journal, dir.path(), "this boot");
        assert_eq!(file.read(), None);
        for at_ms in [1_234_567, 99] {
            let contact = Contact::new(at_ms, "this boot".to_owned());
            file.write(&contact);
            assert_eq!(ContactFile::open(journal, dir.path(), "this boot").read(), Some(contact));
        }
        assert_eq!(ContactFile::open(journal, dir.path(), "another boot").read(), None);
        file.remove();
        assert!(!file.path().exists());
    }
}
