use std::sync::Arc;

use berth_state::Tables;
use berth_types::command::reply::Reply;
use berth_types::id::{JobHandle, NoticeHandle, RunHandle};
use berth_types::model::{Counters, Failing, Job, News, Notice, NoticeState, Tenant, Timer};
use berth_types::reason::{EndReason, SkipReason};
use berth_types::time::Timestamp;

use crate::records::{RUN_ID, a_job, a_tenant};
use crate::{Hashes, specs};

pub(crate) fn add(hashes: &mut Hashes) {
    hashes.add("notice", &a_notice());
    let at = Timestamp(9);
    let states = [NoticeState::Delivered { at }, NoticeState::GivenUp { at }, NoticeState::Waiting { at }];
    hashes.add_all("notice-state", &states);
    hashes.add_all("news", &news());
    hashes.add("timer deadline", &Timer::Deadline(RunHandle(1)));
    hashes.add("timer missing", &Timer::Missing { job: JobHandle(1), nominal: Timestamp(2) });
    hashes.add("reply posted", &Reply::Posted { notice: NoticeHandle(1) });
    hashes.add("failing", &failing());
    hashes.add("job failing", &Job { failing: Some(Arc::new(failing())), ..a_job() });
    hashes.add("tenant notify", &Tenant { notify: specs::notify(), ..a_tenant() });
    hashes.add("counters notice", &Counters { notice: 1, ..Counters::default() });
    let mut tables = Tables::new();
    tables.notices.insert(NoticeHandle(1), Arc::new(a_notice()));
    hashes.0.insert("tables notices".into(), tables.hash());
}

fn failing() -> Failing {
    Failing { since: Timestamp(1), first: RUN_ID, runs: 2, newest: Timestamp(0) }
}

fn news() -> [News; 6] {
    let (run, failing) = (RUN_ID, Arc::new(failing()));
    let (nominal, due) = (Timestamp(1), Timestamp(2));
    [
        News::Failed { run, reason: EndReason::FailedExit(1), failing: Arc::clone(&failing) },
        News::Recovered { run, failing },
        News::Test { by: "ann".into() },
        News::Late { run, nominal, due },
        News::NeverStarted { run: Some(run), nominal, due, skipped: Some(SkipReason::Overlap) },
        News::Succeeded { run },
    ]
}

fn a_notice() -> Notice {
    Notice {
        channel: "ops".into(),
        tenant: "acme".into(),
        job: "orders".into(),
        news: News::Recovered { run: RUN_ID, failing: Arc::new(failing()) },
        made: Timestamp(3),
        tries: 4,
        error: "500".into(),
        state: NoticeState::Waiting { at: Timestamp(5) },
    }
}
