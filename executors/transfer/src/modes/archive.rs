//! Archive transfers: `unpack` extracts an archive into a directory, and `pack` creates one from a directory.
//!
//! The archive is staged on the node's disk, so that its files can be copied like any others. After a crash
//! it is unpacked again, and only the missing files are copied.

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
use crate::error::{Error, Kind, Rejections};
use crate::modes::compression;
use crate::spec::TransferSpec;
use crate::spec::options::Options;
use crate::task::progress::Counts;
use crate::task::shutdown;
use write::compress;

mod write;

/// Maximum number of files in an archive.
const MAX_FILES: u64 = 1_000_000;
/// Maximum ratio of unpacked size to archive size, to protect against decompression bombs.
const MAX_EXPANSION_RATIO: u64 = 200;
/// Archives may always expand to this many bytes, regardless of their expansion ratio.
const MIN_SIZE_LIMIT: u64 = 1 << 30;
const CENTURY: Duration = Duration::from_secs(100 * 366 * 86_400);

/// Creates a private temporary directory with a subdirectory for files. Dropping the `TempDir` deletes both.
fn create_temp_dir() -> Result<(TempDir, PathBuf), Error> {
    let dir =
        tempfile::Builder::new().prefix("berth-archive-").tempdir().map_err(|error| temp_error(&error))?;
    let files = dir.path().join("files");
    fs::create_dir(&files).map_err(|error| temp_error(&error))?;
    Ok((dir, files))
}

fn temp_error(error: &io::Error) -> Error {
    Error::from_disk("write the temporary archive", error)
}

/// Copies the archive file itself, ignoring the spec's filter and mirror options.
fn copy_archive_file(
    spec: &TransferSpec,
    from: String,
    to: String,
    counts: &Counts,
) -> Result<Summary, Error> {
    let Options { concurrency, memory, replace, retry_timeout, .. } = spec.options;
    let rate = spec.options.shard_rate();
    let options = Options { concurrency, memory, replace, rate, retry_timeout, ..Options::default() };
    copy::files(&TransferSpec { from, to, options, ..spec.clone() }, counts)
}

/// Extracts an archive into a directory.
///
/// # Errors
/// Returns an error if the source is not an archive, or contains an unsafe path. Nothing is copied in that
/// case.
pub fn unpack(spec: &TransferSpec, counts: &Counts) -> Result<Summary, Error> {
    let (dir, files) = create_temp_dir()?;
    let path = if spec.from.contains("://") {
        let path = dir.path().join("archive");
        copy_archive_file(spec, spec.from.clone(), path.display().to_string(), counts)?;
        path
    } else {
        PathBuf::from(&spec.from)
    };
    let address = spec.from.split('?').next().unwrap_or_default();
    let name = address.rsplit('/').next().unwrap_or_default();
    match compression::inner_name(name) {
        Some(inner) => {
            let (file, mut extractor) = open(&path)?;
            let modified =
                file.metadata().and_then(|found| found.modified()).unwrap_or(SystemTime::UNIX_EPOCH);
            let mut from = compression::decompress(name, BufReader::new(file))
                .map_err(|error| extraction_error(&error))?;
            extractor.write_file(&files, Path::new(inner), modified, &mut from)?;
        }
        None => extract(&path, &files)?,
    }
    let to = if spec.to.ends_with('/') { spec.to.clone() } else { format!("{}/", spec.to) };
    copy::files(&TransferSpec { from: format!("{}/", files.display()), to, ..spec.clone() }, counts)
}

/// Creates an archive from a directory. The destination's extension selects the format.
///
/// # Errors
/// Returns an error if the extension is not a known archive format, or a file cannot be read.
pub fn pack(spec: &TransferSpec, counts: &Counts) -> Result<Summary, Error> {
    let (dir, files) = create_temp_dir()?;
    let mut summary =
        copy::files(&TransferSpec { to: format!("{}/", files.display()), ..spec.clone() }, counts)?;
    let name = spec.to.rsplit('/').next().unwrap_or_default();
    let path = dir.path().join(format!("packed-{name}"));
    let file = File::create(&path).map_err(|error| temp_error(&error))?;
    compress(name, &files, BufWriter::new(file))?;
    summary.bytes = copy_archive_file(spec, path.display().to_string(), spec.to.clone(), counts)?.bytes;
    Ok(summary)
}

/// Writes extracted files while enforcing the size and count limits.
struct Extractor {
    files: u64,
    bytes_left: u64,
    rejected: Rejections,
}

