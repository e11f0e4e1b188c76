//! Hash examples for notifications, and for the streaks of failures and the stalls that cause them.
//!
//! `hashes.add(name, value)` records a hash, which `main.rs` compares with the entry of that name in
//! `golden.txt`, so that hashes stay the same across releases. `add_all` numbers its values by position. The
//! values are arbitrary. Existing examples must keep their values and names, even where a type now has
//! another name.

use std::sync::Arc;

use berth_state::Tables;
use berth_state::testing::Fixture;
use berth_types::command::reply::Reply;
use berth_types::id::{JobHandle, NotificationHandle, RunHandle};
use berth_types::model::{
    Counters, FailureStreak, Job, Notification, NotificationEvent, NotificationState, OpenDate, ParamsKey,
    Stall, StallCause, StallKind, StalledDate, Tenant, Timer,
};
use berth_types::reason::{EndReason, SkipReason};
use berth_types::time::Timestamp;

use crate::records::{RUN_ID, a_job, a_tenant};
use crate::{Hashes, specs};

pub(crate) fn add(hashes: &mut Hashes) {
    hashes.add("notification", &a_notification());

    let at = Timestamp(9);
    let states = [
        NotificationState::Delivered { at },
        NotificationState::Abandoned { at },
        NotificationState::Waiting { at },
    ];
    hashes.add_all("notification-state", &states);

    hashes.add_all("news", &events());
    hashes.add("timer deadline", &Timer::Deadline(RunHandle(1)));
    hashes.add("timer missing", &Timer::Missing { job: JobHandle(1), logical_date: Timestamp(2) });
    hashes.add("reply posted", &Reply::Enqueued { notification: NotificationHandle(1) });

    hashes.add("failing", &failing());
    hashes.add("job failing", &Job { failing: Some(Arc::new(failing())), ..a_job() });
    let cause = StallCause {
        job: JobHandle(1),
        kind: StallKind::Missing,
        key: 2,
        first: Timestamp(3),
        last: Timestamp(4),
    };
    let stall = Stall {
        id: 5,
        cause,
        dates: vec![StalledDate { date: Timestamp(6), run: Some(RUN_ID), key: ParamsKey(7) }],
        description: "why".into(),
        is_remedied: true,
        is_dismissed: true,
        channels: vec!["ops".into()],
    };
    hashes.add("job stalls", &Job { stalls: Some(Arc::new(vec![stall])), ..a_job() });
    let values = Some(Arc::new([("customer".to_owned(), "x".to_owned())].into()));
    hashes.add("open date", &OpenDate { since: Timestamp(1), values, held: None });
    hashes.add("reply dismissed", &Reply::Dismissed { dates: 1, remaining: 2 });

    hashes.add("tenant notify", &Tenant { notify: specs::notify(), ..a_tenant() });
    hashes.add("counters notification", &Counters { notification: 1, ..Counters::default() });

    let mut tables = Tables::new();
    Fixture(&mut tables).notifications().insert(NotificationHandle(1), Arc::new(a_notification()));
    hashes.0.insert("tables notifications".into(), tables.hash());
}

fn failing() -> FailureStreak {
    FailureStreak { since: Timestamp(1), first: RUN_ID, runs: 2 }
}

fn events() -> [NotificationEvent; 8] {
    let run = RUN_ID;
    let failing = Arc::new(failing());
    let logical_date = Timestamp(1);
    let due = Timestamp(2);
    [
        NotificationEvent::Failed { run, reason: EndReason::FailedExit(1), failing: Arc::clone(&failing) },
        NotificationEvent::Recovered { run, failing },
        NotificationEvent::Test { by: "ann".into() },
        NotificationEvent::Late { run, logical_date, due },
        NotificationEvent::NeverStarted {
            run: Some(run),
            logical_date,
            due,
            skipped: Some(SkipReason::Overlap),
        },
        NotificationEvent::Succeeded { run },
        NotificationEvent::Stalled { id: 1, run: Some(run), description: "why".into() },
        NotificationEvent::StallEnded { id: 1, remaining: 2 },
    ]
}

fn a_notification() -> Notification {
    Notification {
        channel: "ops".into(),
        tenant: "acme".into(),
        job: "orders".into(),
        event: NotificationEvent::Recovered { run: RUN_ID, failing: Arc::new(failing()) },
        created: Timestamp(3),
        attempts: 4,
        error: "500".into(),
        state: NotificationState::Waiting { at: Timestamp(5) },
        to: Vec::new(),
    }
}
