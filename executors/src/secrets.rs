//! Delivers secrets to attempts. The agent fetches the values from the servers when an attempt starts, and
//! stores them in tmpfs until it finishes. A service's values are also saved there, for restarts without the servers.
//!
//! ```text
//! KIND.NAME/      the secrets of a running attempt, by its executor's kind and its name
//! saved.HANDLE/   the second copy for a service, which is kept between its restarts
//! ```
//!
//! All tenants use the same tmpfs. So that one cannot fill it, each directory has a `Charge` that counts
//! toward its tenant's share of the space.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fmt;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use berth_shim::fault::{self, if_available};
use berth_shim::record::FailureSource;
use berth_shim::record::{SecretDir, SecretValues};
use berth_transfer_spec::connection::INHERITED_EXTENSION;
use berth_types::assignment::{FileSource, Launch as LaunchParams};
use berth_types::id::AttemptHandle;
use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use nix::unistd::Uid;

use crate::cleanup;
use crate::executor::{Kind, Launch, Program};
use shares::{Charge, Shares, TMPFS_BYTES};

mod shares;

/// Starts the name of a directory with saved values. The handle of their attempt follows.
const SAVED_PREFIX: &str = "saved.";

/// Fetches an attempt's secrets from the servers. Calls may block.
pub trait SecretSource: fmt::Debug + Send + Sync {
    /// Returns the attempt's secrets as `(name, value)` pairs.
    ///
    /// # Errors
    /// Returns an error if the servers rejected the request or are unreachable.
    fn fetch(&self, attempt: AttemptHandle) -> Result<Vec<(String, String)>, SecretError>;

    /// Like [`SecretSource::fetch`], without retries.
    ///
    /// # Errors
    /// Returns an error if the servers rejected the request or are unreachable.
    fn fetch_once(&self, attempt: AttemptHandle) -> Result<Vec<(String, String)>, SecretError> {
        self.fetch(attempt)
    }

    /// Returns the attempt's secrets together with the references of its run, without retries. The other methods fail
    /// if there are any. `is_restart` is true if the attempt has received its secrets before.
    ///
    /// # Errors
    /// Returns an error if the servers rejected the request or are unreachable.
    fn fetch_with_references(
        &self,
        attempt: AttemptHandle,
        _is_restart: bool,
    ) -> Result<Delivery, SecretError> {
        Ok(Delivery { values: SecretValues(self.fetch_once(attempt)?), references: Vec::new() })
    }
}

/// What the servers send for an attempt.
#[derive(Debug, Default)]
pub struct Delivery {
    /// A reference's value or credential is empty in these.
    pub values: SecretValues,
    /// One that is not in `values` belongs to another task of the run, and is only masked.
    pub references: Vec<SecretReference>,
}

impl Launch {
    /// Returns true if the task uses a connection of an ancestor of its tenant.
    pub(crate) fn has_shared_connection(&self) -> bool {
        let is_inherited =
            |path: &str| Path::new(path).extension().is_some_and(|it| it == INHERITED_EXTENSION);
        self.params.files.iter().any(|file| is_inherited(&file.path))
    }
}

/// A secret whose value is in another store.
#[derive(Clone)]
pub struct SecretReference {
    pub name: String,
    /// The tenant that owns the secret.
    pub tenant: String,
    /// Such as `vault://CONNECTION/PATH#FIELD`.
    pub source: String,
    /// The text of the connection that `source` names.
    pub store: Arc<str>,
    /// Whether another task of the run may have left the value in a file.
    pub is_exposed: bool,
}

impl fmt::Debug for SecretReference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SecretReference").field("source", &self.source).finish_non_exhaustive()
    }
}

/// Failure to provide an attempt's secrets.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SecretError {
    /// The servers or another store rejected the request.
    #[error("{0}")]
    Refused(String),
    /// No server is currently reachable.
    #[error("cannot fetch the task's secrets from any server: {0}")]
    Unreachable(String),
    #[error("cannot store secrets in memory on this node: {cause}")]
    NoMemory {
        cause: String,
        #[source]
        errno: Option<Errno>,
    },
    #[error(
        "cannot store the task's secrets: its tenant has used up its share of this node's memory for secrets; use \
         smaller secret files, or run fewer such tasks at once"
    )]
    OverShare,
}

