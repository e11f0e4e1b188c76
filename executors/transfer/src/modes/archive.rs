//! Archive transfers: `unpack` extracts an archive into a directory, and `pack` creates one from a directory.
//!
//! The archive is on the disk of the node meanwhile, so that the files in it can be copied as any others: after a crash it is unpacked again, and
//! only what is missing is copied.

use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Read, Seek};
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, SystemTime};

use flate2::read::MultiGzDecoder;
use jiff::civil;
use jiff::tz::TimeZone;
use tar::EntryType;
use tempfile::TempDir;
use zip::ZipArchive;

use crate::copy::{self, Summary};
use crate::error::{Error, Kind, Refusals};
use crate::modes::compression;
use crate::spec::TransferSpec;
use crate::spec::options::Options;
use crate::task::progress::Counts;
use crate::task::shutdown;
use write::compress;

mod write;

/// The most files in an archive.
const FILES_MAX: u64 = 1_000_000;
/// An archive may become so many times as large, but always as large as this.
const GROWTH_MAX: u64 = 200;
const ALWAYS: u64 = 1 << 30;
const CENTURY: Duration = Duration::from_secs(100 * 366 * 86_400);

/// A directory that only this user can read, and one in it for files. It goes with the first value.
fn temporary() -> Result<(TempDir, PathBuf), Error> {
    let dir =
        tempfile::Builder::new().prefix("berth-archive-").tempdir().map_err(|error| not_kept(&error))?;
    let files = dir.path().join("files");
    fs::create_dir(&files).map_err(|error| not_kept(&error))?;
    Ok((dir, files))
}

fn not_kept(error: &io::Error) -> Error {
    Error::of_disk("keep the archive for now", error)
}

/// Copies the archive itself, without what the order says of selecting and deleting.
fn plain_copy(spec: &TransferSpec, from: String, to: String, counts: &Counts) -> Result<Summary, Error> {
    let Options { at_once, memory, replace, patience, .. } = spec.options;
    let rate = spec.options.own_rate();
    let options = Options { at_once, memory, replace, rate, patience, ..Options::default() };
    copy::files(&TransferSpec { from, to, options, dir: spec.dir.clone() }, counts)
}

/// Copies what is in an archive to a folder.
///
/// # Errors
/// It is no archive, or holds what cannot be a file. Then nothing is copied.
pub fn unpack(spec: &TransferSpec, counts: &Counts) -> Result<Summary, Error> {
    let (dir, files) = temporary()?;
    let path = if spec.from.contains("://") {
        let path = dir.path().join("archive");
        plain_copy(spec, spec.from.clone(), path.display().to_string(), counts)?;
        path
    } else {
        PathBuf::from(&spec.from)
    };
    let address = spec.from.split('?').next().unwrap_or_default();
    let name = address.rsplit('/').next().unwrap_or_default();
    match compression::inner_name(name) {
        Some(inner) => {
            let (file, mut scale) = open(&path)?;
            let modified =
                file.metadata().and_then(|found| found.modified()).unwrap_or(SystemTime::UNIX_EPOCH);
            let mut from =
                compression::reader(name, BufReader::new(file)).map_err(|error| damaged(&error))?;
            scale.put(&files, Path::new(inner), modified, &mut from)?;
        }
        None => extract(&path, &files)?,
    }
    let to = if spec.to.ends_with('/') { spec.to.clone() } else { format!("{}/", spec.to) };
    copy::files(&TransferSpec { from: format!("{}/", files.display()), to, ..spec.clone() }, counts)
}

/// Makes an archive of a folder. Its form follows from its name.
///
/// # Errors
/// The name ends as that of no archive, or a file cannot be read.
pub fn pack(spec: &TransferSpec, counts: &Counts) -> Result<Summary, Error> {
    let (dir, files) = temporary()?;
    let mut summary =
        copy::files(&TransferSpec { to: format!("{}/", files.display()), ..spec.clone() }, counts)?;
    let name = spec.to.rsplit('/').next().unwrap_or_default();
    let path = dir.path().join(format!("packed-{name}"));
    let file = File::create(&path).map_err(|error| not_kept(&error))?;
    compress(name, &files, BufWriter::new(file))?;
    summary.bytes = plain_copy(spec, path.display().to_string(), spec.to.clone(), counts)?.bytes;
    Ok(summary)
}

/// Counts what comes out of an archive, and ends it when that is too much.
struct Scale {
    files: u64,
    left: u64,
    refused: Refusals,
}

