//! Resolves paths in an image as the engine will, without mounting anything from the host. See
//! path_resolution(7). Images are immutable, so the results stay valid and can be cached.
//!
//! The Docker engine creates a container's mount points as root, and follows the symlinks of the untrusted
//! image when it does. Before a start, the agent therefore checks where those paths really lead, and also
//! whether the command exists. `ImageFiles::resolve` walks a path one component at a time, and `Probe` asks
//! the engine about each.

use std::collections::HashMap;
use std::path::{Component, Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use berth_shim::image::{USER_DATABASE_BYTES_MAX, UserDatabases};
use bollard::models::{ContainerCreateBody, HostConfig};

use super::permissions::PASSWD;
use crate::docker::engine::{self, Engine};

/// The files that the engine reads to look up users and groups.
pub(super) const USER_DATABASES: [&str; 3] = [PASSWD, "/etc/group", "/etc/nsswitch.conf"];
/// Maximum number of cached paths. The cache is cleared when it is full.
const CACHE_CAPACITY: usize = 4_096;
/// Maximum number of cached summaries. This cache is also cleared when it is full.
const SUMMARIES_MAX: usize = 64;
/// Maximum number of paths that the engine is asked about for one container.
const LOOKUPS_MAX: usize = 512;
/// Maximum number of symlinks and `..` components on the way to one path.
const DETOURS_MAX: usize = 32;
const PATH_BYTES_MAX: usize = 2_048;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("{0}")]
    Engine(#[from] engine::Error),
    #[error("cannot inspect the image: the container's paths are too long or have too many symlinks")]
    TooComplex,
    #[error("cannot use the image: its {0} is not a regular file of at most 4 MiB")]
    UserDatabase(&'static str),
}

/// The file at a path in an image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Entry {
    Absent,
    Dir,
    File {
        is_executable: bool,
    },
    /// A symlink and its unresolved target.
    Link(PathBuf),
    /// A special file, or a path below a file that is not a directory.
    Other,
}

/// The result of resolving a path.
#[derive(Debug)]
pub(crate) struct Resolved {
    /// The absolute path, without symlinks.
    pub(crate) path: PathBuf,
    pub(crate) entry: Entry,
    /// The symlinks that were followed, and the directories that were left with `..`.
    pub(crate) detours: Vec<PathBuf>,
}

impl Resolved {
    /// Returns `true` if the resolution ended at or passed through `dir`.
    pub(crate) fn enters(&self, dir: &Path) -> bool {
        self.path.starts_with(dir) || self.detours.iter().any(|path| path.starts_with(dir))
    }
}

/// The file system of an image.
pub(crate) trait ImageFiles {
    /// Returns the entry at an absolute path whose ancestors are directories.
    async fn entry(&mut self, path: &Path) -> Result<Entry, Error>;

    /// Follows all symlinks in a path, which need not exist.
    ///
    /// If `/var/run` links to `/run`, then `/var/run/app` resolves to `/run/app`, with the detour `/var/run`.
    async fn resolve(&mut self, path: &Path) -> Result<Resolved, Error> {
        let mut rest = path.to_owned();
        let mut path = PathBuf::from("/");
        let mut detours = Vec::new();
        // The entries of the components of `path`.
        let mut entries: Vec<Entry> = Vec::new();

        loop {
            let path_bytes = path.as_os_str().len() + rest.as_os_str().len();
            if detours.len() > DETOURS_MAX || path_bytes > PATH_BYTES_MAX {
                return Err(Error::TooComplex);
            }

            let mut components = rest.components();
            let Some(component) = components.next() else { break };
            let mut next = components.as_path().to_owned();

            match component {
                Component::RootDir => {
                    path = PathBuf::from("/");
                    entries = Vec::new();
                }
                Component::CurDir | Component::Prefix(_) => {}
                Component::ParentDir => {
                    detours.push(path.clone());
                    path.pop();
                    entries.pop();
                }
                Component::Normal(name) => {
                    let child = path.join(name);
                    let entry = match entries.last() {
                        None | Some(Entry::Dir) => self.entry(&child).await?,
                        Some(Entry::Absent) => Entry::Absent,
                        Some(_) => Entry::Other,
                    };

                    if let Entry::Link(target) = entry {
                        next = target.join(next);
                        detours.push(child);
                    } else {
                        path = child;
                        entries.push(entry);
                    }
                }
            }

            rest = next;
        }

        Ok(Resolved { path, entry: entries.pop().unwrap_or(Entry::Dir), detours })
    }
}

