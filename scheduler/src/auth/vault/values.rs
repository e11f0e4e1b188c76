//! Finds secret values in text with the Aho-Corasick algorithm. A tenant controls both the values and the
//! text, so the search must run in linear time on any input.

use std::collections::BTreeSet;
use std::ops::Range;

use aho_corasick::Anchored;
use aho_corasick::automaton::Automaton;
use aho_corasick::nfa::noncontiguous::NFA;
use berth_types::secret_forms;

/// Maximum total size of the values in an automaton, which takes dozens of times as much memory.
pub(super) const VALUES_BYTES_MAX: usize = 2 << 20;

/// Returns how much a value counts towards the limits: the size of all its forms, and at least its own.
pub(super) fn charged_bytes(value: &str) -> usize {
    secret_forms::of(value).iter().map(String::len).sum::<usize>().max(value.len())
}

#[derive(Default)]
pub(super) struct SecretMatcher {
    sorted: Vec<Vec<u8>>,
    /// The automaton that matches the values, or `None` if there are none or too many.
    automaton: Option<NFA>,
}

impl SecretMatcher {
    pub(super) fn new(values: impl Iterator<Item = String>) -> SecretMatcher {
        let mut lines = BTreeSet::new();
        let mut bytes = 0;
        for value in values {
            bytes += charged_bytes(&value);
            if bytes > VALUES_BYTES_MAX {
                // A matcher that has a value but no automaton masks everything.
                return SecretMatcher { sorted: vec![value.into_bytes()], automaton: None };
            }
            lines.extend(secret_forms::of(&value).into_iter().map(String::into_bytes));
        }

        let automaton = if lines.is_empty() { None } else { NFA::new(&lines).ok() };
        SecretMatcher { sorted: lines.into_iter().collect(), automaton }
    }

    /// Returns the number of preceding bytes needed to recognize a value: the length of the longest value
    /// minus one.
    pub(super) fn lookbehind(&self) -> usize {
        self.sorted.iter().map(|value| value.len() - 1).max().unwrap_or(0)
    }

    /// Returns the ranges of all matches in order, with overlapping matches merged.
    pub(super) fn find(&self, bytes: &[u8]) -> Vec<Range<usize>> {
        let initial = self
            .automaton
            .as_ref()
            .and_then(|automaton| Some((automaton, automaton.start_state(Anchored::No).ok()?)));
        // If the automaton could not be built because there are too many values, mask everything.
        let Some((automaton, mut state)) = initial else {
            return Vec::from_iter(self.sorted.first().map(|_| 0..bytes.len()));
        };

        let mut found: Vec<Range<usize>> = Vec::new();
        for (end, &byte) in (1..).zip(bytes) {
            state = automaton.next_state(Anchored::No, state, byte);
            if automaton.is_match(state) {
                // The first match of an automaton state is the longest one, so it covers the state's other
                // matches.
                let mut start = end - automaton.pattern_len(automaton.match_pattern(state, 0));
                while let Some(earlier) = found.pop_if(|earlier| earlier.end > start) {
                    start = start.min(earlier.start);
                }
                found.push(start..end);
            }
        }
        found
    }

    /// Returns the length of the longest suffix of `bytes` that is a prefix of a value.
    pub(super) fn partial_suffix_len(&self, bytes: &[u8]) -> usize {
        let is_prefix = |length: &usize| {
            let end = &bytes[bytes.len() - length..];
            let position = self.sorted.partition_point(|value| value[..] < *end);
            self.sorted.get(position).is_some_and(|value| value.starts_with(end))
        };

        let last_line = bytes.iter().rev().take(self.lookbehind()).take_while(|byte| **byte != b'\n').count();
        (1..=last_line).rev().find(is_prefix).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn masks_everything_if_the_values_are_too_large() {
        let matcher = SecretMatcher::new(std::iter::repeat("x".repeat(64 << 10)));
        assert_eq!(matcher.find(b"any text").pop(), Some(0..8));
    }

    #[test]
    fn finds_exactly_the_secret_bytes_in_all_short_texts() {
        let all = ["abab", "babab", "aababb", "babb", "bbbbbbb", "bbbb", "aaabababa"];
        let values = SecretMatcher::new(all.map(str::to_owned).into_iter());
        for bits in 0..1 << 12 {
            let text: String = (0..12).map(|at| if bits >> at & 1 == 0 { 'a' } else { 'b' }).collect();
            let covers = |at: &usize| {
                (0..=*at).any(|start| {
                    all.iter().any(|value| text[start..].starts_with(value) && start + value.len() > *at)
                })
            };
            assert!(values.find(text.as_bytes()).into_iter().flatten().eq((0..12).filter(covers)), "{text}");
        }
    }

    #[test]
    fn merges_overlapping_matches() {
        let values =
            SecretMatcher::new((4..300).map(|length| format!("{}\n", "a".repeat(length)).repeat(50)));
        assert_eq!(values.find(&vec![b'a'; 1 << 19]).len(), 1);
    }
}
