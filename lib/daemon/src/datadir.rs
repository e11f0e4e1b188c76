//! A data directory that belongs to one process at a time.

use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, Read as _, Seek as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

/// The lock file in the directory. It also holds the owner's process id, for people to read.
const LOCK_FILE: &str = "LOCK";
/// How long to wait for the lock. An agent that is killed while it starts a shim leaves the lock to that child
/// until the child executes its program.
const PATIENCE: Duration = Duration::from_secs(2);
/// How often the lock is tried meanwhile.
const TRY_EVERY: Duration = Duration::from_millis(10);

/// Why a data directory was not opened.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot create the data directory {}", path.display())]
    Create {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot lock the data directory {}", path.display())]
    Lock {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// Another live process has the directory.
    #[error(
        "the data directory {} is in use by {}. Stop that process, or give this one a directory of its own with --data-dir",
        path.display(),
        owner(*pid)
    )]
    InUse {
        path: PathBuf,
        /// The id of the other process; `None` if that process has not written it yet.
        pid: Option<u32>,
    },
}

fn owner(pid: Option<u32>) -> String {
    pid.map_or_else(|| "another process".to_owned(), |pid| format!("process {pid}"))
}

/// A directory that belongs to this process until the value is dropped or the process ends. The kernel holds
/// the lock (`flock`), so the lock also ends with a killed process.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    _lock: File,
}

impl DataDir {
    /// Creates the directory with mode 0700 if it is missing, and locks it.
    ///
    /// # Errors
    /// [`Error::InUse`] when another process has it, [`Error::Create`] and [`Error::Lock`] when the
    /// system refuses.
    pub fn open(path: impl Into<PathBuf>) -> Result<Self, Error> {
        let path = path.into();
        create_private(&path).map_err(|source| Error::Create { path: path.clone(), source })?;
        let failed = |source| Error::Lock { path: path.clone(), source };
        // Do not truncate on opening: until this process has the lock, the content belongs to the owner.
        let mut lock = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(path.join(LOCK_FILE))
            .map_err(failed)?;
        match lock_soon(&lock) {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                let mut text = String::new();
                // Best effort: the id only makes the message better.
                let pid = lock.read_to_string(&mut text).ok().and_then(|_| text.trim().parse().ok());
                return Err(Error::InUse { path, pid });
            }
            Err(TryLockError::Error(source)) => return Err(failed(source)),
        }
        lock.set_len(0).map_err(failed)?;
        lock.rewind().map_err(failed)?;
        writeln!(lock, "{}", std::process::id()).map_err(failed)?;
        Ok(Self { path, _lock: lock })
    }

    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The path of a file or directory inside. Nothing is created.
    #[must_use]
    pub fn join(&self, name: impl AsRef<Path>) -> PathBuf {
        self.path.join(name)
    }
}

/// Locks the file. Waits a little if another process has the lock.
fn lock_soon(file: &File) -> Result<(), TryLockError> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        match file.try_lock() {
            Err(TryLockError::WouldBlock) if Instant::now() < deadline => thread::sleep(TRY_EVERY),
            result => return result,
        }
    }
}

/// Creates `path` with access for its owner only; missing parents get the usual mode. An existing directory
/// stays as it is, with a warning if others can read it.
fn create_private(path: &Path) -> io::Result<()> {
    if let Some(parent) = path.parent().filter(|parent| !parent.as_os_str().is_empty()) {
        fs::create_dir_all(parent)?;
    }
    match DirBuilder::new().mode(0o700).create(path) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            let metadata = fs::metadata(path)?;
            if !metadata.is_dir() {
                return Err(io::ErrorKind::NotADirectory.into());
            }
            if metadata.permissions().mode() & 0o077 != 0 {
                tracing::warn!(path = %path.display(), "the data directory can be read by other users; chmod 700 closes it");
            }
            Ok(())
        }
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;
    use std::thread;
    use std::time::Duration;

    use super::{DataDir, Error};

    #[test]
    fn a_new_directory_is_for_its_owner_alone() {
        let home = tempfile::tempdir().unwrap();
        let data = DataDir::open(home.path().join("deep/data")).unwrap();
        let mode = fs::metadata(data.path()).unwrap().permissions().mode() & 0o777;
        assert_eq!(mode, 0o700);
    }

    #[test]
    fn a_second_owner_is_refused_and_told_the_pid_of_the_first() {
        let home = tempfile::tempdir().unwrap();
        let first = DataDir::open(home.path().join("data")).unwrap();
        let error = DataDir::open(first.path()).unwrap_err();
        assert!(matches!(error, Error::InUse { pid: Some(pid), .. } if pid == std::process::id()), "{error}");
        assert!(error.to_string().contains("--data-dir"), "{error}");
        drop(first);
        DataDir::open(home.path().join("data")).unwrap();
    }

    #[test]
    fn a_lock_that_a_killed_owner_left_to_a_child_for_a_moment_is_waited_for() {
        let home = tempfile::tempdir().unwrap();
        let killed = DataDir::open(home.path()).unwrap();
        // As after a fork: the lock belongs to the open file, and is there until the last copy is closed.
        let of_child = killed._lock.try_clone().unwrap();
        drop(killed);
        let child = thread::spawn(move || {
            thread::sleep(Duration::from_millis(200));
            drop(of_child);
        });
        DataDir::open(home.path()).unwrap();
        child.join().unwrap();
    }

    #[test]
    fn the_lock_file_a_dead_owner_left_is_no_obstacle() {
        let home = tempfile::tempdir().unwrap();
        fs::write(home.path().join("LOCK"), "4000000000 and some more text\n").unwrap();
        let data = DataDir::open(home.path()).unwrap();
        let text = fs::read_to_string(data.join("LOCK")).unwrap();
        assert_eq!(text, format!("{}\n", std::process::id()));
    }

    #[test]
    fn a_file_in_its_place_is_refused_by_name() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("data");
        fs::write(&path, "").unwrap();
        let error = DataDir::open(&path).unwrap_err();
        assert!(matches!(&error, Error::Create { path: named, .. } if *named == path), "{error}");
    }
}
