//! Compression of single files. gzip and Zstandard are written and read; bzip2 and xz are only read.

use std::io::{self, BufRead, Read};

pub(crate) use berth_archive::compression::peek;
pub(crate) use berth_transfer_spec::compression::inner_name;
use flate2::Compression;
use flate2::read::GzEncoder;

/// Decompresses all members of a stream, whose format is recognized by its signature. Other data passes
/// through unchanged, unless `name` has a compression extension.
pub(crate) fn decompress<'a>(name: &str, from: impl BufRead + 'a) -> io::Result<Box<dyn BufRead + 'a>> {
    let decompressed = berth_archive::compression::decompress(from)?;
    if !decompressed.was_compressed && inner_name(name).is_some() {
        let why = "its name has a compression extension, but it is truncated or not compressed";
        return Err(io::Error::new(io::ErrorKind::InvalidData, why));
    }
    Ok(decompressed.contents)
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
