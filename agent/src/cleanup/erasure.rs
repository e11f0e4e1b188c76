//! Deletes the files of erased tenants (`docs/design/placement.md#erasure`).
//!
//! When a tenant is erased, every node must delete its data and confirm that to the servers. The supervisor
//! first removes the tenant's attempts. `FileErasure::run` then deletes the rest: caches, volumes, run
//! directories and whatever the executors keep. Most entries are renamed into a trash directory, which is
//! emptied at the end. If any step fails, the node does not confirm, and the whole erasure is repeated later.
//!
//! No progress is recorded. The name of each directory contains its owner's [`TenantKey`], even in the trash,
//! so a repetition finds whatever an interrupted erasure has left.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::time::Duration;
use std::{io, thread};

use berth_executors::executor::{BoxError, Eraser};
use berth_executors::images::release_cache_entry;
use berth_executors::volumes;
use berth_shim::cache::lock_unused;
use berth_shim::project::SPARE_COPIES_DIR;
use berth_types::assignment::TenantKey;
use berth_types::model::{Run, Volume};
use nix::unistd::geteuid;
use tokio::runtime::Handle;
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

use super::disk_quota::DiskQuotas;
use super::disks;
use super::run_dirs::{self, with_trash};
use crate::disk::{TRASH, VOLUMES, trash};
use crate::journal::{LAYERS, UPLOADS, VENVS};
use crate::network::{HOSTS_DIR, PROXY_DIR};

/// How long the other steps wait for the deletion of run directories, which then continues in the background.
const RUN_DIRS_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("cannot delete files in {}: {source}", dir.display())]
    Files { dir: PathBuf, source: io::Error },
    #[error("the deletion in {} has not finished; check that its file system responds", .0.display())]
    Unfinished(PathBuf),
    #[error("{0}")]
    Executor(#[source] BoxError),
    #[error("the service proxy has not dropped their routes yet")]
    Routes,
}