impl Scale {
    /// Writes a file below `to`. A path that leads elsewhere is refused.
    fn put(
        &mut self,
        to: &Path,
        name: &Path,
        modified: SystemTime,
        from: &mut impl Read,
    ) -> Result<(), Error> {
        if shutdown::is_asked() {
            return Err(Error::stopped());
        }
        if !is_plain(name) {
            self.refused.add(name.display().to_string().escape_debug().to_string());
            return Ok(());
        }
        self.files += 1;
        let path = to.join(name);
        let mut write = || {
            fs::create_dir_all(path.parent().unwrap_or(to))?;
            let mut file = File::create(&path)?;
            let count = io::copy(&mut from.take(self.left.saturating_add(1)), &mut file)?;
            let digest = blake3::Hasher::new().update_reader(File::open(&path)?)?.finalize();
            file.set_modified(modified + fraction(&digest))?;
            Ok(count)
        };
        let count = write().map_err(|error| damaged(&error))?;
        if count > self.left || self.files > FILES_MAX {
            let why = format!(
                "the archive becomes more than {GROWTH_MAX} times as large, or has more than {FILES_MAX} files"
            );
            return Err(Error::new(Kind::Refused, why));
        }
        self.left -= count;
        Ok(())
    }
}

/// Archives have whole seconds, and many have the same time for all files and versions. The rest of the second tells contents apart.
fn fraction(digest: &blake3::Hash) -> Duration {
    let [a, b, c, d, ..] = *digest.as_bytes();
    Duration::from_nanos(u64::from(u32::from_le_bytes([a, b, c, d])) % 1_000_000_000)
}

fn damaged(error: &io::Error) -> Error {
    match error.kind() {
        io::ErrorKind::InvalidData
        | io::ErrorKind::InvalidInput
        | io::ErrorKind::UnexpectedEof
        | io::ErrorKind::Other => Error::new(Kind::Refused, format!("the archive is damaged: {error}")),
        _ => not_kept(error),
    }
}

fn open(archive: &Path) -> Result<(File, Scale), Error> {
    let file = File::open(archive).map_err(|error| Error::of_disk("open the archive", &error))?;
    let left = file.metadata().map_or(0, |found| found.len()).saturating_mul(GROWTH_MAX).max(ALWAYS);
    Ok((file, Scale { files: 0, left, refused: Refusals::default() }))
}

fn extract(archive: &Path, to: &Path) -> Result<(), Error> {
    let (mut file, mut scale) = open(archive)?;
    let mut first = Vec::new();
    let begun = Read::by_ref(&mut file).take(4).read_to_end(&mut first).and_then(|_| file.rewind());
    begun.map_err(|error| damaged(&error))?;
    let file = BufReader::new(file);
    match first[..] {
        [b'P', b'K', ..] => unzip(file, to, &mut scale)?,
        [0x1f, 0x8b, ..] => untar(MultiGzDecoder::new(file), to, &mut scale)?,
        [0x28, 0xb5, 0x2f, 0xfd] => {
            untar(zstd::Decoder::new(file).map_err(|error| damaged(&error))?, to, &mut scale)?;
        }
        _ => untar(file, to, &mut scale)?,
    }
    if scale.refused.is_empty() {
        return Ok(());
    }
    let named = scale.refused.named();
    Err(Error::new(
        Kind::Refused,
        format!("the archive has files that would be written elsewhere:\n  {named}"),
    ))
}

fn untar(from: impl Read, to: &Path, scale: &mut Scale) -> Result<(), Error> {
    let mut archive = tar::Archive::new(from);
    let entries = archive.entries().map_err(|error| damaged(&error))?;
    for entry in entries {
        let mut entry = entry.map_err(|error| damaged(&error))?;
        let seconds = Duration::from_secs(entry.header().mtime().unwrap_or(0));
        // Times before 1970 look like times far ahead.
        let modified =
            SystemTime::UNIX_EPOCH.checked_add(seconds).filter(|at| *at < SystemTime::now() + CENTURY);
        let modified = modified.unwrap_or(SystemTime::UNIX_EPOCH);
        let name = entry.path().map_err(|error| damaged(&error))?.into_owned();
        match entry.header().entry_type() {
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => {
                scale.put(to, &name, modified, &mut entry)?;
            }
            // Another name for a file that came before.
            EntryType::Link => {
                let first =
                    entry.link_name().map_err(|error| damaged(&error))?.unwrap_or_default().into_owned();
                match File::open(to.join(&first)) {
                    Ok(mut file) if is_plain(&first) => scale.put(to, &name, modified, &mut file)?,
                    _ => scale
                        .refused
                        .add(format!("{} -> {}", name.display(), first.display()).escape_debug().to_string()),
                }
            }
            // Other links can lead anywhere.
            _ => continue,
        }
        if let Some(mode) = entry.header().mode().ok().filter(|_| is_plain(&name)) {
            // The copy has to read it, and a foreign archive must not let others write.
            let _ = fs::set_permissions(to.join(name), fs::Permissions::from_mode((mode & 0o755) | 0o600));
        }
    }
    // Only at its end it is known whether what was compressed is undamaged.
    let rest = io::copy(&mut archive.into_inner().take(scale.left.saturating_add(1)), &mut io::sink());
    match rest.map_err(|error| damaged(&error))? {
        rest if rest > scale.left => Err(Error::new(Kind::Refused, "the archive does not end")),
        _ => Ok(()),
    }
}

