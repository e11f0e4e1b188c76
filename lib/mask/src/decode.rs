//! Undoes the escapes of JSON, URLs, HTML, shells, CSV and the string literals of common languages.
//!
//! The decoder need not know which encoder wrote a text, or how many. It keeps its result on a stack, and
//! whenever the top of that is an escape, replaces it with what it stands for. So `%2526`, `\\u0026` and
//! `\u0026amp;` all become `&`. Each replacement shrinks the stack, which keeps the time linear.
//!
//! The result is only for comparison with a secret that was decoded in the same way. For example, a plus sign always
//! becomes a space, and a repeated quote a single one.

use std::ops::Range;

/// The byte that starts a terminal's control sequence.
const ESCAPE: u8 = 0x1b;
/// The length of the longest escape without its last byte, which is that of `\U0010FFF` or `&#x0010FFF`.
const PREFIX_BYTES_MAX: usize = 10;
/// How many unfinished escapes are recognized inside each other, as in `&amp%3`.
const NESTING_MAX: usize = 3;
/// The named character references of HTML that encoders write for ASCII.
const ENTITIES: [(&str, char); 20] = [
    ("amp", '&'),
    ("apos", '\''),
    ("ast", '*'),
    ("bsol", '\\'),
    ("colon", ':'),
    ("comma", ','),
    ("commat", '@'),
    ("dollar", '$'),
    ("equals", '='),
    ("excl", '!'),
    ("gt", '>'),
    ("lpar", '('),
    ("lt", '<'),
    ("num", '#'),
    ("percnt", '%'),
    ("plus", '+'),
    ("quest", '?'),
    ("quot", '"'),
    ("rpar", ')'),
    ("sol", '/'),
];

/// Returns false if decoding would leave `line` as it is.
pub(crate) fn may_have_escapes(line: &[u8]) -> bool {
    memchr::memchr3(b'\\', b'%', b'&', line).is_some()
        || memchr::memchr2(b'+', ESCAPE, line).is_some()
        || memchr::memchr2_iter(b'"', b'\'', line).any(|at| matches!(line.get(at + 1), Some(b'"' | b'\'')))
}

/// A line without its escapes.
#[derive(Default)]
pub(crate) struct Decoded {
    pub(crate) bytes: Vec<u8>,
    /// Where each of `bytes` is in the line.
    pub(crate) sources: Vec<Range<usize>>,
    /// The length of the line without an unfinished control sequence at its end.
    end: usize,
}

/// What an escape stands for.
enum Meaning {
    Byte(u8),
    Character(char),
}

impl Decoded {
    /// Replaces the contents with the decoded `line`.
    pub(crate) fn read(&mut self, line: &[u8]) {
        self.bytes.clear();
        self.sources.clear();
        self.end = line.len();

        let mut at = 0;
        while let Some(&byte) = line.get(at) {
            // Programs such as `grep` insert color codes inside a secret, but a terminal shows it in one piece.
            if byte == ESCAPE && matches!(line.get(at + 1), None | Some(b'[')) {
                let parameters =
                    line.iter().skip(at + 2).take_while(|byte| matches!(byte, b' '..=b'?')).count();
                let last = at + 2 + parameters;
                if last >= line.len() {
                    self.end = at;
                }
                at = last + usize::from(matches!(line.get(last), Some(b'@'..=b'~')));
                continue;
            }

            self.push(byte, at..at + 1);
            at += 1;
        }
    }

    fn push(&mut self, byte: u8, source: Range<usize>) {
        self.bytes.push(if byte == b'+' { b' ' } else { byte });
        self.sources.push(source.clone());

        while let Some((length, meaning)) = final_escape(&self.bytes) {
            let start = self.bytes.len() - length;
            let whole = self.sources[start].start..source.end;
            self.bytes.truncate(start);
            self.sources.truncate(start);

            match meaning {
                Meaning::Byte(b'+') | Meaning::Character('+') => self.bytes.push(b' '),
                Meaning::Byte(byte) => self.bytes.push(byte),
                Meaning::Character(character) => {
                    // As before any other punctuation, a backslash before the character is dropped.
                    if !character.is_ascii() && self.bytes.pop_if(|byte| *byte == b'\\').is_some() {
                        self.sources.pop();
                    }
                    self.bytes.extend(character.encode_utf8(&mut [0; 4]).bytes());
                }
            }
            self.sources.resize(self.bytes.len(), whole);
        }
    }

    /// Returns the lengths to which further input could reduce `bytes` before adding to it, the longest first.
    pub(crate) fn stable_lengths(&self) -> impl Iterator<Item = usize> {
        let shorter = |length: &usize| unfinished_escape_start(&self.bytes[..*length]);
        std::iter::successors(Some(self.bytes.len()), shorter).take(NESTING_MAX + 1)
    }

    /// Returns the offset in the line at which the decoded bytes from `index` on start.
    pub(crate) fn offset_of(&self, index: usize) -> usize {
        self.sources.get(index).map_or(self.end, |source| source.start)
    }
}

