//! Parses the queries with which users search logs.
//!
//! ```text
//! job:acme/orders timeout OR "connection refused" -retry* since:2h
//! ```
//!
//! The text is split into *parts* at whitespace outside quotes. A part is a word, a quoted phrase or a
//! `field:value` filter. Parts joined by `OR` form one *clause*, and any other part is a clause by itself,
//! which a leading `-` negates. A line must satisfy all clauses. There is no nesting. `since:` and `until:`
//! are not clauses, and set the time range of the whole query.

use jiff::tz::TimeZone;
use jiff::{Span, SpanRelativeTo, Timestamp, civil};

use super::{Clause, Query, Term};
use crate::line::{FIELDS, Field};
use crate::text;

const TEXT_BYTES_MAX: usize = 1024;
/// The maximum number of words in a query. Each word of a phrase requires a scan of its positions in the
/// index.
const WORDS_MAX: usize = 40;
/// The tolerated clock skew of a client.
const CLOCK_SKEW_MS: u64 = 60_000;

/// A query syntax error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error(
        "a query is limited to {TEXT_BYTES_MAX} bytes and {WORDS_MAX} words; search for a shorter \
            part of the text"
    )]
    TooLong,
    #[error("unmatched `\"`; a phrase needs both an opening and a closing quote")]
    OpenQuote,
    #[error(
        "unknown field `{0}`; use {names}, since or until, or put the text in quotes",
        names = FIELDS.map(|(_, name)| name).join(", ")
    )]
    UnknownField(String),
    #[error("`{0}:` needs a value directly after the colon; to search for the word, remove the `:`")]
    NoValue(String),
    #[error("unknown {name} `{value}`; expected one of {}", known.join(", "))]
    UnknownValue { name: String, value: String, known: &'static [&'static str] },
    #[error(
        "invalid time `{0}`; use a duration such as `2h` or `7d`, a date such as `2026-12-01`, or \
         `2026-12-01T02:00:00Z`"
    )]
    Time(String),
    #[error("`since:` must be earlier than `until:`")]
    EmptyTime,
    #[error("`since:` and `until:` apply to the whole query and cannot be combined with `-` or `OR`")]
    TimeInClause,
    #[error("only letters and digits are searchable, and `{0}` contains none")]
    NoWords(String),
    #[error("misplaced `*` in `{0}`; a wildcard is allowed only at the end of a word")]
    Star(String),
    #[error("`OR` must be between two non-negated terms, as in `timeout OR refused`")]
    Or,
    #[error("`NOT` is not supported; use `-word` to exclude lines")]
    Not,
    #[error(
        "the qualified name `{0}` is not allowed here; use separate `tenant:` and `job:` filters, or \
            `task:` and `index:` filters"
    )]
    TwoNames(String),
    #[error(
        "parentheses do not group terms: `OR` joins only its two neighbors; for phrases, use `\"a \
         b\" OR \"c d\"`"
    )]
    Brackets,
    #[error(
        "`since:` is in the future; times default to UTC, so include your UTC offset, as in \
            `2026-12-01T08:00+01:00`"
    )]
    Future,
}

impl Query {
    /// Parses a query. Durations are relative to `now_ms`.
    ///
    /// # Errors
    /// Returns the first syntax error.
    pub fn parse(text: &str, now_ms: u64) -> Result<Query, Error> {
        let mut query = Query { clauses: Vec::new(), time_ms: 0..u64::MAX };
        let parts = parts(text)?;
        for alternatives in parts.chunk_by(|one, next| *one == "OR" || *next == "OR") {
            match *alternatives {
                ["AND" | "*"] => {}
                [part] if part.starts_with("since:") => query.time_ms.start = time(part, now_ms)?,
                [part] if part.starts_with("until:") => query.time_ms.end = time(part, now_ms)?,
                [part] if qualified_name(part).is_some() => {
                    for (field, value) in qualified_name(part).into_iter().flatten() {
                        query.require(field, [value]);
                    }
                }
                _ => query.clauses.push(clause(alternatives)?),
            }
        }

        // Users paste whole messages, so punctuation between words is ignored.
        let had_clauses = !query.clauses.is_empty();
        query.clauses.retain(|clause| !clause.terms.is_empty());
        if had_clauses && query.clauses.is_empty() {
            return Err(Error::NoWords(text.trim().to_owned()));
        }

        let words = query.clauses.iter().flat_map(|clause| &clause.terms).flat_map(Term::words);
        if words.count() > WORDS_MAX {
            return Err(Error::TooLong);
        }
        if query.time_ms.start > now_ms.saturating_add(CLOCK_SKEW_MS) {
            return Err(Error::Future);
        }
        if query.time_ms.is_empty() { Err(Error::EmptyTime) } else { Ok(query) }
    }
}