/// What must be known about an image to run it with its own user, and to copy its `/tmp` into the task's.
#[derive(Debug)]
pub(crate) struct Summary {
    pub(crate) users: UserDatabases,
    pub(crate) has_files_in_tmp: bool,
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct EntryKey {
    image_id: String,
    path: PathBuf,
    /// True if the image's user databases were checked, which a cached entry would otherwise skip.
    is_checked: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Cache {
    entries: Mutex<HashMap<EntryKey, Entry>>,
    /// By image ID.
    summaries: Mutex<HashMap<String, Arc<Summary>>>,
}

impl Cache {
    fn summaries(&self) -> MutexGuard<'_, HashMap<String, Arc<Summary>>> {
        self.summaries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn entries(&self) -> MutexGuard<'_, HashMap<EntryKey, Entry>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Reads an image's files through a temporary container, which is created on the first cache miss and never
/// started.
#[derive(Debug)]
pub(crate) struct Probe<'a> {
    cache: &'a Cache,
    engine: &'a Engine,
    container: &'a str,
    /// The request for the attempt's own container.
    body: &'a ContainerCreateBody,
    lookups: usize,
    /// True if the image could be meant to hang the engine.
    protects_engine: bool,
}

impl<'a> Probe<'a> {
    /// The temporary container has the name and labels of the attempt's container, so that it is cleaned up
    /// in the same way if the start fails.
    pub(crate) fn new(
        cache: &'a Cache,
        engine: &'a Engine,
        container: &'a str,
        body: &'a ContainerCreateBody,
    ) -> Probe<'a> {
        Probe { cache, engine, container, body, lookups: 0, protects_engine: false }
    }

    /// Has the image's user databases checked before anything else is looked up.
    pub(crate) fn protect_engine(&mut self) {
        self.protects_engine = true;
    }

    /// Summarizes the image, and removes the temporary container.
    pub(crate) async fn into_summary(mut self) -> Result<Arc<Summary>, Error> {
        let id = self.body.image.clone().unwrap_or_default();
        if let Some(summary) = self.cache.summaries().get(&id) {
            return Ok(Arc::clone(summary));
        }

        let has_files_in_tmp = self.look_up("/tmp").await? == Entry::Dir
            && self.engine.has_entries(self.container, "/tmp").await?;
        let users = UserDatabases {
            passwd: self.read_text(PASSWD).await?,
            group: self.read_text("/etc/group").await?,
        };
        let summary = Arc::new(Summary { users, has_files_in_tmp });
        let cache = self.cache;
        self.close().await?;

        let mut summaries = cache.summaries();
        if summaries.len() >= SUMMARIES_MAX {
            summaries.clear();
        }
        summaries.insert(id, Arc::clone(&summary));
        Ok(summary)
    }

    /// Reads a user database, which is empty if it does not exist.
    async fn read_text(&mut self, file: &str) -> Result<String, Error> {
        let Resolved { path, entry: Entry::File { .. }, .. } = self.resolve(file.as_ref()).await? else {
            return Ok(String::new());
        };
        Ok(self.engine.read_text(self.container, &path.to_string_lossy(), USER_DATABASE_BYTES_MAX).await?)
    }

    /// Removes the temporary container.
    pub(crate) async fn close(self) -> Result<(), engine::Error> {
        if self.lookups > 0 { self.engine.remove(self.container).await } else { Ok(()) }
    }

    /// Rejects user databases that would hang the engine. It reads them when it starts a container, and older
    /// engines also do when they are asked for a symlink's target, so this comes before any other lookup.
    async fn check_user_databases(&self) -> Result<(), Error> {
        for file in USER_DATABASES {
            let found = match self.engine.stat(self.container, file).await? {
                Some(stat) if !stat.link.is_empty() => self.engine.stat(self.container, &stat.link).await?,
                found => found,
            };
            if found.is_some_and(|stat| !stat.is_file() || stat.bytes > USER_DATABASE_BYTES_MAX) {
                return Err(Error::UserDatabase(file));
            }
        }
        Ok(())
    }

    async fn look_up(&mut self, path: &str) -> Result<Entry, Error> {
        if self.lookups == LOOKUPS_MAX {
            return Err(Error::TooComplex);
        }

        self.lookups += 1;
        if self.lookups == 1 {
            let host_config =
                Some(HostConfig { network_mode: Some("none".to_owned()), ..Default::default() });
            self.engine
                .create(self.container, ContainerCreateBody { host_config, ..self.body.clone() })
                .await?;
            if self.protects_engine {
                self.check_user_databases().await?;
            }
        }

        Ok(match self.engine.stat(self.container, path).await? {
            None => Entry::Absent,
            Some(stat) if !stat.link.is_empty() => {
                let target = self.engine.read_link(self.container, path).await?;
                Entry::Link(target.unwrap_or_else(|| stat.link.into()))
            }
            Some(stat) if stat.is_dir() => Entry::Dir,
            Some(stat) if stat.is_file() => Entry::File { is_executable: stat.is_executable() },
            Some(_) => Entry::Other,
        })
    }
}

impl ImageFiles for Probe<'_> {
    async fn entry(&mut self, path: &Path) -> Result<Entry, Error> {
        let image_id = self.body.image.clone().unwrap_or_default();
        let key = EntryKey { image_id, path: path.to_owned(), is_checked: self.protects_engine };
        if let Some(entry) = self.cache.entries().get(&key) {
            return Ok(entry.clone());
        }

        // The engine cannot be asked about a name that is not UTF-8, and it could be a symlink.
        let entry = self.look_up(path.to_str().ok_or(Error::TooComplex)?).await?;

        let mut entries = self.cache.entries();
        if entries.len() >= CACHE_CAPACITY {
            entries.clear();
        }
        entries.insert(key, entry.clone());
        Ok(entry)
    }
}