impl SecretError {
    pub(crate) fn suspect(&self) -> FailureSource {
        match self {
            SecretError::Refused(_) => FailureSource::Task,
            SecretError::Unreachable(_) => FailureSource::AgentRestart,
            SecretError::NoMemory { .. } | SecretError::OverShare => FailureSource::MissingProgram,
        }
    }
}

/// The secrets of all attempts on a node. Clones share the same store.
#[derive(Debug, Clone)]
pub struct Secrets(Arc<Store>);

#[derive(Debug)]
struct Store {
    /// Mount point of the tmpfs.
    dir: PathBuf,
    source: Option<Arc<dyn SecretSource>>,
    /// The space that each tenant uses, or `None` until the tmpfs is first used. The lock also serializes
    /// mounting it.
    shares: Mutex<Option<Shares>>,
    /// The results for attempts with references, from when those are resolved until the attempt starts.
    staged: Mutex<HashMap<AttemptHandle, Result<SecretValues, SecretError>>>,
}

impl Secrets {
    /// Creates a secret store in `dir`, an empty directory owned by the agent. A root agent mounts a tmpfs
    /// there on first use.
    pub fn new(dir: PathBuf, source: Option<Arc<dyn SecretSource>>) -> Secrets {
        Secrets(Arc::new(Store { dir, source, shares: Mutex::default(), staged: Mutex::default() }))
    }

    /// Fetches and stores an attempt's secrets. Returns `None` if it uses none. May block while waiting for a
    /// server.
    pub(crate) fn prepare(&self, kind: Kind, launch: &Launch) -> Result<Option<SecretDir>, SecretError> {
        if !uses_secrets(&launch.params) {
            return Ok(None);
        }
        let values = self.take_staged(launch.attempt).unwrap_or_else(|| self.fetch(launch.attempt))?;

        // A service keeps a second copy, so that it can restart while the servers are unreachable.
        if launch.params.service.is_some() && self.saved(launch.attempt).as_ref() != Some(&values) {
            self.remove_saved(launch.attempt);
            self.store(&saved_name(launch.attempt), Charge::of_values(&launch.params, &values), &values)?;
        }

        let charge = Charge::of(&launch.params, &values);
        let dir = self.store(&file_name(kind, &launch.name), charge, &values)?;
        Ok(Some(dir))
    }

    fn store(&self, name: &str, charge: Charge, values: &SecretValues) -> Result<SecretDir, SecretError> {
        let no_memory = |error: io::Error| SecretError::NoMemory {
            cause: error.to_string(),
            errno: fault::errno_of(&error),
        };
        let mut shares = self.0.shares();
        let tmpfs = self.0.ensure_dir().map_err(no_memory)?;
        let shares = match &mut *shares {
            Some(shares) => shares,
            unloaded => unloaded.insert(Shares::load(&tmpfs).map_err(no_memory)?),
        };
        shares.check(&charge)?;

        let dir = SecretDir(tmpfs.join(name));
        dir.create(values).map_err(no_memory)?;
        charge.save(&dir).map_err(no_memory)?;
        shares.insert(&dir, charge);
        Ok(dir)
    }

    /// Fetches one of an attempt's secrets for the agent's own use, without storing it. May block while
    /// waiting for a server.
    pub(crate) fn fetch_one(&self, attempt: AttemptHandle, name: &str) -> Result<String, SecretError> {
        let found = self.fetch(attempt)?.0.into_iter().find(|(key, _)| key == name);
        let missing = || SecretError::Refused(format!("the servers did not send secret `{name}`"));
        found.map(|(_, value)| value).ok_or_else(missing)
    }

    /// Fetches an attempt's secrets without storing them. May block while waiting for a server.
    pub(crate) fn fetch(&self, attempt: AttemptHandle) -> Result<SecretValues, SecretError> {
        if let Some(staged) = self.0.staged().get(&attempt) {
            return staged.clone();
        }

        let source = self.source()?;
        let Some(saved) = self.saved(attempt) else {
            return source.fetch(attempt).map(SecretValues);
        };

        // A restarting service prefers current values, but does not wait for the servers: it asks once, and
        // falls back to its saved copy. A refusal by the servers is still an error.
        match source.fetch_once(attempt) {
            Err(SecretError::Unreachable(_)) => Ok(saved),
            fetched => fetched.map(SecretValues),
        }
    }

    pub(crate) fn source(&self) -> Result<Arc<dyn SecretSource>, SecretError> {
        let offline = || SecretError::Unreachable("this agent has no server to connect to".to_owned());
        self.0.source.clone().ok_or_else(offline)
    }

