//! Finds the values of secrets in a task's output, whether they are plain or escaped (`docs/design/observability.md`).
//!
//! `parts` lists the strings that reveal a secret. `decode` undoes the escapes in them and in the output, and
//! `patterns` searches the output both as it is and decoded. A tenant controls the secrets and the output, so
//! the search takes linear time on any input.
//!
//! Masking turns each byte of a match into an asterisk, which preserves the offsets of a log.

mod decode;
mod parts;
mod patterns;

use std::collections::BTreeSet;
use std::fmt;
use std::io::{self, Read};

use parts::Part;
use patterns::Patterns;

/// The end of the message for an output that is rejected.
pub const CONTAINS_SECRET: &str =
    "contains the value of a secret, which viewers could read; use the secret in the downstream task instead";
/// The maximum total of [`charged_bytes`] in one matcher. Above that, it masks everything.
pub const VALUES_BYTES_MAX: usize = 2 << 20;
/// How many times longer than a secret its escaped form can be, and still be recognized across two reads.
const EXPANSION_MAX: usize = 16;
const CHUNK_BYTES: u64 = 256 << 10;

/// Returns whether a secret is long enough to be recognized.
pub fn is_recognizable(secret: &str) -> bool {
    !parts::of(secret).is_empty()
}

/// Returns how much a secret counts toward [`VALUES_BYTES_MAX`]: the size of its parts, and at least its own.
pub fn charged_bytes(secret: &str) -> usize {
    parts::of(secret).iter().map(|part| part.text.len()).sum::<usize>().max(secret.len())
}

/// Recognizes a set of secrets.
#[derive(Default)]
pub struct Matcher {
    in_text: Patterns,
    /// The patterns that an output must not contain, if they are fewer than those of `in_text`.
    in_outputs: Option<Patterns>,
}

impl fmt::Debug for Matcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Matcher").finish_non_exhaustive()
    }
}

impl Matcher {
    pub fn new(secrets: impl IntoIterator<Item = impl AsRef<str>>) -> Matcher {
        Matcher::after(&Matcher::default(), secrets)
    }

    /// Recognizes secrets in a text that `first` has already masked. If that has turned `user:swordfish@host` into
    /// `user:*********@host`, the rest of the secret is still found.
    pub fn after(first: &Matcher, secrets: impl IntoIterator<Item = impl AsRef<str>>) -> Matcher {
        let mut all = BTreeSet::new();
        let mut bytes = 0;
        for secret in secrets {
            bytes += charged_bytes(secret.as_ref());
            if bytes > VALUES_BYTES_MAX {
                return Matcher { in_text: Patterns::everything(), in_outputs: None };
            }
            all.extend(parts::of(secret.as_ref()));
        }

        let masked = all.iter().map(|part| first.mask_text(&part.text)).zip(&all);
        let remains =
            masked.filter(|(text, part)| *text != part.text && text.contains(|character| character != '*'));
        let remains = Vec::from_iter(remains.map(|(text, _)| Part { text, fails_outputs: false }));
        all.extend(remains);

        let strict = all.iter().filter(|part| part.fails_outputs).map(|part| part.text.as_str());
        let has_others = all.iter().any(|part| !part.fails_outputs);
        Matcher {
            in_text: Patterns::new(all.iter().map(|part| part.text.as_str())),
            in_outputs: has_others.then(|| Patterns::new(strict)),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.in_text.is_empty()
    }

    /// Returns the number of preceding bytes needed to tell whether a byte is part of a secret.
    pub fn lookbehind(&self) -> usize {
        self.in_text.longest() * EXPANSION_MAX
    }

    /// Masks all secrets in `bytes`. Returns an offset at which a stream can safely be split, because it is not
    /// inside a secret or what could be the start of one.
    pub fn mask(&self, bytes: &mut [u8]) -> usize {
        let mut cut = self.decided_len(bytes);
        for found in self.in_text.find(bytes) {
            if found.contains(&cut) {
                cut = found.start;
            }
            bytes[found].fill(b'*');
        }
        cut
    }

    pub fn mask_text(&self, text: &str) -> String {
        let mut bytes = text.as_bytes().to_vec();
        for found in self.in_text.find(text.as_bytes()) {
            bytes[found].fill(b'*');
        }
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// Returns the number of the first line that keeps `bytes` from being an output, counting from 1.
    pub fn find_in_output(&self, bytes: &[u8]) -> Option<usize> {
        let found = self.in_outputs.as_ref().unwrap_or(&self.in_text).find(bytes);
        Some(count_line_feeds(&bytes[..found.first()?.start]) + 1)
    }

    /// Like [`Matcher::find_in_output`], for a file of any length.
    ///
    /// # Errors
    /// Returns the reader's error.
    pub fn find_in_file(&self, mut reader: impl Read) -> io::Result<Option<usize>> {
        let mut window = Vec::new();
        let mut earlier_lines = 0;
        while reader.by_ref().take(CHUNK_BYTES).read_to_end(&mut window)? > 0 {
            if let Some(line) = self.find_in_output(&window) {
                return Ok(Some(earlier_lines + line));
            }

            // Keep enough to find a secret that spans two chunks.
            let done = window.len().saturating_sub(self.lookbehind());
            earlier_lines += count_line_feeds(&window[..done]);
            window.drain(..done);
        }
        Ok(None)
    }

    /// Returns the length of `bytes` without an ending that could be the start of a secret.
    fn decided_len(&self, bytes: &[u8]) -> usize {
        let earliest = bytes.len().saturating_sub(self.lookbehind());
        let start = memchr::memrchr(b'\n', &bytes[earliest..]).map_or(earliest, |at| earliest + at + 1);
        start + self.in_text.decided_len(&bytes[start..])
    }
}

fn count_line_feeds(bytes: &[u8]) -> usize {
    memchr::memchr_iter(b'\n', bytes).count()
}

/// Masks a stream that arrives in pieces. If `swordfish` is a secret, pushing `pw: sword` yields `pw: ` and holds
/// back the rest. Pushing `fish!` then yields `*********!`.
#[derive(Clone, Default)]
pub struct Stream {
    /// The end of the stream, if it could be the start of a secret.
    held: Vec<u8>,
    /// The same bytes with the matches so far, which may have begun in bytes that are no longer held.
    masked: Vec<u8>,
}

impl fmt::Debug for Stream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Stream").finish_non_exhaustive()
    }
}

impl Stream {
    /// Returns the next masked bytes, which start with those that were held back.
    pub fn push(&mut self, matcher: &Matcher, bytes: &[u8]) -> Vec<u8> {
        self.held.extend_from_slice(bytes);
        self.masked.extend_from_slice(bytes);
        for found in matcher.in_text.find(&self.held) {
            self.masked[found].fill(b'*');
        }

        let decided = matcher.decided_len(&self.held);
        self.held = self.held.split_off(decided);
        let undecided = self.masked.split_off(decided);
        std::mem::replace(&mut self.masked, undecided)
    }

    /// Returns the number of bytes that are held back.
    pub fn held_bytes(&self) -> usize {
        self.held.len()
    }

    /// Returns the bytes that are held back. Call this at the end of the stream.
    pub fn flush(&mut self) -> Vec<u8> {
        std::mem::take(self).masked
    }
}

#[cfg(test)]
mod tests;
