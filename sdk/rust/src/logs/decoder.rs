//! Incremental UTF-8 decoding of log output. Characters that span two chunks are preserved.

use crate::logs::{LogItem, LogStream};

/// Decodes the items of one [`crate::Logs`] stream as text. If an item ends in the middle of a character, the
/// decoder buffers up to three bytes until the next item of the same output stream. Invalid UTF-8 is replaced
/// with U+FFFD.
///
/// ```
/// use berth_client::{LogDecoder, LogItem, LogStream};
///
/// let (stream, attempt, written_ms) = (LogStream::Stdout, 1, None);
/// let piece = |offset, bytes: &[u8]| LogItem::Data { stream, attempt, offset, bytes: bytes.into(), written_ms };
/// let mut decoder = LogDecoder::default();
/// let first = decoder.text(&piece(0, b"gr\xc3")).expect("text is available");
/// let second = decoder.text(&piece(3, b"\xbc\xc3\x9fe")).expect("text is available");
/// assert_eq!((first.text.as_str(), second.text.as_str()), ("gr", "\u{fc}\u{df}e"));
/// ```
#[derive(Debug, Clone, Default)]
pub struct LogDecoder {
    stdout: Vec<u8>,
    stderr: Vec<u8>,
}

/// Decoded text from one output stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogText {
    pub stream: LogStream,
    /// Offset of the text's first byte in the output stream. If a character was split across items, this can
    /// be up to three bytes before the offset of the item that completed it.
    pub offset: u64,
    /// The decoded text, which is never empty.
    pub text: String,
}

impl LogDecoder {
    /// Returns the number of buffered bytes of an incomplete character.
    pub fn pending(&self, stream: LogStream) -> usize {
        match stream {
            LogStream::Stdout => self.stdout.len(),
            LogStream::Stderr => self.stderr.len(),
        }
    }

    /// Decodes an item and returns the complete characters, if there are any. A gap or the end of the stream
    /// flushes a buffered incomplete character.
    pub fn text(&mut self, item: &LogItem) -> Option<LogText> {
        let (&stream, offset, bytes): (_, _, Option<&[u8]>) = match item {
            LogItem::Data { stream, offset, bytes, .. } => (stream, *offset, Some(bytes)),
            LogItem::Gap { stream, offset, .. } | LogItem::End { stream, offset, .. } => {
                (stream, *offset, None)
            }
        };
        let tail = match stream {
            LogStream::Stdout => &mut self.stdout,
            LogStream::Stderr => &mut self.stderr,
        };

        let buffered = u64::try_from(tail.len()).unwrap_or(0);
        let mut all = std::mem::take(tail);
        if let Some(bytes) = bytes {
            all.extend_from_slice(bytes);
            let complete_len = all.len() - incomplete_suffix_len(&all);
            *tail = all.split_off(complete_len);
        }
        if all.is_empty() {
            return None;
        }

        let text = String::from_utf8_lossy(&all).into_owned();
        Some(LogText { stream, offset: offset.saturating_sub(buffered), text })
    }
}

/// Returns the length of the incomplete character at the end of `bytes`, or 0.
fn incomplete_suffix_len(bytes: &[u8]) -> usize {
    // A character is at most four bytes long, so an incomplete one starts within the last three.
    (1..=bytes.len().min(3))
        .find(|&length| {
            let end = &bytes[bytes.len() - length..];
            matches!(str::from_utf8(end), Err(error) if error.valid_up_to() == 0 && error.error_len().is_none())
        })
        .unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn data(stream: LogStream, offset: usize, bytes: &[u8]) -> LogItem {
        let offset = u64::try_from(offset).unwrap();
        LogItem::Data { stream, attempt: 1, offset, bytes: bytes.into(), written_ms: None }
    }

    #[test]
    fn decoding_is_independent_of_chunk_boundaries() {
        let whole = "a\u{e4}\u{20ac}\u{1f680}z".as_bytes();
        for first in 0..=whole.len() {
            for second in first..=whole.len() {
                let mut decoder = LogDecoder::default();
                let mut text = String::new();
                for (from, to) in [(0, first), (first, second), (second, whole.len())] {
                    let decoded = decoder.text(&data(LogStream::Stdout, from, &whole[from..to]));
                    text.extend(decoded.map(|decoded| {
                        assert_eq!(usize::try_from(decoded.offset).unwrap(), text.len(), "{first} {second}");
                        decoded.text
                    }));
                }
                assert_eq!(text.as_bytes(), whole, "{first} {second}");
            }
        }
    }

    #[test]
    fn replaces_invalid_utf8_and_separates_streams() {
        let mut decoder = LogDecoder::default();
        let mut text = |item: &LogItem| decoder.text(item).map(|decoded| decoded.text);
        assert_eq!(text(&data(LogStream::Stdout, 0, b"\xc3")), None);
        assert_eq!(text(&data(LogStream::Stderr, 0, b"\xbc\xff.")).as_deref(), Some("\u{fffd}\u{fffd}."));
        assert_eq!(text(&data(LogStream::Stdout, 1, b"\xbc")).as_deref(), Some("\u{fc}"));
        assert_eq!(text(&data(LogStream::Stdout, 2, b"x\xe2\x82")).as_deref(), Some("x"));
        let end = LogItem::End { stream: LogStream::Stdout, offset: 5, complete: true };
        assert_eq!(text(&end).as_deref(), Some("\u{fffd}"));
        assert_eq!(text(&end), None);
    }
}