    /// Sets what an attempt gets in place of the servers' reply.
    pub(crate) fn stage(&self, attempt: AttemptHandle, result: Result<SecretValues, SecretError>) {
        self.0.staged().insert(attempt, result);
    }

    pub(crate) fn take_staged(&self, attempt: AttemptHandle) -> Option<Result<SecretValues, SecretError>> {
        self.0.staged().remove(&attempt)
    }

    /// Returns the values that a service's attempt last started with.
    pub(crate) fn saved(&self, attempt: AttemptHandle) -> Option<SecretValues> {
        // Without the saved values, a restart waits for the servers, like a first start.
        let dir = SecretDir(self.saved_dir(attempt)?);
        fault::retry_briefly(|| dir.values()).ok()
    }

    fn saved_dir(&self, attempt: AttemptHandle) -> Option<PathBuf> {
        Some(self.0.existing_dir()?.join(saved_name(attempt)))
    }

    /// Deletes the values that were saved for the restarts of a service's attempt.
    pub(crate) fn remove_saved(&self, attempt: AttemptHandle) {
        if let Some(dir) = self.saved_dir(attempt) {
            self.0.remove(&dir);
        }
    }

    /// Deletes the saved values of all other attempts.
    pub(crate) fn retain_saved(&self, attempts: &HashSet<AttemptHandle>) {
        let kept: HashSet<String> = attempts.iter().copied().map(saved_name).collect();
        for SecretDir(dir) in self.dirs_with_prefix(SAVED_PREFIX) {
            if !dir.file_name().and_then(|name| name.to_str()).is_some_and(|name| kept.contains(name)) {
                self.0.remove(&dir);
            }
        }
    }

    /// Returns the secrets of a prepared attempt, which are empty if it uses none.
    pub(crate) fn get(&self, kind: Kind, name: &str) -> io::Result<SecretValues> {
        let Some(dir) = self.dir(kind, name)? else { return Ok(SecretValues::default()) };
        Ok(berth_durable::if_exists(dir.values())?.unwrap_or_default())
    }

    /// Returns where an attempt's secrets would be, or `None` if the node has none at all.
    pub(crate) fn dir(&self, kind: Kind, name: &str) -> io::Result<Option<SecretDir>> {
        Ok(self.0.find_dir()?.map(|dir| SecretDir(dir.join(file_name(kind, name)))))
    }

    /// Returns the directories of all attempts of this kind.
    pub(crate) fn dirs(&self, kind: Kind) -> Vec<SecretDir> {
        self.dirs_with_prefix(&file_name(kind, ""))
    }

    fn dirs_with_prefix(&self, prefix: &str) -> Vec<SecretDir> {
        let Some(dir) = self.0.existing_dir() else { return Vec::new() };
        let entries = match fs::read_dir(dir) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Vec::new(),
            Err(error) => {
                tracing::warn!(%error, "cannot list the secrets of attempts");
                return Vec::new();
            }
        };

        let matching =
            entries.flatten().filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix));
        matching.map(|entry| SecretDir(entry.path())).collect()
    }

    /// Deletes the secrets of a finished attempt.
    pub(crate) fn remove(&self, kind: Kind, name: &str) {
        if let Some(dir) = self.0.existing_dir() {
            self.0.remove(&dir.join(file_name(kind, name)));
        }
    }

    /// Deletes the secrets of all attempts of this kind except `names`.
    pub(crate) fn retain(&self, kind: Kind, names: &BTreeSet<&str>) {
        let prefix = file_name(kind, "");
        for SecretDir(dir) in self.dirs(kind) {
            let name = dir.file_name().and_then(|name| name.to_str()?.strip_prefix(&prefix));
            if name.is_some_and(|name| !names.contains(name)) {
                self.0.remove(&dir);
            }
        }
    }
}

impl Store {
    fn staged(&self) -> MutexGuard<'_, HashMap<AttemptHandle, Result<SecretValues, SecretError>>> {
        self.staged.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn shares(&self) -> MutexGuard<'_, Option<Shares>> {
        self.shares.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Deletes an attempt's directory and releases its charge.
    fn remove(&self, dir: &Path) {
        cleanup::remove_dir_all(dir);
        if let Some(shares) = &mut *self.shares() {
            shares.remove(dir);
        }
    }

