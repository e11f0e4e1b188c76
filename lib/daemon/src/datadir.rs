//! A data directory, locked exclusively by one process with flock(2).

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Read as _, Seek as _, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

/// The name of the lock file. It contains the owner's PID for diagnostics.
const LOCK_FILE: &str = "LOCK";
/// How long to wait for the lock. Waiting is needed because, if an agent is killed while spawning a child
/// process, the child holds the inherited lock until it calls exec.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval between attempts to take the lock.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// An error opening a data directory.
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
    /// Another process holds the lock.
    #[error(
        "the data directory {} is in use by {}; stop that process, or choose another directory with \
         --data-dir",
        path.display(),
        owner(*pid)
    )]
    InUse {
        path: PathBuf,
        /// The owner's PID, or `None` if it has not been written yet.
        pid: Option<u32>,
    },
}

fn owner(pid: Option<u32>) -> String {
    pid.map_or_else(|| "another process".to_owned(), |pid| format!("process {pid}"))
}

/// An exclusively locked directory. The lock is released when this value is dropped or the process exits,
/// even if it is killed.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    _lock: File,
}

impl DataDir {
    /// Creates the directory with mode 0700 if it is missing, and locks it.
    ///
    /// # Errors
    /// Returns [`Error::InUse`] if another process holds the lock, and [`Error::Create`] or [`Error::Lock`]
    /// on I/O errors.
    pub fn open(path: impl Into<PathBuf>) -> Result<Self, Error> {
        let path = path.into();
        create_private(&path).map_err(|source| Error::Create { path: path.clone(), source })?;
        let failed = |source| Error::Lock { path: path.clone(), source };

        // Do not truncate yet: until the lock is acquired, the contents belong to the current owner.
        let mut lock = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(path.join(LOCK_FILE))
            .map_err(failed)?;

        match lock_with_timeout(&lock) {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(Error::InUse { path, pid: read_pid(&mut lock) }),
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

    /// Returns the path of an entry in the directory, without creating it.
    #[must_use]
    pub fn join(&self, name: impl AsRef<Path>) -> PathBuf {
        self.path.join(name)
    }
}

/// Returns true if the process that last used a data directory has released it.
#[must_use]
pub fn is_released(path: &Path) -> bool {
    File::open(path.join(LOCK_FILE)).is_ok_and(|lock| lock.try_lock_shared().is_ok())
}

/// Reads the owner's PID from the lock file. A failure is ignored, because the PID only improves an error message.
fn read_pid(lock: &mut File) -> Option<u32> {
    let mut text = String::new();
    lock.read_to_string(&mut text).ok()?;
    text.trim().parse().ok()
}

/// Locks the file, retrying for up to [`LOCK_TIMEOUT`].
fn lock_with_timeout(file: &File) -> Result<(), TryLockError> {
    let deadline = Instant::now() + LOCK_TIMEOUT;
    loop {
        match file.try_lock() {
            Err(TryLockError::WouldBlock) if Instant::now() < deadline => thread::sleep(RETRY_INTERVAL),
            result => return result,
        }
    }
}

/// Creates `path` with mode 0700, and missing parents with the default mode. An existing directory is left
/// unchanged, with a warning if other users can access it.
fn create_private(path: &Path) -> io::Result<()> {
    berth_durable::create_private_dir(path)?;

    let is_open_to_others = fs::metadata(path)?.permissions().mode() & 0o077 != 0;
    if is_open_to_others {
        tracing::warn!(path = %path.display(), "the data directory is accessible to other users; restrict it with chmod 700");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;
    use std::thread;
    use std::time::Duration;

    use super::{DataDir, Error};

    #[test]
    fn new_directory_has_mode_0700() {
        let home = tempfile::tempdir().unwrap();
        let data = DataDir::open(home.path().join("deep/data")).unwrap();
        let mode = fs::metadata(data.path()).unwrap().permissions().mode() & 0o777;
        assert_eq!(mode, 0o700);
    }

    #[test]
    fn second_open_fails_with_owner_pid() {
        let home = tempfile::tempdir().unwrap();
        let first = DataDir::open(home.path().join("data")).unwrap();
        let error = DataDir::open(first.path()).unwrap_err();
        assert!(matches!(error, Error::InUse { pid: Some(pid), .. } if pid == std::process::id()), "{error}");
        assert!(error.to_string().contains("--data-dir"), "{error}");
        drop(first);
        DataDir::open(home.path().join("data")).unwrap();
    }

    #[test]
    fn waits_for_lock_inherited_by_child() {
        let home = tempfile::tempdir().unwrap();
        let killed = DataDir::open(home.path()).unwrap();
        // Simulate a fork: the lock belongs to the open file description and lasts until its last descriptor
        // is closed.
        let inherited = killed._lock.try_clone().unwrap();
        drop(killed);
        let child = thread::spawn(move || {
            thread::sleep(Duration::from_millis(200));
            drop(inherited);
        });
        DataDir::open(home.path()).unwrap();
        child.join().unwrap();
    }

    #[test]
    fn overwrites_stale_lock_file() {
        let home = tempfile::tempdir().unwrap();
        fs::write(home.path().join("LOCK"), "4000000000 and some more text\n").unwrap();
        let data = DataDir::open(home.path()).unwrap();
        let text = fs::read_to_string(data.join("LOCK")).unwrap();
        assert_eq!(text, format!("{}\n", std::process::id()));
    }

    #[test]
    fn rejects_regular_file() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("data");
        fs::write(&path, "").unwrap();
        let error = DataDir::open(&path).unwrap_err();
        assert!(matches!(&error, Error::Create { path: named, .. } if *named == path), "{error}");
    }
}
