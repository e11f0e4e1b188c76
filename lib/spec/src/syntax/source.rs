//! The source text of a spec: size and encoding validation, and spans within it.
//!
//! Diagnostics locate text by line and character, but UTF-8 is sliced by byte. To convert without scanning a
//! whole line, `Source` records the start of each line and the byte offset of every 64th character. Character
//! 200, for example, is found 8 characters after checkpoint 3.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::code::Code;
use crate::diagnostic::Diagnostic;
use crate::diagnostic::wording::with_separators;
use crate::limits::TEXT_BYTES_MAX;

/// A range of characters within one source line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize)]
pub struct Span {
    /// The line number, starting at 1.
    pub line: u32,
    /// The column in characters, starting at 1.
    pub column: u32,
    /// The length in characters. An empty span is rendered as one character.
    pub length: u32,
}

impl Span {
    /// The first character of the source.
    pub const START: Span = Span { line: 1, column: 1, length: 1 };
}

/// Named source text with a line index. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Source(Arc<Lines>);

/// The place in a program that produced a line of a generated spec.
#[derive(Debug, Clone)]
pub struct Origin {
    pub source: Source,
    pub span: Span,
}

#[derive(Debug, Clone)]
struct Lines {
    name: String,
    text: String,
    line_starts: Vec<Position>,
    /// Byte offset of every [`CHECKPOINT`]th character. This keeps lookups fast even if the whole document is
    /// on one line.
    checkpoints: Vec<usize>,
    /// The origins of generated lines, by line number.
    origins: BTreeMap<u32, Origin>,
}

/// A 0-based offset into the source.
#[derive(Debug, Clone, Copy)]
struct Position {
    byte: usize,
    character: usize,
}

const CHECKPOINT: usize = 64;

impl Source {
    /// Creates a source. `name` identifies it in messages.
    pub fn new(name: impl Into<String>, text: impl Into<String>) -> Source {
        let text = text.into();
        let mut line_starts = vec![Position { byte: 0, character: 0 }];
        let mut checkpoints = Vec::with_capacity(text.len() / CHECKPOINT + 1);
        for (character, (byte, c)) in text.char_indices().enumerate() {
            if character.is_multiple_of(CHECKPOINT) {
                checkpoints.push(byte);
            }
            if c == '\n' {
                line_starts.push(Position { byte: byte + 1, character: character + 1 });
            }
        }

        Source(Arc::new(Lines {
            name: name.into(),
            text,
            line_starts,
            checkpoints,
            origins: BTreeMap::new(),
        }))
    }

    pub(crate) fn set_origins(&mut self, origins: BTreeMap<u32, Origin>) {
        Arc::make_mut(&mut self.0).origins = origins;
    }

    pub(crate) fn origin(&self, span: Span) -> Option<&Origin> {
        self.0.origins.get(&span.line)
    }

    /// Returns the source's name, usually a file name.
    pub fn name(&self) -> &str {
        &self.0.name
    }

    pub fn text(&self) -> &str {
        &self.0.text
    }

    /// Returns a line (1-based) without its terminator, or `None` if it is out of range.
    pub fn line(&self, line: u32) -> Option<&str> {
        let (start, end) = self.line_bounds(line)?;
        Some(self.0.text[start.byte..end].trim_end_matches(['\n', '\r']))
    }

    /// Returns the number of lines. A trailing newline does not start a new line.
    pub fn lines(&self) -> u32 {
        let empty_last = self.0.text.ends_with('\n');
        count(self.0.line_starts.len() - usize::from(empty_last))
    }

    /// Returns the text covered by `span`.
    pub fn slice(&self, span: Span) -> &str {
        let Some((start, end)) = self.line_bounds(span.line) else { return "" };
        let first = start.character + to_usize(span.column.saturating_sub(1));
        let from = self.byte_offset(first).min(end);
        let to = self.byte_offset(first.saturating_add(to_usize(span.length))).min(end);
        self.0.text[from..to].trim_end_matches(['\n', '\r'])
    }

    /// Returns the one-character span at a byte offset.
    pub fn span_at(&self, offset: usize) -> Span {
        let line = self.0.line_starts.partition_point(|start| start.byte <= offset).max(1);
        let start = self.0.line_starts[line - 1];

        // Count characters from the last checkpoint before the offset, instead of from the start of the line.
        let checkpoint = self.0.checkpoints.partition_point(|&byte| byte <= offset).saturating_sub(1);
        let from = self.0.checkpoints.get(checkpoint).copied().unwrap_or(0);
        let since_checkpoint = self.0.text.get(from..offset).map_or(0, |text| text.chars().count());
        let character = checkpoint * CHECKPOINT + since_checkpoint;

        let column = character.saturating_sub(start.character);
        Span { line: count(line), column: count(column + 1), length: 1 }
    }

    /// Finds the first occurrence of `part` at or after the start of `span`. `part` must not contain a
    /// newline.
    pub fn find_from(&self, span: Span, part: &str) -> Option<Span> {
        let (line, _) = self.line_bounds(span.line)?;
        let start = self.byte_offset(line.character + to_usize(span.column.saturating_sub(1)));
        let at = start + self.0.text[start..].find(part)?;
        Some(Span { length: count(part.chars().count()), ..self.span_at(at) })
    }

