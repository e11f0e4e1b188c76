//! What somebody searches for, such as `level:error "connection reset" -retry job:etl-* since:2h`.

mod parse;

use std::cell::LazyCell;
use std::ops::Range;

use serde::{Deserialize, Serialize};

pub use parse::Error;

use crate::line::{Field, Line};
use crate::text;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Query {
    /// All of them must hold.
    pub clauses: Vec<Clause>,
    pub time_ms: Range<u64>,
}

/// Holds if one of its terms matches. If it is negated, it holds if none does.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Clause {
    pub is_negated: bool,
    pub terms: Vec<Term>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Term {
    /// Folded words that follow each other, each behind a space. Without a space at the end, the last word may go on.
    Phrase(String),
    /// The value of a field. `*` stands for any characters.
    Field(Field, String),
}

impl Term {
    fn words(&self) -> impl Iterator<Item = &str> {
        match self {
            Term::Phrase(words) => words.split_whitespace(),
            Term::Field(..) => "".split_whitespace(),
        }
    }
}

impl Query {
    /// Finds only lines with one of these values, whatever else the query says.
    pub fn require<'a>(&mut self, field: Field, values: impl IntoIterator<Item = &'a str>) {
        let terms = values.into_iter().map(|value| Term::Field(field, value.to_owned())).collect();
        self.clauses.push(Clause { is_negated: false, terms });
    }

    /// Finds no line with this value, whatever else the query says.
    pub fn exclude(&mut self, field: Field, value: &str) {
        self.clauses.push(Clause { is_negated: true, terms: vec![Term::Field(field, value.to_owned())] });
    }

    /// The words that the query asks for.
    pub fn words(&self) -> impl Iterator<Item = &str> {
        let wanted = self.clauses.iter().filter(|clause| !clause.is_negated).flat_map(|clause| &clause.terms);
        wanted.flat_map(Term::words)
    }

    pub fn matches(&self, line: &Line<'_>) -> bool {
        let words = LazyCell::new(|| text::folded(&line.text));
        let matches = |term: &Term| match term {
            Term::Phrase(phrase) => words.contains(phrase),
            Term::Field(field, pattern) => line.value(*field).is_some_and(|value| fits(pattern, &value)),
        };
        self.time_ms.contains(&line.piece.time_ms)
            && self.clauses.iter().all(|clause| clause.terms.iter().any(matches) != clause.is_negated)
    }

    /// False if no line with this value can match.
    pub fn allows(&self, field: Field, value: &str) -> bool {
        let may_match =
            |term: &Term| !matches!(term, Term::Field(of, pattern) if *of == field && !fits(pattern, value));
        self.clauses.iter().all(|clause| clause.is_negated || clause.terms.iter().any(may_match))
    }
}

fn fits(pattern: &str, value: &str) -> bool {
    let Some((first, rest)) = pattern.split_once('*') else { return pattern == value };
    let (middle, last) = rest.rsplit_once('*').unwrap_or(("", rest));
    let inner = value.strip_prefix(first).and_then(|value| value.strip_suffix(last));
    inner
        .and_then(|inner| middle.split('*').try_fold(inner, |left, part| Some(left.split_once(part)?.1)))
        .is_some()
}