/// Splits at whitespace outside quotes.
fn parts(text: &str) -> Result<Vec<&str>, Error> {
    if text.len() > TEXT_BYTES_MAX {
        return Err(Error::TooLong);
    }

    let mut is_quoted = false;
    let parts = text.split(|ch: char| {
        is_quoted ^= ch == '"';
        ch.is_whitespace() && !is_quoted
    });
    let parts = parts.filter(|part| !part.is_empty()).collect();
    if is_quoted { Err(Error::OpenQuote) } else { Ok(parts) }
}

/// Splits a qualified name, as in `job:acme/orders` or `task:load[3]`, into two fields.
fn qualified_name(part: &str) -> Option<[(Field, &str); 2]> {
    if part.contains([',', '"']) {
        return None;
    }

    match part.split_once(':')? {
        ("job", name) => {
            let (tenant, job) = name.split_once('/')?;
            Some([(Field::Tenant, tenant), (Field::Job, job)])
        }
        ("task", name) => {
            let (task, index) = name.strip_suffix(']')?.split_once('[')?;
            Some([(Field::Task, task), (Field::Index, index)])
        }
        _ => None,
    }
}

/// Parses a single term, or several joined by `OR`.
fn clause(alternatives: &[&str]) -> Result<Clause, Error> {
    // Reject attempts at grouping, as in `(a b) OR c` and `-(a b)`, which would silently mean something else.
    let unpaired = |part: &str, inner, outer| {
        !part.contains('"') && part.matches(inner).count() > part.matches(outer).count()
    };
    let is_group = |pair: &[&str]| {
        (pair[1] == "OR" && unpaired(pair[0], ')', '(')) || (pair[0] == "OR" && unpaired(pair[1], '(', ')'))
    };
    if alternatives.windows(2).any(is_group) || alternatives.iter().any(|part| part.starts_with("-(")) {
        return Err(Error::Brackets);
    }

    let mut clause = Clause { is_negated: false, terms: Vec::new() };
    for side in alternatives.split(|part| *part == "OR") {
        let [part] = *side else { return Err(Error::Or) };
        // `--force` is a command-line flag to search for, not a negation.
        let negated = part.strip_prefix('-').filter(|rest| !rest.starts_with('-'));
        clause.is_negated = negated.is_some();
        if clause.is_negated && alternatives.len() > 1 {
            return Err(Error::Or);
        }
        clause.terms.extend(terms(negated.unwrap_or(part))?);
    }
    Ok(clause)
}

/// Parses one part into alternatives. `level:error,warn` gives two terms, and mere punctuation gives none.
fn terms(part: &str) -> Result<Vec<Term>, Error> {
    // Parentheses are redundant, because `OR` has the highest precedence.
    if let Some((name, values)) = part.trim_matches(['(', ')']).split_once(':') {
        if let Some((field, _)) = FIELDS.into_iter().find(|(_, known)| *known == name) {
            return values.trim_matches('"').split(',').map(|value| field_term(field, name, value)).collect();
        }
        if matches!(name, "since" | "until") {
            return Err(Error::TimeInClause);
        }

        // Report what looks like a misspelled filter, such as `jbo:orders`. In contrast, `error:`, `db:5432`
        // and `https://host` are plain text.
        let is_name = !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_lowercase());
        if is_name && values.starts_with(char::is_alphanumeric) && values.contains(char::is_alphabetic) {
            return Err(Error::UnknownField(name.to_owned()));
        }
    }

    if part == "NOT" {
        return Err(Error::Not);
    }

    // Folding normalizes the words and surrounds each with spaces, so a single space means that there are no
    // words.
    let mut phrase = text::folded(part);
    if phrase == " " {
        return Ok(Vec::new());
    }

    let stem = part.trim_end_matches('*');
    if stem.contains('*') && !stem.contains('"') {
        return Err(Error::Star(part.to_owned()));
    }
    if stem.len() < part.len() {
        // Without its final space, the phrase also matches longer words.
        phrase.pop();
    }
    Ok(vec![Term::Phrase(phrase)])
}

fn field_term(field: Field, name: &str, value: &str) -> Result<Term, Error> {
    if value.is_empty() {
        return Err(Error::NoValue(name.to_owned()));
    }
    if value.contains(['/', '[']) {
        return Err(Error::TwoNames(value.to_owned()));
    }

    let one_of =
        |known: &'static [&'static str]| match known.iter().find(|word| word.eq_ignore_ascii_case(value)) {
            Some(word) => Ok((*word).to_owned()),
            None => Err(Error::UnknownValue { name: name.to_owned(), value: value.to_owned(), known }),
        };

    let value = match field {
        Field::Kind => one_of(&["log", "event", "error", "audit"])?,
        Field::Level => one_of(&["error", "warn", "info", "debug"])?,
        Field::Stream => one_of(&["stdout", "stderr"])?,
        // Users usually identify a run by a prefix of its ID.
        Field::Run => format!("{value}*"),
        Field::Tenant
        | Field::TenantId
        | Field::Job
        | Field::Task
        | Field::Index
        | Field::Attempt
        | Field::Node
        | Field::Group => value.to_owned(),
    };
    Ok(Term::Field(field, value))
}

