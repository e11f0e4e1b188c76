//! A job's history in two tiers: one record for each of its newest dates, and run-length encoded spans for the rest
//! (`docs/design/schedules.md#outcomes-of-dates`).
//!
//! ```text
//!   outcome_spans                                        outcomes
//!   [1 Jan, every 1h .. 3 Mar] [3 Mar] [3 Mar .. 9 Jun]  9 Jun 13:00, 9 Jun 14:00, ...
//!    succeeded                  failed  succeeded
//! ```
//!
//! A span names each of its dates exactly, so nothing is lost but the IDs of finished runs. Spans do not overlap. Only a
//! job with too many of them forgets the oldest, and never one that unfinished work may need.

use std::iter::Peekable;
use std::ops::RangeInclusive;

use berth_types::id::{JobHandle, TaskHandle};
use berth_types::model::{Outcome, OutcomeKind, OutcomeSpan};
use berth_types::time::{Millis, Timestamp};

use super::{DAY_MARGIN, DateStatus, date_sources, jobs_waiting_for, open_dates, status_of};
use crate::runs::{ALL_DATES, tables};
use crate::store::Change;
use crate::{State, store};

/// Number of outcomes that a job retains even if its tenant has used up its share of memory.
pub(in crate::runs) const OUTCOMES_MIN: usize = 2;
/// The same for spans.
const SPANS_MIN: usize = 16;

/// A span with its last date.
#[derive(Debug, Clone)]
struct Span {
    last: Timestamp,
    record: OutcomeSpan,
}

/// Returns the dates of a span that lie in a range.
fn dates_of(
    last: Timestamp,
    span: &OutcomeSpan,
    range: &RangeInclusive<Timestamp>,
) -> impl DoubleEndedIterator<Item = Timestamp> + use<> {
    let (first, step) = (span.first, span.step.0.max(1));
    let from = range.start().since(first).0.div_ceil(step);
    let until = if *range.end() < first { 0 } else { last.min(*range.end()).since(first).0 / step + 1 };
    (from..until).map(move |position| first + Millis(position * step))
}