impl Extractor {
    /// Writes a file under `to`. Paths that would escape it are rejected.
    fn write_file(
        &mut self,
        to: &Path,
        name: &Path,
        modified: SystemTime,
        from: &mut impl Read,
    ) -> Result<(), Error> {
        if shutdown::is_requested() {
            return Err(Error::stopped());
        }
        if !is_safe_path(name) {
            self.rejected.add(name.display().to_string().escape_debug().to_string());
            return Ok(());
        }
        self.files += 1;
        let path = to.join(name);
        let mut write = || {
            fs::create_dir_all(path.parent().unwrap_or(to))?;
            let mut file = File::create(&path)?;
            let count = io::copy(&mut from.take(self.bytes_left.saturating_add(1)), &mut file)?;
            let digest = blake3::Hasher::new().update_reader(File::open(&path)?)?.finalize();
            file.set_modified(modified + subsecond_offset(&digest))?;
            Ok(count)
        };
        let count = write().map_err(|error| extraction_error(&error))?;
        if count > self.bytes_left || self.files > MAX_FILES {
            let why = format!(
                "the archive expands to more than {MAX_EXPANSION_RATIO} times its size, or contains more \
                 than {MAX_FILES} files"
            );
            return Err(Error::new(Kind::Rejected, why));
        }
        self.bytes_left -= count;
        Ok(())
    }
}

/// Derives a sub-second mtime offset from a file's digest, so that different contents get different mtimes.
/// Archives store only whole seconds, and often use the same timestamp for all files and versions.
fn subsecond_offset(digest: &blake3::Hash) -> Duration {
    let [a, b, c, d, ..] = *digest.as_bytes();
    Duration::from_nanos(u64::from(u32::from_le_bytes([a, b, c, d])) % 1_000_000_000)
}

fn extraction_error(error: &io::Error) -> Error {
    match error.kind() {
        io::ErrorKind::InvalidData
        | io::ErrorKind::InvalidInput
        | io::ErrorKind::UnexpectedEof
        | io::ErrorKind::Other => Error::new(Kind::Rejected, format!("the archive is corrupt: {error}")),
        _ => temp_error(error),
    }
}

fn open(archive: &Path) -> Result<(File, Extractor), Error> {
    let file = File::open(archive).map_err(|error| Error::from_disk("open the archive", &error))?;
    let bytes_left = file
        .metadata()
        .map_or(0, |found| found.len())
        .saturating_mul(MAX_EXPANSION_RATIO)
        .max(MIN_SIZE_LIMIT);
    Ok((file, Extractor { files: 0, bytes_left, rejected: Rejections::default() }))
}

fn extract(archive: &Path, to: &Path) -> Result<(), Error> {
    let (mut file, mut extractor) = open(archive)?;
    let mut first = Vec::new();
    let begun = Read::by_ref(&mut file).take(4).read_to_end(&mut first).and_then(|_| file.rewind());
    begun.map_err(|error| extraction_error(&error))?;
    let file = BufReader::new(file);
    match first[..] {
        [b'P', b'K', ..] => unzip(file, to, &mut extractor)?,
        [0x1f, 0x8b, ..] => untar(MultiGzDecoder::new(file), to, &mut extractor)?,
        [0x28, 0xb5, 0x2f, 0xfd] => {
            untar(zstd::Decoder::new(file).map_err(|error| extraction_error(&error))?, to, &mut extractor)?;
        }
        _ => untar(file, to, &mut extractor)?,
    }
    if extractor.rejected.is_empty() {
        return Ok(());
    }
    let named = extractor.rejected.examples();
    Err(Error::new(Kind::Rejected, format!("the archive contains paths outside the destination:\n  {named}")))
}

