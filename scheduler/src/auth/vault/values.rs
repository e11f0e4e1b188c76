//! Finds secret values in a text in one pass. A tenant controls both inputs, so neither may make the search slow.

use std::collections::BTreeSet;
use std::ops::Range;

use aho_corasick::Anchored;
use aho_corasick::automaton::Automaton;
use aho_corasick::nfa::noncontiguous::NFA;

/// Shorter values would hide harmless text everywhere.
const HIDDEN_MIN: usize = 4;

#[derive(Default)]
pub(super) struct Values {
    sorted: Vec<Vec<u8>>,
    /// `None` without values.
    automaton: Option<NFA>,
}

impl Values {
    pub(super) fn new(values: impl Iterator<Item = String>) -> Values {
        let mut lines = BTreeSet::new();
        for value in values {
            // Programs print the lines of a longer value one by one, and a shell drops the spaces around them.
            lines.extend(
                value
                    .lines()
                    .flat_map(|line| [line, line.trim()])
                    .filter(|line| line.len() >= HIDDEN_MIN)
                    .map(|line| line.as_bytes().to_vec()),
            );
        }
        let automaton = (!lines.is_empty()).then(|| NFA::new(&lines).ok()).flatten();
        Values { sorted: lines.into_iter().collect(), automaton }
    }

    /// The length of the longest value, less one.
    pub(super) fn reach(&self) -> usize {
        self.sorted.iter().map(|value| value.len() - 1).max().unwrap_or(0)
    }

    /// The places of all values, in their order. Values that overlap have one place together.
    pub(super) fn find(&self, bytes: &[u8]) -> Vec<Range<usize>> {
        let begun = self
            .automaton
            .as_ref()
            .and_then(|automaton| Some((automaton, automaton.start_state(Anchored::No).ok()?)));
        // Values that are too many for an automaton hide everything.
        let Some((automaton, mut state)) = begun else {
            return Vec::from_iter(self.sorted.first().map(|_| 0..bytes.len()));
        };
        let mut found: Vec<Range<usize>> = Vec::new();
        for (end, &byte) in (1..).zip(bytes) {
            state = automaton.next_state(Anchored::No, state, byte);
            if automaton.is_match(state) {
                // The first match of a state is the longest one, and covers the others.
                let mut start = end - automaton.pattern_len(automaton.match_pattern(state, 0));
                while let Some(earlier) = found.pop_if(|earlier| earlier.end > start) {
                    start = start.min(earlier.start);
                }
                found.push(start..end);
            }
        }
        found
    }

    /// How many bytes at the end may begin a value.
    pub(super) fn open_end(&self, bytes: &[u8]) -> usize {
        let begins = |length: &usize| {
            let end = &bytes[bytes.len() - length..];
            self.sorted
                .get(self.sorted.partition_point(|value| value[..] < *end))
                .is_some_and(|value| value.starts_with(end))
        };
        let last_line = bytes.iter().rev().take(self.reach()).take_while(|byte| **byte != b'\n').count();
        (1..=last_line).rev().find(begins).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exactly_the_bytes_of_values_are_found_in_every_short_text() {
        let all = ["abab", "babab", "aababb", "babb", "bbbbbbb", "bbbb", "aaabababa"];
        let values = Values::new(all.map(str::to_owned).into_iter());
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
    fn many_values_that_match_everywhere_have_one_place() {
        let values = Values::new((4..300).map(|length| format!("{}\n", "a".repeat(length)).repeat(50)));
        assert_eq!(values.find(&vec![b'a'; 1 << 19]).len(), 1);
    }
}