/// Merges two sequences of dates that are both in the order of `precedes`.
fn merge<'a>(
    one: impl Iterator<Item = (Timestamp, &'a Outcome)>,
    other: impl Iterator<Item = (Timestamp, &'a Outcome)>,
    precedes: fn(&Timestamp, &Timestamp) -> bool,
) -> impl Iterator<Item = (Timestamp, &'a Outcome)> {
    let (mut one, mut other): (Peekable<_>, Peekable<_>) = (one.peekable(), other.peekable());
    std::iter::from_fn(move || match (one.peek(), other.peek()) {
        (Some((date, _)), Some((other_date, _))) if precedes(other_date, date) => other.next(),
        (Some(_), _) => one.next(),
        (None, _) => other.next(),
    })
}

impl State {
    /// Returns the outcome that stands for a date.
    pub fn outcome(&self, job: JobHandle, date: Timestamp) -> Option<&Outcome> {
        self.tables.outcomes().get(&(job, date)).or_else(|| {
            let (last, span) = span_around(self, job, date)?;
            dates_of(last, span, &(date..=date)).next().map(|_| &span.outcome)
        })
    }

    /// Returns true if a date may have had an outcome that the job no longer retains.
    pub fn has_forgotten(&self, job: JobHandle, date: Timestamp) -> bool {
        Some(date) <= self.job(job).evicted_until && self.outcome(job, date).is_none()
    }

    /// Returns a job's outcomes in a range, oldest first.
    pub fn outcomes_in(
        &self,
        job: JobHandle,
        range: RangeInclusive<Timestamp>,
    ) -> impl Iterator<Item = (Timestamp, &Outcome)> {
        let spans = spans_in(self, job, &range);
        let newest = newest_in(self, job, &range);
        let older = spans
            .flat_map(move |(last, span)| dates_of(last, span, &range).map(|date| (date, &span.outcome)));
        merge(newest, older, Timestamp::lt)
    }

    /// Like [`State::outcomes_in`], newest first.
    pub fn outcomes_back_from(
        &self,
        job: JobHandle,
        range: RangeInclusive<Timestamp>,
    ) -> impl Iterator<Item = (Timestamp, &Outcome)> {
        let spans = spans_in(self, job, &range).rev();
        let newest = newest_in(self, job, &range).rev();
        let older = spans.flat_map(move |(last, span)| {
            dates_of(last, span, &range).rev().map(|date| (date, &span.outcome))
        });
        merge(newest, older, Timestamp::gt)
    }

    /// Returns the dates in a range whose outcomes are selected, in no particular order. It passes over a span in one step,
    /// and adds the number of records to `reads`.
    pub fn dates_with_outcome(
        &self,
        job: JobHandle,
        range: RangeInclusive<Timestamp>,
        is_selected: fn(&Outcome) -> bool,
        max: usize,
        reads: &mut usize,
    ) -> Vec<Timestamp> {
        let spans = spans_in(self, job, &range)
            .inspect(|_| *reads += 1)
            .filter(|(_, span)| is_selected(&span.outcome));
        let mut dates = Vec::from_iter(spans.flat_map(|(last, span)| dates_of(last, span, &range)).take(max));

        let newest =
            newest_in(self, job, &range).inspect(|_| *reads += 1).filter(|(_, outcome)| is_selected(outcome));
        dates.extend(newest.map(|(date, _)| date).take(max - dates.len()));
        dates
    }
}

fn newest_in<'a>(
    state: &'a State,
    job: JobHandle,
    range: &RangeInclusive<Timestamp>,
) -> impl DoubleEndedIterator<Item = (Timestamp, &'a Outcome)> + use<'a> {
    let keys = (!range.is_empty()).then(|| (job, *range.start())..=(job, *range.end()));
    let outcomes = keys.map(|keys| state.tables.outcomes().range(keys));
    outcomes.into_iter().flatten().map(|((_, date), outcome)| (*date, outcome))
}

/// Returns the spans that overlap a range, each with its last date.
fn spans_in<'a>(
    state: &'a State,
    job: JobHandle,
    range: &RangeInclusive<Timestamp>,
) -> impl DoubleEndedIterator<Item = (Timestamp, &'a OutcomeSpan)> + use<'a> {
    let has_spans = !range.is_empty() && state.index.span_counts().get(job) > 0;
    let spans = has_spans.then(|| {
        let end = span_around(state, job, *range.end()).map_or(*range.end(), |(last, _)| last);
        state.tables.outcome_spans().range((job, *range.start())..=(job, end))
    });
    spans.into_iter().flatten().map(|((_, last), span)| (*last, span))
}

/// Returns the span between whose ends a date lies.
fn span_around(state: &State, job: JobHandle, date: Timestamp) -> Option<(Timestamp, &OutcomeSpan)> {
    let spans = state.tables.outcome_spans();
    if spans.is_empty() {
        return None;
    }

    let (&(owner, last), span) = spans.get_next(&(job, date))?;
    (owner == job && span.first <= date).then_some((last, span))
}

/// Returns the newest date that a job has in a span.
pub(in crate::runs) fn last_folded_date(state: &State, job: JobHandle) -> Option<Timestamp> {
    spans_in(state, job, &ALL_DATES).next_back().map(|(last, _)| last)
}

/// Divides the span around a date into the parts before and after it. Returns the date's outcome if it was in the span.
fn cut_out(cx: &mut Change<'_>, job: JobHandle, date: Timestamp) -> Option<Outcome> {
    let (last, _) = span_around(cx.state, job, date)?;
    let span = tables::outcome_spans::remove(cx.state, &(job, last))?;

    for part in [Timestamp(0)..=date - Millis(1), date + Millis(1)..=Timestamp::MAX] {
        let mut dates = dates_of(last, &span, &part).filter(|other| *other != date);
        let Some(first) = dates.next() else { continue };
        let last = dates.next_back().unwrap_or(first);
        let step = if first == last { Millis(0) } else { span.step };
        tables::outcome_spans::insert(cx.state, (job, last), OutcomeSpan { first, step, ..span.clone() });
    }
    dates_of(last, &span, &(date..=date)).next().map(|_| span.outcome)
}

/// Gives a date a record of its own again if it is in a span, so that its outcome can be replaced. Returns true if it was.
pub(super) fn unfold(cx: &mut Change<'_>, job: JobHandle, date: Timestamp) -> bool {
    let is_folded = span_around(cx.state, job, date)
        .is_some_and(|(last, span)| dates_of(last, span, &(date..=date)).next().is_some());
    let Some(outcome) = is_folded.then(|| cut_out(cx, job, date)).flatten() else { return false };

    tables::outcomes::insert(cx.state, (job, date), outcome);
    count_record(cx, job, date, 1);
    true
}

/// Adds to the number of a job's records in `outcomes`.
pub(super) fn count_record(cx: &mut Change<'_>, job: JobHandle, date: Timestamp, change: isize) {
    let key = (job, Some(date) <= cx.state.job(job).evicted_until);
    let counts = &mut cx.state.index.runs.outcomes_of_job;
    let count = counts.entry(key).or_default();
    *count = count.strict_add_signed(change);
    if *count == 0 {
        counts.remove(&key);
    }
}

/// Moves a job's oldest records into spans if it has too many, and forgets the oldest span if it has too many of those.
pub(super) fn trim_history(cx: &mut Change<'_>, job: JobHandle) {
    let counts = cx.state.index.outcomes_of_job();
    let records: usize = [false, true].iter().filter_map(|is_old| counts.get(&(job, *is_old))).sum();
    if records <= OUTCOMES_MIN {
        return;
    }

    // A job can have far more from feature level 1. Folding two for each new one catches up.
    let has_memory = store::has_memory(cx.state, cx.state.job(job).tenant);
    let excess = records.saturating_sub(cx.state.limits.outcomes_per_job).clamp(usize::from(!has_memory), 2);
    for _ in 0..excess {
        fold_oldest(cx, job, has_memory);
        forget_oldest_span(cx, job, has_memory);
    }
}

fn is_followed(cx: &mut Change<'_>, job: JobHandle) -> bool {
    let mut reads = 0;
    let is_followed = cx.state.downstream_of(job).next().is_some()
        || !jobs_waiting_for(cx.state, job, &mut reads).is_empty();
    cx.spend_on_reads(reads);
    is_followed
}

fn fold_oldest(cx: &mut Change<'_>, job: JobHandle, has_memory: bool) {
    let Some((&(_, date), _)) = cx.state.tables.outcomes().get_next(&(job, Timestamp(0))) else { return };
    let mut outcome = tables::outcomes::remove(cx.state, &(job, date)).expect("the outcome was just found");
    count_record(cx, job, date, -1);

    if !matches!(status_of(cx.state, Some(&outcome)), DateStatus::Unfinished(_)) {
        // An ad hoc date says nothing about the job's dates, and only another job can wait for it.
        if outcome.ad_hoc && !is_followed(cx, job) {
            return;
        }
        if let OutcomeKind::Run(id) = &mut outcome.kind {
            *id = Outcome::EARLIER_RUN;
        }
    }

    cut_out(cx, job, date);
    let mut span = Span { last: date, record: OutcomeSpan { first: date, step: Millis(0), outcome } };
    while let Some(longer) = absorb_neighbor(cx, job, &span) {
        span = longer;
    }

    // Without memory, no run is created, but skips go on. As with missed times, the last one then stands for all.
    if !has_memory
        && matches!(span.record.outcome.kind, OutcomeKind::Skipped(_))
        && let Some((last, earlier)) = previous_span(cx.state, job, span.record.first)
        && earlier.outcome.kind == span.record.outcome.kind
    {
        tables::outcome_spans::remove(cx.state, &(job, last));
    }
    tables::outcome_spans::insert(cx.state, (job, span.last), span.record);
}

fn previous_span(state: &State, job: JobHandle, date: Timestamp) -> Option<(Timestamp, &OutcomeSpan)> {
    let ((_, last), span) =
        state.tables.outcome_spans().range((job, Timestamp(0))..(job, date)).next_back()?;
    Some((*last, span))
}

/// Removes the span before or after this one if the two can be one, and returns that.
fn absorb_neighbor(cx: &mut Change<'_>, job: JobHandle, span: &Span) -> Option<Span> {
    let owned = |(last, record): (Timestamp, &OutcomeSpan)| Span { last, record: record.clone() };
    let previous = previous_span(cx.state, job, span.record.first).map(owned);
    let next =
        cx.state.tables.outcome_spans().get_next(&(job, span.last)).filter(|((owner, _), _)| *owner == job);
    let next = next.map(|((_, last), record)| owned((*last, record)));

    let (absorbed, joined) = previous
        .and_then(|previous| Some((previous.last, join(&previous, span)?)))
        .or_else(|| next.and_then(|next| Some((next.last, join(span, &next)?))))?;
    tables::outcome_spans::remove(cx.state, &(job, absorbed));
    cx.spend_on_reads(1);
    Some(joined)
}

fn join(earlier: &Span, later: &Span) -> Option<Span> {
    let step = later.record.first.since(earlier.last);
    let is_even =
        [earlier, later].iter().all(|span| span.record.step == Millis(0) || span.record.step == step);
    (is_even && earlier.record.outcome == later.record.outcome)
        .then(|| Span { last: later.last, record: OutcomeSpan { step, ..earlier.record.clone() } })
}

fn forget_oldest_span(cx: &mut Change<'_>, job: JobHandle, has_memory: bool) {
    let limits = cx.state.limits;
    let count = usize::try_from(cx.state.index.span_counts().get(job)).unwrap_or(usize::MAX);
    let is_allowed = if has_memory {
        count <= limits.outcomes_per_job
            || (count <= limits.outcomes_per_upstream_job
                && (is_followed(cx, job) || !date_sources(cx.state, job).is_empty()))
    } else {
        count <= SPANS_MIN.min(limits.outcomes_per_job)
    };
    if is_allowed {
        return;
    }

    // With `depends_on_past`, the date before a needed one is needed too.
    let Some((last, _)) = spans_in(cx.state, job, &ALL_DATES).next() else { return };
    let following =
        cx.state.outcomes_in(job, last + Millis(1)..=Timestamp::MAX).next().map_or(last, |(date, _)| date);
    let owed = cx.state.tables.owed_ranges().get(&job).filter(|_| has_memory).map(|range| range.first);
    if oldest_needed_date(cx, job).into_iter().chain(owed).any(|needed| needed <= following) {
        return;
    }

    tables::outcome_spans::remove(cx.state, &(job, last));
    let records = Vec::from_iter(newest_in(cx.state, job, &(Timestamp(0)..=last)).map(|(date, _)| date));
    cx.spend_on_reads(records.len());
    records.iter().for_each(|date| count_record(cx, job, *date, -1));
    tables::jobs::update_unindexed(cx.state, job, |job| {
        job.evicted_until = job.evicted_until.max(Some(last))
    });
    records.iter().for_each(|date| count_record(cx, job, *date, 1));
}

/// Returns the oldest date of a job that its own unfinished work, or that of another job, may need.
fn oldest_needed_date(cx: &mut Change<'_>, job: JobHandle) -> Option<Timestamp> {
    let state = &*cx.state;
    let followers = Vec::from_iter(state.downstream_of(job));

    let tenant = state.job(job).tenant;
    let batches = state.index.batches_by_tenant().range((tenant, 0)..=(tenant, u64::MAX));
    let batches = Vec::from_iter(batches.filter_map(|(_, id)| state.tables.batches().get(id)));
    let backfills = batches.iter().filter(|batch| batch.ended.is_none()).filter_map(|batch| batch.backfill());
    let backfilled = backfills
        .filter(|backfill| backfill.job == job || followers.binary_search(&backfill.job).is_ok())
        .flat_map(|backfill| backfill.dates.first().into_iter().chain(backfill.dates.last()))
        .map(|(date, _)| *date);

    let oldest_of = |job: JobHandle| {
        let waiting = state.index.waiting_runs_of(job, ALL_DATES).next().map(|run| state.run(run));
        let period = waiting
            .and_then(|run| run.interval.as_ref()?.times.iter().filter_map(|times| times.first()).min());
        let open = open_dates(state, job).next().map(|(open, _)| open.date);
        waiting.map(|run| run.logical_date).into_iter().chain(period.copied()).chain(open).min()
    };
    let running = state.index.running_runs_of(job).next().map(|run| state.run(run).logical_date);
    let awaited = state.index.awaited_dates().get_next(&(job, Timestamp(0), TaskHandle(0)));
    let awaited = awaited.filter(|(other, ..)| *other == job).map(|(_, date, _)| *date);

    let of_others = followers.iter().copied().filter_map(oldest_of).chain(awaited).chain(backfilled);
    let oldest = of_others.map(|date| date - DAY_MARGIN).chain(oldest_of(job)).chain(running).min();
    let reads = 2 * followers.len() + batches.len();
    cx.spend_on_reads(reads);
    oldest
}

pub(in crate::runs) fn delete_spans(cx: &mut Change<'_>, job: JobHandle) {
    for last in Vec::from_iter(spans_in(cx.state, job, &ALL_DATES).map(|(last, _)| last)) {
        cx.spend_saturating(1);
        tables::outcome_spans::remove(cx.state, &(job, last));
    }
}
