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

    match berth_text::decode(bytes) {
        Ok(text) => Ok(Source::new(name, text)),
        Err(error) => Err(Box::new(explain_encoding(bytes, name, error))),
    }
}

/// Returns the diagnostic for a document that cannot be decoded, and the source to show with it.
fn explain_encoding(bytes: &[u8], name: &str, error: berth_text::Error) -> (Source, Diagnostic) {
    let berth_text::Error::InvalidUtf8 { offset, .. } = error else {
        let diagnostic =
            Diagnostic::new(Code::Encoding, Span::START, format!("cannot read the file: {error}"));
        return (Source::new(name, ""), diagnostic);
    };

    let source = Source::new(name, berth_text::decode_lossy(bytes));
    let span = source.span_at(berth_text::decode_lossy(&bytes[..offset]).len());
    let message = format!("invalid UTF-8: byte 0x{:02X} at offset {offset}", bytes[offset]);
    let diagnostic = Diagnostic::new(Code::Encoding, span, message)
        .why("a spec must be UTF-8, or UTF-16 with a byte order mark")
        .help(format!("save it as UTF-8, or convert it from Latin-1: iconv -f LATIN1 -t UTF-8 {name}"));
    (source, diagnostic)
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
    fn a_spec_means_the_same_however_it_was_saved() {
        let text = "apiVersion: berth/v1\nkind: Job\nname: a\ndescription: |\n  é\n  日\ntasks:\n  - name: a\n    \
                    exec: { command: [x] }\n";
        let expected = crate::parse(text.as_bytes(), "x").unwrap().job;
        for line_end in ["\n", "\r\n", "\r"] {
            let saved = format!("\u{feff}{}", text.replace('\n', line_end));
            let utf16: Vec<u8> = saved.encode_utf16().flat_map(u16::to_le_bytes).collect();
            for bytes in [saved.into_bytes(), utf16] {
                assert!(crate::is_spec(&bytes), "{bytes:?}");
                assert_eq!(crate::parse(&bytes, "x").unwrap().job, expected, "{bytes:?}");
            }
        }
    }

    #[test]
    fn an_invalid_byte_is_located_in_the_decoded_text() {
        let (_, diagnostic) = *decode(b"\xEF\xBB\xBFa\r\nb\rcaf\xE9", "x").unwrap_err();
        assert_eq!(diagnostic.span, Span { line: 3, column: 4, length: 1 });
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
