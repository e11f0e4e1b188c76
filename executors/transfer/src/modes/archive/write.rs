//! Writes archives.

use std::fs::File;
use std::io::{self, Seek, Write};
use std::path::Path;

use flate2::Compression;
use flate2::write::GzEncoder;
use jiff::tz::TimeZone;
use zip::ZipWriter;
use zip::write::SimpleFileOptions;

use super::temp_error;
use crate::error::Error;
use crate::modes::compression;
use crate::store::Entry;
use crate::store::files::Files;

/// Archives a directory in path order, so that the output is reproducible.
pub(super) fn compress(name: &str, dir: &Path, mut to: impl Write + Seek) -> Result<(), Error> {
    let has_extension = |end: &str| name.ends_with(end);
    let entries = crate::spec::filter::all_files(&Files::dir(dir)).collect::<Result<Vec<Entry>, Error>>()?;
    let written = if has_extension(".zip") {
        zip(dir, &entries, &mut to)
    } else if has_extension(".tar.gz") || has_extension(".tgz") {
        tar(dir, &entries, GzEncoder::new(&mut to, Compression::default())).and_then(GzEncoder::finish)
    } else if has_extension(".tar.zst") {
        zstd::Encoder::new(&mut to, 0).and_then(|to| tar(dir, &entries, to)?.finish())
    } else if has_extension(".tar") {
        tar(dir, &entries, &mut to)
    } else if let (Some(_), [only]) = (compression::inner_name(name), &entries[..]) {
        let bytes = File::open(dir.join(&only.path)).and_then(|file| compression::compress(name, file));
        bytes.and_then(|mut bytes| io::copy(&mut bytes, &mut to)).map(|_| &mut to)
    } else {
        let why = format!(
            "`{name}` has no known archive extension; use .zip, .tar, .tar.gz or .tar.zst, or .gz \
             or .zst for a single file"
        );
        return Err(Error::invalid(why));
    };
    written.and_then(Write::flush).map_err(|error| temp_error(&error))
}

fn tar<W: Write>(dir: &Path, entries: &[Entry], to: W) -> io::Result<W> {
    let mut archive = tar::Builder::new(to);
    archive.mode(tar::HeaderMode::Deterministic);
    for entry in entries {
        let mut header = tar::Header::new_gnu();
        header.set_size(entry.size);
        header.set_mode(entry.mode.unwrap_or(0o644));
        header.set_mtime(entry.modified.unwrap_or_default().as_second().try_into().unwrap_or(0));
        archive.append_data(&mut header, &entry.path, File::open(dir.join(&entry.path))?)?;
    }
    archive.into_inner()
}

fn zip<W: Write + Seek>(dir: &Path, entries: &[Entry], to: W) -> io::Result<W> {
    let mut archive = ZipWriter::new(to);
    for entry in entries {
        let seconds = entry.modified.unwrap_or_default().as_second();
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
        io::copy(&mut File::open(dir.join(&entry.path))?, &mut archive)?;
    }
    Ok(archive.finish()?)
}
