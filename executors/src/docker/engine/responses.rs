//! The engine's responses about pulls and files. A registry or an image controls their contents.

use std::collections::HashMap;
use std::ffi::OsString;
use std::io::Read;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

use berth_archive::tar::{Kind, Reader};

/// Maximum number of layers that count toward the progress of a pull.
const LAYERS_MAX: usize = 256;
/// The bit of Go's `FileMode` that marks a directory.
const DIR_BIT: u32 = 1 << 31;
/// The bits of Go's `FileMode` that mark anything other than a regular file.
const TYPE_BITS: u32 = 0x8F28_0000;

/// Progress of an image pull, summed over the layers that have started.
#[derive(Debug, Default)]
pub(crate) struct PullProgress {
    pub(crate) bytes: u64,
    pub(crate) total: u64,
    layers: HashMap<String, (u64, u64)>,
}

impl PullProgress {
    pub(super) fn update(&mut self, layer: String, bytes: i64, total: i64) {
        if self.layers.len() < LAYERS_MAX || self.layers.contains_key(&layer) {
            self.layers.insert(layer, (bytes.try_into().unwrap_or(0), total.try_into().unwrap_or(0)));
        }
        self.bytes = self.layers.values().map(|(bytes, _)| *bytes).fold(0, u64::saturating_add);
        self.total = self.layers.values().map(|(_, total)| *total).fold(0, u64::saturating_add);
    }
}

/// A file in a container.
#[derive(Debug)]
pub(crate) struct FileStat {
    /// Permission and type bits, encoded as Go's `FileMode`.
    pub(super) mode: u32,
    pub(crate) bytes: u64,
    /// The resolved target of a symbolic link, within the container; empty for other files.
    pub(crate) link: String,
}

impl FileStat {
    pub(crate) fn is_dir(&self) -> bool {
        self.mode & DIR_BIT != 0
    }

    pub(crate) fn is_file(&self) -> bool {
        self.mode & TYPE_BITS == 0
    }

    pub(crate) fn is_executable(&self) -> bool {
        self.mode & 0o111 != 0
    }
}

pub(super) fn has_several_entries(archive: &[u8]) -> bool {
    let mut archive = Reader::new(archive);
    (0..2).all(|_| matches!(archive.next_entry(), Ok(Some(_))))
}

/// Returns the contents of the first entry of a tar archive.
pub(super) fn first_text(archive: &[u8]) -> Option<String> {
    let mut reader = Reader::new(archive);
    reader.next_entry().ok()??;

    let mut bytes = Vec::new();
    reader.take(archive.len() as u64).read_to_end(&mut bytes).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// Returns the target of the first entry of a tar archive, if that entry is a symlink.
pub(super) fn link_target(archive: &[u8]) -> Option<PathBuf> {
    let entry = Reader::new(archive).next_entry().ok()??;
    (entry.kind == Kind::Symlink).then(|| OsString::from_vec(entry.link_target).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extreme_layer_sizes_do_not_overflow() {
        let mut progress = PullProgress::default();
        (0..1_000).for_each(|layer| progress.update(layer.to_string(), i64::MIN, i64::MAX));
        assert_eq!((progress.bytes, progress.total, progress.layers.len()), (0, u64::MAX, LAYERS_MAX));
    }

    #[test]
    fn hostile_archives_of_links_are_safe() {
        let home = tempfile::tempdir().unwrap();
        let outside = berth_fuzz::archive::Outside::new(home.path()).unwrap();
        berth_fuzz::on_small_stack(|| {
            for mut fuzzer in berth_fuzz::cases(100) {
                let mut archive = outside.attack(&mut fuzzer);
                if fuzzer.one_in(2) {
                    fuzzer.mutate_bytes(&mut archive);
                }
                link_target(&archive);
            }
        });
    }
}