fn untar(from: impl Read, to: &Path, extractor: &mut Extractor) -> Result<(), Error> {
    let mut archive = tar::Archive::new(from);
    let entries = archive.entries().map_err(|error| extraction_error(&error))?;
    for entry in entries {
        let mut entry = entry.map_err(|error| extraction_error(&error))?;
        let seconds = Duration::from_secs(entry.header().mtime().unwrap_or(0));
        // Reject timestamps in the far future, which result from timestamps before 1970 wrapping around.
        let modified =
            SystemTime::UNIX_EPOCH.checked_add(seconds).filter(|at| *at < SystemTime::now() + CENTURY);
        let modified = modified.unwrap_or(SystemTime::UNIX_EPOCH);
        let name = entry.path().map_err(|error| extraction_error(&error))?.into_owned();
        match entry.header().entry_type() {
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => {
                extractor.write_file(to, &name, modified, &mut entry)?;
            }
            // A hard link to an earlier file.
            EntryType::Link => {
                let first = entry
                    .link_name()
                    .map_err(|error| extraction_error(&error))?
                    .unwrap_or_default()
                    .into_owned();
                match File::open(to.join(&first)) {
                    Ok(mut file) if is_safe_path(&first) => {
                        extractor.write_file(to, &name, modified, &mut file)?
                    }
                    _ => extractor
                        .rejected
                        .add(format!("{} -> {}", name.display(), first.display()).escape_debug().to_string()),
                }
            }
            // Skip symlinks, which can point anywhere, and all other entry types.
            _ => continue,
        }
        if let Some(mode) = entry.header().mode().ok().filter(|_| is_safe_path(&name)) {
            // The transfer must be able to read the file, and an untrusted archive must not make it writable
            // by others.
            let _ = fs::set_permissions(to.join(name), fs::Permissions::from_mode((mode & 0o755) | 0o600));
        }
    }
    // Read the rest of the stream, because the compression checksum is verified only at its end.
    let rest =
        io::copy(&mut archive.into_inner().take(extractor.bytes_left.saturating_add(1)), &mut io::sink());
    match rest.map_err(|error| extraction_error(&error))? {
        rest if rest > extractor.bytes_left => {
            Err(Error::new(Kind::Rejected, "the archive has too much trailing data after its last entry"))
        }
        _ => Ok(()),
    }
}

/// Returns `true` if `name` is a relative file path without `..`.
fn is_safe_path(name: &Path) -> bool {
    let mut parts = name.components();
    parts.all(|part| matches!(part, Component::Normal(_) | Component::CurDir)) && name.file_name().is_some()
}

