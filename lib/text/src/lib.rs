//! Reads the text that people type or save: specs, secrets, tokens, crontabs and configuration files.
//!
//! Editors and shells add bytes that their users cannot see. A byte order mark selects UTF-8 or UTF-16, as in
//! the WHATWG Encoding Standard, and text without one is UTF-8. The decoded text has no mark, and its lines end
//! with LF, whether they ended with LF, CRLF or CR.
//!
//! Errors never quote the text, because it may be a secret.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use encoding_rs::{Encoding, UTF_8, UTF_16BE, UTF_16LE};

/// Maximum size of a text before it is decoded.
pub const BYTES_MAX: usize = 1 << 20;
/// Maximum size of a PEM file, which may hold all the CAs that a host trusts.
const PEM_BYTES_MAX: usize = 16 << 20;

/// The reason why bytes cannot be decoded. It follows "cannot read FILE: " in a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// `offset` counts bytes from 0, including a byte order mark, and `line` counts from 1.
    #[error("line {line} is not valid UTF-8; save the text as UTF-8")]
    InvalidUtf8 { offset: usize, line: usize },
    #[error("it has the byte order mark of UTF-16, but is not valid UTF-16; save the text as UTF-8")]
    InvalidUtf16,
    /// `encoding` is a name that `iconv` accepts.
    #[error(
        "it appears to be {encoding} without a byte order mark; convert it with `iconv -f {encoding} -t UTF-8`"
    )]
    Unmarked { encoding: &'static str },
    #[error("it is UTF-32; convert it with `iconv -f UTF-32 -t UTF-8`")]
    Utf32,
}

/// Reads and decodes a file.
///
/// # Errors
/// Fails if the file cannot be opened, and as [`read`] does.
pub fn read_file(path: &Path) -> io::Result<String> {
    read(File::open(path)?)
}

/// Reads and decodes a stream.
///
/// # Errors
/// Fails as [`read_bytes`] does, and with [`io::ErrorKind::InvalidData`] if [`decode`] fails.
pub fn read(from: impl Read) -> io::Result<String> {
    let bytes = read_bytes(from, BYTES_MAX)?;
    decode(&bytes).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Reads a PEM file. The comments between its blocks may be in any encoding (RFC 7468, section 2).
///
/// # Errors
/// Fails if the file cannot be opened, and as [`read_bytes`] does.
pub fn read_pem(path: &Path) -> io::Result<String> {
    let bytes = read_bytes(File::open(path)?, PEM_BYTES_MAX)?;
    Ok(decode_lossy(&bytes))
}

/// Reads a stream without decoding it.
///
/// # Errors
/// Fails on I/O errors, and with [`io::ErrorKind::FileTooLarge`] as soon as it has more than `limit` bytes.
pub fn read_bytes(from: impl Read, limit: usize) -> io::Result<Vec<u8>> {
    let bytes = read_start(from, limit)?;
    if bytes.len() > limit {
        let message = format!("it exceeds the limit of {limit} bytes");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, message));
    }
    Ok(bytes)
}

/// Reads up to `limit` bytes and one more, which shows the caller whether the stream exceeds the limit.
///
/// # Errors
/// Fails on I/O errors.
pub fn read_start(from: impl Read, limit: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    from.take(limit as u64 + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Decodes a text.
///
/// # Errors
/// Fails unless the text is valid UTF-8, or valid UTF-16 with a byte order mark.
pub fn decode(bytes: &[u8]) -> Result<String, Error> {
    // The little-endian mark of UTF-32 starts with that of UTF-16.
    if bytes.starts_with(b"\xFF\xFE\0\0") || bytes.starts_with(b"\0\0\xFE\xFF") {
        return Err(Error::Utf32);
    }
    if let Some(encoding) = detect_unmarked_utf16(bytes) {
        return Err(Error::Unmarked { encoding: encoding.name() });
    }

    let (text, encoding, is_malformed) = UTF_8.decode(bytes);
    if !is_malformed {
        return Ok(normalize(&text));
    }
    if encoding != UTF_8 {
        return Err(Error::InvalidUtf16);
    }

    let offset = Encoding::utf8_valid_up_to(bytes);
    let line = 1 + decode_lossy(&bytes[..offset]).matches('\n').count();
    Err(Error::InvalidUtf8 { offset, line })
}

/// Decodes a text that is only searched or displayed. Invalid bytes become U+FFFD.
pub fn decode_lossy(bytes: &[u8]) -> String {
    let fallback = detect_unmarked_utf16(bytes).unwrap_or(UTF_8);
    let (text, _, _) = fallback.decode(bytes);
    normalize(&text)
}

/// Recognizes UTF-16 by the zero bytes of its first two characters. Such a text may also be valid UTF-8.
fn detect_unmarked_utf16(bytes: &[u8]) -> Option<&'static Encoding> {
    match bytes {
        [1..=127, 0, 1..=127, 0, ..] => Some(UTF_16LE),
        [0, 1..=127, 0, 1..=127, ..] => Some(UTF_16BE),
        _ => None,
    }
}

fn normalize(text: &str) -> String {
    // A program that adds a byte order mark to a text that already has one leaves two.
    text.trim_start_matches('\u{feff}').replace("\r\n", "\n").replace('\r', "\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(to_bytes).collect()
    }

    #[test]
    fn every_encoding_and_line_end_gives_the_same_text() {
        for text in ["", "a", "hunter22\n", "# é 日 🦀\n\n  b \t\nc"] {
            for line_end in ["\n", "\r\n", "\r"] {
                let saved = text.replace('\n', line_end);
                let marked = format!("\u{feff}{saved}");
                for bytes in [
                    utf16(&marked, u16::to_le_bytes),
                    utf16(&marked, u16::to_be_bytes),
                    format!("\u{feff}{marked}").into_bytes(),
                    marked.into_bytes(),
                    saved.into_bytes(),
                ] {
                    assert_eq!(read(bytes.as_slice()).unwrap(), text, "{bytes:?}");
                    assert_eq!(decode_lossy(&bytes), text, "{bytes:?}");
                }
            }
        }
    }

    #[test]
    fn undecodable_text_is_rejected_with_its_cause() {
        for (bytes, expected) in [
            (b"a\r\nb\rcaf\xE9".to_vec(), Error::InvalidUtf8 { offset: 8, line: 3 }),
            (b"\xEF\xBB\xBF\xE9".to_vec(), Error::InvalidUtf8 { offset: 3, line: 1 }),
            (b"\xFF\xFEa\0b".to_vec(), Error::InvalidUtf16),
            (b"\xFE\xFF\xD8\0\0a".to_vec(), Error::InvalidUtf16),
            (utf16("ab", u16::to_le_bytes), Error::Unmarked { encoding: "UTF-16LE" }),
            (utf16("ab", u16::to_be_bytes), Error::Unmarked { encoding: "UTF-16BE" }),
            (b"\xFF\xFE\0\0a\0\0\0".to_vec(), Error::Utf32),
        ] {
            assert_eq!(decode(&bytes), Err(expected), "{bytes:?}");
        }
    }

    #[test]
    fn reading_stops_one_byte_after_the_limit() {
        assert_eq!(read(io::repeat(b'a').take(BYTES_MAX as u64)).unwrap().len(), BYTES_MAX);

        let mut source = io::repeat(b'a').take(2 * BYTES_MAX as u64);
        assert_eq!(read(&mut source).unwrap_err().kind(), io::ErrorKind::FileTooLarge);
        assert_eq!(source.limit(), BYTES_MAX as u64 - 1);
    }
}
