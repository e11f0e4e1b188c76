//! Writes archives. Entries are in path order and have no owner, so that the output is reproducible.

use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io::{self, Seek, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use bzip2::write::BzEncoder;
use flate2::write::GzEncoder;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use tar::EntryType;
use zip::ZipWriter;
use zip::write::SimpleFileOptions;

use super::{rejected, temp_error};
use crate::error::Error;
use crate::format::compression;
use crate::report::Report;
use crate::store::files::local::Files;
use crate::store::{Entries, Entry, EntryKind, Prune, Source, sort};

const DEFAULT_MODE: u32 = 0o644;

#[derive(Debug, Clone, Copy)]
pub(super) enum ArchiveFormat<'a> {
    Zip,
    Tar,
    TarGzip,
    TarBzip2,
    TarZstd,
    /// One compressed file with this name.
    Single(&'a str),
}

impl ArchiveFormat<'_> {
    pub(super) fn of(name: &str) -> Result<ArchiveFormat<'_>, Error> {
        let formats = [
            (".zip", ArchiveFormat::Zip),
            (".tar", ArchiveFormat::Tar),
            (".tar.gz", ArchiveFormat::TarGzip),
            (".tgz", ArchiveFormat::TarGzip),
            (".tar.bz2", ArchiveFormat::TarBzip2),
            (".tar.zst", ArchiveFormat::TarZstd),
            (".gz", ArchiveFormat::Single(name)),
            (".zst", ArchiveFormat::Single(name)),
        ];

        let found = formats.into_iter().find(|(extension, _)| name.ends_with(extension));
        found.map(|(_, format)| format).ok_or_else(|| {
            Error::invalid(format!(
                "cannot pack `{name}`: its format cannot be written; use .zip, .tar, .tar.gz, .tar.bz2 or .tar.zst, \
                 or .gz or .zst for a single file"
            ))
        })
    }

    /// Archives the temporary directory `dir`, and reports what the format cannot hold.
    pub(super) fn write(self, dir: &Path, mut to: impl Write + Seek, report: &Report) -> Result<(), Error> {
        let files = Files::dir(dir);
        let entries = sort::sorted(Source::list(&files, Prune::default()))?;
        let tree = Tree { dir, entries, report };

        let written = match self {
            ArchiveFormat::Zip => tree.zip(&mut to),
            ArchiveFormat::Tar => tree.tar(&mut to),
            ArchiveFormat::TarGzip => {
                tree.tar(GzEncoder::new(&mut to, flate2::Compression::default())).and_then(GzEncoder::finish)
            }
            ArchiveFormat::TarBzip2 => {
                tree.tar(BzEncoder::new(&mut to, bzip2::Compression::default())).and_then(BzEncoder::finish)
            }
            ArchiveFormat::TarZstd => zstd::Encoder::new(&mut to, 0).and_then(|mut to| {
                to.include_checksum(true)?;
                tree.tar(to)?.finish()
            }),
            ArchiveFormat::Single(name) => tree.single(name, &mut to),
        };

        written
            .and_then(Write::flush)
            .map_err(|error| error.downcast().unwrap_or_else(|error| temp_error(&error)))
    }
}

/// The entries to archive, which are files, directories and symlinks.
struct Tree<'a> {
    dir: &'a Path,
    entries: Entries<'a>,
    report: &'a Report,
}