/// Returns the length and the meaning of the escape with which `text` ends.
fn final_escape(text: &[u8]) -> Option<(usize, Meaning)> {
    let byte = |length, digits: &[u8], radix| {
        Some((length, Meaning::Byte(u8::try_from(number(digits, radix)?).ok()?)))
    };

    match *text {
        [.., b'\\', b't'] => Some((2, Meaning::Byte(b'\t'))),
        [.., b'\\', last] if !last.is_ascii_alphanumeric() => Some((2, Meaning::Byte(last))),
        [.., b'"', b'"'] => Some((2, Meaning::Byte(b'"'))),
        [.., b'\'', b'\''] => Some((2, Meaning::Byte(b'\''))),
        // ODBC doubles a brace inside braces.
        [.., b'}', b'}'] => Some((2, Meaning::Byte(b'}'))),
        // Shells write a single quote as `'\''` or as `'"'"'`.
        [.., b'\'', b'"', b'\''] => Some((3, Meaning::Byte(b'\''))),
        [.., b';'] => final_entity(text),
        [.., b'}'] => {
            let escape = tail_from(text, b'\\')?;
            let digits = escape.strip_prefix(b"\\u{")?.strip_suffix(b"}")?;
            character(escape.len(), number(digits, 16)?)
        }
        [.., last] if !last.is_ascii_hexdigit() => None,
        [.., b'%', high, low] => byte(3, &[high, low], 16),
        [.., b'\\', b'x', high, low] => byte(4, &[high, low], 16),
        [.., b'\\', high @ b'0'..=b'3', middle, low] => byte(4, &[high, middle, low], 8),
        [.., b'\\', b'u', _, _, _, _] => final_utf16_escape(text),
        [.., b'\\', b'U', _, _, _, _, _, _, _, _] => character(10, number(&text[text.len() - 8..], 16)?),
        _ => None,
    }
}

/// Decodes a final `\uXXXX`, or two of them that form a surrogate pair.
fn final_utf16_escape(text: &[u8]) -> Option<(usize, Meaning)> {
    let (before, last) = split_utf16_escape(text)?;
    if let Some(character) = char::from_u32(last.into()) {
        return Some((6, Meaning::Character(character)));
    }

    let (_, first) = split_utf16_escape(before)?;
    Some((12, Meaning::Character(char::decode_utf16([first, last]).next()?.ok()?)))
}

fn split_utf16_escape(text: &[u8]) -> Option<(&[u8], u16)> {
    let (before, escape) = text.split_last_chunk::<6>()?;
    Some((before, u16::try_from(number(escape.strip_prefix(b"\\u")?, 16)?).ok()?))
}

/// Decodes a final `&NAME;`, `&#DECIMAL;` or `&#xHEX;`.
fn final_entity(text: &[u8]) -> Option<(usize, Meaning)> {
    let entity = tail_from(text, b'&')?;
    let code = match &entity[1..entity.len() - 1] {
        [b'#', b'x' | b'X', digits @ ..] => number(digits, 16)?,
        [b'#', digits @ ..] => number(digits, 10)?,
        name => ENTITIES.iter().find(|(known, _)| known.as_bytes() == name)?.1.into(),
    };
    character(entity.len(), code)
}

/// Returns the end of `text` from its last `first` byte on, if an escape can be that long.
fn tail_from(text: &[u8], first: u8) -> Option<&[u8]> {
    let length = text.iter().rev().take(PREFIX_BYTES_MAX + 1).position(|byte| *byte == first)? + 1;
    Some(&text[text.len() - length..])
}

fn character(length: usize, code: u32) -> Option<(usize, Meaning)> {
    Some((length, Meaning::Character(char::from_u32(code)?)))
}

fn number(digits: &[u8], radix: u32) -> Option<u32> {
    if digits.is_empty() {
        return None;
    }
    let append =
        |value: u32, digit: &u8| value.checked_mul(radix)?.checked_add(char::from(*digit).to_digit(radix)?);
    digits.iter().try_fold(0, append)
}

/// Returns where an escape starts that further input could complete.
fn unfinished_escape_start(text: &[u8]) -> Option<usize> {
    if text.ends_with(b"'\"") {
        return Some(text.len() - 1);
    }

    let is_first = |byte: &u8| matches!(byte, b'\\' | b'%' | b'&');
    let start = text.len() - text.iter().rev().take(PREFIX_BYTES_MAX).position(is_first)? - 1;
    let are_digits = |digits: &[u8]| digits.iter().all(u8::is_ascii_hexdigit);
    let is_unfinished = match &text[start..] {
        [b'\\', b'u', b'{', digits @ ..]
        | [b'\\', b'u' | b'U' | b'x', digits @ ..]
        | [b'&', b'#', b'x' | b'X', digits @ ..]
        | [b'&', b'#', digits @ ..]
        | [b'\\' | b'%', digits @ ..] => are_digits(digits),
        [_, name @ ..] => ENTITIES.iter().any(|(known, _)| known.as_bytes().starts_with(name)),
        [] => false,
    };
    is_unfinished.then_some(start)
}
