//! Writes below a directory without ever following a symlink.
//!
//! Each directory on the way is opened relative to its parent with `O_NOFOLLOW` (see `openat(2)`), and all
//! operations are relative to the last one. A symlink therefore cannot redirect a write, even if the source
//! creates it during the transfer.
//!
//! The local store opens a `Target` for each entry that it writes or deletes. Content first goes to a partial
//! file, which is a hidden sibling of the final name, and `commit` renames it into place. A large file also
//! has a manifest, a second hidden file that lists the parts written so far.

use std::ffi::OsStr;
use std::fs::{self, File, Permissions, TryLockError};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use std::process;

use jiff::Timestamp;
use rustix::fs::{AtFlags, Gid, Mode, OFlags, Timespec, Timestamps, UTIME_OMIT, Uid};
use rustix::io::Errno;

use super::attributes::{self, Inode};
use super::root::{GROUP_BITS, must_close_to_group};
use super::{SET_ID_BITS, version};
use crate::error::{Error, Kind};
use crate::privacy::{self, Audience};
use crate::store::files::walk::{MANIFEST_SUFFIX, PARTIAL_SUFFIX, check_path, partial_name};
use crate::store::{Entry, LinkOutcome, Owner};

const DIRECTORY: OFlags = OFlags::DIRECTORY.union(OFlags::CLOEXEC);
/// The bits of a mode that `chmod(2)` sets, which are all but the file type.
const CHMOD_BITS: u32 = 0o7777;
const OWNER_READ_WRITE: u32 = 0o600;
const NANOS_PER_SECOND: i64 = 1_000_000_000;

/// What to do about directories that do not exist on the way to a target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Parents {
    Create,
    MustExist,
}

/// What a copy gets besides its content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fidelity {
    /// The mode, owner and time of its source.
    Basic,
    /// Also the extended attributes and ACLs of its source, and no others.
    Exact,
}

/// A name in an open directory.
#[derive(Debug)]
pub(super) struct Target {
    /// The directory that the user named.
    root: PathBuf,
    parent: OwnedFd,
    name: Vec<u8>,
    /// The bytes that are hashed to name the partial file: `name`, plus a random suffix if another process is
    /// writing the same target.
    partial_key: Vec<u8>,
    /// The full path, for messages.
    path: PathBuf,
    /// True if the parent is the directory that the user named.
    is_top_level: bool,
}

impl Target {
    /// Opens the directory that contains `entry`. Symlinks in `root` itself are followed.
    ///
    /// # Errors
    /// Returns [`Kind::NotFound`] if a directory is missing and `parents` does not allow creating it.
    pub(super) fn open(root: &Path, entry: &Entry, parents: Parents) -> Result<Target, Error> {
        check_path(entry)?;
        let path = root.join(OsStr::from_bytes(entry.path_bytes()));
        let mut names = entry.path_bytes().split(|byte| *byte == b'/').filter(|name| !name.is_empty());
        let name = names.next_back().unwrap_or_default().to_vec();

        let mut parent = open_root(root, parents)
            .map_err(|error| Error::from_disk(format!("write to {}", root.display()), &error))?;
        let mut is_top_level = true;
        for name in names {
            let opened = open_child(&parent, name, parents, is_top_level);
            parent = opened.map_err(|error| write_error(&path, &error.into()))?;
            is_top_level = false;
        }

        Ok(Target { root: root.to_owned(), parent, partial_key: name.clone(), name, path, is_top_level })
    }

    /// Opens what has this name, unless it is a symlink.
    pub(super) fn open_existing(&self, flags: OFlags) -> Result<OwnedFd, Errno> {
        rustix::fs::openat(&self.parent, &self.name[..], flags | OFlags::NOFOLLOW, Mode::empty())
    }

    /// Opens or creates the partial file or its manifest.
    pub(super) fn open_partial(&self, suffix: &str, source: &Entry) -> io::Result<File> {
        let file = self.open_hidden(suffix, source, OFlags::empty())?;
        if file.metadata()?.nlink() <= 1 {
            return Ok(file);
        }

        // Its other name may be outside the destination, for example in a snapshot made with `cp -al`.
        self.modify(|| rustix::fs::unlinkat(&self.parent, self.partial_name(suffix), AtFlags::empty()))?;
        self.open_hidden(suffix, source, OFlags::EXCL)
    }