/// The deletion of the files of some tenants, whose attempts have been removed.
#[derive(Clone)]
pub(crate) struct FileErasure {
    pub(crate) tenants: BTreeSet<TenantKey>,
    pub(crate) data_dir: PathBuf,
    /// The parent of all run directories.
    pub(crate) run_dirs: PathBuf,
    /// Held by the thread that deletes run directories, so that a hung mount blocks only one.
    pub(crate) run_dirs_lock: Arc<Mutex<()>>,
    /// True if the node runs a service proxy.
    pub(crate) has_proxy: bool,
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
            steps.push(in_dir(&self.data_dir.join(name), |dir| self.discard_owned(dir)));
        }
        steps.push(self.on_disk(VOLUMES, &self.data_dir.join(VOLUMES), |dir| self.discard_volumes(dir)));
        steps.push(in_dir(&self.data_dir.join(LAYERS), |dir| self.discard_layers(dir)));
        steps.push(self.erase_run_dirs());

        // The Docker eraser also chowns container-owned files in the trash, so it must run before the trash is emptied.
        for eraser in &self.erasers {
            let erasing = self.stop.run_until_cancelled(eraser.erase(self.tenants.clone()));
            let result =
                Handle::current().block_on(erasing).unwrap_or_else(|| Err("the agent is stopping".into()));
            steps.push(result.map_err(Error::Executor));
        }

        let _cleanup = self.cleanup_lock.blocking_lock();
        steps.push(in_dir(&self.data_dir.join(TRASH), |dir| self.empty_trash(dir)));
        steps.push(self.erase_routes());
        steps.into_iter().collect()
    }

    /// Like [`in_dir`], for a directory that may have a disk of its own, which must then be mounted.
    fn on_disk(
        &self,
        name: &str,
        dir: &Path,
        delete: impl FnOnce(&Path) -> io::Result<()>,
    ) -> Result<(), Error> {
        let mounted = disks::check_mounted(&self.data_dir, name, dir);
        in_dir(dir, delete).and(mounted.map_err(|source| Error::Files { dir: dir.to_owned(), source }))
    }

    fn is_erased(&self, owner: Option<TenantKey>) -> bool {
        owner.is_some_and(|owner| self.tenants.contains(&owner))
    }

    fn discard_owned(&self, dir: &Path) -> io::Result<()> {
        for_each_name(dir, |name| {
            if self.is_erased(TenantKey::of_entry(name)) {
                self.discard(&dir.join(name))?;
            }
            Ok(())
        })
    }

    fn discard_volumes(&self, dir: &Path) -> io::Result<()> {
        for_each_name(dir, |name| {
            if self.is_erased(volume_owner(name)) {
                let volume = dir.join(name);
                volumes::check_deletable(&volume)?;
                disks::check_volume(&self.data_dir, name)?;
                self.discard(&volume)?;
            }
            Ok(())
        })
    }

    fn discard_layers(&self, dir: &Path) -> io::Result<()> {
        for_each_name(dir, |name| {
            let entry = dir.join(name);
            if release_cache_entry(&entry, &self.tenants)? {
                // Layers of public images are shared, so another tenant may have just started to use this
                // one. Fail in that case, and let the next try decide again.
                let _lock = lock_unused(&entry).ok_or(io::ErrorKind::ResourceBusy)?;
                self.discard(&entry)?;
            }
            Ok(())
        })
    }

    /// Deletes the tenants' run directories on another thread, because a call to a shared file system may
    /// never return. Fails with `Unfinished` after a timeout, or if the thread of an earlier try is still
    /// running.
    fn erase_run_dirs(&self) -> Result<(), Error> {
        let unfinished = || Error::Unfinished(self.run_dirs.clone());
        let lock = Arc::clone(&self.run_dirs_lock).try_lock_owned().map_err(|_| unfinished())?;

        let erasure = self.clone();
        let (sender, receiver) = sync_channel(1);
        let work = move || {
            let result =
                erasure.on_disk(disks::RUN_DIRS, &erasure.run_dirs, |dir| erasure.discard_run_dirs(dir));
            drop(lock);
            // After the timeout, nobody waits for the result. The next erasure repeats the work.
            let _ = sender.send(result);
        };
        thread::Builder::new()
            .name("erase-run-dirs".to_owned())
            .spawn(work)
            .map_err(|source| Error::Files { dir: self.run_dirs.clone(), source })?;

        receiver.recv_timeout(RUN_DIRS_TIMEOUT).map_err(|_| unfinished())?
    }

    fn discard_run_dirs(&self, dir: &Path) -> io::Result<()> {
        let discarded = for_each_name(dir, |name| {
            if Run::id_of_dir(name).is_none() || !self.is_erased(TenantKey::of_entry(name)) {
                return Ok(());
            }

            // A shared directory is usually on another file system, and has a trash of its own.
            let path = dir.join(name);
            if trash::discard(&path, &self.data_dir.join(TRASH)).is_err() {
                with_trash(dir, |shared_trash| trash::discard(&path, shared_trash))??;
            }
            Ok(())
        });

        // Skip a shared trash that belongs to another Unix user. Only agents that run as that user can have
        // put anything there, and they empty it before they confirm the erasure.
        let shared_trash = dir.join(run_dirs::TRASH);
        if shared_trash.try_exists()? && shared_trash.symlink_metadata()?.uid() == geteuid().as_raw() {
            with_trash(dir, |opened| self.empty_trash(opened))??;
        }
        discarded
    }

    /// Moves an entry to the trash, or deletes it in place if the disk is full or the entry is on another one.
    fn discard(&self, entry: &Path) -> io::Result<()> {
        if trash::discard(entry, &self.data_dir.join(TRASH)).is_ok() {
            return Ok(());
        }
        if !entry.symlink_metadata()?.is_dir() {
            return fs::remove_file(entry);
        }

        if !trash::empty(entry, || self.stop.is_cancelled()).is_complete {
            return Err(io::ErrorKind::DirectoryNotEmpty.into());
        }
        match fs::remove_dir(entry) {
            // A mount point stays, but it is empty.
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => File::open(entry)?.sync_all(),
            removed => removed,
        }
    }

    /// Empties a trash. Only entries that are known to belong to other tenants may remain.
    fn empty_trash(&self, dir: &Path) -> io::Result<()> {
        if !trash::empty(dir, || self.stop.is_cancelled()).is_complete {
            for name in names_in(dir)? {
                let origin = trash::origin(&name);
                let owners = [TenantKey::of_entry(origin), volume_owner(origin)];
                let is_unknown = owners.iter().all(Option::is_none);
                if is_unknown || owners.into_iter().any(|owner| self.is_erased(owner)) {
                    return Err(io::Error::other(format!("{name} is still in the trash")));
                }
            }
        }

        File::open(dir)?.sync_all()
    }

    /// Checks that the service proxy's saved routing table no longer mentions the tenants.
    ///
    /// The servers withdraw routes on a separate stream, and the proxy saves its table in the background, so
    /// this just fails until both have happened. A table that is unreadable, or that no proxy maintains, is
    /// deleted.
    fn erase_routes(&self) -> Result<(), Error> {
        let dir = self.data_dir.join(PROXY_DIR);
        if self.has_proxy
            && let Ok(table) = berth_proxy::saved_table(&dir)
        {
            let has_routes = table.tenants().iter().any(|tenant| self.is_erased(TenantKey::of_entry(tenant)));
            return if has_routes { Err(Error::Routes) } else { Ok(()) };
        }

        berth_proxy::remove_saved_table(&dir).map_err(|source| Error::Files { dir, source })
    }
}

