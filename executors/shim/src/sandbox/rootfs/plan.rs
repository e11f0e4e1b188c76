//! Plans the directories and mounts of a root filesystem, in the order of their creation.

use std::collections::BTreeSet;
use std::ffi::CString;
use std::fs;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use super::{Piece, Root, RootFor};
use crate::record::{SandboxSpec, VolumeSpec};
use crate::sandbox::idmap::{DetachedMount, Users};
use crate::sandbox::image;

/// The users of the machine.
const USERS: &str = "/etc/passwd";
const USERS_BYTES_MAX: u64 = 1 << 20;
const NAME_SERVERS: &str = "/etc/resolv.conf";
const HOSTS: &str = "/etc/hosts";

/// The part of the plan to which a piece belongs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Part {
    Fixed,
    Writable,
    Devices,
}

pub(super) struct Plan {
    at: PathBuf,
    pub(super) whom: RootFor,
    /// The directories that the plan makes itself.
    made: BTreeSet<PathBuf>,
    pub(super) root: Root,
}

impl Plan {
    pub(super) fn new(at: &Path, whom: RootFor) -> io::Result<Plan> {
        let root = Root {
            at: c_string(at)?,
            image: None,
            fixed: Vec::new(),
            changeable: Vec::new(),
            writable: Vec::new(),
            devices: Vec::new(),
            shown: Vec::new(),
        };
        Ok(Plan { at: at.to_owned(), whom, made: BTreeSet::from(["/".into()]), root })
    }

    /// Where a path of the new root directory is while it is built.
    pub(super) fn inside(&self, path: &Path) -> io::Result<CString> {
        c_string(&self.at.join(path.strip_prefix("/").unwrap_or(path)))
    }

    pub(super) fn is_shown(&self, path: &Path) -> bool {
        self.root.shows(path)
    }

    pub(super) fn part(&mut self, part: Part) -> &mut Vec<Piece> {
        match part {
            Part::Fixed => &mut self.root.fixed,
            Part::Writable => &mut self.root.writable,
            Part::Devices => &mut self.root.devices,
        }
    }

    /// Makes a directory and those above it, unless a directory of the machine that is shown has them already.
    pub(super) fn dir(&mut self, path: &Path) -> io::Result<()> {
        if self.made.contains(path) || self.is_shown(path) {
            return Ok(());
        }
        if let Some(above) = path.parent() {
            self.dir(above)?;
        }
        let piece = Piece::Dir(self.inside(path)?);
        self.root.fixed.push(piece);
        self.made.insert(path.to_owned());
        Ok(())
    }

