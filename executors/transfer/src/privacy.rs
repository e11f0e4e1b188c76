//! An output lets no user read content that its source kept from them (`docs/design/transfers.md#private-files`).
//!
//! A copy of a file or directory gets the mode of its source. Wherever that is not enough, or there is no such
//! counterpart, [`limit_mode`] derives the mode from the source's [`Audience`]: for a file that only a directory has
//! kept private, one that is made from several others, and temporary files.

use std::fs::{self, File, Permissions};
use std::io;
use std::mem::discriminant;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, chown};
use std::path::Path;

use berth_transfer_spec::Store;
use tempfile::TempDir;

use crate::error::Error;
use crate::spec::TransferSpec;
use crate::spec::filter::Filter;
use crate::spec::location::{self, Endpoints};
use crate::store::acl::Acl;
use crate::store::{Entry, PrivateRoot, Prune};

/// The mode of a directory that only its owner can use.
pub(crate) const PRIVATE_DIR: u32 = limit_mode(0o777, None, Audience::Owner);
/// The mode of a file whose source has none.
const DEFAULT_FILE: u32 = 0o644;
/// The permission to read a file or list a directory.
pub(crate) const READ: u32 = 0o4;
/// The permission to reach the entries of a directory.
pub(crate) const ENTER: u32 = 0o1;
/// Stands for the users and groups that an ACL names. No real group has this ID.
const NAMED_IN_ACL: u32 = u32::MAX;

/// The users who have some permission.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Audience {
    /// Only the owner.
    Owner,
    /// The members of a group. A group on another system has no ID, and counts as the counterpart of any other.
    Group(Option<u32>),
    /// All users.
    All,
}

impl Audience {
    /// Returns the users to whom `mode` grants all of `permissions`.
    pub(crate) fn of(mode: u32, gid: Option<u32>, permissions: u32) -> Audience {
        if mode & permissions == permissions {
            Audience::All
        } else if (mode >> 3) & permissions == permissions {
            Audience::Group(gid)
        } else {
            Audience::Owner
        }
    }

    /// Returns the narrowest audience that includes all users to whom an ACL grants `permissions`.
    pub(crate) fn of_acl(acl: &Acl, gid: Option<u32>, permissions: u32) -> Audience {
        if acl.widen(0) & permissions == permissions {
            return Audience::All;
        }
        match (acl.admits_group(permissions), acl.admits_named(permissions)) {
            (true, true) => Audience::All,
            (true, false) => Audience::Group(gid),
            (false, true) => Audience::Group(Some(NAMED_IN_ACL)),
            (false, false) => Audience::Owner,
        }
    }

    fn of_entry(entry: &Entry, permissions: u32) -> Audience {
        let gid = entry.owner.map(|owner| owner.gid);
        entry.file_mode().map_or(Audience::All, |mode| Audience::of(mode, gid, permissions))
    }

    fn of_root(root: Option<PrivateRoot>, permissions: u32) -> Audience {
        let Some(PrivateRoot { mode, owner }) = root else { return Audience::All };
        Audience::of(mode, owner.map(|owner| owner.gid), permissions)
    }

    /// Returns the users who can enter a directory on a server, and all directories above it. `path` is absolute. A
    /// parent whose mode is unknown keeps nobody out.
    pub(crate) fn of_remote_dir(
        path: &str,
        mode_of: impl Fn(&str) -> Result<Option<u32>, Error>,
    ) -> Result<Audience, Error> {
        let Some(mode) = mode_of(path)? else { return Ok(Audience::Owner) };

        let mut audience = Audience::of(mode, None, ENTER);
        for parent in Path::new(path).ancestors().skip(1).filter_map(Path::to_str) {
            if let Ok(Some(mode)) = mode_of(parent) {
                audience = audience.intersect(Audience::of(mode, None, ENTER));
            }
        }
        Ok(audience)
    }

    /// Returns the users who are in both audiences. Different groups are taken to have no members in common.
    pub(crate) fn intersect(self, other: Audience) -> Audience {
        match (self, other) {
            (Audience::All, narrower) | (narrower, Audience::All) => narrower,
            (Audience::Group(Some(a)), Audience::Group(Some(b))) if a != b => Audience::Owner,
            (Audience::Group(a), Audience::Group(b)) => Audience::Group(a.or(b)),
            (Audience::Owner, _) | (_, Audience::Owner) => Audience::Owner,
        }
    }

