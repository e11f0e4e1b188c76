//! Archive transfers: `unpack` extracts an archive into a directory, and `pack` creates one from a directory.
//!
//! The archive is staged on the node's disk, so that its entries can be copied like any others. After a crash
//! it is unpacked again, and only the missing files are copied.

use std::fmt::Display;
use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use berth_archive::tar;
use berth_transfer_spec::Store;
use jiff::Timestamp;
use tempfile::TempDir;

use crate::copy::{self, Summary};
use crate::error::{Error, Kind};
use crate::format::compression;
use crate::privacy::{self, Audience};
use crate::report::Report;
use crate::spec::filter::Filter;
use crate::spec::options::Options;
use crate::spec::{TransferSpec, location};
use crate::store::files::local::Files;
use crate::task::progress::Counts;
use contents::{Attributes, Contents};
use write::ArchiveFormat;

mod contents;
mod untar;
mod unzip;
mod write;

/// The signatures of archive formats that are recognized but not supported.
const UNSUPPORTED: [(&[u8], &str); 6] = [
    (b"7z\xbc\xaf\x27\x1c", "7z"),
    (b"Rar!\x1a\x07", "RAR"),
    (b"\x04\x22\x4d\x18", "LZ4"),
    (b"LZIP", "lzip"),
    (b"\x1f\x9d", "compress (.Z)"),
    (b"07070", "cpio"),
];

/// Extracts an archive into a directory.
///
/// # Errors
/// Nothing is copied if the source is not an archive, or is corrupt or unsafe. An entry that cannot be
/// recreated, such as a device, fails the transfer after the others have been copied.
pub fn unpack(spec: &TransferSpec, counts: &Counts) -> Result<Summary, Error> {
    let name = match location::name_of(&spec.from) {
        Some(name) => name,
        None if Store::of(&spec.from) == Some(Store::Http) => "the download".to_owned(),
        None => {
            return Err(Error::invalid(format!(
                "cannot unpack {}: it is a directory; name one archive",
                spec.from
            )));
        }
    };

    let to = format!("{}/", spec.to.trim_end_matches('/'));
    if spec.options.mirror.is_some() {
        // The archive takes the place of a directory, and must not be deleted from the destination.
        let as_dir = TransferSpec { from: format!("{}/", spec.from), to: to.clone(), ..spec.clone() };
        location::ensure_separate(&as_dir, &Filter::new(&spec.options)?.prune())?;
    }

    let dir = create_temp_dir()?;
    let mut path = PathBuf::from(&spec.from);
    if spec.from.contains("://") {
        path = dir.path().join("archive");
        // The temporary file need not keep the object's properties, so their loss is not reported.
        let download =
            TransferSpec { to: path.display().to_string(), report: Report::default(), ..unfiltered(spec) };
        copy::files(&download, counts)?;
    }

    let contents = extract(spec, &path, &name)?;
    if contents.is_empty() && !spec.options.allow_empty {
        let message = format!("cannot unpack {name}: it is empty; set `allow_empty` to accept that");
        return Err(Error::new(Kind::NotFound, message));
    }
    spec.report.ensure_exact()?;

    let from = format!("{}/", dir.path().display());
    let staged = TransferSpec { from, to, is_staged: true, ..spec.clone() };
    copy::files_from(Box::new(contents), &staged, counts)
}

/// Creates an archive from a directory. The destination's extension selects the format.
///
/// # Errors
/// Returns an error if the extension is not a known archive format, or a file cannot be read.
pub fn pack(spec: &TransferSpec, counts: &Counts) -> Result<Summary, Error> {
    let name = spec.to.rsplit('/').next().unwrap_or_default();
    let format = ArchiveFormat::of(name)?;

    let dir = create_temp_dir()?;
    let files = dir.path().join("files");
    let path = dir.path().join(format!("packed-{name}"));
    fs::create_dir(&files).map_err(|error| temp_error(&error))?;
    let download = TransferSpec { to: format!("{}/", files.display()), ..spec.clone() };
    let mut summary = copy::files(&download, counts)?;

    let file = File::create(&path).map_err(|error| temp_error(&error))?;
    format.write(&files, BufWriter::new(file), &spec.report)?;
    privacy::protect_output(spec, &path)?;
    spec.report.ensure_exact()?;

    let upload = TransferSpec { from: path.display().to_string(), is_staged: true, ..unfiltered(spec) };
    privacy::protect_replacement(&upload)?;
    summary.bytes = copy::files(&upload, counts)?.bytes;
    Ok(summary)
}

