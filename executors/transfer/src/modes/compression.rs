//! Compression of single files, selected by the extension `.gz` or `.zst`.

use std::io::{self, BufRead, BufReader, Read};

use flate2::Compression;
use flate2::bufread::MultiGzDecoder;
use flate2::read::GzEncoder;

/// The name of the file inside; `None` if the name is that of a plain file or of an archive.
pub(crate) fn inner_name(name: &str) -> Option<&str> {
    name.strip_suffix(".gz").or(name.strip_suffix(".zst")).filter(|inner| !inner.ends_with(".tar"))
}

/// Reads what is inside a file of this name. A plain file is read as it is.
pub(crate) fn reader<'a>(name: &str, from: impl BufRead + 'a) -> io::Result<Box<dyn BufRead + 'a>> {
    Ok(match inner_name(name) {
        None => Box::new(from),
        Some(_) if name.ends_with(".gz") => Box::new(BufReader::new(MultiGzDecoder::new(from))),
        Some(_) => Box::new(BufReader::new(zstd::Decoder::with_buffer(from)?)),
    })
}

/// Makes the bytes of a file of this name from what shall be inside.
pub(crate) fn bytes<'a>(name: &str, inside: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    Ok(match inner_name(name) {
        None => Box::new(inside),
        Some(_) if name.ends_with(".gz") => Box::new(GzEncoder::new(inside, Compression::default())),
        Some(_) => {
            let mut encoder = zstd::stream::read::Encoder::new(inside, 0)?;
            encoder.include_checksum(true)?;
            Box::new(encoder)
        }
    })
}
