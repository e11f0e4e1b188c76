//! Finalizes the upgrade at many points of the histories that a release has recorded, and lets the leader migrate them.

use std::collections::{BTreeMap, BTreeSet};

use berth_calendar::ScheduleCache;
use berth_types::command::{Command, Envelope};
use berth_types::encoding::level;
use berth_types::id::JobHandle;
use berth_types::time::Timestamp;

use super::{files, log};
use crate::apply::apply;
use crate::forecast::simulate;
use crate::{State, due, health, invariants, snapshot, timers};

/// The number of entries from one upgrade to the next.
const STRIDE: usize = 499;

/// Does what the leader does until nothing is left, at the state's own time.
fn lead(state: &mut State, calendar: &mut ScheduleCache) {
    let now = state.time();
    for _ in 0..1_000 {
        let fires = due::fires(state, calendar, now, usize::MAX);
        let intervals = due::intervals(state, calendar);
        let command = if !fires.is_empty() {
            Command::Fire(fires)
        } else if timers::advance_needed(state, now) {
            Command::Advance
        } else if !intervals.is_empty() {
            Command::SetIntervals(intervals)
        } else {
            let jobs = state.tables().jobs().iter().map(|(job, _)| job);
            let reports = Vec::from_iter(
                jobs.filter_map(|job| health::check(state, calendar, |_, _, _| None, job, now).report),
            );
            if reports.is_empty() {
                return;
            }
            Command::RecordStalls(reports)
        };
        simulate(state, command, now);
    }
    panic!("the leader never comes to rest");
}

/// Returns the ID of each stall that holds up dates.
fn stalls(state: &State) -> BTreeSet<(JobHandle, u64)> {
    let jobs = state.tables().jobs().iter();
    let all = jobs.flat_map(|(handle, job)| job.stalls().iter().map(move |stall| (handle, stall)));
    all.filter(|(_, stall)| stall.needs_person() && stall.cause.kind.is_about_times())
        .map(|(job, stall)| (job, stall.id))
        .collect()
}

fn runs(state: &State) -> BTreeMap<(JobHandle, Timestamp), usize> {
    let mut runs = BTreeMap::new();
    for (_, run) in state.tables().runs().iter() {
        *runs.entry((run.job, run.logical_date)).or_default() += 1;
    }
    runs
}

#[test]
fn finalizing_a_released_history_starts_no_run_and_ends_no_stall() {
    let mut calendar = ScheduleCache::default();
    let (mut kept_stalls, mut adopted_dates) = (0, 0);

    for log in files("histories").iter().flat_map(|file| log::read(file)) {
        let mut released = State::from_tables(snapshot::decode(&log.first_snapshot).unwrap());
        for (position, entry) in log.entries.iter().enumerate() {
            let envelope = Envelope::decode(&entry.envelope).unwrap();
            let has_checked_health = matches!(envelope.command, Command::RecordStalls(_));
            released.limits = entry.limits;
            apply(&mut released, entry.id, envelope);
            if !has_checked_health && !position.is_multiple_of(STRIDE) {
                continue;
            }

            let place = format!("{} at entry {position}", log.name);
            let mut state = released.clone();
            lead(&mut state, &mut calendar);
            let (runs_before, stalls_before) = (runs(&state), stalls(&state));
            if has_checked_health {
                assert!(stalls_before.is_superset(&stalls(&released)), "{place}, before finalizing");
            }

            let now = state.time();
            simulate(&mut state, Command::RaiseLevel(level::MAX_SUPPORTED), now);
            lead(&mut state, &mut calendar);
            invariants::check(&state).unwrap();

            assert!(state.index().jobs_without_ledger().is_empty(), "{place}");
            assert_eq!(runs(&state), runs_before, "{place}");
            assert!(stalls(&state).is_superset(&stalls_before), "{place}");
            kept_stalls += stalls_before.len();
            adopted_dates += state.tables().due_dates().len();
        }
    }
    assert!(kept_stalls > 0 && adopted_dates > 0, "{kept_stalls} stalls and {adopted_dates} dates");
}