    pub(crate) fn includes(self, other: Audience) -> bool {
        discriminant(&self.intersect(other)) == discriminant(&other)
    }
}

/// Returns `mode` without the rights that it would give to users outside `audience`. `gid` is the group of the file or
/// directory that gets the mode, if that is known.
pub(crate) const fn limit_mode(mode: u32, gid: Option<u32>, audience: Audience) -> u32 {
    let outsiders = match (audience, gid) {
        (Audience::All, _) => 0,
        (Audience::Group(Some(allowed)), Some(own)) if allowed != own => 0o077,
        (Audience::Group(_), _) => 0o007,
        (Audience::Owner, _) => 0o077,
    };
    mode & !outsiders
}

/// Returns `true` if the mode of a file keeps some users from reading it.
pub(crate) fn is_private_file(mode: u32) -> bool {
    mode & READ == 0
}

/// Returns `true` if the mode of a directory keeps some users from listing or entering it.
pub(crate) fn is_private_dir(mode: u32) -> bool {
    Audience::of(mode, None, READ | ENTER) != Audience::All
}

/// Creates a temporary directory that only this user can read.
pub(crate) fn temp_dir(prefix: &str) -> io::Result<TempDir> {
    tempfile::Builder::new().prefix(prefix).permissions(Permissions::from_mode(PRIVATE_DIR)).tempdir()
}

/// Creates or empties a file that only its owner can read, unless all users are among `readers`.
pub(crate) fn create_file(path: &Path, readers: Audience) -> io::Result<File> {
    let audience = if readers == Audience::All { readers } else { Audience::Owner };
    let file = File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(limit_mode(0o666, None, audience))
        .open(path)?;

    // An existing file has kept its mode.
    let found = file.metadata()?;
    let mode = limit_mode(found.mode(), None, audience);
    if found.is_file() && mode != found.mode() {
        file.set_permissions(Permissions::from_mode(mode))?;
    }
    Ok(file)
}

/// Returns `true` if the directory `location` is known to have modes, so that a refusal to restrict an entry concerns
/// only that entry. Some mounts and SFTP servers show one mode for all files, and refuse every change.
pub(crate) fn has_modes(location: &str) -> bool {
    let store = Store::of(location);
    if store != Some(Store::Disk) {
        return store == Some(Store::Hdfs);
    }

    let dir = location.strip_prefix("file://").unwrap_or(location);
    let Ok(probe) = tempfile::tempfile_in(dir) else { return true };
    let changed = probe.set_permissions(Permissions::from_mode(0o600)).and_then(|()| probe.metadata());
    changed.is_ok_and(|found| found.mode() & 0o077 == 0)
}

/// Restricts `output` to the users who can read the source directory of `spec`, and all that is selected in it.
pub(crate) fn protect_output(spec: &TransferSpec, output: &Path) -> Result<(), Error> {
    restrict(output, find_readers(spec)?)
}

/// Restricts the temporary file that `staged` copies to the users who can read the file that it replaces. Unlike a copy,
/// it has no mode of its own that the destination should get.
pub(crate) fn protect_replacement(staged: &TransferSpec) -> Result<(), Error> {
    let sink = location::open(staged)?.sink;
    if !sink.capabilities().directories {
        return Ok(());
    }

    let Some(replaced) = sink.list(Prune::default()).next().transpose()?.filter(Entry::is_file) else {
        return Ok(());
    };
    restrict(staged.from.as_ref(), Audience::of_entry(&replaced, READ))
}

fn restrict(output: &Path, audience: Audience) -> Result<(), Error> {
    let audience = match audience {
        Audience::All => return Ok(()),
        Audience::Group(gid) if chown(output, None, gid).is_err() => Audience::Owner,
        audience => audience,
    };

    let restricted = fs::metadata(output).and_then(|found| {
        let mode = limit_mode(found.mode(), Some(found.gid()), audience);
        fs::set_permissions(output, Permissions::from_mode(mode))
    });
    restricted.map_err(|error| Error::from_disk(format!("restrict access to {}", output.display()), &error))
}