    /// Creates an empty partial file, replacing one that an earlier attempt left.
    ///
    /// A writer locks its partial file, and only the holder of that lock renames or deletes it. If another
    /// process is writing the same target, this one takes a name of its own.
    pub(super) fn create_partial(&mut self, source: &Entry) -> io::Result<File> {
        let mut created = self.open_hidden(PARTIAL_SUFFIX, source, OFlags::EXCL);
        if created.as_ref().is_err_and(|error| error.kind() == ErrorKind::AlreadyExists) {
            self.remove_abandoned();
            created = self.open_hidden(PARTIAL_SUFFIX, source, OFlags::EXCL);
        }

        match created {
            Ok(file) if self.lock_partial(&file) => return Ok(file),
            Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
            // Another process is using the usual name, or took the new file away before it could be locked.
            Ok(_) | Err(_) => {
                let random_suffix = RandomState::new().hash_one(process::id());
                self.partial_key.extend(random_suffix.to_le_bytes());
            }
        }
        self.open_hidden(PARTIAL_SUFFIX, source, OFlags::EXCL)
    }

    /// Deletes the partial file unless another process is writing it.
    fn remove_abandoned(&self) {
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let opened =
            rustix::fs::openat(&self.parent, self.partial_name(PARTIAL_SUFFIX), flags, Mode::empty());
        let opened = opened.map(File::from);

        let is_abandoned = match &opened {
            Ok(file) => self.lock_partial(file),
            // After an error such as `EMFILE`, the file may well have a writer.
            Err(error) => matches!(*error, Errno::ACCESS | Errno::PERM | Errno::LOOP | Errno::NXIO),
        };
        if is_abandoned {
            self.remove_partial(PARTIAL_SUFFIX);
            self.remove_partial(MANIFEST_SUFFIX);
        }
    }

    /// Returns `true` if `file` is now locked and still has the partial file's name. On a file system without
    /// locks, it is assumed that there is no other writer.
    fn lock_partial(&self, file: &File) -> bool {
        if matches!(file.try_lock(), Err(TryLockError::WouldBlock)) {
            return false;
        }

        // Between our `open` and our lock, the previous holder may have renamed or deleted the file. The lock
        // only helps if the name still leads to the inode that is open here.
        let named =
            rustix::fs::statat(&self.parent, self.partial_name(PARTIAL_SUFFIX), AtFlags::SYMLINK_NOFOLLOW);
        let Ok(named) = named else { return false };
        file.metadata().is_ok_and(|own| own.ino() == named.st_ino)
    }

    fn partial_name(&self, suffix: &str) -> String {
        partial_name(&self.partial_key, suffix)
    }

    /// Opens or creates the hidden file with this suffix. A new file grants other users no more access than
    /// the source file does.
    fn open_hidden(&self, suffix: &str, source: &Entry, flags: OFlags) -> io::Result<File> {
        let name = self.partial_name(suffix);
        let flags = flags | OFlags::RDWR | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;

        // The new file may have another group, and an inherited ACL, which the group bits would admit.
        let shared = source.file_mode().unwrap_or(0o666) & 0o777;
        let audience = if privacy::is_private_file(shared) { Audience::Owner } else { Audience::All };
        let mode = Mode::from_raw_mode(privacy::limit_mode(shared, None, audience) | OWNER_READ_WRITE);
        Ok(self.modify(|| rustix::fs::openat(&self.parent, &name, flags, mode))?.into())
    }

    pub(super) fn remove_partial(&self, suffix: &str) {
        // A file that cannot be deleted is hidden, and the next attempt reuses it.
        let _ = rustix::fs::unlinkat(&self.parent, self.partial_name(suffix), AtFlags::empty());
    }

