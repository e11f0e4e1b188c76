//! Compression of single files. gzip and Zstandard are written and read; bzip2 and xz are only read.

use std::io::{self, BufRead, BufReader, Cursor, Read};

pub(crate) use berth_transfer_spec::compression::inner_name;
use bzip2::bufread::MultiBzDecoder;
use flate2::Compression;
use flate2::bufread::MultiGzDecoder;
use flate2::read::GzEncoder;
use lzma_rust2::XzReader;

/// Length of the longest signature of a compression format.
const SIGNATURE_BYTES: usize = 10;
/// An xz header can ask for 4 GiB. `xz -9` needs 65 MiB.
const MAX_XZ_MEMORY_KIB: u32 = 128 << 10;
const BUFFER_SIZE: usize = 64 << 10;

/// Returns up to `count` bytes from the start of a stream, and the whole stream.
pub(crate) fn peek<'a>(
    mut from: impl BufRead + 'a,
    count: usize,
) -> io::Result<(Vec<u8>, Box<dyn BufRead + 'a>)> {
    let mut start = Vec::with_capacity(count);
    from.by_ref().take(count as u64).read_to_end(&mut start)?;
    Ok((start.clone(), Box::new(Cursor::new(start).chain(from))))
}

/// Decompresses all members of a stream, whose format is recognized by its signature. Other data passes
/// through unchanged, unless `name` has a compression extension.
pub(crate) fn decompress<'a>(name: &str, from: impl BufRead + 'a) -> io::Result<Box<dyn BufRead + 'a>> {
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
        _ if inner_name(name).is_none() => return Ok(from),
        _ => {
            let why = "its name has a compression extension, but it is truncated or not compressed";
            return Err(io::Error::new(io::ErrorKind::InvalidData, why));
        }
    };
    Ok(Box::new(BufReader::with_capacity(BUFFER_SIZE, decoder)))
}

/// Compresses `content` according to the extension of `name`. Without a compression extension, the data
/// passes through unchanged.
pub(crate) fn compress<'a>(name: &str, content: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    Ok(match inner_name(name) {
        None => Box::new(content),
        Some(_) if name.ends_with(".gz") => Box::new(GzEncoder::new(content, Compression::default())),
        Some(_) if name.ends_with(".zst") => {
            let mut encoder = zstd::stream::read::Encoder::new(content, 0)?;
            encoder.include_checksum(true)?;
            Box::new(encoder)
        }
        Some(_) => {
            let why = format!("cannot write {name}: bzip2 and xz are only read; use .gz or .zst");
            return Err(io::Error::other(crate::error::Error::invalid(why)));
        }
    })
}
