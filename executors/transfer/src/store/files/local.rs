//! A store backed by the local file system.
//!
//! A file is written to a hidden partial file next to its final path, and renamed into place once it is
//! complete. A large file also has a manifest of the parts that are on disk.
//!
//! The copy engine reads a `Files` through the `Source` trait and writes to it through `Sink`. A listing
//! gives each file a version, a string that changes whenever the file does. A read checks the version
//! afterwards, to detect a concurrent write. A copy records a hash of its source's version in an extended
//! attribute, so that the next transfer can skip the file.
//!
//! A listing includes extended attributes, ACLs and hard links, but only the destination of a restore sets them.

use std::ffi::OsStr;
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::walk::{self, walk};
use crate::error::{Error, Kind, Origin, if_visible};
use crate::privacy::{self, Audience};
use crate::store::{
    Capabilities, Comparison, CurrentRead, Entries, Entry, EntryKind, LinkOutcome, Loss, Owner, Parts,
    PrivateRoot, Properties, Prune, Sink, Source, WriteOutcome,
};
use attributes::Inode;
use partial::PartialFile;
use target::{Fidelity, Parents, Target};

mod attributes;
mod current;
mod partial;
mod root;
mod target;
mod version;

/// The setuid and setgid bits of a mode.
const SET_ID_BITS: u32 = 0o6000;

/// A store for a local directory or a single local file.
#[derive(Debug)]
pub struct Files {
    dir: PathBuf,
    /// Restricts the store to this one file in the directory.
    only: Option<String>,
    /// The files are temporary, and are versioned by their content (see `Files::staged`).
    is_staged: bool,
    /// The mode and owner that the directory gets if a write creates it.
    new_root: Option<PrivateRoot>,
    /// A file has been written whose mode the file system did not accept.
    ignores_modes: AtomicBool,
    restore: Option<Restore>,
}

/// The state of a directory that is the destination of a restore.
#[derive(Debug)]
struct Restore {
    /// The directory that was backed up.
    root: Option<Entry>,
    has_created_root: AtomicBool,
}

/// The side of a transfer that a listing is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Side {
    Source,
    Destination,
}

impl Files {
    pub fn dir(path: impl Into<PathBuf>) -> Files {
        Files {
            dir: path.into(),
            only: None,
            is_staged: false,
            new_root: None,
            ignores_modes: AtomicBool::new(false),
            restore: None,
        }
    }

    /// Creates a store for a single file, which need not exist yet.
    pub fn single(path: &Path) -> Result<Files, Error> {
        let name = path.file_name().and_then(|name| name.to_str());
        let name = name.ok_or_else(|| Error::invalid(format!("{} is not a file path", path.display())))?;
        let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
        Ok(Files { only: Some(name.to_owned()), ..Files::dir(dir) })
    }

    /// Marks a source as temporary files that each attempt creates anew. Their version is a digest of their
    /// content and mode, so that the next attempt recognizes what has been copied.
    pub fn staged(self) -> Files {
        Files { is_staged: true, ..self }
    }

    /// Marks the destination of a restore, in which entries get exactly the attributes of their sources. If the
    /// restore creates the directory, that gets those of `root`.
    pub(crate) fn restoring(self, root: Option<Entry>) -> Files {
        Files { restore: Some(Restore { root, has_created_root: AtomicBool::new(false) }), ..self }
    }

    /// Returns the mode of a file as a listing has it (see [`Entry::mode`]).
    pub(crate) fn mode_without_acl(path: &Path, found: &Metadata) -> io::Result<u32> {
        let acl = Inode::Behind(path).acl()?;
        Ok(acl.map_or(found.mode(), |acl| acl.narrow(found.mode())))
    }

    /// Returns the users whom the owner of a file has allowed to read it.
    pub(crate) fn readers(path: &Path, mode: u32, gid: u32) -> Audience {
        if root::belongs_to_run(path) {
            return Audience::All;
        }
        Audience::of(mode, Some(gid), privacy::READ)
    }

    /// Returns `true` if the copy of `source` cannot get its group, and therefore loses that group's permissions.
    fn closes_to_group(&self, source: &Entry) -> bool {
        let (Some(owner), Some(mode)) = (source.owner, source.file_mode()) else { return false };
        if root::can_use_group(owner.gid) {
            return false;
        }

        // A directory that is yet to be created is as open as its parent, unless it will be private.
        let dir = std::path::absolute(&self.dir).unwrap_or_else(|_| self.dir.clone());
        let existing =
            dir.ancestors().find(|dir| self.new_root.is_some() || berth_durable::exists(dir).unwrap_or(true));
        existing.is_some_and(|dir| root::must_close_to_group(dir, mode))
    }