    /// Gives a completed partial file the attributes of its source, and renames it into place. Returns the
    /// attributes that the file has then.
    pub(super) fn commit(&self, file: &File, source: &Entry, fidelity: Fidelity) -> io::Result<fs::Metadata> {
        if let Some(modified) = source.file_time() {
            rustix::fs::futimens(file, &timestamps(modified))?;
        }
        if fidelity == Fidelity::Basic {
            version::record(file, &file.metadata()?, &source.fingerprint());
            if source.file_mode().is_some_and(privacy::is_private_file) {
                attributes::remove_inherited_acl(file)?;
            }
        }

        let Some(mode) = set_attributes(&self.root, file, source, fidelity)? else {
            self.rename_partial()?;
            return file.metadata();
        };
        let set_mode = |mode: u32| {
            // Some file systems have no modes. The caller reports that.
            let _ = file.set_permissions(Permissions::from_mode(mode));
        };

        // The next attempt could not resume a read-only partial file, so it stays writable until it is in
        // place.
        let writable_mode = mode | OWNER_READ_WRITE;
        let found = file.metadata()?;
        if writable_mode != found.mode() & CHMOD_BITS {
            set_mode(writable_mode);
        }

        if fidelity == Fidelity::Exact {
            let owner = Some(Owner { uid: found.uid(), gid: found.gid() });
            let copy = Inode::Open(file).describe(Entry { mode: Some(mode), owner, ..Entry::default() })?;
            version::record(file, &found, &version::seal(&copy, source));
        }

        self.rename_partial()?;
        if mode != writable_mode {
            set_mode(mode);
        }
        file.metadata()
    }

    fn rename_partial(&self) -> io::Result<()> {
        let partial = self.partial_name(PARTIAL_SUFFIX);
        Ok(self.modify(|| rustix::fs::renameat(&self.parent, &partial, &self.parent, &self.name[..]))?)
    }

    /// Creates a symlink, or replaces a file or symlink atomically.
    pub(super) fn create_symlink(&self, target: &[u8], source: &Entry, fidelity: Fidelity) -> io::Result<()> {
        let partial = self.partial_name(PARTIAL_SUFFIX);
        self.remove_partial(PARTIAL_SUFFIX);
        self.modify(|| rustix::fs::symlinkat(target, &self.parent, &partial))?;

        // Owners are kept where that is permitted, and not every file system has times for symlinks.
        if let Some(owner) = source.owner {
            let uid = Uid::from_raw_unchecked(owner.uid);
            let gid = Gid::from_raw_unchecked(owner.gid);
            let _ =
                rustix::fs::chownat(&self.parent, &partial, Some(uid), Some(gid), AtFlags::SYMLINK_NOFOLLOW);
        }
        if let Some(times) = source.modified.map(timestamps) {
            let _ = rustix::fs::utimensat(&self.parent, &partial, &times, AtFlags::SYMLINK_NOFOLLOW);
        }
        if fidelity == Fidelity::Exact {
            // No call sets an attribute relative to a directory's descriptor, and a symlink cannot be opened.
            let path = format!("/proc/self/fd/{}/{partial}", self.parent.as_raw_fd());
            attributes::restore_symlink(path.as_ref(), source);
        }

        self.rename_partial()
    }

    /// Makes this name a hard link to the one of `first`, which must still be the file that was `listed`. Whatever
    /// had this name is replaced atomically, and is not written to.
    pub(super) fn create_link(&self, first: &Target, listed: &Entry) -> io::Result<LinkOutcome> {
        let partial = self.partial_name(PARTIAL_SUFFIX);
        self.remove_partial(PARTIAL_SUFFIX);
        self.remove_partial(MANIFEST_SUFFIX);
        let link =
            || rustix::fs::linkat(&first.parent, &first.name[..], &self.parent, &partial, AtFlags::empty());
        match self.modify(link) {
            Err(error @ (Errno::XDEV | Errno::MLINK | Errno::PERM | Errno::NOTSUP | Errno::NOSYS)) => {
                return Ok(LinkOutcome::Refused { cause: io::Error::from(error).to_string() });
            }
            linked => linked?,
        }

        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = File::from(rustix::fs::openat(&self.parent, &partial, flags, Mode::empty())?);
        let is_listed_file = version::has_inode(listed, &file.metadata()?);
        if is_listed_file {
            self.rename_partial()?;
        }

        // Renaming does nothing if both names already belong to one file.
        self.remove_partial(PARTIAL_SUFFIX);
        if !is_listed_file {
            return Ok(LinkOutcome::Refused { cause: format!("{} has been replaced", listed.path) });
        }
        Ok(LinkOutcome::Done { version: version::of(&file.metadata()?) })
    }

