//! Reads whichever version of a file exists now, for backups of a source that keeps changing.
//!
//! No listed version vouches for such a file, so symlinks are not followed: whoever can write to the source
//! could otherwise have any file that this process may read stored under a name of their choice.

use std::fs::File;
use std::io::{self, ErrorKind, Read as _, Seek as _, SeekFrom};

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::attributes::Inode;
use super::target::{Parents, Target};
use super::{Files, Side, version};
use crate::error::{Error, Kind};
use crate::store::{CurrentRead, Entry};

impl Files {
    /// Lists one regular file again. Returns `None` if there is none at its path.
    pub(crate) fn find(&self, entry: &Entry) -> Result<Option<Entry>, Error> {
        let describe =
            |file: &File| self.entry(b"", b"file", Inode::Open(file), &file.metadata()?, Side::Source);
        let found = self.with_current(entry, describe)?;
        Ok(found.map(|found| Entry { path: entry.path.clone(), raw_path: entry.raw_path.clone(), ..found }))
    }

    pub(super) fn read_current_file(
        &self,
        entry: &Entry,
        offset: u64,
        mut buffer: &mut [u8],
    ) -> Result<Option<CurrentRead>, Error> {
        self.with_current(entry, |mut file| {
            file.seek(SeekFrom::Start(offset))?;
            let length = io::copy(&mut file.take(buffer.len() as u64), &mut buffer)?;
            let found = file.metadata()?;
            Ok(CurrentRead { length, size: found.len(), is_replaced: !version::has_inode(entry, &found) })
        })
    }

    /// Calls `read` with the regular file that is at the path of `entry` now. Returns `None` if there is none.
    fn with_current<T>(
        &self,
        entry: &Entry,
        read: impl FnOnce(&File) -> io::Result<T>,
    ) -> Result<Option<T>, Error> {
        let path = self.path(entry.path_bytes());
        // Opening must not block if the file has been replaced by a FIFO.
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
        let opened = if self.only.is_some() {
            rustix::fs::open(&path, flags, Mode::empty())
        } else {
            match Target::open(&self.dir, entry, Parents::MustExist) {
                Err(Error { kind: Kind::NotFound | Kind::Rejected, .. }) => return Ok(None),
                target => target?.open_existing(flags),
            }
        };

        let read_if_regular = |file: File| -> io::Result<Option<T>> {
            if !file.metadata()?.is_file() {
                return Ok(None);
            }
            read(&file).map(Some)
        };
        let result = match opened {
            Ok(descriptor) => read_if_regular(File::from(descriptor)),
            // The path now names a symlink, a socket or a missing device.
            Err(Errno::LOOP | Errno::NXIO) => return Ok(None),
            Err(errno) => Err(io::Error::from(errno)),
        };

        match result {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
            result => result.map_err(|error| Error::from_disk(format!("read {}", path.display()), &error)),
        }
    }
}
