//! Builds a job's history as a grid, with a column for each run (newest first) and a row for each task.
//!
//! The runs on a page may use different versions of the job, so the rows are the union of their task names. A
//! column encodes its states as one character per row. With the rows `extract`, `load` and `report`, `sf-`
//! means that `extract` succeeded, `load` failed, and the run had no task `report`.
//!
//! A cell is read from one *step*, the record that sums up all indexes of a task within a run. A large array
//! therefore costs no more than a single task. An old run that was compacted to a summary has no cells.

use std::collections::HashMap;

use berth_proto::{time, v1};
use berth_state::State;
use berth_types::id::{JobHandle, SpecHandle};
use berth_types::model::Step;
use berth_types::reason::EndReason;
use berth_types::time::Timestamp;

use crate::api::render;
use crate::api::runs::list::{self, Cursor, FoundRun, RunFilter};
use crate::auth::Scope;

/// Maximum number of cells in a page.
pub(super) const CELLS_MAX: usize = 100_000;

/// The union of the tasks in several versions of a job, matched by name.
#[derive(Default)]
struct Rows<'a> {
    names: Vec<&'a str>,
    by_name: HashMap<&'a str, usize>,
    /// The row of each task of a spec.
    by_spec: HashMap<SpecHandle, Vec<usize>>,
}

impl<'a> Rows<'a> {
    /// Adds a row for each task name that has none yet. Boundaries, the internal entry and exit points of
    /// task groups, get no row.
    fn add(&mut self, state: &'a State, spec: SpecHandle) {
        self.by_spec.entry(spec).or_insert_with(|| {
            let mut rows = Vec::new();
            for task in state.spec(spec).tasks.iter().filter(|task| task.boundary().is_none()) {
                let name = task.name.as_str();
                let new_row = self.names.len();
                let row = *self.by_name.entry(name).or_insert(new_row);
                if row == new_row {
                    self.names.push(name);
                }
                rows.push(row);
            }
            rows
        });
    }
}

/// Returns up to `size` runs, or fewer if they would exceed `cells_max`, but at least one.
pub(super) fn page(
    state: &State,
    job: JobHandle,
    from: Cursor,
    size: usize,
    cells_max: usize,
) -> v1::GetGridReply {
    let filter = RunFilter {
        scope: &Scope::Everything,
        job: Some(job),
        template: None,
        selector: None,
        statuses: Vec::new(),
        since: Timestamp(0),
        until: Timestamp::MAX,
    };

    let mut rows = Rows::default();
    let mut runs = Vec::new();
    let mut next_page_token = String::new();
    rows.add(state, state.job(job).spec);

    for (found, cursor) in list::runs(state, &filter, from) {
        let height = rows.names.len();
        if let FoundRun::Detailed(run) = found {
            rows.add(state, state.run(run).spec);
        }

        let cells = rows.names.len() * (runs.len() + 1);
        if runs.len() == size || (!runs.is_empty() && cells > cells_max) {
            // This run starts the next page, so remove the rows that it has added.
            rows.names.truncate(height);
            next_page_token = cursor.to_string();
            break;
        }
        runs.push(found);
    }

    v1::GetGridReply {
        columns: runs.into_iter().map(|found| column(state, &rows, found)).collect(),
        tasks: rows.names.into_iter().map(str::to_owned).collect(),
        next_page_token,
        as_of_index: 0,
    }
}

fn column(state: &State, rows: &Rows<'_>, found: FoundRun) -> v1::GridColumn {
    let run = Some(v1::RunView { params: Default::default(), ..render::found_run(state, found) });
    let FoundRun::Detailed(handle) = found else { return v1::GridColumn { run, ..Default::default() } };

    let mut states = vec!['-'; rows.names.len()];
    let mut durations_ms = vec![0; rows.names.len()];
    let record = state.run(handle);
    let mut queue_wait_ms = None;
    for (step, &row) in state.task_steps(record).zip(&rows.by_spec[&record.spec]) {
        states[row] = state_code(state, step);
        durations_ms[row] = step.times.duration().map_or(0, |duration| duration.0.max(1));
        queue_wait_ms = queue_wait_ms.max(step.times.queue_wait().map(|wait| wait.0));
    }

    v1::GridColumn {
        run,
        states: states.into_iter().collect(),
        durations: durations_ms.into_iter().map(time::duration).collect(),
        queue_wait: queue_wait_ms.map(time::duration),
    }
}

/// Returns a cell's character: `p` pending on other tasks, `w` waiting, `r` running, `s` succeeded, `f`
/// failed, `t` tolerated failure, `u` upstream failed, `c` cancelled or `k` skipped.
fn state_code(state: &State, step: &Step) -> char {
    match render::step_state(step) {
        v1::StepState::Unspecified | v1::StepState::Waiting => 'p',
        v1::StepState::Open if step.live > 0 && state.task_spec(step).approval().is_none() => 'r',
        v1::StepState::Open if step.blocked == step.size => 'p',
        v1::StepState::Open => 'w',
        v1::StepState::Succeeded => 's',
        v1::StepState::Failed if state.is_tolerated(step) => 't',
        v1::StepState::Failed if step.first_failure == Some(EndReason::UpstreamFailed) => 'u',
        v1::StepState::Failed => 'f',
        v1::StepState::Cancelled => 'c',
        v1::StepState::Skipped => 'k',
    }
}

#[cfg(test)]
mod tests {
    use berth_state::testing::Cluster;
    use berth_types::fixtures::{test_job, test_task};
    use berth_types::time::Millis;

    use super::*;

    #[test]
    fn aligns_versions_by_name_and_keeps_compacted_runs() {
        let mut cluster = Cluster::new();
        let node = cluster.node("n1");
        let old = cluster.run(test_job("j", vec![test_task("load", &[]), test_task("dropped", &[0])]));
        cluster.sleep(Millis(300));
        let attempt = cluster.place(cluster.task(old, 0, 0), node).unwrap();
        cluster.sleep(Millis(2_000));
        cluster.end(attempt, EndReason::FailedExit(1));
        cluster.run(test_job("j", vec![test_task("added", &[]), test_task("load", &[0])]));
        let job = cluster.state.run(old).job;

        let grid = page(&cluster.state, job, Cursor::START, 10, CELLS_MAX);
        assert_eq!(grid.tasks, ["added", "load", "dropped"]);
        assert_eq!([&grid.columns[0].states, &grid.columns[1].states], ["wp-", "-fu"]);
        assert_eq!(grid.columns[1].durations, [0, 2_000, 0].map(time::duration));
        assert_eq!(grid.columns[1].queue_wait, Some(time::duration(300)));

        let first = page(&cluster.state, job, Cursor::START, 10, 5);
        assert_eq!((first.tasks.len(), first.columns.len()), (2, 1));
        let cursor = Cursor::from_token(&first.next_page_token).unwrap();
        assert_eq!(page(&cluster.state, job, cursor, 10, 1).columns, grid.columns[1..]);

        cluster.sleep(Millis::from_secs(31 * 24 * 3600));
        cluster.advance_all();
        let compacted = page(&cluster.state, job, Cursor::START, 10, CELLS_MAX).columns.remove(1);
        let run = compacted.run.unwrap();
        assert_eq!(run.status(), v1::RunStatus::Failed);
        assert_eq!([compacted.states, run.started_by], ["", "ann"]);
    }
}
