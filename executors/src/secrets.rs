//! Brings the secrets of tasks to their attempts. The servers give the values to the agent at the start; they are kept in
//! memory until the attempt is over.

use std::collections::BTreeSet;
use std::fmt;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use berth_shim::launch::secrets::{SecretDir, Values, names_some};
use berth_shim::record::Fault;
use berth_types::assignment::{FileSource, Launch as Order};
use berth_types::id::AttemptHandle;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use nix::unistd::Uid;

use crate::executor::{Kind, Launch};

/// Asks the servers for the secrets of an attempt. The caller may wait.
pub trait SecretSource: fmt::Debug + Send + Sync {
    /// # Errors
    /// Why there are none.
    fn fetch(&self, attempt: AttemptHandle) -> Result<Vec<(String, String)>, Missing>;
}

/// Why there are no secrets.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Missing {
    /// The servers refuse them.
    #[error("{0}")]
    Refused(String),
    /// No server answers now.
    #[error("no server gives the task's secrets now: {0}")]
    Unreachable(String),
    #[error("the node cannot keep secrets in memory: {0}")]
    NoMemory(String),
}

impl Missing {
    pub(crate) fn fault(&self) -> Fault {
        match self {
            Missing::Refused(_) => Fault::Task,
            Missing::Unreachable(_) => Fault::Restart,
            Missing::NoMemory(_) => Fault::Lacking,
        }
    }
}

/// The secrets of all attempts of a node. Clones share them.
#[derive(Debug, Clone)]
pub struct Secrets(Arc<Store>);

#[derive(Debug)]
struct Store {
    /// Where they are kept.
    dir: PathBuf,
    source: Option<Arc<dyn SecretSource>>,
    is_ready: Mutex<bool>,
}

impl Secrets {
    /// `dir` is an empty directory of the agent. If the agent is root, memory is mounted there when the first task needs it.
    pub fn new(dir: PathBuf, source: Option<Arc<dyn SecretSource>>) -> Secrets {
        Secrets(Arc::new(Store { dir, source, is_ready: Mutex::default() }))
    }

    /// Gets the secrets of an attempt. `None` if it uses none. May wait for a server.
    pub(crate) fn prepare(&self, launch: &Launch) -> Result<Option<SecretDir>, Missing> {
        if !uses_some(&launch.what) {
            return Ok(None);
        }
        let source = self.0.source.as_ref();
        let source = source.ok_or_else(|| Missing::Unreachable("this agent has none".to_owned()))?;
        let values = Values(source.fetch(launch.attempt)?);
        let dir = self.0.ready().map_err(|error| Missing::NoMemory(error.to_string()))?;
        let dir = SecretDir(dir.join(file_name(launch.what.program.kind(), &launch.name)));
        dir.make(&values).map_err(|error| Missing::NoMemory(error.to_string()))?;
        Ok(Some(dir))
    }

    /// The secrets of an attempt that was prepared; none if it uses none.
    pub(crate) fn of(&self, kind: Kind, name: &str) -> Values {
        let dir = self.0.place().map(|dir| SecretDir(dir.join(file_name(kind, name))));
        dir.and_then(|dir| dir.values().ok()).unwrap_or_default()
    }

    /// Forgets the secrets of an attempt that is over.
    pub(crate) fn remove(&self, kind: Kind, name: &str) {
        if let Some(dir) = self.0.place() {
            let _ = fs::remove_dir_all(dir.join(file_name(kind, name)));
        }
    }

    /// Forgets the secrets of all attempts of this kind but these.
    pub(crate) fn keep(&self, kind: Kind, names: &BTreeSet<&str>) {
        let entries = self.0.place().and_then(|dir| fs::read_dir(dir).ok());
        let first = file_name(kind, "");
        for entry in entries.into_iter().flatten().flatten() {
            let file = entry.file_name();
            let name = file.to_str().and_then(|name| name.strip_prefix(&first));
            if name.is_some_and(|name| !names.contains(name)) {
                let _ = fs::remove_dir_all(entry.path());
            }
        }
    }
}

impl Store {
    /// The directory in memory, if there is one already.
    fn place(&self) -> Option<PathBuf> {
        let places = [Some(self.dir.clone()), self.of_user()];
        places.into_iter().flatten().find(|dir| is_memory(dir))
    }

    fn ready(&self) -> io::Result<PathBuf> {
        let mut is_ready = self.is_ready.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(dir) = self.place() {
            *is_ready = true;
            return Ok(dir);
        }
        if Uid::effective().is_root() {
            fs::create_dir_all(&self.dir)?;
            let (kind, flags) = (Some("tmpfs"), MsFlags::MS_NOSUID | MsFlags::MS_NODEV);
            mount(kind, &self.dir, kind, flags, Some("mode=711,size=64m"))?;
            return Ok(self.dir.clone());
        }
        let why = "this user has no directory in memory: neither XDG_RUNTIME_DIR nor /dev/shm is one";
        let dir = self.of_user().ok_or_else(|| io::Error::other(why))?;
        fs::create_dir_all(&dir)?;
        if is_memory(&dir) { Ok(dir) } else { Err(io::Error::other(why)) }
    }

    /// Where an agent that is not root keeps them.
    fn of_user(&self) -> Option<PathBuf> {
        if Uid::effective().is_root() {
            return None;
        }
        let own = std::env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from);
        let above = own.into_iter().chain([PathBuf::from("/dev/shm")]).find(|dir| is_memory(dir))?;
        let name = self.dir.to_string_lossy().replace('/', "-");
        Some(above.join(format!("berth{name}")))
    }
}

/// Gives the memory back that an agent has mounted in its directory. Its tasks are over.
pub fn unmount(dir: &Path) {
    if is_memory(dir) {
        let _ = umount2(dir, MntFlags::MNT_DETACH);
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        // It stays as long as tasks of this agent run.
        let is_empty = |dir: &Path| fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_none());
        if let Some(dir) = self.place().filter(|dir| is_empty(dir)) {
            let _ = if dir == self.dir {
                umount2(&dir, MntFlags::MNT_DETACH).map_err(io::Error::from)
            } else {
                fs::remove_dir(&dir)
            };
        }
    }
}

/// Attempts of both kinds have their secrets side by side.
fn file_name(kind: Kind, name: &str) -> String {
    format!("{}.{name}", kind.word())
}

fn is_memory(dir: &Path) -> bool {
    statfs(dir).is_ok_and(|found| found.filesystem_type() == TMPFS_MAGIC)
}

fn uses_some(order: &Order) -> bool {
    let in_file = |source: &FileSource| matches!(source, FileSource::Text(text) if names_some(text));
    order.env.iter().any(|(_, value)| names_some(value))
        || order.files.iter().any(|file| in_file(&file.source))
}
