//! An output lets no user read content that its source kept from them, or the transfer says so (`docs/design/transfers.md`).
//!
//! A copy of a file or directory gets the mode of its source. This module covers what has no such counterpart:
//! temporary directories, files that are made from several others, and the destination directory itself.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, chown};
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
pub(crate) const PRIVATE_DIR: u32 = 0o700;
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

    fn includes(self, other: Audience) -> bool {
        self.intersect(other).mask() == other.mask()
    }

    /// Returns the bits of a mode that grant nothing to other users.
    pub(crate) fn mask(self) -> u32 {
        match self {
            Audience::Owner => 0o700,
            Audience::Group(_) => 0o770,
            Audience::All => 0o777,
        }
    }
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
        fs::set_permissions(output, Permissions::from_mode(found.permissions().mode() & audience.mask()))
    });
    restricted.map_err(|error| Error::from_disk(format!("restrict access to {}", output.display()), &error))
}

fn find_readers(spec: &TransferSpec) -> Result<Audience, Error> {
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

/// Finds the files that more users can read at the destination than at the source. Entries keep their modes, so that
/// takes a destination directory that admits more users. It is not changed, because it may hold other files.
#[derive(Debug)]
pub(crate) struct Exposure {
    /// The users who can enter the source directory.
    source: Audience,
    /// The paths of the directories above the current entry, outermost first, and who can reach their copies.
    parents: Vec<(Vec<u8>, Audience)>,
    keeps_acls: bool,
}

impl Exposure {
    /// Returns `None` if the destination directory admits nobody whom the source directory keeps out.
    pub(crate) fn find(endpoints: &Endpoints) -> Result<Option<Exposure>, Error> {
        if !endpoints.sink.capabilities().directories {
            return Ok(None);
        }
        let source = Audience::of_root(endpoints.source.private_root()?, ENTER);
        if source == Audience::All {
            return Ok(None);
        }

        let destination = endpoints.sink.audience()?;
        let keeps_acls = endpoints.sink.capabilities().attributes;
        Ok((!source.includes(destination)).then(|| Exposure {
            source,
            parents: vec![(Vec::new(), destination)],
            keeps_acls,
        }))
    }

    /// Follows the sorted listing of the source. Call it for every entry, whether or not that is selected.
    pub(crate) fn visit(&mut self, entry: &Entry) {
        self.parents.retain(|(path, _)| entry.path_bytes().starts_with(path));
        if entry.is_dir() {
            self.parents.push((entry.path_bytes().to_vec(), self.at_destination(entry, ENTER)));
        }
    }

    /// Warns if the copy of the entry that was visited last has more readers than its source.
    ///
    /// # Errors
    /// Returns an error in that case if the transfer is `exact`.
    pub(crate) fn check(&self, entry: &Entry, spec: &TransferSpec) -> Result<(), Error> {
        let readers = self.at_destination(entry, READ);
        if !entry.is_file() || self.source.includes(readers) {
            return Ok(());
        }

        let (users, classes) = match (readers, self.source) {
            (Audience::All, Audience::Group(_)) => ("all users", "o"),
            (Audience::All, _) => ("all users", "go"),
            _ => ("a group", "go"),
        };
        spec.report.warn(format_args!(
            "the source is private, but {users} can read its files in {}; restrict that directory with `chmod {classes}-rwx`",
            spec.to
        ));
        spec.report.ensure_exact()
    }

    fn at_destination(&self, entry: &Entry, permissions: u32) -> Audience {
        let parent = self.parents.last().map_or(Audience::All, |(_, audience)| *audience);
        parent.intersect(match entry.attributes.acl() {
            Some(acl) if self.keeps_acls => {
                Audience::of_acl(&acl, entry.owner.map(|owner| owner.gid), permissions)
            }
            _ => Audience::of_entry(entry, permissions),
        })
    }
}
