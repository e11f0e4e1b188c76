//! Recognizes gzip, Zstandard, bzip2 and xz by their signatures, and decompresses them.

use std::io::{self, BufRead, BufReader, Cursor, Read};

use bzip2::bufread::BzDecoder;
use flate2::bufread::GzDecoder;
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
        [0x1f, 0x8b, ..] => Box::new(Members::new(from, GzDecoder::new, GzDecoder::into_inner)),
        // A stream can start with a skippable frame, as those of `pzstd` do.
        [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => {
            Box::new(zstd::Decoder::with_buffer(from)?)
        }
        [b'B', b'Z', b'h', b'1'..=b'9', ref block @ ..] if matches!(block, b"1AY&SY" | b"\x17rE8P\x90") => {
            Box::new(Members::new(from, BzDecoder::new, BzDecoder::into_inner))
        }
        [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => {
            Box::new(XzReader::new_mem_limit(from, true, MAX_XZ_MEMORY_KIB))
        }
        _ => return Ok(Decompressed { contents: from, was_compressed: false }),
    };

    let contents = Box::new(BufReader::with_capacity(BUFFER_SIZE, decoder));
    Ok(Decompressed { contents, was_compressed: true })
}

/// Decodes one member of a stream after the other, and skips the zeros with which `bsdtar` pads its output.
struct Members<R, D> {
    /// `None` at the end of the stream.
    decoder: Option<D>,
    open: fn(R) -> D,
    close: fn(D) -> R,
}

impl<R, D> Members<R, D> {
    fn new(from: R, open: fn(R) -> D, close: fn(D) -> R) -> Members<R, D> {
        Members { decoder: Some(open(from)), open, close }
    }
}

impl<R: BufRead, D: Read> Read for Members<R, D> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while let Some(decoder) = &mut self.decoder {
            let count = decoder.read(buffer)?;
            if count > 0 || buffer.is_empty() {
                return Ok(count);
            }

            if let Some(mut from) = self.decoder.take().map(self.close)
                && skip_zeros(&mut from)?
            {
                self.decoder = Some((self.open)(from));
            }
        }
        Ok(0)
    }
}

/// Returns true if anything follows the zeros.
fn skip_zeros(from: &mut impl BufRead) -> io::Result<bool> {
    loop {
        let buffered = from.fill_buf()?;
        match buffered.iter().take_while(|byte| **byte == 0).count() {
            0 => return Ok(!buffered.is_empty()),
            zeros => from.consume(zeros),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn reads_all_members_and_accepts_only_zeros_after_them() {
        for (end, expected) in [("head -c 9000 /dev/zero", Some("a\nb\n")), ("echo other data follows", None)]
        {
            let script = format!("echo a | gzip; echo b | gzip; {end}");
            let compressed = Command::new("sh").args(["-c", &script]).output().unwrap().stdout;
            let text = io::read_to_string(decompress(&compressed[..]).unwrap().contents);
            assert_eq!(text.ok().as_deref(), expected);
        }
    }
}
