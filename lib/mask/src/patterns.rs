//! Searches for a set of strings with the Aho-Corasick algorithm, in a text and in its decoded lines.

use std::collections::BTreeSet;
use std::ops::Range;

use aho_corasick::Anchored;
use aho_corasick::automaton::Automaton;
use aho_corasick::nfa::contiguous::NFA;

use crate::decode::{Decoded, may_have_escapes};
use crate::parts::PART_BYTES_MIN;

/// A longer string is searched for in pieces. That bounds what a stream holds back, and the work for each write.
const PATTERN_BYTES_MAX: usize = 256;

#[derive(Default)]
pub(crate) struct Patterns {
    /// The pieces of each string, as it is and decoded.
    sorted: Vec<Vec<u8>>,
    longest: usize,
    /// If there are patterns but no automaton, everything matches.
    automaton: Option<NFA>,
}

impl Patterns {
    pub(crate) fn new<'a>(strings: impl Iterator<Item = &'a str>) -> Patterns {
        let mut all = BTreeSet::new();
        let mut decoded = Decoded::default();
        for string in strings {
            all.extend(pieces(string.as_bytes()));

            // A final backslash would combine with whatever follows the secret in a text.
            decoded.read(string.as_bytes());
            let pattern = decoded.bytes.strip_suffix(b"\\").unwrap_or(&decoded.bytes);
            if pattern.trim_ascii().len() >= PART_BYTES_MIN {
                all.extend(pieces(pattern));
                all.extend(pieces(&with_latin1(pattern)));
            }
        }

        Patterns {
            longest: all.iter().map(Vec::len).max().unwrap_or(0),
            automaton: if all.is_empty() { None } else { NFA::new(&all).ok() },
            sorted: all.into_iter().collect(),
        }
    }

    pub(crate) fn everything() -> Patterns {
        Patterns { sorted: vec![Vec::new()], longest: 0, automaton: None }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.sorted.is_empty()
    }

    pub(crate) fn longest(&self) -> usize {
        self.longest
    }

    /// Returns the ranges of all matches in order, with overlapping matches merged.
    pub(crate) fn find(&self, text: &[u8]) -> Vec<Range<usize>> {
        let mut found = self.find_verbatim(text);
        if self.automaton.is_none() {
            return found;
        }

        let mut decoded = Decoded::default();
        let mut start = 0;
        for end in memchr::memchr_iter(b'\n', text).chain([text.len()]) {
            let line = &text[start..end];
            if may_have_escapes(line) {
                decoded.read(line);
                for matched in self.find_verbatim(&decoded.bytes) {
                    // The sources are adjacent, unless a color code lies between them.
                    for run in decoded.sources[matched].chunk_by(|one, next| one.end >= next.start) {
                        found.push(start + run[0].start..start + run[run.len() - 1].end);
                    }
                }
            }
            start = end + 1;
        }

        found.sort_by_key(|range| range.start);
        let mut merged = Vec::new();
        found.into_iter().for_each(|range| add_merging(&mut merged, range));
        merged
    }

    fn find_verbatim(&self, text: &[u8]) -> Vec<Range<usize>> {
        let initial = self
            .automaton
            .as_ref()
            .and_then(|automaton| Some((automaton, automaton.start_state(Anchored::No).ok()?)));
        let Some((automaton, mut state)) = initial else {
            let matches_all = !self.is_empty() && !text.is_empty();
            return Vec::from_iter(matches_all.then_some(0..text.len()));
        };

        let mut found = Vec::new();
        for (end, &byte) in (1..).zip(text) {
            state = automaton.next_state(Anchored::No, state, byte);
            if automaton.is_match(state) {
                // The first match of a state is the longest one, so it covers the state's other matches.
                let length = automaton.pattern_len(automaton.match_pattern(state, 0));
                add_merging(&mut found, end - length..end);
            }
        }
        found
    }

    /// Returns the length of an unfinished line without an ending that could be the start of a match.
    pub(crate) fn decided_len(&self, line: &[u8]) -> usize {
        let mut decoded = Decoded::default();
        decoded.read(line);

        let starts = decoded.stable_lengths().map(|length| self.prefix_start(&decoded.bytes[..length]));
        starts.map(|index| decoded.offset_of(index)).fold(self.prefix_start(line), usize::min)
    }

    /// Returns the start of the longest suffix of `text` that is a proper prefix of a pattern.
    fn prefix_start(&self, text: &[u8]) -> usize {
        let is_prefix = |start: &usize| {
            let suffix = &text[*start..];
            let next = self.sorted.partition_point(|pattern| pattern[..] <= *suffix);
            self.sorted.get(next).is_some_and(|pattern| pattern.starts_with(suffix))
        };
        (text.len().saturating_sub(self.longest)..text.len()).find(is_prefix).unwrap_or(text.len())
    }
}

/// Replaces each character up to U+00FF with one byte. Python escapes `ä` as `\xe4`, which decodes to that byte.
fn with_latin1(text: &[u8]) -> Vec<u8> {
    let Ok(text) = str::from_utf8(text) else { return text.to_vec() };

    let mut bytes = Vec::new();
    for character in text.chars() {
        match u8::try_from(character) {
            Ok(byte) => bytes.push(byte),
            Err(_) => bytes.extend(character.encode_utf8(&mut [0; 4]).bytes()),
        }
    }
    bytes
}

/// Covers a pattern with pieces of equal length. The last one overlaps its predecessor, so that it is not too short to be
/// distinctive.
fn pieces(pattern: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    let last = &pattern[pattern.len().saturating_sub(PATTERN_BYTES_MAX)..];
    let (whole, _) = pattern.as_chunks::<PATTERN_BYTES_MAX>();
    whole.iter().map(|piece| piece.to_vec()).chain([last.to_vec()])
}

/// Appends a range, and merges it with the last ones if they overlap.
fn add_merging(ranges: &mut Vec<Range<usize>>, mut new: Range<usize>) {
    while let Some(earlier) = ranges.pop_if(|earlier| earlier.end > new.start) {
        new = new.start.min(earlier.start)..new.end.max(earlier.end);
    }
    ranges.push(new);
}
