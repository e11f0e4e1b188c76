//! Reads ZIP archives (PKWARE's APPNOTE), including those that follow a self-extracting program.

use std::io::{BufRead, Read, Seek};

use jiff::tz::TimeZone;
use jiff::{Timestamp, civil};
use zip::read::ZipFile;
use zip::result::ZipError;
use zip::{ExtraField, System, ZipArchive};

use super::contents::{Attributes, Content, Contents, MAX_PATH_BYTES};
use super::{corrupt, entry_error, rejected};
use crate::error::Error;

/// The first bytes of each entry's local header.
const ENTRY_SIGNATURE: &[u8] = b"PK\x03\x04";
/// The bits of a Unix mode that hold the file type, and their values for entries without content.
const TYPE_BITS: u32 = 0o170_000;
const FIFO: u32 = 0o010_000;
const CHARACTER_DEVICE: u32 = 0o020_000;
const BLOCK_DEVICE: u32 = 0o060_000;

/// Adds all entries of an archive to `contents`.
pub(super) fn read(mut from: impl BufRead + Seek, contents: &mut Contents) -> Result<(), Error> {
    let starts_with_entry = from.fill_buf().map_err(corrupt)?.starts_with(ENTRY_SIGNATURE);
    let mut archive = ZipArchive::new(from).map_err(|error| match error {
        ZipError::UnsupportedArchive(feature) => {
            rejected(format!("this kind of ZIP archive is not supported: {feature}"))
        }
        error => rejected(format!("it is not a ZIP or tar archive, or it is truncated: {error}")),
    })?;

    // A ZIP file's index (the central directory) is at its end. If that was cut off, the library may find the
    // index of a ZIP file inside the archive, and skip all before it as a self-extracting program. Such a
    // program would not start with an entry's signature.
    if starts_with_entry && archive.offset() > 0 {
        return Err(corrupt("its first entries are not in its index"));
    }
    if archive.has_duplicate_names() {
        return Err(rejected(
            "several entries have the same name, and programs disagree on which one to extract",
        ));
    }

    for index in 0..archive.len() {
        let listed = archive.by_index_data(index).map_err(corrupt)?;
        // Only Unix stores names as plain bytes. Elsewhere they are UTF-8 or code page 437.
        let name = if listed.system() == System::Unix {
            listed.name_raw().to_vec()
        } else {
            listed.name().map_err(corrupt)?.replace('\\', "/").into_bytes()
        };
        if listed.encrypted() {
            return Err(entry_error(
                &name,
                "is encrypted, and password-protected archives are not supported",
            ));
        }

        let mut entry = archive.by_index(index).map_err(|error| match error {
            ZipError::CompressionMethodNotSupported(method) => {
                entry_error(&name, format!("uses the unsupported compression method {method}"))
            }
            ZipError::UnsupportedArchive(feature) => {
                entry_error(&name, format!("is not supported: {feature}"))
            }
            error => corrupt(error),
        })?;
        add(&name, &mut entry, contents)?;
    }
    Ok(())
}

fn add(name: &[u8], entry: &mut ZipFile<'_, impl Read>, contents: &mut Contents) -> Result<(), Error> {
    let mode = entry.unix_mode().filter(|mode| entry.system() == System::Unix && *mode != 0);
    let attributes = Attributes { mode: mode.map(|mode| mode & 0o7777), modified: modified(entry) };

    if name.ends_with(b"/") {
        if entry.size() > 0 {
            return Err(entry_error(name, "is named like a directory, but has content"));
        }
        return contents.add(name, attributes, Content::Directory);
    }

    if entry.is_symlink() {
        let mut target = Vec::new();
        entry.take(MAX_PATH_BYTES as u64).read_to_end(&mut target).map_err(corrupt)?;
        return contents.add(name, attributes, Content::Symlink(target.into()));
    }

    let content = match mode.map(|mode| mode & TYPE_BITS) {
        // The `zip` tool marks data that it has read from a pipe as a FIFO. So only an empty entry is a
        // special file, and one with content is extracted as a regular file.
        Some(FIFO) if entry.size() == 0 => Content::Special("FIFO"),
        Some(CHARACTER_DEVICE | BLOCK_DEVICE) if entry.size() == 0 => Content::Special("device"),
        _ => {
            let extracted_bytes = contents.add_file(name, attributes, entry)?;
            if extracted_bytes != entry.size() {
                return Err(entry_error(name, "does not have its recorded size"));
            }
            return Ok(());
        }
    };
    contents.add(name, attributes, content)
}

/// Returns an entry's Unix time if it has one, or else its MS-DOS time, which has no zone, as UTC.
fn modified(entry: &ZipFile<'_, impl Read>) -> Option<Timestamp> {
    let seconds = entry.extra_data_fields().find_map(|field| match field {
        ExtraField::ExtendedTimestamp(times) => times.mod_time(),
        _ => None,
    });
    if let Some(seconds) = seconds {
        return Timestamp::from_second(seconds.into()).ok();
    }

    let time = entry.last_modified()?;
    let [month, day, hour, minute, second] =
        [time.month(), time.day(), time.hour(), time.minute(), time.second()].map(u8::cast_signed);
    let time = civil::DateTime::new(time.year().cast_signed(), month, day, hour, minute, second, 0).ok()?;
    TimeZone::UTC.to_timestamp(time).ok()
}