/// Returns the users who can read the source directory of `spec`, and all that is selected in it.
pub(crate) fn find_readers(spec: &TransferSpec) -> Result<Audience, Error> {
    if !Store::of(&spec.from).is_some_and(Store::has_files) {
        return Ok(Audience::All);
    }

    let source = location::source(spec)?;
    let mut readers = Audience::of_root(source.private_root()?, READ | ENTER);

    let filter = Filter::new(&spec.options)?;
    let prune = filter.prune();
    for entry in filter.source_entries(&*source, spec) {
        let entry = entry?;
        if entry.is_dir() && !prune.skips(&entry.path) {
            readers = readers.intersect(Audience::of_entry(&entry, READ | ENTER));
        } else if !entry.is_dir() && filter.matches(&entry)? {
            readers = readers.intersect(Audience::of_entry(&entry, READ));
        }
        if readers == Audience::Owner {
            break;
        }
    }
    Ok(readers)
}

/// Follows a sorted listing of the source, and narrows the modes of the files that only a directory keeps private, where
/// the destination has no such directory. The destination directory is not changed, because it may hold other files.
#[derive(Debug)]
pub(crate) struct Narrowing {
    root: Level,
    /// The directories above the current entry, outermost first.
    parents: Vec<(Vec<u8>, Level)>,
    keeps_directories: bool,
    keeps_acls: bool,
}

/// Who can reach the entries of a directory.
#[derive(Debug, Clone, Copy)]
struct Level {
    /// As far as the source's directories decide whose modes the destination does not have.
    source: Audience,
    destination: Audience,
}

impl Narrowing {
    pub(crate) fn new(endpoints: &Endpoints) -> Result<Narrowing, Error> {
        let capabilities = endpoints.sink.capabilities();
        let source = Audience::of_root(endpoints.source.private_root()?, ENTER);

        // An object can be downloaded to any directory.
        let destination = if capabilities.directories && source != Audience::All {
            endpoints.sink.audience()?
        } else {
            Audience::All
        };

        Ok(Narrowing {
            root: Level { source, destination },
            parents: Vec::new(),
            keeps_directories: capabilities.directories,
            keeps_acls: capabilities.attributes,
        })
    }

    /// Takes the next entry of the listing, whether or not it is selected. Returns `true` if it has narrowed its mode.
    pub(crate) fn visit(&mut self, entry: &mut Entry) -> bool {
        self.parents.retain(|(path, _)| entry.path_bytes().starts_with(path));
        let mut level = self.parents.last().map_or(self.root, |(_, level)| *level);

        if entry.is_dir() {
            if self.keeps_directories {
                level.destination = level.destination.intersect(self.audience_of_copy(entry, ENTER));
            } else {
                level.source = level.source.intersect(Audience::of_entry(entry, ENTER));
            }
            self.parents.push((entry.path_bytes().to_vec(), level));
            return false;
        }

        if !entry.is_file() || level.source == Audience::All {
            return false;
        }
        if level.source.includes(level.destination.intersect(self.audience_of_copy(entry, READ))) {
            return false;
        }

        let gid = entry.owner.map(|owner| owner.gid);
        entry.mode = Some(limit_mode(entry.file_mode().unwrap_or(DEFAULT_FILE), gid, level.source));
        if self.keeps_acls {
            entry.attributes.remove_acl();
        }
        true
    }

    /// Notes that the copy of `dir`, which was visited last, cannot get its mode.
    pub(crate) fn leave_open(&mut self, dir: &Entry) {
        self.parents.pop();
        let mut level = self.parents.last().map_or(self.root, |(_, level)| *level);
        level.source = level.source.intersect(Audience::of_entry(dir, ENTER));
        self.parents.push((dir.path_bytes().to_vec(), level));
    }

    fn audience_of_copy(&self, entry: &Entry, permissions: u32) -> Audience {
        match entry.attributes.acl() {
            Some(acl) if self.keeps_acls => {
                Audience::of_acl(&acl, entry.owner.map(|owner| owner.gid), permissions)
            }
            _ => Audience::of_entry(entry, permissions),
        }
    }
}

/// Returns the mode to which an existing copy must be restricted, if it grants `permissions` to more users than the mode
/// of `source` does.
pub(crate) fn restricted_mode(existing: &Entry, source: &Entry, permissions: u32) -> Option<u32> {
    let mode = existing.mode?;
    let allowed = Audience::of(source.mode?, None, permissions);
    let is_exposed = !allowed.includes(Audience::of(mode, None, permissions));
    is_exposed.then(|| limit_mode(mode, None, allowed))
}
