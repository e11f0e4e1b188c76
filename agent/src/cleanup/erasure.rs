//! Deletes the files of erased tenants (`docs/adr/0193`).
//!
//! The name of each directory has its owner's [`TenantKey`]. It keeps that name until it is gone or in a trash, which
//! is emptied as a whole, so an erasure can be interrupted anywhere and repeated.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use berth_executors::executor::Eraser;
use berth_executors::images::release_cache_entry;
use berth_shim::cache::lock_unused;
use berth_shim::project::SPARE_COPIES_DIR;
use berth_types::assignment::TenantKey;
use berth_types::model::{Run, Volume};
use tokio::runtime::Handle;
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

use super::disk_quota::DiskQuotas;
use super::run_dirs::{self, with_trash};
use crate::disk::{TRASH, trash};
use crate::journal::{LAYERS, UPLOADS, VENVS, VOLUMES};
use crate::network::{HOSTS_DIR, PROXY_DIR};

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("cannot delete files in {}: {source}", dir.display())]
    Files { dir: PathBuf, source: io::Error },
    #[error("{0}")]
    Executor(String),
    #[error("the service proxy has not dropped their routes yet")]
    Routes,
}

/// The deletion of the files of some tenants, whose attempts have been removed.
pub(crate) struct FileErasure {
    pub(crate) tenants: BTreeSet<TenantKey>,
    pub(crate) data_dir: PathBuf,
    /// The parent of all run directories.
    pub(crate) run_dirs: PathBuf,
    pub(crate) erasers: Vec<Arc<dyn Eraser>>,
    /// Held by the periodic cleanup, which also empties the trash.
    pub(crate) cleanup_lock: Arc<Mutex<Option<DiskQuotas>>>,
    pub(crate) stop: CancellationToken,
}

impl FileErasure {
    /// Blocks until the files are durably gone. A step that fails does not keep the others from deleting what they can.
    pub(crate) fn run(&self) -> Result<(), Error> {
        let mut steps = Vec::new();
        for name in [UPLOADS, SPARE_COPIES_DIR, VENVS, HOSTS_DIR] {
            steps.push(in_dir(&self.data_dir.join(name), |dir| self.discard_owned(dir, TenantKey::of_entry)));
        }
        steps.push(in_dir(&self.data_dir.join(VOLUMES), |dir| self.discard_owned(dir, volume_owner)));
        steps.push(in_dir(&self.data_dir.join(LAYERS), |dir| self.discard_layers(dir)));
        steps.push(in_dir(&self.run_dirs, |dir| self.discard_run_dirs(dir)));

        // This also gives the agent the files in the trash that belong to a container's users.
        for eraser in &self.erasers {
            let erasing = self.stop.run_until_cancelled(eraser.erase(self.tenants.clone()));
            let result = Handle::current()
                .block_on(erasing)
                .unwrap_or_else(|| Err("the agent is stopping".to_owned()));
            steps.push(result.map_err(Error::Executor));
        }

        let _cleanup = self.cleanup_lock.blocking_lock();
        steps.push(in_dir(&self.data_dir.join(TRASH), |dir| self.empty(dir)));
        steps.push(self.check_routes());
        steps.into_iter().collect()
    }

    fn is_erased(&self, owner: Option<TenantKey>) -> bool {
        owner.is_some_and(|owner| self.tenants.contains(&owner))
    }

    fn discard_owned(&self, dir: &Path, owner_of: fn(&str) -> Option<TenantKey>) -> io::Result<()> {
        for name in names_in(dir)? {
            if self.is_erased(owner_of(&name)) {
                self.discard(&dir.join(name))?;
            }
        }
        Ok(())
    }

    fn discard_layers(&self, dir: &Path) -> io::Result<()> {
        for name in names_in(dir)? {
            let entry = dir.join(name);
            if release_cache_entry(&entry, &self.tenants)? {
                // Another tenant may have just found a public layer.
                let _lock = lock_unused(&entry).ok_or(io::ErrorKind::ResourceBusy)?;
                self.discard(&entry)?;
            }
        }
        Ok(())
    }

    fn discard_run_dirs(&self, dir: &Path) -> io::Result<()> {
        for name in names_in(dir)? {
            if Run::id_of_dir(&name).is_none() || !self.is_erased(TenantKey::of_entry(&name)) {
                continue;
            }

            // A shared directory is usually on another file system, and has a trash of its own.
            let path = dir.join(name);
            if trash::discard(&path, &self.data_dir.join(TRASH)).is_err() {
                with_trash(dir, |shared_trash| trash::discard(&path, shared_trash))??;
            }
        }

        if dir.join(run_dirs::TRASH).try_exists()? {
            with_trash(dir, |shared_trash| self.empty(shared_trash))??;
        }
        Ok(())
    }

