//! Property test: under any sequence of user actions and run results, fresh windows contain the latest data,
//! and a final repair makes every window fresh.
//!
//! A window is one day of a job's data, and is fresh if no input has changed since it was built. `Lake`
//! tracks what each window would really contain, independently of the state machine.

use berth_types::command::{BatchAction, Command, RepairRequest, RetryRun};
use berth_types::job_spec::JobSpec;
use berth_types::model::{BatchState, TenantScope, Window};
use berth_types::reason::EndReason;
use berth_types::time::Millis;
use proptest::prelude::*;

use crate::lineage::{is_fresh, window_name};
use crate::testing::lake::{DAYS, Lake, data_job, with_data};

const JOBS: [&str; 4] = ["a/raw", "a/left", "a/right", "b/join"];

/// One random action. Jobs are positions in `JOBS`, and days are in March 2026.
#[derive(Debug, Clone)]
enum Step {
    End {
        run: usize,
        succeeds: bool,
    },
    /// The job and the day.
    Start(usize, u8),
    /// The job, the day, and whether the repair is confined to the job's tenant.
    Repair(usize, u8, bool),
    /// The ID of a repair, and a position in `BatchAction::ALL`.
    Control(u64, usize),
    /// The run, and whether its downstream windows are repaired too.
    Retry(usize, bool),
    Cancel(usize),
    Stop(usize),
    /// The job, and whether it rebuilds stale windows automatically.
    Apply(usize, bool),
    Snapshot,
}

fn step() -> impl Strategy<Value = Step> {
    let job = 0..JOBS.len();
    let day = 1..4u8;
    prop_oneof![
        10 => (any::<usize>(), proptest::bool::weighted(0.85)).prop_map(|(run, succeeds)| Step::End { run, succeeds }),
        3 => (job.clone(), day.clone()).prop_map(|(job, day)| Step::Start(job, day)),
        2 => (job.clone(), day, any::<bool>()).prop_map(|(job, day, own)| Step::Repair(job, day, own)),
        1 => (1..6u64, 0..3usize).prop_map(|(id, action)| Step::Control(id, action)),
        2 => (any::<usize>(), any::<bool>()).prop_map(|(run, repairs)| Step::Retry(run, repairs)),
        1 => any::<usize>().prop_map(Step::Cancel),
        1 => job.clone().prop_map(Step::Stop),
        1 => (job, any::<bool>()).prop_map(|(job, rebuilds)| Step::Apply(job, rebuilds)),
        1 => Just(Step::Snapshot),
    ]
}

/// A diamond-shaped pipeline whose right branch also reads the previous day.
fn spec(job: usize, rebuilds: bool) -> JobSpec {
    let inputs: &[(&str, &str)] =
        [&[][..], &[("a/raw", DAYS)], &[("a/raw", DAYS)], &[("a/left", DAYS), ("a/right", DAYS)]][job];
    with_data(data_job(JOBS[job], DAYS, inputs), |data| {
        data.rebuilds = rebuilds;
        data.inputs.iter_mut().for_each(|input| input.lookback = u32::from(job == 2));
    })
}

fn perform(lake: &mut Lake, step: &Step) {
    let named = |job: usize, day: u8| format!("{} 2026-03-0{day}", JOBS[job]);
    let runs: Vec<_> = lake.cluster.state.tables.runs().iter().map(|(_, run)| run.id).collect();

    let command = match *step {
        Step::End { run, succeeds } => {
            let active = lake.active();
            let reason = if succeeds { EndReason::Succeeded } else { EndReason::FailedExit(1) };
            return active
                .get(run % active.len().max(1))
                .into_iter()
                .for_each(|run| lake.end(*run, reason.clone()));
        }
        Step::Start(job, day) => {
            lake.start(&named(job, day));
            return;
        }
        Step::Apply(job, rebuilds) => return lake.apply(spec(job, rebuilds), &[]).unwrap(),
        Step::Snapshot => return lake.cluster.restore(),
        Step::Repair(job, day, own) => {
            let tenant = if own { lake.cluster.state.tenant_named(&JOBS[job][..1]) } else { None };
            let reach = TenantScope(tenant);
            Command::Repair(RepairRequest { scope: reach, ..Lake::request(&named(job, day)) })
        }
        Step::Control(id, action) => Command::ControlBatch { id, action: BatchAction::ALL[action] },
        Step::Retry(run, downstream) => {
            let run = runs[run % runs.len()];
            let repair = downstream.then_some(TenantScope(None));
            Command::RetryRun(RetryRun { run, from: vec!["t".into()], current: false, downstream, repair })
        }
        Step::Cancel(run) => Command::CancelRun { run: runs[run % runs.len()], skip_finally: false },
        Step::Stop(job) => Command::StopJob { tenant: JOBS[job][..1].into(), job: JOBS[job][2..].into() },
    };

    lake.cluster.execute(command);
}

/// Returns a window that is marked fresh although rerunning it would produce different data.
fn wrongly_fresh(lake: &Lake) -> Option<String> {
    let is_wrong = |(window, content): &(&Window, &_)| {
        let expected = lake.expected_contents(**window);
        is_fresh(&lake.cluster.state, **window) && !expected.is_empty() && expected != **content
    };
    lake.contents.iter().find(is_wrong).map(|(window, _)| window_name(&lake.cluster.state, *window))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(15))]

    #[test]
    fn fresh_windows_have_the_newest_data(steps in proptest::collection::vec(step(), 1..50), room in prop_oneof![Just(3usize), Just(4096)]) {
        let mut lake = Lake::with((0..JOBS.len()).map(|job| spec(job, false)));
        lake.fill("a/raw 2026-02-28..2026-03-02");
        lake.cluster.state.limits.transitions = room;
        for step in &steps {
            perform(&mut lake, step);
            lake.cluster.sleep(Millis(7));

            // A small budget per log entry (`room`) defers marking windows as stale, so check only when no
            // work is queued. Continue that work only sometimes, so that further steps interleave with it.
            if lake.cluster.state.tables.work_items().is_empty() {
                prop_assert_eq!(wrongly_fresh(&lake), None, "after {:?}", step);
            } else if lake.cluster.index.is_multiple_of(2) {
                lake.cluster.advance();
            }
        }
        (0..JOBS.len()).for_each(|job| lake.apply(spec(job, false), &[]).unwrap());
        // Release the manual runs that wait for this window. The repair does not include new downstream windows, so
        // such a run could leave one of them stale.
        lake.start("a/raw 2026-03-03");
        lake.run_all();
        let ids: Vec<u64> = lake.cluster.state.tables.batches().iter().map(|(id, _)| *id).collect();
        ids.iter().for_each(|id| drop(lake.cluster.execute(Command::ControlBatch { id: *id, action: BatchAction::Cancel })));
        let last = lake.repair(Lake::request("a/raw 2026-02-28..2026-03-03"));
        lake.run_all();
        prop_assert_eq!((lake.state_of(last), lake.stale(), wrongly_fresh(&lake)), (BatchState::Succeeded, Vec::new(), None));
    }
}