    /// Creates a directory that is as private as its source, but writable until it is finished.
    pub(super) fn create_dir(&self, source: &Entry) -> io::Result<()> {
        let mode = Mode::from_raw_mode((source.mode.unwrap_or(0o777) & 0o777) | 0o700);
        match self.modify(|| rustix::fs::mkdirat(&self.parent, &self.name[..], mode)) {
            Err(Errno::EXIST) => {
                // This fails unless the existing entry is a directory.
                open_child(&self.parent, &self.name, Parents::MustExist, self.is_top_level)?;
                Ok(())
            }
            Ok(()) if source.mode.is_some_and(privacy::is_private_dir) => {
                attributes::remove_inherited_acl(&self.open_existing(DIRECTORY | OFlags::RDONLY)?.into())
            }
            created => Ok(created?),
        }
    }

    /// Sets the mode of what has this name, and removes an ACL that would admit other users.
    pub(super) fn restrict(&self, mode: u32) -> io::Result<()> {
        let file = File::from(self.open_existing(OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC)?);
        file.set_permissions(Permissions::from_mode(mode))?;
        attributes::remove_inherited_acl(&file)
    }

    /// Gives a directory the attributes of its source, as far as that is permitted.
    pub(super) fn finish_dir(&self, source: &Entry, fidelity: Fidelity) -> io::Result<()> {
        let flags = DIRECTORY | OFlags::RDONLY | OFlags::NOFOLLOW;
        let dir = File::from(rustix::fs::openat(&self.parent, &self.name[..], flags, Mode::empty())?);
        let found = dir.metadata()?;

        if let Some(modified) = source.modified
            && Some(modified) != version::modified(&found)
        {
            rustix::fs::futimens(&dir, &timestamps(modified))?;
        }

        // An earlier restore may have made it read-only, and setting attributes takes permission to write.
        if fidelity == Fidelity::Exact && found.mode() & OWNER_READ_WRITE != OWNER_READ_WRITE {
            dir.set_permissions(Permissions::from_mode(found.mode() | OWNER_READ_WRITE))?;
        }

        let Some(mode) = set_attributes(&self.root, &dir, source, fidelity)? else { return Ok(()) };
        if mode != dir.metadata()?.mode() & CHMOD_BITS {
            dir.set_permissions(Permissions::from_mode(mode))?;
        }
        Ok(())
    }

    pub(super) fn remove(&self, existing: &Entry) -> io::Result<()> {
        let flags = if existing.is_dir() { AtFlags::REMOVEDIR } else { AtFlags::empty() };
        match self.modify(|| rustix::fs::unlinkat(&self.parent, &self.name[..], flags)) {
            Err(Errno::NOENT | Errno::NOTEMPTY) => Ok(()),
            removed => Ok(removed?),
        }
    }

    fn modify<T>(&self, operation: impl Fn() -> Result<T, Errno>) -> Result<T, Errno> {
        modify(&self.parent, self.is_top_level, operation)
    }

    pub(super) fn error(&self, error: &io::Error) -> Error {
        write_error(&self.path, error)
    }

    /// Deletes the partial file after a failed write, and converts the error.
    pub(super) fn abandon(&self, error: &io::Error) -> Error {
        self.remove_partial(PARTIAL_SUFFIX);
        self.error(error)
    }
}

fn open_root(root: &Path, parents: Parents) -> io::Result<OwnedFd> {
    let open = || rustix::fs::open(root, DIRECTORY | OFlags::PATH, Mode::empty());
    match open() {
        Err(Errno::NOENT) if parents == Parents::Create => {
            fs::create_dir_all(root)?;
            Ok(open()?)
        }
        opened => Ok(opened?),
    }
}