    /// Returns `true` if Berth chose the directory to hold intermediate files. Its mode and its host then say
    /// nothing about the user's data.
    fn is_temporary(&self) -> bool {
        self.is_staged || root::belongs_to_run(&self.dir)
    }

    /// Opens the entry's parent directory, creating it if needed.
    fn create_target(&self, source: &Entry) -> Result<Target, Error> {
        self.create_root()
            .map_err(|error| Error::from_disk(format!("write to {}", self.dir.display()), &error))?;
        Target::open(&self.dir, source, Parents::Create)
    }

    /// Creates the directory itself, if it is missing and is to be like that of the source.
    fn create_root(&self) -> io::Result<()> {
        let Some(Restore { root: Some(root), has_created_root }) = &self.restore else {
            return self.new_root.map_or(Ok(()), |private| root::create_private(&self.dir, private));
        };
        let Some(created) = root::create_closed(&self.dir)? else { return Ok(()) };
        has_created_root.store(true, Relaxed);

        // It stays writable, for other shards and later restores.
        let root = Entry { mode: root.mode.map(|mode| mode | privacy::PRIVATE_DIR), ..root.clone() };
        if let Some(mode) = target::set_attributes(&self.dir.join(".."), &created, &root, Fidelity::Exact)? {
            // Some file systems have no modes.
            let _ = rustix::fs::fchmod(&created, Mode::from_raw_mode(mode));
        }
        Ok(())
    }

    /// Returns `true` if an ACL has a say in the mode of the copy. A restore compares both afterwards.
    fn restores_acl(&self, source: &Entry) -> bool {
        self.restore.is_some() && source.attributes.acl().is_some()
    }

    fn fidelity(&self, source: &Entry) -> Fidelity {
        if self.restore.is_some() && source.has_attributes() { Fidelity::Exact } else { Fidelity::Basic }
    }

    /// Returns `true` if `existing` is a copy of the current version of `source`.
    fn is_copy(&self, existing: &Entry, source: &Entry) -> bool {
        if self.fidelity(source) == Fidelity::Basic {
            return !source.is_file() || version::is_copy(existing, source, &source.fingerprint());
        }
        if existing.attributes.link.is_some() && source.attributes.link.is_none() {
            return false;
        }
        if source.is_file() {
            return version::is_copy(existing, source, &version::seal(existing, source));
        }

        // A symlink cannot hold a record.
        let can_set_owner = rustix::process::geteuid().is_root();
        (existing.owner == source.owner || !can_set_owner)
            && existing.modified == source.modified
            && source.attributes.are_kept_in(&existing.attributes)
    }

    fn path(&self, relative: &[u8]) -> PathBuf {
        self.dir.join(OsStr::from_bytes(relative))
    }