    /// Returns a line's start position and its exclusive end offset in bytes.
    fn line_bounds(&self, line: u32) -> Option<(Position, usize)> {
        let at = to_usize(line).checked_sub(1)?;
        let end = self.0.line_starts.get(at + 1).map_or(self.0.text.len(), |next| next.byte);
        Some((*self.0.line_starts.get(at)?, end))
    }

    /// Converts a character index to a byte offset, clamped to the end of the text.
    fn byte_offset(&self, character: usize) -> usize {
        let Some(&start) = self.0.checkpoints.get(character / CHECKPOINT) else { return self.0.text.len() };
        let offset = self.0.text[start..].char_indices().nth(character % CHECKPOINT);
        offset.map_or(self.0.text.len(), |(offset, _)| start + offset)
    }
}

/// Converts a source length to `u32`. The document size limit prevents overflow.
pub(crate) fn count(n: usize) -> u32 {
    u32::try_from(n).unwrap_or(u32::MAX)
}

fn to_usize(n: u32) -> usize {
    usize::try_from(n).unwrap_or(usize::MAX)
}

/// Checks the size and encoding of a document and decodes it.
pub(crate) fn decode(bytes: &[u8], name: &str) -> Result<Source, Box<(Source, Diagnostic)>> {
    if bytes.len() > TEXT_BYTES_MAX {
        return Err(Box::new((Source::new(name, ""), too_long(Some(bytes.len() as u64)))));
    }

    if let Some(kind) = detect_utf16(bytes) {
        let diagnostic =
            Diagnostic::new(Code::Encoding, Span::START, format!("the file appears to be UTF-16 ({kind})"))
                .why("specs must be UTF-8")
                .help(format!("save it as UTF-8, or convert it: iconv -f UTF-16 -t UTF-8 {name}"));
        return Err(Box::new((Source::new(name, ""), diagnostic)));
    }

    // Some editors start a UTF-8 file with a byte order mark.
    let bytes = bytes.strip_prefix(b"\xEF\xBB\xBF").unwrap_or(bytes);
    match std::str::from_utf8(bytes) {
        Ok(text) => Ok(Source::new(name, text)),
        Err(error) => {
            let at = error.valid_up_to();
            let source = Source::new(name, String::from_utf8_lossy(bytes));
            let message = format!("invalid UTF-8: byte 0x{:02X} at offset {at}", bytes[at]);
            let diagnostic =
                Diagnostic::new(Code::Encoding, source.span_at(at), message).why("specs must be UTF-8").help(
                    format!("save it as UTF-8, or convert it from Latin-1: iconv -f LATIN1 -t UTF-8 {name}"),
                );
            Err(Box::new((source, diagnostic)))
        }
    }
}

/// Returns the diagnostic for an oversized document. `bytes` is its size, or `None` if it was only partly
/// read.
pub(crate) fn too_long(bytes: Option<u64>) -> Diagnostic {
    let limit = with_separators(TEXT_BYTES_MAX as u64);
    let message = match bytes {
        Some(bytes) => format!("the spec is {} bytes, but the limit is {limit}", with_separators(bytes)),
        None => format!("the spec exceeds the limit of {limit} bytes"),
    };

    Diagnostic::new(Code::TooLarge, Span::START, message)
        .why("the spec was not parsed; it should reference its input data, not embed it")
        .help("split the job, replace identical tasks with `count`, and move data to files")
}

/// Detects UTF-16 from a byte order mark or from zero bytes next to the first characters. Returns the reason
/// to show in the diagnostic.
fn detect_utf16(bytes: &[u8]) -> Option<&'static str> {
    match bytes {
        [0xFF, 0xFE, ..] => Some("it starts with the byte order mark FF FE"),
        [0xFE, 0xFF, ..] => Some("it starts with the byte order mark FE FF"),
        [a, 0, b, 0, ..] if *a != 0 && *b != 0 => Some("every other byte is 0"),
        [0, a, 0, b, ..] if *a != 0 && *b != 0 => Some("every other byte is 0"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_count_characters() {
        let source = Source::new("x", "a\nnäme: ü\r\n");
        assert_eq!(source.line(2), Some("näme: ü"));
        assert_eq!(source.slice(Span { line: 2, column: 7, length: 1 }), "ü");
        assert_eq!(source.span_at(9), Span { line: 2, column: 7, length: 1 });
        assert_eq!(source.line(4), None);
        assert_eq!(source.slice(Span { line: 9, column: 7, length: 3 }), "");
        assert_eq!(source.slice(Span { line: 1, column: 1, length: 9 }), "a");
    }

    #[test]
    fn spans_are_exact_on_long_lines() {
        let text = format!("x\n{}!", "é日".repeat(500));
        let source = Source::new("x", text.as_str());
        for (character, (byte, _)) in text.char_indices().enumerate().skip(2) {
            let span = Span { line: 2, column: count(character - 1), length: 1 };
            assert_eq!(source.span_at(byte), span);
            assert_eq!(source.slice(span).chars().next(), text[byte..].chars().next());
        }
        assert_eq!(source.find_from(Span::START, "!").unwrap().column, 1001);
    }
}
