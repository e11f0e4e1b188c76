use berth_state::Tables;
use berth_types::id::{SpecHandle, StepHandle};
use berth_types::model::{Run, RunCause, RunSummary};

use super::*;

const JOB: JobHandle = JobHandle(0);
const OTHER: JobHandle = JobHandle(1);

fn a_run(handle: u64, job: JobHandle, created: u64, state: RunState) -> Run {
    Run {
        id: RunId(handle.into()),
        job,
        spec: SpecHandle(0),
        version: 1,
        cause: RunCause::After,
        nominal: Timestamp(created),
        created: Timestamp(created),
        first_step: StepHandle(0),
        steps: 0,
        steps_open: 0,
        state,
        collapsing: false,
        files: None,
        output_bytes: 0,
        params: None,
        outdated: false,
        retries: None,
        begun: None,
        follows: None,
        alone: false,
        again: false,
        making: None,
        user: None,
    }
}

fn a_summary(job: JobHandle, created: u64, ended: u64, reason: EndReason) -> RunSummary {
    RunSummary {
        job,
        version: 1,
        cause: RunCause::After,
        nominal: Timestamp(created),
        created: Timestamp(created),
        ended: Timestamp(ended),
        reason,
        tasks: 1,
        succeeded: 0,
    }
}

fn ended(reason: EndReason, at: u64) -> RunState {
    RunState::Ended { reason, at: Timestamp(at) }
}

/// Six runs that were created at 10, 20 and so on. Their ids are the same numbers. Summaries are left of two.
fn a_state() -> State {
    let mut tables = Tables::new();
    for run in [
        a_run(20, JOB, 20, ended(EndReason::FailedExit(1), 200)),
        a_run(40, JOB, 40, ended(EndReason::Cancelled("ann".into()), 50)),
        a_run(50, OTHER, 50, RunState::Active),
        a_run(60, JOB, 60, ended(EndReason::Succeeded, 70)),
    ] {
        tables.runs.insert(RunHandle(run.created.0), run);
    }
    tables.summaries.insert(RunId(10), a_summary(OTHER, 10, 90, EndReason::OomKilled));
    tables.summaries.insert(RunId(30), a_summary(JOB, 30, 35, EndReason::Succeeded));
    State::from_tables(tables)
}

/// The ids of the wanted runs, fetched in pages of this size.
fn listed(job: Option<JobHandle>, statuses: &[RunStatus], since: u64, page: usize) -> Vec<u128> {
    let state = a_state();
    let wanted = Wanted {
        scope: &Scope::Everything,
        job,
        statuses: statuses.to_vec(),
        since: Timestamp(since),
        until: Timestamp::FAR,
    };
    let (mut ids, mut place) = (Vec::new(), Place::START);
    loop {
        let mut found = runs(&state, &wanted, place);
        ids.extend(found.by_ref().take(page).map(|(run, _)| match run {
            FoundRun::Kept(handle) => state.run(handle).id.0,
            FoundRun::Summary(id) => id.0,
        }));
        let Some((_, next)) = found.next() else { return ids };
        place = Place::from_token(&next.to_string()).unwrap();
    }
}

#[test]
fn runs_with_and_without_steps_are_in_one_order_whatever_the_size_of_a_page() {
    for page in 1..8 {
        assert_eq!(listed(None, &[], 0, page), [60, 50, 40, 30, 20, 10], "{page}");
        assert_eq!(listed(Some(JOB), &[], 0, page), [60, 40, 30, 20], "{page}");
    }
}

#[test]
fn an_adopted_run_comes_after_the_newer_runs_of_its_job() {
    let mut tables = Tables::new();
    for (handle, created) in [(1, 10), (2, 30), (3, 20), (4, 20)] {
        tables.runs.insert(RunHandle(handle), a_run(handle, JOB, created, RunState::Active));
    }
    let (state, scope, statuses) = (State::from_tables(tables), &Scope::Everything, Vec::new());
    let wanted = Wanted { scope, job: Some(JOB), statuses, since: Timestamp(0), until: Timestamp::FAR };
    let from = |place| runs(&state, &wanted, place).map(|(run, _)| run.id(&state).0).collect::<Vec<_>>();
    let all: [u128; 4] = [2, 4, 3, 1];
    assert_eq!(from(Place::START), all);
    for (listed, (_, place)) in runs(&state, &wanted, Place::START).enumerate() {
        assert_eq!(from(place), all[listed..]);
    }
}

#[test]
fn a_list_has_the_runs_of_the_wanted_statuses() {
    use RunStatus::{Cancelled, Failed, Running, Succeeded, Waiting};
    assert_eq!(listed(None, &[Failed], 0, 1), [20, 10]);
    assert_eq!(listed(None, &[Cancelled, Running], 0, 9), [50, 40]);
    assert_eq!(listed(Some(JOB), &[Succeeded], 0, 9), [60, 30]);
    assert_eq!(listed(None, &[Waiting], 0, 9), [0u128; 0]);
}

#[test]
fn a_run_counts_since_its_end_and_not_since_its_begin() {
    assert_eq!(listed(None, &[], 80, 9), [50, 20, 10]);
}

#[test]
fn a_list_can_end_at_an_instant() {
    let state = a_state();
    let (scope, statuses) = (&Scope::Everything, Vec::new());
    let wanted = Wanted { scope, job: None, statuses, since: Timestamp(0), until: Timestamp(40) };
    assert_eq!(runs(&state, &wanted, Place::START).count(), 4);
}

#[test]
fn runs_that_lose_their_steps_between_two_pages_are_listed_once() {
    let (scope, statuses) = (&Scope::Everything, Vec::new());
    let wanted = Wanted { scope, job: None, statuses, since: Timestamp(0), until: Timestamp::FAR };
    let (before, all, mut tables) = (a_state(), [60, 50, 40, 30, 20, 10], Tables::new());
    for at in all {
        tables.summaries.insert(RunId(at.into()), a_summary(JOB, at, at, EndReason::Succeeded));
    }
    let (after, all) = (State::from_tables(tables), all.map(|at| FoundRun::Summary(RunId(at.into()))));
    for (listed, (_, place)) in runs(&before, &wanted, Place::START).enumerate() {
        assert_eq!(runs(&after, &wanted, place).map(|(run, _)| run).collect::<Vec<_>>(), all[listed..]);
    }
}
