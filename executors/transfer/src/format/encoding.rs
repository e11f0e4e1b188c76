//! Conversion between UTF-8 and the character encodings of the WHATWG Encoding Standard, by `encoding_rs`.

use std::io::{self, BufRead, BufReader, Read};

use encoding_rs::{DecoderResult, Encoding, UTF_8, UTF_16BE, UTF_16LE};

use crate::error::Error;
use crate::format::compression::peek;
use crate::table::rows::GeneratedReader;

/// Stands in for a malformed sequence. It never occurs in UTF-8, so the record that contains it is rejected
/// with its line number, and the records after it can still be read.
const MALFORMED: u8 = 0xff;
const DECODE_BUFFER_SIZE: usize = 16 << 10;

/// A character encoding.
#[derive(Debug, Clone, Copy)]
pub(super) struct Charset<'a> {
    label: &'a str,
    encoding: &'static Encoding,
    /// The last character that may be written. The standard treats ASCII and Latin-1 as Windows-1252, but
    /// other programs do not.
    last: char,
}

impl<'a> Charset<'a> {
    /// Looks up the value of `csv.encoding`. The default is UTF-8.
    pub(super) fn new(label: Option<&'a str>) -> Result<Charset<'a>, Error> {
        let label = label.unwrap_or("utf-8");
        let encoding = berth_transfer_spec::csv::encoding(label).map_err(Error::invalid)?;

        let name = label.to_ascii_lowercase();
        let last = if encoding != encoding_rs::WINDOWS_1252 || name.contains("1252") {
            char::MAX
        } else if name.contains("ascii") {
            '\x7f'
        } else {
            '\u{ff}'
        };
        Ok(Charset { label, encoding, last })
    }

    pub(super) fn is_utf8(self) -> bool {
        self.encoding == UTF_8
    }

    /// Converts a stream to UTF-8. A byte order mark takes precedence over this encoding, and is removed.
    pub(super) fn decode<'r>(self, from: Box<dyn BufRead + 'r>) -> io::Result<Box<dyn BufRead + 'r>> {
        let (start, mut from) = peek(from, 3)?;
        let (encoding, mark_bytes) = Encoding::for_bom(&start).unwrap_or((self.encoding, 0));
        from.read_exact(&mut [0; 3][..mark_bytes])?;
        if encoding == UTF_8 {
            return Ok(from);
        }

        let mut decoder = encoding.new_decoder_without_bom_handling();
        let mut buffer = vec![0; DECODE_BUFFER_SIZE];
        let mut is_finished = false;
        let reader = GeneratedReader::new(move |text: &mut Vec<u8>| {
            if is_finished {
                return Ok(false);
            }

            let input = from.fill_buf()?;
            let is_last = input.is_empty();
            let (result, read, written) =
                decoder.decode_to_utf8_without_replacement(input, &mut buffer, is_last);
            from.consume(read);
            text.extend_from_slice(&buffer[..written]);

            match result {
                DecoderResult::Malformed(..) => text.push(MALFORMED),
                DecoderResult::InputEmpty => is_finished = is_last,
                DecoderResult::OutputFull => {}
            }
            Ok(true)
        });
        Ok(Box::new(BufReader::new(reader)))
    }

    /// Returns the byte order mark that a file starts with. Only UTF-16 needs one.
    pub(super) fn byte_order_mark(self) -> &'static [u8] {
        match self.encoding {
            encoding if encoding == UTF_16LE => b"\xff\xfe",
            encoding if encoding == UTF_16BE => b"\xfe\xff",
            _ => b"",
        }
    }

    /// Appends `text` in this encoding, or returns the reason why that is impossible.
    pub(super) fn encode(self, text: &str, into: &mut Vec<u8>) -> Result<(), String> {
        if self.encoding == UTF_16LE {
            into.extend(text.encode_utf16().flat_map(u16::to_le_bytes));
        } else if self.encoding == UTF_16BE {
            into.extend(text.encode_utf16().flat_map(u16::to_be_bytes));
        } else if !self.encode_exactly(text, into) {
            let is_missing = |one: &char| !self.encode_exactly(one.encode_utf8(&mut [0; 4]), &mut Vec::new());
            let missing = text.chars().find(is_missing).unwrap_or(char::REPLACEMENT_CHARACTER);
            return Err(format!("{} has no character {missing:?}; change `csv.encoding`", self.label));
        }
        Ok(())
    }

    /// Appends `text`, and returns `true` if it decodes to the same text. Some encoders substitute similar
    /// characters without saying so, such as `\` for `¥`.
    fn encode_exactly(self, text: &str, into: &mut Vec<u8>) -> bool {
        let (bytes, ..) = self.encoding.encode(text);
        into.extend_from_slice(&bytes);

        text.chars().all(|one| one <= self.last)
            && self.encoding.decode_without_bom_handling(&bytes).0 == text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_by_byte_order_mark_or_label() {
        for (label, bytes, expected) in [
            (None, &b"\xef\xbb\xbfa"[..], &b"a"[..]),
            (Some("latin1"), b"\xe9", "é".as_bytes()),
            (Some("latin1"), b"\xfe\xff\x00\xe9", "é".as_bytes()),
            (None, b"\xff\xfe\x00\xd8a\x00b", b"\xffa\xff"),
        ] {
            let from = Box::new(BufReader::with_capacity(1, bytes));
            let mut text = Vec::new();
            Charset::new(label).unwrap().decode(from).unwrap().read_to_end(&mut text).unwrap();
            assert_eq!(text, expected);
        }
    }

    #[test]
    fn rejects_characters_that_would_not_be_read_back() {
        for (label, text) in [("latin1", "€"), ("ascii", "é"), ("windows-1252", "ł"), ("shift_jis", "¥")]
        {
            let error = Charset::new(Some(label)).unwrap().encode(text, &mut Vec::new()).unwrap_err();
            assert!(error.contains(text), "{error}");
        }
    }
}
