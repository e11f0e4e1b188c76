//! Heuristics for detecting the log level of a line and for grouping similar errors.
//!
//! Tasks print logs in any format, but a search can filter by `level:` and summarizes the errors that it
//! finds. `Level::guess` therefore tries a JSON or logfmt key, then a glog prefix, and then words such as
//! `ERROR` or `KeyError` near the start of the line.

use crate::text::Words;

/// How many leading words to search for a level. It usually follows the timestamp and the program and thread
/// names.
const WORDS_MAX: usize = 24;
/// The maximum length of an error pattern. Errors are grouped by this prefix only.
const PATTERN_BYTES_MAX: usize = 200;
/// The keys that precede the level in JSON and logfmt lines.
const KEYS: [&str; 4] = ["\"level\":", "\"levelname\":", "\"severity\":", "level="];
const MESSAGE_KEYS: [&str; 3] = ["\"msg\":", "\"message\":", " msg="];
/// A short number after one of these words is an error code and stays in the pattern.
const CODE_WORDS: [&str; 5] = ["code", "signal", "status", "http", "errno"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Level {
    Debug,
    Info,
    Warn,
    Error,
}

impl Level {
    /// Guesses a line's log level from the first level that it mentions.
    pub(crate) fn guess(text: &str) -> Option<Level> {
        let after_key = |key: &str| Level::from_word(Words(text.split_once(key)?.1).next()?);
        // Check with `contains` first, which is much faster than finding the position.
        let keyed = KEYS.into_iter().filter(|key| text.contains(key)).find_map(after_key);
        if let Some(level) = keyed.or_else(|| Level::from_glog(text)) {
            return Some(level);
        }

        let mut previous = "";
        for word in Words(text).take(WORDS_MAX) {
            let is_negated = matches!(previous, "no" | "No" | "without");
            if !is_negated && let Some(level) = Level::from_word(word) {
                return Some(level);
            }
            previous = word;
        }
        None
    }

    /// Parses a glog prefix: a level letter followed by month and day, as in `E1225 10:00:00`.
    fn from_glog(text: &str) -> Option<Level> {
        let [ch, b'0' | b'1', _, _, _, b' ', _, _, b':', ..] = text.as_bytes() else { return None };
        match ch {
            b'E' | b'F' => Some(Level::Error),
            b'W' => Some(Level::Warn),
            b'I' => Some(Level::Info),
            _ => None,
        }
    }

    fn from_word(word: &str) -> Option<Level> {
        let is = |names: &[&str]| names.iter().any(|name| name.eq_ignore_ascii_case(word));
        if is(&["error", "err", "fatal", "critical", "severe", "panic", "panicked"])
            || word.ends_with("Error")
            || word.ends_with("Exception")
        {
            Some(Level::Error)
        } else if is(&["warn", "warning"]) || word.ends_with("Warning") {
            Some(Level::Warn)
        } else if is(&["info", "notice"]) {
            Some(Level::Info)
        } else {
            is(&["debug", "trace"]).then_some(Level::Debug)
        }
    }

    pub fn as_str(self) -> &'static str {
        match self {
            Level::Debug => "debug",
            Level::Info => "info",
            Level::Warn => "warn",
            Level::Error => "error",
        }
    }
}

/// Returns the pattern by which similar errors are grouped: the text with numbers, times, IDs and paths
/// replaced by `*`. Exit codes and status codes are preserved. For JSON and logfmt, everything before the
/// message is ignored.
///
/// For example, `10:00:01 ERROR cannot read '/in/a.csv'` becomes `* ERROR cannot read '*'`.
pub fn pattern(text: &str) -> String {
    let text = MESSAGE_KEYS.into_iter().find_map(|key| text.find(key)).map_or(text, |at| &text[at..]);
    let mut before = "";
    let is_delimiter = |ch: char| ch.is_whitespace() || "\"'`,;=()[]{}<>".contains(ch);

    let mut pattern = String::new();
    for part in text.trim().split_inclusive(is_delimiter) {
        // Each part is a token followed by its delimiter. `before` is the previous word, as in `code 137`.
        let value = part.trim_end_matches(is_delimiter);
        let varies = value.contains(|ch: char| ch.is_ascii_digit() || matches!(ch, '/' | '@'));
        let is_code = value.trim_end_matches([':', '.']).len() <= 3
            && CODE_WORDS.iter().any(|word| word.eq_ignore_ascii_case(before));
        if value.contains(char::is_alphanumeric) {
            before = value.trim_end_matches(':');
        }

        if varies && !is_code {
            pattern.push('*');
            pattern.push_str(&part[value.len()..]);
        } else if part != " " || !pattern.ends_with(' ') {
            // The condition collapses runs of spaces.
            pattern.push_str(part);
        }

        if pattern.len() >= PATTERN_BYTES_MAX {
            pattern.truncate(pattern.floor_char_boundary(PATTERN_BYTES_MAX));
            break;
        }
    }
    pattern
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_first_level_in_line() {
        for (line, level) in [
            ("2026-03-01 10:00:00,123 [main] ERROR db: no answer", Level::Error),
            ("INFO going on after an error", Level::Info),
            (r#"{"msg":"an error is ignored","level": "warn"}"#, Level::Warn),
            ("err=nil level=debug", Level::Debug),
            ("KeyError: 'id'", Level::Error),
            ("Caused by: java.io.IOException: Broken pipe", Level::Error),
            ("thread 'main' panicked at src/main.rs:2:5", Level::Error),
            ("E1225 10:00:00.1 sync failed", Level::Error),
            ("finished with no error", Level::Info),
            ("done with 0 errors, and no terror", Level::Info),
        ] {
            assert_eq!(Level::guess(line).unwrap_or(Level::Info), level, "{line}");
        }
    }

    #[test]
    fn pattern_ignores_numbers_ids_and_paths() {
        let one = pattern("10:00:01 ERROR  cannot read '/in/a.csv' (id=3f2a-abcd, try 1)");
        assert_eq!(one, "* ERROR cannot read '*' (id=*, try *)");
        assert_eq!(one, pattern("23:59:00 ERROR cannot read '/in/old/b.csv' (id=beef-77aa, try 12)"));
        assert_eq!(
            pattern(r#"{"pod":"abc","msg":"row 7 failed", "status": 503}"#),
            r#""msg":"row * failed", "status": 503}"#
        );
        assert_ne!(pattern("failed(exit code 1)"), pattern("failed(exit code 137)"));
        assert_ne!(pattern("KeyError: 'id'"), pattern("KeyError: 'name'"));
    }
}