/// Whether a path leads to a file below.
fn is_plain(name: &Path) -> bool {
    let mut parts = name.components();
    parts.all(|part| matches!(part, Component::Normal(_) | Component::CurDir)) && name.file_name().is_some()
}

fn unzip(from: impl Read + Seek, to: &Path, scale: &mut Scale) -> Result<(), Error> {
    let failed = |error: zip::result::ZipError| damaged(&io::Error::other(error));
    let mut archive = ZipArchive::new(from).map_err(failed)?;
    for number in 0..archive.len() {
        let mut entry = archive.by_index(number).map_err(failed)?;
        if entry.is_file() {
            let modified = entry.last_modified().and_then(|at| {
                let part = |value: u8| i8::try_from(value).ok();
                let year = i16::try_from(at.year()).ok()?;
                let at = civil::DateTime::new(
                    year,
                    part(at.month())?,
                    part(at.day())?,
                    part(at.hour())?,
                    part(at.minute())?,
                    part(at.second())?,
                    0,
                );
                Some(SystemTime::from(at.ok()?.to_zoned(TimeZone::UTC).ok()?.timestamp()))
            });
            let name = PathBuf::from(entry.name().map_err(failed)?.into_owned());
            scale.put(to, &name, modified.unwrap_or(SystemTime::UNIX_EPOCH), &mut entry)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::sync::atomic::Ordering::Relaxed;
    use std::time::Instant;

    use flate2::Compression;
    use flate2::write::GzEncoder;
    use zip::ZipWriter;
    use zip::write::SimpleFileOptions;

    use super::*;
    use crate::spec::options::Share;
    use crate::store::files::Files;
    use crate::store::{Entry, Source};

    fn packed(name: &str, folder: &Path) -> PathBuf {
        let path = folder.with_file_name(name);
        compress(name, folder, File::create(&path).unwrap()).unwrap();
        path
    }

    #[test]
    fn what_is_packed_comes_out_again_with_its_time() {
        let home = tempfile::tempdir().unwrap();
        let folder = home.path().join("in");
        fs::create_dir_all(folder.join("deep")).unwrap();
        fs::write(folder.join("deep/\u{fc}.txt"), "text").unwrap();
        fs::write(folder.join("empty"), "").unwrap();
        let modified = SystemTime::UNIX_EPOCH + Duration::from_secs(1_700_000_002);
        for name in ["deep/\u{fc}.txt", "empty"] {
            File::options().write(true).open(folder.join(name)).unwrap().set_modified(modified).unwrap();
        }
        for name in ["a.zip", "a.tar", "a.tgz", "a.tar.zst"] {
            let archive = packed(name, &folder);
            assert_eq!(
                fs::read(&archive).unwrap(),
                fs::read(packed(name, &folder)).unwrap(),
                "{name} is always the same"
            );
            let out = home.path().join(format!("out-{name}"));
            extract(&archive, &out).unwrap();
            let listed = |folder: &Path| {
                let seconds = |entry: Entry| (entry.path, entry.size, entry.modified_ns / 1_000_000_000);
                Files::folder(folder).list().map(|entry| seconds(entry.unwrap())).collect::<Vec<_>>()
            };
            assert_eq!(listed(&out), listed(&folder), "{name}");
            assert_eq!(fs::read(out.join("deep/\u{fc}.txt")).unwrap(), b"text");
        }
        assert!(compress("a.rar", &folder, io::Cursor::new(Vec::new())).unwrap_err().text.contains(".zip"));
    }

    #[test]
    fn an_archive_keeps_to_the_rate_of_its_copy_and_counts_for_its_progress() {
        let home = tempfile::tempdir().unwrap();
        let place = |name: &str| home.path().join(name).display().to_string();
        fs::write(place("archive"), vec![7; 20 << 20]).unwrap();
        let share = Share::parse("0/2");
        let options = Options { rate: 64 << 20, share, ..Options::default() };
        let spec = TransferSpec { from: String::new(), to: String::new(), options, dir: "/".into() };
        let (counts, began) = (Counts::default(), Instant::now());
        plain_copy(&spec, place("archive"), place("copy"), &counts).unwrap();
        // The last of the parts, of 8, 8 and 4 MiB in any order, goes when the others had their time.
        assert!(began.elapsed() >= Duration::from_millis(365), "{:?}", began.elapsed());
        assert_eq!((counts.done_bytes.load(Relaxed), counts.done_files.load(Relaxed)), (20 << 20, 1));
    }

    #[test]
    fn a_tar_comes_out_with_all_names_and_only_if_it_is_undamaged() {
        let home = tempfile::tempdir().unwrap();
        let unpacked = |name: &str, text: &str, modified: u64| {
            let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::default()));
            let mut header = tar::Header::new_gnu();
            header.set_mtime(modified);
            header.set_size(text.len() as u64);
            archive.append_data(&mut header, "first", text.as_bytes()).unwrap();
            header.set_entry_type(EntryType::Link);
            header.set_size(0);
            archive.append_link(&mut header, "second", "first").unwrap();
            let mut bytes = archive.into_inner().unwrap().finish().unwrap();
            let (path, out) = (home.path().join(name), home.path().join(format!("out-{name}")));
            fs::write(&path, &bytes).unwrap();
            extract(&path, &out).unwrap();
            // The checksum is in the last eight bytes.
            let last = bytes.len() - 8;
            bytes[last] ^= 1;
            fs::write(&path, &bytes).unwrap();
            assert_eq!(extract(&path, &home.path().join("damaged")).unwrap_err().kind, Kind::Refused);
            assert_eq!(fs::read_to_string(out.join("second")).unwrap(), text);
            fs::metadata(out.join("first")).unwrap().modified().unwrap()
        };
        let constant = 499_162_500;
        assert_ne!(
            unpacked("a", "1.0.1", constant),
            unpacked("b", "1.0.2", constant),
            "versions are told apart"
        );
        assert_eq!(unpacked("c", "1.0.1", constant), unpacked("d", "1.0.1", constant));
        // As tar writes what is from before 1970.
        unpacked("e", "old", u64::MAX - 1000);
    }

    #[test]
    fn one_compressed_file_comes_out_again_unless_it_is_cut_short() {
        let home = tempfile::tempdir().unwrap();
        let place = |name: &str| home.path().join(name).display().to_string();
        let spec = |from, to| TransferSpec {
            from: place(from),
            to: place(to),
            options: Options::default(),
            dir: "/".into(),
        };
        fs::write(place("a.csv"), "id\n1\n").unwrap();
        for (name, inner) in [("b.csv.gz", "out/b.csv"), ("c.zst", "out/c")] {
            pack(&spec("a.csv", name), &Counts::default()).unwrap();
            unpack(&spec(name, "out/"), &Counts::default()).unwrap();
            assert_eq!(fs::read_to_string(place(inner)).unwrap(), "id\n1\n");
            let bytes = fs::read(place(name)).unwrap();
            fs::write(place(name), &bytes[..bytes.len() - 2]).unwrap();
            assert_eq!(unpack(&spec(name, "cut/"), &Counts::default()).unwrap_err().kind, Kind::Refused);
        }
        assert!(pack(&spec("out/", "two.gz"), &Counts::default()).unwrap_err().text.contains("one file"));
    }

    #[test]
    fn a_hostile_archive_is_refused_and_named() {
        let home = tempfile::tempdir().unwrap();
        let archive = home.path().join("bad.zip");
        let mut bad = ZipWriter::new(File::create(&archive).unwrap());
        for name in ["good", "../../outside", "/etc/x"] {
            bad.start_file(name, SimpleFileOptions::default()).unwrap();
            bad.write_all(b"x").unwrap();
        }
        bad.finish().unwrap();
        let out = home.path().join("deep/out");
        let fault = extract(&archive, &out).unwrap_err();
        assert!(fault.kind == Kind::Refused && fault.text.contains("outside"), "{fault}");
        assert!(!home.path().join("outside").exists());

        let bomb = home.path().join("bomb.zip");
        let mut file = ZipWriter::new(File::create(&bomb).unwrap());
        file.start_file("zeros", SimpleFileOptions::default()).unwrap();
        io::copy(&mut io::repeat(0).take(3 << 20), &mut file).unwrap();
        file.finish().unwrap();
        let mut scale = Scale { files: 0, left: 1 << 20, refused: Refusals::default() };
        let fault = unzip(File::open(&bomb).unwrap(), &out, &mut scale).unwrap_err();
        assert!(fault.text.contains("times as large"), "{fault}");
        fs::write(home.path().join("none"), "this is no archive").unwrap();
        assert_eq!(extract(&home.path().join("none"), &out).unwrap_err().kind, Kind::Refused);
    }

    #[test]
    fn an_archive_whose_end_does_not_fit_on_the_disk_is_a_fault() {
        let home = tempfile::tempdir().unwrap();
        fs::write(home.path().join("a"), "text").unwrap();
        for name in ["a.tar", "a.tgz", "a.tar.zst"] {
            let full = BufWriter::new(io::Cursor::new([0; 8]));
            assert_eq!(compress(name, home.path(), full).unwrap_err().kind, Kind::Disk, "{name}");
        }
    }
}
