//! Tests of filtering and paging the list of runs, newest first.
//!
//! The list merges two tables: runs with all their details, and the summaries that remain of compacted runs.

use berth_state::Tables;
use berth_state::testing::Fixture;
use berth_state::testing::{Cluster, submit};
use berth_types::fixtures::{test_job, test_task};
use berth_types::id::{SpecHandle, StepHandle};
use berth_types::model::{RootCause, Run, RunCause, RunSummary};

use super::*;

const JOB: JobHandle = JobHandle(0);
const OTHER: JobHandle = JobHandle(1);

fn test_run(handle: u64, job: JobHandle, created: u64, state: RunState) -> Run {
    Run {
        moved_to: None,
        id: RunId(handle.into()),
        job,
        spec: SpecHandle(0),
        version: 1,
        cause: RunCause::After(RootCause::Schedule),
        started_by: None,
        logical_date: Timestamp(created),
        created: Timestamp(created),
        first_step: StepHandle(0),
        steps: 0,
        steps_open: 0,
        state,
        compacting: false,
        files: None,
        output_bytes: 0,
        output_memory: 0,
        params: None,
        outdated: false,
        retries: None,
        started: None,
        upstream: None,
        no_downstream: false,
        retry_pending: false,
        alerts: None,
        target: None,
        user: None,
        timezone: None,
        forced: false,
        pinned: false,
        ad_hoc: false,
        interval: None,
    }
}

fn test_summary(job: JobHandle, created: u64, ended: u64, reason: EndReason) -> RunSummary {
    RunSummary {
        job,
        version: 1,
        cause: RunCause::After(RootCause::Schedule),
        started_by: None,
        logical_date: Timestamp(created),
        created: Timestamp(created),
        ended: Timestamp(ended),
        reason,
        tasks: 1,
        succeeded: 0,
        skipped: 0,
        failed: 0,
        tolerated: 0,
    }
}

fn ended(reason: EndReason, at: u64) -> RunState {
    RunState::Ended { reason, at: Timestamp(at) }
}

/// Returns tables that contain [`JOB`] and [`OTHER`], and no runs.
fn tables_with_jobs() -> Tables {
    let mut cluster = Cluster::new();
    for name in ["job", "other"] {
        cluster.execute(submit(test_job(name, vec![test_task("t", &[])]), None));
    }
    cluster.state.tables().clone()
}

/// Returns a state with six runs whose IDs and creation times are 10, 20 and so on. Two of them are
/// compacted.
fn test_state() -> State {
    let mut tables = tables_with_jobs();
    for run in [
        test_run(20, JOB, 20, ended(EndReason::FailedExit(1), 200)),
        test_run(40, JOB, 40, ended(EndReason::Cancelled("ann".into()), 50)),
        test_run(50, OTHER, 50, RunState::Active),
        test_run(60, JOB, 60, ended(EndReason::Succeeded, 70)),
    ] {
        Fixture(&mut tables).runs().insert(RunHandle(run.created.0), run);
    }
    Fixture(&mut tables).summaries().insert(RunId(10), test_summary(OTHER, 10, 90, EndReason::OomKilled));
    Fixture(&mut tables).summaries().insert(RunId(30), test_summary(JOB, 30, 35, EndReason::Succeeded));
    State::from_tables(tables)
}

/// Returns the IDs of the matching runs, fetched in pages of this size.
fn listed(job: Option<JobHandle>, statuses: &[RunStatus], since: u64, page: usize) -> Vec<u128> {
    let state = test_state();
    let filter = RunFilter {
        scope: &Scope::Everything,
        template: None,
        selector: None,
        job,
        statuses: statuses.to_vec(),
        since: Timestamp(since),
        until: Timestamp::MAX,
    };
    let mut ids = Vec::new();
    let mut cursor = Cursor::START;
    loop {
        let mut found = runs(&state, &filter, cursor);
        ids.extend(found.by_ref().take(page).map(|(run, _)| match run {
            FoundRun::Detailed(handle) => state.run(handle).id.0,
            FoundRun::Summary(id) => id.0,
        }));
        let Some((_, next)) = found.next() else { return ids };
        cursor = Cursor::from_token(&next.to_string()).unwrap();
    }
}

