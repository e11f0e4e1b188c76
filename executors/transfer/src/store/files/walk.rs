//! What stores with real directories share: walking a tree, and the names and manifests of partial files.
//! Symlinks are listed but not followed, because they can point anywhere.
//!
//! The local and SFTP stores write each file under a hidden name, such as `.0123456789abcdef.berth-part`, and
//! rename it when it is complete. That is a partial file. A large one has a manifest next to it, which lists
//! its completed parts so that an interrupted copy can resume.

use blake3::hazmat::ChainingValue;

use crate::error::{Error, Kind};
use crate::store::{Entries, Entry, EntryKind, Prune};

/// Suffix of partial files.
pub(super) const PARTIAL_SUFFIX: &str = ".berth-part";
/// Suffix of the manifest file that lists the completed parts of a partial file.
pub(super) const MANIFEST_SUFFIX: &str = ".berth-parts";
/// Number of hexadecimal digits before the suffix of a partial file.
const TAG_LEN: usize = 16;
const PARTIAL_DESCRIPTION: &str = "partial file of an unfinished transfer";

/// Walks a tree depth-first. `read_dir` lists one directory with entries made by [`child`]. Its argument is
/// empty for the root, and otherwise ends with a slash.
pub(super) fn walk<'a, I>(
    prune: Prune,
    read_dir: impl Fn(&[u8]) -> Result<I, Error> + Send + 'a,
) -> Entries<'a>
where
    I: Iterator<Item = Result<Entry, Error>> + Send + 'a,
{
    // The stack of unfinished listings, from the root down to the current directory.
    let mut open = match read_dir(b"") {
        Ok(root) => vec![root],
        Err(error) => return Box::new(std::iter::once(Err(error))),
    };

    Box::new(std::iter::from_fn(move || {
        loop {
            let mut dir = match open.last_mut()?.next() {
                Some(Ok(entry)) if entry.is_dir() && !prune.skips(&entry.path) => entry,
                Some(other) => return Some(other),
                None => {
                    open.pop();
                    continue;
                }
            };

            // Open a directory before returning it, so that its entry can say that it is unreadable.
            match read_dir(dir.path_bytes()) {
                Ok(entries) => open.push(entries),
                // The directory was deleted after its parent was listed.
                Err(Error { kind: Kind::NotFound, .. }) => continue,
                Err(error @ Error { kind: Kind::Unavailable | Kind::Stopped, .. }) => {
                    return Some(Err(error));
                }
                Err(error) => dir.kind = EntryKind::Unreadable { reason: error.message },
            }
            return Some(Ok(dir));
        }
    }))
}

/// Creates the entry for `name` in the directory `dir`. The caller adds the size, version and attributes.
pub(super) fn child(dir: &[u8], name: &[u8], kind: EntryKind) -> Entry {
    let slash: &[u8] = if kind == EntryKind::Directory { b"/" } else { b"" };
    let entry = Entry::at([dir, name, slash].concat());

    // A server that returns such a name is attempting path traversal.
    let kind = if !is_valid_name(name) {
        EntryKind::Unreadable { reason: format!("cannot read {}: the name is invalid", entry.path) }
    } else if kind != EntryKind::Directory && is_partial(name) {
        EntryKind::Special { description: PARTIAL_DESCRIPTION.to_owned() }
    } else {
        kind
    };
    Entry { kind, ..entry }
}

/// Recognizes the partial files in the listing of an object store.
pub(super) fn mark_partial_files(entries: Entries<'_>) -> Entries<'_> {
    Box::new(entries.map(|entry| {
        let mut entry = entry?;
        if entry.is_file() && entry.path_bytes().rsplit(|byte| *byte == b'/').next().is_some_and(is_partial) {
            entry.kind = EntryKind::Special { description: PARTIAL_DESCRIPTION.to_owned() };
        }
        Ok(entry)
    }))
}

/// Removes partial files from the listing of a destination, where they belong to the transfer itself.
pub(super) fn without_partial_files(entries: Entries<'_>) -> Entries<'_> {
    Box::new(entries.filter(|entry| !entry.as_ref().is_ok_and(is_partial_file)))
}

/// Returns `true` if a source has listed the entry as a partial file. It can be deleted, but not written.
pub(crate) fn is_partial_file(entry: &Entry) -> bool {
    matches!(&entry.kind, EntryKind::Special { description } if description == PARTIAL_DESCRIPTION)
}

fn is_valid_name(name: &[u8]) -> bool {
    !matches!(name, b"" | b"." | b"..") && !name.contains(&b'/') && !name.contains(&0)
}

/// Checks that an entry can be written below a directory without leaving it. Paths from other stores are
/// untrusted.
pub(super) fn check_path(entry: &Entry) -> Result<(), Error> {
    let path = entry.path_bytes();
    let path = if entry.is_dir() { path.strip_suffix(b"/").unwrap_or(path) } else { path };
    let reject = |reason: &str| {
        let path = entry.path.escape_debug();
        Error::new(Kind::Rejected, format!("cannot write `{path}`: {reason}; rename or exclude it"))
    };

    if !path.split(|byte| *byte == b'/').all(is_valid_name) {
        return Err(reject("it is not a valid file name"));
    }

    let has_reserved_name = path.rsplit(|byte| *byte == b'/').next().is_some_and(is_partial);
    if has_reserved_name && !entry.is_dir() && !is_partial_file(entry) {
        return Err(reject("the name is reserved for partial files"));
    }
    Ok(())
}

/// Returns the name of the partial file or manifest for the file `name`. Its length is fixed, so it is valid
/// however long `name` is.
pub(super) fn partial_name(name: &[u8], suffix: &str) -> String {
    format!(".{}{suffix}", &blake3::hash(name).to_hex()[..TAG_LEN])
}

/// Returns `true` for a hidden name that ends with a dot, a tag and one of the two suffixes.
pub(super) fn is_partial(name: &[u8]) -> bool {
    let stem =
        [PARTIAL_SUFFIX, MANIFEST_SUFFIX].iter().find_map(|suffix| name.strip_suffix(suffix.as_bytes()));
    let Some(stem) = stem else { return false };
    let Some((start, tag)) = stem.split_last_chunk::<TAG_LEN>() else { return false };

    start.starts_with(b".") && start.ends_with(b".") && tag.iter().all(u8::is_ascii_hexdigit)
}

/// Formats the manifest line that records a completed part of a file: its number and its hash.
pub(super) fn manifest_line(number: u32, value: &ChainingValue) -> String {
    format!("{number} {}\n", blake3::Hash::from_bytes(*value).to_hex())
}

pub(super) fn parse_manifest_line(line: &str) -> Option<(u32, ChainingValue)> {
    let (number, value) = line.split_once(' ')?;
    let value = *blake3::Hash::from_hex(value).ok()?.as_bytes();
    Some((number.parse().ok()?, value))
}