fn open_child(parent: &OwnedFd, name: &[u8], parents: Parents, is_top_level: bool) -> Result<OwnedFd, Errno> {
    let open =
        || rustix::fs::openat(parent, name, DIRECTORY | OFlags::PATH | OFlags::NOFOLLOW, Mode::empty());
    match open() {
        Err(Errno::NOENT) if parents == Parents::Create => {
            let create = || rustix::fs::mkdirat(parent, name, Mode::from_raw_mode(0o777));
            match modify(parent, is_top_level, create) {
                Ok(()) | Err(Errno::EXIST) => open(),
                Err(error) => Err(error),
            }
        }
        opened => opened,
    }
}

/// Runs an operation that changes the contents of `dir`, making the directory writable if necessary.
///
/// An earlier transfer may have made the directory read-only, like its source. `finish_dir` restores that
/// mode after the last write. The mode of the directory that the user named (`is_root`) is never changed.
fn modify<T>(dir: &OwnedFd, is_root: bool, operation: impl Fn() -> Result<T, Errno>) -> Result<T, Errno> {
    match operation() {
        Err(Errno::ACCESS) if !is_root => {
            let mode = Mode::from_raw_mode(rustix::fs::fstat(dir)?.st_mode) | Mode::RWXU;
            rustix::fs::chmodat(dir, ".", mode, AtFlags::empty()).map_err(|_| Errno::ACCESS)?;
            operation()
        }
        result => result,
    }
}

/// Gives a file or directory below `root` the owner and attributes of its source, and returns the mode that it should
/// get last.
pub(super) fn set_attributes(
    root: &Path,
    file: &File,
    source: &Entry,
    fidelity: Fidelity,
) -> io::Result<Option<u32>> {
    match set_owner(root, file, &file.metadata()?, source) {
        Some(mode) if fidelity == Fidelity::Exact => attributes::restore(file, source, mode).map(Some),
        mode => Ok(mode),
    }
}

/// Gives a file the owner of its source if that is permitted, and returns the mode that it should get. A
/// program must not become setuid or setgid for a different owner.
fn set_owner(root: &Path, file: &File, found: &fs::Metadata, source: &Entry) -> Option<u32> {
    let has_owner = match source.owner {
        Some(owner) if owner.uid == found.uid() && owner.gid == found.gid() => true,
        Some(owner) => fchown(file, Some(owner.uid), Some(owner.gid)).is_ok(),
        None => false,
    };

    // A user who cannot give a file away may still be a member of its group.
    let gid = match source.owner {
        Some(owner) if has_owner || fchown(file, None, Some(owner.gid)).is_ok() => owner.gid,
        _ => found.gid(),
    };

    let mode = source.file_mode()?;
    let mut dropped = if has_owner || source.is_dir() { 0 } else { SET_ID_BITS };
    if source.owner.is_some_and(|owner| owner.gid != gid) && must_close_to_group(root, mode) {
        dropped |= GROUP_BITS;
    }
    Some(mode & CHMOD_BITS & !dropped)
}

fn timestamps(modified: Timestamp) -> Timestamps {
    // Before 1970 the fraction of a `Timestamp` is negative, which that of a `timespec` cannot be.
    let nanos = i64::from(modified.subsec_nanosecond());
    let last_modification = Timespec {
        tv_sec: modified.as_second() + nanos.div_euclid(NANOS_PER_SECOND),
        tv_nsec: nanos.rem_euclid(NANOS_PER_SECOND),
    };
    Timestamps { last_access: Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT }, last_modification }
}

/// Converts an error, distinguishing those that concern one entry from those of the whole file system.
pub(super) fn write_error(path: &Path, error: &io::Error) -> Error {
    let cause = match error.kind() {
        ErrorKind::NotADirectory => {
            "a file or symlink is in the place of a directory; move it away, or set `mirror` with patterns that select it".to_owned()
        }
        ErrorKind::IsADirectory => "a directory has the same name; move it away, or set `mirror` with patterns that select it".to_owned(),
        ErrorKind::InvalidFilename => "the name is too long; rename or exclude it".to_owned(),
        ErrorKind::InvalidInput | ErrorKind::FileTooLarge | ErrorKind::Unsupported => error.to_string(),
        _ if error.raw_os_error() == Some(Errno::LOOP.raw_os_error()) => error.to_string(),
        _ => return Error::from_disk(format!("write {}", path.display()), error),
    };
    Error::new(Kind::Rejected, format!("cannot write {}: {cause}", path.display()))
}
