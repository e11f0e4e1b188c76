//! Writes archives.

use std::fs::File;
use std::io::{self, Seek, Write};
use std::path::Path;

use flate2::Compression;
use flate2::write::GzEncoder;
use jiff::tz::TimeZone;
use zip::ZipWriter;
use zip::write::SimpleFileOptions;

use super::not_kept;
use crate::error::Error;
use crate::modes::compression;
use crate::store::files::Files;
use crate::store::{Entry, Source};

/// Writes the files of a folder in the order of their paths, so that the same files make the same archive.
pub(super) fn compress(name: &str, folder: &Path, mut to: impl Write + Seek) -> Result<(), Error> {
    let ends = |end: &str| name.ends_with(end);
    let entries = Files::folder(folder).list().collect::<Result<Vec<Entry>, Error>>()?;
    let written = if ends(".zip") {
        zip(folder, &entries, &mut to)
    } else if ends(".tar.gz") || ends(".tgz") {
        tar(folder, &entries, GzEncoder::new(&mut to, Compression::default())).and_then(GzEncoder::finish)
    } else if ends(".tar.zst") {
        zstd::Encoder::new(&mut to, 0).and_then(|to| tar(folder, &entries, to)?.finish())
    } else if ends(".tar") {
        tar(folder, &entries, &mut to)
    } else if let (Some(_), [only]) = (compression::inner_name(name), &entries[..]) {
        let bytes = File::open(folder.join(&only.path)).and_then(|file| compression::bytes(name, file));
        bytes.and_then(|mut bytes| io::copy(&mut bytes, &mut to)).map(|_| &mut to)
    } else {
        let why = format!(
            "`{name}` is no name of an archive: it ends with .zip, .tar, .tar.gz or .tar.zst, or for one file with .gz or .zst"
        );
        return Err(Error::invalid(why));
    };
    written.and_then(Write::flush).map_err(|error| not_kept(&error))
}

fn tar<W: Write>(folder: &Path, entries: &[Entry], to: W) -> io::Result<W> {
    let mut archive = tar::Builder::new(to);
    archive.mode(tar::HeaderMode::Deterministic);
    for entry in entries {
        let mut header = tar::Header::new_gnu();
        header.set_size(entry.size);
        header.set_mode(entry.mode.unwrap_or(0o644));
        header.set_mtime(entry.modified_ns / 1_000_000_000);
        archive.append_data(&mut header, &entry.path, File::open(folder.join(&entry.path))?)?;
    }
    archive.into_inner()
}

fn zip<W: Write + Seek>(folder: &Path, entries: &[Entry], to: W) -> io::Result<W> {
    let mut archive = ZipWriter::new(to);
    for entry in entries {
        let seconds = i64::try_from(entry.modified_ns / 1_000_000_000).unwrap_or(0);
        let at = jiff::Timestamp::from_second(seconds).unwrap_or_default().to_zoned(TimeZone::UTC);
        let part = |value: i8| value.unsigned_abs();
        let year = at.year().unsigned_abs();
        let modified = zip::DateTime::from_date_and_time(
            year,
            part(at.month()),
            part(at.day()),
            part(at.hour()),
            part(at.minute()),
            part(at.second()),
        );
        let options = SimpleFileOptions::default().last_modified_time(modified.unwrap_or_default());
        archive.start_file(&entry.path, options.large_file(entry.size > u64::from(u32::MAX)))?;
        io::copy(&mut File::open(folder.join(&entry.path))?, &mut archive)?;
    }
    Ok(archive.finish()?)
}