    fn entries(&self, prune: Prune, side: Side) -> Entries<'_> {
        match &self.only {
            Some(name) => Box::new(std::iter::once(self.single_entry(name, side))),
            None => walk(prune, move |dir| self.children(dir.to_vec(), side)),
        }
    }

    /// Examines the single file. A source that the user named may be a symlink.
    fn single_entry(&self, name: &str, side: Side) -> Result<Entry, Error> {
        let path = self.dir.join(name);
        let found = if side == Side::Source { fs::metadata(&path) } else { fs::symlink_metadata(&path) };
        let inode = if side == Side::Source { Inode::Behind(&path) } else { Inode::At(&path) };
        let entry = found.and_then(|found| self.entry(b"", name.as_bytes(), inode, &found, side));
        let entry = entry.map_err(|error| Error::from_disk(format!("read {}", path.display()), &error))?;

        match &entry.kind {
            EntryKind::Directory => {
                Err(Error::invalid(format!("{name} is a directory; use `{name}/` to copy its contents")))
            }
            EntryKind::Special { description } => Err(Error::invalid(format!(
                "cannot use {}: it is a {description}; use a `pipe:` location for streams",
                path.display()
            ))),
            EntryKind::File | EntryKind::Symlink { .. } | EntryKind::Unreadable { .. } => Ok(entry),
        }
    }

    fn children(&self, dir: Vec<u8>, side: Side) -> Result<Entries<'_>, Error> {
        let path = self.path(&dir);
        let names = fs::read_dir(&path);
        let failed = move |error| Error::from_disk(format!("read directory {}", path.display()), &error);
        Ok(Box::new(names.map_err(&failed)?.filter_map(move |child| match child {
            Ok(child) => self.child(&dir, &child, side).map(Ok),
            Err(error) => Some(Err(failed(error))),
        })))
    }

    /// Examines an entry of a directory. Returns `None` if it has been deleted in the meantime.
    fn child(&self, dir: &[u8], child: &fs::DirEntry, side: Side) -> Option<Entry> {
        let name = child.file_name().into_vec();
        let path = child.path();
        let found = child.metadata();
        let has_metadata = found.is_ok();
        match found.and_then(|found| self.entry(dir, &name, Inode::At(&path), &found, side)) {
            Ok(entry) => Some(entry),
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            // The walk finds out whether a directory can be listed.
            Err(_) if !has_metadata && child.file_type().is_ok_and(|kind| kind.is_dir()) => {
                Some(walk::child(dir, &name, EntryKind::Directory))
            }
            Err(error) => {
                // The path of a directory keeps its slash, so that a mirror leaves the copies of its files alone.
                let is_dir = child.file_type().is_ok_and(|kind| kind.is_dir());
                let named =
                    walk::child(dir, &name, if is_dir { EntryKind::Directory } else { EntryKind::File });
                let reason = format!("cannot read {}: {error}", path.display());
                Some(Entry { kind: EntryKind::Unreadable { reason }, ..named })
            }
        }
    }

    /// Builds the listing entry for `name` in the relative directory `dir`, from its metadata `found`.
    fn entry(
        &self,
        dir: &[u8],
        name: &[u8],
        inode: Inode<'_>,
        found: &Metadata,
        side: Side,
    ) -> io::Result<Entry> {
        let path = || self.path(&[dir, name].concat());
        let mut entry = Entry {
            version: version::of(found),
            modified: version::modified(found),
            changed: version::changed(found),
            mode: Some(found.mode() & 0o7777),
            owner: Some(Owner { uid: found.uid(), gid: found.gid() }),
            ..walk::child(dir, name, kind_of(found, path)?)
        };

        if entry.is_file() {
            entry.size = found.len();
            if side == Side::Destination {
                entry.copied_from = version::recorded(&path(), found);
            } else if self.is_staged {
                let digest = blake3::Hasher::new().update_reader(File::open(path())?)?.finalize();
                entry.version = format!("{digest} {:o}", found.mode());
            }
        }

        // An output that replaces a single file is as private as that, which its ACL may decide.
        let needs_attributes = match side {
            Side::Source => !self.is_staged,
            Side::Destination => self.restore.is_some() || self.only.is_some(),
        };
        if !needs_attributes || matches!(entry.kind, EntryKind::Special { .. }) {
            return Ok(entry);
        }
        inode.describe(Entry { attributes: inode.layout(found), ..entry })
    }

    /// Puts a completed partial file in place, and notes whether it has the mode of its source.
    fn commit(&self, target: &Target, file: &File, source: &Entry) -> io::Result<WriteOutcome> {
        let found = target.commit(file, source, self.fidelity(source))?;
        let expected = if self.restores_acl(source) { None } else { source.file_mode() };
        let changed = expected.map_or(0, |mode| (mode ^ found.mode()) & 0o777);
        if changed & !root::GROUP_BITS != 0 || (changed != 0 && !self.closes_to_group(source)) {
            self.ignores_modes.store(true, Relaxed);
        }
        Ok(WriteOutcome::Done { version: Some(version::of(&found)) })
    }

    /// Opens a listed file and calls `read`. Returns `None` if the file has changed or been deleted.
    fn with_file<T>(
        &self,
        entry: &Entry,
        read: impl FnOnce(&File) -> io::Result<T>,
    ) -> Result<Option<T>, Error> {
        let path = self.path(entry.path_bytes());
        version::settle(entry);

        // Opening must not block if the file has been replaced by a FIFO.
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let opened = rustix::fs::open(&path, flags, Mode::empty()).map_err(io::Error::from);
        let result = opened.and_then(|file| {
            let file = File::from(file);
            let value = read(&file);

            // What was read is valid only if the file has not changed since it was listed.
            let found = file.metadata()?;
            let is_same =
                found.len() == entry.size && (self.is_staged || version::of(&found) == entry.version);
            if is_same { value.map(Some) } else { Ok(None) }
        });

        match result {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
            // `Rejected` fails only this file, so the rest of a directory is still copied. An error without
            // an OS code is not a disk failure, so it is `Rejected` even for a single file.
            Err(error) if self.only.is_none() || error.raw_os_error().is_none() => {
                // A bad sector, or a checksum or structure that the file system finds invalid.
                let is_damaged =
                    matches!(Errno::from_io_error(&error), Some(Errno::IO | Errno::BADMSG | Errno::UCLEAN));
                let origin = if is_damaged { Origin::IntegrityCheck } else { Origin::Other };
                Err(Error::new(Kind::Rejected, format!("cannot read {}: {error}", path.display()))
                    .with_origin(origin))
            }
            result => result.map_err(|error| Error::from_disk(format!("read {}", path.display()), &error)),
        }
    }
}