    /// Returns the tmpfs directory, if it already exists.
    fn find_dir(&self) -> io::Result<Option<PathBuf>> {
        if is_tmpfs(&self.dir)? {
            return Ok(Some(self.dir.clone()));
        }

        let Some(dir) = self.user_dir()? else { return Ok(None) };
        Ok((is_own_dir(&dir)? && is_tmpfs(&dir)?).then_some(dir))
    }

    /// Like [`Store::find_dir`], for a cleanup. Whatever one misses is deleted when the agent next starts.
    fn existing_dir(&self) -> Option<PathBuf> {
        fault::retry_briefly(|| self.find_dir()).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot find the directory of secrets");
            None
        })
    }

    fn ensure_dir(&self) -> io::Result<PathBuf> {
        if let Some(dir) = self.find_dir()? {
            return Ok(dir);
        }

        if Uid::effective().is_root() {
            fs::create_dir_all(&self.dir)?;
            let kind = Some("tmpfs");
            let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
            match mount(kind, &self.dir, kind, flags, Some(format!("mode=711,size={TMPFS_BYTES}").as_str())) {
                Ok(()) => return Ok(self.dir.clone()),
                // Root in an unprivileged container cannot mount, and does what other users do.
                Err(Errno::EPERM | Errno::EACCES) => {}
                Err(errno) => return Err(errno.into()),
            }
        }

        let message = "neither XDG_RUNTIME_DIR nor /dev/shm is a tmpfs that this user can use";
        let dir = self.user_dir()?.ok_or_else(|| io::Error::other(message))?;
        berth_durable::create_private_dir(&dir)?;
        if is_tmpfs(&dir)? && is_own_dir(&dir)? { Ok(dir) } else { Err(io::Error::other(message)) }
    }

    /// Returns the directory in an existing tmpfs where an agent that cannot mount one stores secrets.
    fn user_dir(&self) -> io::Result<Option<PathBuf>> {
        // After `su`, the variable still names the directory of the previous user.
        let runtime_dir = match std::env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from) {
            Some(dir) if is_own_dir(&dir)? => Some(dir),
            Some(_) | None => None,
        };
        for parent in runtime_dir.into_iter().chain([PathBuf::from("/dev/shm")]) {
            if is_tmpfs(&parent)? {
                let name = self.dir.to_string_lossy().replace('/', "-");
                return Ok(Some(parent.join(format!("berth{name}"))));
            }
        }
        Ok(None)
    }
}

/// Unmounts an agent's secrets tmpfs. All of its tasks must have finished.
pub fn unmount(dir: &Path) {
    if matches!(is_tmpfs(dir), Ok(true))
        && let Err(error) = umount2(dir, MntFlags::MNT_DETACH)
    {
        // The directory may be a part of another tmpfs rather than a mount point.
        tracing::debug!(dir = %dir.display(), %error, "cannot unmount the secrets directory");
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        let Some(dir) = self.existing_dir() else { return };

        // The directory must remain while tasks of this agent are running.
        let is_empty = fs::read_dir(&dir).is_ok_and(|mut entries| entries.next().is_none());
        if !is_empty {
            return;
        }

        if dir == self.dir {
            unmount(&dir);
        } else if let Err(error) = fs::remove_dir(&dir) {
            tracing::debug!(dir = %dir.display(), %error, "cannot remove the secrets directory");
        }
    }
}

/// Returns the name of an attempt's secrets directory. It includes the executor kind, because all executors
/// share the parent directory.
fn file_name(kind: Kind, name: &str) -> String {
    format!("{}.{name}", kind.as_str())
}

fn saved_name(attempt: AttemptHandle) -> String {
    format!("{SAVED_PREFIX}{}", attempt.0)
}

/// Any user can create files in `/dev/shm`, so a directory of the right name may be someone else's.
fn is_own_dir(dir: &Path) -> io::Result<bool> {
    let found = if_available(dir.symlink_metadata())?;
    Ok(found.is_some_and(|found| found.is_dir() && found.uid() == Uid::effective().as_raw()))
}

fn is_tmpfs(dir: &Path) -> io::Result<bool> {
    Ok(if_available(statfs(dir))?.is_some_and(|found| found.filesystem_type() == TMPFS_MAGIC))
}

pub(crate) fn uses_secrets(params: &LaunchParams) -> bool {
    params.has_references
        || !params.secret_env.is_empty()
        || matches!(&params.program, Program::Python { python, .. } if python.index_secret().is_some())
        || params.files.iter().any(|file| matches!(file.source, FileSource::SecretText(_)))
}
