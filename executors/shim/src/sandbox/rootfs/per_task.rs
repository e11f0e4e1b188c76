//! The mounts that each task adds to the root filesystem of a warm sandbox.

use std::io;
use std::path::{Path, PathBuf};

use nix::errno::Errno;

use super::plan::c_string;
use super::system::{SHARED_MEMORY, TMP, shared_memory};
use super::{GROUP_DIR, OWN_DIR, Piece, Root, TMP_DIR, make_all, shown_group};
use crate::record::LaunchSpec;
use crate::sandbox::idmap::DetachedMount;
use crate::sys::MountAttributes;

/// The directories and the control group of one task.
#[derive(Debug, Default)]
pub(crate) struct OwnPlaces {
    pieces: Vec<Piece>,
    shown: Vec<PathBuf>,
}

impl OwnPlaces {
    /// Takes hold of the places of the task in the attempt's directory `dir`, because no path leads to them from a base.
    ///
    /// # Errors
    /// One of them is gone.
    pub(crate) fn plan(dir: &Path, order: &LaunchSpec) -> io::Result<OwnPlaces> {
        let mut own = OwnPlaces::default();
        own.attach(&dir.join(TMP_DIR), Path::new(TMP), MountAttributes::NONE)?;
        own.pieces.push(shared_memory(c_string(Path::new(SHARED_MEMORY))?));
        if let Some(group) = shown_group(order) {
            own.attach(group, Path::new(GROUP_DIR), MountAttributes::READ_ONLY)?;
        }
        own.dirs(attempts_dir(dir), dir)?;
        own.pieces.push(Piece::cover(c_string(attempts_dir(dir))?));
        for path in [&dir.join(OWN_DIR)].into_iter().chain(&order.run_dir) {
            own.dirs(path, dir)?;
            own.attach(path, path, MountAttributes::NONE)?;
            own.shown.push(path.clone());
        }
        Ok(own)
    }

    /// True if they would hide something that a base shows.
    pub(crate) fn would_hide(base: &Root, dir: &Path, order: &LaunchSpec) -> bool {
        let places = || fresh_dirs(dir).into_iter().chain(order.run_dir.as_deref());
        base.shown.iter().any(|shown| places().any(|place| shown.starts_with(place)))
    }

    /// True if the task sees the path that has this name on the machine.
    pub(crate) fn shows(&self, path: &Path) -> bool {
        self.shown.iter().any(|shown| path.starts_with(shown))
    }

    /// Puts them into a copy of the mounts of a base.
    ///
    /// Runs between clone and exec: allocates nothing.
    pub(crate) fn make(&self) -> Result<(), Errno> {
        make_all(&self.pieces)
    }

    fn attach(&mut self, from: &Path, at: &Path, attributes: MountAttributes) -> io::Result<()> {
        self.pieces.push(Piece::Attach { view: DetachedMount::plain(from, attributes)?, at: c_string(at)? });
        Ok(())
    }

    /// Makes a directory and those above it, as far as the base cannot have them.
    fn dirs(&mut self, path: &Path, dir: &Path) -> io::Result<()> {
        let is_fresh = |above: &&Path| fresh_dirs(dir).iter().any(|fresh| above.starts_with(fresh));
        if let Some(above) = path.parent().filter(is_fresh) {
            self.dirs(above, dir)?;
            self.pieces.push(Piece::Dir(c_string(path)?));
        }
        Ok(())
    }
}

/// The directory that has those of all attempts.
pub(super) fn attempts_dir(dir: &Path) -> &Path {
    dir.parent().unwrap_or(dir)
}

/// The directories that are empty for each task. `/var/tmp` is a link to `/tmp`.
fn fresh_dirs(dir: &Path) -> [&Path; 4] {
    [Path::new(TMP), Path::new("/var/tmp"), Path::new(SHARED_MEMORY), attempts_dir(dir)]
}