fn kind_of(found: &Metadata, path: impl Fn() -> PathBuf) -> io::Result<EntryKind> {
    let special = |description: &str| EntryKind::Special { description: description.to_owned() };
    Ok(match found.file_type() {
        kind if kind.is_file() => EntryKind::File,
        kind if kind.is_dir() => EntryKind::Directory,
        kind if kind.is_symlink() => {
            EntryKind::Symlink { target: fs::read_link(path())?.into_os_string().into_vec() }
        }
        kind if kind.is_fifo() => special("FIFO"),
        kind if kind.is_socket() => special("socket"),
        _ => special("device"),
    })
}

impl Source for Files {
    fn list(&self, prune: Prune) -> Entries<'_> {
        self.entries(prune, Side::Source)
    }

    fn follow(&self, link: &Entry) -> Result<Option<Entry>, Error> {
        let path = self.path(link.path_bytes());
        let describe =
            |found: Metadata| self.entry(b"", b"target", Inode::Behind(&path), &found, Side::Source);

        Ok(if_visible(fs::metadata(&path).and_then(describe)).unwrap_or_else(|error| {
            let reason = format!("cannot read {}: {error}", path.display());
            Some(Entry { kind: EntryKind::Unreadable { reason }, ..Entry::default() })
        }))
    }

    fn read(&self, entry: &Entry, offset: u64, buffer: &mut [u8]) -> Result<Option<()>, Error> {
        self.with_file(entry, |file| file.read_exact_at(buffer, offset))
    }

    fn read_current(
        &self,
        entry: &Entry,
        offset: u64,
        buffer: &mut [u8],
    ) -> Result<Option<CurrentRead>, Error> {
        self.read_current_file(entry, offset, buffer)
    }

    fn properties(&self, entry: &Entry) -> Result<Option<Properties>, Error> {
        self.with_file(entry, |_| Ok(entry.properties.clone()))
    }

    fn hole_length(&self, entry: &Entry, offset: u64) -> Result<u64, Error> {
        if !entry.attributes.is_sparse {
            return Ok(0);
        }
        Ok(self.with_file(entry, |file| Ok(attributes::hole_length(file, offset, entry.size)))?.unwrap_or(0))
    }

    fn is_local(&self) -> bool {
        true
    }

    fn private_root(&self) -> Result<Option<PrivateRoot>, Error> {
        if self.only.is_some() || self.is_temporary() {
            return Ok(None);
        }
        root::find_private(&self.dir)
            .map_err(|error| Error::from_disk(format!("read {}", self.dir.display()), &error))
    }

    fn root(&self) -> Result<Option<Entry>, Error> {
        if self.only.is_some() || self.is_temporary() {
            return Ok(None);
        }

        let describe =
            |found: Metadata| self.entry(b"", b"root", Inode::Behind(&self.dir), &found, Side::Source);
        let root = berth_durable::if_exists(fs::metadata(&self.dir).and_then(describe))
            .map_err(|error| Error::from_disk(format!("read {}", self.dir.display()), &error))?;
        Ok(root.map(|root| Entry { path: String::new(), ..root }))
    }

    fn host(&self) -> Result<Option<String>, Error> {
        // A task's relative path is in a working directory that Berth has chosen.
        if self.is_temporary() || self.dir.is_relative() {
            return Ok(None);
        }
        root::find_host(&self.dir)
            .map_err(|error| Error::from_disk(format!("find the host of {}", self.dir.display()), &error))
    }

    fn read_whole(&self, entry: &Entry, buffer: &mut [u8]) -> Result<Option<Properties>, Error> {
        self.with_file(entry, |file| {
            file.read_exact_at(buffer, 0)?;
            // The kernel generates files such as those in /proc when they are read.
            if buffer.is_empty() && file.read_at(&mut [0], 0)? > 0 {
                return Err(io::Error::other("it has content but no size; copy it with `pipe:cat FILE`"));
            }
            Ok(entry.properties.clone())
        })
    }
}