    /// Moves an entry to the trash, or deletes it in place if the disk is full or the entry is on another one.
    fn discard(&self, entry: &Path) -> io::Result<()> {
        if trash::discard(entry, &self.data_dir.join(TRASH)).is_ok() {
            return Ok(());
        }
        if !entry.symlink_metadata()?.is_dir() {
            return fs::remove_file(entry);
        }

        self.empty(entry)?;
        fs::remove_dir(entry)
    }

    fn empty(&self, dir: &Path) -> io::Result<()> {
        if trash::empty(dir, || self.stop.is_cancelled()).is_complete {
            return File::open(dir)?.sync_all();
        }
        Err(io::ErrorKind::DirectoryNotEmpty.into())
    }

    /// The servers withdraw routes on a separate stream, and the proxy saves its table in the background.
    fn check_routes(&self) -> Result<(), Error> {
        let dir = self.data_dir.join(PROXY_DIR);
        let table = berth_proxy::saved_table(&dir).map_err(|source| Error::Files { dir, source })?;
        if table.tenants().iter().any(|tenant| self.is_erased(TenantKey::of_entry(tenant))) {
            return Err(Error::Routes);
        }
        Ok(())
    }
}

/// Calls `delete` if the directory exists, and makes its removals durable.
fn in_dir(dir: &Path, delete: impl FnOnce(&Path) -> io::Result<()>) -> Result<(), Error> {
    let result = match File::open(dir) {
        Ok(opened) => delete(dir).and_then(|()| opened.sync_all()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    };
    result.map_err(|source| Error::Files { dir: dir.to_owned(), source })
}

fn names_in(dir: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(dir)? {
        names.extend(entry?.file_name().into_string());
    }
    Ok(names)
}

fn volume_owner(dir: &str) -> Option<TenantKey> {
    let volume = Volume::parse_dir_name(dir)?;
    Some(TenantKey { name: volume.tenant.to_owned(), id: volume.tenant_id })
}

#[cfg(test)]
mod tests {
    use berth_shim::cache::Lease;
    use berth_types::id::{RunId, TenantId};

    use super::*;

    fn acme(id: u64) -> TenantKey {
        TenantKey { name: "acme".into(), id: TenantId(id) }
    }

    /// Creates one file of each kind, and returns their paths.
    fn populate(home: &Path, tenant: &TenantKey) -> Vec<PathBuf> {
        let mut files = vec![
            home.join(format!("hosts/{tenant}")),
            home.join(format!("volumes/acme.data.{}.1/files/file", tenant.id)),
            home.join(format!("runs/{tenant}.{}.2/file", RunId(7))),
        ];
        files.extend(
            [UPLOADS, SPARE_COPIES_DIR, VENVS, LAYERS].map(|dir| home.join(format!("{dir}/{tenant}.0/file"))),
        );
        for file in &files {
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, "data").unwrap();
        }
        files
    }

    fn erasure(home: &Path) -> FileErasure {
        FileErasure {
            tenants: [acme(1)].into(),
            data_dir: home.to_owned(),
            run_dirs: home.join("runs"),
            erasers: Vec::new(),
            cleanup_lock: Arc::default(),
            stop: CancellationToken::new(),
        }
    }

    #[test]
    fn interrupted_erasure_fails_and_its_repetition_spares_a_namesake() {
        let home = tempfile::tempdir().unwrap();
        let erased = populate(home.path(), &acme(1));
        let kept = populate(home.path(), &acme(2));

        let interrupted = erasure(home.path());
        interrupted.stop.cancel();
        assert!(interrupted.run().is_err());

        erasure(home.path()).run().unwrap();
        assert!(erased.iter().all(|file| !file.exists()));
        assert!(kept.iter().all(|file| file.exists()));
        assert!(names_in(&home.path().join(TRASH)).unwrap().is_empty());
    }

    #[test]
    fn layer_in_use_fails_the_erasure_but_the_rest_is_deleted() {
        let home = tempfile::tempdir().unwrap();
        let mut files = populate(home.path(), &acme(1));
        let lease = Lease::acquire(&home.path().join(format!("layers/{}.0", acme(1)))).unwrap();

        assert!(erasure(home.path()).run().is_err());
        files.retain(|file| file.exists());
        assert_eq!(files, [lease.entry.join("file")]);
    }
}