impl Tree<'_> {
    fn next(&mut self) -> io::Result<Option<Entry>> {
        let Some(entry) = self.entries.next() else { return Ok(None) };
        let entry = entry.map_err(io::Error::other)?;

        if let EntryKind::Unreadable { reason } = &entry.kind {
            return Err(io::Error::other(rejected(reason)));
        }
        if entry.kind == EntryKind::Directory {
            // Make the directory writable, so that the temporary tree can be deleted afterwards. The archive
            // still gets the original mode, which is already in `entry`.
            let dir = self.dir.join(path(entry.path_bytes()));
            fs::set_permissions(dir, Permissions::from_mode(0o700))?;
        }
        Ok(Some(entry))
    }

    fn open(&self, entry: &Entry) -> io::Result<File> {
        File::open(self.dir.join(path(entry.path_bytes())))
    }

    /// Returns an entry's time in seconds since 1970, limited to what the format can hold.
    fn seconds(&self, entry: &Entry, max: i64) -> i64 {
        let seconds = entry.modified.unwrap_or_default().as_second();
        if !(0..=max).contains(&seconds) {
            self.report.altered(&entry.path, "the archive format cannot hold its modification time");
        }
        seconds.clamp(0, max)
    }

    fn single<W: Write>(mut self, name: &str, mut to: W) -> io::Result<W> {
        let first_file = self.next()?.filter(Entry::is_file);
        let second_entry = self.next()?;
        let (Some(only), None) = (first_file, second_entry) else {
            let why =
                format!("cannot pack `{name}`: it can only hold a single file; use .tar.gz or .tar.zst");
            return Err(io::Error::other(Error::invalid(why)));
        };

        io::copy(&mut compression::compress(name, self.open(&only)?)?, &mut to)?;
        Ok(to)
    }

    fn tar<W: Write>(mut self, to: W) -> io::Result<W> {
        let mut archive = tar::Builder::new(to);
        while let Some(entry) = self.next()? {
            let mut header = tar::Header::new_gnu();
            let name = path(entry.path_bytes());
            header.set_size(entry.size);
            header.set_mode(entry.mode.unwrap_or(DEFAULT_MODE));
            header.set_mtime(self.seconds(&entry, i64::MAX).unsigned_abs());
            header.set_uid(0);
            header.set_gid(0);

            if let EntryKind::Symlink { target } = &entry.kind {
                header.set_entry_type(EntryType::Symlink);
                // `append_link` would normalize a target that fits in the header.
                match header.set_link_name_literal(target) {
                    Ok(()) => archive.append_data(&mut header, name, io::empty())?,
                    Err(_) => archive.append_link(&mut header, name, path(target))?,
                }
            } else if entry.is_dir() {
                header.set_entry_type(EntryType::Directory);
                archive.append_data(&mut header, name, io::empty())?;
            } else {
                archive.append_data(&mut header, name, self.open(&entry)?)?;
            }
        }
        archive.into_inner()
    }

    fn zip<W: Write + Seek>(mut self, to: W) -> io::Result<W> {
        let mut archive = ZipWriter::new(to);
        while let Some(entry) = self.next()? {
            let target = if let EntryKind::Symlink { target } = &entry.kind { &target[..] } else { &[] };
            let (None, Ok(target)) = (&entry.raw_path, str::from_utf8(target)) else {
                self.report.skipped(
                    &entry.path,
                    "its name or target is not valid UTF-8, which ZIP requires; use tar",
                );
                continue;
            };

            let mode = entry.mode.unwrap_or(DEFAULT_MODE);
            if mode > 0o777 {
                self.report.altered(&entry.path, "its setuid, setgid or sticky bit was not kept; use tar");
            }

            let seconds = self.seconds(&entry, u32::MAX.into());
            let options = SimpleFileOptions::default()
                .unix_permissions(mode)
                .large_file(entry.size > u64::from(u32::MAX / 2))
                .last_modified_time(dos_time(seconds).unwrap_or_default())
                .with_extended_timestamp(u32::try_from(seconds).ok(), None, None)?;

            if entry.is_dir() {
                archive.add_directory(&entry.path, options)?;
            } else if entry.is_file() {
                archive.start_file(&entry.path, options)?;
                io::copy(&mut self.open(&entry)?, &mut archive)?;
            } else {
                archive.add_symlink(&entry.path, target, options)?;
            }
        }
        Ok(archive.finish()?)
    }
}

fn path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

/// Converts a Unix time to an MS-DOS time in UTC, which starts in 1980.
fn dos_time(seconds: i64) -> Option<zip::DateTime> {
    let time = TimeZone::UTC.to_datetime(Timestamp::from_second(seconds).ok()?);
    let [month, day, hour, minute, second] =
        [time.month(), time.day(), time.hour(), time.minute(), time.second()].map(i8::unsigned_abs);
    zip::DateTime::from_date_and_time(time.year().unsigned_abs(), month, day, hour, minute, second).ok()
}

#[cfg(test)]
mod tests {
    use std::io::BufWriter;

    use super::*;
    use crate::error::Kind;

    #[test]
    fn is_reproducible_and_reports_a_full_disk() {
        let home = tempfile::tempdir().unwrap();
        fs::write(home.path().join("a"), "text").unwrap();
        for name in ["a.tar", "a.tgz", "a.tar.bz2", "a.tar.zst", "a.gz"] {
            let format = ArchiveFormat::of(name).unwrap();
            let report = Report::default();
            let [first, second] = [(); 2].map(|()| {
                let mut bytes = io::Cursor::new(Vec::new());
                format.write(home.path(), &mut bytes, &report).unwrap();
                bytes
            });
            assert_eq!(first, second, "{name}");
            let full = BufWriter::new(io::Cursor::new([0; 8]));
            assert_eq!(format.write(home.path(), full, &report).unwrap_err().kind, Kind::Disk, "{name}");
        }
    }
}
