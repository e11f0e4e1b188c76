//! Generates values, and says what must arrive.
//!
//! A reader first gets a template with a harmless marker in place of each variable. With the real values, it must report
//! the same, except that each marker is now its value.

use std::collections::BTreeMap;
use std::env;

use berth_fuzz::Fuzzer;
use berth_substitution::Syntax;

use crate::templates::{render, text};

#[rustfmt::skip]
const FRAGMENTS: &[&str] = &[
    "", " ", "  ", "\t", "\n", "\r", "\r\n", "'", "''", "\"", "\"\"\"", "\\", "\\\\", "\\n", "\\\n", "`", "$", "$$", "$HOME", "${x}",
    "$(touch ran)", "`touch ran`", "; touch ran;", "\ntouch ran\n", "'; touch ran; '", "\"; touch ran; \"", "x[$(touch ran)]",
    "*", "**", "?", "[a-z]", "[", "]", "{", "}", "{a,b}", "1..3", "(", ")", "<", ">", "|", "&", ";", "~", "!", "#", " #", "=", ",",
    ".", "..", "../", "/", "//", "-", "--", "-n", "- ", "---", ":", ": ", "@", "+", "%", "%s", "%2e%2e", "/*", "*/",
    "EOF", "\nEOF\n", "\nEOF)", "A_EOF", "Eötvös", "\n\tEOF\n", "done", "esac", "]]", "]]>", "-->", "<a>", "&amp;", "&a=1", "' OR '1'='1",
    "O'Brien", "Acme Inc", "é", "日本", "\u{1f6a2}", "\u{85}", "\u{a0}", "\u{2028}", "\u{7f}", "\u{1b}", "0", "42", "-1", "007", "a", "null",
];

pub(crate) fn pick<'a>(fuzzer: &mut Fuzzer, choices: &[&'a str]) -> &'a str {
    choices[fuzzer.below(choices.len())]
}

pub(crate) fn awkward(fuzzer: &mut Fuzzer) -> String {
    let count = [1, 1, 2, 4][fuzzer.below(4)];
    (0..count).map(|_| pick(fuzzer, FRAGMENTS)).collect()
}

/// A template and a value for each of its variables.
#[derive(Debug)]
pub(crate) struct Sample {
    pub(crate) template: String,
    pub(crate) values: Vec<String>,
}

impl Sample {
    pub(crate) fn new(fuzzer: &mut Fuzzer, template: &str) -> Sample {
        let values = template.matches('§').map(|_| awkward(fuzzer)).collect();
        Sample { template: template.to_owned(), values }
    }

    /// Returns `None` if a value is refused.
    pub(crate) fn render(&self, syntax: Syntax) -> Option<String> {
        render(syntax, &self.template, &Vec::from_iter(self.values.iter().map(|value| text(value)))).ok()
    }

    pub(crate) fn with_markers(&self) -> String {
        let mark = |text: String, number| text.replacen('§', &format!("zq{number}qz"), 1);
        (0..self.values.len()).fold(self.template.clone(), mark)
    }

    /// Replaces the markers in what a reader has reported.
    pub(crate) fn expected(&self, marked: &[String]) -> Vec<String> {
        let fill =
            |text: String, (number, value): (usize, &String)| text.replace(&format!("zq{number}qz"), value);
        marked.iter().map(|text| self.values.iter().enumerate().fold(text.clone(), fill)).collect()
    }
}

/// Counts what has become of the samples, so that a test that reaches nothing fails.
#[derive(Debug, Default)]
pub(crate) struct Outcomes(BTreeMap<String, usize>);

impl Outcomes {
    pub(crate) fn record(&mut self, outcome: &str) {
        *self.0.entry(outcome.to_owned()).or_default() += 1;
    }

    /// A replay of a single seed always passes.
    #[track_caller]
    pub(crate) fn assert_reached(&self, outcomes: &[&str], times: usize) {
        for outcome in outcomes {
            let count = self.0.get(*outcome).copied().unwrap_or(0);
            assert!(
                count >= times || env::var_os("BERTH_TEST_SEED").is_some(),
                "too few of {outcome:?}: {self:?}"
            );
        }
    }
}
