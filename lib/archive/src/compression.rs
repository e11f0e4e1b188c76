//! Recognizes gzip, Zstandard, bzip2 and xz by their signatures, and decompresses them.

use std::io::{self, BufRead, BufReader, Cursor, Read};

use bzip2::bufread::MultiBzDecoder;
use flate2::bufread::MultiGzDecoder;
use lzma_rust2::XzReader;

/// Length of the longest signature of a compression format.
const SIGNATURE_BYTES: usize = 10;
/// An xz header can ask for 4 GiB. `xz -9` needs 65 MiB.
const MAX_XZ_MEMORY_KIB: u32 = 128 << 10;
const BUFFER_SIZE: usize = 64 << 10;

/// The contents of a stream that may have been compressed.
pub struct Decompressed<'a> {
    pub contents: Box<dyn BufRead + 'a>,
    pub was_compressed: bool,
}

impl std::fmt::Debug for Decompressed<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Decompressed").field("was_compressed", &self.was_compressed).finish_non_exhaustive()
    }
}

/// Returns up to `count` bytes from the start of a stream, and the whole stream.
///
/// # Errors
/// Returns an error if the stream cannot be read.
pub fn peek<'a>(mut from: impl BufRead + 'a, count: usize) -> io::Result<(Vec<u8>, Box<dyn BufRead + 'a>)> {
    let mut start = Vec::with_capacity(count);
    from.by_ref().take(count as u64).read_to_end(&mut start)?;
    Ok((start.clone(), Box::new(Cursor::new(start).chain(from))))
}

/// Decompresses all members of a stream. Data without a known signature passes through unchanged.
///
/// # Errors
/// Returns an error if the start of the stream cannot be read.
pub fn decompress<'a>(from: impl BufRead + 'a) -> io::Result<Decompressed<'a>> {
    let (start, from) = peek(from, SIGNATURE_BYTES)?;
    let decoder: Box<dyn Read + 'a> = match start[..] {
        [0x1f, 0x8b, ..] => Box::new(MultiGzDecoder::new(from)),
        // A stream can start with a skippable frame, as those of `pzstd` do.
        [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => {
            Box::new(zstd::Decoder::with_buffer(from)?)
        }
        [b'B', b'Z', b'h', b'1'..=b'9', ref block @ ..] if matches!(block, b"1AY&SY" | b"\x17rE8P\x90") => {
            Box::new(MultiBzDecoder::new(from))
        }
        [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => {
            Box::new(XzReader::new_mem_limit(from, true, MAX_XZ_MEMORY_KIB))
        }
        _ => return Ok(Decompressed { contents: from, was_compressed: false }),
    };

    let contents = Box::new(BufReader::with_capacity(BUFFER_SIZE, decoder));
    Ok(Decompressed { contents, was_compressed: true })
}
