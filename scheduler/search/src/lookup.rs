//! Evaluates a query against the index. It matches the same lines as
//! [`berth_logstore::query::Query::matches`].
//!
//! The Tantivy index has one document per log line. A line matches if it satisfies all *clauses* of the
//! query. It satisfies a clause if it has any of the clause's *terms*, or none of them if the clause is
//! negated.
//!
//! A search counts the matches, and keeps the newest as its *hits*. It visits the index segments newest
//! first, so if it stops early, a single timestamp tells the caller up to when lines may be missing.

use std::time::Instant;

use berth_logstore::index::{IndexRequest, IndexResponse};
use berth_logstore::query::{Clause, Term};
use tantivy::query::{
    EnableScoring, PhraseQuery, Query, RegexPhraseQuery, RegexQuery, TermQuery, Weight,
    wildcard_query_to_regex_str,
};
use tantivy::schema::{Field, IndexRecordOption};
use tantivy::{DocId, DocSet, Result, SegmentReader, TERMINATED};

use crate::schema::Fields;
use crate::snapshot::Snapshot;

/// Once a search has found this many matches, it stops counting matches in older index segments. An exact
/// total is not worth the latency.
const COUNTED_MAX: u64 = 500_000;

pub(crate) fn search(snapshot: &Snapshot, request: &IndexRequest) -> Result<IndexResponse> {
    let mut results = request.results.clone();
    let time_range = &request.query.time_ms;
    let deadline = Instant::now() + request.timeout;
    let clauses = request.query.clauses.iter().map(|clause| PreparedClause::new(clause, &snapshot.fields));
    let clauses = clauses.collect::<Result<Vec<_>>>()?;

    for segment in &snapshot.segments {
        let times = segment.times();
        let newest_ms = segment.times().max_value();
        if newest_ms < time_range.start || times.min_value() >= time_range.end {
            continue;
        }

        // Stop if enough matches are counted and this segment is too old to supply a hit, or if time runs
        // out.
        let has_enough = results.lines >= COUNTED_MAX && !results.could_be_hit(newest_ms);
        let lines = if has_enough { None } else { matching(&clauses, &segment.reader, deadline)? };
        let Some(lines) = lines else {
            results.skip(newest_ms);
            break;
        };

        for line in lines.into_iter().rev().filter(|line| !segment.reader.is_deleted(*line)) {
            if let Some(time_ms) = times.first(line)
                && time_range.contains(&time_ms)
            {
                segment.count(line, time_ms, &mut results);
            }
        }
    }

    Ok(IndexResponse { results, covered: snapshot.covered.clone() })
}

/// A clause compiled for evaluation against any index segment.
struct PreparedClause {
    is_negated: bool,
    terms: Vec<Box<dyn Weight>>,
}

impl PreparedClause {
    fn new(clause: &Clause, fields: &Fields) -> Result<PreparedClause> {
        let terms = clause.terms.iter().map(|term| {
            let lookup = match term {
                Term::Field(field, pattern) => value_query(fields.of(*field), pattern),
                // A trailing space marks the last word as complete. Without it, that word is a prefix.
                Term::Phrase(words) if words.ends_with(' ') => phrase_query(fields.words, words),
                Term::Phrase(words) => phrase_query(fields.words, &format!("{words}*")),
            };
            lookup?.weight(EnableScoring::disabled_from_schema(&fields.schema))
        });
        Ok(PreparedClause { is_negated: clause.is_negated, terms: terms.collect::<Result<_>>()? })
    }
}

/// Returns the lines of an index segment that match all clauses, in order, or `None` if the deadline passes.
/// The most selective clause produces the candidates, and the others filter them.
///
/// `BooleanQuery` would do the same, but in tantivy 0.27 it fails an assertion when it excludes a phrase.
fn matching(
    clauses: &[PreparedClause],
    segment: &SegmentReader,
    deadline: Instant,
) -> Result<Option<Vec<DocId>>> {
    let mut check = DeadlineCheck { deadline, steps: 0, is_expired: Instant::now() >= deadline };
    let mut scorers = Vec::new();
    for PreparedClause { is_negated, terms } in clauses {
        let terms = terms.iter().map(|term| term.scorer(segment, 1.0)).collect::<Result<Vec<_>>>()?;
        scorers.push((*is_negated, terms));
    }

    // Take the candidates from the cheapest clause that is not negated, which sorts first. If all clauses are
    // negated, every line is a candidate.
    scorers.sort_by_key(|(is_negated, terms)| (*is_negated, terms.iter().map(DocSet::cost).sum::<u64>()));
    let mut scorers = scorers.into_iter().peekable();
    let mut lines = Vec::new();
    match scorers.next_if(|(is_negated, _)| !is_negated) {
        Some((_, terms)) => {
            for mut term in terms {
                while term.doc() != TERMINATED && check.has_time() {
                    lines.push(term.doc());
                    term.advance();
                }
                lines.sort();
                lines.dedup();
            }
        }
        None => lines.extend(0..segment.max_doc()),
    }

    for (is_negated, mut terms) in scorers {
        lines.retain(|&line| {
            if !check.has_time() {
                return false;
            }

            // A scorer can only seek forward.
            let has_term = terms
                .iter_mut()
                .any(|term| term.doc() == line || (term.doc() < line && term.seek(line) == line));
            has_term != is_negated
        });
    }

    Ok((!check.is_expired).then_some(lines))
}

/// A deadline check that reads the clock only every 64 steps, because most steps are cheaper than a clock
/// read.
struct DeadlineCheck {
    deadline: Instant,
    steps: u64,
    is_expired: bool,
}

impl DeadlineCheck {
    fn has_time(&mut self) -> bool {
        self.steps += 1;
        self.is_expired |= self.steps.is_multiple_of(64) && Instant::now() >= self.deadline;
        !self.is_expired
    }
}

fn value_query(field: Field, pattern: &str) -> Result<Box<dyn Query>> {
    if pattern.contains('*') {
        let regex = wildcard_query_to_regex_str(pattern);
        return Ok(Box::new(RegexQuery::from_pattern(&regex, field)?));
    }

    let term = tantivy::Term::from_field_text(field, pattern);
    Ok(Box::new(TermQuery::new(term, IndexRecordOption::Basic)))
}

fn phrase_query(field: Field, text: &str) -> Result<Box<dyn Query>> {
    let words = text.split_whitespace();
    // A phrase query needs at least two terms.
    if words.clone().count() < 2 {
        return value_query(field, text.trim());
    }

    if text.ends_with('*') {
        let patterns = words.map(wildcard_query_to_regex_str).collect();
        return Ok(Box::new(RegexPhraseQuery::new(field, patterns)));
    }

    let terms = words.map(|word| tantivy::Term::from_field_text(field, word)).collect();
    Ok(Box::new(PhraseQuery::new(terms)))
}
