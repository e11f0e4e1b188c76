//! The source text of a spec: size and encoding validation, and spans within it.

use std::sync::Arc;

use crate::code::Code;
use crate::diagnostic::Diagnostic;
use crate::diagnostic::wording::grouped;
use crate::limits::TEXT_BYTES_MAX;

/// A part of one line of a source, counted in characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize)]
pub struct Span {
    /// Counted from 1.
    pub line: u32,
    /// Counted from 1, in characters.
    pub column: u32,
    /// In characters. At least one character is drawn.
    pub length: u32,
}

impl Span {
    /// The first character of a text.
    pub const START: Span = Span { line: 1, column: 1, length: 1 };
}

/// A text with a name, split into lines. It is cheap to clone.
#[derive(Debug, Clone)]
pub struct Source(Arc<Lines>);

#[derive(Debug)]
struct Lines {
    name: String,
    text: String,
    line_starts: Vec<Position>,
    /// The byte offset of every character whose number is a multiple of [`CHECKPOINT`]. With these, a place
    /// is found quickly even if the whole text is one line.
    checkpoints: Vec<usize>,
}

/// A position in a text, counted from 0.
#[derive(Debug, Clone, Copy)]
struct Position {
    byte: usize,
    character: usize,
}

const CHECKPOINT: usize = 64;

impl Source {
    /// Makes a source. `name` is the name of the text in messages.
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
        Source(Arc::new(Lines { name: name.into(), text, line_starts, checkpoints }))
    }

    /// Usually the name of a file.
    pub fn name(&self) -> &str {
        &self.0.name
    }

    pub fn text(&self) -> &str {
        &self.0.text
    }

    /// Returns a line without its end. Lines are counted from 1. Returns `None` after the last line.
    pub fn line(&self, line: u32) -> Option<&str> {
        let (start, end) = self.line_bounds(line)?;
        Some(self.0.text[start.byte..end].trim_end_matches(['\n', '\r']))
    }

    /// The number of lines. If the text ends in a line break, no empty line follows.
    pub fn lines(&self) -> u32 {
        let empty_last = self.0.text.ends_with('\n');
        count(self.0.line_starts.len() - usize::from(empty_last))
    }

    /// The text of a span.
    pub fn slice(&self, span: Span) -> &str {
        let Some((start, end)) = self.line_bounds(span.line) else { return "" };
        let first = start.character + usize_of(span.column.saturating_sub(1));
        let from = self.byte_of(first).min(end);
        let to = self.byte_of(first.saturating_add(usize_of(span.length))).min(end);
        self.0.text[from..to].trim_end_matches(['\n', '\r'])
    }

    /// Returns the place of a byte offset, with a length of one character.
    pub fn span_at(&self, offset: usize) -> Span {
        let line = self.0.line_starts.partition_point(|start| start.byte <= offset).max(1);
        let start = self.0.line_starts[line - 1];
        let before = self.0.checkpoints.partition_point(|&byte| byte <= offset).saturating_sub(1);
        let from = self.0.checkpoints.get(before).copied().unwrap_or(0);
        let more = self.0.text.get(from..offset).map_or(0, |text| text.chars().count());
        let column = (before * CHECKPOINT + more).saturating_sub(start.character);
        Span { line: count(line), column: count(column + 1), length: 1 }
    }

    /// Returns the first place of `part` at or after the start of `span`. `part` must have no line break.
    pub fn after(&self, span: Span, part: &str) -> Option<Span> {
        let (line, _) = self.line_bounds(span.line)?;
        let start = self.byte_of(line.character + usize_of(span.column.saturating_sub(1)));
        let at = start + self.0.text[start..].find(part)?;
        Some(Span { length: count(part.chars().count()), ..self.span_at(at) })
    }

    /// Returns where a line begins, and the byte after its end.
    fn line_bounds(&self, line: u32) -> Option<(Position, usize)> {
        let at = usize_of(line).checked_sub(1)?;
        let end = self.0.line_starts.get(at + 1).map_or(self.0.text.len(), |next| next.byte);
        Some((*self.0.line_starts.get(at)?, end))
    }

    /// Returns the byte offset of a character, or the end of the text if it has fewer characters.
    fn byte_of(&self, character: usize) -> usize {
        let Some(&start) = self.0.checkpoints.get(character / CHECKPOINT) else { return self.0.text.len() };
        let offset = self.0.text[start..].char_indices().nth(character % CHECKPOINT);
        offset.map_or(self.0.text.len(), |(offset, _)| start + offset)
    }
}