    /// Hides a directory that is shown as a part of another, except for places in it on which something else will be
    /// shown. It is the agent's own, and tasks could not pass through it.
    pub(super) fn hide<'a>(
        &mut self,
        hidden: &Path,
        places: impl Iterator<Item = &'a PathBuf>,
    ) -> io::Result<()> {
        let at = self.inside(hidden)?;
        self.root.writable.push(Piece::cover(at));
        for place in places.filter(|place| place.starts_with(hidden)) {
            let mut dirs: Vec<&Path> = place.ancestors().take_while(|dir| *dir != hidden).collect();
            while let Some(dir) = dirs.pop() {
                if self.made.insert(dir.to_owned()) {
                    let piece = Piece::Dir(self.inside(dir)?);
                    self.root.writable.push(piece);
                }
            }
        }
        Ok(())
    }

    /// Makes an empty file, on which another can be shown, unless a directory that is shown has the file.
    pub(super) fn file(&mut self, path: &Path) -> io::Result<()> {
        if self.is_shown(path) {
            return Ok(());
        }
        if let Some(above) = path.parent() {
            self.dir(above)?;
        }
        let piece = Piece::File(self.inside(path)?);
        self.root.fixed.push(piece);
        Ok(())
    }

    /// Makes a link, unless the plan has something else there.
    pub(super) fn link(&mut self, at: &str, to: &str) -> io::Result<()> {
        if self.is_shown(Path::new(at)) || !self.made.insert(at.into()) {
            return Ok(());
        }
        let piece = Piece::Link { at: self.inside(Path::new(at))?, to: c_string(Path::new(to))? };
        self.root.fixed.push(piece);
        Ok(())
    }

    pub(super) fn show_image(&mut self, image: &Path) -> io::Result<()> {
        let escaped = |path: &Path| path.to_string_lossy().replace(':', "\\:").replace(',', "\\,");
        self.root.image = Some(CString::new(format!("lowerdir={}:{}", escaped(&self.at), escaped(image)))?);
        self.show_fixed(Path::new(HOSTS))
    }

    /// Shows the settings of the machine's name service, or the `other` ones in their place.
    pub(super) fn show_names(&mut self, other: Option<&Path>) -> io::Result<()> {
        // On the machine they are often a link to a file that the task does not see.
        let usual = Path::new(NAME_SERVERS);
        let Ok(file) = fs::canonicalize(usual) else { return Ok(()) };
        let at = if self.is_shown(usual) { &file } else { usual };
        if other.is_none() && self.is_shown(at) {
            return Ok(());
        }
        self.file(at)?;
        self.show(other.unwrap_or(&file), at, Part::Fixed)
    }

    /// Gives the task's user a name in its own copy of the list of users. Programs such as ssh refuse to run without.
    pub(super) fn name_user(&mut self, user: u32, dir: &Path, image: Option<&Path>) -> io::Result<()> {
        let read = |file: fs::File| fs::read(format!("/proc/self/fd/{}", file.as_raw_fd())).ok();
        let is_small = |file: &fs::File| file.metadata().is_ok_and(|found| found.len() <= USERS_BYTES_MAX);
        let users = match image {
            Some(image) => image::find(image, Path::new(USERS)).filter(is_small).and_then(read),
            None => fs::read(USERS).ok(),
        };
        let mut users = users.unwrap_or_default();
        let number = user.to_string();
        let is_known = |line: &[u8]| line.split(|byte| *byte == b':').nth(2) == Some(number.as_bytes());
        if users.is_empty() || users.split(|byte| *byte == b'\n').any(is_known) {
            return Ok(());
        }
        if !users.ends_with(b"\n") {
            users.push(b'\n');
        }
        users.extend_from_slice(format!("berth:x:{user}:{user}::/tmp:/bin/sh\n").as_bytes());
        let own = dir.join("users");
        fs::write(&own, users)?;
        self.file(Path::new(USERS))?;
        self.show(&own, Path::new(USERS), Part::Fixed)
    }

    /// Shows directories of the machine that the task can write to. Their files outlive the run, and with them its user.
    /// So the task sees those of its tenant as its own, where the file system can do that.
    pub(super) fn share(&mut self, wanted: &SandboxSpec) -> io::Result<()> {
        let users = wanted.shares_owner.zip(wanted.user).filter(|_| !wanted.shares.is_empty());
        let users = users.and_then(|(owner, user)| Users::exchange(owner, (user, user)).ok());
        for path in wanted.shares.iter().filter(|path| path.is_dir()) {
            self.dir(path)?;
            match users.as_ref().map(|users| DetachedMount::of_share(path, users)) {
                Some(Ok(view)) => {
                    let at = self.inside(path)?;
                    self.root.writable.push(Piece::Attach { view, at });
                    self.root.shown.push(path.clone());
                }
                Some(Err(_)) | None => self.show(path, path, Part::Writable)?,
            }
        }
        Ok(())
    }

    pub(super) fn volume(&mut self, order: &VolumeSpec, user: Option<u32>) -> io::Result<()> {
        let Some(user) = user else { return Err(io::Error::other("the agent is not root")) };
        // These two are links in every root directory.
        let in_var = order
            .at
            .strip_prefix("/var")
            .ok()
            .filter(|rest| rest.starts_with("run") || rest.starts_with("tmp"));
        let at = Path::new("/").join(in_var.unwrap_or(&order.at));
        if self.is_shown(&at) && !at.is_dir() {
            return Err(io::Error::other(
                "tasks see the directory above it as it is on the node, and it has no such directory",
            ));
        }
        self.dir(&at)?;
        let view = DetachedMount::of_volume(order, (user, user))?;
        self.root.writable.push(Piece::Volume { view, root: self.root.at.clone(), at: c_string(&at)? });
        self.root.shown.extend([at, order.at.clone()]);
        Ok(())
    }

    pub(super) fn show(&mut self, from: &Path, at: &Path, part: Part) -> io::Result<()> {
        let piece = Piece::Show { from: c_string(from)?, at: self.inside(at)? };
        self.part(part).push(piece);
        self.root.shown.push(at.to_owned());
        Ok(())
    }

    /// Shows something that belongs to one attempt. In a base its place stays empty.
    pub(super) fn show_own(&mut self, from: &Path, at: &Path, part: Part) -> io::Result<()> {
        match self.whom {
            RootFor::OneTask => self.show(from, at, part),
            RootFor::WarmSandbox => Ok(()),
        }
    }

    /// Shows a file or directory of the machine at its own path. A link stays a link.
    pub(super) fn show_fixed(&mut self, path: &Path) -> io::Result<()> {
        let Ok(found) = fs::symlink_metadata(path) else { return Ok(()) };
        if self.is_shown(path) {
            return Ok(());
        }
        if found.is_symlink() {
            if let (Some(above), Ok(to)) = (path.parent(), fs::read_link(path)) {
                self.dir(above)?;
                let piece = Piece::Link { at: self.inside(path)?, to: c_string(&to)? };
                self.root.fixed.push(piece);
                self.root.shown.push(path.to_owned());
            }
            let Ok(target) = fs::canonicalize(path) else { return Ok(()) };
            return self.show_fixed(&target);
        }
        if found.is_dir() {
            self.dir(path)?
        } else {
            self.file(path)?
        }
        self.show(path, path, Part::Fixed)
    }
}

pub(super) fn c_string(path: &Path) -> io::Result<CString> {
    Ok(CString::new(path.as_os_str().as_bytes())?)
}