fn unzip(from: impl Read + Seek, to: &Path, extractor: &mut Extractor) -> Result<(), Error> {
    let failed = |error: zip::result::ZipError| extraction_error(&io::Error::other(error));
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
            extractor.write_file(to, &name, modified.unwrap_or(SystemTime::UNIX_EPOCH), &mut entry)?;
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
    use crate::spec::options::Shard;
    use crate::store::Entry;
    use crate::store::files::Files;

    fn packed(name: &str, dir: &Path) -> PathBuf {
        let path = dir.with_file_name(name);
        compress(name, dir, File::create(&path).unwrap()).unwrap();
        path
    }

    #[test]
    fn round_trips_files_and_mtimes() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("in");
        fs::create_dir_all(dir.join("deep")).unwrap();
        fs::write(dir.join("deep/\u{fc}.txt"), "text").unwrap();
        fs::write(dir.join("empty"), "").unwrap();
        let modified = SystemTime::UNIX_EPOCH + Duration::from_secs(1_700_000_002);
        for name in ["deep/\u{fc}.txt", "empty"] {
            File::options().write(true).open(dir.join(name)).unwrap().set_modified(modified).unwrap();
        }
        for name in ["a.zip", "a.tar", "a.tgz", "a.tar.zst"] {
            let archive = packed(name, &dir);
            assert_eq!(
                fs::read(&archive).unwrap(),
                fs::read(packed(name, &dir)).unwrap(),
                "{name} is reproducible"
            );
            let out = home.path().join(format!("out-{name}"));
            extract(&archive, &out).unwrap();
            let listed = |dir: &Path| {
                let seconds =
                    |entry: Entry| (entry.path, entry.size, entry.modified.map(jiff::Timestamp::as_second));
                crate::spec::filter::all_files(&Files::dir(dir))
                    .map(|entry| seconds(entry.unwrap()))
                    .collect::<Vec<_>>()
            };
            assert_eq!(listed(&out), listed(&dir), "{name}");
            assert_eq!(fs::read(out.join("deep/\u{fc}.txt")).unwrap(), b"text");
        }
        assert!(compress("a.rar", &dir, io::Cursor::new(Vec::new())).unwrap_err().message.contains(".zip"));
    }

    #[test]
    fn archive_copy_respects_rate_and_reports_progress() {
        let home = tempfile::tempdir().unwrap();
        let path_of = |name: &str| home.path().join(name).display().to_string();
        fs::write(path_of("archive"), vec![7; 20 << 20]).unwrap();
        let shard = Shard::parse("0/2");
        let options = Options { rate: 64 << 20, shard, ..Options::default() };
        let spec = TransferSpec {
            from: String::new(),
            to: String::new(),
            options,
            dir: "/".into(),
            ..TransferSpec::default()
        };
        let (counts, started) = (Counts::default(), Instant::now());
        copy_archive_file(&spec, path_of("archive"), path_of("copy"), &counts).unwrap();
        // The file is copied in parts of 8, 8 and 4 MiB, in any order. The last part must wait for as long as
        // the first two take at the configured rate.
        assert!(started.elapsed() >= Duration::from_millis(365), "{:?}", started.elapsed());
        assert_eq!((counts.done_bytes.load(Relaxed), counts.done_files.load(Relaxed)), (20 << 20, 1));
    }

    #[test]
    fn extracts_hard_links_and_rejects_corrupt_tar() {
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
            assert_eq!(extract(&path, &home.path().join("damaged")).unwrap_err().kind, Kind::Rejected);
            assert_eq!(fs::read_to_string(out.join("second")).unwrap(), text);
            fs::metadata(out.join("first")).unwrap().modified().unwrap()
        };
        let constant = 499_162_500;
        assert_ne!(
            unpacked("a", "1.0.1", constant),
            unpacked("b", "1.0.2", constant),
            "different versions get different mtimes"
        );
        assert_eq!(unpacked("c", "1.0.1", constant), unpacked("d", "1.0.1", constant));
        // This is how tar stores a timestamp before 1970.
        unpacked("e", "old", u64::MAX - 1000);
    }

    #[test]
    fn round_trips_compressed_file_and_rejects_truncation() {
        let home = tempfile::tempdir().unwrap();
        let path_of = |name: &str| home.path().join(name).display().to_string();
        let spec = |from, to| TransferSpec {
            from: path_of(from),
            to: path_of(to),
            options: Options::default(),
            ..TransferSpec::default()
        };
        fs::write(path_of("a.csv"), "id\n1\n").unwrap();
        for (name, inner) in [("b.csv.gz", "out/b.csv"), ("c.zst", "out/c")] {
            pack(&spec("a.csv", name), &Counts::default()).unwrap();
            unpack(&spec(name, "out/"), &Counts::default()).unwrap();
            assert_eq!(fs::read_to_string(path_of(inner)).unwrap(), "id\n1\n");
            let bytes = fs::read(path_of(name)).unwrap();
            fs::write(path_of(name), &bytes[..bytes.len() - 2]).unwrap();
            assert_eq!(unpack(&spec(name, "cut/"), &Counts::default()).unwrap_err().kind, Kind::Rejected);
        }
        assert!(
            pack(&spec("out/", "two.gz"), &Counts::default()).unwrap_err().message.contains("single file")
        );
    }

    #[test]
    fn rejects_path_traversal_and_zip_bomb() {
        let home = tempfile::tempdir().unwrap();
        let archive = home.path().join("bad.zip");
        let mut bad = ZipWriter::new(File::create(&archive).unwrap());
        for name in ["good", "../../outside", "/etc/x"] {
            bad.start_file(name, SimpleFileOptions::default()).unwrap();
            bad.write_all(b"x").unwrap();
        }
        bad.finish().unwrap();
        let out = home.path().join("deep/out");
        let error = extract(&archive, &out).unwrap_err();
        assert!(error.kind == Kind::Rejected && error.message.contains("outside"), "{error}");
        assert!(!home.path().join("outside").exists());

        let bomb = home.path().join("bomb.zip");
        let mut file = ZipWriter::new(File::create(&bomb).unwrap());
        file.start_file("zeros", SimpleFileOptions::default()).unwrap();
        io::copy(&mut io::repeat(0).take(3 << 20), &mut file).unwrap();
        file.finish().unwrap();
        let mut extractor = Extractor { files: 0, bytes_left: 1 << 20, rejected: Rejections::default() };
        let error = unzip(File::open(&bomb).unwrap(), &out, &mut extractor).unwrap_err();
        assert!(error.message.contains("times its size"), "{error}");
        fs::write(home.path().join("none"), "this is no archive").unwrap();
        assert_eq!(extract(&home.path().join("none"), &out).unwrap_err().kind, Kind::Rejected);
    }

    #[test]
    fn reports_full_disk_when_finishing_archive() {
        let home = tempfile::tempdir().unwrap();
        fs::write(home.path().join("a"), "text").unwrap();
        for name in ["a.tar", "a.tgz", "a.tar.zst"] {
            let full = BufWriter::new(io::Cursor::new([0; 8]));
            assert_eq!(compress(name, home.path(), full).unwrap_err().kind, Kind::Disk, "{name}");
        }
    }
}