/// Parses the value of `since:` or `until:`. Dates and times without an offset are in UTC.
fn time(part: &str, now_ms: u64) -> Result<u64, Error> {
    let text = part.split_once(':').unwrap_or_default().1.trim_matches('"');
    relative_time(text, now_ms).or_else(|| absolute_time(text)).ok_or_else(|| Error::Time(text.to_owned()))
}

/// Parses a duration such as `2h`, and returns the time that long before `now_ms`.
fn relative_time(text: &str, now_ms: u64) -> Option<u64> {
    let span: Span = text.parse().ok()?;
    let duration = span.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?;
    let ago_ms = u64::try_from(duration.as_millis()).ok()?;
    Some(now_ms.saturating_sub(ago_ms))
}

fn absolute_time(text: &str) -> Option<u64> {
    let timestamp = match text.parse::<Timestamp>() {
        Ok(timestamp) => timestamp,
        Err(_) => {
            let without_offset: civil::DateTime = text.parse().ok()?;
            without_offset.to_zoned_datetime(TimeZone::UTC).ok()?.timestamp()
        }
    };
    u64::try_from(timestamp.as_millisecond()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chunk::{Chunk, Fragment, Source};
    use crate::line::LogLine;

    const HOUR_MS: u64 = 3_600_000;

    fn finds(query: &str) -> bool {
        let source = Source {
            job: "etl-orders".into(),
            run: "3kd9aa".into(),
            task: "load".into(),
            index: Some(3),
            ..Source::default()
        };
        let text = b"ERROR: Connection reset - db:5432 /in/part-0017.csv --force".to_vec();
        let chunk =
            Chunk { fragments: vec![Fragment { source, text, time_ms: 9 * HOUR_MS, ..Fragment::default() }] };
        Query::parse(query, 10 * HOUR_MS).unwrap().matches(&LogLine::nth("acme", &chunk, 0).unwrap())
    }

    #[test]
    fn each_operator_matches_and_rejects() {
        for (hit, miss) in [
            (r#"level:error "connection reset" job:etl-* since:2h"#, "since:30m"),
            ("reset AND connection", r#""reset connection""#),
            ("conn*", "conn"),
            ("/in/part-00*", "part-01*"),
            ("error: reset - db:5432 --force", "db:5433"),
            ("-retry", r#"-"connection reset""#),
            ("(timeout OR reset)", "timeout OR refused reset"),
            ("level:warn,ERROR", "-level:warn,error"),
            ("job:e*-*ers tenant:acme", "job:etl-orders*s"),
            ("job:acme/etl-*", "job:other/etl-*"),
            ("task:load[3]", "task:load[4]"),
            ("run:3kd", "run:kd9"),
            ("-node:*", "stream:stderr"),
            ("since:1970-01-01 until:1970-01-01T09:01", "until:1970-01-01T10:00+01:00"),
        ] {
            assert!(finds(hit), "{hit}");
            assert!(!finds(miss), "{miss}");
        }
    }

    #[test]
    fn errors_include_a_remedy() {
        for (query, part) in [
            ("levl:error", "use kind, level, "),
            ("level:bad", "expected one of error, warn"),
            ("job: etl", "needs a value"),
            ("\"open", "unmatched"),
            ("since:yesterday", "such as `2h`"),
            ("since:1h until:2h", "earlier"),
            ("-since:1h", "whole query"),
            ("a OR", "between two"),
            ("a OR -b", "between two"),
            ("*error", "end of a word"),
            (&"a.".repeat(41), "40 words"),
            ("(a b) OR (c d)", "do not group"),
            ("-job:acme/etl", "`tenant:` and `job:`"),
            ("since:1970-01-01T11:00", "UTC"),
            ("!!!", "letters and digits"),
        ] {
            let message = Query::parse(query, 10 * HOUR_MS).unwrap_err().to_string();
            assert!(message.contains(part), "{query}: {message}");
        }
    }

    #[test]
    fn hostile_queries_are_safe() {
        let chunk = Chunk { fragments: vec![Fragment { text: b"reset".to_vec(), ..Fragment::default() }] };
        let line = LogLine::nth("acme", &chunk, 0).unwrap();
        let valid = [r#"level:error "a b" -c job:e*-* (d OR e) task:load[3]"#, "since:2h until:2026-12-01"];
        berth_fuzz::check_parser(&valid, |text| {
            Query::parse(text, 10 * HOUR_MS).map(|query| query.matches(&line)).is_ok()
        });
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_input_never_panics(text in r#"(OR|since:|job:|[-"*,:() 9dwé连]){0,20}"#) {
            let _ = Query::parse(&text, 0);
        }
    }
}