/// Converts a length in a source to the type that spans use. No source is long enough to overflow it.
pub(crate) fn count(n: usize) -> u32 {
    u32::try_from(n).unwrap_or(u32::MAX)
}

fn usize_of(n: u32) -> usize {
    usize::try_from(n).unwrap_or(usize::MAX)
}

/// Returns the text with its name, or the reason why it cannot be read.
pub(crate) fn decode(bytes: &[u8], name: &str) -> Result<Source, Box<(Source, Diagnostic)>> {
    if bytes.len() > TEXT_BYTES_MAX {
        return Err(Box::new((Source::new(name, ""), too_long(Some(bytes.len() as u64)))));
    }
    if let Some(kind) = utf16(bytes) {
        let refused =
            Diagnostic::new(Code::Encoding, Span::START, format!("the text looks like UTF-16 ({kind})"))
                .why("specs are read as UTF-8")
                .help(format!("save it as UTF-8, or: iconv -f UTF-16 -t UTF-8 {name}"));
        return Err(Box::new((Source::new(name, ""), refused)));
    }
    let bytes = bytes.strip_prefix(b"\xEF\xBB\xBF").unwrap_or(bytes);
    match std::str::from_utf8(bytes) {
        Ok(text) => Ok(Source::new(name, text)),
        Err(error) => {
            let at = error.valid_up_to();
            let source = Source::new(name, String::from_utf8_lossy(bytes));
            let message = format!("byte 0x{:02X} at offset {at} is not UTF-8", bytes[at]);
            let refused = Diagnostic::new(Code::Encoding, source.span_at(at), message)
                .why("specs are read as UTF-8")
                .help(format!("save it as UTF-8; if it is Latin-1: iconv -f LATIN1 -t UTF-8 {name}"));
            Err(Box::new((source, refused)))
        }
    }
}

/// Returns the diagnostic for a text that is too long. `bytes` is its length, or `None` if only its beginning
/// was read.
pub(crate) fn too_long(bytes: Option<u64>) -> Diagnostic {
    let most = grouped(TEXT_BYTES_MAX as u64);
    let message = match bytes {
        Some(bytes) => format!("the spec is {} bytes long; at most {most} are read", grouped(bytes)),
        None => format!("the spec is more than {most} bytes long, which is the most that is read"),
    };
    Diagnostic::new(Code::TooLarge, Span::START, message)
        .why("nothing of it was parsed: a spec names work and its inputs, it does not carry data")
        .help("split the job, use `count` in place of many equal tasks, and keep data in files")
}

/// Says how the bytes show that they are UTF-16: by a byte order mark, or by a zero beside each of the first
/// letters.
fn utf16(bytes: &[u8]) -> Option<&'static str> {
    match bytes {
        [0xFF, 0xFE, ..] => Some("it begins with the byte order mark FF FE"),
        [0xFE, 0xFF, ..] => Some("it begins with the byte order mark FE FF"),
        [a, 0, b, 0, ..] if *a != 0 && *b != 0 => Some("every second byte is 0"),
        [0, a, 0, b, ..] if *a != 0 && *b != 0 => Some("every second byte is 0"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_count_characters_and_not_bytes() {
        let source = Source::new("x", "a\nnäme: ü\r\n");
        assert_eq!(source.line(2), Some("näme: ü"));
        assert_eq!(source.slice(Span { line: 2, column: 7, length: 1 }), "ü");
        assert_eq!(source.span_at(9), Span { line: 2, column: 7, length: 1 });
        assert_eq!(source.line(4), None);
        assert_eq!(source.slice(Span { line: 9, column: 7, length: 3 }), "");
        assert_eq!(source.slice(Span { line: 1, column: 1, length: 9 }), "a");
    }

    #[test]
    fn places_of_a_long_line_are_exact() {
        let text = format!("x\n{}!", "é日".repeat(500));
        let source = Source::new("x", text.as_str());
        for (character, (byte, _)) in text.char_indices().enumerate().skip(2) {
            let span = Span { line: 2, column: count(character - 1), length: 1 };
            assert_eq!(source.span_at(byte), span);
            assert_eq!(source.slice(span).chars().next(), text[byte..].chars().next());
        }
        assert_eq!(source.after(Span::START, "!").unwrap().column, 1001);
    }
}