fn create_temp_dir() -> Result<TempDir, Error> {
    privacy::temp_dir("berth-archive-").map_err(|error| temp_error(&error))
}

fn temp_error(error: &io::Error) -> Error {
    Error::from_disk("write the temporary archive", error)
}

/// Returns the spec for copying the archive file itself, without the options that concern its entries.
fn unfiltered(spec: &TransferSpec) -> TransferSpec {
    let Options { concurrency, memory, replace, retry_timeout, take_over, .. } = spec.options;
    let rate = spec.options.shard_rate();
    let options =
        Options { concurrency, memory, replace, rate, retry_timeout, take_over, ..Options::default() };
    TransferSpec { options, ..spec.clone() }
}

/// Reads the archive at `path`, whose format is recognized by its content. `name` is its name at the source.
fn extract(spec: &TransferSpec, path: &Path, name: &str) -> Result<Contents, Error> {
    let unreadable = |error| Error::from_disk(format!("read {}", path.display()), &error);
    let open = || File::open(path).map(BufReader::new).map_err(unreadable);
    let metadata = fs::metadata(path).map_err(unreadable)?;
    let mut contents = Contents::new(spec, metadata.len())?;
    let own_mode = Files::mode_without_acl(path, &metadata).map_err(unreadable)?;
    let readers = Files::readers(path, own_mode, metadata.gid());

    let peeked =
        compression::decompress(name, open()?).and_then(|from| compression::peek(from, tar::BLOCK_SIZE));
    let result = peeked.map_err(corrupt).and_then(|(start, mut from)| {
        // A single compressed file is treated as an archive with one entry.
        if let Some(inner) = compression::inner_name(name) {
            let modified = metadata.modified().ok().and_then(|time| Timestamp::try_from(time).ok());
            // The entry gets the group of this process.
            let gid = Some(rustix::process::getegid().as_raw());
            let mode =
                (readers != Audience::All).then(|| privacy::limit_mode(own_mode & 0o777, gid, readers));
            let attributes = Attributes { mode, modified };
            return contents.add_file(inner.as_bytes(), attributes, &mut from).map(drop);
        }

        if readers != Audience::All {
            contents.root_mode = privacy::limit_mode(0o755, None, readers);
        }
        if tar::is_header(&start) {
            return untar::read(from, &mut contents);
        }
        if let Some((_, format)) = UNSUPPORTED.iter().find(|(signature, _)| start.starts_with(signature)) {
            return Err(rejected(format!("the {format} format is not supported; use ZIP or tar")));
        }
        unzip::read(open()?, &mut contents)
    });

    result.map_err(|error| Error::new(error.kind, format!("cannot unpack {name}: {error}")))?;
    Ok(contents)
}

fn rejected(reason: impl Display) -> Error {
    Error::new(Kind::Rejected, reason)
}

fn corrupt(cause: impl Display) -> Error {
    rejected(format!("the archive is corrupt or truncated: {cause}"))
}

/// Returns an error about one entry. `reason` completes a sentence that starts with its name.
fn entry_error(name: &[u8], reason: impl Display) -> Error {
    rejected(format!("`{}` {reason}", String::from_utf8_lossy(name).escape_debug()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::options::Shard;

    #[test]
    fn archive_file_is_copied_at_the_shards_rate_and_without_filters() {
        let options = Options {
            rate: 64,
            shard: Some(Shard { index: 0, count: 2 }),
            exclude: vec!["*".into()],
            ..Options::default()
        };
        let options = unfiltered(&TransferSpec { options, ..TransferSpec::default() }).options;
        assert_eq!(options, Options { rate: 32, ..Options::default() });
    }
}