#[test]
fn skipped_run_is_not_a_failure() {
    let reason = EndReason::Skipped(berth_types::reason::SkipReason::Overlap);
    assert_eq!(status_of_result(&reason), RunStatus::Skipped);
}

#[test]
fn order_is_independent_of_page_size() {
    for page in 1..8 {
        assert_eq!(listed(None, &[], 0, page), [60, 50, 40, 30, 20, 10], "{page}");
        assert_eq!(listed(Some(JOB), &[], 0, page), [60, 40, 30, 20], "{page}");
    }
}

/// A run that is adopted from a node after a restore can have a higher handle than a newer run.
#[test]
fn adopted_run_is_ordered_by_creation_time() {
    let mut tables = tables_with_jobs();
    for (handle, created) in [(1, 10), (2, 30), (3, 20), (4, 20)] {
        Fixture(&mut tables)
            .runs()
            .insert(RunHandle(handle), test_run(handle, JOB, created, RunState::Active));
    }
    let state = State::from_tables(tables);
    let scope = &Scope::Everything;
    let statuses = Vec::new();
    let filter = RunFilter {
        scope,
        template: None,
        selector: None,
        job: Some(JOB),
        statuses,
        since: Timestamp(0),
        until: Timestamp::MAX,
    };
    let from = |cursor| runs(&state, &filter, cursor).map(|(run, _)| run.id(&state).0).collect::<Vec<_>>();
    let all: [u128; 4] = [2, 4, 3, 1];
    assert_eq!(from(Cursor::START), all);
    for (listed, (_, cursor)) in runs(&state, &filter, Cursor::START).enumerate() {
        assert_eq!(from(cursor), all[listed..]);
    }
}

#[test]
fn filters_by_status() {
    use RunStatus::{Cancelled, Failed, Running, Succeeded, Waiting};
    assert_eq!(listed(None, &[Failed], 0, 1), [20, 10]);
    assert_eq!(listed(None, &[Cancelled, Running], 0, 9), [50, 40]);
    assert_eq!(listed(Some(JOB), &[Succeeded], 0, 9), [60, 30]);
    assert_eq!(listed(None, &[Waiting], 0, 9), [0u128; 0]);
}

/// Run 50 is still active, and only runs 20 and 10 ended after time 80.
#[test]
fn since_filters_by_finish_time() {
    assert_eq!(listed(None, &[], 80, 9), [50, 20, 10]);
}

#[test]
fn until_filters_by_creation_time() {
    let state = test_state();
    let scope = &Scope::Everything;
    let statuses = Vec::new();
    let filter = RunFilter {
        scope,
        template: None,
        selector: None,
        job: None,
        statuses,
        since: Timestamp(0),
        until: Timestamp(40),
    };
    assert_eq!(runs(&state, &filter, Cursor::START).count(), 4);
}

#[test]
fn runs_compacted_between_pages_are_listed_once() {
    let scope = &Scope::Everything;
    let statuses = Vec::new();
    let filter = RunFilter {
        scope,
        template: None,
        selector: None,
        job: None,
        statuses,
        since: Timestamp(0),
        until: Timestamp::MAX,
    };
    let before = test_state();
    let all = [60, 50, 40, 30, 20, 10];
    let mut tables = tables_with_jobs();
    for at in all {
        Fixture(&mut tables)
            .summaries()
            .insert(RunId(at.into()), test_summary(JOB, at, at, EndReason::Succeeded));
    }
    let after = State::from_tables(tables);
    let all = all.map(|at| FoundRun::Summary(RunId(at.into())));
    for (listed, (_, cursor)) in runs(&before, &filter, Cursor::START).enumerate() {
        assert_eq!(runs(&after, &filter, cursor).map(|(run, _)| run).collect::<Vec<_>>(), all[listed..]);
    }
}

/// A cluster that was restored from a backup may still learn of the run from its nodes.
#[test]
fn unknown_run_is_not_final_before_the_resume() {
    let code = |state: State| {
        find_run_by_prefix(&state, &RunId(7).to_string(), &Scope::Everything).unwrap_err().code()
    };
    assert_eq!(code(State::new()), tonic::Code::NotFound);
    assert_eq!(code(State::new().restored(2)), tonic::Code::Unavailable);
}
