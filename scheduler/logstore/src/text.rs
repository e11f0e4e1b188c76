//! Text normalization and tokenization, shared by log lines and queries.

use std::borrow::Cow;
use std::ops::Range;

/// Words are truncated to this length.
const WORD_BYTES_MAX: usize = 64;

/// Decodes a line as UTF-8 and strips ANSI escape sequences.
pub fn plain(bytes: &[u8]) -> Cow<'_, str> {
    if memchr::memchr(0x1b, bytes).is_none() {
        return String::from_utf8_lossy(bytes);
    }
    let plain: Vec<u8> = visible(bytes).flat_map(|part| &bytes[part]).copied().collect();
    String::from_utf8_lossy(&plain).into_owned().into()
}

/// Returns the byte ranges between ANSI escape sequences.
pub fn visible(bytes: &[u8]) -> impl Iterator<Item = Range<usize>> {
    let mut next = 0;
    memchr::memmem::find_iter(bytes, b"\x1b[").chain([bytes.len()]).map(move |code| {
        // An escape sequence consists of parameter bytes followed by one final byte.
        let rest = bytes.get(code + 2..).unwrap_or_default();
        let numbers = rest.iter().take_while(|byte| matches!(byte, b' '..=b'?')).count();
        let end = code + 2 + numbers + usize::from(matches!(rest.get(numbers), Some(b'@'..=b'~')));
        std::mem::replace(&mut next, end)..code
    })
}

/// Splits text into runs of alphanumeric characters. Chinese and Japanese have no spaces, so each of their
/// characters is a word.
#[derive(Debug, Clone)]
pub struct Words<'a>(pub &'a str);

impl<'a> Iterator for Words<'a> {
    type Item = &'a str;

    fn next(&mut self) -> Option<&'a str> {
        let is_cjk = |ch: char| matches!(ch, '\u{3040}'..='\u{9fff}');
        let text = self.0.trim_start_matches(|ch: char| !ch.is_alphanumeric());
        let first = text.chars().next()?;
        let end = text.find(|ch: char| !ch.is_alphanumeric() || is_cjk(ch));
        let (word, rest) = text.split_at(end.unwrap_or(text.len()).max(first.len_utf8()));
        self.0 = rest;
        Some(word)
    }
}

/// Appends the case-folded, truncated form of a word.
pub fn push_folded(to: &mut String, word: &str) {
    let word = &word[..word.floor_char_boundary(WORD_BYTES_MAX)];
    let start = to.len();
    if word.is_ascii() {
        to.push_str(word);
        to[start..].make_ascii_lowercase();
    } else {
        to.extend(word.chars().flat_map(char::to_lowercase));
    }
}

/// Returns the folded words, each surrounded by spaces, so that phrase matching becomes a substring search.
pub(crate) fn folded(text: &str) -> String {
    let mut folded = String::with_capacity(text.len() + 2);
    folded.push(' ');
    for word in Words(text) {
        push_folded(&mut folded, word);
        folded.push(' ');
    }
    folded
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignores_colors_case_and_punctuation() {
        let line = [b"\x1b[1;31mERROR\x1b[0m\xff", "/data/Übung_7.csv 连接ok\x1b[".as_bytes()].concat();
        assert_eq!(folded(&plain(&line)), " error data übung 7 csv 连 接 ok ");
    }
}
