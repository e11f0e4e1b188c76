//! Named network namespaces. Each is a bind mount or a symbolic link in `/run/netns`, where ip-netns(8) finds it too.

use std::fs::{self, DirBuilder, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Path, PathBuf};
use std::{io, thread};

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};

use super::Error;

const DIRECTORY: &str = "/run/netns";
const NONE: Option<&str> = None;

pub(super) fn path(name: &str) -> PathBuf {
    Path::new(DIRECTORY).join(name)
}

/// Returns a path to the namespace that this descriptor holds.
pub(super) fn path_of(descriptor: &File) -> PathBuf {
    format!("/proc/self/fd/{}", descriptor.as_raw_fd()).into()
}

pub(super) fn names() -> Result<Vec<String>, Error> {
    list(DIRECTORY)
}

/// Returns the names in a directory, which need not exist.
pub(super) fn list(path: &'static str) -> Result<Vec<String>, Error> {
    let failed = |source| Error::File { verb: "list", path, source };
    let mut names = Vec::new();
    for entry in berth_shim::fault::if_visible(fs::read_dir(path)).map_err(failed)?.into_iter().flatten() {
        names.extend(entry.map_err(failed)?.file_name().into_string());
    }
    Ok(names)
}

/// Creates an empty namespace without a mount, which every new sandbox would have to copy.
///
/// Its name is a link to the returned descriptor. Once that is closed, the link can lead anywhere, so [`delete`] it first.
pub(super) fn create_linked(name: &str) -> Result<File, Error> {
    let created = create_unnamed().and_then(|descriptor| {
        // `/proc` can belong to another PID namespace, in which this process has another ID.
        let target = fs::canonicalize("/proc/self/fd")?.join(descriptor.as_raw_fd().to_string());
        create_directory()?;
        symlink(target, path(name))?;
        Ok(descriptor)
    });
    created.map_err(|source| Error::CreateNamespace { name: name.to_owned(), source })
}

/// Creates an empty namespace that lasts as long as the returned descriptor, or a socket in it.
pub(super) fn create_unnamed() -> io::Result<File> {
    on_new_thread(|| {
        unshare(CloneFlags::CLONE_NEWNET)?;
        File::open("/proc/thread-self/ns/net")
    })
}

/// Creates and mounts an empty namespace, and returns its path.
#[cfg(test)]
pub(super) fn create(name: &str) -> io::Result<PathBuf> {
    on_new_thread(|| {
        unshare(CloneFlags::CLONE_NEWNET)?;
        bind("/proc/thread-self/ns/net", name)
    })
}

/// Gives a name to the namespace of a process, and returns its path.
pub(super) fn attach(name: &str, pid: i32) -> Result<PathBuf, Error> {
    bind(&format!("/proc/{pid}/ns/net"), name).map_err(|source| Error::MountNamespace { pid, source })
}

fn bind(source: &str, name: &str) -> io::Result<PathBuf> {
    prepare_directory()?;
    let path = path(name);
    File::create_new(&path)?;
    mount(Some(source), &path, NONE, MsFlags::MS_BIND, NONE).inspect_err(|_| {
        let _ = fs::remove_file(&path);
    })?;
    Ok(path)
}

fn create_directory() -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o755).create(DIRECTORY)
}

/// Makes the directory a shared mount point. Otherwise `ip netns add` would do so later, and hide the existing mounts
/// under copies, after which their files could not be removed.
fn prepare_directory() -> io::Result<()> {
    create_directory()?;
    let share = || mount(NONE, DIRECTORY, NONE, MsFlags::MS_SHARED | MsFlags::MS_REC, NONE);
    if share().is_ok() {
        return Ok(());
    }
    // `ip` takes the same lock. Any user can hold it, so it is taken only when necessary.
    let directory = File::open(DIRECTORY)?;
    directory.lock()?;
    match share() {
        // The directory is not a mount point yet.
        Err(Errno::EINVAL) => {
            mount(Some(DIRECTORY), DIRECTORY, NONE, MsFlags::MS_BIND | MsFlags::MS_REC, NONE)?;
            Ok(share()?)
        }
        shared => Ok(shared?),
    }
}

/// Removes these names, if they exist. The kernel frees a namespace and its interfaces once nothing refers to it.
pub(super) fn delete(names: &[String]) {
    for name in names {
        let path = path(name);
        // A crash can leave a file without a mount. If a mount remains, removing the file fails.
        let _ = umount2(&path, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW);
        if let Err(error) = fs::remove_file(&path)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(%error, namespace = %name, "cannot delete a task network");
        }
    }
}

/// Runs `work` in a namespace. It gets a temporary thread, which stays there until it exits.
pub(super) fn inside<T: Send>(
    namespace: &Path,
    work: impl FnOnce() -> io::Result<T> + Send,
) -> io::Result<T> {
    on_new_thread(|| {
        setns(File::open(namespace)?, CloneFlags::CLONE_NEWNET)?;
        work()
    })
}

fn on_new_thread<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    thread::scope(|scope| {
        thread::Builder::new().spawn_scoped(scope, work)?.join().expect("the work does not panic")
    })
}
