//! Examples of ledgers and of the spans of outcomes.

use std::sync::Arc;

use berth_types::command::{EnteredDate, Fire, LedgerEntry};
use berth_types::id::JobHandle;
use berth_types::job_spec::{Pattern, Recurrence};
use berth_types::model::{
    DueDate, Job, JoinInput, Ledger, Outcome, OutcomeKind, OutcomeSpan, OwedRange, PendingJoin, Superseded,
    Timer,
};
use berth_types::reason::SkipReason;
use berth_types::time::{Millis, Timestamp};

use crate::Hashes;
use crate::records::a_job;

pub(crate) fn add(hashes: &mut Hashes) {
    let ledger = Ledger {
        is_active: true,
        spans: vec![(Timestamp(1), Timestamp(2))],
        triggered_since: Timestamp(3),
        next: Some(Timestamp(4)),
        next_day: Some(Timestamp(5)),
        retimed: Timestamp(6),
        outdated: Some(Timestamp(7)),
        revision: 8,
        retry_at: Some(Timestamp(9)),
    };
    hashes.add("date ledger", &ledger);
    hashes.add("timer of a ledger", &Timer::Ledger(JobHandle(1)));
    hashes.add("owed range", &OwedRange { first: Timestamp(1), last: Timestamp(2) });

    let outcome = Outcome::new(OutcomeKind::Skipped(SkipReason::NotTriggered));
    hashes.add("outcome span", &OutcomeSpan { first: Timestamp(1), step: Millis(2), outcome });
    hashes.add("job with a chosen overlap", &Job { has_chosen_overlap: true, ..a_job() });

    let when = Recurrence::new(Pattern::Every(Millis(1000)));
    let superseded =
        Superseded { generation: 1, when, last: Timestamp(2), until: Timestamp(3), shares_count: true };
    hashes.add("superseded schedule with a count", &superseded);

    let timezone = Some(Arc::new("Asia/Tokyo".to_owned()));
    let record =
        DueDate { day: Some(Timestamp(1)), timezone, due: Timestamp(2), dropped: Some(Timestamp(3)) };
    let entry = LedgerEntry {
        retimed: Timestamp(1),
        is_active: true,
        since: Some(Timestamp(2)),
        until: Timestamp(3),
        next_day: Some(Timestamp(4)),
        is_partial: true,
        retry_at: Some(Timestamp(12)),
        dates: vec![EnteredDate { logical_date: Timestamp(5), record, was_owed: true }],
        dropped: vec![Timestamp(6)],
        replaced: vec![Timestamp(7)],
        joins: vec![PendingJoin {
            job: JobHandle(8),
            upstream: JobHandle(9),
            time: Timestamp(10),
            input: JoinInput::Failed,
        }],
        starts: vec![Timestamp(11)],
    };
    let fire = Fire { entry: Some(Arc::new(entry)), ..Fire::new(JobHandle(1), 2, Timestamp(3), None) };
    hashes.add("fire with a ledger entry", &fire);
}