/// Visits every entry of a directory, even after a failure. Returns the first error.
fn for_each_name(dir: &Path, visit: impl Fn(&str) -> io::Result<()>) -> io::Result<()> {
    let mut result = Ok(());
    for name in names_in(dir)? {
        result = result.and(visit(&name));
    }
    result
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
            run_dirs_lock: Arc::default(),
            has_proxy: true,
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
    fn only_the_trash_of_other_tenants_may_remain() {
        let cases = [
            (format!("{}.0", acme(1)), false),
            (format!("{}.0", acme(2)), true),
            (format!("acme.data.{}.1", TenantId(1)), false),
            (format!("acme.data.{}.1", TenantId(2)), true),
            ("unknown".to_owned(), false),
        ];
        for (name, may_remain) in cases {
            let home = tempfile::tempdir().unwrap();
            let trash_dir = home.path().join(TRASH);
            fs::create_dir_all(home.path().join(&name).join("outer/inner")).unwrap();
            trash::discard(&home.path().join(&name), &trash_dir).unwrap();

            // Stop once only a former subdirectory is left.
            let discarded = trash_dir.join(&names_in(&trash_dir).unwrap()[0]);
            trash::empty(&trash_dir, || !discarded.exists());

            let stuck = erasure(home.path());
            stuck.stop.cancel();
            assert_eq!(stuck.run().is_ok(), may_remain, "{name}");
        }
    }

    #[test]
    fn erasure_waits_for_a_disk_on_which_the_volumes_have_been() {
        // Shared memory stands in for the disk, which is unmounted by moving the link's target away.
        let (home, disk) = (tempfile::tempdir().unwrap(), tempfile::tempdir_in("/dev/shm").unwrap());
        let (mounted, away) = (disk.path().join("mounted"), disk.path().join("away"));
        fs::create_dir(&mounted).unwrap();
        std::os::unix::fs::symlink(&mounted, home.path().join(VOLUMES)).unwrap();
        disks::check_mounted(home.path(), VOLUMES, &home.path().join(VOLUMES)).unwrap();
        let files = populate(home.path(), &acme(1));

        fs::rename(&mounted, &away).unwrap();
        let error = erasure(home.path()).run().unwrap_err().to_string();
        assert!(error.contains("the disk at /dev/shm is not mounted"), "{error}");

        fs::rename(&away, &mounted).unwrap();
        erasure(home.path()).run().unwrap();
        assert!(files.iter().all(|file| !file.exists()));
    }

    #[test]
    fn symlinked_volume_fails_the_erasure_until_the_link_is_gone() {
        let home = tempfile::tempdir().unwrap();
        let disk = tempfile::tempdir().unwrap();
        let files = populate(home.path(), &acme(1));
        let link = home.path().join(format!("volumes/acme.moved.{}.2/files", TenantId(1)));
        fs::create_dir(link.parent().unwrap()).unwrap();
        std::os::unix::fs::symlink(disk.path(), &link).unwrap();

        assert!(erasure(home.path()).run().is_err());
        assert!(files.iter().all(|file| !file.exists()));

        fs::remove_file(link).unwrap();
        erasure(home.path()).run().unwrap();
    }

    #[test]
    fn hung_shared_directory_fails_the_erasure_but_the_rest_is_deleted() {
        let home = tempfile::tempdir().unwrap();
        let files = populate(home.path(), &acme(1));
        let hung = erasure(home.path());
        let _earlier_thread = hung.run_dirs_lock.try_lock().unwrap();

        assert!(matches!(hung.run(), Err(Error::Unfinished(_))));
        assert!(files.iter().all(|file| file.exists() == file.starts_with(&hung.run_dirs)));
    }

    #[test]
    fn unusable_routing_table_is_deleted() {
        let home = tempfile::tempdir().unwrap();
        let table = home.path().join(PROXY_DIR).join("table.json");
        fs::create_dir_all(table.parent().unwrap()).unwrap();
        fs::write(&table, "{").unwrap();

        erasure(home.path()).run().unwrap();
        assert!(!table.exists());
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
