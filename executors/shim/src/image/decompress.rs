//! Decompresses a layer without unpacking it. The Docker engine loads layers in that form, and names each by the digest
//! of that form, its *diff ID*. Reading a layer to its end also shows how much space it really needs.

use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::{Path, PathBuf};

use berth_archive::compression;
use berth_archive::tar::Reader;
use ring::digest::{Context, SHA256};

use super::unpack::{BYTES_PER_ENTRY, Input, normalize};
use super::{DecompressedLayer, Failure, format_digest, raw_stdout};

/// Copies the layer on stdin to stdout.
pub(super) fn decompress(bytes_max: u64) -> io::Result<DecompressedLayer> {
    let mut input = Input::new();
    let layer = copy_archive(&mut input, bytes_max)?;

    // The download's digest also covers what follows the compressed stream.
    io::copy(&mut input, &mut io::sink())?;
    Ok(layer)
}

fn copy_archive(input: &mut Input, bytes_max: u64) -> io::Result<DecompressedLayer> {
    let outer = compression::decompress(BufReader::new(input))?;

    // The engine would decompress it once more, beyond the reach of the limit.
    let inner = compression::decompress(outer.contents)?;
    if inner.was_compressed {
        return Err(io::Error::other("a layer is compressed twice"));
    }

    let mut tee = Tee {
        from: inner.contents,
        to: BufWriter::new(raw_stdout()?),
        hasher: Context::new(&SHA256),
        bytes: 0,
        bytes_max,
    };

    // The holes of sparse files take space once they are unpacked, and so do each entry and the directories above it.
    let mut unpacked_bytes = 0_u64;
    let mut previous = PathBuf::from("/");
    let mut archive = Reader::new(&mut tee);
    while let Some(entry) = archive.next_entry()? {
        let path = normalize(&entry.path);
        let overhead = count_new_entries(&previous, &path) * BYTES_PER_ENTRY;
        previous = path;

        unpacked_bytes = unpacked_bytes.saturating_add(entry.size).saturating_add(overhead);
        if unpacked_bytes > bytes_max {
            return Err(too_large(bytes_max));
        }
    }

    // The diff ID also covers what follows the archive's end marker.
    io::copy(&mut tee, &mut io::sink())?;
    tee.to.flush()?;
    Ok(DecompressedLayer { diff_id: format_digest(tee.hasher), bytes: unpacked_bytes.max(tee.bytes) })
}

/// Returns how many files and directories an entry may create. Only those on the way to the previous entry are known to
/// exist, which gives the exact number for an archive that lists one directory after the other.
fn count_new_entries(previous: &Path, path: &Path) -> u64 {
    let shared = previous.iter().zip(path).take_while(|(one, other)| one == other).count();
    (path.iter().count() - shared).max(1) as u64
}

fn too_large(bytes_max: u64) -> io::Error {
    io::Error::other(Failure::too_large(bytes_max))
}

/// A reader that hashes and copies all that passes through it, up to a limit.
struct Tee<R, W> {
    from: R,
    to: W,
    hasher: Context,
    bytes: u64,
    bytes_max: u64,
}

impl<R: Read, W: Write> Read for Tee<R, W> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.from.read(buffer)?;
        self.bytes += count as u64;
        if self.bytes > self.bytes_max {
            return Err(too_large(self.bytes_max));
        }

        self.hasher.update(&buffer[..count]);
        self.to.write_all(&buffer[..count])?;
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directories_that_an_entry_implies_are_counted() {
        for (previous, path, count) in [("/a/b", "/a/c", 1), ("/a/b", "/a/b", 1), ("/1/a/a/f", "/2/a/a/f", 4)]
        {
            assert_eq!(count_new_entries(Path::new(previous), Path::new(path)), count, "{path}");
        }
    }
}
