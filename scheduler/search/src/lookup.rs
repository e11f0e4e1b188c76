//! Answers a question from the index. The same lines match as with [`berth_logstore::query::Query::matches`].

use std::time::Instant;

use berth_logstore::index::{Answer, Question};
use berth_logstore::query::{Clause, Term};
use tantivy::query::{
    EnableScoring, PhraseQuery, Query, RegexPhraseQuery, RegexQuery, TermQuery, Weight,
    wildcard_query_to_regex_str,
};
use tantivy::schema::{Field, IndexRecordOption};
use tantivy::{DocId, DocSet, Result, SegmentReader, TERMINATED};

use crate::schema::Fields;
use crate::snapshot::Snapshot;

/// After so many lines, a search counts no older segments. Nobody waits for the exact number of millions.
const COUNTED_MAX: u64 = 500_000;

pub(crate) fn answer(snapshot: &Snapshot, question: &Question) -> Result<Answer> {
    let (mut tally, wanted) = (question.tally.clone(), &question.query.time_ms);
    let deadline = Instant::now() + question.patience;
    let clauses = question.query.clauses.iter().map(|clause| Prepared::new(clause, &snapshot.fields));
    let clauses = clauses.collect::<Result<Vec<_>>>()?;
    for segment in &snapshot.segments {
        let (times, newest_ms) = (segment.times(), segment.times().max_value());
        if newest_ms < wanted.start || times.min_value() >= wanted.end {
            continue;
        }
        let has_enough = tally.lines >= COUNTED_MAX && !tally.wants(newest_ms);
        let lines = if has_enough { None } else { matching(&clauses, &segment.reader, deadline)? };
        let Some(lines) = lines else {
            tally.skip(newest_ms);
            break;
        };
        for line in lines.into_iter().rev().filter(|line| !segment.reader.is_deleted(*line)) {
            if let Some(time_ms) = times.first(line).filter(|time_ms| wanted.contains(time_ms)) {
                segment.count(line, time_ms, &mut tally);
            }
        }
    }
    Ok(Answer { tally, covered: snapshot.covered.clone() })
}

/// A clause whose terms can be looked up in any segment.
struct Prepared {
    is_negated: bool,
    terms: Vec<Box<dyn Weight>>,
}

impl Prepared {
    fn new(clause: &Clause, fields: &Fields) -> Result<Prepared> {
        let terms = clause.terms.iter().map(|term| {
            let lookup = match term {
                Term::Field(field, pattern) => value(fields.of(*field), pattern),
                Term::Phrase(words) if words.ends_with(' ') => phrase(fields.words, words),
                Term::Phrase(words) => phrase(fields.words, &format!("{words}*")),
            };
            lookup?.weight(EnableScoring::disabled_from_schema(&fields.schema))
        });
        Ok(Prepared { is_negated: clause.is_negated, terms: terms.collect::<Result<_>>()? })
    }
}

/// The lines of a segment for which all clauses hold, in their order. The rarest clause names them, and the others test them.
/// `None` if the deadline passes.
///
/// `BooleanQuery` would do this, but in tantivy 0.27 it breaks an assertion when it leaves out a phrase.
fn matching(clauses: &[Prepared], segment: &SegmentReader, deadline: Instant) -> Result<Option<Vec<DocId>>> {
    let mut watch = Watch { deadline, steps: 0, is_late: Instant::now() >= deadline };
    let mut open = Vec::new();
    for Prepared { is_negated, terms } in clauses {
        open.push((
            *is_negated,
            terms.iter().map(|term| term.scorer(segment, 1.0)).collect::<Result<Vec<_>>>()?,
        ));
    }
    open.sort_by_key(|(is_negated, terms)| (*is_negated, terms.iter().map(DocSet::cost).sum::<u64>()));
    let (mut open, mut lines) = (open.into_iter().peekable(), Vec::new());
    match open.next_if(|(is_negated, _)| !is_negated) {
        Some((_, terms)) => {
            for mut term in terms {
                while term.doc() != TERMINATED && watch.has_time() {
                    lines.push(term.doc());
                    term.advance();
                }
                lines.sort();
                lines.dedup();
            }
        }
        None => lines.extend(0..segment.max_doc()),
    }
    for (is_negated, mut terms) in open {
        lines.retain(|&line| {
            watch.has_time()
                && terms
                    .iter_mut()
                    .any(|term| term.doc() == line || (term.doc() < line && term.seek(line) == line))
                    != is_negated
        });
    }
    Ok((!watch.is_late).then_some(lines))
}

/// Reads the clock only now and then, because most steps take less time than that.
struct Watch {
    deadline: Instant,
    steps: u64,
    is_late: bool,
}

impl Watch {
    fn has_time(&mut self) -> bool {
        self.steps += 1;
        self.is_late |= self.steps.is_multiple_of(64) && Instant::now() >= self.deadline;
        !self.is_late
    }
}

fn value(field: Field, pattern: &str) -> Result<Box<dyn Query>> {
    Ok(match pattern.contains('*') {
        true => Box::new(RegexQuery::from_pattern(&wildcard_query_to_regex_str(pattern), field)?),
        false => {
            Box::new(TermQuery::new(tantivy::Term::from_field_text(field, pattern), IndexRecordOption::Basic))
        }
    })
}

fn phrase(field: Field, text: &str) -> Result<Box<dyn Query>> {
    let words = text.split_whitespace();
    Ok(if words.clone().count() < 2 {
        value(field, text.trim())?
    } else if text.ends_with('*') {
        Box::new(RegexPhraseQuery::new(field, words.map(wildcard_query_to_regex_str).collect()))
    } else {
        Box::new(PhraseQuery::new(words.map(|word| tantivy::Term::from_field_text(field, word)).collect()))
    })
}