impl Sink for Files {
    fn list(&self, prune: Prune) -> Entries<'_> {
        walk::without_partial_files(crate::store::empty_if_missing(self.entries(prune, Side::Destination)))
    }

    fn capabilities(&self) -> Capabilities {
        let attributes = self.restore.is_some();
        Capabilities {
            raw_paths: true,
            symlinks: true,
            directories: true,
            attributes,
            ..Capabilities::default()
        }
    }

    fn inherit_root(&mut self, source: PrivateRoot) {
        self.new_root = Some(source);
    }

    fn audience(&self) -> Result<Audience, Error> {
        if self.is_temporary() {
            return Ok(Audience::Owner);
        }
        let restored = self.restore.as_ref().and_then(|restore| restore.root.as_ref()?.attributes.acl());
        root::audience(&self.dir, restored.as_ref())
            .map_err(|error| Error::from_disk(format!("read {}", self.dir.display()), &error))
    }

    fn compare(&self, existing: &Entry, source: &Entry) -> Comparison {
        // If the copy does not record its source's version, modification times are compared instead. An
        // object may keep the original file's time in metadata that its listing omits. `Unknown` makes the
        // engine fetch that metadata and call `inspect`.
        if existing.copied_from.is_empty() && source.properties.is_partial {
            return Comparison::Unknown;
        }
        Comparison::from(self.is_copy(existing, source))
    }

    fn inspect(&self, existing: &Entry, source: &Entry) -> Result<bool, Error> {
        Ok(self.is_copy(existing, source))
    }

    fn losses(&self, source: &Entry) -> Vec<Loss> {
        let mut losses = Loss::all_properties(source);
        if source.file_mode().is_some() && self.ignores_modes.load(Relaxed) {
            losses.push(Loss::Other("mode".to_owned()));
        }
        if self.closes_to_group(source) && !self.restores_acl(source) {
            losses.push(Loss::Other("group, so only the owner has access".to_owned()));
        }

        // The setuid and setgid bits are kept only if the copy has the source's owner, which is the case if
        // this process is root or is that owner.
        if source.mode.is_some_and(|mode| mode & SET_ID_BITS != 0) {
            let uid = rustix::process::geteuid().as_raw();
            let gid = rustix::process::getegid().as_raw();
            let keeps_owner = source.owner.is_some_and(|owner| uid == 0 || owner == Owner { uid, gid });
            if !keeps_owner {
                losses.push(Loss::Other("setuid or setgid bit".to_owned()));
            }
        }
        losses
    }

    fn put(&self, source: &Entry, bytes: &[u8], _: Option<&Entry>) -> Result<WriteOutcome, Error> {
        let mut target = self.create_target(source)?;
        let file = target.create_partial(source).map_err(|error| target.error(&error))?;
        let write = || {
            if source.attributes.is_sparse {
                file.set_len(bytes.len() as u64)?;
            }
            attributes::write_content(&file, source, 0, bytes)?;
            self.commit(&target, &file, source)
        };
        write().map_err(|error| target.abandon(&error))
    }

    fn begin(&self, source: &Entry, part: u64, _: Option<&Entry>) -> Result<Box<dyn Parts + '_>, Error> {
        let target = self.create_target(source)?;
        let path = self.path(source.path_bytes());

        let opened = PartialFile::open(self, target, source, part);
        let Some(partial) = opened.map_err(|error| target::write_error(&path, &error))? else {
            return Err(Error::new(
                Kind::Conflict,
                format!("another transfer is writing {}", path.display()),
            ));
        };
        Ok(Box::new(partial))
    }

    fn create(&self, source: &Entry) -> Result<(), Error> {
        let target = self.create_target(source)?;
        match &source.kind {
            EntryKind::Symlink { target: to } => target
                .create_symlink(to, source, self.fidelity(source))
                .map_err(|error| target.abandon(&error)),
            _ => target.create_dir(source).map_err(|error| target.error(&error)),
        }
    }

    fn link(&self, original: &Entry, source: &Entry) -> Result<LinkOutcome, Error> {
        let first = Target::open(&self.dir, original, Parents::MustExist)?;
        let target = self.create_target(source)?;
        target.create_link(&first, original).map_err(|error| target.abandon(&error))
    }

    fn restrict(&self, existing: &Entry, mode: u32) -> Result<(), Error> {
        let target = Target::open(&self.dir, existing, Parents::MustExist)?;
        target.restrict(mode).map_err(|error| target.error(&error))
    }

    fn finish_directory(&self, source: &Entry) -> Result<(), Error> {
        let target = match Target::open(&self.dir, source, Parents::MustExist) {
            Err(Error { kind: Kind::NotFound | Kind::Rejected, .. }) => return Ok(()),
            target => target?,
        };

        match target.finish_dir(source, self.fidelity(source)) {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(()),
            finished => finished.map_err(|error| target.error(&error)),
        }
    }

    fn has(&self, entry: &Entry) -> Result<bool, Error> {
        let path = self.path(entry.path_bytes());
        let found = berth_durable::if_exists(fs::symlink_metadata(&path))
            .map_err(|error| Error::from_disk(format!("read {}", path.display()), &error))?;
        Ok(found.is_some())
    }

    fn remove(&self, existing: &Entry) -> Result<(), Error> {
        let target = match Target::open(&self.dir, existing, Parents::MustExist) {
            Err(Error { kind: Kind::NotFound, .. }) => return Ok(()),
            target => target?,
        };

        let path = || self.path(existing.path_bytes());
        target
            .remove(existing)
            .map_err(|error| Error::from_disk(format!("delete {}", path().display()), &error))
    }

    fn sync(&self) -> Result<(), Error> {
        // Nothing is written after this, so a new directory can get its time. Other shards may change it again.
        if let Some(Restore { root: Some(Entry { modified: Some(time), .. }), has_created_root }) =
            &self.restore
            && has_created_root.load(Relaxed)
            && let Ok(time) = (*time).try_into()
        {
            let _ = File::open(&self.dir).and_then(|dir| dir.set_modified(time));
        }

        let synced = match File::open(&self.dir) {
            Ok(dir) => rustix::fs::syncfs(&dir).map_err(io::Error::from),
            // Nothing was written.
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            // A directory that is writable but not readable cannot be opened. `syncfs` accepts any file on
            // the same file system, so create an unnamed one in it. Failing that, sync all file systems.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
                if let Ok(file) = rustix::fs::open(&self.dir, flags, Mode::WUSR) {
                    rustix::fs::syncfs(&file).map_err(io::Error::from)
                } else {
                    rustix::fs::sync();
                    Ok(())
                }
            }
            Err(error) => Err(error),
        };
        synced.map_err(|error| Error::from_disk("sync the file system", &error))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::io::Write as _;
    use std::os::unix::fs::symlink;

    use super::*;
    use crate::store::CHAINING_VALUE_LEN;
    use crate::store::files::walk::PARTIAL_SUFFIX;
    use crate::store::sort::sorted;

    fn file(path: &str) -> Entry {
        Entry::at(path.into())
    }

    #[test]
    fn source_lists_everything_and_destination_omits_partial_files() {
        let home = tempfile::tempdir().unwrap();
        let partial = walk::partial_name(b"b", PARTIAL_SUFFIX);
        fs::create_dir(home.path().join("a")).unwrap();
        for name in ["a/z", "a.b", "x.berth-part", &partial] {
            fs::write(home.path().join(name), "x").unwrap();
        }
        symlink("/etc", home.path().join("c")).unwrap();

        let paths = |entries| sorted(entries).unwrap().map(|entry| entry.unwrap().path).collect::<Vec<_>>();
        let files = Files::dir(home.path());
        let missing = Files::dir(home.path().join("none"));

        let listed = paths(Source::list(&files, Prune::default()));
        assert_eq!(listed, [&partial, "a.b", "a/", "a/z", "c", "x.berth-part"]);
        assert_eq!(paths(Sink::list(&files, Prune::default())), listed[1..]);

        assert_eq!(Sink::list(&missing, Prune::default()).count(), 0);
        assert_eq!(
            Source::list(&missing, Prune::default()).next().unwrap().unwrap_err().kind,
            Kind::NotFound
        );
    }

    #[test]
    fn rejects_paths_that_escape_directory() {
        let home = tempfile::tempdir().unwrap();
        let files = Files::dir(home.path().join("in"));
        files.put(&file("a/b"), b"", None).unwrap();
        symlink(home.path(), home.path().join("in/link")).unwrap();
        for path in ["../x", "/etc/x", "a/../../x", "a//b", "", "a/", ".", "a\0", "a", "a/b/c", "link/x"] {
            assert_eq!(files.put(&file(path), b"", None).unwrap_err().kind, Kind::Rejected, "{path}");
        }
        symlink(home.path().join("x"), home.path().join("in").join(walk::partial_name(b"c", PARTIAL_SUFFIX)))
            .unwrap();
        files.put(&file("c"), b"", None).unwrap();
        assert!(!home.path().join("x").exists());
    }

    #[test]
    fn concurrent_writers_publish_only_their_own_content() {
        let home = tempfile::tempdir().unwrap();
        let files = Files::dir(home.path());
        let entry = file("a");

        // Two writers begin first. One finishes last, and the other never does.
        let mut slow = Target::open(home.path(), &entry, Parents::Create).unwrap();
        let mut partial = slow.create_partial(&entry).unwrap();
        let mut killed = Target::open(home.path(), &entry, Parents::Create).unwrap();
        drop(killed.create_partial(&entry).unwrap());

        files.put(&entry, b"fast", None).unwrap();
        assert_eq!(fs::read(home.path().join("a")).unwrap(), b"fast");

        partial.write_all(b"slow").unwrap();
        slow.commit(&partial, &entry, Fidelity::Basic).unwrap();
        assert_eq!(fs::read(home.path().join("a")).unwrap(), b"slow");
    }

    #[test]
    fn partial_file_with_another_name_is_not_written_to() {
        let home = tempfile::tempdir().unwrap();
        let outside = home.path().join("outside");
        let files = Files::dir(home.path().join("in"));
        fs::create_dir(&files.dir).unwrap();
        fs::write(&outside, "kept").unwrap();
        for suffix in [PARTIAL_SUFFIX, walk::MANIFEST_SUFFIX] {
            fs::hard_link(&outside, files.dir.join(walk::partial_name(b"big", suffix))).unwrap();
        }

        let partial = files.begin(&Entry { size: 4, ..file("big") }, 4, None).unwrap();
        partial.put(0, b"0123", [0; CHAINING_VALUE_LEN]).unwrap();
        partial.finish(&[], &blake3::hash(b"")).unwrap();
        assert_eq!(fs::read(outside).unwrap(), b"kept");
    }

    #[test]
    fn resumes_large_file_only_for_same_source() {
        let home = tempfile::tempdir().unwrap();
        let files = Files::dir(home.path());
        let modified = Some(jiff::Timestamp::UNIX_EPOCH);
        let source = Entry { size: 10, version: "1".into(), modified, ..file("big") };
        let value = |byte: u8| [byte; CHAINING_VALUE_LEN];

        let partial = files.begin(&source, 4, None).unwrap();
        assert!(files.begin(&source, 4, None).is_err(), "concurrent writers are rejected");
        partial.put(1, b"4567", value(1)).unwrap();
        drop(partial);

        let other = Entry { version: "2".into(), ..source.clone() };
        let partial = files.begin(&source, 4, None).unwrap();
        assert_eq!(partial.completed(), BTreeMap::from([(1, value(1))]));
        partial.put(0, b"0123", value(0)).unwrap();
        partial.put(2, b"89", value(2)).unwrap();
        assert!(!home.path().join("big").exists());

        partial.finish(&[], &blake3::hash(b"")).unwrap();
        drop(partial);
        assert_eq!(fs::read(home.path().join("big")).unwrap(), b"0123456789");

        let existing = Sink::list(&files, Prune::default()).next().unwrap().unwrap();
        assert_eq!(files.compare(&existing, &source), Comparison::Same);
        assert_eq!(fs::read_dir(home.path()).unwrap().count(), 1, "no partial file is left");
        assert!(files.begin(&other, 4, None).unwrap().completed().is_empty());
    }
}