/// An image for tests. Directories exist implicitly.
#[cfg(test)]
impl ImageFiles for Vec<(&str, Entry)> {
    async fn entry(&mut self, path: &Path) -> Result<Entry, Error> {
        let exact = self.iter().find(|(listed, _)| Path::new(listed) == path).map(|(_, entry)| entry.clone());
        let is_dir = self.iter().any(|(listed, _)| Path::new(listed).starts_with(path));
        Ok(exact.unwrap_or(if is_dir { Entry::Dir } else { Entry::Absent }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn follows_symlinks_and_records_each_hop() {
        let mut image = vec![
            ("/var/run", Entry::Link("../run".into())),
            ("/run/app", Entry::Link("/srv/./app/".into())),
            ("/srv/app", Entry::Dir),
            ("/loop", Entry::Link("loop".into())),
        ];
        let found = image.resolve("/var/run/app/new".as_ref()).await.unwrap();
        assert_eq!((found.path.to_str(), found.entry), (Some("/srv/app/new"), Entry::Absent));
        assert_eq!(found.detours, ["/var/run", "/var", "/run/app"].map(PathBuf::from));
        assert_eq!(image.resolve("../absent/../run/app".as_ref()).await.unwrap().entry, Entry::Dir);
        assert!(matches!(image.resolve("/loop".as_ref()).await, Err(Error::TooComplex)));
    }

    #[test]
    fn hostile_links_are_safe() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        berth_fuzz::check_parser(&["../srv/./app/1"], |target| {
            let mut image = vec![("/run/app", Entry::Link(target.into())), ("/srv/app", Entry::Dir)];
            runtime.block_on(image.resolve(Path::new("/run/app/new"))).is_ok()
        });
    }
}
