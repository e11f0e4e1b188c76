//! One tenant's backlog of work items, timers or schedules does not delay another tenant's.
//!
//! `Metered` applies commands with a budget of 128 state transitions per log entry, and defers the remaining
//! work (the cascade). `start(job, seconds)` starts a run for that logical date, and `finish` ends its first
//! task.
//!
//! The tenant `evil` has the backlog. `evil_job` has one task, `long_job(name, n)` has a chain of `n`, and
//! `good` moves a job to the other tenant.

use berth_types::command::TenantInTree;
use berth_types::job_spec::{Calendar, CatchUp, Missed, Recurrence, ScheduleOwner};

use super::*;
use crate::due;
use crate::store::Change;

fn good(spec: JobSpec) -> JobSpec {
    JobSpec { tenant: "good".into(), ..spec }
}

/// Starts a cascade of skips that takes many entries.
fn start_backlog(metered: &mut Metered) {
    let [first, _] = metered.chain(2_000, UpstreamResult::Succeeded, evil_job);
    let run = metered.start(first, 1);
    metered.finish(run, &EndReason::FailedExit(1));
}

#[test]
fn command_does_not_pay_for_another_tenants_backlog() {
    let mut metered = Metered::new();
    let upstream = metered.register(good(evil_job("up")));
    let downstream = metered.register(good(after(evil_job("down"), "up", UpstreamResult::Succeeded)));
    start_backlog(&mut metered);
    let backlog = |metered: &Metered| metered.cluster.state.tables.work_items().hash().sum();
    let before = backlog(&metered);
    let run = metered.start(upstream, 1);
    metered.finish(run, &EndReason::Succeeded);
    assert_eq!(metered.cluster.state.index.running_runs_of(downstream).count(), 1);
    assert_eq!(backlog(&metered), before);
}

/// Five entries must be enough to start all 20 runs of `good`, while the 2,000 skips of `evil` continue.
#[test]
fn short_cascade_finishes_before_a_long_one() {
    let mut metered = Metered::new();
    let upstream = metered.register(good(evil_job("up")));
    for at in 0..20 {
        metered.register(good(after(long_job(&format!("j{at}"), 10), "up", UpstreamResult::Succeeded)));
    }
    start_backlog(&mut metered);
    let run = metered.start(upstream, 1);
    metered.finish(run, &EndReason::Succeeded);
    for _ in 0..5 {
        metered.execute(Command::Advance);
    }
    assert_eq!((metered.active_runs(), metered.is_busy()), (20, true));
}

#[test]
fn timer_overtakes_another_tenants_older_timers() {
    let mut metered = Metered::new();
    let evil = metered.register(JobSpec { queue_timeout: Some(Millis(1_000)), ..long_job("j", 10) });
    let good = metered.register(good(JobSpec { queue_timeout: Some(Millis(2_000)), ..evil_job("j") }));
    for date in 1..=300 {
        metered.start(evil, date);
    }
    let run = metered.start(good, 1);
    metered.cluster.sleep(MINUTE);
    metered.execute(Command::Advance);
    assert_eq!((metered.cluster.result_of(run), metered.is_busy()), (Some(EndReason::TimedOut), true));
}

/// The budget is halved at each level: between `good` and `evil`, between `evil--a` and `evil--b`, and
/// between `evil--b` and its child.
#[test]
fn children_divide_their_parents_part_of_the_budget() {
    let mut cluster = Metered::new().cluster;
    let children = ["evil--a", "evil--b", "evil--b--c"].map(TenantInTree::new);
    assert_eq!(cluster.execute(Command::replace_tenants(children.into(), false)), Reply::Done);
    cluster.state.limits.transitions = 8_000;

    let tenants = ["good", "evil--a", "evil--b", "evil--b--c"].map(|name| cluster.state.tenant_named(name));
    let mut spent = [0; 4];
    let mut cx = Change::new(&mut cluster.state, EntryId { term: 1, index: 9 }, String::new());
    cx.take_turns(tenants.into_iter().zip(0..).collect(), |cx, queue: &mut usize| {
        while cx.has_budget() {
            cx.spend_saturating(1);
            spent[*queue] += 1;
        }
        false
    });

    assert_eq!(spent, [4_000, 2_000, 1_000, 1_000]);
}

/// A calendar in which each search for the tenant `evil` takes as many evaluations as a search can.
struct Expensive(u64);

impl Calendar for Expensive {
    fn supports(&mut self, _: &Recurrence, _: ScheduleOwner<'_>) -> bool {
        true
    }

    fn next_after(
        &mut self,
        when: &Recurrence,
        owner: ScheduleOwner<'_>,
        after: Timestamp,
    ) -> Option<Timestamp> {
        self.0 += if owner.tenant == "evil" { 200_000 } else { 1 };
        SimpleCalendar.next_after(when, owner, after)
    }

    fn evaluations(&self) -> u64 {
        self.0
    }
}

/// One search already exceeds the share of `evil`, so only its first schedule is decided, along with all of
/// `good`. The bound of 700,000 evaluations allows three expensive searches.
#[test]
fn expensive_schedules_make_progress_without_delaying_another_tenants() {
    for missed in [Missed::Skip, Missed::Latest, Missed::All] {
        let mut metered = Metered::new();
        let mut schedule = every(MINUTE, Overlap::AllowAll);
        schedule.as_mut().unwrap().catch_up = CatchUp { missed, window: None, max: None };
        let job = |at: usize| JobSpec { schedule: schedule.clone(), ..evil_job(&format!("j{at}")) };
        let evil: Vec<JobHandle> = (0..5).map(|at| metered.register(job(at))).collect();
        let good: Vec<JobHandle> = (0..20).map(|at| metered.register(good(job(at)))).collect();
        metered.cluster.sleep(Millis(50 * MINUTE.0));

        let mut calendar = Expensive(0);
        let fires = due::fires(&metered.cluster.state, &mut calendar, metered.cluster.now, usize::MAX);
        let decided: Vec<JobHandle> =
            fires.iter().filter(|fire| !fire.decisions.is_empty()).map(|fire| fire.job).collect();
        assert_eq!(decided, [&evil[..1], &good].concat(), "{missed:?}");
        assert!(calendar.0 < 700_000, "{missed:?}: {}", calendar.0);
    }
}
