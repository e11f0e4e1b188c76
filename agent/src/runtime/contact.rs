//! The file that stores the time of the last contact with the servers. Shims read it, and so does the agent
//! after a restart.
//!
//! It lives on tmpfs, so that a hung disk cannot block updates and cause tasks to be stopped as disconnected.

use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use berth_shim::fault;
use berth_shim::record::{Contact, Record};
use berth_types::id::JournalId;

use crate::supervisor::Input;

const TMPFS_DIR: &str = "/dev/shm";

#[derive(Debug)]
pub(super) struct ContactFile {
    path: PathBuf,
    boot_id: String,
    /// Why the latest write failed.
    problem: Option<String>,
}

impl ContactFile {
    /// Opens the file, or creates an empty one. Falls back to the data directory if `/dev/shm` is
    /// unavailable.
    pub(super) fn open(journal: JournalId, data_dir: &Path, boot_id: &str) -> ContactFile {
        // The name has the journal's ID, so that an agent with a new journal cannot thaw attempts that it does not know.
        let in_memory = Path::new(TMPFS_DIR).join(format!("berth-{journal}"));
        // A node error must not move the file, because running shims have its path.
        let path = match fault::if_available(open(&in_memory)) {
            Ok(Some(_)) | Err(_) => in_memory,
            Ok(None) => data_dir.join(format!("contact-{journal}")),
        };
        ContactFile { path, boot_id: boot_id.to_owned(), problem: None }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the last contact during the current boot, if any.
    pub(super) fn read(&self) -> io::Result<Option<Contact>> {
        let contact = fault::retry(|| Contact::find(&self.path))?;
        Ok(contact.filter(|contact| contact.boot_id == self.boot_id))
    }

    /// Records the latest contact with the servers. The write is not atomic, so readers retry if
    /// they see a partial write. Returns an input for the supervisor if writes have begun or ceased to fail.
    pub(super) fn write(&mut self, contact: &Contact) -> Option<Input> {
        let bytes = contact.encode();
        let written = open(&self.path).and_then(|file| {
            file.write_all_at(&bytes, 0)?;
            file.set_len(u64::try_from(bytes.len()).map_err(io::Error::other)?)
        });
        let problem = written.err().map(|error| {
            format!(
                "cannot write {}, without which tasks are frozen or stopped: {error}",
                self.path.display()
            )
        });
        if problem == self.problem {
            return None;
        }

        self.problem.clone_from(&problem);
        Some(Input::ContactProblem(problem))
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
        let mut file = ContactFile::open(journal, dir.path(), "this boot");
        assert_eq!(file.read().unwrap(), None);
        for at_ms in [1_234_567, 99] {
            let contact = Contact::new(at_ms, "this boot".to_owned());
            file.write(&contact);
            assert_eq!(ContactFile::open(journal, dir.path(), "this boot").read().unwrap(), Some(contact));
        }
        assert_eq!(ContactFile::open(journal, dir.path(), "another boot").read().unwrap(), None);
        file.remove();
        assert!(!file.path().exists());
    }

    #[test]
    fn supervisor_learns_when_writes_begin_and_cease_to_fail() {
        let dir = tempfile::tempdir().unwrap();
        let contact = Contact::new(1, "boot".to_owned());
        let mut file = ContactFile { path: "/dev/full".into(), boot_id: "boot".to_owned(), problem: None };

        let Some(Input::ContactProblem(Some(problem))) = file.write(&contact) else { panic!("no problem") };
        assert!(problem.contains("/dev/full") && problem.contains("No space left"), "{problem}");
        assert_eq!(file.write(&contact), None);

        file.path = dir.path().join("contact");
        assert_eq!(file.write(&contact), Some(Input::ContactProblem(None)));
        assert_eq!(file.write(&contact), None);
    }
}
